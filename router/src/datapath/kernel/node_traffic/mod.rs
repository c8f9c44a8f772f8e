//! Carries the nodes' host addresses through the overlay.
//!
//! A host that connects to a pod from one of these addresses keeps it, so the replies must be routed back into the
//! overlay. With node encryption, so is all other traffic to such an address, except on exempt ports.
//!
//! Policy routing ([`routing`]) selects the overlay unless nftables ([`firewall`]) has marked a packet for the underlay,
//! and it implements the exemptions itself. A flushed firewall therefore neither leaks traffic nor locks a node out.

pub(super) mod firewall;
pub(super) mod routing;

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_wire::PeerId;
use meshwork_wire::host::HostRecord;

use super::ruleset::Ip;
use crate::config::ExemptPort;

/// The IP protocol number of VRRP. It is exempt, because a stopped daemon would otherwise duplicate a floating address.
const VRRP: u8 = 112;

/// The desired state for host addresses.
#[derive(Debug, Default)]
pub(crate) struct NodeTraffic {
    /// This node's published addresses.
    pub(crate) own: Vec<IpAddr>,
    /// Those that peers accept as sources.
    pub(crate) sources: Vec<IpAddr>,
    /// The families in which this node is about to have a source again: its link is down, or its predecessor still claims the address.
    pub(crate) lost_families: Vec<Ip>,
    /// The peers that take part, with their valid addresses. `encrypts` is set if both sides do.
    pub(crate) peers: BTreeMap<PeerId, HostRecord>,
    /// `None` without node encryption.
    pub(crate) exempt_ports: Option<Vec<ExemptPort>>,
    /// Whether gossip has synchronised. Until then, the previous process's routes and set elements are kept.
    pub(crate) is_complete: bool,
}

impl NodeTraffic {
    /// Whether node encryption covers any address of a peer.
    pub(crate) fn encrypts_to(&self, peer: PeerId) -> bool {
        let record = self.peers.get(&peer).filter(|record| record.encrypts);
        record.is_some_and(|record| record.addresses.iter().any(|address| self.source_for(*address).is_some()))
    }

    fn peer_addresses(&self) -> impl Iterator<Item = (PeerId, IpAddr)> {
        self.peers.iter().flat_map(|(peer, record)| record.addresses.iter().map(|address| (*peer, *address)))
    }

    /// The peers' addresses that are subject to node encryption, each followed by this node's source address for it.
    fn encrypted(&self) -> impl Iterator<Item = (PeerId, IpAddr, IpAddr)> {
        let encrypted = self.peer_addresses().filter(|(peer, _)| self.peers.get(peer).is_some_and(|it| it.encrypts));
        encrypted.filter_map(|(peer, address)| Some((peer, address, self.source_for(address)?)))
    }

    /// The addresses that must not be reached through the underlay. A lost address can return before the daemon notices.
    fn guarded(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.peers.values().filter(|record| record.encrypts).flat_map(|record| &record.addresses);
        addresses.copied().filter(|it| self.source_for(*it).is_some() || self.lost_families.contains(&Ip::of(*it)))
    }

    /// Prefers the longest matching prefix (RFC 6724, rule 8), then the primary address. Host bits do not count, so that
    /// a floating or temporary address in the same subnet is not chosen.
    fn source_for(&self, destination: IpAddr) -> Option<IpAddr> {
        let common_bits = |source: IpAddr| match (source, destination) {
            (IpAddr::V4(one), IpAddr::V4(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros().min(24)),
            (IpAddr::V6(one), IpAddr::V6(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros().min(64)),
            _ => None,
        };
        let usable = self.own.iter().copied().filter(|own| self.sources.contains(own) && common_bits(*own).is_some());
        usable.rev().max_by_key(|own| common_bits(*own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_is_the_primary_address_of_the_nearest_subnet() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let own = ["203.0.113.1", "192.0.2.200", "192.0.2.2"].map(ip).to_vec();
        let traffic = NodeTraffic { sources: own.clone(), own, ..NodeTraffic::default() };
        assert_eq!(traffic.source_for(ip("192.0.2.3")), Some(ip("192.0.2.200")));
        assert_eq!(traffic.source_for(ip("2001:db8::1")), None);
    }
}
