//! Reads the reports that `mesh-cluster` and `mesh-aws` leave beside the control socket. It has its own thread, because a read
//! can hang, and the runtime would wait for a blocking task at shutdown.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{io, thread};

use meshwork_api::vpc::VpcRoutes;
use meshwork_kubernetes::Health;
use tokio::runtime::Handle;

use crate::node::NodeHandle;
use crate::observe::health::{Measurement, Sidecars};

const INTERVAL: Duration = Duration::from_secs(1);

/// Must be called in the event loop's runtime.
pub(crate) fn start(node: NodeHandle, socket: PathBuf) -> io::Result<()> {
    let runtime = Handle::current();
    meshwork_supervisor::spawn_thread("sidecars", move || {
        let mut was_empty = true;
        loop {
            let (cluster, vpc_routes) = (Health::of_sidecar(&socket), VpcRoutes::read(&socket));
            let is_empty = cluster.faults.is_empty() && !cluster.blocks_rollout && vpc_routes.is_none();
            if !(is_empty && was_empty) {
                let sidecars = Sidecars { cluster, vpc_routes, read_at: (!is_empty).then(Instant::now) };
                // The event loop is gone only during shutdown.
                let _ = runtime.block_on(node.report_health(Measurement::Sidecars(Box::new(sidecars))));
            }
            was_empty = is_empty;
            thread::sleep(INTERVAL);
        }
    })
}
