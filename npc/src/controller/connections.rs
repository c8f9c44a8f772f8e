//! Terminates established connections that policies no longer allow.
//!
//! The kernel evaluates only a connection's first packet, so its conntrack entry must be deleted. Both directions are then
//! blocked for a while ([`BlockedConnections`]), so that the server's packets cannot open a connection in reverse.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_npc::Connection;
use meshwork_npc::packet::protocol;
use meshwork_npc::policy::Direction;
use meshwork_npc::ruleset::Ruleset;
use meshwork_npc::script::{cut, cut_elements};
use meshwork_sys::netlink::{Netlink, TrackedConnection, delete_connections, tracked_connections};

use super::State;
use super::enforcer::Enforcer;

/// Only the most recent connections stay blocked. A busy server has a few thousand.
const MAX_BLOCKED: usize = 16 * 1024;

/// The default `nf_conntrack_tcp_timeout_established`. Any packet triggers a reset, so connections rarely last that long.
const TCP_BLOCK_DURATION: Duration = Duration::from_secs(5 * 24 * 3600);

/// Other protocols have no reset. This outlasts a sender that gets no replies.
const OTHER_BLOCK_DURATION: Duration = Duration::from_secs(180);

/// The IP protocol number.
const TCP: u8 = 6;

/// Evaluates connections against the installed rules.
pub(super) struct ConnectionFilter {
    links: HashMap<IpAddr, String>,
    installed: Arc<Ruleset>,
}

impl ConnectionFilter {
    pub(super) fn new(state: &State) -> Self {
        let mut links = HashMap::new();
        for (link, pod) in &state.links {
            // Only the mesh knows floating addresses. A lease takes precedence, because a pod can have several links.
            for address in state.sources.local_addresses(&pod.name) {
                links.entry(address).or_insert_with(|| link.clone());
            }
            links.extend(pod.addresses.iter().map(|address| (*address, link.clone())));
        }
        Self { links, installed: Arc::clone(&state.installed) }
    }

    /// `host` holds the addresses of this node.
    fn allows(&self, connection: &Connection, host: &BTreeSet<IpAddr>) -> bool {
        let passes = |address: &IpAddr, direction| {
            self.links.get(address).is_none_or(|link| self.installed.allows(link, direction, connection))
        };
        let Connection { from, to, .. } = connection;
        if host.contains(to) {
            return self.links.get(from).is_none_or(|link| self.installed.allows_to_host(link, connection));
        }
        from == to || host.contains(from) || passes(from, Direction::Egress) && passes(to, Direction::Ingress)
    }
}

/// Terminates connections that are now denied, and unblocks those that are allowed again.
pub(super) fn terminate_denied(rules: &ConnectionFilter, enforcer: &mut Enforcer) -> meshwork_sys::Result<()> {
    let own: BTreeSet<IpAddr> =
        Netlink::connect()?.all_addresses()?.into_iter().map(|(_, address)| address.net.addr()).collect();
    let forbidden = tracked_connections(|tracked| !rules.allows(&connection(tracked), &own))?;
    if !forbidden.is_empty() {
        tracing::info!(connections = forbidden.len(), "terminating connections that policies no longer allow");
    }
    let now = Instant::now();
    let lifted = enforcer.cuts.lift(now, |connection| rules.allows(connection, &own));
    // Protocols without ports are evaluated again on their next packet.
    for (tracked, ports) in forbidden.iter().filter_map(|tracked| Some((tracked, tracked.ports?))) {
        enforcer.cuts.add(connection(tracked), tracked.protocol, ports, now);
    }
    let refused = if lifted || !forbidden.is_empty() { enforcer.sync_blocked() } else { Ok(()) };
    // Delete the conntrack entries even if blocking failed.
    let forgotten = delete_connections(&forbidden);
    refused.and(forgotten)
}

fn connection(tracked: &TrackedConnection) -> Connection {
    let service = protocol(tracked.protocol).zip(tracked.ports.map(|(_, port)| port));
    Connection { from: tracked.from, to: tracked.to, service }
}

/// Terminated connections whose packets are blocked.
#[derive(Debug, Default)]
pub(super) struct BlockedConnections(Vec<BlockedConnection>);

#[derive(Debug)]
struct BlockedConnection {
    /// `None` if a previous process blocked it.
    connection: Option<Connection>,
    elements: Vec<String>,
    until: Instant,
}

impl BlockedConnections {
    /// Adopts the set elements left by a previous process.
    pub(super) fn left(elements: Vec<String>) -> Self {
        let until = Instant::now() + OTHER_BLOCK_DURATION;
        Self(
            elements
                .into_iter()
                .map(|element| BlockedConnection { connection: None, elements: vec![element], until })
                .collect(),
        )
    }

    fn add(&mut self, connection: Connection, protocol: u8, ports: (u16, u16), now: Instant) {
        let elements = cut_elements(connection.from, connection.to, protocol, ports).into();
        let until = now + if protocol == TCP { TCP_BLOCK_DURATION } else { OTHER_BLOCK_DURATION };
        self.0.push(BlockedConnection { connection: Some(connection), elements, until });
        if self.0.len() > MAX_BLOCKED {
            self.0.remove(0);
        }
    }

    /// Removes entries that expired or are allowed again. Returns whether any were removed.
    fn lift(&mut self, now: Instant, allows: impl Fn(&Connection) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|cut| cut.until > now && !cut.connection.as_ref().is_some_and(&allows));
        self.0.len() < before
    }

    /// The nftables script that blocks exactly these connections.
    pub(super) fn script(&self) -> String {
        let now = Instant::now();
        let cuts = self.0.iter().map(|cut| (cut, cut.until.saturating_duration_since(now).as_secs() + 1));
        cut(cuts.flat_map(|(cut, seconds)| cut.elements.iter().map(move |element| (element.as_str(), seconds))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_or_closed_connections_are_unblocked() {
        let (mut cuts, now) = (BlockedConnections::default(), Instant::now());
        for (protocol, port) in [(TCP, 80), (17, 53), (17, 54)] {
            let service = meshwork_npc::packet::protocol(protocol).map(|protocol| (protocol, port));
            let connection = Connection { from: [10, 32, 0, 2].into(), to: [10, 32, 0, 3].into(), service };
            cuts.add(connection, protocol, (40_000, port), now);
        }
        assert!(!cuts.lift(now, |_| false));
        assert!(cuts.lift(now, |connection| connection.service.is_some_and(|(_, port)| port == 54)));
        assert_eq!(cuts.script().matches(" timeout ").count(), 4, "both ways of two");
        assert!(cuts.lift(now + OTHER_BLOCK_DURATION, |_| false));
        assert!(cuts.script().contains("10.32.0.3 . 6 . 80 . 10.32.0.2 . 40000"), "{}", cuts.script());
    }
}
