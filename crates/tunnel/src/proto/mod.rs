//! The sans-I/O state machine for handshakes, sessions, paths and relays.
//!
//! Time and randomness are inputs. [`Machine::poll_output`] yields datagrams and path updates, and
//! [`Machine::deadline`] gives the next timer. A node without traffic or eager peers has none. Only ML-KEM uses its own
//! randomness, which affects no decision.
//!
//! Invariants:
//! - Only a confirmed session replaces a confirmed session.
//! - A responder does not use a session before the initiator does, so a replayed initiation has no effect.
//! - An initiation is answered at most once, and only if it is newer than all previous ones.
//! - A cluster-scoped secret opens sessions only with the peers configured for it.
//! - A path becomes active only after a handshake or probe has validated it.

mod configure;
mod handover;
mod handshake;
mod path;
mod peer_state;
mod relay;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_identity::Secrets;
use meshwork_wire::{Incarnation, PeerId};
use zeroize::Zeroizing;

use crate::config::{PathChange, PathStatus, ProbeSample, TunnelConfig};
use crate::crypto::macs::SecretKeys;
use crate::lane::Lane;
use crate::multicast::MulticastTable;
use crate::relay::Label;
use crate::session::Session;
use crate::session::peer::{Endpoint, Path, Peer};
use crate::table::routes::RouteWriter;
use crate::table::{DoubleBuffer, IndexMap, LabelEntry, Table};
pub(crate) use handover::MachineState;
use handshake::early::EarlyInitiations;
pub(crate) use handshake::filter::{HandshakeFilter, Verdict};
use handshake::key_exchange::KeyExchange;
pub(crate) use path::probes::{ProbeReport, is_on_active_path, read_reply, read_request};
use peer_state::PeerState;
use relay::transit::Transit;

/// An action for the I/O layer.
#[derive(Debug)]
pub(crate) enum Output {
    /// Send a datagram.
    Send { to: Endpoint, datagram: Vec<u8> },
    /// Send a datagram from a lane's source port.
    ProbePort { lane: Lane, to: Endpoint, datagram: Vec<u8> },
    /// Send the queued packets, then use this path.
    Open { path: Arc<Path> },
    /// Close the path and drop the queued packets.
    Close { peer: Arc<Peer> },
    /// Request relay candidates for this peer.
    SeekRelays { peer: PeerId },
}

/// Source of random bytes.
pub(crate) type Randomness = Box<dyn FnMut(&mut [u8]) + Send>;

/// The state machine of all sessions of one node.
pub(crate) struct Machine {
    config: TunnelConfig,
    secrets: Arc<[SecretKeys]>,
    randomness: Randomness,
    epoch: Instant,
    local: Vec<IpNet>,
    peers: BTreeMap<PeerId, PeerState>,
    /// The peers that claim each Noise key. The first keeps it, so that a copied key cannot hijack handshakes.
    peers_by_key: BTreeMap<[u8; 32], Vec<PeerId>>,
    sessions: IndexMap<Arc<Session>>,
    attempts: IndexMap<PeerId>,
    early: EarlyInitiations,
    /// The destination of each relay circuit that this node opened.
    circuits: BTreeMap<Label, PeerId>,
    /// The same circuits, by first relay.
    circuits_by_relay: BTreeSet<(PeerId, Label)>,
    transit: Transit,
    labels: DoubleBuffer<BTreeMap<Label, LabelEntry>>,
    /// The keepalive interval for idle peers.
    keepalive: Duration,
    /// The lanes' source ports, by TUN queue.
    source_ports: Vec<u16>,
    initiations: u64,
    outputs: VecDeque<Output>,
    /// Unread path changes.
    path_changes: VecDeque<PathChange>,
    routes: RouteWriter,
    groups: Arc<MulticastTable>,
    changed: bool,
    /// The timer queue, with at most one entry per peer.
    deadlines: BTreeSet<(Instant, PeerId)>,
}

impl Machine {
    pub(crate) fn new(config: TunnelConfig, randomness: Randomness, now: Instant) -> Self {
        Self {
            secrets: SecretKeys::of(&config.secrets),
            config,
            randomness,
            epoch: now,
            local: Vec::new(),
            peers: BTreeMap::new(),
            peers_by_key: BTreeMap::new(),
            sessions: IndexMap::default(),
            attempts: IndexMap::default(),
            early: EarlyInitiations::default(),
            circuits: BTreeMap::new(),
            circuits_by_relay: BTreeSet::new(),
            transit: Transit::default(),
            labels: DoubleBuffer::default(),
            keepalive: path::KEEPALIVE,
            source_ports: Vec::new(),
            initiations: 0,
            outputs: VecDeque::new(),
            path_changes: VecDeque::new(),
            routes: RouteWriter::default(),
            groups: Arc::default(),
            changed: false,
            deadlines: BTreeSet::new(),
        }
    }

    /// Converts `now` to a shared timestamp: milliseconds since the epoch.
    pub(crate) fn milliseconds(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.epoch).as_millis() as u64
    }

    /// Takes the next action.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the forwarding table if it changed since the last call.
    pub(crate) fn take_table(&mut self) -> Option<Table> {
        std::mem::take(&mut self.changed).then(|| self.table())
    }

    /// A snapshot of the forwarding table.
    pub(crate) fn table(&mut self) -> Table {
        Table {
            routes: self.routes.publish(),
            sessions: self.sessions.clone(),
            handshakes: self.attempts.clone(),
            labels: self.labels.publish(),
            groups: self.groups.clone(),
            local: self.config.identity.peer_id(),
            secrets: self.secrets.clone(),
        }
    }

    /// When to call [`Self::handle_deadline`].
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let peers = self.deadlines.first().map(|(at, _)| *at);
        peers.into_iter().chain(self.transit.deadline()).min()
    }

    /// Runs expired timers.
    pub(crate) fn handle_deadline(&mut self, now: Instant) {
        self.expire_transit(now);
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now);
        let peers: Vec<PeerId> = due.map(|(_, id)| *id).collect();
        for id in peers {
            self.service_peer(id, now);
        }
    }

    /// Updates a peer's entry in the timer queue. Call it after any change to its timers.
    fn reschedule(&mut self, id: PeerId) {
        let state = self.peers.get_mut(&id);
        let Some((noted, deadline)) = state.map(|state| state.reschedule()) else { return };
        if noted != deadline {
            self.deadlines.extend(deadline.map(|at| (at, id)));
            self.forget_deadline(id, noted);
        }
    }

    fn forget_deadline(&mut self, id: PeerId, noted: Option<Instant>) {
        if let Some(at) = noted {
            self.deadlines.remove(&(at, id));
        }
    }

    /// The encrypted path to each peer.
    pub(crate) fn paths(&self, now: Instant) -> Vec<PathStatus> {
        self.peers.values().map(|state| state.status(self.epoch, now)).collect()
    }

    /// The paths that have a session or a handshake.
    pub(crate) fn active_paths(&self, now: Instant) -> Vec<PathStatus> {
        self.active_peers().map(|state| state.status(self.epoch, now)).collect()
    }

    /// Peers without a path for which no handshake is running, and the last one did not fail.
    pub(crate) fn idle_peers(&self) -> impl Iterator<Item = PeerId> {
        let is_idle = |state: &&PeerState| {
            (state.current.is_none() || state.is_suspended()) && state.attempt.is_none() && state.failures == 0
        };
        self.peers.values().filter(is_idle).map(|state| state.peer.id)
    }

    /// The peers with a session or a handshake, in ID order. In a large mesh most have neither.
    fn active_peers(&self) -> impl Iterator<Item = &PeerState> {
        let ids = self.sessions.values().map(|session| session.peer.id).chain(self.attempts.values().copied());
        ids.collect::<BTreeSet<_>>().into_iter().filter_map(|id| self.peers.get(&id))
    }

    /// Replaces the multicast table.
    pub(crate) fn set_groups(&mut self, groups: MulticastTable) {
        self.changed |= *self.groups != groups;
        self.groups = Arc::new(groups);
    }

    /// Changes the incarnation. Peers start new sessions when they learn of it.
    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.config.incarnation = incarnation;
    }

    /// Replaces the secrets. Sessions under a withdrawn secret close, and active ones are re-established.
    pub(crate) fn set_secrets(&mut self, secrets: &Secrets, now: Instant) {
        let former_primary = self.secrets.first().map(|secret| secret.key_id);
        let demoted = former_primary.filter(|key_id| *key_id != secrets.first().key_id());
        self.secrets = SecretKeys::of(secrets);
        self.changed = true;
        let accepted: Vec<_> = self.secrets.iter().map(|secret| secret.key_id).collect();
        let ids: Vec<PeerId> = self.peers.keys().copied().collect();
        for id in ids {
            let Some(state) = self.peers.get_mut(&id) else { continue };
            let in_use = state.current.is_some();
            let closed = state.withdraw(|key_id| !accepted.contains(&key_id), now);
            let goes_on = state.current.is_some() || !in_use;
            // Replace the session while it still works, so that no packet has to wait when its secret is withdrawn.
            if state.current.as_ref().is_some_and(|session| Some(session.key_id) == demoted) {
                self.attempt(id, now);
            }
            self.reschedule(id);
            if closed.is_empty() && goes_on {
                continue;
            }
            self.forget(&closed);
            if self.close_if_pathless(id, "the session's secret is no longer accepted") && in_use {
                self.want(id, now);
            }
        }
    }

    /// Requests a session with `id`.
    pub(crate) fn want(&mut self, id: PeerId, now: Instant) {
        let milliseconds = self.milliseconds(now);
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.current.is_none() {
            state.wanted_since.get_or_insert(now);
            state.relaying.expect_answer(now);
            self.attempt(id, now);
            self.reschedule(id);
        } else if state.endpoint.is_none() {
            // Relay circuits must be reopened after a takeover or a pause. The waiting packets count as traffic.
            state.shared.sent.fetch_max(milliseconds, Relaxed);
            state.monitor_briefly(now);
            self.service_peer(id, now);
        }
    }

    /// The encrypted path to one peer.
    pub(crate) fn path(&self, id: PeerId, now: Instant) -> Option<PathStatus> {
        self.peers.get(&id).map(|state| state.status(self.epoch, now))
    }

    pub(crate) fn probe_sample(&self, id: PeerId) -> Option<ProbeSample> {
        self.peers.get(&id)?.probe_sample()
    }

    /// Starts monitoring `id`, because of new traffic or an explicit probe request.
    pub(crate) fn handle_use(&mut self, id: PeerId, now: Instant) {
        if let Some(state) = self.peers.get_mut(&id) {
            state.start_monitoring(now);
            state.candidates.probe_now(now);
            self.service_peer(id, now);
        }
    }

    /// Handles the first packet on a responder's session, which confirms it.
    pub(crate) fn handle_confirmed(&mut self, index: u32, from: Endpoint, now: Instant) {
        let Some(session) = self.sessions.get(&index).cloned() else { return };
        let Some(state) = self.peers.get_mut(&session.peer.id) else { return };
        let Some(pending) = state.pending.take_if(|pending| pending.session.local_index == index) else { return };
        let endpoint = pending.reached(from);
        self.abandon_attempt(session.peer.id);
        self.promote(pending.session, endpoint, "the peer connected", now);
    }

    /// Makes `session` the current sending session.
    fn promote(&mut self, session: Arc<Session>, endpoint: Endpoint, reason: &str, now: Instant) {
        let heard = self.milliseconds(now);
        let id = session.peer.id;
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.current.as_ref().is_some_and(|current| current.local_index == session.local_index) {
            return;
        }
        let former = state.in_use(now);
        // A rekey keeps the path, but a restarted peer may have moved.
        let is_same_incarnation =
            state.current.as_ref().is_some_and(|current| current.incarnation == session.incarnation);
        let stays =
            is_same_incarnation && former.silence.is_none() && !state.liveness.is_dead() && state.endpoint.is_some();
        if !is_same_incarnation {
            state.reset_capabilities();
        }
        state.shared.record_received(heard);
        state.liveness.revive();
        state.answered = Some(now);
        state.failures = 0;
        state.wanted_since = None;
        let displaced = state.advance(session, now);
        state.start_monitoring(now);
        if let Some(displaced) = displaced {
            self.sessions.remove_mut(&displaced.local_index);
        }
        self.changed = true;
        if stays {
            self.reopen(id, now);
        } else {
            let how = match endpoint.label {
                Some(_) => "through a relay because no direct path responded",
                None if endpoint.is_stream() => "over the TCP fallback",
                None => "directly",
            };
            self.switch_path(id, endpoint, former, format!("{reason} {how}"), now);
        }
        self.maintain_paths(id, now);
        self.reschedule(id);
    }

    /// Runs one peer's timers.
    fn service_peer(&mut self, id: PeerId, now: Instant) {
        self.expire_inherited(id, now);
        self.run_timers(id, now);
        self.reschedule(id);
    }

    fn run_timers(&mut self, id: PeerId, now: Instant) {
        self.expire(id, now);
        self.continue_key_exchange(id, now);
        let milliseconds = self.milliseconds(now);
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.attempt.as_ref().is_some_and(|attempt| attempt.retry_at <= now) {
            state.failures = state.failures.saturating_add(1);
            state.reason = state.failure();
            self.abandon_attempt(id);
            if self.peers.get_mut(&id).is_some_and(|state| state.gives_up(now)) {
                self.close_if_pathless(id, "no handshake response from any endpoint");
            } else {
                self.attempt(id, now);
            }
        }
        self.check_liveness(id, milliseconds, now);
        self.maintain_paths(id, now);
    }

    /// Runs a peer's liveness check if it is due.
    fn check_liveness(&mut self, id: PeerId, milliseconds: u64, now: Instant) {
        let keepalive = self.keepalive;
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.liveness.at().is_none_or(|at| at > now) {
            return;
        }
        let step = state.step(milliseconds, keepalive, now);
        if step.probe
            && let Some(endpoint) = state.endpoint
        {
            // A full-sized probe also confirms the path MTU.
            let size = state.watched_size(now);
            self.send_probe(id, endpoint, size, now);
        }
        if step.attempt {
            self.attempt(id, now);
        }
    }

    fn expire(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let closed = state.expired(now);
        if closed.is_empty() {
            return;
        }
        self.forget(&closed);
        if self.close_if_pathless(id, "session expired") && self.peers.get(&id).is_some_and(|state| state.peer.eager) {
            self.attempt(id, now);
        }
    }

    fn forget(&mut self, closed: &[Arc<Session>]) {
        for session in closed {
            self.sessions.remove_mut(&session.local_index);
        }
        self.changed = true;
    }

    /// Closes the path if the peer has no session. Returns whether it did.
    fn close_if_pathless(&mut self, id: PeerId, reason: &str) -> bool {
        let Some(state) = self.peers.get_mut(&id).filter(|state| state.current.is_none()) else {
            return false;
        };
        state.wanted_since = None;
        state.exchange = KeyExchange::default();
        reason.clone_into(&mut state.reason);
        self.outputs.push_back(Output::Close { peer: state.shared.clone() });
        true
    }

    /// Recomputes the forwarding entry of one label.
    fn update_label(&mut self, label: Label) {
        match self.own_entry(label).or_else(|| self.transit.entry(label)) {
            Some(entry) => self.labels.change(move |labels| drop(labels.insert(label, entry.clone()))),
            None => self.labels.change(move |labels| drop(labels.remove(&label))),
        }
        self.changed = true;
    }

    /// Generates the seed of an ephemeral key.
    fn random_seed(&mut self) -> Zeroizing<[u8; 32]> {
        let mut seed = Zeroizing::new([0; 32]);
        (self.randomness)(&mut *seed);
        seed
    }

    fn random_bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        (self.randomness)(&mut bytes);
        bytes
    }

    /// Generates an index that no session or handshake uses.
    fn random_index(&mut self) -> u32 {
        loop {
            let index = u32::from_be_bytes(self.random_bytes());
            if !self.sessions.contains_key(&index) && !self.attempts.contains_key(&index) {
                return index;
            }
        }
    }
}

/// The reply endpoint for a datagram from `from` to the local address `to`.
pub(crate) fn reply_endpoint(from: SocketAddr, to: Option<IpAddr>) -> Endpoint {
    Endpoint { address: from, source: to, label: None }
}
