//! Which addresses belong to an isolated pool.
//!
//! An address inside the pool's prefix proves nothing: a node of an older release, or one behind a partition, may have leased it
//! to an ordinary pod. Each node therefore publishes its own members, and is believed only about addresses that it owns.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::datapath::prefixes::intersection;
use crate::ipam::allocator::{LocalPool, View};

/// Bounds a record at 7 KB. Further pods are reachable only from their own node.
pub(super) const MAX_PUBLISHED: usize = 1024;

/// One node's members of one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// `None` stands for all of the node's blocks inside the pool, so that peers admit a new pod before they hear of it.
    ipv4: Option<Vec<Ipv4Addr>>,
    /// The host parts of addresses in the node's /112.
    pub(super) ipv6: Vec<u16>,
    has_pods: bool,
}

impl Members {
    pub(super) fn of(pool: &LocalPool) -> Self {
        let addresses = || pool.members.values().take(MAX_PUBLISHED).flatten().copied();
        let v4 = addresses().filter_map(|address| if let IpAddr::V4(address) = address { Some(address) } else { None });
        let v6 = addresses().filter_map(|address| if let IpAddr::V6(address) = address { Some(address) } else { None });
        Self {
            ipv4: (!pool.is_active || pool.has_outsiders).then(|| v4.collect()),
            ipv6: v6.map(|address| u128::from(address) as u16).collect(),
            has_pods: !pool.members.is_empty(),
        }
    }

    pub(crate) const fn has_pods(&self) -> bool {
        self.has_pods
    }

    /// Whether an address that the node has leased inside the pool is that of a member.
    pub(super) fn includes(&self, address: Ipv4Addr) -> bool {
        self.ipv4.as_ref().is_none_or(|listed| listed.contains(&address))
    }

    /// The addresses that `node` can vouch for.
    pub(super) fn prefixes(&self, view: &View, node: PeerId, cidr: Ipv4Net) -> Vec<IpNet> {
        let blocks = view.ownership.get(&node).into_iter().flatten();
        let mut prefixes: Vec<IpNet> = blocks.filter_map(|block| intersection((*block).into(), cidr.into())).collect();
        if let Some(listed) = &self.ipv4 {
            let listed = listed.iter().take(MAX_PUBLISHED).map(|address| IpNet::from(IpAddr::V4(*address)));
            prefixes = listed.filter(|address| prefixes.iter().any(|block| block.contains(address))).collect();
        }
        if let Some(prefix) = view.prefixes6.get(&node) {
            let address = |host: &u16| Ipv6Addr::from(u128::from(prefix.network()) | u128::from(*host));
            prefixes.extend(self.ipv6.iter().take(MAX_PUBLISHED).map(|host| IpNet::from(IpAddr::V6(address(host)))));
        }
        prefixes
    }
}
