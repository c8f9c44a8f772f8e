//! Majorities of the permanent nodes of one range, which keep the smaller side of a partition from reclaiming blocks.
//!
//! Only removal needs them. Leases, transfers and recovery never wait for a majority.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use meshwork_wire::PeerId;

use crate::ownership::prepare::PreparePhase;
use crate::snapshot::LocalRecord;
use crate::view::View;
use crate::voters::VoterRecord;

/// The nodes over which majorities are counted.
#[derive(Debug)]
pub(crate) struct Voters {
    voters: BTreeSet<PeerId>,
    /// Nodes that may be voters elsewhere. They can only count against a majority.
    others: BTreeSet<PeerId>,
}

impl Voters {
    fn permanent(view: &View<'_>, mut voters: BTreeSet<PeerId>, mut others: BTreeSet<PeerId>) -> Self {
        for nodes in [&mut voters, &mut others] {
            nodes.retain(|node| !view.peers.is_ephemeral(*node));
        }
        Self { voters, others }
    }

    /// A revoked peer can never answer, so it would count against every newcomer until its removal is settled here.
    pub(crate) fn without_revoked(mut self, view: &View<'_>) -> Self {
        for nodes in [&mut self.voters, &mut self.others] {
            nodes.retain(|node| !view.ring.remote().distrust().is_revoked(*node));
        }
        self
    }

    /// The voters that this node has admitted, and itself. Until it has admitted any, the ring's owners stand in.
    pub(crate) fn admitted(view: &View<'_>) -> Self {
        let table = view.peers.voter_table();
        let voters = match table.is_established() {
            true => table.voters().copied().filter(|peer| !view.has_other_range(*peer)).chain([view.me]).collect(),
            false => view.ring.owners().clone(),
        };
        Self::permanent(view, voters, BTreeSet::new())
    }

    /// The current voters and all other known nodes. A removed peer counts while the ring shows it as an owner.
    pub(crate) fn new(view: &View<'_>) -> Self {
        let witnesses = view.snapshot.deed.iter().flat_map(LocalRecord::acceptors);
        let has_blocks =
            |peer: &&PeerId| view.snapshot.record_of(**peer).is_some_and(|record| !record.owned.is_empty());
        let stored = view.snapshot.wards.keys().filter(has_blocks).chain(witnesses);
        let known = stored.filter(|peer| !view.peers.is_removed(**peer)).chain(view.peers.roster());
        let in_range = known.filter(|peer| !view.has_other_range(**peer) && !view.peers.is_gone(**peer));
        Self::permanent(view, Self::admitted(view).voters, in_range.chain(view.ring.owners()).copied().collect())
    }

    /// The voters as an unreachable `owner` last knew them. Removing or adding nodes since must not turn the minority
    /// that missed its writes into half.
    pub(crate) fn of_owner(view: &View<'_>, owner: PeerId, prepare: &PreparePhase) -> Self {
        let (peers, table) = (view.peers, view.peers.voter_table());
        if view.has_other_range(owner) {
            let others = view.all_nodes_except(owner).into_iter().filter(|node| *node != view.me).chain([owner]);
            return Self::permanent(view, known_to(view, owner, prepare), others.collect());
        }
        if peers.is_ephemeral(owner) {
            return Self::new(view);
        }
        let Self { mut voters, mut others } = Self::new(view);
        others.extend(voters.iter().chain([&owner]));
        // After a restart, only the remover's range may be known.
        let is_in_range =
            |peer: &PeerId| !view.has_other_range(*peer) && !view.has_other_range(peers.writer_for(*peer));
        let VoterRecord { admitted: Some(_), missed, .. } = table.get(owner) else {
            let unsettled = peers.removed().iter().copied().filter(|peer| !peers.is_settled(view.snapshot, *peer));
            others.extend(unsettled.filter(is_in_range));
            others.extend(prepare.missing().into_iter().filter(|node| !view.has_departed(*node)));
            return Self::permanent(view, known_to(view, owner, prepare), others);
        };
        let is_later = |change: Option<u64>| missed.is_some() && change >= missed;
        voters.retain(|node| !is_later(table.get(*node).admitted));
        let may_have_voted = |record: &VoterRecord| {
            record.settled.is_none() || (record.admitted.is_some() && !is_later(record.admitted))
        };
        let retired = table.iter().filter(|(_, record)| is_later(record.retired) && may_have_voted(record));
        others.extend(retired.map(|(peer, _)| peer).filter(is_in_range));
        Self::permanent(view, voters, others)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = PeerId> {
        self.voters.union(&self.others).copied()
    }

    pub(crate) fn more_than_half(&self, agrees: impl Fn(PeerId) -> bool) -> bool {
        self.tally(agrees).is_gt()
    }

    pub(crate) fn at_least_half(&self, agrees: impl Fn(PeerId) -> bool) -> bool {
        self.tally(agrees).is_ge()
    }

    /// Compares the voters that agree with all nodes that do not.
    fn tally(&self, agrees: impl Fn(PeerId) -> bool) -> Ordering {
        let in_favour = self.voters.iter().filter(|node| agrees(**node)).count();
        in_favour.cmp(&self.iter().filter(|node| !agrees(*node)).count())
    }
}

/// Whether `remover` may be a newcomer to a minority. After a common reboot, it cannot know of the other side.
pub(crate) fn is_minority_newcomer(view: &View<'_>, remover: PeerId) -> bool {
    let is_admitted = remover == view.me || view.peers.voter_table().get(remover).admitted.is_some();
    if view.is_strict() || is_admitted || view.has_other_range(remover) {
        return false;
    }
    let all = Voters::new(view).without_revoked(view);
    all.voters.contains(&view.me) && !all.at_least_half(|node| view.peers.is_reachable(node))
}

/// The nodes that a peer evidently knew: those that store its record, and those whose records it stores.
fn known_to(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> BTreeSet<PeerId> {
    let witnessed = view.peers.members().iter().filter(|(_, member)| member.deed.witnesses.contains(&peer));
    witnessed.map(|(node, _)| *node).chain(prepare.replicas()).collect()
}
