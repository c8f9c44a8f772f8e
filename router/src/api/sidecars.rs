//! Serves the restricted sockets. [`Sidecar::routes`] lists what each allows.
//!
//! A sidecar can write to its directory, so nothing here follows a symbolic link in it. The listeners are not handed
//! over in a takeover, because earlier releases expect exactly two: a successor replaces the sockets, and sidecars reconnect.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use meshwork_api::policy::controller_socket;
use meshwork_api::sidecar::Sidecar;
use meshwork_api::vpc::VpcRoutes;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use super::context::Context;
use super::errors::ApiError;
use crate::support::listener::{ListenerState, Pausable, closed};
use crate::support::runtime_files;

/// A bound restricted socket.
pub(crate) struct SidecarSocket {
    listener: UnixListener,
    sidecar: Sidecar,
    daemon_socket: PathBuf,
}

impl SidecarSocket {
    /// Replaces the socket of an earlier daemon atomically. The caller must own the full socket.
    pub(crate) fn bind(sidecar: Sidecar, daemon_socket: &Path) -> io::Result<Self> {
        let (path, new) = (sidecar.socket(daemon_socket), runtime_files::beside(daemon_socket, "new"));
        DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""))?;
        runtime_files::remove(&new)?;
        let listener = UnixListener::bind(&new)?;
        let placed = fs::set_permissions(&new, Permissions::from_mode(0o600)).and_then(|()| fs::rename(&new, path));
        runtime_files::remove(&new)?;
        placed.map(|()| Self { listener, sidecar, daemon_socket: daemon_socket.to_owned() })
    }

    /// Serves until the daemon stops.
    pub(crate) async fn serve(self, context: Context, state: watch::Receiver<ListenerState>) -> io::Result<()> {
        let router =
            super::routes::router(context).layer(from_fn_with_state((self.sidecar, self.daemon_socket), admit));
        let listener = Pausable { listener: self.listener, listener_state: state.clone() };
        axum::serve(listener, router).with_graceful_shutdown(closed(state)).await
    }
}

async fn admit(
    State((sidecar, daemon_socket)): State<(Sidecar, PathBuf)>,
    mut request: Request,
    next: Next,
) -> Response {
    if !sidecar.routes().iter().any(|(method, path)| request.method() == *method && request.uri().path() == *path) {
        let message = format!("the socket of the {} sidecar does not serve this route", sidecar.name());
        let hint = format!("use {} on the host or in the meshd container", daemon_socket.display());
        return ApiError::new(StatusCode::FORBIDDEN, "restricted_socket", message, hint).into_response();
    }
    if sidecar == Sidecar::Policy
        && let Err(error) = link_controller(&daemon_socket).await
    {
        tracing::warn!(%error, "failed to link the socket of mesh-npc; keep {} on one mount", daemon_socket.with_file_name("").display());
    }
    request.extensions_mut().insert(sidecar);
    next.run(request).await
}

/// Names the sidecars that use the full socket. Programs that are started by hand have no sandbox to keep them from it.
pub(super) fn warnings(context: &Context) -> impl Iterator<Item = String> {
    let remedy = [
        ("KUBERNETES_SERVICE_HOST", "apply the current manifest, or set the Helm value restrictedSockets=true"),
        (
            "NOTIFY_SOCKET",
            "run it from the packaged unit, and replace any meshwork-paths.conf that `systemctl cat` shows for it",
        ),
    ];
    let remedy = remedy.into_iter().find_map(|(variable, remedy)| std::env::var_os(variable).map(|_| remedy));
    let unconfined = [
        context.has_unconfined_controller.load(Relaxed).then_some("mesh-npc"),
        VpcRoutes::path(&context.services.policy_controller).exists().then_some("mesh-aws"),
    ];
    let warning =
        move |name| Some(format!("{name} uses the full control socket, which can export the mesh secret; {}", remedy?));
    unconfined.into_iter().flatten().filter_map(warning)
}

/// Gives the socket of a confined `mesh-npc` its released name, where the daemon and `mesh-npc --purge` look for it.
/// The controller binds it before its first request. After a rollback, an earlier controller replaces a stale hard link,
/// whereas it would refuse a symbolic one.
async fn link_controller(daemon_socket: &Path) -> io::Result<()> {
    let (confined, usual) =
        (controller_socket(&Sidecar::Policy.socket(daemon_socket)), controller_socket(daemon_socket));
    let inode = |path: &Path| Some(fs::symlink_metadata(path).ok().filter(|it| it.file_type().is_socket())?.ino());
    if inode(&confined).is_none_or(|own| inode(&usual) == Some(own)) || UnixStream::connect(&usual).await.is_ok() {
        return Ok(());
    }
    let new = runtime_files::beside(daemon_socket, "new");
    runtime_files::remove(&new)?;
    fs::hard_link(&confined, &new)?;
    // The sidecar may have replaced the file since the first check.
    let placed = if inode(&new).is_some() { fs::rename(&new, usual) } else { Ok(()) };
    runtime_files::remove(&new).and(placed)
}
