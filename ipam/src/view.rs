//! The read-only input of every sub-protocol.

use std::collections::BTreeSet;
use std::time::Instant;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

use crate::alloc::space::AddressSpace;
use crate::config::Config;
use crate::peers::Peers;
use crate::recovery::RecoveryMode;
use crate::ring::RingState;
use crate::snapshot::{LocalRecord, Snapshot};

/// What the node knows at one point of a decision.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) now: Instant,
    /// When this incarnation started.
    pub(crate) started: Instant,
    pub(crate) me: PeerId,
    pub(crate) config: &'a Config,
    pub(crate) mode: RecoveryMode,
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) peers: &'a Peers,
    pub(crate) ring: &'a RingState,
    pub(crate) space: &'a AddressSpace,
    /// Whether recovery has confirmed that the snapshot is current.
    pub(crate) confirmed: bool,
    /// Whether this node holds the ballot for its own record.
    pub(crate) may_write: bool,
    pub(crate) draining: bool,
    /// Digest of the ring entries that this node has published.
    pub(crate) published_digest: u64,
}

impl View<'_> {
    pub(crate) fn is_strict(&self) -> bool {
        self.mode == RecoveryMode::Strict
    }

    /// Whether a peer, reachable or not, has published this node's IPv4 range.
    pub(crate) fn published_same_range(&self, peer: PeerId) -> bool {
        self.peers.get(peer).and_then(|member| member.ranges).is_some_and(|ranges| ranges.v4 == self.config.range4)
    }

    /// Since when a peer has been unreachable, as far as this incarnation knows. `None` if it is reachable.
    pub(crate) fn absent_since(&self, peer: PeerId) -> Option<Instant> {
        (!self.peers.is_reachable(peer)).then(|| self.peers.last_seen(peer).unwrap_or(self.started))
    }

    /// Digest of a node's published ring entries, as known here.
    pub(crate) fn digest_of(&self, node: PeerId) -> u64 {
        if node == self.me { self.published_digest } else { self.ring.remote().digest(node) }
    }

    /// Whether a peer is reachable and known to use this node's IPv4 range.
    pub(crate) fn shares_range(&self, peer: PeerId) -> bool {
        self.peers.ranges().get(&peer).is_some_and(|ranges| ranges.v4 == self.config.range4)
    }

    /// The reachable peers with this node's IPv4 range.
    pub(crate) fn reachable_in_range(&self) -> impl Iterator<Item = PeerId> {
        self.peers.ranges().iter().filter(|(_, ranges)| ranges.v4 == self.config.range4).map(|(peer, _)| *peer)
    }

    /// The number of addresses that unreachable peers own.
    pub(crate) fn stranded(&self) -> u64 {
        self.ring.cached_stranded(|| self.unreachable_owners().map(|(_, owned)| owned).sum())
    }

    /// The unreachable owners, with the number of addresses of each.
    pub(crate) fn unreachable_owners(&self) -> impl Iterator<Item = (PeerId, u64)> {
        self.ring.owned_within(self.config.range4).into_iter().filter(|(owner, _)| !self.peers.is_reachable(*owner))
    }

    /// Whether a peer, reachable or not, is known to use another IPv4 range, and so holds no block of this ring.
    pub(crate) fn has_other_range(&self, peer: PeerId) -> bool {
        self.peers.range_of(peer).is_some_and(|range| range != self.config.range4)
    }

    /// Whether blocks below the ordinary minimum size may be created. An older release would ignore their entries.
    pub(crate) fn allows_small_blocks(&self) -> bool {
        let is_exempt = |peer: PeerId| peer == self.me || self.has_other_range(peer) || self.peers.is_gone(peer);
        self.peers.members().keys().all(|peer| self.peers.accepts_small_blocks(*peer) || is_exempt(*peer))
    }

    /// Whether an older release must not get a block, because it would ignore its entry or lease a withheld address.
    pub(crate) fn needs_upgraded_owner(&self, block: Ipv4Net) -> bool {
        block.prefix_len() > self.config.max_prefix_len() || self.space.withholds_any(block)
    }

    /// The round in which a peer drained, if it owns nothing. Restarts can make gossip forget the drain before the peer has
    /// been removed, but its witnesses still have the record that it emptied.
    pub(crate) fn drained_in(&self, peer: PeerId) -> Option<u32> {
        let published = self.peers.get(peer).map(|member| &member.deed);
        let emptied = self.snapshot.record_of(peer).filter(|record| {
            let is_latest = record.ballot.writer == peer && published.is_none_or(|it| it.round <= record.ballot.round);
            is_latest && record.write > 1 && record.owned.is_empty() && record.given.is_empty()
        });
        // The ring also shows a transfer that the peer never accepted, which returns only after the removal.
        let announced = published.filter(|it| it.leaves && !self.ring.remote().claims_space(peer)).map(|it| it.round);
        let round = published.filter(|it| it.leaves).map(|it| it.round).or(emptied.map(|record| record.ballot.round));
        announced.or(round.filter(|_| !self.ring.is_owner(peer)))
    }

    /// Whether no promise is expected of a peer any more. A removal stops counting once its writer is no member, so a newer node
    /// can find revoked or refused peers in gossip that seem never to have been removed. They cannot answer, and have nothing to report.
    pub(crate) fn has_departed(&self, peer: PeerId) -> bool {
        let was_emptied =
            || self.snapshot.record_of(peer).is_some_and(|it| it.ballot.writer != peer && it.owned.is_empty());
        let is_expelled = || {
            let distrust = self.ring.remote().distrust();
            (distrust.is_revoked(peer) || (distrust.excludes(peer) && !self.is_strict()))
                && !self.ring.is_owner(peer)
                && (self.peers.voter_table().get(peer).admitted.is_none() || was_emptied())
        };
        self.peers.is_gone(peer) || is_expelled()
    }

    /// All other nodes that may share a range with `excluded` and are reachable or not removed. Gossip forgets dead
    /// peers when the whole mesh restarts, so the ring and the snapshot are consulted too.
    pub(crate) fn all_nodes_except(&self, excluded: PeerId) -> BTreeSet<PeerId> {
        let witnesses = self.snapshot.deed.iter().flat_map(LocalRecord::acceptors);
        // Every node that is asked for a promise stores one, and only a remover empties another node's record.
        let is_in_use = |peer: &&PeerId| {
            self.snapshot.record_of(**peer).is_some_and(|record| record.ballot.writer == **peer || !record.is_empty())
        };
        let remembered = self.peers.roster().chain(self.peers.voter_table().voters());
        let stored = self.snapshot.wards.keys().filter(is_in_use).chain(witnesses).chain(remembered);
        let known = self.peers.members().keys().chain(self.ring.owners()).chain(stored).copied();
        let range = self.peers.range_of(excluded).unwrap_or(self.config.range4);
        let in_range = known.filter(|peer| self.peers.range_of(*peer).is_none_or(|other| other == range));
        let all = in_range.filter(|peer| !self.has_departed(*peer)).chain([self.me]);
        all.filter(|peer| *peer != excluded).collect()
    }
}
