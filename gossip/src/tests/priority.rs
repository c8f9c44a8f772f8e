//! Tests that a large mesh delays low-priority updates but not urgent ones, and that an overloaded node backs off.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_identity::Identity;
use meshwork_wire::record::{FreeSpace, FreeSpaceRecord, LinkRecord, Links, Store};
use meshwork_wire::{Incarnation, PeerId, frame};
use serde_bytes::ByteBuf;

use crate::Gossip;
use crate::frames::{Delta, Entry, Frame, Heartbeat, Hello, Manifest, Name, Version};
use crate::limits::{EAGER_MESH_SIZE, MAX_FRAME};
use crate::store::block::{Block, Changes};

/// Enough members to enable low-priority delays.
const OTHERS: u8 = 150;

/// The two neighbours: a hub that connects all members, and a redundant one.
const HUB: u8 = 2;
const SPARE: u8 = 3;

fn identity(number: u8) -> Identity {
    Identity::from_seed([number; 32])
}

fn id(number: u8) -> PeerId {
    identity(number).peer_id()
}

/// Returns the first delta of a member that links to `peers`.
fn linked(number: u8, peers: &[u8]) -> Frame {
    let name = |peer: &u8| Name { store: Links::ID, key: frame::encode(&id(*peer)) };
    let value = frame::encode(&LinkRecord { rtt_us: None });
    let mut upserts: Vec<Entry> = peers.iter().map(|peer| Entry { name: name(peer), value: value.clone() }).collect();
    upserts.sort_by(|one, two| one.name.cmp(&two.name));
    let changes: Changes = upserts.iter().map(|entry| (entry.name.clone(), Some(entry.value.clone()))).collect();
    let root = Block::default().with(&changes).expect("it fits").root();
    let manifest = Manifest::sign(&identity(number), Version { incarnation: Incarnation(1), sequence: 1, root });
    Frame::Changes(vec![ByteBuf::from(frame::encode(&Delta { manifest, from: 0, upserts, removals: vec![] }))])
}

struct Fixture {
    gossip: Gossip,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::now();
        let mut fixture = Self { gossip: Gossip::new(Arc::new(identity(1)), Incarnation(1), now), now };
        for neighbour in [HUB, SPARE] {
            fixture.gossip.link_up(now, id(neighbour), identity(neighbour).public_key());
            fixture.receive(neighbour, &Frame::Hello(Hello { incarnation: Incarnation(1), echo: None }));
        }
        let others: Vec<u8> = (SPARE..SPARE + OTHERS).collect();
        fixture.receive(HUB, &linked(HUB, &others));
        others.iter().for_each(|other| fixture.receive(HUB, &linked(*other, &[HUB])));
        // Wait for the growth phase to end.
        (0..200).for_each(|_| drop(fixture.pass(Duration::from_millis(50))));
        assert!(
            fixture.gossip.members().filter(|member| member.state == crate::MemberState::Alive).count()
                > EAGER_MESH_SIZE
        );
        fixture
    }

    fn receive(&mut self, from: u8, frame: &Frame) {
        self.gossip.receive(self.now, id(from), &frame::encode(frame)).expect("valid frame");
    }

    /// Advances time while keeping the links alive. Returns the frames sent about this node.
    fn pass(&mut self, time: Duration) -> Vec<Frame> {
        self.now += time;
        let digest = self.gossip.digest();
        for neighbour in [HUB, SPARE] {
            self.receive(neighbour, &Frame::Heartbeat(Heartbeat { digest, probe: false }));
        }
        self.gossip.handle_timeout(self.now);
        while self.gossip.poll_event().is_some() {}
        let me = self.gossip.peer_id();
        let of_me = |frame: &Frame| match frame {
            Frame::Announce(summaries) => summaries.iter().any(|summary| summary.origin == me),
            Frame::Changes(changes) => changes.iter().any(|change| {
                frame::decode_first::<Manifest>(change).is_ok_and(|manifest| manifest.origin.peer_id() == me)
            }),
            _ => false,
        };
        let sent = std::iter::from_fn(|| self.gossip.poll_transmit());
        sent.map(|sent| frame::decode(&sent.frame, MAX_FRAME).expect("our own frame")).filter(of_me).collect()
    }

    fn sequence(&self) -> u64 {
        self.gossip.latest(self.gossip.peer_id()).expect("the local replica").1
    }

    /// Prunes the redundant link and waits until the change is signed.
    fn give_up(&mut self) {
        let before = self.sequence();
        self.gossip.link_given_up(self.now, id(SPARE));
        let begun = self.now;
        while self.sequence() == before {
            assert_eq!(self.pass(Duration::from_millis(10)), [], "the update was sent early");
            assert!(self.now < begun + Duration::from_secs(10), "the update was never signed");
        }
        assert!(self.now > begun + Duration::from_secs(1), "the update was not delayed");
    }
}

#[test]
fn a_pruned_link_is_published_after_a_delay() {
    let mut fixture = Fixture::new();
    fixture.give_up();
    let told = (0..100).find(|_| !fixture.pass(Duration::from_millis(10)).is_empty());
    assert!(told.is_some_and(|told| told > 5), "{told:?}");
}

#[test]
fn urgent_updates_do_not_wait_for_low_priority_ones() {
    let mut fixture = Fixture::new();
    fixture.give_up();
    fixture.gossip.put::<FreeSpace>(fixture.now, &(), &FreeSpaceRecord { log2: Some(1) }).expect("it fits");
    let told = (0..3).find(|_| !fixture.pass(Duration::from_millis(10)).is_empty());
    assert!(told.is_some(), "the urgent update was delayed");
}

fn lagging(lag_ms: u64) -> Fixture {
    let mut fixture = Fixture::new();
    (0..50).for_each(|_| fixture.gossip.record_lag(Duration::from_millis(lag_ms)));
    fixture
}

#[test]
fn an_overloaded_node_relays_all_updates_in_fewer_frames() {
    let frames = |lag_ms| {
        let Fixture { mut gossip, mut now } = lagging(lag_ms);
        let (mut frames, mut updates) = (0, 0);
        for step in 0..110 {
            now += Duration::from_millis(50);
            if step < 40 {
                gossip.receive(now, id(SPARE), &frame::encode(&linked(200 + step, &[]))).expect("valid frame");
            }
            if gossip.poll_timeout().is_some_and(|at| at <= now) {
                gossip.handle_timeout(now);
            }
            if step == 0 {
                // A neighbour that no other member serves.
                gossip.link_up(now, id(255), identity(255).public_key());
            }
            for sent in std::iter::from_fn(|| gossip.poll_transmit()).filter(|sent| sent.to == id(255)) {
                let relayed = match frame::decode(&sent.frame, MAX_FRAME) {
                    Ok(Frame::Changes(changes)) => changes.len(),
                    Ok(Frame::Announce(summaries)) => summaries.len(),
                    _ => continue,
                };
                (frames, updates) = (frames + 1, updates + relayed);
            }
        }
        assert_eq!(updates, 39);
        frames
    };
    assert_eq!(frames(1), 39);
    assert!(frames(150) <= 4);
}

#[test]
fn an_overloaded_node_waits_longer_for_a_silent_peer() {
    let down_after_ms = |lag_ms| {
        let Fixture { mut gossip, now } = lagging(lag_ms);
        (0..10_000).step_by(100).find(|ms| {
            gossip.handle_timeout(now + Duration::from_millis(*ms));
            gossip.live_links().is_empty()
        })
    };
    assert_eq!([1, 500].map(down_after_ms), [Some(4000), Some(9000)]);
}

#[test]
fn a_single_stall_extends_no_timeout() {
    let Fixture { mut gossip, .. } = lagging(1);
    gossip.record_lag(Duration::from_secs(5));
    assert_eq!([gossip.grace(), lagging(20).gossip.grace()], [Duration::ZERO, Duration::from_secs(5)]);
}
