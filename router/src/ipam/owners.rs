//! Which node owns an address. A node's claims about its pods are accepted only for its own addresses.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use meshwork_ipam::{Ownership, Prefixes6};
use meshwork_wire::PeerId;

use super::allocator::View;

use crate::membership::Mesh;

/// [`prefixes_of`], and the addresses that the node's pods have in another CNI. Those need no kernel route besides their range's.
pub(crate) fn addresses_of(mesh: &Mesh, view: &View, node: PeerId) -> BTreeSet<IpNet> {
    let mut prefixes = prefixes_of(mesh, view, node);
    // After a takeover, the first IPv4 prefix replaces the inherited ones.
    prefixes.extend(mesh.external_addresses(node).filter(|_| view.abroad.contains_key(&node)).map(IpNet::from));
    prefixes
}

/// The prefixes that are routed to a node. Those of a remote cluster must lie in a range that this node accepts.
pub(crate) fn prefixes_of(mesh: &Mesh, view: &View, node: PeerId) -> BTreeSet<IpNet> {
    let local = view.ownership.get(&node).into_iter().flatten().map(|block| IpNet::V4(*block));
    let remote = view.abroad.get(&node).into_iter().flatten().map(|block| IpNet::V4(*block));
    let others = remote.chain(view.prefixes6.get(&node).map(|prefix| IpNet::V6(*prefix)));
    let range6 = IpNet::V6(mesh.config().range6);
    let is_routed = |prefix: &IpNet| mesh.other_ranges().chain([range6]).any(|range| range.contains(prefix));
    local.chain(others.filter(is_routed)).collect()
}

/// What routers outside the mesh should send to this node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OwnPrefixes {
    /// Its aggregated blocks, and a host route for each floating address that it holds, which wins over the owner's block.
    pub(crate) prefixes: BTreeSet<IpNet>,
    pub(crate) is_draining: bool,
}

/// The last address and the owner of each prefix, by its first address.
#[derive(Debug)]
pub(super) struct OwnerIndex(BTreeMap<IpAddr, (IpAddr, PeerId)>);

impl OwnerIndex {
    /// The prefixes must not overlap.
    pub(super) fn new(prefixes: impl IntoIterator<Item = (PeerId, IpNet)>) -> Self {
        Self(prefixes.into_iter().map(|(owner, prefix)| (prefix.network(), (prefix.broadcast(), owner))).collect())
    }

    pub(super) fn owner(&self, address: IpAddr) -> Option<PeerId> {
        let (_, (last, owner)) = self.0.range(..=address).next_back()?;
        (*last >= address).then_some(*owner)
    }
}

/// A snapshot of ownership, which turns the allocator's views into per-node changes.
#[derive(Default)]
pub(crate) struct Owners {
    local: Arc<Ownership>,
    remote: Arc<Ownership>,
    prefixes6: Arc<Prefixes6>,
    index: OnceCell<OwnerIndex>,
}

impl Owners {
    /// Returns the nodes whose prefixes changed.
    pub(crate) fn update(&mut self, view: &View) -> BTreeSet<PeerId> {
        let mut changed = BTreeSet::new();
        replace(&mut self.local, &view.ownership, &mut changed);
        replace(&mut self.remote, &view.abroad, &mut changed);
        replace(&mut self.prefixes6, &view.prefixes6, &mut changed);
        if !changed.is_empty() {
            self.index.take();
        }
        changed
    }

    pub(crate) fn owner(&self, address: IpAddr) -> Option<PeerId> {
        self.index.get_or_init(|| OwnerIndex::new(self.prefixes())).owner(address)
    }

    /// Whether a node owns an address, or the address is in the pod range and has no known owner.
    pub(crate) fn may_use(&self, mesh: &Mesh, node: PeerId, address: IpAddr) -> bool {
        match self.owner(address) {
            Some(owner) => owner == node,
            None => {
                mesh.pod_ranges().iter().any(|range| range.contains(&address))
                    || mesh.external_addresses(node).any(|own| own == address)
            }
        }
    }

    pub(super) fn prefixes(&self) -> impl Iterator<Item = (PeerId, IpNet)> {
        let blocks = self.local.iter().chain(&*self.remote);
        let blocks = blocks.flat_map(|(owner, blocks)| blocks.iter().map(|block| (*owner, (*block).into())));
        blocks.chain(self.prefixes6.iter().map(|(owner, prefix)| (*owner, (*prefix).into())))
    }
}

fn replace<T: Eq>(old: &mut Arc<BTreeMap<PeerId, T>>, new: &Arc<BTreeMap<PeerId, T>>, changed: &mut BTreeSet<PeerId>) {
    if old != new {
        changed.extend(old.keys().chain(new.keys()).filter(|node| old.get(*node) != new.get(*node)));
    }
    *old = Arc::clone(new);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring;

    #[test]
    fn an_address_belongs_to_its_block() {
        let [first, second] = [PeerId([1; 16]), PeerId([2; 16])];
        let part = |text: &str| text.parse::<IpNet>().expect("a part");
        let owners = OwnerIndex::new([
            (first, part("10.32.0.0/24")),
            (second, part("10.32.2.0/24")),
            (second, part("fd00::/112")),
        ]);
        let owner = |text: &str| owners.owner(text.parse().expect("an address"));
        assert_eq!(
            [owner("10.32.0.9"), owner("10.32.2.255"), owner("fd00::7")],
            [Some(first), Some(second), Some(second)]
        );
        assert_eq!([owner("10.32.1.0"), owner("10.31.0.1"), owner("fd01::1")], [None; 3]);
    }

    #[test]
    fn only_the_donor_and_the_recipient_of_a_block_are_reported() {
        let ([a, b, c], mut owners) = ([1, 2, 3].map(|id| PeerId([id; 16])), Owners::default());
        owners.update(&ring(&[(a, "10.32.0.0/24"), (b, "10.32.1.0/24")]));
        assert_eq!(owners.update(&ring(&[(c, "10.32.0.0/24"), (b, "10.32.1.0/24")])), [a, c].into());
    }
}
