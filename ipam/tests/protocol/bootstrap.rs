//! Ring bootstrap by consensus and by external election, with late starts, crashes and partitions. The oracle is the
//! set of rings that were ever committed.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_identity::Identity;
use meshwork_ipam::{
    Change, Config, Decision, Effect, FirstEntry, Init, Input, Ipam, Member, Message, Snapshot, Status, StatusState,
};
use meshwork_wire::record::{Ranges, RingBlock, SeedsRecord, WitnessSetRecord};
use meshwork_wire::{Incarnation, MemberState, PeerId};

use crate::mesh::random::{schedules, seed};

const AUTO: Init = Init::Auto { has_peers: true };
const LONE: Init = Init::Auto { has_peers: false };

/// The gossip interval.
const STEP: Duration = Duration::from_millis(200);

/// Limit on decisions per input.
const MAX_DECISIONS: usize = 1000;

struct Node {
    identity: Arc<Identity>,
    init: Init,
    named: Vec<usize>,
    found: BTreeMap<usize, PeerId>,
    incarnation: u64,
    disk: Snapshot,
    ipam: Option<Ipam>,
    side: usize,
    parts: BTreeMap<Ipv4Net, RingBlock>,
    deed: WitnessSetRecord,
    seeds: Option<SeedsRecord>,
}

struct World {
    random: fastrand::Rng,
    now: Instant,
    nodes: Vec<Node>,
    in_flight: Vec<(usize, PeerId, Message)>,
    loss: u64,
    faulty: bool,
    rings: BTreeSet<[u8; 16]>,
    /// The external election's object.
    entry: Option<FirstEntry>,
    proposers: Vec<usize>,
}

impl World {
    /// Stopped nodes with their seed lists.
    fn new(random: u64, nodes: &[(Init, &[usize])]) -> Self {
        let node = |(number, (init, named)): (usize, &(Init, &[usize]))| Node {
            identity: Arc::new(Identity::from_seed([number as u8 + 1; 32])),
            init: *init,
            named: named.to_vec(),
            found: BTreeMap::new(),
            incarnation: 0,
            disk: Snapshot::default(),
            ipam: None,
            side: 0,
            parts: BTreeMap::new(),
            deed: WitnessSetRecord::default(),
            seeds: None,
        };
        Self {
            random: fastrand::Rng::with_seed(random),
            now: Instant::now(),
            nodes: nodes.iter().enumerate().map(node).collect(),
            in_flight: Vec::new(),
            loss: 0,
            faulty: false,
            rings: BTreeSet::new(),
            entry: None,
            proposers: Vec::new(),
        }
    }

    fn id(&self, node: usize) -> PeerId {
        self.nodes[node].identity.peer_id()
    }

    fn linked(&self, one: usize, other: usize) -> bool {
        let (a, b) = (&self.nodes[one], &self.nodes[other]);
        one != other && a.ipam.is_some() && b.ipam.is_some() && a.side == b.side
    }

    fn start(&mut self, nodes: &[usize]) {
        for node in nodes {
            let this = &mut self.nodes[*node];
            this.incarnation += 1;
            let config = Config {
                identity: this.identity.clone(),
                incarnation: Incarnation(this.incarnation),
                range4: "10.9.0.0/20".parse().unwrap(),
                range6: ranges().v6,
                init: this.init,
                resumed: false,
            };
            this.ipam = Some(Ipam::restore(config, this.disk.clone(), self.now).unwrap());
            self.input(*node, Input::Started);
        }
    }

    fn crash(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        (this.ipam, this.seeds) = (None, None);
        this.parts.clear();
    }

    /// The host gets a new disk, and with it another identity.
    fn reinstall(&mut self, node: usize) {
        self.crash(node);
        let this = &mut self.nodes[node];
        this.identity = Arc::new(Identity::from_seed([this.incarnation as u8 + 100 + node as u8; 32]));
        this.disk = Snapshot::default();
    }

    fn input(&mut self, node: usize, input: Input) {
        let mut next = Some(input);
        for _ in 0..MAX_DECISIONS {
            let (now, Some(ipam)) = (self.now, self.nodes[node].ipam.as_mut()) else { return };
            let Some(input) = next.take() else { return };
            let decision = ipam.decide(now, &mut |bytes| self.random.fill(bytes), input);
            self.execute_decision(node, decision);
            let timeout = self.nodes[node].ipam.as_ref().and_then(Ipam::poll_timeout);
            next = timeout.filter(|timeout| *timeout <= self.now).map(|_| Input::Tick);
        }
        panic!("node {node} is in a busy loop");
    }

    /// Commits a decision, with injected commit failures and crashes.
    fn execute_decision(&mut self, node: usize, decision: Decision) {
        let fault = if self.faulty && !decision.changes.is_empty() { self.random.u64(..60) } else { u64::MAX };
        if fault == 0 {
            let effects = self.nodes[node].ipam.as_mut().unwrap().abandon(&decision, "no space");
            return effects.into_iter().for_each(|effect| self.perform(node, effect));
        }
        if fault > 1 {
            for change in &decision.changes {
                if let Change::PutPart { held, .. } = change {
                    self.rings.insert(held.part.ring);
                }
            }
            self.nodes[node].disk.apply(&decision.changes);
        }
        if fault <= 2 {
            return self.crash(node);
        }
        self.nodes[node].ipam.as_mut().unwrap().apply(&decision.changes);
        decision.effects.into_iter().for_each(|effect| self.perform(node, effect));
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Send { to, message } => self.in_flight.push((node, to, message)),
            Effect::Publish { upserts, withdrawals } => {
                let parts = &mut self.nodes[node].parts;
                withdrawals.iter().for_each(|prefix| drop(parts.remove(prefix)));
                parts.extend(upserts);
            }
            Effect::PublishDeed(deed) => self.nodes[node].deed = deed,
            Effect::PublishSeeds(seeds) => self.nodes[node].seeds = seeds,
            Effect::Elect(first) => {
                self.entry.get_or_insert(first);
                self.proposers.push(node);
            }
            _ => {}
        }
    }

    /// Syncs all connected nodes.
    fn gossip(&mut self) {
        for node in 0..self.nodes.len() {
            let others: Vec<usize> = (0..self.nodes.len()).filter(|other| self.linked(node, *other)).collect();
            let about = |other: &usize| (self.id(*other), member(&self.nodes[*other]));
            let members = others.iter().map(about).collect();
            self.input(node, Input::Members(members));
            for other in &others {
                let (origin, parts) = (self.id(*other), self.nodes[*other].parts.clone().into_iter().collect());
                self.input(node, Input::RingEntries { origin, parts });
                self.input(node, Input::PeerSynced(origin));
            }
            for other in self.nodes[node].named.clone() {
                if other == node || others.contains(&other) {
                    let found = self.id(other);
                    self.nodes[node].found.insert(other, found);
                }
            }
            let this = &self.nodes[node];
            let named = this.named.iter().map(|other| (format!("h{other}"), this.found.get(other).copied())).collect();
            let seed_list = |other: &usize| Some((self.id(*other), self.nodes[*other].seeds.clone()?));
            let others = others.iter().filter_map(seed_list).collect();
            self.input(node, Input::Seeds { named, others });
        }
    }

    fn deliver(&mut self) {
        for (from, to, message) in std::mem::take(&mut self.in_flight) {
            let to = (0..self.nodes.len()).find(|node| self.id(*node) == to);
            if let Some(to) = to.filter(|to| self.linked(from, *to))
                && self.random.u64(..100) >= self.loss
            {
                let from = self.id(from);
                self.input(to, Input::Message { from, message });
            }
        }
        for node in std::mem::take(&mut self.proposers) {
            if self.random.u64(..100) >= self.loss {
                self.input(node, Input::Elected(Ok(self.entry.unwrap())));
            }
        }
    }

    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += STEP;
            self.gossip();
            self.deliver();
            for node in 0..self.nodes.len() {
                let due = self.nodes[node].ipam.as_ref().and_then(Ipam::poll_timeout);
                if due.is_some_and(|due| due <= self.now) {
                    self.input(node, Input::Tick);
                }
            }
        }
    }

    fn seconds(&mut self, seconds: u64) {
        self.advance(Duration::from_secs(seconds));
    }

    fn status(&self, node: usize) -> Status {
        self.nodes[node].ipam.as_ref().unwrap().status()
    }

    /// Whether each running node is ready.
    fn ready(&self) -> Vec<bool> {
        let running = (0..self.nodes.len()).filter(|node| self.nodes[*node].ipam.is_some());
        running.map(|node| self.status(node).state == StatusState::Ready).collect()
    }
}

fn ranges() -> Ranges {
    Ranges { v4: "10.9.0.0/20".parse().unwrap(), v6: "fd4d:6573:6877::/48".parse().unwrap() }
}

fn member(node: &Node) -> Member {
    Member {
        key: node.identity.public_key(),
        state: MemberState::Alive,
        free: None,
        ranges: Some(ranges()),
        own6: None,
        deed: node.deed.clone(),
        removals: BTreeMap::new(),
    }
}

#[test]
fn two_of_three_seeds_make_the_ring_and_the_late_one_joins() {
    for init in [Init::Consensus { seeds: 3 }, AUTO] {
        let mut world = World::new(1, &[(init, &[1, 2]), (init, &[0, 2]), (init, &[0, 1])]);
        world.start(&[0, 1]);
        world.seconds(4);
        assert_eq!(world.ready(), [false, false], "the third seed might still arrive with a ring");
        world.seconds(5);
        assert_eq!(world.ready(), [true, true], "{init:?}: {}", world.status(0).reason);
        world.start(&[2]);
        world.seconds(3);
        assert_eq!((world.ready(), world.rings.len()), (vec![true; 3], 1));
    }
}

#[test]
fn a_complete_seed_set_votes_early_and_other_nodes_join() {
    let all: (Init, &[usize]) = (Init::Consensus { seeds: 3 }, &[0, 1, 2]);
    let mut world = World::new(2, &[all; 4]);
    world.start(&[0, 1, 2, 3]);
    world.seconds(4);
    assert_eq!((world.ready(), world.rings.len()), (vec![true; 4], 1), "{}", world.status(3).reason);
    assert!(world.nodes[3].disk.vote.is_none() && world.nodes[2].disk.vote.is_some());
    assert!(world.nodes.iter().all(|node| node.seeds.is_none()), "the seed lists are withdrawn");
}

#[test]
fn a_minority_waits_and_names_the_missing_seeds() {
    let mut world = World::new(3, &[(AUTO, &[1, 2]), (AUTO, &[0, 2]), (AUTO, &[0, 1]), (AUTO, &[0])]);
    world.start(&[0, 3]);
    world.seconds(60);
    let reason = world.status(0).reason;
    assert!(reason.contains("1 of 3 seeds") && reason.contains("h1, h2 missing"), "{reason}");
    assert_eq!(world.ready(), [false, false]);
    world.start(&[2]);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.len()), (vec![true; 3], 1), "{}", world.status(0).reason);
}

#[test]
fn unrelated_pairs_wait_instead_of_creating_two_rings() {
    let mut world = World::new(4, &[(AUTO, &[1]), (AUTO, &[0]), (AUTO, &[3]), (AUTO, &[2])]);
    world.start(&[0, 1, 2, 3]);
    world.seconds(60);
    assert_eq!((world.ready(), world.rings.len()), (vec![false; 4], 0));
    assert!(world.status(0).reason.contains("can create a ring without this node"), "{}", world.status(0).reason);
    // An isolated pair has no competitor.
    (world.nodes[2].side, world.nodes[3].side) = (1, 2);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.len()), (vec![true, true, false, false], 1));
    (world.nodes[2].side, world.nodes[3].side) = (0, 0);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.len()), (vec![true; 4], 1));
}

#[test]
fn seeds_defer_to_a_lone_node() {
    let mut world = World::new(5, &[(LONE, &[]), (AUTO, &[0, 2]), (AUTO, &[0, 1])]);
    world.start(&[0, 1, 2]);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.len()), (vec![true; 3], 1), "{}", world.status(1).reason);
    assert_eq!(world.nodes[0].disk.vote, None);
}

#[test]
fn reinstalled_seeds_join_the_existing_ring() {
    let seed: (Init, &[usize]) = (Init::Consensus { seeds: 3 }, &[0, 1, 2]);
    let mut world = World::new(6, &[seed; 3]);
    world.start(&[0, 1, 2]);
    world.seconds(5);
    let creator = (0..3).find(|node| world.status(*node).owned > 2048).unwrap();
    let others: Vec<usize> = (0..3).filter(|node| *node != creator).collect();
    // Together they would be a majority.
    others.iter().for_each(|node| world.reinstall(*node));
    world.start(&others);
    world.seconds(10);
    assert_eq!(world.rings.len(), 1);
    assert!(others.iter().all(|node| world.nodes[*node].disk.vote.is_none()), "they must not vote");
    assert!(
        others.iter().all(|node| !world.nodes[*node].ipam.as_ref().unwrap().ownership().is_empty()),
        "they know the ring"
    );
}

#[test]
fn a_seed_reinstalled_before_bootstrap_votes_with_its_new_identity() {
    let mut world = World::new(8, &[(AUTO, &[1]), (AUTO, &[0])]);
    world.start(&[0, 1]);
    world.seconds(3);
    world.reinstall(1);
    world.seconds(30);
    assert_eq!(world.ready(), [false]);
    world.start(&[1]);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.len()), (vec![true; 2], 1), "{}", world.status(0).reason);
}

#[test]
fn the_first_external_proposal_wins() {
    let node: (Init, &[usize]) = (Init::Elect, &[]);
    let mut world = World::new(7, &[node; 3]);
    (world.nodes[1].side, world.loss) = (1, 50);
    world.start(&[0, 1, 2]);
    world.seconds(120);
    let winner = world.entry.unwrap();
    let made: Vec<bool> = (0..3).map(|node| world.status(node).owned > 0).collect();
    assert_eq!((world.rings.len(), made.contains(&true)), (1, true), "{}", world.status(0).reason);
    (world.nodes[1].side, world.loss) = (0, 0);
    world.seconds(10);
    assert_eq!((world.ready(), world.rings.first()), (vec![true; 3], Some(&winner.ring)));
    // A deleted entry is restored with the existing ring.
    world.entry = None;
    world.crash(2);
    world.start(&[2]);
    world.seconds(20);
    assert_eq!(world.entry.map(|first| first.ring), Some(winner.ring));
    // An entry for another ring is a conflict.
    world.entry = Some(FirstEntry { ring: [9; 16], ..winner });
    world.crash(2);
    world.start(&[2]);
    world.seconds(20);
    assert_eq!(world.status(2).state, StatusState::Conflict);
    assert!(world.status(2).reason.contains("another ring"), "{}", world.status(2).reason);
}

/// Returns whether a ring was created before the faults ended.
fn run_schedule(number: u64) -> bool {
    let mut world = World::new(number, &[]);
    let count = 2 + world.random.u64(..4) as usize;
    let all: Vec<usize> = (0..count).collect();
    let init = if world.random.u64(..2) == 0 { AUTO } else { Init::Consensus { seeds: count as u16 } };
    let mut world = World::new(number, &vec![(init, all.as_slice()); count]);
    (world.loss, world.faulty) = (world.random.u64(..40), world.random.u64(..5) > 0);
    for _ in 0..25 {
        let node = world.random.u64(..count as u64) as usize;
        match world.random.u64(..8) {
            0 => world.crash(node),
            1..4 if world.nodes[node].ipam.is_none() => world.start(&[node]),
            4 => world.nodes[node].side = world.random.u64(..2) as usize,
            _ => {}
        }
        let time = world.random.u64(..2500);
        world.advance(Duration::from_millis(time));
        assert!(world.rings.len() < 2, "a second ring");
    }
    let early = !world.rings.is_empty();
    (world.loss, world.faulty) = (0, false);
    for node in 0..count {
        world.nodes[node].side = 0;
        if world.nodes[node].ipam.is_none() {
            world.start(&[node]);
        }
    }
    for _ in 0..60 {
        world.seconds(1);
        if world.ready() == vec![true; count] {
            break;
        }
    }
    assert_eq!((world.ready(), world.rings.len()), (vec![true; count], 1), "{}", world.status(0).reason);
    early
}

#[test]
fn random_schedules_create_exactly_one_ring() {
    let (schedules, seed) = (schedules() / 4 + 1, seed());
    let mut early = 0;
    for schedule in 0..schedules {
        let number = seed.wrapping_add(schedule);
        let played = catch_unwind(|| run_schedule(number));
        early += u64::from(played.unwrap_or_else(|_| panic!("replay with MESHWORK_SEED={number}")));
    }
    println!("figure: {schedules} schedules, {early} with a ring before the faults ended");
    assert!(early > schedules / 4 && early < schedules, "the faults were too many or too few");
}
