//! Simulates a mesh with NATs, partitions, loss and MTU limits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use meshwork_wire::Incarnation;

use crate::config::{Desired, PathState, TunnelPeer};
use crate::drops::Drop;
use crate::header::PacketType;
pub(crate) use crate::proto::tests::two_nodes::Network;
use crate::proto::tests::two_nodes::{InFlight, Node, secrets};
use crate::proto::*;
use crate::relay::{RELAY_LEN, RelayHeader};
use crate::session::Session;

const PORT: u16 = 6783;

/// NAT mapping and filtering behaviour (RFC 4787, sections 4 and 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Nat {
    /// One mapping, no filtering.
    FullCone,
    /// One mapping, filtered by address.
    Restricted,
    /// One mapping, filtered by address and port.
    PortRestricted,
    /// One mapping per destination, filtered by address and port.
    Symmetric,
}

#[derive(Debug, Default)]
struct NatState {
    /// External ports, keyed by destination for a symmetric NAT.
    ports: BTreeMap<Option<SocketAddr>, u16>,
    /// The destinations contacted from each port.
    written: BTreeSet<(u16, SocketAddr)>,
    next_port: u16,
}

/// Properties of the link between two nodes, in both directions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    pub(crate) delay_ms: u64,
    /// Percent.
    pub(crate) loss: u64,
    /// Bytes of the largest UDP payload.
    pub(crate) carries: usize,
}

impl Default for Link {
    fn default() -> Self {
        Self { delay_ms: 5, loss: 0, carries: 1500 }
    }
}

pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Node>,
    nats: Vec<Option<Nat>>,
    nat_states: Vec<NatState>,
    /// Blocked (source, destination) pairs.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    pub(crate) links: BTreeMap<(usize, usize), Link>,
    /// The time that a packet waits in each node's uplink, which all of the node's paths share.
    pub(crate) queues: BTreeMap<usize, Duration>,
    /// When the last packet leaves each uplink. A shrinking queue does not reorder.
    departures: BTreeMap<usize, Instant>,
    flights: Vec<InFlight>,
    offers: Vec<(usize, PeerId)>,
    rng: fastrand::Rng,
    pub(crate) now: Instant,
    next_payload: u64,
    /// The number of datagrams sent.
    pub(crate) sent: u64,
}

impl Mesh {
    /// Creates one node per entry, behind the given NAT.
    pub(crate) fn new(seed: u64, nats: &[Option<Nat>]) -> Self {
        let now = Instant::now();
        let nodes = (0..nats.len()).map(|number| Node::new(number as u8, 1, secrets(&[7]), now)).collect();
        Self {
            nodes,
            nats: nats.to_vec(),
            nat_states: nats.iter().map(|_| NatState { next_port: 20_000, ..NatState::default() }).collect(),
            cut: BTreeSet::new(),
            links: BTreeMap::new(),
            queues: BTreeMap::new(),
            departures: BTreeMap::new(),
            flights: Vec::new(),
            offers: Vec::new(),
            rng: fastrand::Rng::with_seed(seed),
            now,
            next_payload: 0,
            sent: 0,
        }
    }

    /// Configures every node with all others, as gossip would.
    pub(crate) fn introduce(&mut self, eager: bool) {
        for node in 0..self.nodes.len() {
            self.introduce_to(node, eager);
        }
    }

    pub(crate) fn introduce_to(&mut self, node: usize, eager: bool) {
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let peers = others.map(|other| self.record(other, eager)).collect();
        self.nodes[node].machine.configure(Desired { local: vec![], peers }, self.now);
        self.collect(node);
    }

    fn record(&self, node: usize, eager: bool) -> TunnelPeer {
        let about = &self.nodes[node];
        TunnelPeer {
            id: about.identity.peer_id(),
            noise_key: about.identity.noise_public(),
            prefers_aes: true,
            incarnation: Incarnation(about.incarnation),
            endpoints: vec![self.inner(node)],
            prefixes: vec![],
            eager,
            limited: Vec::new(),
        }
    }

    /// The node's local address, which is private behind a NAT.
    fn inner(&self, node: usize) -> SocketAddr {
        let ip = match self.nats[node] {
            None => self.outer(node),
            Some(_) => IpAddr::from([192, 168, node as u8, 2]),
        };
        SocketAddr::new(ip, PORT)
    }

    fn outer(&self, node: usize) -> IpAddr {
        IpAddr::from([198, 51, 100, node as u8 + 1])
    }

    pub(crate) fn id(&self, node: usize) -> PeerId {
        self.nodes[node].identity.peer_id()
    }

    fn link(&self, from: usize, to: usize) -> Link {
        self.links.get(&(from.min(to), from.max(to))).copied().unwrap_or_default()
    }

    /// Blocks both directions.
    pub(crate) fn cut(&mut self, one: usize, other: usize) {
        self.cut.extend([(one, other), (other, one)]);
    }

    /// Simulates a NAT restart.
    pub(crate) fn forget_mappings(&mut self, node: usize) {
        let next_port = self.nat_states[node].next_port;
        self.nat_states[node] = NatState { next_port, ..NatState::default() };
    }

    /// Restarts a node and announces it to each peer in turn.
    pub(crate) fn restart(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation + 1;
        self.nodes[node] = Node::new(node as u8, incarnation, secrets(&[7]), self.now);
        for other in 0..self.nodes.len() {
            self.introduce_to(other, true);
            let pause = self.rng.u64(..4);
            self.run(Duration::from_millis(pause));
        }
    }

    /// Sends one payload, or requests a path if there is none.
    pub(crate) fn send(&mut self, from: usize, to: usize) -> bool {
        let id = self.id(to);
        let shared = self.nodes[from].machine.peers[&id].shared.clone();
        let Some(path) = shared.path.load_full() else {
            self.nodes[from].machine.want(id, self.now);
            self.collect(from);
            return false;
        };
        self.next_payload += 1;
        let datagram = path.session.seal_to_vec(PacketType::Data, &self.next_payload.to_be_bytes()).unwrap();
        shared.sent.store(self.nodes[from].machine.milliseconds(self.now), Relaxed);
        if !shared.watched.swap(true, Relaxed) {
            self.nodes[from].machine.handle_use(id, self.now);
        }
        self.launch(from, path.endpoint, datagram);
        self.collect(from);
        true
    }

    /// Both nodes send every 10 ms. Returns the time until both have received a payload.
    pub(crate) fn time_to_connect(&mut self, one: usize, other: usize, limit: Duration) -> Option<Duration> {
        let (began, before) = (self.now, [one, other].map(|node| self.nodes[node].delivered.len()));
        while self.now < began + limit {
            self.send(one, other);
            self.send(other, one);
            self.run(Duration::from_millis(10));
            if [one, other].iter().zip(before).all(|(node, before)| self.nodes[*node].delivered.len() > before) {
                return Some(self.now - began);
            }
        }
        None
    }

    /// Both nodes send every 10 ms. Returns the longest gap in delivery.
    pub(crate) fn exchange_traffic(&mut self, one: usize, other: usize, duration: Duration) -> Duration {
        let (end, mut longest) = (self.now + duration, Duration::ZERO);
        let mut latest = [self.now; 2];
        while self.now < end {
            self.send(one, other);
            self.send(other, one);
            let before = [one, other].map(|node| self.nodes[node].delivered.len());
            self.run(Duration::from_millis(10));
            for (place, node) in [one, other].into_iter().enumerate() {
                if self.nodes[node].delivered.len() > before[place] {
                    latest[place] = self.now;
                }
                longest = longest.max(self.now - latest[place]);
            }
        }
        longest
    }

    pub(crate) fn path(&self, from: usize, to: usize) -> PathStatus {
        self.nodes[from].machine.path(self.id(to), self.now).unwrap()
    }

    /// Whether both directions use a direct path.
    pub(crate) fn is_direct(&self, one: usize, other: usize) -> bool {
        [self.path(one, other), self.path(other, one)]
            .iter()
            .all(|path| path.state == PathState::Established && path.via.is_empty())
    }

    fn launch(&mut self, from: usize, to: Endpoint, mut datagram: Vec<u8>) {
        if let Some(label) = to.label {
            datagram.splice(0..0, RelayHeader::first(label).to_bytes());
        }
        self.transmit(from, to.address, datagram);
    }

    /// Applies outbound NAT and the link's faults.
    fn transmit(&mut self, from: usize, to: SocketAddr, datagram: Vec<u8>) {
        self.sent += 1;
        let source = match self.nats[from] {
            None => self.inner(from),
            Some(nat) => {
                let outer = self.outer(from);
                let nat_state = &mut self.nat_states[from];
                let key = (nat == Nat::Symmetric).then_some(to);
                let next = &mut nat_state.next_port;
                let port = *nat_state.ports.entry(key).or_insert_with(|| {
                    *next += 1;
                    *next
                });
                nat_state.written.insert((port, to));
                SocketAddr::new(outer, port)
            }
        };
        let Some(target) = (0..self.nodes.len()).find(|node| self.outer(*node) == to.ip()) else { return };
        let link = self.link(from, target);
        let lost = self.rng.u64(..100) < link.loss || datagram.len() > link.carries;
        if lost || self.cut.contains(&(from, target)) {
            return;
        }
        let departure = self.departures.entry(from).or_insert(self.now);
        *departure = (self.now + self.queues.get(&from).copied().unwrap_or_default()).max(*departure);
        let at = *departure + Duration::from_millis(link.delay_ms);
        self.flights.push(InFlight { at, from: source, to, datagram });
    }

    /// Applies inbound NAT and returns the receiver.
    fn arrives_at(&self, flight: &InFlight) -> Option<usize> {
        let node = (0..self.nodes.len()).find(|node| self.outer(*node) == flight.to.ip())?;
        let Some(nat) = self.nats[node] else { return (flight.to.port() == PORT).then_some(node) };
        let nat_state = &self.nat_states[node];
        let port = flight.to.port();
        nat_state.ports.values().find(|known| **known == port)?;
        let written = |to: &SocketAddr| match nat {
            Nat::FullCone => true,
            Nat::Restricted => to.ip() == flight.from.ip(),
            Nat::PortRestricted | Nat::Symmetric => *to == flight.from,
        };
        nat_state.written.iter().any(|(from, to)| *from == port && written(to)).then_some(node)
    }

    fn receive(&mut self, node: usize, flight: &mut InFlight) -> Result<(), Drop> {
        let mut from = reply_endpoint(flight.from, None);
        let mut datagram = flight.datagram.as_mut_slice();
        if let Some(header) = RelayHeader::read(datagram) {
            let labels = self.nodes[node].machine.table().labels;
            let entry = labels.get(&header.label).filter(|entry| entry.from == flight.from);
            let entry = entry.ok_or(Drop::UnknownLabel)?;
            if let Some((to, _)) = &entry.onward {
                let hops = header.hops.checked_sub(1).ok_or(Drop::UnknownLabel)?;
                let next = RelayHeader { label: to.label.unwrap(), hops };
                datagram[..RELAY_LEN].copy_from_slice(&next.to_bytes());
                let datagram = datagram.to_vec();
                self.transmit(node, to.address, datagram);
                return Ok(());
            }
            from.label = Some(header.label);
            datagram = &mut datagram[RELAY_LEN..];
        }
        if let Some((to, reply)) = self.nodes[node].receive(datagram, from, self.now)? {
            self.launch(node, to, reply);
        }
        Ok(())
    }

    /// Supplies routes of up to three relays, shortest first, as the router would.
    fn offer(&mut self, node: usize, peer: PeerId) {
        let target = (0..self.nodes.len()).find(|other| self.id(*other) == peer).unwrap();
        let linked = |one: usize, other: usize| {
            let open = |node: usize| self.nats[node].is_none();
            !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one)) && (open(one) || open(other))
        };
        let (mut routes, mut found) = (vec![vec![node]], Vec::new());
        for _ in 0..4 {
            routes = routes
                .iter()
                .flat_map(|route| (0..self.nodes.len()).map(move |next| [&route[..], &[next]].concat()))
                .collect();
            routes.retain(|route| {
                let (last, before) = route.split_last().unwrap();
                !before.contains(last) && linked(before[before.len() - 1], *last)
            });
            found.extend(routes.extract_if(.., |route| route.last() == Some(&target)).filter(|route| route.len() > 2));
        }
        let relays = |route: &Vec<usize>| route[1..route.len() - 1].iter().map(|node| self.id(*node)).collect();
        let offers = found.iter().map(relays).collect();
        self.nodes[node].machine.offer_relays(peer, offers, self.now);
        self.collect(node);
    }

    pub(crate) fn session(&self, from: usize, to: usize) -> Arc<Session> {
        self.nodes[from].machine.peers[&self.id(to)].current.clone().unwrap()
    }
}

impl Network for Mesh {
    fn parts(&mut self) -> (&mut Instant, &mut [Node], &mut Vec<InFlight>) {
        (&mut self.now, &mut self.nodes, &mut self.flights)
    }

    fn begin_turn(&mut self) {
        for (node, peer) in std::mem::take(&mut self.offers) {
            self.offer(node, peer);
        }
    }

    fn arrive(&mut self, mut flight: InFlight) {
        let Some(node) = self.arrives_at(&flight) else { return };
        if let Err(reason) = self.receive(node, &mut flight) {
            *self.nodes[node].drops.entry(reason.name()).or_default() += 1;
        }
        self.collect(node);
    }

    fn collect(&mut self, node: usize) {
        assert_labels_are_current(&mut self.nodes[node].machine);
        while let Some(output) = self.nodes[node].machine.poll_output() {
            match output {
                Output::Send { to, datagram } => self.launch(node, to, datagram),
                Output::Open { path } => {
                    let peer = path.session.peer.clone();
                    peer.open_path(path, |_, _| {});
                }
                Output::ProbePort { .. } => unreachable!("no source ports are configured"),
                Output::Close { peer } => drop(peer.close_path()),
                Output::SeekRelays { peer } => self.offers.push((node, peer)),
            }
        }
    }
}

/// Checks the incrementally updated label table against the circuits.
fn assert_labels_are_current(machine: &mut Machine) {
    let labels = machine.table().labels;
    let summary = |entry: LabelEntry| {
        (entry.from, entry.onward.map(|(to, policer)| (to, Arc::as_ptr(&policer))), entry.supports_fanout)
    };
    for label in labels.keys().chain(machine.transit.labels()).filter(|label| !machine.circuits.contains_key(label)) {
        assert_eq!(labels.get(label).cloned().map(summary), machine.transit.entry(*label).map(summary));
    }
    assert_eq!(machine.circuits.len(), machine.circuits_by_relay.len());
}
