//! Opens and refreshes this node's relay circuits.
//!
//! The router supplies candidate routes on request, best first. Two circuits are opened, one as a standby. They are
//! refreshed while needed, and every hop expires them a minute later.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::proto::path::selection::ProbeReason;
use crate::proto::{Machine, Output, PeerState};
use crate::relay::control::{ControlMessage, OpenRequest, RejectReason};
use crate::relay::{Label, MAX_RELAYS};
use crate::session::peer::Endpoint;
use crate::table::LabelEntry;

/// A handshake that takes longer than this also tries relays.
const HEAD_START: Duration = Duration::from_millis(100);
/// Failed handshakes before an idle peer tries relays. Responses are slow when many nodes start together.
const IDLE_FAILURES: u32 = 2;
/// Probe retries before looking for relays, which gives other direct paths a chance.
const RETRIES_BEFORE_RELAY: u32 = 2;
/// Circuits to keep open: one active and one standby.
const TARGET_CIRCUITS: usize = 2;
/// Initial interval between relay searches, and its backoff cap. The cap is halved while no circuit is open.
const SEEK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_BACKOFF_EXPONENT: u32 = 6;
/// Maximum candidate routes per search.
const MAX_OFFERED: usize = 16;
/// Initial retry interval of an open request, doubled each time. A known round-trip time that is longer replaces it.
const INITIAL_RETRY: Duration = Duration::from_millis(100);
/// Each unanswered circuit doubles that interval for the next one, this often, since a later hop may be slow.
const MAX_TIMEOUT_DOUBLINGS: u32 = 2;
/// Maximum unanswered open requests.
const MAX_TRIES: u32 = 5;
/// After this many a replacement is sought, and the circuit is abandoned if its first relay is unreachable.
const SUSPECT_TRIES: u32 = 2;
/// The circuit refresh interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
/// Lifetime of a reported reflexive address: over two keepalive intervals.
const REFLEXIVE_LIFETIME: Duration = Duration::from_secs(45);
/// How long unneeded circuits stay open.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether all later hops support fan-out. It is announced on every refresh, because a hop may be downgraded.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FanoutSupport {
    pub(crate) is_agreed: bool,
    /// Announced since the last refresh.
    is_announced: bool,
}

impl FanoutSupport {
    /// Records an announcement and returns whether support is new.
    pub(crate) const fn announce(&mut self) -> bool {
        self.is_announced = true;
        !std::mem::replace(&mut self.is_agreed, true)
    }

    /// Records a refresh and returns whether support has lapsed.
    pub(crate) const fn renew(&mut self) -> bool {
        let (was_agreed, is_announced) = (self.is_agreed, std::mem::replace(&mut self.is_announced, false));
        self.is_agreed = was_agreed && is_announced;
        was_agreed && !is_announced
    }
}

/// A circuit that this node opened.
#[derive(Debug)]
struct Circuit {
    label: Label,
    via: Vec<PeerId>,
    is_open: bool,
    fanout: FanoutSupport,
    tries: u32,
    next: Instant,
}

/// The circuits and relay candidates for one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerCircuits {
    offered: VecDeque<Vec<PeerId>>,
    circuits: Vec<Circuit>,
    sought: Option<Instant>,
    /// Searches since relays became necessary.
    searches: u32,
    /// Circuits that were requested from a reachable relay and never answered, since the last one opened.
    timeouts: u32,
    needed: Option<Instant>,
    check_at: Option<Instant>,
    /// The last rejection, while no circuit is open.
    pub(crate) refused: Option<RejectReason>,
}

impl PeerCircuits {
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.circuits.iter().map(|circuit| circuit.next).chain(self.check_at).min()
    }

    /// Schedules a relay search in case a new handshake is slow.
    pub(crate) fn expect_answer(&mut self, now: Instant) {
        let at = now + HEAD_START;
        self.check_at = Some(self.check_at.map_or(at, |due| due.min(at)));
    }

    /// Whether more circuits are needed. Unresponsive ones do not count.
    fn needs_more(&self) -> bool {
        let good = self.circuits.iter().filter(|circuit| circuit.tries < SUSPECT_TRIES).count();
        good < TARGET_CIRCUITS && self.circuits.len() < TARGET_CIRCUITS * 2
    }

    /// Takes the next candidate route that has no circuit.
    fn next_offer(&mut self) -> Option<Vec<PeerId>> {
        let circuits = &self.circuits;
        let is_new = |via: &Vec<PeerId>| !circuits.iter().any(|circuit| circuit.via == *via);
        std::iter::from_fn(|| self.offered.pop_front()).find(is_new)
    }

    fn get_mut(&mut self, label: Label) -> Option<&mut Circuit> {
        self.circuits.iter_mut().find(|circuit| circuit.label == label)
    }
}

impl PeerState {
    fn needs_relays(&self, now: Instant) -> bool {
        match (&self.current, &self.attempt) {
            (None, Some(attempt)) => {
                let is_slow = self.failures > 0 || now >= attempt.began + HEAD_START;
                self.wanted_since.is_some() && is_slow || self.peer.eager && self.failures >= IDLE_FAILURES
            }
            (None, None) => false,
            _ if self.liveness.is_dead() => !self.in_use(now).is_idle || self.failures >= IDLE_FAILURES,
            _ => {
                let in_use = self.in_use(now);
                // A peer monitored only as a relay hop gets no relays, or searches would cascade.
                if in_use.is_idle && in_use.endpoint.map_or(!self.peer.eager, |endpoint| endpoint.label.is_none()) {
                    return false;
                }
                let silence = in_use.silence.filter(|_| in_use.endpoint.is_some());
                let is_short = silence.is_some_and(|(_, waited)| waited < in_use.repeat * RETRIES_BEFORE_RELAY);
                !is_short
                    && !matches!(self.need(in_use), ProbeReason::Nothing | ProbeReason::Compare | ProbeReason::Udp)
            }
        }
    }
}

impl Machine {
    /// Supplies candidate relay routes to `id`, best first.
    pub(crate) fn offer_relays(&mut self, id: PeerId, offers: Vec<Vec<PeerId>>, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let sound = offers.into_iter().filter(|via| (1..=MAX_RELAYS).contains(&via.len()) && !via.contains(&id));
        state.relaying.offered = sound.take(MAX_OFFERED).collect();
        self.maintain_relays(id, now);
        self.reschedule(id);
    }

    /// Opens, refreshes and closes a peer's circuits as needed.
    pub(crate) fn maintain_relays(&mut self, id: PeerId, now: Instant) {
        self.suspend_if_idle(id, now);
        let Some(state) = self.peers.get_mut(&id) else { return };
        let needed = state.needs_relays(now);
        let relaying = &mut state.relaying;
        if needed {
            relaying.needed = Some(now);
        } else if relaying.needed.is_none_or(|needed| now >= needed + IDLE_TIMEOUT) {
            relaying.check_at = relaying.check_at.filter(|at| *at > now);
            (relaying.sought, relaying.searches) = (None, 0);
            return self.end_circuits(id);
        }
        relaying.check_at = None;
        while needed && self.peers.get(&id).is_some_and(|state| state.relaying.needs_more()) {
            if !self.begin_circuit(id, now) {
                self.seek_relays(id, now);
                break;
            }
        }
        self.open_circuits(id, now);
        if let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) {
            let kept = relaying.needed.filter(|_| !relaying.circuits.is_empty()).map(|needed| needed + IDLE_TIMEOUT);
            relaying.check_at = relaying.check_at.into_iter().chain(kept).min();
        }
    }

    fn begin_circuit(&mut self, id: PeerId, now: Instant) -> bool {
        let label = Label(u64::from_be_bytes(self.random_bytes()));
        let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) else { return false };
        let Some(via) = relaying.next_offer() else { return false };
        self.circuits_by_relay.extend(via.first().map(|relay| (*relay, label)));
        relaying.circuits.push(Circuit {
            label,
            via,
            is_open: false,
            fanout: FanoutSupport::default(),
            tries: 0,
            next: now,
        });
        self.circuits.insert(label, id);
        true
    }

    /// Requests relay candidates, with backoff.
    fn seek_relays(&mut self, id: PeerId, now: Instant) {
        let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) else { return };
        let has_one = relaying.circuits.iter().any(|circuit| circuit.is_open);
        let doublings = relaying.searches.min(if has_one { MAX_BACKOFF_EXPONENT } else { MAX_BACKOFF_EXPONENT / 2 });
        let may_ask_at = relaying.sought.map_or(now, |sought| sought + SEEK_INTERVAL * 2_u32.pow(doublings));
        if may_ask_at <= now {
            (relaying.sought, relaying.searches) = (Some(now), relaying.searches + 1);
            self.outputs.push_back(Output::SeekRelays { peer: id });
        }
        relaying.check_at = Some(may_ask_at.max(now + INITIAL_RETRY));
    }

    /// Sends the due open requests to each circuit's first relay.
    fn open_circuits(&mut self, id: PeerId, now: Instant) {
        let is_far = |circuit: &Circuit| circuit.via.first().is_none_or(|first| self.neighbour(*first).is_none());
        let Some(state) = self.peers.get(&id) else { return };
        let due = state.relaying.circuits.iter().filter(|circuit| circuit.next <= now);
        let due: Vec<_> =
            due.map(|circuit| (circuit.label, is_far(circuit), self.circuit_rtt(state, circuit))).collect();
        let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) else { return };
        let (mut messages, mut failed, doublings) = (Vec::new(), Vec::new(), relaying.timeouts);
        for (label, is_far, rtt) in due {
            let Some(circuit) = relaying.get_mut(label) else { continue };
            if circuit.tries >= if is_far { SUSPECT_TRIES } else { MAX_TRIES } {
                failed.push(label);
                relaying.timeouts = MAX_TIMEOUT_DOUBLINGS.min(relaying.timeouts + u32::from(!is_far));
                continue;
            }
            circuit.next = now + (INITIAL_RETRY * 2_u32.pow(circuit.tries + doublings)).max(rtt);
            circuit.tries += 1;
            messages.push((label, circuit.via.clone()));
        }
        failed.into_iter().for_each(|label| self.end_circuit(id, label));
        for (label, via) in messages {
            self.send_open_request(id, label, &via, now);
        }
    }

    /// The round-trip time of a circuit, or of its first hop until the circuit has been measured.
    fn circuit_rtt(&self, state: &PeerState, circuit: &Circuit) -> Duration {
        let own = state.candidates.iter().find(|candidate| candidate.endpoint.label == Some(circuit.label));
        let first_hop = || self.peers.get(circuit.via.first()?)?.expected_rtt();
        own.and_then(|candidate| candidate.probes.expected_rtt()).or_else(first_hop).unwrap_or_default()
    }

    fn send_open_request(&mut self, id: PeerId, label: Label, via: &[PeerId], now: Instant) {
        let Some((first, others)) = via.split_first() else { return };
        if self.neighbour(*first).is_none() {
            return self.connect_neighbour(*first, now);
        }
        let ahead = others.iter().copied().chain([id]).collect();
        let origin = self.config.identity.peer_id();
        self.send_control(*first, &ControlMessage::Open(OpenRequest { label, origin, passed: Vec::new(), ahead }));
    }

    /// Schedules an immediate refresh and resets the search backoff.
    pub(crate) fn refresh_circuits(&mut self, id: PeerId, now: Instant) {
        let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) else { return };
        relaying.circuits.iter_mut().for_each(|circuit| circuit.next = now);
        (relaying.sought, relaying.searches) = (None, 0);
    }

    /// Handles the acknowledgement that a circuit is open end to end.
    pub(crate) fn circuit_opened(&mut self, relay: PeerId, label: Label, load: u8, now: Instant) {
        let Some(&id) = self.circuits.get(&label) else { return };
        let (Some(hop), device_mtu) = (self.neighbour(relay), self.inner_mtu()) else { return };
        let Some(state) = self.peers.get_mut(&id) else { return };
        let Some(circuit) = state.relaying.get_mut(label).filter(|circuit| circuit.via.first() == Some(&relay)) else {
            return;
        };
        (circuit.tries, circuit.next) = (0, now + REFRESH_INTERVAL);
        let is_new = !std::mem::replace(&mut circuit.is_open, true);
        circuit.fanout.renew();
        let via = circuit.via.clone();
        let candidate = Endpoint { label: Some(label), ..hop };
        (state.relaying.refused, state.relaying.timeouts) = (None, 0);
        state.candidates.learn(candidate, via, device_mtu, now).load = load;
        self.update_label(label);
        if !is_new {
            return;
        }
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.current.is_none() || state.liveness.is_dead() {
            self.also_initiate_to(id, candidate, now);
        } else {
            state.candidates.probe_now(now);
            self.maintain_paths(id, now);
        }
        self.reschedule(id);
    }

    /// Records that a circuit supports fan-out, and announces it for the reverse direction.
    pub(crate) fn enable_circuit_fanout(&mut self, relay: PeerId, label: Label) {
        let Some(id) = self.circuits.get(&label) else { return };
        let Some(relaying) = self.peers.get_mut(id).map(|state| &mut state.relaying) else { return };
        let Some(circuit) = relaying.get_mut(label).filter(|circuit| circuit.via.first() == Some(&relay)) else {
            return;
        };
        if circuit.fanout.announce() {
            self.update_label(label);
        }
        self.send_control(relay, &ControlMessage::SupportsFanout { label });
    }

    /// Handles the rejection of a circuit.
    pub(crate) fn circuit_refused(&mut self, relay: PeerId, label: Label, why: RejectReason, now: Instant) {
        let Some(&id) = self.circuits.get(&label) else { return };
        let Some(relaying) = self.peers.get_mut(&id).map(|state| &mut state.relaying) else { return };
        if relaying.get_mut(label).is_some_and(|circuit| circuit.via.first() == Some(&relay)) {
            relaying.refused = Some(why).filter(|_| !relaying.circuits.iter().any(|circuit| circuit.is_open));
            self.end_circuit(id, label);
            self.maintain_relays(id, now);
            self.reschedule(id);
        }
    }

    fn end_circuit(&mut self, id: PeerId, label: Label) {
        self.circuits.remove(&label);
        if let Some(state) = self.peers.get_mut(&id) {
            let ended = state.relaying.circuits.extract_if(.., |circuit| circuit.label == label);
            for relay in ended.filter_map(|circuit| circuit.via.first().copied()) {
                self.circuits_by_relay.remove(&(relay, label));
            }
            // An active path stays in use until it is replaced.
            if state.endpoint.is_none_or(|endpoint| endpoint.label != Some(label)) {
                state.candidates.move_label(label, None);
            }
        }
        self.update_label(label);
    }

    /// Removes all circuits to a peer.
    pub(crate) fn end_circuits(&mut self, id: PeerId) {
        let circuits = self.peers.get(&id).into_iter().flat_map(|state| &state.relaying.circuits);
        let labels: Vec<Label> = circuits.map(|circuit| circuit.label).collect();
        labels.into_iter().for_each(|label| self.end_circuit(id, label));
    }

    /// Removes all circuits whose first hop is `relay`.
    pub(crate) fn end_circuits_through(&mut self, relay: PeerId) {
        let through = self.circuits_by_relay.range((relay, Label(0))..=(relay, Label(u64::MAX)));
        let ended: Vec<_> = through.filter_map(|(_, label)| Some((*self.circuits.get(label)?, *label))).collect();
        for (id, label) in ended {
            self.end_circuit(id, label);
            self.reschedule(id);
        }
    }

    /// Moves the circuits through `relay` to its new path and signals them again.
    pub(crate) fn handle_relay_move(&mut self, relay: PeerId, hop: Endpoint, now: Instant) {
        let mut moved = Vec::new();
        for &(_, label) in self.circuits_by_relay.range((relay, Label(0))..=(relay, Label(u64::MAX))) {
            let Some(state) = self.circuits.get(&label).and_then(|id| self.peers.get_mut(id)) else { continue };
            let Some(circuit) = state.relaying.get_mut(label) else { continue };
            circuit.next = now;
            state.candidates.move_label(label, Some(hop));
            if let Some(endpoint) = state.endpoint.as_mut().filter(|endpoint| endpoint.label == Some(label)) {
                (endpoint.address, endpoint.source) = (hop.address, hop.source);
            }
            moved.push((state.peer.id, label));
        }
        for (id, label) in moved {
            self.update_label(label);
            self.reopen(id, now);
            self.open_circuits(id, now);
            self.reschedule(id);
        }
    }

    /// The forwarding entry for one of this node's circuits, if it is open.
    pub(crate) fn own_entry(&self, label: Label) -> Option<LabelEntry> {
        let state = self.peers.get(self.circuits.get(&label)?)?;
        let circuit = state.relaying.circuits.iter().find(|circuit| circuit.label == label)?;
        let hop = self.neighbour(*circuit.via.first()?).filter(|_| circuit.is_open)?;
        Some(LabelEntry { from: hop.address, onward: None, supports_fanout: circuit.fanout.is_agreed })
    }

    /// Connects to a prospective relay hop over direct paths only.
    pub(crate) fn connect_neighbour(&mut self, id: PeerId, now: Instant) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.current.is_none() {
            return self.attempt(id, now);
        }
        // Its direct paths may have recovered since they were last probed.
        if !state.is_tried(now) {
            state.tried_at = Some(now);
            state.candidates.probe_direct(now);
            self.service_peer(id, now);
        }
    }

    /// A direct path to a connected peer, even if its own traffic is relayed.
    pub(crate) fn neighbour(&self, id: PeerId) -> Option<Endpoint> {
        let state = self.peers.get(&id).filter(|state| state.current.is_some() && !state.liveness.is_dead())?;
        state.endpoint.filter(|endpoint| endpoint.label.is_none()).or_else(|| state.candidates.direct())
    }

    /// Sends a control message on a direct path.
    pub(crate) fn send_control(&mut self, id: PeerId, message: &ControlMessage) {
        if let Some(to) = self.neighbour(id) {
            self.send_control_on(id, to, message);
        }
    }

    /// Sends a control message on the given path.
    pub(crate) fn send_control_on(&mut self, id: PeerId, to: Endpoint, message: &ControlMessage) {
        let Some(session) = self.peers.get(&id).and_then(|state| state.current.as_ref()) else { return };
        let sealed = session.seal_to_vec(crate::header::PacketType::Word, &message.to_bytes());
        self.outputs.extend(sealed.map(|datagram| Output::Send { to, datagram }));
    }

    /// Our reflexive addresses, most reported first. One that a single peer reports is only useful for hole punching.
    pub(crate) fn seen_at(&self, now: Instant) -> Vec<(SocketAddr, usize)> {
        let mut seen: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        let connected = self.active_peers().filter(|state| state.current.is_some());
        let lately = |(_, at): &(SocketAddr, Instant)| now.saturating_duration_since(*at) < REFLEXIVE_LIFETIME;
        for (address, _) in connected.filter_map(|state| state.reflexive_address.filter(lately)) {
            *seen.entry(address).or_default() += 1;
        }
        let mut seen: Vec<_> = seen.into_iter().collect();
        seen.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::FanoutSupport;

    #[test]
    fn fanout_support_lapses_without_announcement() {
        let mut fanout = FanoutSupport::default();
        assert!(!fanout.renew() && fanout.announce() && !fanout.announce());
        assert!(!fanout.renew() && fanout.is_agreed, "announced since the last refresh");
        assert!(fanout.renew() && !fanout.is_agreed);
        assert!(!fanout.renew() && fanout.announce() && fanout.is_agreed);
    }
}
