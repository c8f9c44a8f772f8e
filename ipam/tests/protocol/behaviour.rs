//! Directed tests on single nodes and small meshes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_identity::Identity;
use meshwork_ipam::{
    Config, Effect, Init, Input, Ipam, Lease, LeaseRequest, Member, NODE_SANDBOX, Origin, RestoreError, Snapshot,
    StatusState, node_prefix6,
};
use meshwork_wire::record::{Ranges, RingBlock, WitnessSetRecord};
use meshwork_wire::{Incarnation, MemberState, PeerId, Version};

use crate::mesh::World;
use crate::mesh::random::schedules;

const MINUTE: Duration = Duration::from_secs(60);

fn config(range: &str, init: Init) -> Config {
    Config {
        identity: Arc::new(Identity::from_seed([1; 32])),
        incarnation: Incarnation(1),
        range4: range.parse().unwrap(),
        range6: "fd4d:6573:6877::/48".parse().unwrap(),
        init,
        resumed: false,
    }
}

/// One node with a disk that never fails.
struct SingleNode {
    ipam: Ipam,
    disk: Snapshot,
    now: Instant,
}

impl SingleNode {
    fn new(range: &str, init: Init) -> Self {
        let now = Instant::now();
        let ipam = Ipam::restore(config(range, init), Snapshot::default(), now).unwrap();
        let mut single = Self { ipam, disk: Snapshot::default(), now };
        single.input(Input::Started);
        single
    }

    fn input(&mut self, input: Input) -> Vec<Effect> {
        let (mut effects, mut next) = (Vec::new(), Some(input));
        while let Some(input) = next.take() {
            let decision = self.ipam.decide(self.now, &mut |bytes| bytes.fill(7), input);
            self.disk.apply(&decision.changes);
            self.ipam.apply(&decision.changes);
            effects.extend(decision.effects);
            next = self.ipam.poll_timeout().filter(|timeout| *timeout <= self.now).map(|_| Input::Tick);
        }
        effects
    }

    fn ask(&mut self, sandbox: &str, wished: Option<Ipv4Addr>) -> Result<Ipv4Addr, &'static str> {
        let request = LeaseRequest { sandbox: sandbox.to_owned(), wished, ..Default::default() };
        let deadline = self.now + MINUTE;
        let effects = self.input(Input::Lease { token: 1, request, deadline });
        let answer = effects.iter().find_map(|effect| match effect {
            Effect::Granted { lease, .. } => Some(Ok(lease.ipv4().unwrap())),
            Effect::Refused { error, .. } => Some(Err(error.code())),
            _ => None,
        });
        answer.unwrap_or(Err("waits"))
    }

    fn free(&mut self, sandbox: &str) {
        self.input(Input::Release { token: 2, sandbox: sandbox.to_owned(), interface: None });
    }
}

fn last(address: Result<Ipv4Addr, &str>) -> u8 {
    address.unwrap().octets()[3]
}

#[test]
fn the_allocation_order_survives_a_restart() {
    let mut single = SingleNode::new("10.0.0.0/28", Init::Seed);
    assert_eq!((1..=4).map(|pod| last(single.ask(&pod.to_string(), None))).collect::<Vec<_>>(), [1, 2, 3, 4]);
    ["3", "1"].iter().for_each(|pod| single.free(pod));
    single.ipam = Ipam::restore(config("10.0.0.0/28", Init::Seed), single.disk.clone(), single.now).unwrap();
    single.input(Input::Started);
    assert_eq!(single.ask("early", None), Err("waits"));
    single.now += Duration::from_secs(5);
    single.input(Input::Tick);
    let rest: Vec<u8> = (5..=15).map(|pod| last(single.ask(&format!("new-{pod}"), None))).collect();
    assert_eq!(rest, [6, 7, 8, 9, 10, 11, 12, 13, 14, 3, 1]);
    assert_eq!(single.ask("one too many", None), Err("waits"));
    single.now += MINUTE;
    let refused = single.input(Input::Tick);
    assert!(
        matches!(&refused[..], [Effect::Refused { error, .. }, ..] if error.code() == "range_exhausted"),
        "{refused:?}"
    );
}

#[test]
fn leases_are_idempotent_and_requested_addresses_are_validated() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    let address = |octet| Some(Ipv4Addr::new(10, 0, 0, octet));
    assert_eq!(last(single.ask("a", address(77))), 77);
    assert_eq!(last(single.ask("a", None)), 77);
    assert_eq!(single.ask("a", address(78)), Err("address_in_use"));
    assert_eq!(single.ask("b", address(77)), Err("address_in_use"));
    assert_eq!(single.ask("b", address(0)), Err("address_not_ours"));
    assert_eq!(single.ask("b", address(255)), Err("address_not_ours"));
    assert_eq!(single.ask("b", Some(Ipv4Addr::new(10, 0, 1, 1))), Err("address_not_ours"));
    assert_eq!(last(single.ask("b", None)), 1);
}

#[test]
fn ipv6_addresses_come_from_the_nodes_prefix() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("a", None).unwrap();
    let lease = single.ipam.leases().next().unwrap();
    let prefix = node_prefix6("fd4d:6573:6877::/48".parse().unwrap(), Identity::from_seed([1; 32]).peer_id());
    assert_eq!(u128::from(lease.ipv6().unwrap()), u128::from(prefix.network()) + 1);
}

#[test]
fn pods_are_published_and_the_nodes_own_lease_is_not() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    let published = |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::PublishPod(..)));
    for (sandbox, expected) in [(NODE_SANDBOX, false), ("pod", true)] {
        let request = LeaseRequest { sandbox: sandbox.to_owned(), ..Default::default() };
        let deadline = single.now + MINUTE;
        assert_eq!(published(&single.input(Input::Lease { token: 1, request, deadline })), expected);
    }
}

#[test]
fn a_conditional_release_skips_a_changed_lease() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("a", None).unwrap();
    let checked = single.ipam.leases().next().unwrap().clone();
    let origin = Origin { network: Some("mesh".to_owned()), ..Origin::default() };
    let request = LeaseRequest { sandbox: "a".to_owned(), origin, ..Default::default() };
    let deadline = single.now + MINUTE;
    single.input(Input::Lease { token: 1, request, deadline });
    let free = |single: &mut SingleNode, lease: &Lease| {
        single.input(Input::ReleaseUnchanged { token: 2, lease: lease.clone() })
    };

    assert_eq!(free(&mut single, &checked), [Effect::Released { token: 2, leases: vec![] }]);
    let current = single.ipam.leases().next().unwrap().clone();
    assert!(free(&mut single, &current).contains(&Effect::Released { token: 2, leases: vec![current.clone()] }));
    assert_eq!((single.ipam.leases().count(), free(&mut single, &current).len()), (0, 1));
}

#[test]
fn a_lone_auto_node_seeds_at_its_first_request_but_not_within_five_seconds() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Auto { has_peers: false });
    assert_eq!(single.ipam.status().state, StatusState::Seeding);
    assert_eq!(single.ask("a", None), Err("waits"));
    single.now += Duration::from_millis(4999);
    let quiet = |effect: &Effect| matches!(effect, Effect::PublishSeeds(_));
    assert!(single.input(Input::Tick).iter().all(quiet));
    single.now += Duration::from_millis(1);
    assert!(single.input(Input::Tick).iter().any(|effect| matches!(effect, Effect::Granted { .. })));
    assert_eq!(single.ipam.status().state, StatusState::Ready);
}

#[test]
fn a_node_without_a_ring_waits_and_says_what_to_do() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Auto { has_peers: true });
    single.now += MINUTE;
    single.input(Input::Tick);
    let status = single.ipam.status();
    assert_eq!(status.state, StatusState::Waiting);
    assert!(status.reason.contains("--peer"), "{}", status.reason);
    let request = LeaseRequest { sandbox: "a".to_owned(), ..Default::default() };
    let effects = single.input(Input::Lease { token: 1, request, deadline: single.now });
    assert!(
        matches!(&effects[..], [Effect::Refused { error, .. }] if error.code() == "waiting_for_ring"),
        "{effects:?}"
    );
}

#[test]
fn a_new_node_stays_out_while_a_member_has_an_overlapping_range() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    let settled = single.ask("settled", None).unwrap();
    let mut new = SingleNode::new("10.0.0.0/24", Init::Auto { has_peers: false });
    let owns = |peer: PeerId, range: &str| {
        let version = Version { incarnation: Incarnation(1), counter: 1 };
        let part = RingBlock { ring: [9; 16], epoch: 0, version, owner: peer, gift: None };
        Input::RingEntries { origin: peer, parts: vec![(range.parse().unwrap(), part)] }
    };
    let met = |range: &str| {
        let member = Member {
            key: Identity::from_seed([9; 32]).public_key(),
            state: MemberState::Alive,
            free: None,
            ranges: Some(Ranges { v4: range.parse().unwrap(), v6: "fd4d:6573:6877::/48".parse().unwrap() }),
            own6: None,
            deed: WitnessSetRecord::default(),
            removals: BTreeMap::new(),
        };
        Input::Members(BTreeMap::from([(PeerId([9; 16]), member)]))
    };
    // A misconfigured member without blocks does not block joining.
    new.input(met("10.0.0.0/16"));
    assert_eq!(new.ipam.status().state, StatusState::Conflict);
    new.input(owns(PeerId([9; 16]), "10.0.0.0/16"));
    new.now += MINUTE;
    assert_eq!(new.ask("a", None), Err("waits"));
    let status = new.ipam.status();
    assert_eq!((status.state, status.owned), (StatusState::Conflict, 0));
    assert!(status.reason.contains("10.0.0.0/16") && status.reason.contains("--ipam-range"), "{}", status.reason);
    // An owner reports the conflict and keeps leasing.
    single.input(met("10.0.0.0/16"));
    assert_eq!(single.ipam.status().state, StatusState::Conflict);
    assert_ne!(single.ask("more", None).unwrap(), settled);
    // A disjoint range is no conflict.
    single.input(met("10.1.0.0/16"));
    new.input(met("10.1.0.0/16"));
    assert_eq!([&single, &new].map(|node| node.ipam.status().state), [StatusState::Ready; 2]);
}

#[test]
fn a_failed_commit_changes_nothing_and_refuses() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("a", None).unwrap();
    let before = single.ipam.status();
    let request = LeaseRequest { sandbox: "b".to_owned(), ..Default::default() };
    let input = Input::Lease { token: 9, request, deadline: single.now + MINUTE };
    let decision = single.ipam.decide(single.now, &mut |_| {}, input);
    let effects = single.ipam.abandon(&decision, "disk full");
    assert!(matches!(&effects[..], [Effect::Refused { token: 9, error }] if error.code() == "storage"), "{effects:?}");
    assert_eq!(single.ipam.status(), before);
    single.now += Duration::from_secs(1);
    assert_eq!(last(single.ask("b", None)), 2);
}

#[test]
fn a_range_that_contradicts_the_disk_is_refused() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("a", None).unwrap();
    let restore = |range| Ipam::restore(config(range, Init::Seed), single.disk.clone(), single.now).map(|_| ());
    assert_eq!(restore("10.0.0.0/24"), Ok(()));
    assert!(matches!(restore("10.1.0.0/24"), Err(RestoreError::RangeChanged { .. })));
    assert!(matches!(restore("10.0.0.0/30"), Err(RestoreError::Range4TooSmall(_))));
}

#[test]
fn a_joiner_has_space_before_its_first_pod() {
    let mut world = joiners_get_space(0);
    world.converge();
    world.assert_invariants();
    (1..schedules()).for_each(|seed| drop(joiners_get_space(seed)));
}

fn joiners_get_space(seed: u64) -> World {
    let mut world = World::new(seed, "10.32.0.0/12", &[Init::Auto { has_peers: false }, Init::Join, Init::Join], None);
    world.advance(Duration::from_secs(5));
    for _ in 0..5 {
        world.exchange();
        world.advance(Duration::from_millis(1001));
    }
    for node in 1..3 {
        let status = world.nodes[node].ipam.as_ref().unwrap().status();
        assert_eq!((status.state, status.owned), (StatusState::Ready, 1024), "seed {seed}: {status:?}");
    }
    world
}

#[test]
fn partitioned_sides_allocate_until_empty_and_nothing_is_held_twice() {
    let mut world = World::new(2, "10.9.0.0/24", &[Init::Seed, Init::Join, Init::Join], None);
    for _ in 0..5 {
        world.exchange();
        world.advance(Duration::from_secs(1));
    }
    world.partition(2, 1);
    world.update_all_members();
    for pod in 0..130 {
        for node in 0..3 {
            world.lease(node, &format!("{node}-{pod}"), Duration::from_secs(3));
        }
        world.exchange();
    }
    world.advance(Duration::from_secs(4));
    world.converge();
    world.assert_invariants();
    assert_eq!(world.stats.granted, 254, "{:?}", world.stats.refused);
}

#[test]
fn independent_rings_are_reported_and_left_intact() {
    let mut world = World::new(3, "10.9.0.0/24", &[Init::Seed, Init::Seed], None);
    world.separate_rings = true;
    for node in 0..2 {
        world.lease(node, "a", MINUTE);
    }
    world.exchange();
    for node in 0..2 {
        let status = world.nodes[node].ipam.as_ref().unwrap().status();
        assert_eq!(status.state, StatusState::Conflict);
        assert!(status.reason.contains(&world.id(1 - node).short()), "{}", status.reason);
        assert_eq!((status.owned, status.allocated), (256, 1));
    }
}

#[test]
fn a_ring_without_live_holders_is_ignored() {
    let mut world = World::new(5, "10.9.0.0/24", &[Init::Seed, Init::Seed, Init::Join], None);
    world.separate_rings = true;
    world.partition(2, 1);
    for node in 0..2 {
        world.lease(node, "a", MINUTE);
    }
    world.exchange();
    let state = |world: &World, node: usize| world.nodes[node].ipam.as_ref().unwrap().status().state;
    assert_eq!(state(&world, 0), StatusState::Conflict, "both rings are live");
    world.crash(1);
    world.partition(2, 0);
    world.update_all_members();
    assert_eq!(state(&world, 0), StatusState::Ready, "the other ring has no live holder");
    for _ in 0..5 {
        world.exchange();
        world.advance(Duration::from_secs(1));
    }
    assert_eq!(state(&world, 2), StatusState::Ready, "a joiner chooses the live ring");
    world.start(1);
    world.exchange();
    assert_eq!(state(&world, 0), StatusState::Conflict, "the conflict returns with the holder");
}

#[test]
fn an_unused_ring_yields_silently() {
    let mut world = World::new(4, "10.9.0.0/24", &[Init::Seed, Init::Seed, Init::Join], None);
    world.lease(0, "a", MINUTE);
    world.converge();
    world.assert_invariants();
    let states = world.nodes.iter().map(|node| node.ipam.as_ref().unwrap().status().state);
    assert!(states.clone().all(|state| state == StatusState::Ready), "{:?}", states.collect::<Vec<_>>());
}

#[test]
fn a_large_range_and_many_leases_cost_microseconds() {
    let mut single = SingleNode::new("10.32.0.0/12", Init::Seed);
    for pod in 0..500 {
        single.ask(&format!("pod-{pod}"), None).unwrap();
    }
    let rounds = 2000;
    let start = Instant::now();
    for round in 0..rounds {
        single.free(&format!("pod-{}", round % 500));
        single.ask(&format!("pod-{}", round % 500), None).unwrap();
    }
    let each = start.elapsed() / (2 * rounds);
    println!("figure: one lease operation in {} us (target 2000 us)", each.as_micros());
    let address = IpAddr::V4(single.ask("pod-0", None).unwrap());
    assert!(single.ipam.leases().any(|lease| lease.pod.addresses.contains(&address)));
}

#[test]
fn a_small_range_does_not_circulate() {
    let mut world = World::new(6, "10.9.0.0/28", &[Init::Seed, Init::Join], None);
    world.converge();
    let transfers = world.stats.transfers;
    assert!(transfers > 0, "a joiner gets a block even from a small range");
    for _ in 0..120 {
        world.exchange();
        world.advance(Duration::from_secs(1));
    }
    assert_eq!(world.stats.transfers, transfers, "no transfers without demand");
    world.assert_invariants();
}

#[test]
fn an_urgent_request_succeeds_immediately_after_a_denied_prefetch() {
    let mut world = World::new(7, "10.9.0.0/28", &[Init::Seed, Init::Join], None);
    world.converge();
    for pod in 0..14 {
        world.lease(1, &pod.to_string(), Duration::from_secs(3));
        world.exchange();
    }
    assert!(world.stats.granted >= 13, "{} {:?}", world.stats.granted, world.stats.refused);
    world.advance(Duration::from_secs(4));
    world.converge();
    world.assert_invariants();
}

#[test]
fn a_rolled_back_node_stops_leasing_and_restores_published_leases() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("kept", None).unwrap();
    let old = single.disk.clone();
    let lost = single.input(Input::Lease {
        token: 1,
        request: LeaseRequest { sandbox: "lost".to_owned(), ..Default::default() },
        deadline: single.now + MINUTE,
    });
    let published = |effect: &Effect| match effect {
        Effect::PublishPod(name, pod) => Some((name.clone(), pod.clone())),
        _ => None,
    };
    let pods: Vec<_> = lost.iter().filter_map(published).collect();
    let parts: Vec<_> = single.disk.parts.iter().map(|(prefix, held)| (*prefix, held.part.clone())).collect();

    single.ipam = Ipam::restore(config("10.0.0.0/24", Init::Seed), old.clone(), single.now).unwrap();
    single.disk = old;
    single.input(Input::Started);
    single.input(Input::Outranked);
    single.now += MINUTE;
    assert_eq!(single.ask("new", None), Err("waits"));
    assert_eq!(last(single.ask("kept", None)), 1);
    assert_eq!(single.ipam.status().state, StatusState::Waiting);
    single.input(Input::Former { parts, pods, deed: WitnessSetRecord::default() });
    assert_eq!(single.ask("newer", None), Err("waits"), "leasing needs a restart");

    single.ipam = Ipam::restore(config("10.0.0.0/24", Init::Seed), single.disk.clone(), single.now).unwrap();
    single.input(Input::Started);
    single.now += MINUTE;
    single.input(Input::Tick);
    assert_eq!((last(single.ask("lost", None)), last(single.ask("newest", None))), (2, 3));
}

#[test]
fn a_new_lease_wins_over_one_of_a_lost_incarnation() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("kept", None).unwrap();
    let old = single.disk.clone();
    let request = LeaseRequest { sandbox: "lost".to_owned(), ..Default::default() };
    let lost = single.input(Input::Lease { token: 1, request, deadline: single.now + MINUTE });
    let published = |effect: Effect| match effect {
        Effect::PublishPod(name, pod) => Some((name, pod)),
        _ => None,
    };
    let pods: Vec<_> = lost.into_iter().filter_map(published).collect();
    assert_eq!(pods.len(), 1);

    single.ipam = Ipam::restore(config("10.0.0.0/24", Init::Seed), old.clone(), single.now).unwrap();
    single.disk = old;
    single.input(Input::Started);
    single.now += MINUTE;
    single.input(Input::Tick);
    assert_eq!(last(single.ask("new", None)), 2);
    single.input(Input::Outranked);
    single.input(Input::Former { parts: Vec::new(), pods, deed: WitnessSetRecord::default() });
    let leased: Vec<&str> = single.ipam.leases().map(|lease| lease.name.sandbox.as_str()).collect();
    assert_eq!(leased, ["kept", "new"]);
}

#[test]
fn a_duplicated_node_recovers_at_a_higher_incarnation() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("kept", None).unwrap();
    let (whole, held) = single.disk.parts.iter().next().map(|(prefix, held)| (*prefix, held.clone())).unwrap();
    let mut copied = held.part.clone();
    copied.version = Version { incarnation: Incarnation(8), counter: 3 };
    single.input(Input::Outranked);
    single.input(Input::Former { parts: vec![(whole, copied)], pods: Vec::new(), deed: WitnessSetRecord::default() });
    single.now += MINUTE;
    assert_eq!(single.ask("new", None), Err("waits"));
    let effects = single.input(Input::Above(Incarnation(9)));
    let all = effects.iter().any(|effect| matches!(effect, Effect::Publish { upserts, .. } if !upserts.is_empty()));
    assert!(all && effects.iter().any(|effect| matches!(effect, Effect::PublishPod(..))), "{effects:?}");
    assert_eq!(single.ask("early", None), Err("waits"), "the duplicate may have transferred blocks");
    single.now += MINUTE;
    single.input(Input::Tick);
    assert_eq!((last(single.ask("kept", None)), last(single.ask("later", None))), (1, 2));
}

#[test]
fn a_rolled_back_node_restores_published_transfers() {
    let mut single = SingleNode::new("10.0.0.0/24", Init::Seed);
    single.ask("kept", None).unwrap();
    let (whole, held) = single.disk.parts.iter().next().map(|(prefix, held)| (*prefix, held.clone())).unwrap();
    let mut given = held.part.clone();
    given.version.counter += 9;
    given.owner = Identity::from_seed([2; 32]).peer_id();
    let half = "10.0.0.128/25".parse().unwrap();
    single.input(Input::Outranked);
    single.input(Input::Former {
        parts: vec![(whole, held.part), (half, given)],
        pods: Vec::new(),
        deed: WitnessSetRecord::default(),
    });
    single.ipam = Ipam::restore(config("10.0.0.0/24", Init::Seed), single.disk.clone(), single.now).unwrap();
    single.input(Input::Started);
    single.now += MINUTE;
    single.input(Input::Tick);
    assert_eq!(single.ipam.status().owned, 128);
    assert_eq!(single.ask("theirs", Some(Ipv4Addr::new(10, 0, 0, 200))), Err("address_not_ours"));
}

#[test]
fn an_avoided_address_is_not_leased_even_from_the_reuse_queue() {
    let mut single = SingleNode::new("10.0.0.0/28", Init::Seed);
    assert_eq!(["a", "b"].map(|pod| last(single.ask(pod, None))), [1, 2]);
    single.free("a");
    let [one, three] = [1, 3].map(|octet| IpAddr::V4(Ipv4Addr::new(10, 0, 0, octet)));
    single.ipam.avoid([one, three].into());
    let leased: Vec<u8> = (4..=14).map(|pod| last(single.ask(&pod.to_string(), None))).collect();
    assert_eq!(leased, (4..=14).collect::<Vec<u8>>());
    assert_eq!(single.ask("one too many", None), Err("waits"));
}
