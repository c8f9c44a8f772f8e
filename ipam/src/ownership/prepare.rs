//! The Paxos prepare phase: obtains promises for one ballot and finds the latest write of a record.
//!
//! The known witnesses may be outdated. A change of witnesses is committed to both the old and the new set, so the
//! promises lead from set to set up to the current one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::RingBlock;

use crate::effect::Decision;
use crate::message::{Message, Promise};
use crate::ownership::record::{Ballot, OwnershipRecord, read_quorum, write_quorum};
use crate::view::View;

/// A promise takes one fsync and two messages. Frequent retries meet short deadlines even at 33% loss.
const FAST_RETRY: Duration = Duration::from_millis(200);
/// A witness that has missed this many is probably down.
const MAX_FAST_RETRIES: u32 = 50;
const SLOW_RETRY: Duration = Duration::from_secs(1);

/// Limit on the sets that are followed. It exceeds the changes that gossip can lag behind, and bounds the work that a
/// malicious record can cause.
const MAX_WITNESS_SETS: usize = 16;

/// One attempt to acquire a record.
#[derive(Debug, Clone)]
pub(crate) struct PreparePhase {
    ballot: Ballot,
    owner: PeerId,
    sets: Vec<Vec<PeerId>>,
    /// Further nodes to query when the witnesses do not suffice.
    others: BTreeSet<PeerId>,
    /// The removed peers at the time when `others` was first set.
    removed: BTreeSet<PeerId>,
    promises: BTreeMap<PeerId, Promise>,
    sent_at: Option<Instant>,
    transmissions: u32,
    /// The highest competing ballot that a witness reported.
    preempted: Option<Ballot>,
}

impl PreparePhase {
    /// Starts with the last known witnesses.
    pub(crate) fn new(owner: PeerId, ballot: Ballot, witnesses: Vec<PeerId>) -> Self {
        let (others, removed, promises) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        Self {
            ballot,
            owner,
            sets: vec![witnesses],
            others,
            removed,
            promises,
            sent_at: None,
            transmissions: 0,
            preempted: None,
        }
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Stores a promise. Returns whether it was expected.
    pub(crate) fn on_promise(&mut self, from: PeerId, ballot: Ballot, promise: Promise) -> bool {
        if ballot != self.ballot || !self.is_queried(from) {
            return false;
        }
        self.promises.insert(from, promise);
        if let Some(next) = self.latest().map(|deed| deed.witnesses.clone()) {
            self.follow(&next);
        }
        true
    }

    /// Adds a witness set.
    pub(crate) fn follow(&mut self, witnesses: &[PeerId]) {
        if !self.sets.iter().any(|known| known == witnesses) && self.sets.len() < MAX_WITNESS_SETS {
            self.sets.push(witnesses.to_vec());
            self.sent_at = None;
        }
    }

    pub(crate) fn on_preempted(&mut self, from: PeerId, promised: Ballot) {
        if self.is_queried(from) && promised > self.ballot {
            self.preempted = self.preempted.max(Some(promised));
        }
    }

    pub(crate) const fn preempted(&self) -> Option<Ballot> {
        self.preempted
    }

    /// Also queries `nodes`. Returns `false` if the set of removed peers has changed since the first call: ownership
    /// has then moved, and a new ballot is needed.
    pub(crate) fn widen(&mut self, nodes: BTreeSet<PeerId>, removed: &BTreeSet<PeerId>) -> bool {
        if self.others.is_empty() {
            self.removed.clone_from(removed);
        }
        if self.others != nodes {
            self.others = nodes;
            self.sent_at = None;
        }
        self.removed == *removed
    }

    pub(crate) fn has_promise(&self, node: PeerId) -> bool {
        self.promises.contains_key(&node)
    }

    pub(crate) fn is_promised_by(&self, nodes: &BTreeSet<PeerId>) -> bool {
        nodes.iter().all(|peer| self.promises.contains_key(peer))
    }

    /// Whether all nodes that are not removed have promised and their blocks are known here. No address can then be
    /// in use unnoticed, regardless of the witnesses.
    pub(crate) fn is_unanimous(&self, view: &View<'_>) -> bool {
        let mut nodes = view.all_nodes_except(self.owner);
        // Records can name witnesses that this incarnation has never met.
        nodes.extend(
            self.missing().into_iter().filter(|node| !view.peers.is_removed(*node) && !view.has_departed(*node)),
        );
        !nodes.is_empty() && view.now >= view.peers.stable_at() && self.is_in_sync_with(view, &nodes)
    }

    /// Whether all of `nodes` have promised, with digests that match gossip.
    pub(crate) fn is_in_sync_with(&self, view: &View<'_>, nodes: &BTreeSet<PeerId>) -> bool {
        nodes
            .iter()
            .all(|node| self.promises.get(node).is_some_and(|promise| promise.ring == Some(view.digest_of(*node))))
    }

    /// The additionally queried nodes whose digests differ from gossip.
    fn out_of_sync(&self, view: &View<'_>) -> BTreeSet<PeerId> {
        let promises = self.promises.iter().filter(|(node, _)| self.others.contains(node));
        promises.filter(|(node, promise)| promise.ring != Some(view.digest_of(**node))).map(|(node, _)| *node).collect()
    }

    /// The latest write's ballot, if a lost incarnation has already written under this one.
    pub(crate) fn reused(&self) -> Option<Ballot> {
        self.latest().map(|deed| deed.ballot).filter(|ballot| *ballot >= self.ballot)
    }

    fn is_queried(&self, peer: PeerId) -> bool {
        self.others.contains(&peer) || self.sets.iter().flatten().any(|witness| *witness == peer)
    }

    /// The latest write among the promises.
    pub(crate) fn latest(&self) -> Option<&OwnershipRecord> {
        self.promises.values().filter_map(|promise| promise.deed.as_ref()).max_by_key(|deed| deed.rank())
    }

    /// The owner's own latest write among the promises. A remover's write can outrank it without having seen it.
    pub(crate) fn latest_by_owner(&self) -> Option<&OwnershipRecord> {
        let records = self.promises.values().filter_map(|promise| promise.deed.as_ref());
        records.filter(|record| record.ballot.writer == self.owner).max_by_key(|record| record.rank())
    }

    /// The unpublished blocks of the nodes that promised.
    pub(crate) fn unpublished(&self) -> impl Iterator<Item = (PeerId, &(Ipv4Net, RingBlock))> {
        self.promises.iter().flat_map(|(peer, promise)| promise.untold.iter().map(|part| (*peer, part)))
    }

    /// All nodes that store or once stored the record.
    pub(crate) fn replicas(&self) -> BTreeSet<PeerId> {
        let kept = self.promises.iter().filter(|(_, promise)| promise.deed.is_some()).map(|(peer, _)| peer);
        self.sets.iter().flatten().chain(kept).copied().collect()
    }

    pub(crate) fn has_witnesses(&self) -> bool {
        self.sets.iter().any(|set| !set.is_empty())
    }

    /// Whether a witness with a fresh copy or a confirmed disk has promised.
    pub(crate) fn has_reliable_witness(&self) -> bool {
        let mut promises = self.sets.iter().flatten().filter_map(|witness| self.promises.get(witness));
        promises.any(|promise| promise.is_fresh || promise.is_proven)
    }

    /// Whether the promises cover every committed write, provided that less than a write quorum lost its disks.
    pub(crate) fn has_quorum(&self, removed: &BTreeSet<PeerId>) -> bool {
        self.sets.iter().all(|set| self.has_quorum_of(set, removed))
    }

    /// Like [`Self::has_quorum`], assuming that no confirmed witness has had its disk rolled back.
    pub(crate) fn has_stale_quorum(&self, removed: &BTreeSet<PeerId>) -> bool {
        self.sets.iter().all(|set| {
            let promises = set.iter().filter_map(|witness| self.promises.get(witness));
            let usable = promises.filter(|promise| promise.is_fresh || promise.is_proven).count();
            usable >= read_quorum(set.len()) || self.has_quorum_of(set, removed)
        })
    }

    fn has_quorum_of(&self, set: &[PeerId], removed: &BTreeSet<PeerId>) -> bool {
        // An owner also counts unconfirmed witnesses, because all of them may have restarted with it.
        let counts = |promise: &&Promise| promise.is_fresh || promise.is_proven || self.owner == self.ballot.writer;
        let promises = set.iter().filter_map(|witness| self.promises.get(witness)).filter(counts);
        let (fresh, all) = (promises.clone().filter(|promise| promise.is_fresh).count(), promises.count());
        let lost =
            set.iter().filter(|witness| !self.promises.contains_key(witness) && removed.contains(witness)).count();
        fresh >= read_quorum(set.len()) || (all + lost == set.len() && lost < write_quorum(set.len()))
    }

    /// The queried nodes that have not promised.
    pub(crate) fn missing(&self) -> BTreeSet<PeerId> {
        self.sets
            .iter()
            .flatten()
            .chain(&self.others)
            .filter(|witness| !self.promises.contains_key(witness))
            .copied()
            .collect()
    }

    /// The nodes that vouch for nothing in their promises, as those do that have lost most of their voters.
    pub(crate) fn abstaining(&self) -> impl Iterator<Item = PeerId> {
        // A witness's report of a leftover record has the same form, except for the silence.
        let abstains = |it: &Promise| it.ring.is_none() && !it.is_fresh && !it.is_proven && it.silence < u64::MAX;
        self.promises.iter().filter(move |(_, promise)| abstains(promise)).map(|(node, _)| *node)
    }

    /// Nodes in `others` may have to be queried again after they have promised.
    fn may_retry(&self) -> bool {
        !self.others.is_empty() || !self.missing().is_empty()
    }

    /// Sends the prepare, when due, to the nodes that are missing or out of sync.
    pub(crate) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        if self.sent_at.is_some_and(|sent_at| view.now < sent_at + self.retry_interval()) {
            return;
        }
        for node in self.missing().union(&self.out_of_sync(view)) {
            out.send(*node, Message::Seize { ward: self.owner, ballot: self.ballot });
        }
        self.sent_at = self.may_retry().then_some(view.now);
        self.transmissions = self.transmissions.saturating_add(1);
    }

    const fn retry_interval(&self) -> Duration {
        if self.transmissions < MAX_FAST_RETRIES { FAST_RETRY } else { SLOW_RETRY }
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.may_retry().then(|| self.sent_at.map_or(now, |sent_at| sent_at + self.retry_interval()))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const ME: PeerId = PeerId([9; 16]);

    fn id(number: u8) -> PeerId {
        PeerId([number; 16])
    }

    fn deed(write: u64, witnesses: &[u8]) -> Option<OwnershipRecord> {
        let witnesses = witnesses.iter().copied().map(id).collect();
        let ballot = Ballot { round: 0, writer: id(8) };
        let (owned, given, taken) = (Vec::new(), Vec::new(), Vec::new());
        Some(OwnershipRecord { ballot, write, ring: [1; 16], witnesses, owned, given, taken })
    }

    fn prepare(witnesses: &[u8]) -> PreparePhase {
        PreparePhase::new(ME, Ballot { round: 1, writer: ME }, witnesses.iter().copied().map(id).collect())
    }

    fn receive(prepare: &mut PreparePhase, from: u8, deed: Option<OwnershipRecord>, is_fresh: bool) {
        let promise = Promise { deed, is_fresh, is_proven: false, silence: 0, ring: None, untold: Vec::new() };
        prepare.on_promise(id(from), prepare.ballot, promise);
    }

    #[test]
    fn two_fresh_promises_of_three_are_a_quorum() {
        let (mut fresh, mut stale, none_removed) = (prepare(&[1, 2, 3]), prepare(&[1, 2, 3]), BTreeSet::new());
        for (from, write) in [(1, 5), (2, 4)] {
            assert!(!fresh.has_quorum(&none_removed));
            receive(&mut fresh, from, deed(write, &[1, 2, 3]), true);
            receive(&mut stale, from, deed(write, &[1, 2, 3]), false);
        }
        assert!(fresh.has_quorum(&none_removed) && !stale.has_quorum(&none_removed));
        assert_eq!(fresh.latest().map(|deed| deed.write), Some(5));
        assert!(stale.has_quorum(&[id(3)].into()), "one lost disk is tolerated");
        receive(&mut stale, 3, None, false);
        assert!(stale.has_quorum(&none_removed), "all witnesses together cover every write");
    }

    #[test]
    fn promises_lead_to_the_current_witnesses() {
        let (mut prepare, none_removed) = (prepare(&[1]), BTreeSet::new());
        receive(&mut prepare, 1, deed(3, &[2, 4]), true);
        assert!(!prepare.has_quorum(&none_removed));
        assert_eq!(prepare.missing(), [id(2), id(4)].into());
        receive(&mut prepare, 2, deed(7, &[2, 4]), true);
        assert!(!prepare.has_quorum(&none_removed), "only the other witness may have a write");
        receive(&mut prepare, 4, deed(6, &[2, 4]), true);
        assert!(prepare.has_quorum(&none_removed));
        assert_eq!(prepare.latest().map(|deed| deed.write), Some(7));
    }

    #[test]
    fn unsolicited_replies_are_ignored() {
        let mut prepare = prepare(&[1]);
        receive(&mut prepare, 7, deed(9, &[7]), true);
        prepare.on_preempted(id(7), Ballot { round: 5, writer: id(7) });
        assert_eq!((prepare.latest(), prepare.preempted()), (None, None));
        prepare.on_preempted(id(1), Ballot { round: 5, writer: id(7) });
        assert_eq!(prepare.preempted().map(|ballot| ballot.round), Some(5));
    }
}
