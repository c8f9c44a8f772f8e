//! Follows the report of `mesh-docker`, which is too large to read on the event loop.

use std::path::{Path, PathBuf};

use meshwork_api::docker::{DockerStatus, HEARTBEAT_INTERVAL, IN_USE_MARKER};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::node::NodeHandle;
use crate::observe::health::TaskReport;

/// Runs until the node stops.
pub(crate) async fn watch(socket: PathBuf, state_dir: PathBuf, node: NodeHandle) {
    let (marker, mut published) = (state_dir.join("docker").join(IN_USE_MARKER), None);
    loop {
        let (socket, marker) = (socket.clone(), marker.clone());
        if let Ok(status) = spawn_blocking(move || read(&socket, &marker)).await
            && status != published
        {
            published.clone_from(&status);
            let mut report = TaskReport::of(status.iter().flat_map(DockerStatus::faults));
            let warnings = status.iter().flat_map(|status| &status.warnings);
            report.warnings.extend(warnings.map(|warning| format!("mesh-docker: {warning}")));
            if node.report_docker(status, report).await.is_err() {
                return;
            }
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// The driver creates the marker after its report and removes it first, so a marker alone is from before a reboot.
fn read(socket: &Path, marker: &Path) -> Option<DockerStatus> {
    let was_in_use = marker.exists();
    DockerStatus::read(socket).or_else(|| (was_in_use && marker.exists()).then(DockerStatus::default))
}
