//! Confines multicast to isolated pools.
//!
//! A receiving node attributes a packet by its source address. An IPv6 address does not show its pool, so a receiver that has not
//! yet heard of the sender would take it for an ordinary pod. IPv6 multicast of isolated pods therefore stays on their node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

/// The isolated pools that a node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MulticastIsolation {
    /// The pool of each isolated link, by interface index.
    pub links: BTreeMap<u32, u64>,
    /// The pools by id.
    pub scopes: BTreeMap<u64, MulticastScope>,
}

/// The extent of one isolated pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MulticastScope {
    /// Packets from this prefix never reach ordinary pods.
    pub cidr: Ipv4Net,
    /// The addresses of its pods, in ascending order.
    pub members: Vec<Ipv4Net>,
    /// The other nodes that run its pods.
    pub peers: BTreeSet<PeerId>,
}

impl MulticastIsolation {
    /// Whether a packet from the link `from`, or from a peer if that is `None`, may be delivered to the link `to`.
    pub(crate) fn delivers(&self, from: Option<u32>, source: IpAddr, to: u32) -> bool {
        let pool = self.links.get(&to);
        match (from, source, pool) {
            (Some(from), ..) => self.links.get(&from) == pool,
            (None, IpAddr::V6(_), _) => pool.is_none(),
            (None, IpAddr::V4(source), None) => self.scopes.values().all(|scope| !scope.cidr.contains(&source)),
            (None, IpAddr::V4(source), Some(pool)) => self.scopes.get(pool).is_some_and(|scope| {
                let first = scope.members.partition_point(|prefix| prefix.broadcast() < source);
                scope.members.get(first).is_some_and(|prefix| prefix.contains(&source))
            }),
        }
    }

    /// Whether a packet from a local link may be sent to a peer.
    pub(crate) fn sends(&self, from: u32, source: IpAddr, peer: PeerId) -> bool {
        self.links.get(&from).is_none_or(|pool| {
            source.is_ipv4() && self.scopes.get(pool).is_some_and(|scope| scope.peers.contains(&peer))
        })
    }
}
