//! Reads the kernel's rate-limited log of dropped packets, and explains each drop.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use meshwork_api::flows::PolicyDecision;
use meshwork_api::policy::DroppedPacket;
use meshwork_npc::{Connection, EvaluationMode, World, decide, packet, script};
use meshwork_sys::netlink::{LoggedPacket, PacketLog};
use tokio::sync::broadcast;

use super::{ControllerError, Shared, flows};

/// The number of packets by which a reader may lag.
const BUFFER_PACKETS: usize = 256;

/// Retry delay, for example while another process holds the log group.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Broadcasts dropped packets to subscribers.
pub(super) type Drops = broadcast::Sender<DroppedPacket>;

/// Starts the thread that reads the log.
pub(super) fn start(shared: Shared) -> Result<Drops, ControllerError> {
    let (drops, _) = broadcast::channel(BUFFER_PACKETS);
    let sender = drops.clone();
    let receive = move || {
        loop {
            if let Err(error) = read_log(&shared, &sender) {
                tracing::warn!(%error, "cannot read the packet log; drops are counted but not logged");
            }
            thread::sleep(RETRY_INTERVAL);
        }
    };
    meshwork_supervisor::spawn_thread("drops", receive).map_err(ControllerError::Thread)?;
    Ok(drops)
}

fn read_log(shared: &Shared, drops: &Drops) -> meshwork_sys::Result<()> {
    let mut log = PacketLog::join(script::LOG_GROUP, script::LOGGED_BYTES)?;
    loop {
        for logged in log.packets()? {
            let Some((dropped, decision)) = explained(shared.lock().sources.world(), &logged) else { continue };
            if !dropped.staged {
                shared.lock().recent_drops.push(&logged.packet, dropped.direction == "egress", decision);
            }
            let DroppedPacket { direction, staged, from, to, port, reason } = &dropped;
            let what = if *staged { "would be dropped" } else { "dropped" };
            tracing::info!(direction, from, to, port, reason, "{what}");
            // There are usually no subscribers.
            let _ = drops.send(dropped);
        }
    }
}

fn explained(world: &World, logged: &LoggedPacket) -> Option<(DroppedPacket, PolicyDecision)> {
    let connection = packet::connection(&logged.packet)?;
    let direction = logged.prefix.trim_start_matches("staged-");
    let staged = direction != logged.prefix;
    let decision = decide(world, &connection, if staged { EvaluationMode::Staged } else { EvaluationMode::InForce });
    let opinion = if direction == "egress" { decision.egress } else { decision.ingress };
    // Pods or policies may have changed since the drop.
    let reason = if opinion.allows() {
        "the pod's rules were not installed yet or have since changed".to_owned()
    } else {
        opinion.to_string()
    };
    let named = |address: IpAddr| world.name_at(address).map_or_else(|| address.to_string(), ToString::to_string);
    let Connection { from, to, service } = connection;
    let port = service.map(|(protocol, port)| format!("{port}/{}", protocol.name())).unwrap_or_default();
    let policies = if opinion.allows() { Vec::new() } else { flows::policies(&opinion) };
    let decision = PolicyDecision::new(&policies, &reason);
    let direction = direction.to_owned();
    Some((DroppedPacket { direction, staged, from: named(from), to: named(to), port, reason }, decision))
}

#[cfg(test)]
mod tests {
    use meshwork_npc::{Pod, PodName};

    use super::*;

    #[test]
    fn a_drop_is_reported_with_pods_and_reason() {
        let mut world = World::default();
        let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "db".to_owned() };
        world.pods.insert(name, Pod { addresses: [IpAddr::from([10, 32, 0, 3])].into(), ..Pod::default() });
        let packet = vec![0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 32, 0, 2, 10, 32, 0, 3, 0x9c, 0x40, 0, 80];
        let (sender, _) = explained(&world, &LoggedPacket { prefix: "staged-ingress".to_owned(), packet }).unwrap();
        assert_eq!(
            (sender.from.as_str(), sender.to.as_str(), sender.port.as_str()),
            ("10.32.0.2", "shop/db", "80/tcp")
        );
        assert!(sender.staged && sender.direction == "ingress");
        assert!(explained(&world, &LoggedPacket { prefix: String::new(), packet: vec![] }).is_none());
    }
}
