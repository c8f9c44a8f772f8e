//! Membership: which peers exist, which are reachable and which are removed.
//!
//! A peer is removed while some removal has a higher ballot than the peer's own last write of its ownership record. It
//! returns by writing at a higher ballot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::record::Ranges;
use meshwork_wire::{MemberState, PeerId};

use crate::input::Member;
use crate::ownership::record::Ballot;
use crate::snapshot::Snapshot;
use crate::voters::VoterTable;

/// A running peer is connected and synchronised within this time.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit on following removers that were removed in turn. Two sides of a partition can remove each other.
const MAX_REMOVER_CHAIN: usize = 8;

/// This node's knowledge of the other members.
#[derive(Debug)]
pub(crate) struct Peers {
    me: PeerId,
    members: BTreeMap<PeerId, Member>,
    alive: BTreeSet<PeerId>,
    /// Members that sent a message. Gossip can reach a peer that messages cannot.
    responsive: BTreeSet<PeerId>,
    last_seen: BTreeMap<PeerId, Instant>,
    /// The ranges of peers that this or an earlier incarnation has seen alive, until their removal is settled.
    roster: BTreeMap<PeerId, Ipv4Net>,
    /// Ranges of the members that are alive.
    ranges: BTreeMap<PeerId, Ranges>,
    /// When a member last became reachable.
    last_arrival: Instant,
    /// Whether this incarnation has completed a sync with any peer.
    synced: bool,
    /// The ballot of each removed peer's latest removal.
    removals: BTreeMap<PeerId, Ballot>,
    /// The keys of `removals`.
    removed: BTreeSet<PeerId>,
    voter_table: VoterTable,
    /// The members whose release accepts ring entries below the ordinary minimum size.
    accept_small_blocks: BTreeSet<PeerId>,
    /// The ephemeral nodes, which may include this one, and the silence after which each is removed.
    ephemeral: BTreeMap<PeerId, Duration>,
}

impl Peers {
    pub(crate) fn new(me: PeerId, now: Instant) -> Self {
        Self {
            me,
            members: BTreeMap::new(),
            alive: BTreeSet::new(),
            responsive: BTreeSet::new(),
            last_seen: BTreeMap::new(),
            roster: BTreeMap::new(),
            ranges: BTreeMap::new(),
            last_arrival: now,
            synced: false,
            removals: BTreeMap::new(),
            removed: BTreeSet::new(),
            voter_table: VoterTable::default(),
            accept_small_blocks: BTreeSet::new(),
            ephemeral: BTreeMap::new(),
        }
    }

    /// Replaces the member list. Returns whether any peer became reachable.
    pub(crate) fn update(&mut self, now: Instant, members: BTreeMap<PeerId, Member>) -> bool {
        let reachable = members.iter().filter(|(_, member)| member.state == MemberState::Alive);
        let alive: BTreeSet<PeerId> = reachable.clone().map(|(peer, _)| *peer).collect();
        self.ranges = reachable.filter_map(|(peer, member)| Some((*peer, member.ranges?))).collect();
        let any_arrived = !alive.is_subset(&self.alive);
        if any_arrived {
            self.last_arrival = now;
        }
        self.roster.extend(self.ranges.iter().map(|(peer, ranges)| (*peer, ranges.v4)));
        self.last_seen.extend(self.alive.difference(&alive).map(|peer| (*peer, now)));
        self.last_seen.retain(|peer, _| members.contains_key(peer) || !self.removed.contains(peer));
        self.responsive.retain(|peer| alive.contains(peer));
        (self.alive, self.members) = (alive, members);
        any_arrived
    }

    /// Recomputes the set of removed peers. Returns whether it changed.
    pub(crate) fn update_removed(&mut self, snapshot: &Snapshot) -> bool {
        let mut latest: BTreeMap<PeerId, Ballot> = BTreeMap::new();
        let remote = self.members.iter().map(|(remover, member)| (*remover, &member.removals));
        for (writer, removals) in remote.chain([(self.me, &snapshot.removals)]) {
            for (peer, removal) in removals {
                let ballot = Ballot { round: removal.round, writer };
                latest.entry(*peer).and_modify(|known| *known = ballot.max(*known)).or_insert(ballot);
            }
        }
        let round = |peer| if peer == self.me { snapshot.round() } else { self.known_round(snapshot, peer) };
        latest.retain(|peer, removal| *removal > Ballot { round: round(*peer), writer: *peer });
        let changed = !latest.keys().eq(&self.removed);
        self.removed = latest.keys().copied().collect();
        self.removals = latest;
        for peer in self.removed.difference(&self.alive) {
            if self.is_settled(snapshot, *peer) || self.ephemeral.contains_key(peer) {
                self.roster.remove(peer);
            }
        }
        changed
    }

    /// Notes a message from a peer. Returns whether it is a member's first since it became reachable.
    pub(crate) fn mark_responsive(&mut self, peer: PeerId) -> bool {
        self.members.contains_key(&peer) && self.responsive.insert(peer)
    }

    pub(crate) fn set_accept_small_blocks(&mut self, peers: BTreeSet<PeerId>) {
        self.accept_small_blocks = peers;
    }

    pub(crate) fn accepts_small_blocks(&self, peer: PeerId) -> bool {
        self.accept_small_blocks.contains(&peer)
    }

    pub(crate) fn set_ephemeral(&mut self, nodes: BTreeMap<PeerId, Duration>) {
        self.ephemeral = nodes;
    }

    pub(crate) fn ephemeral(&self) -> &BTreeMap<PeerId, Duration> {
        &self.ephemeral
    }

    pub(crate) fn is_ephemeral(&self, node: PeerId) -> bool {
        self.ephemeral.contains_key(&node)
    }

    pub(crate) fn mark_seen(&mut self, peer: PeerId, now: Instant) {
        self.last_seen.insert(peer, now);
    }

    pub(crate) fn remember(&mut self, peers: impl IntoIterator<Item = (PeerId, Ipv4Net)>) {
        self.roster.extend(peers.into_iter().filter(|(peer, _)| *peer != self.me));
    }

    /// The peers that have been seen alive, unless they are removed and unreachable.
    pub(crate) fn roster(&self) -> impl Iterator<Item = &PeerId> {
        self.roster.keys().filter(|peer| !self.is_gone(**peer))
    }

    pub(crate) fn voter_table(&self) -> &VoterTable {
        &self.voter_table
    }

    pub(crate) fn voter_table_mut(&mut self) -> &mut VoterTable {
        &mut self.voter_table
    }

    /// A peer's last known IPv4 range.
    pub(crate) fn range_of(&self, peer: PeerId) -> Option<Ipv4Net> {
        self.get(peer).and_then(|member| Some(member.ranges?.v4)).or_else(|| self.roster.get(&peer).copied())
    }

    /// Whether a peer's latest remover has emptied its record.
    pub(crate) fn is_settled(&self, snapshot: &Snapshot, peer: PeerId) -> bool {
        let Some(Ballot { writer, .. }) = self.removal_ballot(peer) else { return false };
        let removals = self.get(writer).map_or(&snapshot.removals, |member| &member.removals);
        removals.get(&peer).is_some_and(|removal| removal.settled)
    }

    pub(crate) fn mark_synced(&mut self) {
        self.synced = true;
    }

    /// Notes a round that a peer reported ahead of gossip.
    pub(crate) fn raise_round(&mut self, peer: PeerId, round: u32) {
        if let Some(member) = self.members.get_mut(&peer) {
            member.deed.round = member.deed.round.max(round);
        }
    }

    pub(crate) fn members(&self) -> &BTreeMap<PeerId, Member> {
        &self.members
    }

    pub(crate) fn get(&self, peer: PeerId) -> Option<&Member> {
        self.members.get(&peer)
    }

    pub(crate) fn alive(&self) -> &BTreeSet<PeerId> {
        &self.alive
    }

    pub(crate) fn ranges(&self) -> &BTreeMap<PeerId, Ranges> {
        &self.ranges
    }

    pub(crate) fn removed(&self) -> &BTreeSet<PeerId> {
        &self.removed
    }

    pub(crate) fn is_alive(&self, peer: PeerId) -> bool {
        self.alive.contains(&peer)
    }

    /// Whether `node` is a live peer or this node.
    pub(crate) fn is_reachable(&self, node: PeerId) -> bool {
        node == self.me || self.is_alive(node)
    }

    pub(crate) fn is_responsive(&self, peer: PeerId) -> bool {
        self.responsive.contains(&peer)
    }

    pub(crate) fn is_dead(&self, peer: PeerId) -> bool {
        self.get(peer).is_none_or(|member| member.state == MemberState::Dead)
    }

    pub(crate) fn is_removed(&self, peer: PeerId) -> bool {
        self.removed.contains(&peer)
    }

    /// Whether a peer is removed and unreachable. A settled removal counts even if gossip has forgotten it.
    pub(crate) fn is_gone(&self, peer: PeerId) -> bool {
        !self.is_alive(peer) && (self.is_removed(peer) || self.voter_table.get(peer).settled.is_some())
    }

    /// Whether a peer is neither removed nor draining.
    pub(crate) fn is_staying(&self, peer: PeerId) -> bool {
        !self.is_removed(peer) && self.get(peer).is_none_or(|member| !member.deed.leaves)
    }

    /// Whether a peer publishes this node as one of its witnesses.
    pub(crate) fn is_witnessed_here(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|member| member.deed.witnesses.contains(&self.me))
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.synced
    }

    pub(crate) fn last_seen(&self, peer: PeerId) -> Option<Instant> {
        self.last_seen.get(&peer).copied()
    }

    /// When the member list counts as complete, unless another peer arrives first.
    pub(crate) fn stable_at(&self) -> Instant {
        self.last_arrival + DISCOVERY_TIMEOUT
    }

    /// The highest round in which a peer wrote its own record, from gossip or from the copy stored here. The latter is
    /// available right after a restart.
    pub(crate) fn known_round(&self, snapshot: &Snapshot, peer: PeerId) -> u32 {
        let stored = snapshot.record_of(peer).map(|record| record.ballot).filter(|ballot| ballot.writer == peer);
        self.get(peer).map_or(0, |member| member.deed.round).max(stored.map_or(0, |ballot| ballot.round))
    }

    /// Whether a peer has published a higher ballot than this node's in `round`.
    pub(crate) fn has_preempted(&self, peer: PeerId, round: u32) -> bool {
        self.get(peer).is_some_and(|member| (member.deed.round, peer) > (round, self.me))
    }

    pub(crate) fn removal_ballot(&self, peer: PeerId) -> Option<Ballot> {
        self.removals.get(&peer).copied()
    }

    /// The round in which a peer was removed, or zero.
    pub(crate) fn removal_round(&self, peer: PeerId) -> u32 {
        self.removal_ballot(peer).map_or(0, |ballot| ballot.round)
    }

    pub(crate) fn predates_removal(&self, peer: PeerId, ballot: Ballot) -> bool {
        Some(ballot) < self.removal_ballot(peer)
    }

    /// The writer of a peer's record: the peer, its latest remover, or that node's remover.
    pub(crate) fn writer_for(&self, peer: PeerId) -> PeerId {
        let chain = std::iter::successors(Some(peer), |node| Some(self.removal_ballot(*node)?.writer));
        chain.take(MAX_REMOVER_CHAIN + 1).last().unwrap_or(peer)
    }

    /// Whether a peer is removed and this node writes its record.
    pub(crate) fn is_removed_here(&self, peer: PeerId) -> bool {
        self.is_removed(peer) && self.writer_for(peer) == self.me
    }

    /// The node to query about a peer's record.
    pub(crate) fn contact_for(&self, peer: PeerId) -> PeerId {
        if self.is_reachable(peer) { peer } else { self.writer_for(peer) }
    }
}

/// Comma-separated short IDs, or `None` for an empty list. The daemon adds nicknames to the IDs in messages.
pub(crate) fn list_peers(peers: impl IntoIterator<Item = PeerId>) -> Option<String> {
    peers.into_iter().map(|peer| peer.short()).reduce(|list, id| list + ", " + &id)
}
