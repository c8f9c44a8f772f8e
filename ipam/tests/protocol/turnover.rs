//! Machines come and go without an operator: permanent ones that are never removed, and ephemeral ones.

use std::collections::VecDeque;
use std::time::Duration;

use meshwork_ipam::{Distrust, Init, StatusState};

use crate::availability::{leases_at_once, owned, power_cut, remove, witnesses};
use crate::mesh::random::seed;
use crate::mesh::{EPHEMERAL_TIMEOUT, Settings, World};

const RANGE_SIZE: u64 = 1 << 20;
const GENERATIONS: usize = 50;

fn mesh(nodes: usize, settings: Settings) -> World {
    let mut world = World::begin(seed(), "10.32.0.0/12", &[Init::Seed], settings, None, false);
    world.expect_lease(0, "node");
    for _ in 1..nodes {
        join(&mut world);
    }
    world
}

fn join(world: &mut World) -> usize {
    let node = world.join();
    settle(world, node)
}

fn join_ephemeral(world: &mut World) -> usize {
    let node = world.add_ephemeral(0);
    settle(world, node)
}

/// Gives a newcomer a lease, and lets space spread.
fn settle(world: &mut World, node: usize) -> usize {
    world.expect_lease(node, "node");
    assert_eq!(world.fault(), None);
    for _ in 0..40 {
        let transfers = world.stats.transfers;
        world.run_for(2);
        if world.stats.transfers == transfers {
            return node;
        }
    }
    panic!("blocks keep moving: {:?}", world.owners(node));
}

#[test]
fn no_node_holds_nearly_all_space_unless_recovery_is_strict() {
    for nodes in [2, 3, 5, 12] {
        let world = mesh(nodes, Settings::AVAILABLE);
        let largest = (0..nodes).map(|node| owned(&world, &[node])).max().unwrap();
        println!("{nodes} nodes: the largest owns {largest} after {} transfers", world.stats.transfers);
        assert!(largest <= RANGE_SIZE * 2 / 3 && world.stats.transfers < 12 + nodes as u64);
    }
    assert!(owned(&mesh(3, Settings::STRICT), &[0]) > RANGE_SIZE * 99 / 100);
}

#[test]
fn space_spreads_when_a_strict_mesh_changes_its_mode() {
    let mut world = mesh(3, Settings::STRICT);
    world.settings = Settings::AVAILABLE;
    world.crash(0);
    world.start(0);
    world.run_for(15);
    assert!(owned(&world, &[0]) <= RANGE_SIZE * 2 / 3);
}

#[test]
fn a_permanent_host_serves_generations_of_workers_that_are_never_removed() {
    let mut world = mesh(1, Settings::AVAILABLE);
    for generation in 0..20 {
        let workers = [(); 3].map(|()| join(&mut world));
        workers.into_iter().for_each(|worker| world.destroy(worker));
        if generation % 3 == 1 {
            world.power_cycle(0);
        }
    }
    println!("the host keeps {}", owned(&world, &[0]));
    assert!(owned(&world, &[0]) > RANGE_SIZE / 64);
}

/// Replaces the host at the chosen place in order of age, and returns the addresses that are left.
fn replace(hosts: usize, generations: usize, choose: impl Fn(usize) -> usize) -> u64 {
    let (mut world, mut alive) = (mesh(hosts, Settings::AVAILABLE), VecDeque::from_iter(0..hosts));
    for generation in 0..generations {
        world.destroy(alive.remove(choose(generation)).unwrap());
        alive.push_back(join(&mut world));
    }
    let left = owned(&world, alive.make_contiguous());
    println!(
        "{hosts} hosts keep {left} addresses after {generations} replacements, {} transfers",
        world.stats.transfers
    );
    left
}

#[test]
fn space_outlasts_a_rolling_replacement_without_removals() {
    for hosts in [3, 5] {
        assert!(replace(hosts, GENERATIONS, |_| 0) > RANGE_SIZE / 64);
    }
}

#[test]
fn space_outlasts_other_orders_of_replacement() {
    assert!(replace(3, GENERATIONS, |_| 2) > RANGE_SIZE / 64);
    assert!(replace(3, 12, |generation| 2 - generation % 3) >= 256);
    assert!(replace(2, 9, |_| 0) >= 256);
}

#[test]
fn the_status_names_the_peers_that_strand_the_range() {
    let mut world = World::begin(seed(), "10.9.0.0/26", &[Init::Seed, Init::Join], Settings::AVAILABLE, None, false);
    world.run_for(15);
    world.destroy(0);
    (0..64).for_each(|pod| world.lease(1, &pod.to_string(), Duration::from_secs(1)));
    let newcomer = world.join();
    world.run_for(40);
    for status in [1, newcomer].map(|node| world.ipam(node).status()) {
        let cause = format!("32 of 64 addresses are stranded on unreachable peers ({})", world.id(0).short());
        assert!(status.state == StatusState::Waiting && status.reason.contains(&cause), "{status:?}");
    }
}

/// Checks that the permanent hosts have everything back, and that no state has piled up.
fn assert_is_tidy(world: &World, hosts: usize) {
    assert_eq!((world.fault(), owned(world, &Vec::from_iter(0..hosts))), (None, RANGE_SIZE));
    for host in 0..hosts {
        let this = &world.nodes[host];
        assert!(
            this.own.parts.len() < 48 && this.voters.len() < hosts,
            "{:?}, {:?}",
            this.own.parts.keys(),
            this.voters
        );
    }
    assert!(world.nodes[hosts..].iter().all(|worker| worker.is_removed));
}

fn wait_for_removals(world: &mut World) {
    world.run_for(EPHEMERAL_TIMEOUT.as_secs() as u32 + 25);
}

#[test]
fn ephemeral_workers_are_replaced_for_fifty_generations() {
    for hosts in [1, 3] {
        let mut world = mesh(hosts, Settings::AVAILABLE);
        let mut workers = VecDeque::from([(); 2].map(|()| join_ephemeral(&mut world)));
        for generation in 0..GENERATIONS {
            let oldest = workers.pop_front().unwrap();
            if generation % 2 == 0 {
                world.release(oldest, "node");
                world.leave(oldest, Duration::from_secs(6));
                world.run_for(2);
            }
            world.destroy(oldest);
            workers.push_back(join_ephemeral(&mut world));
            for node in (0..hosts).chain(workers.iter().copied()) {
                assert!(witnesses(&world, node).iter().all(|witness| *witness < hosts));
            }
        }
        workers.into_iter().for_each(|worker| world.destroy(worker));
        wait_for_removals(&mut world);
        assert_is_tidy(&world, hosts);
    }
}

#[test]
fn ephemeral_workers_scale_to_zero_and_back() {
    for (settings, hosts) in [(Settings::AVAILABLE, 1), (Settings::AVAILABLE, 2), (Settings::STRICT, 1)] {
        let mut world = mesh(hosts, settings);
        for reboots in [false, true, false] {
            let workers = [(); 5].map(|()| join_ephemeral(&mut world));
            workers.into_iter().for_each(|worker| world.destroy(worker));
            if reboots {
                power_cut(&mut world, &workers);
            }
            world.run_for(EPHEMERAL_TIMEOUT.as_secs() as u32 - 1);
            assert!(
                workers
                    .iter()
                    .all(|worker| !world.nodes[*worker].disk.parts.is_empty() && !world.nodes[*worker].is_removed)
            );
            world.run_for(45);
            assert_eq!(owned(&world, &Vec::from_iter(0..hosts)), RANGE_SIZE, "{settings:?}, {hosts}, {reboots}");
        }
    }
}

#[test]
fn a_removed_worker_keeps_the_block_that_it_received_out_of_the_removers_reach() {
    let mut world = mesh(3, Settings::AVAILABLE);
    let worker = join_ephemeral(&mut world);
    [0, worker].into_iter().for_each(|node| world.partition(node, 1));
    wait_for_removals(&mut world);
    let address =
        world.ipam(0).parts_of(world.id(0)).into_iter().min_by_key(ipnet::Ipv4Net::prefix_len).unwrap().hosts().nth(9);
    world.request_lease(worker, "late", address, Duration::from_secs(5));
    world.run_for(5);
    world.converge();
    let quarantined = Vec::from_iter(world.ipam(worker).quarantined().map(|lease| lease.name.sandbox.as_str()));
    assert_eq!((quarantined, world.ipam(worker).leases().count()), (vec!["node"], 2));
    assert_eq!((world.fault(), owned(&world, &[0, 1, 2, worker])), (None, RANGE_SIZE));
}

#[test]
fn only_a_majority_of_permanent_hosts_removes_ephemeral_workers() {
    let mut world = mesh(3, Settings::AVAILABLE);
    let [near, far @ ..] = [(); 4].map(|()| join_ephemeral(&mut world));
    far.into_iter().chain([0]).for_each(|node| world.partition(node, 1));
    wait_for_removals(&mut world);
    assert!(far.iter().all(|worker| world.nodes[*worker].may_be_removed) && !world.nodes[near].may_be_removed);
    assert!(world.ipam(0).status().reason.contains("automatic removal") && leases_at_once(&mut world, far[0]));
}

#[test]
fn revoked_peers_whose_remover_was_revoked_too_do_not_hold_up_a_newcomers_removal() {
    let mut world = mesh(5, Settings::AVAILABLE);
    let remove = |world: &mut World, node, peer| {
        world.run_for(35);
        world.remove(node, peer, false, Duration::from_secs(30));
        world.run_for(35);
    };
    for peer in [4, 3] {
        world.destroy(peer);
        remove(&mut world, 2, peer);
    }
    world.destroy(2);
    let distrust = Distrust::new([2, 3, 4].map(|node| world.id(node)).into(), [], 3);
    let newcomer = world.join();
    for node in [0, 1, newcomer] {
        world.nodes[node].ipam.as_mut().unwrap().set_distrust(distrust.clone());
    }
    world.update_all_members();
    settle(&mut world, newcomer);
    assert!(owned(&world, &[0, 1, newcomer]) < RANGE_SIZE);
    remove(&mut world, newcomer, 2);
    assert_eq!((owned(&world, &[0, 1, newcomer]), world.fault()), (RANGE_SIZE, None));
}

/// Three of four hosts are lost one by one, and none is removed. Returns the first replacement, which has met nodes 0 and 1 only.
fn lose_three_of_four(revokes: bool) -> (World, usize) {
    let mut world = mesh(4, Settings::AVAILABLE);
    world.run_for(15);
    [3, 2].into_iter().for_each(|node| world.destroy(node));
    power_cut(&mut world, &[2, 3]);
    let newcomer = world.join();
    let distrust = Distrust::new(revokes.then(|| world.id(2)).into_iter().collect(), [], 1);
    for node in [0, 1, newcomer] {
        world.nodes[node].ipam.as_mut().unwrap().set_distrust(distrust.clone());
    }
    world.update_all_members();
    world.run_for(40);
    settle(&mut world, newcomer);
    world.run_for(400);
    world.destroy(1);
    join(&mut world);
    world.run_for(40);
    (world, newcomer)
}

#[test]
fn a_revoked_voter_does_not_keep_the_others_from_admitting_a_replacement() {
    let (mut world, newcomer) = lose_three_of_four(true);
    let outcome = remove(&mut world, newcomer, 1);
    assert!(matches!(outcome, Ok(1..)), "{outcome:?}");
    assert_eq!(world.fault(), None);
}

#[test]
fn a_newcomers_removal_names_the_node_whose_dead_voters_must_be_removed_first() {
    let (mut world, newcomer) = lose_three_of_four(false);
    let error = remove(&mut world, newcomer, 1).unwrap_err().to_string();
    assert!(error.contains(&format!("the peers that {} lists as dead", world.id(0).short())), "{error}");
    // Nothing distinguishes one voter of four from the smaller side of a partition.
    for peer in [3, 2, 1] {
        world.remove(0, peer, true, Duration::from_secs(10));
        world.run_for(11);
    }
    world.run_for(40);
    assert_eq!((owned(&world, &[0, newcomer, newcomer + 1]), world.fault()), (RANGE_SIZE, None));
}

#[test]
fn a_drained_peer_is_removed_although_restarts_made_gossip_forget_the_drain() {
    let mut world = mesh(3, Settings::AVAILABLE);
    world.run_for(15);
    world.partition(2, 1);
    world.run_for(10);
    world.release(0, "node");
    world.leave(0, Duration::from_secs(40));
    world.run_for(40);
    assert_eq!(world.stats.left, 1);
    world.destroy(0);
    world.partition(2, 0);
    power_cut(&mut world, &[0]);
    world.run_for(70);
    assert!(world.nodes[1].disk.removals.get(&world.id(0)).is_some_and(|removal| removal.settled));
    assert_eq!((owned(&world, &[1, 2]), world.fault()), (RANGE_SIZE, None));
}

#[test]
fn a_removal_that_a_power_cut_interrupts_at_any_point_is_completed() {
    let mut interrupted = 0;
    for deliveries in 0..40 {
        let mut world = mesh(3, Settings::AVAILABLE);
        world.destroy(0);
        world.run_for(35);
        world.remove(1, 0, false, Duration::from_secs(10));
        (0..deliveries).for_each(|_| world.deliver());
        let Some(removal) = world.nodes[1].disk.removals.get(&world.id(0)) else { continue };
        interrupted += usize::from(!removal.settled);
        power_cut(&mut world, &[0]);
        world.run_for(70);
        assert_eq!((owned(&world, &[1, 2]), world.fault()), (RANGE_SIZE, None), "after {deliveries} messages");
    }
    assert!(interrupted > 1);
}

#[test]
fn the_blocks_that_a_revoked_peer_reclaimed_return_once_their_former_owner_is_removed_again() {
    let mut world = mesh(4, Settings::AVAILABLE);
    world.destroy(0);
    world.run_for(35);
    remove(&mut world, 1, 0).unwrap();
    world.destroy(1);
    let distrust = Distrust::new([world.id(1)].into(), [], 1);
    for node in [2, 3] {
        world.nodes[node].ipam.as_mut().unwrap().set_distrust(distrust.clone());
    }
    world.update_all_members();
    world.run_for(35);
    for peer in [1, 0] {
        assert!(owned(&world, &[2, 3]) < RANGE_SIZE);
        remove(&mut world, 2, peer).unwrap();
        world.run_for(35);
    }
    assert_eq!((owned(&world, &[2, 3]), world.fault()), (RANGE_SIZE, None));
}
