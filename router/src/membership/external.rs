//! Add-on pods that this node knows by the addresses of their own CNI: those of its cluster, and those of connected meshes whose
//! ranges do not collide.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_wire::PeerId;
use meshwork_wire::record::Pods;

use super::Mesh;
use crate::support::external_key;

impl Mesh {
    pub(crate) fn set_add_on(&mut self, is_add_on: bool) {
        self.replica.siblings = is_add_on.then(BTreeMap::new);
    }

    /// Rereads a node's pods. Returns whether their own addresses changed.
    pub(crate) fn reload_external(&mut self, node: PeerId) -> bool {
        let read = || {
            self.replica
                .gossip
                .entries_of::<Pods>(node)
                .flat_map(|(key, pod)| external_key::pairs(&key, &pod.addresses))
        };
        let (mut imported, mut sibling) = (BTreeMap::new(), BTreeMap::new());
        match self.trust().terms_of(node).map(|terms| &terms.remote.external_ranges) {
            // The other CNI may have given a dead node's addresses to pods elsewhere.
            Some(ranges) if ranges.is_empty() || self.is_dead_or_unknown(node) => {}
            Some(ranges) => imported.extend(read().filter(|(_, own)| ranges.iter().any(|range| range.contains(own)))),
            None if self.replica.siblings.is_some() && !self.is_in_other_cluster(node) => sibling.extend(read()),
            None => {}
        }
        let replace = |all: &mut BTreeMap<_, _>, pairs: BTreeMap<_, _>| {
            let before = if pairs.is_empty() { all.remove(&node) } else { all.insert(node, pairs) };
            before.as_ref() != all.get(&node)
        };
        replace(&mut self.replica.external, imported)
            | self.replica.siblings.as_mut().is_some_and(|all| replace(all, sibling))
    }

    /// The addresses of a connected mesh's pods that are routed to a peer in addition to its blocks.
    pub(crate) fn external_addresses(&self, peer: PeerId) -> impl Iterator<Item = IpAddr> {
        self.replica.external.get(&peer).into_iter().flat_map(|pairs| pairs.values().copied())
    }

    /// The nodes of this cluster that have add-on pods.
    pub(crate) fn siblings(&self) -> impl Iterator<Item = PeerId> {
        self.replica.siblings.iter().flat_map(|all| all.keys().copied())
    }

    /// Makes names and services lead to this cluster's pods through its own CNI, whose policy then applies.
    pub(crate) fn prefer_own_cni(&self, node: PeerId, addresses: &mut [IpAddr]) {
        let Some(pairs) = self.replica.siblings.as_ref().and_then(|all| all.get(&node)) else { return };
        addresses.iter_mut().for_each(|address| *address = pairs.get(address).copied().unwrap_or(*address));
    }
}
