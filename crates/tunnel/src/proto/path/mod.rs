//! Path management: sends probes, handles replies and switches the active path.

pub(crate) mod candidate;
pub(crate) mod liveness;
pub(crate) mod loss;
pub(crate) mod mtu;
pub(crate) mod ports;
pub(crate) mod probes;
pub(crate) mod selection;
mod timers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::config::PathChange;
use crate::header::{Header, PacketType};
use crate::proto::path::selection::{ActivePath, Choice, ProbeReason};
use crate::proto::peer_state::PeerState;
use crate::proto::{Machine, Output, Path};
use crate::session::peer::{Endpoint, PathFeatures};
use crate::stream::is_stream_address;
use probes::ProbeReport;

/// Keepalive interval for idle eager peers. Some NATs expire mappings after 20 s.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(15);
/// Maximum unread path changes: one each for 1,000 peers.
const MAX_PATH_CHANGES: usize = 1024;
/// Minimum interval between roaming checks, which cost two probes each.
const MIN_ROAMING_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between probes of a prospective relay hop.
const MIN_HOP_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Lower bound of the adaptive keepalive interval, which limits idle traffic.
const MIN_KEEPALIVE: Duration = Duration::from_secs(5);

impl Machine {
    /// The inner MTU in bytes.
    pub(crate) const fn inner_mtu(&self) -> usize {
        self.config.inner_mtu as usize
    }

    /// Sends due probes and re-evaluates the active path.
    pub(crate) fn maintain_paths(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let in_use = state.in_use(now);
        let need = state.need(in_use);
        let round = state.candidates.plan(need, in_use, now);
        self.probe_ports(id, now);
        self.reconsider(id, now);
        match (need, round) {
            (ProbeReason::Direct | ProbeReason::Udp, Some(_)) => self.send_hole_punch(id, true, now),
            // The relay may have an outdated address for this node.
            (ProbeReason::Failover, Some(0)) => self.refresh_circuits(id, now),
            _ => {}
        }
        let Some(state) = self.peers.get_mut(&id) else { return };
        let (due, size) = (state.candidates.due(now), state.due_size(now));
        due.into_iter().for_each(|endpoint| self.send_probe(id, endpoint, 0, now));
        if let Some((endpoint, size)) = size {
            // The short probe distinguishes an MTU limit from an outage.
            [size, 0].into_iter().for_each(|size| self.send_probe(id, endpoint, size, now));
        }
        self.maintain_relays(id, now);
    }

    /// Probes the active path at once, or requests a session. Returns whether a probe was sent.
    pub(crate) fn probe_active_path(&mut self, id: PeerId, now: Instant) -> bool {
        self.want(id, now);
        self.handle_use(id, now);
        let active = self.peers.get(&id).filter(|state| state.current.is_some()).and_then(|state| state.endpoint);
        let Some(endpoint) = active else { return false };
        self.send_probe(id, endpoint, 0, now);
        self.reschedule(id);
        true
    }

    /// Sends a probe as large as an inner packet of `size`.
    pub(crate) fn send_probe(&mut self, id: PeerId, to: Endpoint, size: usize, now: Instant) {
        let token = u64::from_be_bytes(self.random_bytes());
        let Some(state) = self.peers.get_mut(&id) else { return };
        let is_trial = state.endpoint.is_some_and(|in_use| !in_use.is_same_path(&to));
        let (Some(session), Some(candidate)) = (state.current.clone(), state.candidates.get_mut(to)) else {
            return;
        };
        let request = probes::request(token, size, is_trial);
        let Some(datagram) = session.seal_to_vec(PacketType::Probe, &request) else { return };
        candidate.probes.record_sent(token, size, now);
        if let Some(header) = Header::read(&datagram).filter(|_| is_trial || size > 0) {
            state.loss_estimator.exclude_probe(token, header.counter);
        }
        self.outputs.push_back(Output::Send { to, datagram });
    }

    /// Handles a probe reply received at `now`.
    pub(crate) fn handle_probe_reply(&mut self, index: u32, token: u64, report: Option<ProbeReport>, now: Instant) {
        let Some(id) = self.sessions.get(&index).map(|session| session.peer.id) else { return };
        let Some(state) = self.peers.get_mut(&id) else { return };
        state.loss_estimator.record_reply(token);
        let Some(candidate) = state.candidates.handle_probe_reply(token, now) else {
            if let Some((seen, main)) = report.and_then(|report| report.seen).zip(state.untranslated_address) {
                state.ports.handle_reply(token, seen, main, now);
                if state.features() != state.published_features {
                    self.reopen(id, now);
                    self.reschedule(id);
                }
            }
            return;
        };
        state.supports_lanes = report.is_some_and(|report| report.lanes);
        let (endpoint, is_direct) = (candidate.endpoint, candidate.is_direct());
        let is_in_use = state.endpoint.is_some_and(|in_use| in_use.is_same_path(&endpoint));
        if is_in_use {
            state.answered = Some(now);
            state.liveness.revive();
        }
        let is_first = report.is_some() && !state.supports_extensions;
        state.supports_extensions |= report.is_some();
        if let Some(report) = report {
            // Ignore loss from before the switch to this path.
            let is_about_it = is_in_use && state.candidates.has_answered_since_taken(endpoint);
            if is_about_it && state.current.as_ref().is_some_and(|session| session.local_index == index) {
                state.loss_estimator.update(index, report, now);
            }
            if is_in_use {
                state.untranslated_address = report.seen.filter(|_| is_direct && report.is_untranslated);
            }
            if let Some(seen) = report.seen.filter(|seen| is_direct && !is_stream_address(*seen)) {
                self.record_reflexive_address(id, seen, now);
            }
        }
        if is_first {
            self.reopen(id, now);
        }
        self.reconsider(id, now);
        self.reschedule(id);
    }

    /// Handles roaming: the peer's packets arrive on a different path.
    pub(crate) fn handle_move(&mut self, index: u32, from: Endpoint, now: Instant) {
        let Some(id) = self.sessions.get(&index).map(|session| session.peer.id) else { return };
        let (device_mtu, via) = (self.inner_mtu(), self.relays_on(from));
        let Some(state) = self.peers.get_mut(&id) else { return };
        state.shared.moving.store(false, Relaxed);
        if state.heard.is_some_and(|(_, at)| now.saturating_duration_since(at) < MIN_ROAMING_INTERVAL) {
            // The next packet triggers another check.
            state.shared.origin.store(0, Relaxed);
            return;
        }
        state.heard = Some((from, now));
        if state.endpoint.is_some_and(|endpoint| endpoint.is_same_path(&from)) {
            return;
        }
        // Probe both paths, and switch only if the old one fails.
        state.candidates.learn(from, via, device_mtu, now).start_trial(1, now);
        state.monitor_briefly(now);
        self.service_peer(id, now);
    }

    /// Records our reflexive address. A new port means the NAT mapping expired, so keepalives become more frequent.
    fn record_reflexive_address(&mut self, id: PeerId, seen: SocketAddr, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let former = state.reflexive_address.replace((seen, now));
        if let Some((former, at)) = former
            && former.ip() == seen.ip()
            && former.port() != seen.port()
        {
            let idle = now.saturating_duration_since(at) * 2 / 3;
            self.keepalive = self.keepalive.min(idle.max(MIN_KEEPALIVE));
        }
    }

    /// Switches to a better path, if there is one.
    fn reconsider(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id).filter(|state| state.current.is_some()) else {
            return;
        };
        let in_use = state.in_use(now);
        if let Choice::Take(endpoint, reason) = state.candidates.choose(in_use, now) {
            self.switch_path(id, endpoint, in_use, reason, now);
        } else if state.mtu_changed() {
            // The loss so far was caused by the MTU.
            state.loss_estimator.reset();
            state.ports.reset();
            self.reopen(id, now);
        } else if state.features() != state.published_features {
            self.reopen(id, now);
        }
    }

    /// Makes `endpoint` the active path.
    pub(crate) fn switch_path(
        &mut self,
        id: PeerId,
        endpoint: Endpoint,
        former: ActivePath,
        reason: String,
        now: Instant,
    ) {
        let (device_mtu, via) = (self.inner_mtu(), self.relays_on(endpoint));
        let Some(state) = self.peers.get_mut(&id) else { return };
        state.candidates.learn(endpoint, via, device_mtu, now);
        state.candidates.take(endpoint, former, now);
        state.endpoint = Some(endpoint);
        state.answered = Some(now);
        state.liveness.revive();
        state.loss_estimator.reset();
        state.ports.reset();
        state.untranslated_address = None;
        state.reason.clone_from(&reason);
        let via = state.candidates.get(endpoint).map(|candidate| candidate.via.clone()).unwrap_or_default();
        if self.path_changes.len() >= MAX_PATH_CHANGES {
            self.path_changes.pop_front();
        }
        self.path_changes.push_back(PathChange { at: now, peer: id, endpoint: endpoint.address, via, reason });
        self.reopen(id, now);
        self.handle_neighbour_move(id, now);
        if endpoint.is_direct_stream() || former.endpoint.is_some_and(|former| former.is_direct_stream()) {
            self.reset_backoffs(now);
        }
    }

    /// Looks for relays and direct paths to all peers again, because UDP has probably failed or recovered for them too.
    fn reset_backoffs(&mut self, now: Instant) {
        for id in self.active_peers().map(|state| state.peer.id).collect::<Vec<_>>() {
            self.refresh_circuits(id, now);
            if let Some(state) = self.peers.get_mut(&id) {
                state.candidates.probe_now(now);
                state.relaying.expect_answer(now);
            }
            self.reschedule(id);
        }
    }

    /// Tries a stream that has just connected.
    pub(super) fn try_stream(&mut self, id: PeerId, address: SocketAddr, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.current.is_none() || state.liveness.is_dead() {
            return self.also_initiate_to(id, Endpoint { address, source: None, label: None }, now);
        }
        // An idle UDP path may have failed unnoticed, and relaying for others needs a validated direct path.
        state.monitor_briefly(now);
        state.candidates.probe_now(now);
        state.candidates.probe_direct(now);
    }

    /// Takes the path changes since the last call, oldest first.
    pub(crate) fn take_path_changes(&mut self) -> Vec<PathChange> {
        self.path_changes.drain(..).collect()
    }

    /// Publishes the current session and path to the workers.
    pub(crate) fn reopen(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        if let (Some(session), Some(endpoint)) = (state.current.clone(), state.endpoint) {
            let mtu = state.publish_mtu(now);
            state.published_features = state.features();
            let path = Arc::new(Path::new(session, endpoint, mtu, state.published_features));
            self.outputs.push_back(Output::Open { path });
        }
    }
}

impl PeerState {
    /// Relays and streams do not carry congestion marks onward, so their paths use RFC 6040's compatibility mode.
    fn features(&self) -> PathFeatures {
        let is_direct = self.endpoint.is_some_and(|endpoint| endpoint.label.is_none() && !endpoint.is_stream());
        PathFeatures {
            lanes: self.supports_lanes,
            ecn: self.supports_lanes && is_direct,
            lane_ports: self.ports.valid_lanes(),
        }
    }

    /// Whether the peer was recently probed as a prospective relay hop.
    pub(crate) fn is_tried(&self, now: Instant) -> bool {
        self.tried_at.is_some_and(|at| now.saturating_duration_since(at) < MIN_HOP_PROBE_INTERVAL)
    }

    /// Monitors the peer briefly, even without traffic.
    pub(crate) fn monitor_briefly(&mut self, now: Instant) {
        self.start_monitoring(now);
        self.liveness.probe_now(now);
        self.monitored_until = Some(now + liveness::DEAD_PEER_TIMEOUT + self.slack());
    }
}
