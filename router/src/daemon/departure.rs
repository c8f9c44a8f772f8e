//! What an ephemeral node does when it is told to stop: it gives its addresses back, unless pods will outlive the daemon.

use std::process::Command;
use std::time::Duration;

use meshwork_sys::subprocess::{self, Limits};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::ipam::allocator::Allocator;
use crate::node::NodeHandle;
use crate::tasks::sandboxes;

/// Keeps the whole shutdown within the 10 s that container runtimes allow by default.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);

/// systemd answers at once, with one word, unless it is stuck.
const SYSTEMD_LIMITS: Limits = Limits::new(Duration::from_secs(1), 1024);

/// Lets gossip publish the departure before the links close.
const PUBLISH_DELAY: Duration = Duration::from_millis(250);

/// Drains the node, so that peers remove it within seconds. If this does not happen, they do so after its timeout.
pub(super) async fn leave(allocator: &Allocator, node: &NodeHandle) {
    let pods = || {
        Vec::from_iter(
            allocator.view().leases.values().filter(|lease| !lease.is_node()).map(|lease| lease.name.clone()),
        )
    };
    if !pods().is_empty() && is_host_stopping().await {
        for pod in pods() {
            if let Err(error) = allocator.release(pod.sandbox, Some(pod.interface)).await {
                tracing::warn!(%error, "failed to release a lease before the host shuts down");
            }
        }
    }
    if !pods().is_empty()
        && let Err(error) = sandboxes::reclaim(allocator, node, false).await
    {
        tracing::warn!(%error, "failed to scan for orphaned leases");
    }
    let pods = pods().len();
    if pods > 0 {
        tracing::info!(pods, "staying in the mesh because pods are running; restart within --ephemeral-timeout");
        return;
    }
    match allocator.leave(DRAIN_TIMEOUT).await {
        Ok(()) => tracing::info!("left the mesh"),
        Err(error) => tracing::warn!(%error, "failed to leave the mesh; peers will remove this node after its timeout"),
    }
    sleep(PUBLISH_DELAY).await;
}

/// Whether systemd is shutting the host down, which ends its pods too. Without systemd, that is unknown.
async fn is_host_stopping() -> bool {
    let ask = || subprocess::run(Command::new("systemctl").arg("is-system-running"), &[], SYSTEMD_LIMITS);
    matches!(spawn_blocking(ask).await, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}
