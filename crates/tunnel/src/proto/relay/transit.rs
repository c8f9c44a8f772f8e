//! Circuits that other nodes opened through or to this node.
//!
//! A transit circuit has a label and a source address on each side. Invariants:
//! - Packets are forwarded only between directly connected peers, one per incoming label.
//! - Each requesting neighbour has a circuit quota and a share of the rate limit.
//! - A circuit expires a minute after its last refresh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::drops::Drop;
use crate::policer::Policer;
use crate::proto::relay::circuits::FanoutSupport;
use crate::proto::{Machine, PeerState};
use crate::relay::Label;
use crate::relay::control::{ControlMessage, MAX_REFLEXIVE_ADDRESSES, OpenRequest, RejectReason};
use crate::session::peer::Endpoint;
use crate::stream::is_stream_address;
use crate::table::LabelEntry;

/// Circuit lifetime without a refresh.
const LIFETIME: Duration = Duration::from_secs(60);
/// Maximum transit and terminating circuits per neighbour: two for each node of a mesh of 1,000.
const MAX_CIRCUITS_PER_PEER: usize = 2048;
/// The same in total. It lets 180 sites all talk to each other through one relay, in about 30 MB.
const MAX_CIRCUITS: usize = 32_768;
/// Interval between expiry sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between a peer's hole punching requests, each of which triggers probes.
const MIN_HOLE_PUNCH_INTERVAL: Duration = Duration::from_millis(800);
/// The measurement window for relay load.
const LOAD_WINDOW: Duration = Duration::from_secs(1);

/// A circuit through this node.
#[derive(Debug)]
struct TransitCircuit {
    /// The previous hop, with its address and label.
    requester: PeerId,
    back: Endpoint,
    next: PeerId,
    onward: Endpoint,
    /// The request sent to the next hop.
    request: OpenRequest,
    /// Fan-out support in the forward and reverse directions.
    fanout: [FanoutSupport; 2],
    until: Instant,
}

/// Another node's circuit that terminates here.
#[derive(Debug)]
struct TerminatedCircuit {
    origin: PeerId,
    /// The last relay before this node.
    requester: PeerId,
    from: Endpoint,
    /// The relays towards the origin, nearest first.
    via: Vec<PeerId>,
    /// Fan-out support in the reverse direction.
    fanout: FanoutSupport,
    until: Instant,
}

/// The latest load sample.
#[derive(Debug)]
struct Load {
    at: Instant,
    carried: u64,
    percent: u8,
}

/// All circuits opened by other nodes.
#[derive(Debug, Default)]
pub(crate) struct Transit {
    /// Transit circuits by incoming label.
    circuits: BTreeMap<Label, TransitCircuit>,
    /// Maps outgoing labels to incoming labels.
    backward: BTreeMap<Label, Label>,
    ends: BTreeMap<Label, TerminatedCircuit>,
    /// The number of transit circuits of each neighbour that has any.
    requesters: BTreeMap<PeerId, usize>,
    policers: BTreeMap<PeerId, Arc<Policer>>,
    /// Bytes relayed for neighbours that no longer have a circuit.
    ended: u64,
    load: Option<Load>,
    /// The time of the next expiry sweep.
    sweep_at: Option<Instant>,
}

impl Transit {
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.sweep_at
    }

    /// Finds a circuit and its incoming label by next hop and outgoing label.
    fn towards(&self, next: PeerId, label: Label) -> Option<(Label, &TransitCircuit)> {
        let back = *self.backward.get(&label)?;
        self.circuits.get(&back).filter(|circuit| circuit.next == next).map(|circuit| (back, circuit))
    }

    /// Enables fan-out towards `id`. Returns the opposite hop and whether the setting changed.
    fn enable_fanout_towards(&mut self, id: PeerId, label: Label) -> Option<(PeerId, Endpoint, bool)> {
        let back = self.towards(id, label).map(|(back, _)| back);
        let circuit = self.circuits.get_mut(&back.unwrap_or(label))?;
        let [there, here] = &mut circuit.fanout;
        if back.is_some() {
            return Some((circuit.requester, circuit.back, there.announce()));
        }
        (circuit.requester == id).then(|| (circuit.next, circuit.onward, here.announce()))
    }

    /// Whether the quotas allow this neighbour another circuit.
    fn has_capacity(&self, requester: PeerId) -> bool {
        let circuits = self.requesters.get(&requester).copied().unwrap_or(0);
        let ends = self.ends.values().filter(|end| end.requester == requester).count();
        circuits + ends < MAX_CIRCUITS_PER_PEER && self.circuits.len() + self.ends.len() < MAX_CIRCUITS
    }

    /// Splits the rate limit evenly between the requesting neighbours.
    fn split_rate_limit(&mut self, limit: u64) {
        self.requesters.retain(|_, circuits| *circuits > 0);
        let ended = self
            .policers
            .extract_if(.., |requester, _| !self.requesters.contains_key(requester))
            .map(|(_, policer)| policer.carried());
        self.ended += ended.sum::<u64>();
        let part = limit / self.policers.len().max(1) as u64;
        self.policers.values().for_each(|policer| policer.set(part));
    }

    /// Utilisation of the rate limit, in percent.
    fn load(&mut self, limit: u64, now: Instant) -> u8 {
        let carried = self.carried();
        let load = self.load.get_or_insert(Load { at: now, carried, percent: 0 });
        let passed = now.saturating_duration_since(load.at);
        if passed >= LOAD_WINDOW {
            let bytes = carried.saturating_sub(load.carried) as f64 / passed.as_secs_f64();
            *load = Load { at: now, carried, percent: (bytes * 100.0 / limit.max(1) as f64).min(100.0) as u8 };
        }
        load.percent
    }

    /// Total bytes relayed.
    pub(crate) fn carried(&self) -> u64 {
        self.ended + self.policers.values().map(|policer| policer.carried()).sum::<u64>()
    }

    pub(crate) fn count(&self) -> usize {
        self.circuits.len()
    }

    /// The forwarding entry for a label of a transit or terminated circuit.
    pub(crate) fn entry(&self, label: Label) -> Option<LabelEntry> {
        if let Some(end) = self.ends.get(&label) {
            return Some(LabelEntry { from: end.from.address, onward: None, supports_fanout: end.fanout.is_agreed });
        }
        let incoming = self.backward.get(&label);
        let circuit = self.circuits.get(incoming.unwrap_or(&label))?;
        let (from, to, fanout) = match incoming {
            None => (circuit.back, circuit.onward, circuit.fanout[0]),
            Some(_) => (circuit.onward, circuit.back, circuit.fanout[1]),
        };
        let policer = self.policers.get(&circuit.requester)?.clone();
        Some(LabelEntry { from: from.address, onward: Some((to, policer)), supports_fanout: fanout.is_agreed })
    }

    #[cfg(test)]
    pub(crate) fn labels(&self) -> impl Iterator<Item = &Label> {
        self.circuits.keys().chain(self.backward.keys()).chain(self.ends.keys())
    }
}

impl Machine {
    /// Handles a control message from session `index`.
    pub(crate) fn handle_control(
        &mut self,
        index: u32,
        plaintext: &[u8],
        from: Endpoint,
        now: Instant,
    ) -> Result<(), Drop> {
        let id = self.sessions.get(&index).ok_or(Drop::UnknownSession)?.peer.id;
        let message = ControlMessage::read(plaintext).ok_or(Drop::Malformed)?;
        match message {
            ControlMessage::HolePunch { at, answer } => self.handle_hole_punch(id, at, answer, now),
            // Circuit signalling is valid only on direct paths.
            _ if from.label.is_some() => return Err(Drop::Malformed),
            ControlMessage::Open(opening) => self.handle_open_request(id, from, opening, now)?,
            ControlMessage::Opened { label, load } => match self.transit.towards(id, label) {
                Some((label, circuit)) => {
                    let (requester, back) = (circuit.requester, circuit.back.without_label());
                    self.refresh_fanout(label);
                    let load = load.max(self.transit.load(self.config.relaying.limit, now));
                    self.send_control_on(requester, back, &ControlMessage::Opened { label, load });
                }
                None => self.circuit_opened(id, label, load, now),
            },
            ControlMessage::Refused { label, why } => match self.transit.towards(id, label) {
                Some((label, circuit)) => {
                    let (requester, back) = (circuit.requester, circuit.back.without_label());
                    self.remove_transit(label);
                    self.transit.split_rate_limit(self.config.relaying.limit);
                    self.send_control_on(requester, back, &ControlMessage::Refused { label, why });
                }
                None => self.circuit_refused(id, label, why, now),
            },
            ControlMessage::SupportsFanout { label } => self.handle_fanout_support(id, label),
        }
        Ok(())
    }

    /// Ages the forward fan-out support when the next hop acknowledges a refresh.
    fn refresh_fanout(&mut self, label: Label) {
        let circuit = self.transit.circuits.get_mut(&label);
        if circuit.is_some_and(|circuit| circuit.fanout[0].renew()) {
            self.update_label(label);
        }
    }

    /// Records fan-out support beyond `id` and propagates it to the opposite hop.
    fn handle_fanout_support(&mut self, id: PeerId, label: Label) {
        if let Some((to, endpoint, is_new)) = self.transit.enable_fanout_towards(id, label) {
            if let Some(opposite) = endpoint.label.filter(|_| is_new) {
                self.update_label(opposite);
            }
            let message = endpoint.label.map(|label| ControlMessage::SupportsFanout { label });
            return message.iter().for_each(|message| self.send_control_on(to, endpoint.without_label(), message));
        }
        let Some(end) = self.transit.ends.get_mut(&label).filter(|end| end.requester == id) else {
            return self.enable_circuit_fanout(id, label);
        };
        if end.fanout.announce() {
            self.update_label(label);
        }
    }

    /// NAT hole punching: probes the peer's reflexive addresses while it probes ours.
    fn handle_hole_punch(&mut self, id: PeerId, at: Vec<SocketAddr>, answer: bool, now: Instant) {
        let device_mtu = self.inner_mtu();
        let Some(state) = self.peers.get_mut(&id) else { return };
        if state.last_hole_punch.is_some_and(|at| now < at + MIN_HOLE_PUNCH_INTERVAL) {
            return;
        }
        state.last_hole_punch = Some(now);
        for address in at.into_iter().take(MAX_REFLEXIVE_ADDRESSES).filter(|address| !is_stream_address(*address)) {
            state.candidates.learn(Endpoint { address, source: None, label: None }, Vec::new(), device_mtu, now);
        }
        if answer {
            self.send_hole_punch(id, false, now);
        }
        if let Some(state) = self.peers.get_mut(&id) {
            state.candidates.probe_direct(now);
            self.maintain_paths(id, now);
            self.reschedule(id);
        }
    }

    /// Sends our reflexive addresses to a peer.
    pub(crate) fn send_hole_punch(&mut self, id: PeerId, answer: bool, now: Instant) {
        let at = self.seen_at(now).into_iter().map(|(address, _)| address).take(MAX_REFLEXIVE_ADDRESSES).collect();
        if let Some(to) = self.peers.get(&id).and_then(|state| state.endpoint) {
            self.send_control_on(id, to, &ControlMessage::HolePunch { at, answer });
        }
    }

    fn handle_open_request(
        &mut self,
        requester: PeerId,
        from: Endpoint,
        opening: OpenRequest,
        now: Instant,
    ) -> Result<(), Drop> {
        if !opening.is_valid(self.config.identity.peer_id()) {
            return Err(Drop::Malformed);
        }
        let label = opening.label;
        if opening.ahead.is_empty() {
            self.terminate_circuit(requester, from, opening, now);
        } else if let Err(why) = self.extend_circuit(requester, from, opening, now) {
            self.send_control_on(requester, from, &ControlMessage::Refused { label, why });
        }
        Ok(())
    }

    /// Terminates a circuit and adds its reverse direction as a candidate path.
    fn terminate_circuit(&mut self, requester: PeerId, from: Endpoint, opening: OpenRequest, now: Instant) {
        let OpenRequest { label, origin, mut passed, .. } = opening;
        let known = self.transit.ends.get(&label);
        let is_taken = self.circuits.contains_key(&label) || known.is_some_and(|end| end.origin != origin);
        if is_taken || (known.is_none() && !self.transit.has_capacity(requester)) {
            return self.send_control_on(requester, from, &ControlMessage::Refused { label, why: RejectReason::Full });
        }
        let from = Endpoint { label: Some(label), ..from };
        let is_known = known.is_some_and(|end| end.from.is_same_path(&from));
        let mut fanout = known.filter(|_| is_known).map(|end| end.fanout).unwrap_or_default();
        let is_other = fanout.renew();
        passed.reverse();
        let end = TerminatedCircuit { origin, requester, from, via: passed.clone(), fanout, until: now + LIFETIME };
        self.transit.ends.insert(label, end);
        self.transit.sweep_at.get_or_insert(now + SWEEP_INTERVAL);
        if !is_known || is_other {
            self.update_label(label);
        }
        self.send_control_on(requester, from.without_label(), &ControlMessage::Opened { label, load: 0 });
        self.send_control_on(requester, from.without_label(), &ControlMessage::SupportsFanout { label });
        let device_mtu = self.inner_mtu();
        if let Some(state) = self.peers.get_mut(&origin) {
            state.candidates.move_label(label, Some(from));
            state.candidates.learn(from, passed, device_mtu, now);
        }
    }

    /// The known relays on a path, nearest first.
    pub(crate) fn relays_on(&self, candidate: Endpoint) -> Vec<PeerId> {
        let label = candidate.label.filter(|label| !self.circuits.contains_key(label));
        label.and_then(|label| self.transit.ends.get(&label)).map(|end| end.via.clone()).unwrap_or_default()
    }

    /// Extends a circuit to the next hop, or refreshes it.
    fn extend_circuit(
        &mut self,
        requester: PeerId,
        from: Endpoint,
        opening: OpenRequest,
        now: Instant,
    ) -> Result<(), RejectReason> {
        let OpenRequest { label, origin, mut passed, ahead } = opening;
        let Some((&next, others)) = ahead.split_first() else { return Ok(()) };
        let limit = self.config.relaying.limit;
        if limit == 0 {
            return Err(RejectReason::Disabled);
        }
        if !self.peers.contains_key(&next) {
            return Err(RejectReason::Unreachable);
        }
        let Some(hop) = self.neighbour(next) else {
            let is_tried = |state: &PeerState| state.current.is_some() && state.is_tried(now);
            let is_tried = self.peers.get(&next).is_some_and(is_tried);
            // The requester will retry, and a direct path may exist by then.
            self.connect_neighbour(next, now);
            return if is_tried { Err(RejectReason::Unreachable) } else { Ok(()) };
        };
        let known = self.transit.circuits.get(&label);
        if known.is_some_and(|circuit| circuit.requester != requester || circuit.next != next) {
            return Err(RejectReason::Full);
        }
        if known.is_none() && !self.transit.has_capacity(requester) {
            return Err(RejectReason::Full);
        }
        let (back, onward) = (Endpoint { label: Some(label), ..from }, known.and_then(|circuit| circuit.onward.label));
        let mut fanout = known.map(|circuit| circuit.fanout).unwrap_or_default();
        let is_other = fanout[1].renew();
        let onward_label = onward.unwrap_or_else(|| Label(u64::from_be_bytes(self.random_bytes())));
        let onward = Endpoint { label: Some(onward_label), ..hop };
        passed.push(self.config.identity.peer_id());
        let request = OpenRequest { label: onward_label, origin, passed, ahead: others.to_vec() };
        let circuit =
            TransitCircuit { requester, back, next, onward, request: request.clone(), fanout, until: now + LIFETIME };
        let former = self.transit.circuits.insert(label, circuit);
        *self.transit.requesters.entry(requester).or_default() += usize::from(former.is_none());
        self.transit.backward.insert(onward_label, label);
        self.transit.sweep_at.get_or_insert(now + SWEEP_INTERVAL);
        self.transit.policers.entry(requester).or_insert_with(|| Arc::new(Policer::new(limit)));
        if is_other || former.is_none_or(|former| (former.back, former.onward) != (back, onward)) {
            self.transit.split_rate_limit(limit);
            self.update_label(label);
            self.update_label(onward_label);
        }
        self.send_control(next, &ControlMessage::Open(request));
        Ok(())
    }

    /// Moves circuits to a neighbour's new path. They are signalled again, because labels are bound to source
    /// addresses.
    pub(crate) fn handle_neighbour_move(&mut self, id: PeerId, now: Instant) {
        let Some(hop) = self.neighbour(id) else { return };
        let mut moved = Vec::new();
        for (label, circuit) in self.transit.circuits.iter_mut().filter(|(_, circuit)| circuit.next == id) {
            circuit.onward = Endpoint { label: circuit.onward.label, ..hop };
            moved.push((*label, circuit.request.clone()));
        }
        for (label, request) in moved {
            self.update_label(label);
            self.update_label(request.label);
            self.send_control(id, &ControlMessage::Open(request));
        }
        self.handle_relay_move(id, hop, now);
    }

    fn remove_transit(&mut self, label: Label) {
        let Some(circuit) = self.transit.circuits.remove(&label) else { return };
        self.transit.requesters.entry(circuit.requester).and_modify(|circuits| *circuits -= 1);
        if let Some(onward) = circuit.onward.label {
            self.transit.backward.remove(&onward);
            self.update_label(onward);
        }
        self.update_label(label);
    }

    /// Removes expired circuits.
    pub(crate) fn expire_transit(&mut self, now: Instant) {
        if self.transit.deadline().is_none_or(|at| at > now) {
            return;
        }
        self.end_transit(|circuit| circuit.until <= now, |end| end.until <= now);
        let is_empty = self.transit.circuits.is_empty() && self.transit.ends.is_empty();
        self.transit.sweep_at = (!is_empty).then(|| now + SWEEP_INTERVAL);
    }

    /// Removes other nodes' circuits that have `id` as an adjacent hop, or that end here and were opened by it.
    pub(crate) fn end_transit_of(&mut self, id: PeerId) {
        self.end_transit(
            |circuit| circuit.requester == id || circuit.next == id,
            |end| end.requester == id || end.origin == id,
        );
    }

    fn end_transit(
        &mut self,
        transit: impl Fn(&TransitCircuit) -> bool,
        terminated: impl Fn(&TerminatedCircuit) -> bool,
    ) {
        let over = self.transit.circuits.iter().filter(|(_, circuit)| transit(circuit));
        let over: Vec<Label> = over.map(|(label, _)| *label).collect();
        over.into_iter().for_each(|label| self.remove_transit(label));
        let ended = self.transit.ends.extract_if(.., |_, end| terminated(end));
        for (label, end) in ended.collect::<Vec<_>>() {
            self.update_label(label);
            let state = self.peers.get_mut(&end.origin);
            // An active path is kept until liveness monitoring replaces it.
            state
                .filter(|state| state.endpoint.is_none_or(|endpoint| endpoint.label != Some(label)))
                .into_iter()
                .for_each(|state| state.candidates.move_label(label, None));
        }
        self.transit.split_rate_limit(self.config.relaying.limit);
    }

    /// Total bytes relayed and the number of transit circuits.
    pub(crate) fn relayed(&self) -> (u64, usize) {
        (self.transit.carried(), self.transit.count())
    }
}
