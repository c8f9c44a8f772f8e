//! One round of the probe. The simulated pod is both client and server: its requests come back to it, by a hairpin route
//! or from the tunnel's mirror, and its replies take the same path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::ProbeTargets;
use crate::diagnostics::packet::{Packet, Phase, Protocol};

const SERVER_PORT: u16 = 6780;

/// Each request uses a new port. Otherwise `ct state established accept` would hide a rule against new connections.
pub(super) const CLIENT_PORTS: Range<u16> = 32_768..61_000;

/// A part of the datapath.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// From a pod link to a pod link.
    Forward,
    /// From a pod link into the tunnel device, and from there to a pod link.
    Tunnel,
    /// From a pod link to the DNS server.
    Dns,
}

/// One exchange that should succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Check {
    pub(super) stage: Stage,
    pub(super) client: IpAddr,
    pub(super) server: SocketAddr,
    pub(super) protocol: Protocol,
}

impl Check {
    pub(super) fn all(targets: &ProbeTargets) -> BTreeSet<Self> {
        let mut checks = BTreeSet::new();
        for addresses in &targets.addresses {
            let client = addresses.pod;
            for (stage, server) in [(Stage::Forward, client), (Stage::Tunnel, addresses.mirror)] {
                let server = SocketAddr::new(server, SERVER_PORT);
                checks.extend(Protocol::ALL.map(|protocol| Self { stage, client, server, protocol }));
            }
            let for_pods = |server: &&SocketAddr| server.is_ipv4() == client.is_ipv4() && !server.ip().is_loopback();
            for &server in targets.dns.iter().filter(for_pods) {
                let check = |protocol| Self { stage: Stage::Dns, client, server, protocol };
                checks.extend([Protocol::Tcp, Protocol::Udp].map(check));
            }
        }
        checks
    }

    pub(super) const fn request(self, port: u16) -> Packet {
        let source = SocketAddr::new(self.client, port);
        Packet { protocol: self.protocol, phase: Phase::Request, source, destination: self.server }
    }

    /// DNS addresses lie outside the pod range. If the host loses one, a TTL of 1 keeps the query off the default route.
    const fn ttl(self) -> u8 {
        if matches!(self.stage, Stage::Dns) { 1 } else { 64 }
    }
}

/// A check passes when any of its requests is answered, however late in the round.
pub(super) struct Round {
    pending: BTreeSet<Check>,
    by_port: BTreeMap<u16, Check>,
}

impl Round {
    pub(super) const fn new(checks: BTreeSet<Check>) -> Self {
        Self { pending: checks, by_port: BTreeMap::new() }
    }

    /// The checks that have not passed.
    pub(super) const fn pending(&self) -> &BTreeSet<Check> {
        &self.pending
    }

    /// A new request for each pending check.
    pub(super) fn requests(&mut self, ports: impl Iterator<Item = u16>) -> Vec<Vec<u8>> {
        let request = |(check, port): (&Check, u16)| {
            self.by_port.insert(port, *check);
            check.request(port).encode(check.ttl())
        };
        self.pending.iter().zip(ports).filter_map(request).collect()
    }

    /// Handles a packet from the link and returns the packet to send in response.
    pub(super) fn receive(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let packet = Packet::decode(bytes)?;
        let is_request = packet.phase == Phase::Request;
        let check = *self.by_port.get(&if is_request { packet.source } else { packet.destination }.port())?;
        // Real pods can send to the probe's address too.
        if packet.protocol != check.protocol || packet.source.ip() != check.server.ip() {
            return None;
        }
        if is_request {
            return packet.response(Phase::Reply).encode(check.ttl());
        }
        self.pending.remove(&check);
        (check.protocol == Protocol::Tcp).then(|| packet.response(Phase::Reset).encode(check.ttl()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hairpin(client: &str, protocol: Protocol) -> Check {
        let client = client.parse().unwrap();
        Check { stage: Stage::Forward, client, server: SocketAddr::new(client, SERVER_PORT), protocol }
    }

    #[test]
    fn a_check_passes_on_a_late_reply_but_not_on_its_request() {
        for check in Protocol::ALL.into_iter().flat_map(|one| [hairpin("10.32.0.0", one), hairpin("fd00::1", one)]) {
            let (mut round, mut ports) = (Round::new([check].into()), CLIENT_PORTS);
            let first = round.requests(&mut ports);
            assert_ne!(round.requests(&mut ports), first, "a retry is a new flow");
            let reply = round.receive(&first[0]).unwrap();
            assert_eq!(round.pending().len(), 1);
            assert_eq!(round.receive(&reply).is_some(), check.protocol == Protocol::Tcp);
            assert!(round.pending().is_empty(), "{check:?}");
        }
    }

    #[test]
    fn resets_and_packets_of_other_flows_are_ignored() {
        let check = hairpin("10.32.0.0", Protocol::Tcp);
        let mut round = Round::new([check].into());
        round.requests(CLIENT_PORTS);
        let reply = check.request(CLIENT_PORTS.start).response(Phase::Reply);
        for other in [
            Packet { phase: Phase::Reset, ..reply },
            Packet { protocol: Protocol::Udp, ..reply },
            Packet { source: "10.32.0.9:6780".parse().unwrap(), ..reply },
            Packet { destination: "10.32.0.0:40000".parse().unwrap(), ..reply },
        ] {
            assert_eq!(round.receive(&other.encode(64).unwrap()), None);
            assert_eq!(round.pending().len(), 1, "{other:?}");
        }
        round.receive(&reply.encode(64).unwrap());
        assert!(round.pending().is_empty());
    }
}
