//! Startup recovery: confirms that the stored state is current before the node uses it.
//!
//! The disk may have been rolled back, or the node removed while it was down. Unless it resumes directly from its
//! previous incarnation, the node first acquires its own record at a higher ballot, as a remover would. This fences
//! earlier incarnations and reveals any later state. Until then it transfers no blocks, and the [`RecoveryMode`]
//! decides whether it leases. Running pods keep their addresses.

mod adopt;
mod backoff;
pub(crate) mod claims;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::record::{PodKey, PodRecord, RingBlock, WitnessSetRecord};
use meshwork_wire::{Incarnation, PeerId};

use crate::effect::Decision;
use crate::message::Promise;
use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Ballot, is_plausible_round};
use crate::ownership::writer::RecordWriter;
use crate::peers::{DISCOVERY_TIMEOUT, list_peers};
use crate::recovery::adopt::{adopt_record, later_record};
use crate::recovery::backoff::ReminderBackoff;
use crate::recovery::rollback::{restore_blocks, restore_leases, restore_record};
use crate::ring::interval::IntervalSet;
use crate::ring::prefix::span;
use crate::snapshot::{BlockState, Change, LocalRecord, Snapshot};
use crate::view::View;

/// How long a process may be down or suspended and still skip recovery. An unforced removal requires 30 s of
/// unreachability; the difference allows for peers that lost contact at different times.
pub const MAX_ABSENCE: Duration = Duration::from_secs(20);

/// How long a node waits for its witnesses in [`RecoveryMode::Available`].
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// What a node does when its witnesses are unreachable. All nodes should use the same mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryMode {
    /// After [`RECOVERY_TIMEOUT`] it leases from its stored blocks, and the nodes that it reaches stand in for the
    /// witnesses. Addresses can be duplicated after a disk rollback, the return of a removed node, or the removal of a
    /// donor whose recipient is out of the remover's reach.
    Available,
    /// It waits for them.
    Strict,
}

/// How long after the first promise the reachable nodes may stand in for the witnesses. When a partition heals, the
/// witnesses become reachable within this time.
const STAND_IN_DELAY: Duration = Duration::from_secs(2);

pub(crate) const FIRST_INCARNATION: Incarnation = Incarnation(1);

/// Limit on peers that are queried because they report a later write of the local record.
const MAX_REMINDERS: usize = 8;

/// How long to wait for such a peer. Its copy is lost once this node writes a new record.
const REMINDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the snapshot can be trusted, and the progress towards confirming it.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    attempt: Option<Attempt>,
    /// Whether gossip has a later state of this node than its disk.
    superseded: bool,
    /// Whether the record has had no witness since startup, so that any peer might store a later one.
    unwitnessed: bool,
    backoff: ReminderBackoff,
    /// Leases that this incarnation granted itself. They win over those of lost incarnations.
    granted: BTreeSet<PodKey>,
    /// Addresses that this incarnation received by transfer.
    received: IntervalSet,
}

/// A recovery in progress.
#[derive(Debug)]
struct Attempt {
    prepare: PreparePhase,
    started: Instant,
    /// Whether a sync with a peer has completed since `started`.
    synced: bool,
    /// Since when a reachable node of this range has promised.
    answered_at: Option<Instant>,
    /// Whether the operator has declared the disk current.
    trusted: bool,
    /// Whether the records stored for peers have been marked as possibly stale.
    marked_stale: bool,
    /// Peers that reported a later write of the local record, and when.
    reminded_by: BTreeMap<PeerId, Instant>,
    /// Whether the record has been rewritten under the new ballot. Promises alone could have been preempted since.
    written: bool,
}

impl Recovery {
    pub(crate) fn new(snapshot: &Snapshot) -> Self {
        Self { unwitnessed: !snapshot.is_witnessed(), ..Self::default() }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        !self.is_running() && !self.superseded
    }

    pub(crate) fn is_running(&self) -> bool {
        self.attempt.is_some()
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.superseded
    }

    /// Whether a running recovery has stopped waiting for the witnesses.
    pub(crate) fn has_timed_out(&self, view: &View<'_>) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.has_timed_out(view))
    }

    /// Whether the stored blocks are confirmed, or recovery has timed out without evidence against them.
    pub(crate) fn may_lease(&self, view: &View<'_>) -> bool {
        !self.superseded
            && self.attempt.as_ref().is_none_or(|attempt| attempt.has_timed_out(view) && !attempt.is_outdated(view))
    }

    /// Whether this node holds the ballot for its own record.
    pub(crate) fn may_write(&self) -> bool {
        self.attempt.as_ref().is_none_or(|attempt| attempt.written)
    }

    /// This node's latest ballot for its own record.
    pub(crate) fn ballot(&self, view: &View<'_>) -> Option<Ballot> {
        let written = view.snapshot.record().map(|record| record.ballot);
        self.attempt.as_ref().map(|attempt| attempt.prepare.ballot()).or(written)
    }

    /// Starts recovery unless the node is new or resumes its previous incarnation.
    pub(crate) fn on_restore(&mut self, view: &View<'_>) {
        let is_new = view.config.incarnation <= FIRST_INCARNATION && view.snapshot.parts.is_empty();
        if !view.config.resumed && !is_new {
            self.start(view, 0);
        }
    }

    /// Starts or restarts recovery with a ballot above `round` and above all known rounds.
    pub(crate) fn start(&mut self, view: &View<'_>, round: u32) {
        let known = view.snapshot.round().max(round).max(view.peers.removal_round(view.me));
        let anchors = view.snapshot.deed.as_ref().map(|local| local.anchors.clone()).unwrap_or_default();
        let mut prepare = PreparePhase::new(view.me, Ballot::above(known, view.me), anchors);
        if let Some(record) = view.snapshot.record() {
            prepare.follow(&record.witnesses);
        }
        self.attempt = Some(match self.attempt.take() {
            Some(previous) => Attempt { prepare, written: false, ..previous },
            None => Attempt {
                prepare,
                started: view.now,
                synced: false,
                answered_at: None,
                trusted: false,
                marked_stale: false,
                reminded_by: BTreeMap::new(),
                written: false,
            },
        });
    }

    /// Starts recovery if this node was removed while running, because peers may now use its blocks.
    pub(crate) fn start_if_removed(&mut self, view: &View<'_>) {
        if view.peers.is_removed(view.me) && !self.is_running() {
            self.start(view, 0);
        }
    }

    pub(crate) fn trust(&mut self) {
        self.attempt.iter_mut().for_each(|attempt| attempt.trusted = true);
    }

    pub(crate) fn on_peer_synced(&mut self) {
        self.attempt.iter_mut().for_each(|attempt| attempt.synced = true);
    }

    pub(crate) fn on_superseded(&mut self) {
        self.superseded = true;
    }

    /// Stores what lost incarnations of this node published.
    pub(crate) fn catch_up(
        &mut self,
        view: &View<'_>,
        blocks: Vec<(Ipv4Net, RingBlock)>,
        pods: Vec<(PodKey, PodRecord)>,
        record: WitnessSetRecord,
        out: &mut Decision,
    ) {
        self.superseded = true;
        restore_blocks(view, blocks, out);
        restore_record(view, record, out);
        restore_leases(view, &self.granted, pods, out);
    }

    /// Recovers from scratch after superseding a duplicate of this node, which may have transferred blocks.
    pub(crate) fn on_new_incarnation(&mut self, view: &View<'_>) {
        (self.superseded, self.attempt) = (false, None);
        self.start(view, 0);
    }

    pub(crate) fn on_change(&mut self, change: &Change) {
        match change {
            Change::PutLease(lease) if !self.superseded => drop(self.granted.insert(lease.name.clone())),
            Change::DropLease(name) => drop(self.granted.remove(name)),
            Change::PutPart { prefix, held } if held.holding == BlockState::Owned && held.part.gift.is_some() => {
                let (first, last) = span(*prefix);
                self.received.insert(first, last);
            }
            Change::PutDeed(local) => self.unwitnessed &= !local.is_witnessed(),
            _ => {}
        }
    }

    pub(crate) fn on_commit_failed(&mut self, snapshot: &Snapshot) {
        if let Some(attempt) = &mut self.attempt {
            attempt.written = snapshot.record().is_some_and(|record| record.ballot == attempt.prepare.ballot());
            attempt.marked_stale = false;
        }
    }

    pub(crate) fn on_promise(&mut self, from: PeerId, ballot: Ballot, promise: Promise) {
        if let Some(attempt) = &mut self.attempt {
            attempt.prepare.on_promise(from, ballot, promise);
        }
    }

    /// Starts recovery if a peer acknowledges a later write of the local record than the disk has.
    pub(crate) fn on_ack(&mut self, view: &View<'_>, from: PeerId, rank @ (ballot, _): (Ballot, u64)) {
        let is_later = view.snapshot.record().is_none_or(|record| record.rank() < rank);
        if !is_later || !is_plausible_round(ballot.round, view.snapshot.round()) {
            return;
        }
        // Without known witnesses any peer could be right, so all are believed, subject to backoff.
        let is_credible = match self.unwitnessed {
            true => self.backoff.admit(from, view.now),
            false => view.snapshot.deed.as_ref().is_some_and(|local| local.has_acceptor(from)),
        };
        if is_credible && self.may_write() {
            self.start(view, ballot.round);
        }
        if let Some(attempt) = self.attempt.as_mut().filter(|_| is_credible && self.unwitnessed)
            && attempt.reminded_by.len() < MAX_REMINDERS
        {
            attempt.reminded_by.entry(from).or_insert(view.now);
        }
    }

    /// Handles a higher ballot for the local record, which means that this node was removed or duplicated.
    pub(crate) fn on_preempted(&mut self, view: &View<'_>, from: PeerId, promised: Ballot) {
        let applies = |local: &LocalRecord| local.deed.ballot < promised && local.has_acceptor(from);
        // A revoked peer may have raised the witnesses' promises in many plausible steps.
        let is_plausible = is_plausible_round(promised.round, view.snapshot.round())
            || view.ring.remote().distrust().has_revocations();
        match &mut self.attempt {
            _ if !is_plausible => {}
            Some(attempt) if !attempt.written => attempt.prepare.on_preempted(from, promised),
            _ if view.snapshot.deed.as_ref().is_some_and(applies) => self.start(view, promised.round),
            _ => {}
        }
    }

    /// Takes the next step. Returns whether a recovery completed.
    pub(crate) fn advance(&mut self, view: &View<'_>, writer: &RecordWriter, out: &mut Decision) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        let is_answered = view.reachable_in_range().any(|peer| attempt.prepare.has_promise(peer));
        attempt.answered_at = is_answered.then(|| attempt.answered_at.unwrap_or(view.now));
        if !std::mem::replace(&mut attempt.marked_stale, true) && !view.snapshot.wards.is_empty() {
            out.changes.push(Change::PutDoubts(view.snapshot.doubts.saturating_add(1)));
        } else if let Some(higher) = attempt.prepare.preempted() {
            self.start(view, higher.round);
        } else if attempt.written {
            if attempt.trusted || view.snapshot.deed.as_ref().is_none_or(|local| local.recorded) {
                self.attempt = None;
                self.start_if_removed(view);
                return true;
            }
        } else if !attempt.widen(view) {
            let round = attempt.prepare.ballot().round;
            self.start(view, round);
        } else if attempt.is_prepared(view) {
            if let Some(used) = attempt.prepare.reused() {
                self.start(view, used.round);
            } else {
                attempt.written = true;
                adopt_record(view, writer, &attempt.prepare, &self.received, out);
            }
        }
        false
    }

    pub(crate) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        if let Some(attempt) = self.attempt.as_mut().filter(|attempt| !attempt.written) {
            attempt.prepare.transmit(view, out);
        }
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        let attempt = self.attempt.as_ref()?;
        let reminders = attempt.reminded_by.values().map(|since| *since + REMINDER_TIMEOUT);
        let timeout = (!view.is_strict()).then_some(attempt.started + RECOVERY_TIMEOUT);
        let stand_ins = attempt.answered_at.into_iter().flat_map(|at| [at + STAND_IN_DELAY, at + RECOVERY_TIMEOUT]);
        let deadlines = reminders
            .chain(timeout)
            .chain(stand_ins)
            .chain([attempt.started + DISCOVERY_TIMEOUT, view.peers.stable_at()]);
        let retry = attempt.prepare.poll_timeout(view.now).filter(|_| !attempt.written);
        deadlines.filter(|deadline| *deadline > view.now).chain(retry).min()
    }

    /// What a running recovery is waiting for.
    pub(crate) fn reason(&self, view: &View<'_>) -> Option<String> {
        let attempt = self.attempt.as_ref()?;
        let missing = match view.snapshot.record().filter(|_| attempt.written) {
            Some(record) => record.witnesses.iter().copied().filter(|peer| !view.peers.is_alive(*peer)).collect(),
            None => attempt.prepare.missing(),
        };
        Some(match list_peers(missing).filter(|_| attempt.is_overdue(view.now)) {
            None if self.may_lease(view) => "this node's address blocks are unconfirmed; waiting for peers".to_owned(),
            None => "waiting for peers to confirm this node's address blocks".to_owned(),
            Some(names) if self.may_lease(view) => format!(
                "this node's address blocks are unconfirmed because {names} cannot be reached; it leases from them, and \
                 confirms them with the first node of its range that it reaches"
            ),
            Some(names) if !view.is_strict() && !attempt.has_timed_out(view) => {
                format!("waiting up to 10 s for {names} to confirm this node's address blocks")
            }
            Some(names) => format!(
                "cannot confirm this node's address blocks after downtime because {names} cannot be reached; \
                 restore those peers, remove them on a ready node (`meshctl peer remove`), or declare the local \
                 state current (`meshctl ipam trust`)"
            ),
        })
    }
}

impl Attempt {
    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.started + DISCOVERY_TIMEOUT
    }

    fn has_timed_out(&self, view: &View<'_>) -> bool {
        !view.is_strict() && view.now >= self.started + RECOVERY_TIMEOUT
    }

    /// Whether peers have reported a removal or a later record that the disk does not reflect yet.
    fn is_outdated(&self, view: &View<'_>) -> bool {
        let is_overridden = |local| later_record(view, &self.prepare, local).is_some();
        !self.written && (view.peers.is_removed(view.me) || view.snapshot.deed.as_ref().is_some_and(is_overridden))
    }

    /// Whether the reachable nodes stand in for the witnesses. Silent ones are waited for only so long.
    fn has_stand_ins(&self, view: &View<'_>) -> bool {
        let have_all_promised = view.reachable_in_range().all(|peer| self.prepare.has_promise(peer));
        let delay = if have_all_promised { STAND_IN_DELAY } else { RECOVERY_TIMEOUT };
        self.has_timed_out(view) && self.answered_at.is_some_and(|at| view.now >= at + delay)
    }

    /// Peers that sent a reminder and still have time to send their promise.
    fn awaited(&self, now: Instant) -> impl Iterator<Item = PeerId> {
        let recent = self.reminded_by.iter().filter(move |(_, since)| now < **since + REMINDER_TIMEOUT);
        recent.map(|(peer, _)| *peer).filter(|peer| !self.prepare.has_promise(*peer))
    }

    /// Queries more peers if the witnesses are unknown or insufficient. Returns `false` if a new ballot is needed.
    fn widen(&mut self, view: &View<'_>) -> bool {
        let peers = if !view.snapshot.is_witnessed() {
            view.peers.alive().iter().copied().chain(self.awaited(view.now)).collect()
        } else if self.is_overdue(view.now) && !self.prepare.has_quorum(view.peers.removed()) {
            view.all_nodes_except(view.me)
        } else {
            return true;
        };
        self.prepare.widen(peers, view.peers.removed())
    }

    /// Whether the promises suffice to rewrite the record.
    fn is_prepared(&self, view: &View<'_>) -> bool {
        let (is_overdue, alive) = (self.is_overdue(view.now), view.peers.alive());
        let is_synced = self.synced || (is_overdue && (alive.is_empty() || view.peers.is_synced()));
        // A node without witnesses must not wait forever for peers that gossip reaches but messages do not.
        let has_searched = || view.snapshot.is_witnessed() || is_overdue || self.prepare.is_in_sync_with(view, alive);
        let has_quorum = || {
            self.prepare.has_quorum(view.peers.removed()) || self.prepare.is_unanimous(view) || self.has_stand_ins(view)
        };
        self.trusted || (is_synced && has_searched() && has_quorum() && self.awaited(view.now).next().is_none())
    }
}
