//! Quorums of all nodes, which stand in for lost witnesses unless recovery is strict.
//!
//! An owner may prepare and commit on more than half of the nodes, counting itself. A remover also reads from at least
//! half, so the two intersect and it finds writes that the witnesses missed.

use std::collections::BTreeSet;

use meshwork_wire::PeerId;

use crate::snapshot::LocalRecord;
use crate::view::View;

/// The nodes over which majorities are counted, including this one.
#[derive(Debug)]
pub(crate) struct Voters(BTreeSet<PeerId>);

impl Voters {
    /// A removed peer counts until its blocks are reclaimed, so that a minority cannot remove its way to a majority.
    pub(crate) fn new(view: &View<'_>) -> Self {
        let witnesses = view.snapshot.deed.iter().flat_map(LocalRecord::acceptors);
        let has_blocks =
            |peer: &&PeerId| view.snapshot.record_of(**peer).is_some_and(|record| !record.owned.is_empty());
        let stored = view.snapshot.wards.keys().filter(has_blocks).chain(witnesses);
        let known = stored.filter(|peer| !view.peers.is_removed(**peer)).chain(view.peers.roster());
        Self(known.chain(view.ring.owners()).copied().chain([view.me]).collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = PeerId> {
        self.0.iter().copied()
    }

    pub(crate) fn more_than_half(&self, agrees: impl Fn(PeerId) -> bool) -> bool {
        2 * self.iter().filter(|node| agrees(*node)).count() > self.0.len()
    }

    pub(crate) fn at_least_half(&self, agrees: impl Fn(PeerId) -> bool) -> bool {
        !self.more_than_half(|node| !agrees(node))
    }
}
