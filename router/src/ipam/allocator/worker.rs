//! The allocator thread: decide, commit, apply, emit.
//!
//! It checks for a suspension before each request, so a lease requested just after waking is based on current
//! ownership.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use meshwork_ipam::{
    Change, Decision, Distrust, Effect, Input, Ipam, Lease, LeaseError, LeaseRequest, LeaveError, RemovalError,
};
use meshwork_state::{NodeState, StateError};
use meshwork_wire::record::PodKey;
use meshwork_wire::{Incarnation, PeerId};
use tokio::sync::{mpsc, oneshot};

use super::handover::{Handover, Outcome, reject_waiting};
use super::liveness::{LivenessMarker, RENEW_INTERVAL};
use super::pools::{LeasePools, LocalPools, PoolTable};
use super::{AddressEvent, StoreError, View, Withheld};
use crate::store::{Update, WriteReply};

/// Building a view visits the whole ring, so up to this many queued inputs without a local effect share one.
const MAX_INPUTS_PER_VIEW: usize = 256;

/// Changes of the voter set within this time share one transaction.
const VOTERS_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Backoff after a failed write of the voter set.
const VOTERS_RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) enum Request {
    Input(Input),
    Lease { request: LeaseRequest, deadline: Instant, reply: oneshot::Sender<Result<Lease, LeaseError>> },
    Release { sandbox: String, interface: Option<String>, reply: oneshot::Sender<Result<Vec<Lease>, LeaseError>> },
    ReleaseUnchanged { lease: Lease, reply: oneshot::Sender<Result<Vec<Lease>, LeaseError>> },
    Remove { peer: PeerId, force: bool, deadline: Instant, reply: oneshot::Sender<Result<u64, RemovalError>> },
    Leave { deadline: Instant, reply: oneshot::Sender<Result<(), LeaveError>> },
    CancelDrain,
    AdoptUnowned { reply: oneshot::Sender<Result<bool, LeaseError>> },
    CatchUp { incarnation: Incarnation, former: Input },
    Above(Incarnation),
    SmallBlockPeers(BTreeSet<PeerId>),
    Distrust(Distrust),
    EphemeralNodes(BTreeMap<PeerId, u32>),
    Withhold(u64, BTreeSet<Ipv4Addr>),
    Write { update: Update, reply: WriteReply },
    Handover(Handover),
    Pools { table: PoolTable, catalog: Option<Vec<u8>>, reply: WriteReply },
    Reserve(BTreeSet<Ipv4Addr>),
}

/// The caller that waits for a token.
enum Reply {
    Lease(oneshot::Sender<Result<Lease, LeaseError>>),
    Release(oneshot::Sender<Result<Vec<Lease>, LeaseError>>),
    Removal(oneshot::Sender<Result<u64, RemovalError>>),
    Leave(oneshot::Sender<Result<(), LeaveError>>),
}

pub(super) struct Worker {
    ipam: Ipam,
    state: NodeState,
    liveness: LivenessMarker,
    events: mpsc::UnboundedSender<AddressEvent>,
    view: Arc<ArcSwap<View>>,
    withheld: Arc<ArcSwap<Withheld>>,
    pools: LeasePools,
    local_pools: Arc<ArcSwap<LocalPools>>,
    replies: BTreeMap<u64, Reply>,
    next_token: u64,
    /// Why the latest write failed, if it did.
    write_error: Option<String>,
    /// Inputs since the view was last built.
    inputs_since_view: usize,
    /// The earliest time for the next write of the voter set.
    next_voters_save: Instant,
    /// The reservations on disk.
    saved_reservations: BTreeSet<Ipv4Addr>,
}

/// Takes a snapshot.
pub(super) fn view(ipam: &Ipam) -> View {
    View {
        status: ipam.status(),
        ownership: ipam.ownership(),
        abroad: ipam.ownership_abroad(),
        leases: ipam.leases_by_name().clone(),
        prefixes6: ipam.prefixes6(),
        quarantined: ipam.quarantined().map(|lease| (lease.name.clone(), ipam.lost(lease))).collect(),
    }
}

fn withheld(ipam: &Ipam, request: u64) -> Withheld {
    Withheld { request, unused: ipam.withheld(), pools: ipam.pool_prefixes().collect() }
}

impl Worker {
    pub(super) fn new(
        ipam: Ipam,
        state: NodeState,
        liveness: LivenessMarker,
        events: mpsc::UnboundedSender<AddressEvent>,
        view: Arc<ArcSwap<View>>,
        (pools, local_pools): (LeasePools, Arc<ArcSwap<LocalPools>>),
    ) -> Self {
        Self {
            withheld: Arc::new(ArcSwap::from_pointee(withheld(&ipam, 0))),
            ipam,
            state,
            liveness,
            events,
            view,
            pools,
            local_pools,
            replies: BTreeMap::new(),
            next_token: 0,
            write_error: None,
            inputs_since_view: 0,
            next_voters_save: Instant::now(),
            saved_reservations: BTreeSet::new(),
        }
    }

    pub(super) fn shared_withheld(&self) -> Arc<ArcSwap<Withheld>> {
        Arc::clone(&self.withheld)
    }

    /// Runs until every handle is gone.
    pub(super) fn run(mut self, requests: &Receiver<Request>) {
        match self.state.reservations() {
            Ok(addresses) => self.saved_reservations = addresses,
            Err(error) => tracing::error!(%error, "failed to read the address reservations; waiting for mesh-cluster"),
        }
        self.ipam.reserve(self.saved_reservations.clone());
        self.decide(Input::Started);
        self.publish_view(Vec::new());
        self.send_event(AddressEvent::Begun);
        loop {
            if Instant::now() >= self.next_voters_save {
                self.save_voters();
            }
            self.update_marker();
            let queued = requests.try_recv();
            if self.inputs_since_view > 0 && !matches!(queued, Ok(Request::Input(_))) {
                self.publish_view(Vec::new());
            }
            let now = Instant::now();
            let save = self.ipam.unsaved_voters().next().map(|_| self.next_voters_save);
            let wake = self.ipam.poll_timeout().into_iter().chain(save).min().unwrap_or(now + RENEW_INTERVAL);
            let received =
                queued.or_else(|_| requests.recv_timeout(wake.saturating_duration_since(now).min(RENEW_INTERVAL)));
            if self.liveness.was_suspended() {
                tracing::warn!("this process was suspended; confirming its address blocks with peers");
                self.decide(Input::StoodStill);
            }
            match received {
                Ok(Request::Handover(handover)) => {
                    self.save_voters();
                    self.update_marker();
                    let (mut later, owned) = (Vec::new(), self.view.load().status.owned);
                    match handover.run(&self.state, || reject_waiting(requests, &mut later, owned)) {
                        Outcome::Reopened => later.into_iter().for_each(|request| self.request(request)),
                        Outcome::Failed(error) => self.send_event(AddressEvent::Lost(error)),
                        Outcome::HandedOver => return,
                    }
                }
                Ok(request) => self.request(request),
                Err(RecvTimeoutError::Timeout) if Instant::now() < wake => {}
                Err(RecvTimeoutError::Timeout) => self.decide(Input::Tick),
                Err(RecvTimeoutError::Disconnected) => return self.update_marker(),
            }
        }
    }

    fn save_voters(&mut self) {
        let voters: Vec<_> = self.ipam.unsaved_voters().collect();
        if voters.is_empty() {
            return;
        }
        let interval = match self.record(|state| state.update_voters(&voters)) {
            Ok(()) => {
                self.ipam.mark_voters_saved();
                VOTERS_SAVE_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%error, "failed to save the IPAM voters; retrying");
                VOTERS_RETRY_INTERVAL
            }
        };
        self.next_voters_save = Instant::now() + interval;
    }

    /// Keeps the liveness marker only while the disk's state is confirmed.
    fn update_marker(&mut self) {
        match self.ipam.is_resumable() {
            true => self.liveness.leave(self.state.revision()),
            false => self.liveness.withdraw(),
        }
    }

    /// Writes to the database and updates the liveness marker before any effect.
    fn record(&mut self, write: impl FnOnce(&NodeState) -> Result<(), StateError>) -> Result<(), StateError> {
        self.liveness.announce();
        let recorded = write(&self.state);
        self.write_error = recorded.as_ref().err().map(ToString::to_string);
        self.update_marker();
        recorded
    }

    fn request(&mut self, request: Request) {
        match request {
            Request::Input(input) => self.decide(input),
            Request::Lease { request, deadline, reply } => {
                let token = self.token(Reply::Lease(reply));
                self.decide(Input::Lease { token, request, deadline });
            }
            Request::Release { sandbox, interface, reply } => {
                let token = self.token(Reply::Release(reply));
                self.decide(Input::Release { token, sandbox, interface });
            }
            Request::ReleaseUnchanged { lease, reply } => {
                let token = self.token(Reply::Release(reply));
                self.decide(Input::ReleaseUnchanged { token, lease });
            }
            Request::Remove { peer, force, deadline, reply } => {
                let token = self.token(Reply::Removal(reply));
                self.decide(Input::Remove { token, peer, force, deadline });
            }
            Request::Leave { deadline, reply } => {
                let token = self.token(Reply::Leave(reply));
                self.decide(Input::Leave { token, deadline });
            }
            Request::AdoptUnowned { reply } => {
                let decision = self.ipam.adopt_unowned();
                let has_adopted = !decision.changes.is_empty();
                self.commit(decision);
                let error = self.write_error.clone().filter(|_| has_adopted).map(LeaseError::Storage);
                drop(reply.send(error.map_or(Ok(has_adopted), Err)));
            }
            Request::CancelDrain => {
                self.ipam.cancel_drain();
                self.decide(Input::Tick);
            }
            Request::Pools { table, catalog, reply } => {
                self.set_pools(table);
                let saved = catalog.map_or(Ok(()), |catalog| self.record(|state| state.set_pools(&catalog)));
                if let Err(error) = &saved {
                    tracing::warn!(%error, "failed to save the pools; peers will resend them after a restart");
                }
                // The caller may be gone.
                let _ = reply.send(saved.map_err(StoreError::from));
            }
            Request::Reserve(addresses) => self.reserve(addresses),
            // Handled in `run`.
            Request::Handover(_) => {}
            Request::CatchUp { incarnation, former } => self.catch_up(incarnation, former),
            Request::Above(incarnation) => self.go_on_above(incarnation),
            Request::SmallBlockPeers(peers) => self.ipam.set_small_block_peers(peers),
            Request::Distrust(distrust) => self.ipam.set_distrust(distrust),
            Request::EphemeralNodes(nodes) => self.set_ephemeral_nodes(&nodes),
            Request::Withhold(number, addresses) => {
                self.ipam.withhold(addresses);
                self.withheld.store(Arc::new(withheld(&self.ipam, number)));
                self.send_event(AddressEvent::ViewChanged { leases: Vec::new() });
            }
            Request::Write { update, reply } => {
                // The caller may be gone.
                let _ = reply.send(self.record(|state| update.commit(state)).map_err(StoreError::from));
            }
        }
    }

    /// Saves them too, because the sidecar cannot repeat them if it restarts during an API server outage.
    fn reserve(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        if addresses != self.saved_reservations {
            match self.record(|state| state.set_reservations(&addresses)) {
                Ok(()) => self.saved_reservations.clone_from(&addresses),
                Err(error) => tracing::debug!(%error, "failed to save the address reservations; the sidecar retries"),
            }
        }
        self.ipam.reserve(addresses);
    }

    fn set_ephemeral_nodes(&mut self, nodes: &BTreeMap<PeerId, u32>) {
        let timeouts = nodes.iter().map(|(node, seconds)| (*node, Duration::from_secs((*seconds).into())));
        self.ipam.set_ephemeral_nodes(timeouts.collect());
        if self.state.ephemeral_nodes().ok().as_ref() != Some(nodes)
            && let Err(error) = self.record(|state| state.set_ephemeral_nodes(nodes))
        {
            tracing::warn!(%error, "failed to save the ephemeral nodes; the next change retries");
        }
    }

    fn set_pools(&mut self, table: PoolTable) {
        self.ipam.keep_apart(table.pools);
        self.pools.set_active(table.isolated);
        self.publish_pools();
        self.send_event(AddressEvent::ViewChanged { leases: Vec::new() });
        // A new pool may have taken the last free addresses.
        self.decide(Input::Tick);
    }

    fn publish_pools(&self) {
        self.local_pools.store(Arc::new(self.pools.snapshot(self.ipam.leases_by_name())));
    }

    /// Commits the newer state that peers held for this node. Leasing then needs a new incarnation.
    fn catch_up(&mut self, incarnation: Incarnation, former: Input) {
        let decision = self.ipam.decide(Instant::now(), &mut crate::support::random::fill, former);
        let rows = self.pools.rows_for(&decision.changes, self.ipam.leases_by_name());
        // The rows go first, because a row without its lease is ignored.
        let stored = if rows.is_empty() { Ok(()) } else { self.record(|state| state.commit_with_pools(&[], &rows)) };
        match stored.and_then(|()| self.record(|state| state.catch_up(incarnation, &decision.changes))) {
            Ok(()) => {
                self.pools.apply(rows);
                self.follow(decision, Ok(()));
                self.send_event(AddressEvent::CaughtUp(incarnation));
            }
            // Peers will send it again after the restart.
            Err(error) => self.send_event(AddressEvent::Lost(error)),
        }
    }

    /// Saves the incarnation, so that the next start uses a higher one.
    fn go_on_above(&mut self, incarnation: Incarnation) {
        match self.record(|state| state.catch_up(incarnation, &[])) {
            Ok(()) => {
                self.decide(Input::Above(incarnation));
                self.send_event(AddressEvent::Above(incarnation));
            }
            Err(error) => self.send_event(AddressEvent::Lost(error)),
        }
    }

    fn token(&mut self, reply: Reply) -> u64 {
        self.next_token += 1;
        self.replies.insert(self.next_token, reply);
        self.next_token
    }

    fn decide(&mut self, input: Input) {
        self.cancel_abandoned();
        let decision = self.ipam.decide(Instant::now(), &mut crate::support::random::fill, input);
        self.commit(decision);
    }

    /// Cancels the lease requests whose callers are gone.
    fn cancel_abandoned(&mut self) {
        let gone = |(token, reply): (&u64, &Reply)| {
            matches!(reply, Reply::Lease(reply) if reply.is_closed()).then_some(*token)
        };
        let gone: Vec<u64> = self.replies.iter().filter_map(gone).collect();
        for token in gone {
            self.replies.remove(&token);
            let decision = self.ipam.decide(Instant::now(), &mut crate::support::random::fill, Input::Cancel { token });
            self.commit(decision);
        }
    }

    fn commit(&mut self, decision: Decision) {
        let rows = self.pools.rows_for(&decision.changes, self.ipam.leases_by_name());
        let committed = match decision.changes.as_slice() {
            [] => Ok(()),
            changes => self.record(|state| state.commit_with_pools(changes, &rows)),
        };
        if committed.is_ok() {
            self.pools.apply(rows);
        }
        self.follow(decision, committed);
    }

    /// Applies a committed decision, or abandons a failed one.
    fn follow(&mut self, decision: Decision, committed: Result<(), StateError>) {
        let mut leases = Vec::new();
        let effects = match committed {
            Ok(()) => {
                self.ipam.apply(&decision.changes);
                leases.extend(decision.changes.iter().filter_map(changed_lease));
                if !leases.is_empty() {
                    self.publish_pools();
                }
                decision.effects
            }
            Err(error) => {
                tracing::error!(%error, "failed to save an IPAM change");
                let effects = self.ipam.abandon(&decision, &error.to_string());
                if let StateError::Uncertain { .. } = error {
                    self.send_event(AddressEvent::Lost(error));
                }
                effects
            }
        };
        self.inputs_since_view += 1;
        let has_effect = effects.iter().any(|effect| !matches!(effect, Effect::OwnershipChanged));
        if has_effect || !decision.changes.is_empty() || self.inputs_since_view >= MAX_INPUTS_PER_VIEW {
            self.publish_view(leases);
        }
        for effect in effects {
            self.emit(effect);
        }
    }

    /// Stores the new view before announcing it.
    fn publish_view(&mut self, leases: Vec<PodKey>) {
        self.inputs_since_view = 0;
        let (new, old) = (view(&self.ipam), self.view.load());
        let same = new.status == old.status
            && (&new.ownership, &new.prefixes6, &new.quarantined) == (&old.ownership, &old.prefixes6, &old.quarantined)
            && new.abroad == old.abroad;
        let withheld = withheld(&self.ipam, self.withheld.load().request);
        if !leases.is_empty() || !same || withheld != **self.withheld.load() {
            self.withheld.store(Arc::new(withheld));
            self.view.store(Arc::new(new));
            self.send_event(AddressEvent::ViewChanged { leases });
        }
    }

    fn emit(&mut self, effect: Effect) {
        match effect {
            // The view is compared as a whole.
            Effect::OwnershipChanged => {}
            Effect::Granted { token, lease } => self.reply_lease(token, Ok(lease)),
            Effect::Released { token, leases } => self.reply_release(token, Ok(leases)),
            Effect::Refused { token, error } => match self.replies.get(&token) {
                Some(Reply::Release(_)) => self.reply_release(token, Err(error)),
                _ => self.reply_lease(token, Err(error)),
            },
            Effect::Removed { token, outcome } => {
                if let Some(Reply::Removal(reply)) = self.replies.remove(&token) {
                    // The caller may be gone.
                    let _ = reply.send(outcome);
                }
            }
            Effect::Left { token, outcome } => {
                if let Some(Reply::Leave(reply)) = self.replies.remove(&token) {
                    let _ = reply.send(outcome);
                }
            }
            told => self.send_event(AddressEvent::Effect(told)),
        }
    }

    fn reply_lease(&mut self, token: u64, answer: Result<Lease, LeaseError>) {
        // A node that cannot write cannot accept address blocks either, so the disk is the cause to report.
        let answer = match (answer, &self.write_error) {
            (Err(LeaseError::NoSpace { .. }), Some(error)) => Err(LeaseError::Storage(error.clone())),
            (answer, _) => answer,
        };
        if let Some(Reply::Lease(reply)) = self.replies.remove(&token) {
            // The caller may be gone.
            let _ = reply.send(answer);
        }
    }

    fn reply_release(&mut self, token: u64, answer: Result<Vec<Lease>, LeaseError>) {
        if let Some(Reply::Release(reply)) = self.replies.remove(&token) {
            let _ = reply.send(answer);
        }
    }

    /// Sending fails only at shutdown.
    fn send_event(&self, event: AddressEvent) {
        let _ = self.events.send(event);
    }
}

fn changed_lease(change: &Change) -> Option<PodKey> {
    match change {
        Change::PutLease(lease) => Some(lease.name.clone()),
        Change::DropLease(name) => Some(name.clone()),
        _ => None,
    }
}
