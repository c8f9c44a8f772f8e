//! Simulates two nodes on a channel with loss, delay, reordering and duplication.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use meshwork_identity::{Identity, Secret};
use meshwork_wire::Incarnation;

use crate::config::{Desired, PathState, RelayConfig, TunnelPeer};
use crate::decoders::randomness;
use crate::drops::Drop;
use crate::header::{HEADER_LEN, Header, PacketType, SEALED_OVERHEAD};
use crate::proto::handshake::filter::{HandshakeFilter, Verdict};
use crate::proto::*;

pub(crate) fn address(node: usize) -> SocketAddr {
    format!("192.0.2.{}:6783", node + 1).parse().unwrap()
}

pub(crate) fn secrets(numbers: &[u8]) -> Secrets {
    Secrets::new(numbers.iter().map(|number| Secret::generate([*number; 32])).collect()).unwrap()
}

pub(crate) struct Node {
    pub(crate) machine: Machine,
    pub(crate) filter: HandshakeFilter,
    pub(crate) identity: Arc<Identity>,
    pub(crate) incarnation: u64,
    pub(crate) drops: BTreeMap<&'static str, u32>,
    /// Payloads that were delivered, in order.
    pub(crate) delivered: Vec<u64>,
}

impl Node {
    pub(crate) fn new(number: u8, incarnation: u64, secrets: Secrets, now: Instant) -> Self {
        let identity = Arc::new(Identity::from_seed([number + 1; 32]));
        let config = TunnelConfig {
            identity: identity.clone(),
            secrets,
            incarnation: Incarnation(incarnation),
            prefers_aes: true,
            inner_mtu: 1400,
            relaying: RelayConfig { limit: 1 << 30, seek: None },
            groups: None,
        };
        let seed = u64::from(number) << 32 | incarnation;
        let machine = Machine::new(config, randomness(seed), now);
        let filter = HandshakeFilter::new([number; 32]);
        Self { machine, filter, identity, incarnation, drops: BTreeMap::new(), delivered: Vec::new() }
    }

    /// Mirrors a worker. Returns the immediate reply, if any.
    pub(crate) fn receive(
        &mut self,
        datagram: &mut [u8],
        from: Endpoint,
        now: Instant,
    ) -> Result<Option<(Endpoint, Vec<u8>)>, Drop> {
        let header = Header::read(datagram).ok_or(Drop::Malformed)?;
        let Self { machine, filter, delivered, .. } = self;
        if matches!(header.kind, PacketType::Initiation | PacketType::Response | PacketType::CookieReply) {
            let milliseconds = machine.milliseconds(now);
            return match filter.check(&machine.table(), header, datagram, from.address, milliseconds)? {
                Verdict::Pass => machine.handle_handshake(datagram, from, now).map(|()| None),
                Verdict::Duplicate => Ok(None),
                Verdict::SendCookie(reply) => {
                    *self.drops.entry(Drop::NoCookie.name()).or_default() += 1;
                    Ok(Some((from, reply.to_vec())))
                }
            };
        }
        let session = machine.sessions.get(&header.index).cloned().ok_or(Drop::UnknownSession)?;
        let (length, newest) = session.open(header, datagram)?;
        let newest = newest && is_on_active_path(header, &datagram[HEADER_LEN..HEADER_LEN + length]);
        session.peer.record_received(machine.milliseconds(now));
        if session.confirm() {
            machine.handle_confirmed(header.index, from, now);
        } else if newest && session.peer.origin.swap(from.fingerprint(), Relaxed) != from.fingerprint() {
            machine.handle_move(header.index, from, now);
        }
        let plaintext = &datagram[HEADER_LEN..HEADER_LEN + length];
        match header.kind {
            PacketType::KeyExchange => machine.handle_key_exchange(header.index, plaintext, now)?,
            PacketType::Word => machine.handle_control(header.index, plaintext, from, now)?,
            PacketType::Data => delivered.extend(plaintext.try_into().ok().map(u64::from_be_bytes)),
            _ => {
                if let Some(request) = read_request(plaintext) {
                    return Ok(request.reply(&session, from));
                }
                let (token, report) = read_reply(plaintext).ok_or(Drop::Malformed)?;
                machine.handle_probe_reply(header.index, token, report, now);
            }
        }
        Ok(None)
    }
}

/// A datagram in flight.
pub(crate) struct InFlight {
    pub(crate) at: Instant,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) datagram: Vec<u8>,
}

/// A simulated network with a virtual clock.
pub(crate) trait Network {
    /// The clock, the nodes and the datagrams in flight.
    fn parts(&mut self) -> (&mut Instant, &mut [Node], &mut Vec<InFlight>);

    /// Delivers a datagram.
    fn arrive(&mut self, flight: InFlight);

    /// Executes a node's outputs.
    fn collect(&mut self, node: usize);

    /// A hook that runs before the clock advances.
    fn begin_turn(&mut self) {}

    /// Runs the simulation for `duration`.
    fn run(&mut self, duration: Duration) {
        let end = *self.parts().0 + duration;
        loop {
            self.begin_turn();
            let (now, nodes, flights) = self.parts();
            let deadlines = nodes.iter().filter_map(|node| node.machine.deadline());
            let next = deadlines.chain(flights.iter().map(|flight| flight.at)).min();
            let Some(next) = next.filter(|next| *next <= end) else { break };
            *now = next.max(*now);
            let (now, count) = (*now, nodes.len());
            if let Some(place) = flights.iter().position(|flight| flight.at <= now) {
                let flight = flights.remove(place);
                self.arrive(flight);
            }
            for node in 0..count {
                let machine = &mut self.parts().1[node].machine;
                if machine.deadline().is_some_and(|deadline| deadline <= now) {
                    machine.handle_deadline(now);
                    assert!(machine.deadline().is_none_or(|next| next > now), "it does what is due");
                    self.collect(node);
                }
            }
        }
        *self.parts().0 = end;
    }
}

/// The channel's faults, in percent.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    pub(crate) loss: u64,
    pub(crate) doubling: u64,
    /// Added to the base delay of 5 ms.
    pub(crate) jitter_ms: u64,
}

pub(crate) struct Pair {
    pub(crate) nodes: [Node; 2],
    /// Each node's current address.
    pub(crate) places: [SocketAddr; 2],
    pub(crate) flights: Vec<InFlight>,
    pub(crate) faults: Faults,
    /// Exempts data packets from loss.
    pub(crate) spares_payloads: bool,
    pub(crate) rng: fastrand::Rng,
    pub(crate) now: Instant,
    pub(crate) next_payload: u64,
    /// Every datagram that was sent.
    pub(crate) log: Vec<Vec<u8>>,
}

impl Pair {
    pub(crate) fn new(seed: u64, faults: Faults) -> Self {
        Self::with_secrets(seed, faults, [secrets(&[7]), secrets(&[7])])
    }

    pub(crate) fn with_secrets(seed: u64, faults: Faults, [first, second]: [Secrets; 2]) -> Self {
        let now = Instant::now();
        let nodes = [Node::new(0, 1, first, now), Node::new(1, 1, second, now)];
        let places = [address(0), address(1)];
        let rng = fastrand::Rng::with_seed(seed);
        Self {
            nodes,
            places,
            flights: Vec::new(),
            faults,
            spares_payloads: false,
            rng,
            now,
            next_payload: 0,
            log: Vec::new(),
        }
    }

    /// Two nodes configured as each other's peers.
    pub(crate) fn introduced(seed: u64, faults: Faults) -> Self {
        let mut pair = Self::new(seed, faults);
        pair.introduce(0, false);
        pair.introduce(1, false);
        pair
    }

    pub(crate) fn introduce(&mut self, node: usize, eager: bool) {
        let other = &self.nodes[1 - node];
        let peer = TunnelPeer {
            id: other.identity.peer_id(),
            noise_key: other.identity.noise_public(),
            prefers_aes: true,
            incarnation: Incarnation(other.incarnation),
            endpoints: vec![address(1 - node)],
            prefixes: vec![],
            eager,
            limited: Vec::new(),
        };
        self.nodes[node].machine.configure(Desired { local: vec![], peers: vec![peer] }, self.now);
        self.collect(node);
    }

    pub(crate) fn restart(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation + 1;
        self.nodes[node] = Node::new(node as u8, incarnation, secrets(&[7]), self.now);
        self.introduce(node, false);
    }

    /// Payloads delivered in both directions.
    pub(crate) fn delivered(&self) -> u64 {
        self.nodes.iter().map(|node| node.delivered.len() as u64).sum()
    }

    /// A node's pair secret ID, or 0.
    pub(crate) fn pair_secret(&self, node: usize) -> u64 {
        self.nodes[node].machine.peers[&self.peer_id(node)].exchange.named()
    }

    /// Counts the sent datagrams of one type.
    pub(crate) fn count(&self, kind: PacketType) -> usize {
        self.log.iter().filter(|datagram| datagram[0] == kind as u8).count()
    }

    pub(crate) fn peer_id(&self, node: usize) -> PeerId {
        self.nodes[1 - node].identity.peer_id()
    }

    pub(crate) fn shared(&self, node: usize) -> Arc<Peer> {
        self.nodes[node].machine.peers.get(&self.peer_id(node)).unwrap().shared.clone()
    }

    pub(crate) fn state(&self, node: usize) -> PathState {
        self.nodes[node].machine.paths(self.now).remove(0).state
    }

    /// Sends a numbered payload. Without a path, requests one and returns false.
    pub(crate) fn send(&mut self, node: usize) -> bool {
        let (id, shared) = (self.peer_id(node), self.shared(node));
        let Some(path) = shared.path.load_full() else {
            self.nodes[node].machine.want(id, self.now);
            self.collect(node);
            return false;
        };
        self.next_payload += 1;
        let datagram = path.session.seal_to_vec(PacketType::Data, &self.next_payload.to_be_bytes()).unwrap();
        shared.sent.store(self.nodes[node].machine.milliseconds(self.now), Relaxed);
        if !shared.watched.swap(true, Relaxed) {
            self.nodes[node].machine.handle_use(id, self.now);
        }
        self.launch(self.places[node], path.endpoint.address, datagram);
        self.collect(node);
        true
    }

    pub(crate) fn launch(&mut self, from: SocketAddr, to: SocketAddr, datagram: Vec<u8>) {
        self.log.push(datagram.clone());
        let copies = 1 + u64::from(self.rng.u64(..100) < self.faults.doubling);
        let payload = datagram[0] == PacketType::Data as u8 && datagram.len() > SEALED_OVERHEAD;
        let loss = if payload && self.spares_payloads { 0 } else { self.faults.loss };
        for _ in 0..copies {
            if self.rng.u64(..100) < loss {
                continue;
            }
            let delay = 5 + self.rng.u64(..self.faults.jitter_ms + 1);
            let at = self.now + Duration::from_millis(delay);
            self.flights.push(InFlight { at, from, to, datagram: datagram.clone() });
        }
    }

    pub(crate) fn receive(&mut self, node: usize, mut flight: InFlight) -> Result<(), Drop> {
        let from = reply_endpoint(flight.from, None);
        let reply = self.nodes[node].receive(&mut flight.datagram, from, self.now)?;
        if let Some((to, datagram)) = reply {
            self.launch(self.places[node], to.address, datagram);
        }
        Ok(())
    }

    pub(crate) fn run_ms(&mut self, milliseconds: u64) {
        self.run(Duration::from_millis(milliseconds));
    }

    /// Both send for `seconds`, every 100 ms.
    pub(crate) fn exchange_traffic(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.send(0);
            self.send(1);
            self.run_ms(100);
        }
    }

    pub(crate) fn establish(&mut self) {
        self.send(0);
        self.run_ms(100);
        assert_eq!([self.state(0), self.state(1)], [PathState::Established; 2]);
    }
}

impl Network for Pair {
    fn parts(&mut self) -> (&mut Instant, &mut [Node], &mut Vec<InFlight>) {
        (&mut self.now, &mut self.nodes, &mut self.flights)
    }

    fn arrive(&mut self, flight: InFlight) {
        let Some(node) = self.places.iter().position(|place| *place == flight.to) else { return };
        if let Err(reason) = self.receive(node, flight) {
            *self.nodes[node].drops.entry(reason.name()).or_default() += 1;
        }
        self.collect(node);
    }

    fn collect(&mut self, node: usize) {
        let machine = &self.nodes[node].machine;
        assert_eq!(machine.deadline(), machine.peers.values().filter_map(PeerState::deadline).min());
        while let Some(output) = self.nodes[node].machine.poll_output() {
            match output {
                Output::Send { to, datagram } => self.launch(self.places[node], to.address, datagram),
                Output::Open { path } => {
                    let peer = path.session.peer.clone();
                    peer.open_path(path, |_, _| {});
                }
                Output::Close { peer } => drop(peer.close_path()),
                Output::SeekRelays { .. } | Output::ProbePort { .. } => {}
            }
        }
    }
}
