//! The prefixes of each node, from the control API of `meshd`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::model::{Ipam, IpamState, PeerState, Peers};
use meshwork_wire::PeerId;

/// Length of a node's IPv6 prefix, which contains its overlay address.
const NODE_PREFIX6: u8 = 112;

/// One node's view of which node owns which addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    /// This node.
    pub me: PeerId,
    /// The pod range of each family.
    pub ranges: Vec<IpNet>,
    /// The members that have not been removed.
    pub nodes: BTreeMap<PeerId, Node>,
}

/// One member of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    /// The result of [`aggregate`] for its blocks.
    pub prefixes: Vec<IpNet>,
    /// Its underlay addresses.
    pub addresses: Vec<IpAddr>,
}

impl Ownership {
    /// Returns `None` while this node's prefixes are unknown or disputed.
    #[must_use]
    pub fn new(ipam: &Ipam, peers: &Peers) -> Option<Self> {
        let me = peers.peers.iter().find(|peer| peer.is_self)?;
        let mut blocks: BTreeMap<_, _> = ipam.peers.iter().map(|owner| (owner.id, owner.parts.clone())).collect();
        // A node without addresses is starting, unless it has drained.
        let has_drained = !blocks.is_empty() && blocks.get(&me.id).is_none_or(Vec::is_empty);
        if ipam.summary.state == IpamState::Conflict || (me.overlay.is_empty() && !has_drained) {
            return None;
        }
        let ranges = ipam.summary.range.clone();
        let mut nodes = BTreeMap::new();
        for peer in &peers.peers {
            let mut owned = blocks.remove(&peer.id).unwrap_or_default();
            if peer.state == PeerState::Removed {
                continue;
            }
            let ipv6 = peer.overlay.iter().filter(|address| address.is_ipv6());
            owned.extend(ipv6.filter_map(|address| IpNet::new(*address, NODE_PREFIX6).ok()).map(|net| net.trunc()));
            let addresses = peer.endpoints.iter().map(|endpoint| endpoint.ip().to_canonical()).collect();
            nodes.insert(peer.id, Node { prefixes: aggregate(&owned, &ranges), addresses });
        }
        // After a restart, the stored ring names owners that gossip has not introduced yet.
        for (id, owned) in blocks {
            nodes.insert(id, Node { prefixes: aggregate(&owned, &ranges), addresses: Vec::new() });
        }
        Some(Self { me: me.id, ranges, nodes })
    }

    /// The view of a node that knows no members, for a purge without `meshd`.
    #[must_use]
    pub const fn unknown(me: PeerId) -> Self {
        Self { me, ranges: Vec::new(), nodes: BTreeMap::new() }
    }

    /// This node's prefixes.
    #[must_use]
    pub fn own_prefixes(&self) -> &[IpNet] {
        self.nodes.get(&self.me).map_or(&[], |node| &node.prefixes)
    }

    /// This node's underlay addresses.
    #[must_use]
    pub fn own_addresses(&self) -> &[IpAddr] {
        self.nodes.get(&self.me).map_or(&[], |node| &node.addresses)
    }
}

/// The fewest prefixes that cover exactly the `blocks` within `ranges`, largest first.
///
/// A whole range is split in two, so that an operator's route for the range is never mistaken for the mesh's.
#[must_use]
pub fn aggregate(blocks: &[IpNet], ranges: &[IpNet]) -> Vec<IpNet> {
    let inside = blocks.iter().copied().filter(|block| ranges.iter().any(|range| range.contains(block))).collect();
    let mut prefixes = Vec::new();
    for prefix in IpNet::aggregate(&inside) {
        match prefix.subnets(prefix.prefix_len() + 1) {
            Ok(halves) if ranges.contains(&prefix) => prefixes.extend(halves),
            _ => prefixes.push(prefix),
        }
    }
    prefixes.sort_by_key(|prefix| (prefix.prefix_len(), *prefix));
    prefixes
}
