//! The prefixes in which the design allows a duplicate or lost space. The invariants hold for all other addresses.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_ipam::{LocalRecord, Snapshot};
use meshwork_wire::record::RingBlock;

use super::{Node, World};

/// The common part of two prefixes.
fn intersection(one: Ipv4Net, other: Ipv4Net) -> Option<Ipv4Net> {
    (one.contains(&other) || other.contains(&one)).then(|| if one.contains(&other) { other } else { one })
}

fn once_owned(node: &Node, address: Ipv4Addr) -> bool {
    node.former.iter().any(|block| block.contains(&address))
}

impl World {
    /// Notes the blocks whose state a node is about to lose by returning to `backup`.
    pub fn note_rollback(&mut self, node: usize, backup: &Snapshot) {
        let current = self.nodes[node].disk.parts.iter();
        self.forgotten
            .extend(current.filter(|(prefix, held)| backup.parts.get(prefix) != Some(held)).map(|(prefix, _)| *prefix));
    }

    /// Notes the open transfers of a write that is committed although no other node has stored it.
    pub fn note_write(&mut self, node: usize, LocalRecord { deed, recorded, .. }: &LocalRecord) {
        let id = self.id(node);
        let stores = |other: &Node| other.disk.wards.get(&id).is_some_and(|ward| ward.deed.as_ref() == Some(deed));
        // Strict mode commits alone only once its witnesses are removed.
        let is_removed = |witness| self.index(witness).is_some_and(|witness| self.nodes[witness].may_be_removed);
        let may_commit_alone = !self.settings.is_strict() || deed.witnesses.iter().copied().all(is_removed);
        if *recorded && may_commit_alone && !self.nodes.iter().any(stores) {
            let moved =
                deed.taken.iter().map(|receipt| receipt.prefix).chain(deed.given.iter().map(|open| open.prefix));
            self.unwitnessed.extend(moved.map(|prefix| (node, prefix)));
        }
    }

    /// Whether an address may be left without an owner, because the only record of its last move is gone.
    pub fn may_lack_space(&self, address: Ipv4Addr) -> bool {
        let is_gone = |node: &Node| node.is_destroyed || node.may_be_removed;
        let may_lack_witnesses = !self.settings.is_strict() || self.nodes.iter().any(|node| node.is_destroyed);
        let was_forced = |node: &Node| node.forced.iter().any(|peer| once_owned(&self.nodes[*peer], address));
        (may_lack_witnesses && self.forgotten.iter().any(|block| block.contains(&address)))
            || self.unwitnessed.iter().any(|(node, block)| block.contains(&address) && is_gone(&self.nodes[*node]))
            || self.nodes.iter().any(|node| is_gone(node) && was_forced(node))
    }

    /// Allows duplicates in a reclaimed block: within the peer's former blocks after a forced removal, and otherwise
    /// only in the untraceable ones.
    pub fn taint_reclaimed(&mut self, remover: usize, prefix: Ipv4Net, part: &RingBlock) {
        if part.gift.as_ref().is_none_or(|gift| gift.giver != self.id(remover)) {
            return;
        }
        let was_owned =
            |peer: &usize| prefix.subnets(32).unwrap().all(|host| once_owned(&self.nodes[*peer], host.addr()));
        if self.nodes[remover].forced.iter().any(was_owned) {
            self.tainted.insert(prefix);
        }
        self.tainted.extend(self.untraceable(remover, prefix));
    }

    /// The addresses within `prefix` that a removed node gave away and that a node out of the remover's reach now holds.
    fn untraceable(&self, remover: usize, prefix: Ipv4Net) -> Vec<Ipv4Net> {
        let this = &self.nodes[remover];
        let removed = || self.nodes.iter().filter(|node| node.may_be_removed);
        // Strict recovery misses a transfer only if the donor's witnesses are removed too and the holder is a stranger.
        let is_missed = |donor: &Node, holder: usize| match self.settings.is_strict() {
            false => !self.linked(remover, holder),
            true => {
                let is_known = this.seen.contains_key(&holder) || this.roster.contains(&holder);
                !is_known && removed().filter(|node| node.disk.wards.contains_key(&donor.id)).count() >= 2
            }
        };
        let mut blocks = Vec::new();
        for &(donor, _, given) in self.transfers.iter().filter(|(donor, ..)| self.nodes[*donor].may_be_removed) {
            let Some(given) = intersection(given, prefix) else { continue };
            let holders = (0..self.nodes.len())
                .filter(|node| ![remover, donor].contains(node) && is_missed(&self.nodes[donor], *node));
            let held = holders.flat_map(|holder| &self.nodes[holder].disk.deed).flat_map(|local| {
                let owned = local.deed.owned.iter().map(|block| block.prefix);
                owned.chain(local.deed.given.iter().map(|transfer| transfer.prefix))
            });
            blocks.extend(held.filter_map(|block| intersection(block, given)));
        }
        blocks
    }
}
