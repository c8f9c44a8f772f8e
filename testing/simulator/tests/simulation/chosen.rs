//! Meshes with neighbour selection, in which each node knows only its configured peers.

use std::time::Duration;

use meshwork_gossip::MemberState;
use meshwork_gossip::limits::{MAX_BOOTSTRAP_LINKS, MAX_CONFIGURED_LINKS, MAX_LINKS};
use meshwork_simulator::World;
use meshwork_simulator::world::Wiring;

const SECOND: Duration = Duration::from_secs(1);

fn degrees(mesh: &World) -> Vec<usize> {
    let mut degrees = vec![0; mesh.count()];
    mesh.links().for_each(|(near, _)| degrees[near] += 1);
    degrees
}

fn agree(mesh: &mut World, limit: Duration) -> Duration {
    let took = mesh.run_until(limit, |mesh| mesh.agrees().is_ok());
    took.unwrap_or_else(|| panic!("{:?} after {limit:?}", mesh.agrees()))
}

/// Waits for the current versions to spread. Links keep changing for a while after a mass join.
fn is_one(mesh: &mut World, limit: Duration) {
    let mut said = mesh.said_by_all();
    assert!(mesh.run_until(limit, |mesh| mesh.is_one(&mut said)).is_some(), "{:?} after {limit:?}", mesh.agrees());
}

#[test]
fn a_small_mesh_becomes_a_full_one() {
    let mut mesh = World::chosen(1, 8);
    agree(&mut mesh, 5 * SECOND);
    mesh.run(5 * SECOND);
    assert_eq!(degrees(&mesh), [7; 8]);
}

#[test]
fn a_mass_join_settles_on_a_bounded_degree() {
    let mut mesh = World::chosen(2, 80);
    is_one(&mut mesh, 5 * SECOND);
    mesh.run(120 * SECOND);
    agree(&mut mesh, 5 * SECOND);
    let degrees = degrees(&mesh);
    assert!(degrees.iter().all(|degree| (6..=MAX_LINKS).contains(degree)) || degrees[0] > MAX_LINKS, "{degrees:?}");
    assert!(
        degrees.iter().all(|degree| *degree <= MAX_LINKS + MAX_CONFIGURED_LINKS + MAX_BOOTSTRAP_LINKS),
        "{degrees:?}"
    );
    assert!(degrees[1..].iter().sum::<usize>() <= 79 * 11, "{degrees:?}");
}

#[test]
fn a_partition_heals() {
    let mut mesh = World::chosen(3, 40);
    agree(&mut mesh, 15 * SECOND);
    mesh.partition(|node| u8::from(node < 20));
    mesh.run(60 * SECOND);
    assert!(mesh.sees(0, 30, MemberState::Dead));
    mesh.heal();
    agree(&mut mesh, 20 * SECOND);
}

#[test]
fn the_mesh_survives_the_loss_of_its_seed() {
    let mut mesh = World::chosen(4, 40);
    agree(&mut mesh, 15 * SECOND);
    mesh.crash(0);
    mesh.run(5 * SECOND);
    assert!((1..40).all(|node| mesh.sees(node, 0, MemberState::Suspect)));
    agree(&mut mesh, 15 * SECOND);
}

#[test]
fn a_node_joins_through_any_live_configured_peer() {
    let mut mesh = World::asleep(5, Wiring::Chosen(vec![vec![], vec![0], vec![0, 1]]), 3);
    [1, 2].into_iter().for_each(|node| mesh.restart(node));
    agree(&mut mesh, 2 * SECOND);
}

#[test]
fn old_members_rejoin_a_restarted_seed_that_is_full() {
    for seed in [7, 14] {
        let mut mesh = World::asleep(seed, Wiring::from_first(30), 30);
        (0..4).for_each(|node| mesh.restart(node));
        agree(&mut mesh, 5 * SECOND);
        mesh.crash(0);
        mesh.run(20 * SECOND);
        (0..30).for_each(|node| mesh.restart(node));
        agree(&mut mesh, 15 * SECOND);
    }
}
