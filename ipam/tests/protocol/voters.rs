//! Majorities while nodes join and are removed.

use std::time::Duration;

use meshwork_ipam::{Init, Input, RemovalError};

use crate::availability::{AUTOSCALING, RANGE_SIZE, leases_at_once, mesh, others, owned, power_cut, remove, witnesses};
use crate::mesh::{Settings, World};

fn join(world: &mut World, side: usize) -> usize {
    let node = world.add(Init::Join, world.nodes[0].range, side);
    world.run_for(15);
    node
}

fn split(world: &mut World, far: &[usize]) {
    far.iter().for_each(|node| world.partition(*node, 1));
    world.run_for(11);
}

/// Claims an address in node 0's largest block.
fn claim(world: &mut World, node: usize) {
    let block = world.ipam(0).parts_of(world.id(0)).into_iter().min_by_key(ipnet::Ipv4Net::prefix_len).unwrap();
    world.request_lease(node, "claim", block.hosts().nth(9), Duration::from_secs(5));
    world.run_for(6);
}

fn assert_converges(mut world: World) {
    world.converge();
    world.check_liveness();
    world.assert_invariants();
}

#[test]
fn a_newcomer_gives_half_of_the_nodes_no_majority() {
    for (nodes, reboots) in [(2, false), (4, false), (4, true)] {
        let mut world = mesh(nodes, Settings::AVAILABLE);
        let far = witnesses(&world, 0)[..nodes / 2].to_vec();
        split(&mut world, &far);
        let newcomer = join(&mut world, 0);
        if reboots {
            world.power_cycle(0);
            world.run_for(20);
        }
        claim(&mut world, newcomer);
        world.destroy(0);
        world.run_for(31);
        remove(&mut world, far[0], 0).unwrap();
        assert_converges(world);
    }
}

/// Until the failure detector notices the partition, the far side seems reachable.
#[test]
fn a_newcomer_that_arrives_as_a_partition_begins_is_no_voter() {
    let mut world = mesh(4, Settings::AVAILABLE);
    let far = witnesses(&world, 0)[..2].to_vec();
    world.detection_delay = Duration::from_secs(4);
    far.iter().for_each(|node| world.partition(*node, 1));
    let newcomer = join(&mut world, 0);
    let is_voter = |world: &World| world.nodes[0].voters.contains_key(&world.id(newcomer));
    assert!(!is_voter(&world));
    world.converge();
    assert!(is_voter(&world));
}

/// Of seven nodes, the minority has the witnesses to give blocks to its newcomers.
#[test]
fn newcomers_do_not_let_a_minority_remove_the_majority() {
    for (nodes, reboots) in [2, 3, 6, 7].into_iter().flat_map(|nodes| [(nodes, false), (nodes, true)]) {
        let mut world = mesh(nodes, AUTOSCALING);
        let minority: Vec<usize> = [0].into_iter().chain(witnesses(&world, 0)).take(nodes / 2).collect();
        let rest = others(&world, &minority);
        split(&mut world, &minority);
        for _ in 0..3 {
            join(&mut world, 1);
        }
        if reboots {
            world.power_cycle(1);
        }
        world.run_for(120);
        assert!(rest.iter().all(|node| !world.nodes[*node].may_be_removed), "{nodes} nodes, reboots: {reboots}");
    }
}

/// A majority without the donor admits newcomers. The only node that has the donor's last write then goes away again.
#[test]
fn a_restarted_remover_does_not_count_nodes_that_joined_after_the_peer_died() {
    let mut world = mesh(5, Settings::AVAILABLE);
    let far = witnesses(&world, 0)[..2].to_vec();
    let [_, recipient, visitor] = others(&world, &far)[..] else { unreachable!() };
    split(&mut world, &far);
    claim(&mut world, recipient);
    world.destroy(0);
    world.partition(visitor, 1);
    for _ in 0..2 {
        join(&mut world, 1);
    }
    world.partition(visitor, 0);
    world.power_cycle(1);
    world.run_for(31);
    assert_eq!(remove(&mut world, far[0], 0), Err(RemovalError::Unfinished(world.id(0))));
    assert_converges(world);
}

#[test]
fn a_restarted_remover_counts_nodes_that_were_removed_after_the_peer_died() {
    let mut world = mesh(5, Settings::AVAILABLE);
    let far = witnesses(&world, 0)[..2].to_vec();
    let [_, recipient, lost] = others(&world, &far)[..] else { unreachable!() };
    split(&mut world, &far);
    claim(&mut world, recipient);
    world.partition(recipient, 1);
    world.run_for(1);
    [0, lost].into_iter().for_each(|node| world.destroy(node));
    world.run_for(31);
    remove(&mut world, far[0], lost).unwrap();
    world.partition(recipient, 0);
    world.power_cycle(1);
    far.iter().for_each(|node| world.input(*node, Input::Trust));
    world.run_for(31);
    assert_eq!(remove(&mut world, far[0], 0), Err(RemovalError::Unfinished(world.id(0))));
}

#[test]
fn newcomers_become_voters_and_outlive_the_first_nodes() {
    let mut world = mesh(1, AUTOSCALING);
    let newcomers = [(); 4].map(|()| join(&mut world, 0));
    [0, newcomers[0]].into_iter().for_each(|node| world.destroy(node));
    let alive = power_cut(&mut world, &[0, newcomers[0]]);
    world.run_for(120);
    assert_eq!(owned(&world, &alive), RANGE_SIZE);
}

#[test]
fn a_newcomer_removes_peers_that_it_never_met() {
    let mut world = mesh(5, Settings::AVAILABLE);
    let lost = [0, others(&world, &witnesses(&world, 0))[1]];
    lost.into_iter().for_each(|node| world.destroy(node));
    let newcomer = join(&mut world, 0);
    world.run_for(20);
    assert!(lost.into_iter().all(|peer| remove(&mut world, newcomer, peer).unwrap() > 0));
}

/// After the reboot, gossip shows the newcomer nothing of the majority.
#[test]
fn a_newcomer_to_a_rebooted_minority_reclaims_nothing() {
    let mut world = mesh(7, Settings::AVAILABLE);
    let far = witnesses(&world, 0);
    split(&mut world, &far);
    let recipient = others(&world, &far)[1];
    claim(&mut world, recipient);
    world.destroy(0);
    world.power_cycle(1);
    far.iter().for_each(|node| world.input(*node, Input::Trust));
    let newcomer = join(&mut world, 1);
    world.run_for(20);
    // The first attempt makes the peer known to the newcomer.
    assert!(remove(&mut world, far[0], 0).is_err());
    assert!(remove(&mut world, newcomer, 0).is_err());
    assert_converges(world);
}

#[test]
fn the_survivor_of_two_serves_newcomers_after_trust_and_removal() {
    let mut world = mesh(2, Settings::AVAILABLE);
    world.destroy(0);
    power_cut(&mut world, &[0]);
    let newcomer = join(&mut world, 0);
    world.input(1, Input::Trust);
    world.run_for(20);
    remove(&mut world, 1, 0).unwrap();
    assert!(leases_at_once(&mut world, newcomer));
    assert_eq!(owned(&world, &[1, newcomer]), RANGE_SIZE);
}

/// Only the remover publishes a removal. It then dies with two of its witnesses, and the other nodes reboot.
#[test]
fn a_removed_peer_is_not_awaited_after_gossip_forgets_its_removal() {
    let mut world = mesh(8, Settings::AVAILABLE);
    world.destroy(7);
    world.run_for(31);
    remove(&mut world, 0, 7).unwrap();
    let lost: Vec<usize> = witnesses(&world, 0).into_iter().take(2).chain([0]).collect();
    lost.iter().for_each(|node| world.destroy(*node));
    let alive = power_cut(&mut world, &[&lost[..], &[7]].concat());
    world.run_for(31);
    for peer in lost {
        let outcome = remove(&mut world, alive[0], peer);
        assert!(matches!(outcome, Ok(_) | Err(RemovalError::Unfinished(_))), "{outcome:?}");
    }
    world.run_for(30);
    assert_eq!(owned(&world, &alive), RANGE_SIZE);
}
