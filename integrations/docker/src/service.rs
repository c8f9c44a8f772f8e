//! Command-line options and startup.

use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use clap::Parser;
use meshwork_api::client::Client;
use meshwork_api::docker::DockerStatus;
use meshwork_attach::saved::{DEFAULT_STATE_DIR, SavedAttachments};
use meshwork_logging::LogFormat;
use tokio::net::UnixListener;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::driver::Driver;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::reattach::Reattacher;
use crate::state::Store;
use crate::{reconcile, server};

/// Docker names a plugin after its socket.
const DEFAULT_LISTEN: &str = "/run/docker/plugins/meshwork.sock";

/// Command-line options.
#[derive(Debug, Clone, Parser)]
#[command(name = "mesh-docker", version, about = "Provide Docker networks on a Meshwork node, and reattach containers")]
pub struct Flags {
    /// Control socket of meshd
    #[arg(long, env = "MESH_DOCKER_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    socket: PathBuf,

    /// API socket of the local dockerd
    #[arg(long, env = "MESH_DOCKER_DOCKER_SOCKET", value_name = "PATH", default_value = "/run/docker.sock")]
    docker_socket: PathBuf,

    /// Plugin socket to create, or `-` for a listening socket on standard input
    #[arg(long, env = "MESH_DOCKER_LISTEN", value_name = "PATH", default_value = DEFAULT_LISTEN)]
    listen: PathBuf,

    /// Directory of networks and saved attachments
    #[arg(long, env = "MESH_DOCKER_STATE_DIR", value_name = "DIRECTORY", default_value = DEFAULT_STATE_DIR)]
    state_dir: PathBuf,

    /// Log filter: error, warn, info, debug, trace, or module=level,…
    #[arg(long, env = "MESH_DOCKER_LOG", value_name = "FILTER", default_value = "info")]
    log: String,

    /// Log output format
    #[arg(long, env = "MESH_DOCKER_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

/// Runs until SIGTERM or SIGINT. Containers keep their networks afterwards.
///
/// # Errors
/// The settings, the socket or the state directory cannot be used.
pub fn run(flags: &Flags) -> Result<()> {
    meshwork_logging::start(&flags.log, flags.log_format)
        .map_err(|error| Error::Invalid(format!("invalid value for --log: {error}")))?;
    meshwork_supervisor::install();
    // Each container, pending DNS query and published port needs a socket.
    if let Err(error) = meshwork_sys::process::raise_open_file_limit() {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::io("start the runtime"))?;
    let served = runtime.block_on(serve(flags));
    meshwork_supervisor::begin_shutdown();
    // Dropping the runtime would wait for calls in progress, and break a podman query of the reattachment thread.
    std::mem::forget(runtime);
    served
}

async fn serve(flags: &Flags) -> Result<()> {
    // Binding first keeps a second instance away from the state.
    let listener = listen(&flags.listen).await?;
    let store = Store::open(&flags.state_dir)?;
    let saved = SavedAttachments::create(&flags.state_dir).map_err(Error::io("create the attachments directory"))?;
    let (mesh, engine) = (Client::new(&flags.socket), Engine::new(&flags.docker_socket));
    let reattacher = Reattacher::new(mesh.clone(), engine.clone(), saved);
    let (wake, woken) = mpsc::sync_channel(1);
    let driver = Arc::new(Driver::new(mesh, engine, store, wake));
    let reconciled = Arc::clone(&driver);
    meshwork_supervisor::spawn_thread("reconcile", move || reconcile::run(&reconciled, &woken))
        .and_then(|()| meshwork_supervisor::spawn_thread("reattach", move || reattacher.run()))
        .map_err(Error::io("start a thread"))?;
    let (beating, report) = (Arc::clone(&driver), DockerStatus::path(&flags.socket));
    meshwork_supervisor::spawn("heartbeat", async move { beating.heartbeat.run(&report).await });
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::io("handle SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::io("handle SIGINT"))?;
    tracing::info!(version = env!("CARGO_PKG_VERSION"), "serving the Docker driver");
    tokio::select! {
        served = axum::serve(listener, server::routes(driver)).into_future() => served.map_err(Error::io("serve Docker")),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

async fn listen(path: &Path) -> Result<UnixListener> {
    if path != Path::new("-") {
        let bound = meshwork_api::socket::bind(path).await;
        // The error refers to the option of the other daemons.
        return bound.map_err(|error| Error::Invalid(error.to_string().replace("--socket", "--listen")));
    }
    let inherit = || {
        let listener = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.local_addr()?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener)
    };
    inherit().map_err(|error: io::Error| {
        Error::Invalid(format!(
            "cannot listen on standard input: {error}; start mesh-docker.socket, or set --listen PATH"
        ))
    })
}
