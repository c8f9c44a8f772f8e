//! The address ring over simulated gossip.

use std::time::Duration;

use meshwork_simulator::World;
use meshwork_simulator::random::sized;
use meshwork_simulator::world::Wiring;

const SECOND: Duration = Duration::from_secs(1);

fn sharing(count: usize) -> World {
    let mut mesh = World::asleep(1, Wiring::from_first(count), count);
    mesh.share_addresses(24);
    (0..count).for_each(|node| mesh.restart(node));
    mesh.run(10 * SECOND);
    mesh
}

#[test]
fn every_node_leases_from_its_own_blocks() {
    let mut mesh = sharing(5);
    for (node, pod) in (0..5).flat_map(|node| (0..4).map(move |pod| (node, pod))) {
        mesh.lease(node, pod, 5 * SECOND);
    }
    let agreed = mesh.run_until(60 * SECOND, |mesh| mesh.granted() >= 20 && mesh.agrees_on_space().is_ok());
    assert!(agreed.is_some(), "{} granted, {:?}", mesh.granted(), mesh.agrees_on_space());
}

#[test]
fn a_partitioned_mesh_leases_without_duplicates() {
    let mut mesh = sharing(4);
    (0..4).for_each(|node| mesh.lease(node, 0, 5 * SECOND));
    mesh.run(20 * SECOND);
    mesh.partition(|node| u8::from(node < 2));
    for (node, pod) in (0..4).flat_map(|node| (1..4).map(move |pod| (node, pod))) {
        mesh.lease(node, pod, 5 * SECOND);
    }
    mesh.run(40 * SECOND);
    mesh.heal();
    assert_eq!((mesh.granted(), mesh.shares_soundly()), (16, Ok(())));
    let agreed = mesh.run_until(60 * SECOND, |mesh| mesh.agrees().is_ok() && mesh.agrees_on_space().is_ok());
    assert!(agreed.is_some(), "{:?}", mesh.agrees_on_space());
}

/// Measures protocol time only. `meshlab join` includes CPU contention.
#[test]
fn a_new_node_in_a_crowded_range_gets_a_lease_within_a_second() {
    let (last, prefix) = sized((25, 23), (100, 21));
    let count = last + 1;
    let mut mesh = World::asleep(1, Wiring::from_first(count), count);
    mesh.remembers = false;
    mesh.conditions.latency = Duration::from_millis(10);
    mesh.share_addresses(prefix);
    (0..last).for_each(|node| mesh.restart(node));
    mesh.run(20 * SECOND);
    for pod in 0..5 {
        (0..last).for_each(|node| mesh.lease(node, pod, 30 * SECOND));
        mesh.run(2 * SECOND);
    }
    let granted = mesh.granted();
    assert_eq!(granted as usize, 5 * last);
    mesh.restart(last);
    mesh.lease(last, 0, 30 * SECOND);
    let took = mesh.run_until(SECOND, |mesh| mesh.granted() > granted);
    assert!(took.is_some_and(|took| took < SECOND), "{took:?}");
}

/// Positive control: the reference model must report a duplicate lease.
#[test]
fn the_model_detects_duplicates_after_a_donor_rollback() {
    let mut mesh = sharing(2);
    (0..20).for_each(|pod| mesh.lease(1, pod, 5 * SECOND));
    mesh.run(10 * SECOND);
    assert!(mesh.granted() >= 20);
    mesh.partition(|node| u8::from(node == 0));
    mesh.crash(0);
    mesh.roll_back(0);
    mesh.restart(0);
    mesh.run(20 * SECOND);
    for pod in 0..200 {
        mesh.lease(0, pod, 5 * SECOND);
        mesh.run(SECOND / 10);
    }
    mesh.run(10 * SECOND);
    assert!(mesh.shares_soundly().is_err());
}

/// Frames and signature checks per existing node that one join adds to an idle mesh.
fn work_per_join(members: usize) -> [u64; 2] {
    let mut mesh = World::asleep(1, Wiring::from_first(members + 1), members + 1);
    mesh.remembers = false;
    mesh.share_addresses(16);
    (0..members).for_each(|node| mesh.restart(node));
    mesh.run(150 * SECOND);
    let totals = |mesh: &World| {
        (0..members).map(|node| mesh.gossip(node)).fold([0, 0], |[frames, checks], gossip| {
            [frames + gossip.counters().frames_received, checks + gossip.signature_checks()]
        })
    };
    let start = totals(&mesh);
    mesh.run(10 * SECOND);
    let idle = totals(&mesh);
    mesh.restart(members);
    mesh.lease(members, 0, 10 * SECOND);
    mesh.run(10 * SECOND);
    assert_eq!(mesh.granted(), 1);
    let joined = totals(&mesh);
    [0, 1].map(|kind| (joined[kind] - idle[kind] - (idle[kind] - start[kind])) / members as u64)
}

#[test]
fn a_nodes_work_per_join_does_not_grow_with_the_mesh() {
    let [small, large] = [30, sized(60, 90)].map(|members| {
        let [frames, checks] = work_per_join(members);
        println!("{members} nodes: {frames} frames, {checks} signature checks");
        assert!((1..=200).contains(&frames) && (1..=40).contains(&checks));
        [frames, checks]
    });
    assert!(small.into_iter().zip(large).all(|(small, large)| 2 * large <= 3 * small), "{small:?}, {large:?}");
}
