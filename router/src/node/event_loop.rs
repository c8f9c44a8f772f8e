//! Waits for events and passes them to the [`Node`], until it stops.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_credentials::trust::Registry;
use meshwork_dns::ClusterDns;
use tokio::sync::{mpsc, watch};

use super::{Ended, FatalError, Node, Parts, Requests};
use crate::config::Resolved;
use crate::ipam::allocator::AddressEvent;
use crate::membership::connected::Connected;
use crate::peering::control::LinkEvent;

/// Link events are batched for this long. A burst then costs one reconciliation, and expensive frames starve nothing.
const MAX_BATCH: Duration = Duration::from_millis(5);

/// Runs the event loop until `stop` resolves or a successor takes over, then closes links and threads. Kernel objects stay.
pub(crate) async fn run(
    parts: Parts,
    settings: &Resolved,
    restored: (Connected, Registry),
    mut requests: Requests,
    mut link_events: mpsc::Receiver<LinkEvent>,
    mut addresses: mpsc::UnboundedReceiver<AddressEvent>,
    stop: impl Future<Output = ()>,
) -> Result<Ended, FatalError> {
    let mut timer = parts.control.timers().timer(Instant::now());
    let (mut node, mut inputs) = Node::new(parts, settings, restored, Instant::now());
    node.rpc.set_diagnostics(settings.diagnostics.resolve(&node.mesh.config().state_dir));
    let kernel = Arc::clone(&node.io.kernel);
    let fallback_changed = node.fallback.changed();
    let mut cluster_dns = node.io.dns.as_ref().map(|dns| dns.cluster());
    // A new incarnation's first state replaces all that peers know of the old one, so it must include the running pods.
    while let Some(event) = addresses.recv().await.filter(|event| !matches!(event, AddressEvent::Begun)) {
        node.handle_address_event(Instant::now(), event);
    }
    tokio::pin!(stop);
    // Once a successor has the sessions, this process must not use them.
    while !node.process.handed_over {
        node.settle(Instant::now());
        if node.process.fatal.is_some() {
            break;
        }
        let wake = node.poll_timeout(Instant::now());
        tokio::select! {
            Some(event) = link_events.recv() => {
                node.peering.handle_link_event(Instant::now(), &mut node.mesh.link_driver(), event);
                let until = Instant::now() + MAX_BATCH;
                while Instant::now() < until && let Ok(event) = link_events.try_recv() {
                    node.peering.handle_link_event(Instant::now(), &mut node.mesh.link_driver(), event);
                }
            }
            Some(event) = addresses.recv() => node.handle_address_event(Instant::now(), event),
            Some(request) = requests.0.recv() => request(&mut node),
            Some(frame) = inputs.frames.recv() => node.handle_vxlan_frame(Instant::now(), frame),
            packets = node.paths.native.receive() => node.dirty.overlay |= node.paths.native.handle_packets(Instant::now(), &packets),
            Some(reading) = inputs.readings.recv() => node.handle_host_reading(reading),
            Some(outcome) = inputs.self_tests.recv() => node.paths.self_test.finished(outcome),
            () = fallback_changed.notified() => node.fallback.wake(),
            () = kernel.changed() => node.io.host_reader.due(Instant::now()),
            Some(()) = changed(&mut cluster_dns) => node.dns_addresses_changed(),
            () = timer.until(wake) => node.handle_timeout(Instant::now(), wake),
            () = &mut stop => break,
        }
    }
    meshwork_supervisor::begin_shutdown();
    if node.process.handed_over {
        // The successor is waiting for the port, and peers reconnect only once their connections close.
        node.fallback.stop();
    }
    // Early, so that it does not undo a successor's changes.
    node.io.kernel.stop();
    node.peering.shut_down().await;
    node.io.tunnel.stop();
    node.process.fatal.map_or(Ok(if node.process.handed_over { Ended::Succeeded } else { Ended::Stopped }), Err)
}

/// Resolves when this node starts or stops serving the cluster's DNS address.
async fn changed(cluster_dns: &mut Option<watch::Receiver<ClusterDns>>) -> Option<()> {
    cluster_dns.as_mut()?.changed().await.ok()
}
