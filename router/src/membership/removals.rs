//! Removed peers, whose address blocks another node took over. They are not dialled or routed to, and they become
//! ordinary peers again as soon as they are reachable.

use std::collections::{BTreeMap, BTreeSet};

use meshwork_gossip::{Gossip, MemberState};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Removals as RemovalsStore, WitnessSets};

use super::Trust;

#[derive(Default)]
pub(crate) struct Removals {
    /// Cache of the published removals by their origin: the removed peer and the Paxos round.
    published: BTreeMap<PeerId, Vec<(PeerId, u32)>>,
    /// The highest ballot (round, remover) for each peer in a removal record.
    ballots: BTreeMap<PeerId, (u32, PeerId)>,
    /// The peers that have not returned.
    removed: BTreeSet<PeerId>,
}

impl Removals {
    pub(crate) fn contains(&self, peer: PeerId) -> bool {
        self.removed.contains(&peer)
    }

    pub(crate) fn removed(&self) -> &BTreeSet<PeerId> {
        &self.removed
    }

    /// All peers in a removal record, including those that have returned.
    pub(crate) fn ever_removed(&self) -> impl Iterator<Item = PeerId> {
        self.ballots.keys().copied()
    }

    pub(crate) fn was_ever_removed(&self, peer: PeerId) -> bool {
        self.ballots.contains_key(&peer)
    }

    pub(super) fn remover(&self, peer: PeerId) -> Option<PeerId> {
        self.ballots.get(self.removed.get(&peer)?).map(|(_, by)| *by)
    }

    pub(super) fn reload(&mut self, gossip: &Gossip, origin: PeerId) {
        let entries = gossip.entries_of::<RemovalsStore>(origin);
        let entries: Vec<_> = entries.map(|(peer, removal)| (peer, removal.round)).collect();
        match entries.is_empty() {
            true => self.published.remove(&origin),
            false => self.published.insert(origin, entries),
        };
    }

    /// Returns the peers that were removed or have returned.
    pub(super) fn update(
        &mut self,
        gossip: &Gossip,
        trust: &Trust,
        is_remembered: impl Fn(PeerId) -> bool,
    ) -> Vec<PeerId> {
        self.ballots.clear();
        for (by, entries) in self.published.iter().filter(|(by, _)| !trust.refuses(**by)) {
            for (peer, round) in entries {
                let highest = self.ballots.entry(*peer).or_insert((0, *by));
                *highest = (*highest).max((*round, *by));
            }
        }
        // The higher ballot holds the ownership record. Within a round, the higher id wins.
        let is_removed = |peer: PeerId, ballot: (u32, PeerId)| {
            let is_down = gossip.member(peer).map_or(is_remembered(peer), |member| member.state != MemberState::Alive);
            is_down && gossip.get::<WitnessSets>(peer, &()).is_none_or(|record| (record.round, peer) < ballot)
        };
        let removed = self.ballots.iter().filter(|(peer, ballot)| is_removed(**peer, **ballot));
        let before = std::mem::replace(&mut self.removed, removed.map(|(peer, _)| *peer).collect());
        self.removed.symmetric_difference(&before).copied().collect()
    }
}
