//! Removed peers, whose address blocks another node took over. They are not dialled or routed to, and they become
//! ordinary peers again as soon as they are reachable.

use std::collections::{BTreeMap, BTreeSet};

use meshwork_gossip::{Gossip, MemberState};
use meshwork_ipam::Distrust;
use meshwork_wire::PeerId;
use meshwork_wire::record::{RemovalRecord, Removals as RemovalsStore, WitnessSets};

use super::Replica;

#[derive(Default)]
pub(crate) struct Removals {
    /// Cache of the published removals by their origin. Which of them count changes with the standing of both peers.
    published: BTreeMap<PeerId, Vec<(PeerId, RemovalRecord)>>,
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

    /// The nodes that publish removals, whether or not those count.
    pub(crate) fn writers(&self) -> impl Iterator<Item = PeerId> {
        self.published.keys().copied()
    }

    /// Whether any node publishes a removal of this peer, whether or not that counts.
    pub(crate) fn is_published(&self, peer: PeerId) -> bool {
        self.published.values().flatten().any(|(removed, _)| *removed == peer)
    }

    pub(super) fn remover(&self, peer: PeerId) -> Option<PeerId> {
        self.ballots.get(self.removed.get(&peer)?).map(|(_, by)| *by)
    }

    pub(super) fn reload(&mut self, gossip: &Gossip, origin: PeerId) {
        let entries: Vec<_> = gossip.entries_of::<RemovalsStore>(origin).collect();
        match entries.is_empty() {
            true => self.published.remove(&origin),
            false => self.published.insert(origin, entries),
        };
    }

    /// Returns the peers that were removed or have returned.
    pub(super) fn update(&mut self, gossip: &Replica) -> Vec<PeerId> {
        self.ballots.clear();
        let revocations = gossip.trust.revocation_count();
        for (by, entries) in &self.published {
            for (peer, removal) in entries {
                if Distrust::admits_removal(revocations, removal.round)
                    && gossip.permits::<RemovalsStore>(*by, peer, removal)
                {
                    let highest = self.ballots.entry(*peer).or_insert((0, *by));
                    *highest = (*highest).max((removal.round, *by));
                }
            }
        }
        // The higher ballot holds the ownership record. Within a round, the higher id wins.
        let is_removed = |peer: PeerId, ballot: (u32, PeerId)| {
            let is_remembered = gossip.remembered.contains_key(&peer);
            let is_down = gossip.member(peer).map_or(is_remembered, |member| member.state != MemberState::Alive);
            let own = gossip.get::<WitnessSets>(peer, &()).filter(|_| !gossip.is_revoked(peer));
            is_down && own.is_none_or(|record| (record.round, peer) < ballot)
        };
        let removed = self.ballots.iter().filter(|(peer, ballot)| is_removed(**peer, **ballot));
        let before = std::mem::replace(&mut self.removed, removed.map(|(peer, _)| *peer).collect());
        self.removed.symmetric_difference(&before).copied().collect()
    }
}
