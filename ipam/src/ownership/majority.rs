//! Quorums of all nodes of one range, which stand in for lost witnesses unless recovery is strict.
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
    /// The current voters. A removed peer is among them while the ring shows it as an owner.
    pub(crate) fn new(view: &View<'_>) -> Self {
        let witnesses = view.snapshot.deed.iter().flat_map(LocalRecord::acceptors);
        let has_blocks =
            |peer: &&PeerId| view.snapshot.record_of(**peer).is_some_and(|record| !record.owned.is_empty());
        let stored = view.snapshot.wards.keys().filter(has_blocks).chain(witnesses);
        let known = stored.filter(|peer| !view.peers.is_removed(**peer)).chain(view.peers.roster());
        let in_range = known.filter(|peer| !view.has_other_range(**peer));
        Self(in_range.chain(view.ring.owners()).copied().chain([view.me]).collect())
    }

    /// The voters among which an unreachable `owner` may have found a majority. Marking peers as removed or adding nodes
    /// must not turn the minority that missed its writes into half.
    pub(crate) fn of_owner(view: &View<'_>, owner: PeerId) -> Self {
        if view.has_other_range(owner) {
            return Self(
                view.all_nodes_except(owner).into_iter().filter(|node| *node != view.me).chain([owner]).collect(),
            );
        }
        let (Self(mut voters), peers) = (Self::new(view), view.peers);
        let is_newcomer = |node| match peers.known_since(owner) {
            Some(_) => view.absent_since(owner).is_some_and(|absent| peers.known_since(node) > Some(absent)),
            None => node == view.me,
        };
        voters.retain(|node| !(is_newcomer(*node) && peers.is_reachable(*node)));
        let unsettled = peers.removed().iter().copied().filter(|peer| !peers.is_settled(view.snapshot, *peer));
        // After a restart, only the remover's range may be known.
        let is_in_range =
            |peer: &PeerId| !view.has_other_range(*peer) && !view.has_other_range(peers.writer_for(*peer));
        voters.extend(unsettled.filter(is_in_range).filter(|peer| !peers.outlived(owner, *peer)).chain([owner]));
        Self(voters)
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
