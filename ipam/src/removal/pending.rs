//! The state machine of one removal: prepare, write, and back off when preempted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;
use meshwork_wire::record::RemovalRecord;
use tracing::info;

use crate::effect::{Decision, Effect, RemovalError};
use crate::message::Promise;
use crate::ownership::accept::RETRY_INTERVAL;
use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Ballot, OwnershipRecord, Transfer};
use crate::peers::{Peers, list_peers};
use crate::removal::automatic::Trigger;
use crate::removal::disputes::is_disputed;
use crate::removal::evidence::{
    confirms, covers_unwitnessed_writes, has_majority, is_fenced, lacks_only_departed, witnesses_suffice,
};
use crate::removal::reclaim::missed_blocks;
use crate::removal::write::{CommittedWrite, Evidence, WritePhase};
use crate::snapshot::Change;
use crate::view::View;

/// How long to wait for the witnesses before querying all nodes, or before a forced removal proceeds without them.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for missing promises before a peer is marked as removed without its blocks being reclaimed.
const DEFERRAL_TIMEOUT: Duration = Duration::from_millis(2500);

/// When an automatic removal that is not writing yet lapses.
const AUTOMATIC_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff that lets a competing remover finish.
const CONTENTION_BACKOFF: Duration = Duration::from_secs(3);

/// How long to keep sending the final write to former witnesses.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Limit on stored and published removals. Only settled ones and those of ephemeral peers are evicted.
const MAX_REMOVALS: usize = 256;

/// The result of one step of a removal.
#[derive(Debug)]
pub(crate) enum Progress {
    Waiting,
    /// The next step is due immediately.
    Continue,
    /// The caller must process the write and then call [`super::Removals::continue_with`].
    Committed(CommittedWrite),
    Finished,
}

/// What this incarnation's earlier attempts learned about each peer's record.
#[derive(Debug, Default)]
pub(super) struct History {
    preempted_by: BTreeMap<PeerId, Ballot>,
    acquisitions: BTreeMap<PeerId, usize>,
}

impl History {
    /// How often this node has acquired a peer's record.
    pub(super) fn acquisitions(&self, peer: PeerId) -> usize {
        self.acquisitions.get(&peer).copied().unwrap_or(0)
    }

    /// Whether a removed peer has prepared its own record since. Removing it again takes a new request.
    pub(super) fn has_returned(&self, view: &View<'_>, peer: PeerId) -> bool {
        let promised = view.snapshot.wards.get(&peer).map(|state| state.promised);
        promised.iter().chain(self.preempted_by.get(&peer)).any(|ballot| shows_return(view, peer, *ballot))
    }
}

/// A removal in progress.
#[derive(Debug)]
pub(super) struct PendingRemoval {
    peer: PeerId,
    stage: Stage,
    /// Tokens and deadlines of unanswered requests.
    requests: Vec<(u64, Instant)>,
    /// Whether it serves a request, as opposed to cleaning up after an earlier removal.
    is_requested: bool,
    /// Set if this node made the request itself.
    trigger: Option<Trigger>,
    force: bool,
    started: Instant,
    /// When the peer was last declared dead.
    declared_at: Instant,
    /// The round of the removal that was in force at that time.
    previous_round: u32,
    /// Whether the peer has been seen since, which aborts the removal.
    returned: bool,
    /// The number of addresses gained so far.
    reclaimed: u64,
}

#[derive(Debug)]
enum Stage {
    Prepare(PreparePhase),
    Write(WritePhase),
    /// Another remover has until this time to finish.
    Backoff(Instant),
    /// A new ballot is needed.
    Restart,
}

impl Stage {
    fn prepare(view: &View<'_>, history: &History, peer: PeerId) -> Self {
        let published = view.peers.get(peer).map(|member| member.deed.clone()).unwrap_or_default();
        let preempted = history.preempted_by.get(&peer).map_or(0, |ballot| ballot.round);
        let round = published.round.max(view.peers.removal_round(peer)).max(preempted);
        let mut prepare = PreparePhase::new(peer, Ballot::above(round, view.me), published.witnesses);
        if let Some(record) = view.snapshot.record_of(peer) {
            prepare.follow(&record.witnesses);
        }
        Self::Prepare(prepare)
    }
}

impl PendingRemoval {
    pub(super) fn new(view: &View<'_>, history: &History, peer: PeerId) -> Self {
        Self {
            peer,
            stage: Stage::prepare(view, history, peer),
            requests: Vec::new(),
            is_requested: false,
            trigger: None,
            force: false,
            started: view.now,
            declared_at: view.now,
            previous_round: view.peers.removal_round(peer),
            returned: false,
            reclaimed: 0,
        }
    }

    pub(super) fn add_request(&mut self, view: &View<'_>, force: bool, request: (u64, Instant)) {
        self.force |= force;
        (self.is_requested, self.trigger) = (true, None);
        (self.declared_at, self.previous_round) = (view.now, view.peers.removal_round(self.peer));
        self.requests.push(request);
    }

    pub(super) fn set_trigger(&mut self, trigger: Trigger) {
        (self.is_requested, self.trigger) = (true, Some(trigger));
    }

    pub(super) fn add_witnesses(&mut self, witnesses: &[PeerId]) {
        if let Stage::Prepare(prepare) = &mut self.stage {
            prepare.follow(witnesses);
        }
    }

    /// Backs off if a live node has already removed the peer.
    pub(super) fn defer_to_remover(&mut self, view: &View<'_>) {
        let writer = view.peers.writer_for(self.peer);
        if writer != self.peer && view.peers.is_alive(writer) {
            self.stage = Stage::Backoff(view.now + CONTENTION_BACKOFF);
        }
    }

    pub(super) fn restart(&mut self) {
        self.stage = Stage::Restart;
    }

    pub(super) fn write(&self) -> Option<&WritePhase> {
        if let Stage::Write(write) = &self.stage { Some(write) } else { None }
    }

    pub(super) fn write_mut(&mut self) -> Option<&mut WritePhase> {
        if let Stage::Write(write) = &mut self.stage { Some(write) } else { None }
    }

    pub(super) fn on_members(&mut self, peers: &Peers) {
        self.returned |= peers.is_alive(self.peer) && !self.force;
    }

    pub(super) fn on_reclaimed(&mut self, addresses: u64) {
        self.reclaimed += addresses;
    }

    pub(super) fn on_promise(&mut self, now: Instant, from: PeerId, ballot: Ballot, promise: Promise) {
        let Stage::Prepare(prepare) = &mut self.stage else { return };
        let elapsed = now.duration_since(self.declared_at).as_millis();
        let has_seen_peer = promise.silence == 0 || u128::from(promise.silence) < elapsed;
        self.returned |= prepare.on_promise(from, ballot, promise) && has_seen_peer && !self.force;
    }

    /// Returns whether the stage changed.
    pub(super) fn on_preempted(&mut self, view: &View<'_>, history: &mut History, from: PeerId, by: Ballot) -> bool {
        match &mut self.stage {
            Stage::Prepare(prepare) => prepare.on_preempted(from, by),
            Stage::Write(write) if by > write.record().ballot => {
                info!(peer = %self.peer, by = %by.writer, "removal preempted by another remover or the peer");
                // A witness that missed the prepare only asks for a new ballot, for which a quorum still suffices.
                if by.writer == view.me && !view.is_strict() {
                    history.acquisitions.entry(self.peer).and_modify(|count| *count = count.saturating_sub(1));
                }
                self.yield_to(view, history, by);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Yields to a higher ballot. If it is the peer's own, the next promises show whether the peer is still alive.
    fn yield_to(&mut self, view: &View<'_>, history: &mut History, ballot: Ballot) {
        history.preempted_by.insert(self.peer, ballot);
        self.returned |= ballot.writer == self.peer && !self.is_requested;
        // A witness that may have lost its promises reports a higher ballot in this node's name.
        let is_competitor = ballot.writer != self.peer && ballot.writer != view.me;
        self.stage = if is_competitor { Stage::Backoff(view.now + CONTENTION_BACKOFF) } else { Stage::Restart };
    }

    pub(super) fn advance(&mut self, view: &View<'_>, history: &mut History, out: &mut Decision) -> Progress {
        let round = match &self.stage {
            Stage::Prepare(prepare) => prepare.ballot().round,
            Stage::Write(write) => write.record().ballot.round,
            Stage::Backoff(_) | Stage::Restart => u32::MAX,
        };
        if view.peers.has_preempted(self.peer, round) {
            self.returned |= view.peers.is_alive(self.peer);
            self.restart();
        }
        match self.stage {
            _ if self.returned => self.reply(&Err(RemovalError::CameBack(self.peer)), out),
            Stage::Backoff(until) if view.now < until => Progress::Waiting,
            Stage::Backoff(_) if self.is_done_by_competitor(view) => self.reply(&Ok(self.reclaimed), out),
            Stage::Backoff(_) | Stage::Restart => {
                self.stage = Stage::prepare(view, history, self.peer);
                Progress::Continue
            }
            Stage::Prepare(_) => self.try_acquire(view, history, out),
            Stage::Write(ref mut write) => write.poll_commit(view).map_or(Progress::Waiting, Progress::Committed),
        }
    }

    /// An earlier removal does not count, because the peer may have returned in between.
    fn is_done_by_competitor(&self, view: &View<'_>) -> bool {
        let has_competitor = ![self.peer, view.me].contains(&view.peers.writer_for(self.peer));
        has_competitor && view.peers.removal_round(self.peer) > self.previous_round && !view.ring.is_owner(self.peer)
    }

    /// Enters the write phase once the promises suffice.
    fn try_acquire(&mut self, view: &View<'_>, history: &mut History, out: &mut Decision) -> Progress {
        let (peer, Stage::Prepare(prepare)) = (self.peer, &mut self.stage) else { return Progress::Waiting };
        // A transfer to the peer stays undecided if the removal shares its round, even with a higher ballot.
        let is_tie =
            |ballot: &Ballot| self.is_requested && ballot.writer == peer && ballot.round == prepare.ballot().round;
        if let Some(ballot) = prepare.preempted().or(prepare.latest().map(|record| record.ballot).filter(is_tie)) {
            self.yield_to(view, history, ballot);
            return Progress::Continue;
        }
        let is_overdue = view.now >= self.started + WITNESS_TIMEOUT;
        // A repeated removal looks for blocks that the witnesses did not know of.
        let has_quorum = history.acquisitions(peer) == 0 && witnesses_suffice(view, peer, prepare, is_overdue);
        let is_justified = self.trigger.is_none_or(|trigger| confirms(view, peer, prepare, trigger));
        let is_complete = || {
            covers_unwitnessed_writes(view, peer, prepare)
                && missed_blocks(view, peer, prepare).is_empty()
                && !is_disputed(view, peer, prepare)
        };
        let evidence = if has_quorum && is_justified && is_complete() {
            Evidence::Quorum
        } else if (has_quorum || is_overdue) && !prepare.widen(view.all_nodes_except(peer), view.peers.removed()) {
            self.restart();
            return Progress::Continue;
        } else if !is_justified {
            return Progress::Waiting;
        } else if prepare.is_unanimous(view) {
            if !self.force && !is_fenced(view, peer, prepare) {
                return self.reply(&Err(RemovalError::Unfenced(peer)), out);
            }
            Evidence::Unanimous
        } else if is_overdue && self.force {
            Evidence::Forced
        } else {
            // Dead peers may be each other's witnesses. Once all are marked as removed, the other nodes are unanimous.
            let is_supported = || match self.trigger {
                Some(Trigger::Departed { .. }) => view.peers.is_ephemeral(peer) || lacks_only_departed(view, prepare),
                Some(Trigger::Dead | Trigger::Forgotten { .. }) | None => {
                    has_quorum || (!view.has_other_range(peer) && has_majority(view, prepare))
                }
            };
            let is_stuck = view.now >= self.started + DEFERRAL_TIMEOUT
                && (has_quorum || prepare.missing().iter().any(|node| !view.peers.is_reachable(*node)));
            let may_defer = !view.is_strict() && !view.peers.is_alive(peer) && !view.peers.is_removed(peer);
            if self.is_requested && is_stuck && may_defer && is_supported() {
                store_removal(view, peer, prepare.ballot().round, out);
            }
            return Progress::Waiting;
        };
        // Cleaning up after an earlier removal must not remove a later incarnation.
        let has_written = prepare.latest().is_some_and(|record| shows_return(view, peer, record.ballot));
        if !self.force && (view.peers.is_alive(peer) || (!self.is_requested && has_written)) {
            return self.reply(&Err(RemovalError::CameBack(peer)), out);
        }
        *history.acquisitions.entry(peer).or_default() += 1;
        store_removal(view, peer, prepare.ballot().round, out);
        self.stage = Stage::Write(WritePhase::new(view, peer, prepare, evidence));
        Progress::Waiting
    }

    /// Starts the next write, or settles the removal if there is none. Returns whether the removal is finished.
    pub(super) fn continue_with(&mut self, view: &View<'_>, next: Option<OwnershipRecord>, out: &mut Decision) -> bool {
        let Stage::Write(write) = &mut self.stage else { return false };
        if let Some(next) = next {
            write.replace(next);
            return false;
        }
        let record = write.record();
        // A forced removal never settles, because the peer may have had transfers that this node does not know of.
        if write.is_conclusive() && record.is_empty() && view.snapshot.settled_round(self.peer).is_none() {
            let removal = RemovalRecord { round: record.ballot.round, settled: true };
            out.changes.push(Change::PutRemoval(self.peer, removal));
            return false;
        }
        let is_finished =
            record.is_empty() && (write.is_propagated(view) || view.now >= self.started + PROPAGATION_TIMEOUT);
        // Held blocks are usable before this node's own witnesses have committed them.
        let is_held =
            |open: &Transfer| open.part.owner != view.me || view.ring.held().reaches(open.prefix, open.order());
        if record.owned.is_empty() && record.given.iter().all(is_held) {
            self.reply(&Ok(self.reclaimed), out);
        }
        is_finished
    }

    fn reply(&mut self, outcome: &Result<u64, RemovalError>, out: &mut Decision) -> Progress {
        self.is_requested = false;
        out.effects
            .extend(self.requests.drain(..).map(|(token, _)| Effect::Removed { token, outcome: outcome.clone() }));
        Progress::Finished
    }

    /// Fails the requests that have timed out. Returns whether the removal continues.
    pub(super) fn expire(&mut self, view: &View<'_>, out: &mut Decision) -> bool {
        for (token, _) in self.requests.extract_if(.., |(_, deadline)| *deadline <= view.now) {
            let error = match &self.stage {
                Stage::Prepare(prepare) => unprepared(view, self.peer, prepare),
                Stage::Write(_) => RemovalError::Unfinished(self.peer),
                Stage::Backoff(_) | Stage::Restart => RemovalError::Contended(self.peer),
            };
            out.effects.push(Effect::Removed { token, outcome: Err(error) });
        }
        let is_automatic = self.trigger.is_some() && view.now < self.started + AUTOMATIC_TIMEOUT;
        // A request declares the peer dead only at that time, so the removal lapses unless it is already writing.
        !self.is_requested || !self.requests.is_empty() || is_automatic || self.write().is_some()
    }

    pub(super) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        match &mut self.stage {
            Stage::Prepare(prepare) => prepare.transmit(view, out),
            Stage::Write(write) => write.transmit(view, out),
            Stage::Backoff(_) | Stage::Restart => {}
        }
    }

    pub(super) fn poll_timeout(&self, view: &View<'_>, storage_retry: Option<Instant>) -> Option<Instant> {
        let upcoming = |time: Instant| (time > view.now).then_some(time).into_iter();
        let step = match &self.stage {
            _ if !view.confirmed => None,
            Stage::Prepare(prepare) => {
                upcoming(self.started + WITNESS_TIMEOUT).chain(prepare.poll_timeout(view.now)).min()
            }
            Stage::Write(_) => Some(view.now + RETRY_INTERVAL),
            Stage::Backoff(until) => storage_retry.max(Some(*until)),
            Stage::Restart => storage_retry.max(Some(view.now)),
        };
        self.requests.iter().map(|(_, deadline)| *deadline).chain(step).chain(upcoming(view.peers.stable_at())).min()
    }
}

/// Why the promises for a peer's record do not suffice.
fn unprepared(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> RemovalError {
    let missing = match prepare.abstaining().find(|node| *node != view.me) {
        // This node may never have heard of those peers.
        Some(node) => format!("the peers that {} lists as dead (run `meshctl peer remove` there)", node.short()),
        None if !view.is_strict() && view.peers.is_removed_here(peer) => return RemovalError::Unfinished(peer),
        None => list_peers(prepare.missing()).unwrap_or_else(|| "other peers".to_owned()),
    };
    RemovalError::Unwitnessed { peer, missing }
}

/// Whether a ballot is the peer's own and not older than its removal.
fn shows_return(view: &View<'_>, peer: PeerId, ballot: Ballot) -> bool {
    ballot.writer == peer && !view.peers.predates_removal(peer, ballot)
}

fn store_removal(view: &View<'_>, peer: PeerId, round: u32, out: &mut Decision) {
    let stored = &view.snapshot.removals;
    if stored.len() >= MAX_REMOVALS {
        let evictable = stored.iter().filter(|(other, removal)| {
            (removal.settled || view.peers.is_ephemeral(**other)) && !view.ring.is_owner(**other)
        });
        // A peer that gossip still has would count as dead again.
        let evicted = evictable.min_by_key(|(other, _)| view.peers.get(**other).is_some());
        out.changes.extend(evicted.map(|(other, _)| Change::DropRemoval(*other)));
    }
    out.changes.push(Change::PutRemoval(peer, RemovalRecord { round, settled: false }));
}
