//! A small mesh without delay or loss, for tests of allocation rules.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_identity::Identity;
use meshwork_ipam::{
    BlockState, Change, Config, Effect, Init, Input, Ipam, LeaseError, LeaseRequest, LeaveError, Member, Message,
    Snapshot,
};
use meshwork_wire::record::{Ranges, RingBlock, WitnessSetRecord};
use meshwork_wire::{Incarnation, MemberState, PeerId};

/// Limit on deliveries per input.
const ROUNDS: usize = 10_000;

pub struct Node {
    identity: Arc<Identity>,
    pub ipam: Ipam,
    disk: Snapshot,
    pub published: BTreeMap<Ipv4Net, RingBlock>,
    deed: WitnessSetRecord,
}

pub struct LosslessMesh {
    range: Ipv4Net,
    pub now: Instant,
    pub nodes: Vec<Node>,
    messages: VecDeque<(usize, PeerId, Message)>,
    gossip_due: bool,
    /// A node that publishes a wrong round.
    pub liar: Option<usize>,
    /// A node that is down.
    pub dead: Option<usize>,
    /// The number of transfers started.
    pub transfers: usize,
    /// The last transfer offer.
    pub offer: Option<Message>,
    /// The result of the last drain.
    pub left: Option<Result<(), LeaveError>>,
    answers: BTreeMap<u64, Result<Ipv4Addr, LeaseError>>,
    tokens: u64,
}

pub fn range6() -> Ipv6Net {
    "fd4d:6573:6877::/48".parse().unwrap()
}

impl LosslessMesh {
    /// Starts `count` nodes. The first creates the ring.
    pub fn new(range: &str, count: u8) -> Self {
        let (range, now) = (range.parse().unwrap(), Instant::now());
        let node = |number: u8| {
            let identity = Arc::new(Identity::from_seed([number + 1; 32]));
            let disk = Snapshot::default();
            let ipam = Ipam::restore(config(range, &identity, number == 0), disk.clone(), now).unwrap();
            Node { identity, ipam, disk, published: BTreeMap::new(), deed: WitnessSetRecord::default() }
        };
        let (nodes, messages, answers) = ((0..count).map(node).collect(), VecDeque::new(), BTreeMap::new());
        let (gossip_due, liar, dead, transfers, offer, left, tokens) = (true, None, None, 0, None, None, 0);
        let mut mesh =
            Self { range, now, nodes, messages, gossip_due, liar, dead, transfers, offer, left, answers, tokens };
        (0..mesh.nodes.len()).for_each(|node| mesh.input(node, Input::Started));
        mesh
    }

    pub fn id(&self, node: usize) -> PeerId {
        self.nodes[node].identity.peer_id()
    }

    /// Restarts a node, without recovery, from a disk that has only these changes.
    pub fn restart(&mut self, node: usize, more: &[Change]) {
        let this = &mut self.nodes[node];
        this.disk = Snapshot::default();
        this.disk.apply(more);
        this.published.clear();
        this.ipam = Ipam::restore(config(self.range, &this.identity, false), this.disk.clone(), self.now).unwrap();
        self.input(node, Input::Started);
    }

    /// Syncs all nodes.
    pub fn gossip(&mut self) {
        self.gossip_due = true;
        self.input(0, Input::Tick);
    }

    pub fn lease(&mut self, node: usize, sandbox: &str) -> Result<Ipv4Addr, LeaseError> {
        self.ask(node, LeaseRequest { sandbox: sandbox.to_owned(), ..LeaseRequest::default() })
    }

    /// Requests a lease and waits for the reply.
    pub fn ask(&mut self, node: usize, request: LeaseRequest) -> Result<Ipv4Addr, LeaseError> {
        self.tokens += 1;
        let (token, deadline) = (self.tokens, self.now + Duration::from_secs(5));
        self.input(node, Input::Lease { token, request, deadline });
        while self.now <= deadline && !self.answers.contains_key(&token) {
            self.advance(Duration::from_millis(500));
        }
        self.answers.remove(&token).unwrap()
    }

    /// A node's published witnesses.
    pub fn witnesses(&self, node: usize) -> &[PeerId] {
        &self.nodes[node].deed.witnesses
    }

    /// A node's smallest published block.
    pub fn smallest_published(&self, node: usize) -> Option<Ipv4Net> {
        self.nodes[node].published.keys().max_by_key(|prefix| prefix.prefix_len()).copied()
    }

    /// The number of addresses that a node publishes as its own.
    pub fn owned(&self, node: usize) -> u64 {
        let own = self.nodes[node].published.iter().filter(|(_, part)| part.owner == self.id(node));
        own.map(|(prefix, _)| 1_u64 << (32 - prefix.prefix_len())).sum()
    }

    pub fn release(&mut self, node: usize, sandbox: &str) {
        self.tokens += 1;
        self.input(node, Input::Release { token: self.tokens, sandbox: sandbox.to_owned(), interface: None });
    }

    pub fn advance(&mut self, time: Duration) {
        self.now += time;
        (0..self.nodes.len()).for_each(|node| self.input(node, Input::Tick));
    }

    /// Gives several nodes an input before any message or gossip is delivered.
    pub fn input_together(&mut self, nodes: &[usize], input: impl Fn() -> Input) {
        nodes.iter().for_each(|node| self.step(*node, input()));
        self.input(0, Input::Tick);
    }

    /// Processes an input and all resulting messages and gossip.
    pub fn input(&mut self, node: usize, input: Input) {
        self.step(node, input);
        for _ in 0..ROUNDS {
            if let Some((to, from, message)) = self.messages.pop_front() {
                self.step(to, Input::Message { from, message });
            } else if std::mem::take(&mut self.gossip_due) {
                self.sync_all();
            } else {
                return;
            }
        }
        panic!("the mesh does not converge");
    }

    fn step(&mut self, node: usize, input: Input) {
        let mut next = Some(input).filter(|_| self.dead != Some(node));
        while let Some(input) = next.take() {
            let this = &mut self.nodes[node];
            let decision = this.ipam.decide(self.now, &mut |bytes| bytes.fill(7), input);
            this.disk.apply(&decision.changes);
            self.transfers += decision.changes.iter().filter(|change| is_transfer(change)).count();
            this.ipam.apply(&decision.changes);
            decision.effects.into_iter().for_each(|effect| self.perform(node, effect));
            let due = self.nodes[node].ipam.poll_timeout().is_some_and(|timeout| timeout <= self.now);
            next = due.then_some(Input::Tick);
        }
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        let from = self.id(node);
        match effect {
            Effect::Send { to, message } => {
                let Some(to) = (0..self.nodes.len()).find(|other| self.id(*other) == to) else { return };
                if matches!(message, Message::Gift { .. }) {
                    self.offer = Some(message.clone());
                }
                self.messages.push_back((to, from, message));
            }
            Effect::Publish { upserts, withdrawals } => {
                let published = &mut self.nodes[node].published;
                withdrawals.iter().for_each(|prefix| drop(published.remove(prefix)));
                published.extend(upserts);
                self.gossip_due = true;
            }
            Effect::PublishDeed(deed) => {
                self.nodes[node].deed = deed;
                self.gossip_due = true;
            }
            Effect::Granted { token, lease } => drop(self.answers.insert(token, Ok(lease.ipv4().unwrap()))),
            Effect::Refused { token, error } => drop(self.answers.insert(token, Err(error))),
            Effect::Left { outcome, .. } => self.left = Some(outcome),
            _ => {}
        }
    }

    /// Delivers all members and ring entries to every node.
    fn sync_all(&mut self) {
        let member = |node: &Node| Member {
            key: node.identity.public_key(),
            state: MemberState::Alive,
            free: None,
            ranges: Some(Ranges { v4: self.range, v6: range6() }),
            own6: None,
            deed: node.deed.clone(),
            removals: BTreeMap::new(),
        };
        let mut members: BTreeMap<PeerId, Member> =
            self.nodes.iter().map(|node| (node.identity.peer_id(), member(node))).collect();
        if let Some(dead) = self.dead.map(|dead| self.id(dead)) {
            members.get_mut(&dead).unwrap().state = MemberState::Dead;
        }
        if let Some(liar) = self.liar.map(|liar| self.id(liar)) {
            members.get_mut(&liar).unwrap().deed.round += 7;
        }
        for node in 0..self.nodes.len() {
            let mut others = members.clone();
            others.remove(&self.id(node));
            self.step(node, Input::Members(others));
            for other in (0..self.nodes.len()).filter(|other| *other != node) {
                let (origin, parts) = (self.id(other), self.nodes[other].published.clone().into_iter().collect());
                self.step(node, Input::RingEntries { origin, parts });
                self.step(node, Input::PeerSynced(origin));
            }
        }
    }
}

fn is_transfer(change: &Change) -> bool {
    let Change::PutPart { held, .. } = change else { return false };
    matches!(held.holding, BlockState::Given { acknowledged: false, .. })
}

fn config(range4: Ipv4Net, identity: &Arc<Identity>, seeds: bool) -> Config {
    let (identity, incarnation, range6) = (Arc::clone(identity), Incarnation(1), range6());
    let init = if seeds { Init::Seed } else { Init::Join };
    Config { identity, incarnation, range4, range6, init, resumed: true }
}
