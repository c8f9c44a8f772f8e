//! Runs the API and metrics servers.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meshwork_api::sidecar::Sidecar;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::api::{self, Context, ListenerState, SidecarSocket};

/// The grace period for requests at shutdown. An idle client must not keep the daemon alive.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Removes the control socket when dropped.
pub(super) struct SocketPath(pub(super) PathBuf);

impl SocketPath {
    /// Keeps the socket for a successor.
    pub(super) fn leave(mut self) {
        self.0 = PathBuf::new();
    }
}

impl Drop for SocketPath {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// The running servers.
pub(super) struct Servers {
    listener_state: Arc<watch::Sender<ListenerState>>,
    tasks: Vec<JoinHandle<()>>,
}

fn supervise(name: &'static str, server: impl Future<Output = std::io::Result<()>> + Send + 'static) -> JoinHandle<()> {
    meshwork_supervisor::spawn(name, async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "the {name} failed");
        }
    })
}

impl Servers {
    pub(super) fn start(
        (api, socket): (UnixListener, &Path),
        metrics: TcpListener,
        context: Context,
        listener_state: Arc<watch::Sender<ListenerState>>,
    ) -> Self {
        let metrics = api::serve_metrics(metrics, context.services.node.clone(), listener_state.subscribe());
        let mut tasks = vec![supervise("metrics server", metrics)];
        for sidecar in Sidecar::ALL {
            match SidecarSocket::bind(*sidecar, socket) {
                Ok(bound) => tasks
                    .push(supervise("sidecar API server", bound.serve(context.clone(), listener_state.subscribe()))),
                // A sidecar must not be able to stop the daemon by spoiling its directory.
                Err(error) => {
                    tracing::error!(%error, path = %sidecar.socket(socket).display(), "failed to create a sidecar's socket; delete what is at that path and restart meshd");
                }
            }
        }
        // Last, because `mesh-cluster link-socket` takes an answer without restricted sockets for an earlier release.
        tasks.push(supervise("API server", api::serve_control(api, context, listener_state.subscribe())));
        Self { listener_state, tasks }
    }

    /// Shuts down gracefully.
    pub(super) async fn end(self) {
        self.listener_state.send_replace(ListenerState::Closed);
        let ended = async {
            for task in self.tasks {
                let _ = task.await;
            }
        };
        if timeout(SHUTDOWN_GRACE, ended).await.is_err() {
            tracing::warn!("shutting down with unanswered API requests");
        }
    }
}
