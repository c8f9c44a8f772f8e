//! Writes this node's ownership record whenever its blocks change, and chooses its witnesses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

use crate::RingId;
use crate::effect::Decision;
use crate::message::Message;
use crate::ownership::RemovedRecords;
use crate::ownership::accept::{AcceptPhase, RETRY_INTERVAL};
use crate::ownership::record::{Ballot, Block, OwnershipRecord, Receipt, Transfer, WITNESSES, write_quorum};
use crate::peers::DISCOVERY_TIMEOUT;
use crate::recovery::RECOVERY_TIMEOUT;
use crate::snapshot::{BlockState, Change, HeldBlock, LocalRecord, Snapshot};
use crate::view::View;

/// Retransmission interval for the remaining witnesses once a write is committed.
const STRAGGLER_INTERVAL: Duration = Duration::from_secs(10);

/// Receipts that close within this time are pruned by one write.
const PRUNE_DELAY: Duration = Duration::from_secs(1);

/// The Paxos proposer for the local record.
#[derive(Debug, Default)]
pub(crate) struct RecordWriter {
    accept: AcceptPhase,
    /// When the last write is committed even if reachable witnesses stay silent, as one with a full disk does.
    deadline: Option<Instant>,
    /// Whether the choice of witnesses reflects the current membership.
    witnesses_reviewed: bool,
    /// Receipts to omit from the next write of the local record or of a removed peer's.
    closed: BTreeSet<Receipt>,
    /// Since when the local record has contained a closed receipt.
    closed_since: Option<Instant>,
}

impl RecordWriter {
    /// Adds the updated record to a decision that changes blocks. `receipts` are for the transfers that it accepts.
    pub(crate) fn write(&self, view: &View<'_>, receipts: &[Receipt], out: &mut Decision) {
        if !out.changes.iter().any(Change::affects_blocks) {
            return;
        }
        let mut after = Snapshot { parts: view.snapshot.parts.clone(), ..Snapshot::default() };
        after.apply(&out.changes);
        let before = view.snapshot.deed.clone().unwrap_or_else(|| LocalRecord::initial(view.me));
        let mut record = self.draft(&before.deed, &after.parts, receipts);
        if record.witnesses.is_empty() {
            record.witnesses = choose_witnesses(view, &[]);
        }
        if record.witnesses.is_empty() {
            // For the very first transfer, donor and recipient witness each other.
            let donors = receipts.iter().map(|receipt| receipt.giver);
            let mut parties = donors.chain(record.given.iter().map(|transfer| transfer.part.owner));
            record.witnesses.extend(parties.find(|peer| *peer != view.me && !view.peers.is_ephemeral(*peer)));
        }
        if (OwnershipRecord { write: before.deed.write, ..record.clone() }) != before.deed {
            let uncommitted = withheld_blocks(&before, &record);
            store_record(view, record, before.anchors, uncommitted, out);
        }
    }

    /// The write that follows `before` and describes `blocks`.
    pub(crate) fn draft(
        &self,
        before: &OwnershipRecord,
        blocks: &BTreeMap<Ipv4Net, HeldBlock>,
        receipts: &[Receipt],
    ) -> OwnershipRecord {
        let (mut owned, mut given) = (Vec::new(), Vec::new());
        for (&prefix, HeldBlock { part, holding }) in blocks {
            match *holding {
                BlockState::Owned => owned.push(Block { prefix, epoch: part.epoch, version: part.version }),
                BlockState::Given { round, acknowledged: false, .. } => {
                    given.push(Transfer { prefix, part: part.clone(), round });
                }
                _ => {}
            }
        }
        OwnershipRecord {
            ballot: before.ballot,
            write: before.write + 1,
            ring: blocks.values().next().map_or(before.ring, |held| held.part.ring),
            witnesses: before.witnesses.clone(),
            owned,
            given,
            taken: self.open_in(before).chain(receipts.iter().copied()).collect(),
        }
    }

    /// Marks the last write as committed once both the old and the new witnesses have a quorum. Unless recovery is strict,
    /// lost witnesses are replaced if possible, and not waited for.
    pub(crate) fn commit(&mut self, view: &View<'_>, out: &mut Decision) {
        let Some(local) = view.snapshot.deed.as_ref().filter(|local| !local.recorded) else { return };
        let has_quorum = |set: &[PeerId]| self.accept.has_quorum(set, view.peers);
        if !(has_quorum(&local.anchors) && has_quorum(&local.deed.witnesses)) {
            if view.is_strict() || !view.may_write {
                return;
            }
            if let Some(witnesses) = replace_lost(view, &local.deed.witnesses) {
                let record = OwnershipRecord { write: local.deed.write + 1, witnesses, ..local.deed.clone() };
                return store_record(view, record, local.anchors.clone(), local.in_transit.clone(), out);
            }
            let is_awaited = |witness: &PeerId| !self.accept.is_acked_by(*witness) && !is_lost(view, *witness);
            let waits = |set: &[PeerId]| !has_quorum(set) && set.iter().any(is_awaited);
            if (waits(&local.anchors) || waits(&local.deed.witnesses))
                && view.now < *self.deadline.get_or_insert(view.now + RECOVERY_TIMEOUT)
            {
                return;
            }
        }
        out.changes.push(Change::PutDeed(Box::new(LocalRecord::committed(local.deed.clone()))));
    }

    /// Drops closed receipts from the record, so that a remover need not query their donors.
    pub(crate) fn prune_receipts(&mut self, view: &View<'_>, out: &mut Decision) {
        let Some(local) = idle_record(view) else { return };
        if !local.deed.taken.iter().any(|receipt| self.closed.contains(receipt)) {
            self.closed_since = None;
        } else if view.now >= *self.closed_since.get_or_insert(view.now) + PRUNE_DELAY {
            self.closed_since = None;
            let record = self.draft(&local.deed, &view.snapshot.parts, &[]);
            store_record(view, record, local.anchors.clone(), Vec::new(), out);
        }
    }

    /// Notes that better witnesses may be available.
    pub(crate) fn review_witnesses(&mut self) {
        self.witnesses_reviewed = false;
    }

    /// A new owner can fill a vacancy or replace a dead witness.
    pub(crate) fn on_ring_changed(&mut self, view: &View<'_>) {
        let witnesses = view.snapshot.record().into_iter().flat_map(|record| &record.witnesses);
        self.witnesses_reviewed &= witnesses.filter(|witness| !view.peers.is_dead(**witness)).count() == WITNESSES;
    }

    /// Replaces witnesses that have left or died, and adds missing ones.
    pub(crate) fn update_witnesses(&mut self, view: &View<'_>, out: &mut Decision) {
        let Some(local) = idle_record(view).filter(|_| !self.witnesses_reviewed) else { return };
        self.witnesses_reviewed = true;
        let witnesses = choose_witnesses(view, &local.deed.witnesses);
        if witnesses != local.deed.witnesses {
            let record = OwnershipRecord { write: local.deed.write + 1, witnesses, ..local.deed.clone() };
            store_record(view, record, local.anchors.clone(), Vec::new(), out);
        }
    }

    pub(crate) fn on_record_stored(&mut self, before: &Snapshot, removed: &RemovedRecords<'_>, local: &LocalRecord) {
        if before.record().is_none_or(|record| record.rank() != local.deed.rank()) {
            self.accept = AcceptPhase::default();
        }
        self.deadline.take_if(|_| local.recorded || before.record().is_none_or(|old| old.ballot != local.deed.ballot));
        self.closed.retain(|receipt| removed.iter().chain([&local.deed]).any(|record| record.taken.contains(receipt)));
    }

    pub(crate) fn on_ack(&mut self, view: &View<'_>, from: PeerId, rank: (Ballot, u64)) {
        if view.snapshot.record().is_some_and(|record| record.rank() == rank) {
            self.accept.on_ack(from);
        }
    }

    pub(crate) fn on_refresh_request(&mut self, from: PeerId) {
        self.accept.resend_to(from);
    }

    pub(crate) fn close_receipt(&mut self, snapshot: &Snapshot, removed: &RemovedRecords<'_>, receipt: Receipt) {
        if removed.and_local(snapshot).any(|record| record.taken.contains(&receipt)) {
            self.closed.insert(receipt);
        }
    }

    /// A record's receipts that are not known to be closed.
    pub(crate) fn open_in(&self, record: &OwnershipRecord) -> impl Iterator<Item = Receipt> {
        record.taken.iter().filter(|receipt| !self.closed.contains(receipt)).copied()
    }

    /// The local record's open receipts, once they are committed.
    pub(crate) fn open_receipts(&self, view: &View<'_>) -> impl Iterator<Item = Receipt> {
        idle_record(view).into_iter().flat_map(|local| self.open_in(&local.deed))
    }

    /// Sends the last write to reachable witnesses that have not acknowledged it.
    pub(crate) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        let Some(local) = view.snapshot.deed.as_ref().filter(|_| view.may_write) else { return };
        for witness in self.accept.take_due(view.now, live_acceptors(view, local), retry_interval(local)) {
            out.send(witness, Message::Record { ward: view.me, deed: local.deed.clone() });
        }
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        let local = view.snapshot.deed.as_ref().filter(|_| view.may_write)?;
        let prune = idle_record(view).and(self.closed_since).map(|since| since + PRUNE_DELAY);
        let retry = self.accept.poll_timeout(view.now, live_acceptors(view, local), retry_interval(local));
        let losses = local.acceptors().filter_map(|witness| lost_at(view, *witness));
        losses.chain(self.deadline).filter(|at| !local.recorded && *at > view.now).chain(retry).chain(prune).min()
    }
}

/// Stores a write. It is committed immediately if no witness has to acknowledge it.
pub(crate) fn store_record(
    view: &View<'_>,
    record: OwnershipRecord,
    anchors: Vec<PeerId>,
    uncommitted: Vec<Ipv4Net>,
    out: &mut Decision,
) {
    let local = match anchors.iter().chain(&record.witnesses).all(|witness| view.peers.is_gone(*witness)) {
        true => LocalRecord::committed(record),
        false => LocalRecord { deed: record, anchors, recorded: false, in_transit: uncommitted },
    };
    out.changes.push(Change::PutDeed(Box::new(local)));
}

/// Whether the record is committed and has a witness left, provided that any peer could be one.
pub(crate) fn is_replicated(view: &View<'_>, local: &LocalRecord) -> bool {
    let has_witness = local.anchors.iter().any(|witness| !view.peers.is_gone(*witness));
    local.recorded && (has_witness || choose_witnesses(view, &[]).is_empty())
}

/// The unreachable witnesses that block an uncommitted write, which only strict recovery lets them do.
pub(crate) fn missing_witnesses(view: &View<'_>) -> BTreeSet<PeerId> {
    let pending = view.snapshot.deed.iter().filter(|local| !local.recorded && view.may_write && view.is_strict());
    pending.flat_map(LocalRecord::acceptors).copied().filter(|witness| !view.peers.is_alive(*witness)).collect()
}

/// The local record, if it is confirmed and has no write in progress.
fn idle_record<'a>(view: &View<'a>) -> Option<&'a LocalRecord> {
    view.snapshot.deed.as_ref().filter(|local| local.recorded && view.confirmed)
}

/// When this node stops waiting for an unreachable witness. One that it has not seen since it started may still connect.
fn lost_at(view: &View<'_>, witness: PeerId) -> Option<Instant> {
    let at = view.peers.last_seen(witness).unwrap_or(view.started + DISCOVERY_TIMEOUT);
    (!view.is_strict() && !view.peers.is_alive(witness)).then_some(at)
}

fn is_lost(view: &View<'_>, witness: PeerId) -> bool {
    lost_at(view, witness).is_some_and(|at| view.now >= at)
}

/// Other witnesses, if too many are lost for a quorum and reachable nodes can take their place.
fn replace_lost(view: &View<'_>, current: &[PeerId]) -> Option<Vec<PeerId>> {
    let (lost, rest): (Vec<PeerId>, Vec<PeerId>) = current.iter().partition(|witness| is_lost(view, **witness));
    if rest.len() >= write_quorum(current.len()) {
        return None;
    }
    let mut chosen = choose_witnesses(view, &rest);
    let has_new = chosen.iter().any(|witness| !current.contains(witness));
    chosen.extend(lost.into_iter().filter(|witness| !view.peers.is_removed(*witness)));
    chosen.truncate(WITNESSES);
    chosen.sort_unstable();
    has_new.then_some(chosen)
}

fn live_acceptors<'a>(view: &View<'a>, local: &'a LocalRecord) -> impl Iterator<Item = PeerId> {
    local.acceptors().filter(|witness| view.peers.is_alive(**witness)).copied()
}

fn retry_interval(local: &LocalRecord) -> Duration {
    if local.recorded { STRAGGLER_INTERVAL } else { RETRY_INTERVAL }
}

/// The blocks that must not be published before `record` is committed. A remover supersedes only what is committed, so
/// peers must not see further blocks or higher epochs.
fn withheld_blocks(before: &LocalRecord, record: &OwnershipRecord) -> Vec<Ipv4Net> {
    // A new ring has no previous owner, and publishing it keeps peers from creating another.
    if before.deed.ring == RingId::default() && record.taken.is_empty() {
        return Vec::new();
    }
    let was_withheld = |prefix: &Ipv4Net| before.in_transit.iter().any(|withheld| withheld.contains(prefix));
    let was_owned = |block: &Block| {
        before.deed.owned.iter().any(|old| old.prefix.contains(&block.prefix) && old.epoch == block.epoch)
    };
    let owned = record.owned.iter().filter(|block| was_withheld(&block.prefix) || !was_owned(block));
    let given = record.given.iter().filter(|open| was_withheld(&open.prefix) || !before.deed.given.contains(open));
    owned.map(|block| block.prefix).chain(given.map(|transfer| transfer.prefix)).collect()
}

fn choose_witnesses(view: &View<'_>, current: &[PeerId]) -> Vec<PeerId> {
    let View { me, peers, ring, .. } = *view;
    let in_other_ring = |peer| !ring.is_owner(peer) && (ring.remote().claims_space(peer) || view.has_other_range(peer));
    let is_excluded = |peer| in_other_ring(peer) || peers.is_ephemeral(peer);
    let is_eligible = |peer| peer != me && peers.is_staying(peer) && !is_excluded(peer);
    // Until a peer's ranges arrive, it is not known whether it is ephemeral.
    let new = peers.ranges().keys().copied().filter(|peer| is_eligible(*peer) && !current.contains(peer));
    let mut candidates: Vec<PeerId> = new.filter(|peer| ring.is_owner(*peer) || peers.is_responsive(*peer)).collect();
    // Owners tend to stay longer. The XOR distance spreads the load evenly.
    let distance = |peer: PeerId| u128::from_be_bytes(peer.0) ^ u128::from_be_bytes(me.0);
    candidates.sort_by_key(|peer| (!peers.is_responsive(*peer), !ring.is_owner(*peer), distance(*peer)));
    // Dead witnesses stay until there is a replacement, and draining ones only if no other is alive. A node without
    // witnesses could not check its state after a restart.
    let current = current.iter().copied().filter(|peer| !peers.is_removed(*peer) && !is_excluded(*peer));
    let (good, rest): (Vec<_>, Vec<_>) = current.partition(|peer| is_eligible(*peer) && !peers.is_dead(*peer));
    let (dead, draining): (Vec<_>, Vec<_>) = rest.into_iter().partition(|peer| peers.is_staying(*peer));
    let mut chosen: Vec<PeerId> = good.into_iter().chain(candidates).chain(dead).take(WITNESSES).collect();
    if !chosen.iter().any(|peer| peers.is_alive(*peer)) {
        chosen = draining.into_iter().chain(chosen).take(WITNESSES).collect();
    }
    chosen.sort_unstable();
    chosen
}
