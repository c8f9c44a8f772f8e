//! Recovery without an operator: unconfirmed leases, stand-ins for witnesses, and automatic removal.

use std::time::Duration;

use meshwork_ipam::{Init, Input, RemovalError, StatusState};

use crate::mesh::random::seed;
use crate::mesh::schedule::FaultModel;
use crate::mesh::{Settings, World};

const TIMEOUT: Duration = Duration::from_secs(10);
pub const AUTOSCALING: Settings = Settings { remove_dead_after: Some(Duration::from_secs(60)), ..Settings::AVAILABLE };
pub const RANGE_SIZE: u64 = 4096;

pub fn mesh(nodes: usize, settings: Settings) -> World {
    let inits: Vec<Init> = (0..nodes).map(|node| if node == 0 { Init::Seed } else { Init::Join }).collect();
    let mut world = World::begin(seed(), "10.9.0.0/20", &inits, settings, None, false);
    world.run_for(15);
    world
}

/// Stops all machines, so that gossip forgets them, and starts all but `lost`. Returns the survivors.
pub fn power_cut(world: &mut World, lost: &[usize]) -> Vec<usize> {
    (0..world.nodes.len()).for_each(|node| world.power_off(node));
    let survivors = others(world, lost);
    survivors.iter().for_each(|node| world.start(*node));
    survivors
}

pub fn others(world: &World, excluded: &[usize]) -> Vec<usize> {
    (0..world.nodes.len()).filter(|node| !excluded.contains(node)).collect()
}

pub fn witnesses(world: &World, node: usize) -> Vec<usize> {
    let anchors = &world.nodes[node].disk.deed.as_ref().unwrap().anchors;
    (0..world.nodes.len()).filter(|other| anchors.contains(&world.id(*other))).collect()
}

pub fn leases_at_once(world: &mut World, node: usize) -> bool {
    let granted = world.stats.granted;
    world.lease(node, &granted.to_string(), Duration::from_millis(1));
    world.stats.granted > granted
}

/// Leases more addresses than a node owns.
fn outgrow(world: &mut World, node: usize) {
    let owned = world.ipam(node).status().owned;
    (0..=owned).for_each(|pod| world.lease(node, &format!("more-{pod}"), 2 * TIMEOUT));
    world.run_for(21);
    assert!(world.ipam(node).status().allocated > owned, "{:?}", world.ipam(node).status());
}

pub fn owned(world: &World, nodes: &[usize]) -> u64 {
    nodes.iter().map(|node| world.ipam(*node).status().owned).sum()
}

pub fn remove(world: &mut World, by: usize, peer: usize) -> Result<u64, RemovalError> {
    world.remove(by, peer, false, TIMEOUT);
    world.run_for(11);
    world.nodes[peer].removal.take().unwrap()
}

fn removals(world: &World, nodes: &[usize]) -> usize {
    nodes.iter().map(|node| world.nodes[*node].disk.removals.len()).sum()
}

#[test]
fn a_lone_node_leases_after_ten_seconds_unless_recovery_is_strict() {
    for settings in [Settings::AVAILABLE, Settings::STRICT] {
        let mut world = mesh(3, settings);
        power_cut(&mut world, &[1, 2]);
        world.run_for(9);
        assert!(!leases_at_once(&mut world, 0));
        world.run_for(1);
        assert_eq!(leases_at_once(&mut world, 0), !settings.is_strict());
        let status = world.ipam(0).status();
        assert_eq!(status.state == StatusState::Ready && status.reason.starts_with("warning"), !settings.is_strict());

        assert!(!world.ipam(0).is_resumable());

        let joiner = world.join();
        world.run_for(if settings.is_strict() { 40 } else { 8 });
        assert_eq!(leases_at_once(&mut world, joiner), !settings.is_strict());
        assert_eq!(world.ipam(0).is_resumable(), !settings.is_strict());
        world.converge();
        assert!(owned(&world, &[joiner]) > 0 && !world.ipam(0).status().reason.contains("warning"));
        world.assert_invariants();
    }
}

/// The lost nodes are witnesses of the seed.
#[test]
fn a_majority_transfers_joins_replaces_witnesses_and_removes() {
    for (nodes, reboots) in (3..=7).flat_map(|nodes| [(nodes, false), (nodes, true)]) {
        println!("{nodes} nodes, power cut: {reboots}");
        let mut world = mesh(nodes, Settings::AVAILABLE);
        let lost = witnesses(&world, 0)[..(nodes - 1) / 2].to_vec();
        lost.iter().for_each(|node| world.destroy(*node));
        let mut alive = if reboots { power_cut(&mut world, &lost) } else { others(&world, &lost) };
        world.run_for(13);
        assert!(alive.iter().all(|node| world.ipam(*node).is_proven()));
        outgrow(&mut world, alive[1]);
        alive.extend([world.join(), world.join()]);
        world.run_for(10);
        for &node in &alive {
            assert!(leases_at_once(&mut world, node), "{:?}", world.ipam(node).status());
            assert!(witnesses(&world, node).iter().all(|witness| alive.contains(witness)));
        }
        for (peer, by) in lost.into_iter().zip(&alive) {
            let outcome = remove(&mut world, *by, peer);
            assert!(
                outcome.is_ok() || nodes == 7 && matches!(outcome, Err(RemovalError::Unfinished(_))),
                "{outcome:?}"
            );
        }
        world.run_for(30);
        assert_eq!(owned(&world, &alive), RANGE_SIZE);
        world.assert_invariants();
    }
}

/// Node 0 transfers a block while two of its witnesses are partitioned, and is destroyed. Returns those witnesses.
fn bypass_witnesses() -> (World, Vec<usize>) {
    let mut world = mesh(5, Settings::AVAILABLE);
    let minority = witnesses(&world, 0)[..2].to_vec();
    minority.iter().for_each(|node| world.partition(*node, 1));
    world.run_for(11);
    let recipient = others(&world, &minority)[1];
    outgrow(&mut world, recipient);
    world.destroy(0);
    (world, minority)
}

fn assert_removal_is_deferred(world: &mut World, by: usize) {
    let before = owned(world, &[by]);
    assert_eq!(remove(world, by, 0), Err(RemovalError::Unfinished(world.id(0))));
    world.run_for(15);
    assert_eq!(owned(world, &[by]), before);
}

fn assert_range_is_reclaimed(mut world: World) {
    world.converge();
    assert_eq!(owned(&world, &others(&world, &[0])), RANGE_SIZE);
    world.assert_invariants();
}

#[test]
fn bypassed_witnesses_cannot_reclaim_a_block_whose_transfer_they_missed() {
    let (mut world, minority) = bypass_witnesses();
    assert_removal_is_deferred(&mut world, minority[0]);
    assert_range_is_reclaimed(world);
}

/// Gossip no longer shows the peer as an owner. After the second power cut, it is not a stored peer either.
#[test]
fn a_deferred_removal_does_not_turn_a_minority_into_half() {
    let (mut world, minority) = bypass_witnesses();
    for _ in 0..2 {
        world.power_cycle(1);
        minority.iter().for_each(|node| world.input(*node, Input::Trust));
        world.run_for(31);
        assert_removal_is_deferred(&mut world, minority[0]);
    }
    assert_range_is_reclaimed(world);
}

#[test]
fn a_newcomer_does_not_turn_a_minority_into_half() {
    for newcomer_removes in [false, true] {
        let (mut world, minority) = bypass_witnesses();
        let newcomer = world.add(Init::Join, world.nodes[0].range, 1);
        world.run_for(31);
        match newcomer_removes {
            true => assert!(matches!(remove(&mut world, newcomer, 0), Err(RemovalError::Unwitnessed { .. }))),
            false => assert_removal_is_deferred(&mut world, minority[0]),
        }
        assert_range_is_reclaimed(world);
    }
}

/// Adds six nodes with a range of their own.
fn add_cluster(world: &mut World) -> Vec<usize> {
    let inits = [Init::Seed].into_iter().chain([Init::Join; 5]);
    let cluster: Vec<usize> = inits.map(|init| world.add(init, "10.10.0.0/20".parse().unwrap(), 0)).collect();
    world.run_for(15);
    assert_eq!(owned(world, &cluster), RANGE_SIZE);
    cluster
}

#[test]
fn an_unreachable_cluster_with_another_range_blocks_no_majority() {
    for (nodes, reboots) in [(3, false), (3, true), (5, true)] {
        let mut world = mesh(nodes, AUTOSCALING);
        let mut lost = add_cluster(&mut world);
        lost.extend([0].into_iter().chain(witnesses(&world, 0)).take(nodes / 2));
        lost.iter().for_each(|node| world.destroy(*node));
        let alive = if reboots { power_cut(&mut world, &lost) } else { others(&world, &lost) };
        world.run_for(13);
        assert!(alive.iter().all(|node| world.ipam(*node).is_proven()));
        world.run_for(120);
        assert_eq!(owned(&world, &alive), RANGE_SIZE);
        assert!(world.nodes[nodes..].iter().all(|node| !node.may_be_removed));
    }
}

#[test]
fn a_reachable_cluster_with_another_range_provides_no_majority() {
    let mut world = mesh(3, AUTOSCALING);
    add_cluster(&mut world);
    [1, 2].into_iter().for_each(|node| world.partition(node, 1));
    world.run_for(100);
    assert_eq!((removals(&world, &[0]), removals(&world, &[1, 2])), (0, 1));
    world.power_cycle(0);
    world.run_for(20);
    assert!(leases_at_once(&mut world, 0) && !world.ipam(0).is_proven());
}

#[test]
fn a_cluster_with_another_range_does_not_delay_a_removal() {
    let mut world = mesh(2, Settings::AVAILABLE);
    let (leaver, remover) = if world.id(0) < world.id(1) { (0, 1) } else { (1, 0) };
    assert!(add_cluster(&mut world).iter().any(|node| world.id(*node) < world.id(remover)));
    world.leave(leaver, TIMEOUT);
    world.run_for(11);
    world.power_off(leaver);
    world.run_for(5);
    assert_eq!(removals(&world, &[remover]), 1);
}

#[test]
fn a_remover_of_another_range_needs_half_of_that_range() {
    let mut world = mesh(1, Settings::AVAILABLE);
    let peer = add_cluster(&mut world)[0];
    let minority = witnesses(&world, peer)[..2].to_vec();
    minority.iter().chain([&0]).for_each(|node| world.partition(*node, 1));
    world.destroy(peer);
    world.run_for(31);
    let id = world.id(peer);
    assert_eq!(remove(&mut world, 0, peer), Err(RemovalError::Unfinished(id)));
    assert_eq!(world.nodes[minority[0]].disk.wards[&id].deed.as_ref().unwrap().ballot.writer, id);
}

#[test]
fn earlier_forced_removals_do_not_count_against_a_majority() {
    let mut world = mesh(5, Settings::AVAILABLE);
    (1..5).for_each(|node| world.destroy(node));
    for peer in 1..5 {
        world.remove(0, peer, true, TIMEOUT);
        world.run_for(3);
    }
    let joiners = [(); 4].map(|()| world.join());
    world.run_for(30);
    joiners[..2].iter().for_each(|node| world.destroy(*node));
    world.run_for(31);
    assert!(remove(&mut world, 0, joiners[0]).unwrap() > 0);
}

#[test]
fn a_majority_that_leaves_at_once_is_removed() {
    for (nodes, leavers) in [(3, 2), (5, 3), (5, 4)] {
        let mut world = mesh(nodes, Settings::AVAILABLE);
        (0..leavers).for_each(|node| world.leave(node, 2 * TIMEOUT));
        world.run_for(21);
        (0..leavers).for_each(|node| world.destroy(node));
        world.run_for(15);
        assert!(world.nodes[..leavers].iter().all(|node| node.is_removed), "{leavers} of {nodes}");
        let joiner = world.join();
        world.run_for(5);
        assert!(leases_at_once(&mut world, joiner));
        world.assert_invariants();
    }
}

#[test]
fn a_removed_or_rolled_back_node_loses_its_unconfirmed_leases_at_first_contact() {
    for is_removed in [true, false] {
        let mut world = mesh(5, Settings::AVAILABLE);
        if is_removed {
            world.power_off(1);
            world.run_for(31);
            remove(&mut world, 0, 1).unwrap();
        } else {
            world.back_up(1);
            world.leave(1, TIMEOUT);
            world.run_for(11);
            world.roll_back(FaultModel::OneRollback, 1);
        }
        world.partition(1, 1);
        world.start(1);
        world.run_for(11);
        assert!(leases_at_once(&mut world, 1));
        world.partition(0, 1);
        world.run_for(20);
        assert_eq!(world.ipam(1).quarantined().count(), 1);
        assert!(leases_at_once(&mut world, 1));
        assert_eq!(world.ipam(1).quarantined().count(), 1, "the new lease is from a new block");
        world.converge();
        world.check_liveness();
        world.assert_invariants();
    }
}

#[test]
fn a_node_that_drained_and_stopped_is_removed_and_may_return() {
    for (nodes, leaver) in [(2, 0), (2, 1), (3, 0), (5, 2)] {
        let mut world = mesh(nodes, Settings::AVAILABLE);
        let staying = others(&world, &[leaver]);
        world.leave(leaver, TIMEOUT);
        world.run_for(11);
        assert_eq!((world.stats.left, removals(&world, &staying)), (1, 0));
        world.power_off(leaver);
        world.run_for(6);
        assert_eq!(removals(&world, &staying), 1);
        let joiner = world.join();
        world.run_for(5);
        assert!(leases_at_once(&mut world, joiner));
        world.converge();
        assert!(leases_at_once(&mut world, leaver));
        world.assert_invariants();
    }
}

#[test]
fn dead_nodes_are_removed_only_if_configured() {
    for (nodes, reboots) in [(3, false), (3, true), (5, true), (7, false), (7, true)] {
        for settings in [AUTOSCALING, Settings::AVAILABLE] {
            let mut world = mesh(nodes, settings);
            let lost: Vec<usize> = [0].into_iter().chain(witnesses(&world, 0)).take(nodes / 2).collect();
            lost.iter().for_each(|node| world.destroy(*node));
            let alive = if reboots { power_cut(&mut world, &lost) } else { others(&world, &lost) };
            world.run_for(59);
            assert_eq!(removals(&world, &alive), 0);
            world.run_for(90);
            assert_eq!(owned(&world, &alive) == RANGE_SIZE, settings.remove_dead_after.is_some(), "{nodes}, {reboots}");
        }
    }
}

#[test]
fn a_side_without_a_majority_removes_no_node() {
    for (nodes, reboots) in (2..=7).flat_map(|nodes| [(nodes, false), (nodes, true)]) {
        let mut world = mesh(nodes, AUTOSCALING);
        let side = witnesses(&world, 0)[..nodes / 2].to_vec();
        side.iter().for_each(|node| world.partition(*node, 1));
        if reboots {
            power_cut(&mut world, &[]);
        }
        world.run_for(120);
        assert_eq!(removals(&world, &side), 0);
        assert_eq!(removals(&world, &others(&world, &side)) > 0, nodes % 2 == 1);
        let is_suspended = |world: &World, node: usize| world.ipam(node).status().reason.contains("automatic removal");
        assert!(side.iter().all(|node| is_suspended(&world, *node)), "{nodes}, {reboots}");
        world.converge();
        world.run_for(2);
        assert!((0..nodes).all(|node| !is_suspended(&world, node)), "{nodes}, {reboots}");
        assert!(others(&world, &side).iter().all(|node| !world.nodes[*node].may_be_removed));
        world.assert_invariants();
    }
}

/// Strict nodes send and answer the same messages as the first release.
#[test]
fn strict_peers_count_towards_a_majority() {
    let mut world = mesh(5, Settings::STRICT);
    witnesses(&world, 0).into_iter().take(2).for_each(|node| world.destroy(node));
    world.settings = Settings::AVAILABLE;
    world.power_off(0);
    world.start(0);
    world.run_for(13);
    assert!(world.ipam(0).is_proven());
}

/// The first entries to arrive are those of an unreachable owner.
#[test]
fn a_newcomer_requests_a_block_as_soon_as_it_knows_a_donor() {
    let mut world = mesh(3, Settings::AVAILABLE);
    let entries = world.nodes[2].own.parts.clone().into_iter().collect();
    world.partition(2, 1);
    let newcomer = world.join();
    let state = std::rc::Rc::clone(&world.nodes[2].own);
    world.nodes[newcomer].replicas.insert(2, state);
    world.update_members(newcomer, true);
    world.input(newcomer, Input::RingEntries { origin: world.id(2), parts: entries });
    // Its first request, sent before it knew the ring, is lost.
    world.loss = 100;
    (0..100).for_each(|_| world.deliver());
    world.loss = 0;
    world.advance(Duration::from_secs(1));
    (0..2).for_each(|_| world.exchange());
    assert!(owned(&world, &[newcomer]) > 0);
}
