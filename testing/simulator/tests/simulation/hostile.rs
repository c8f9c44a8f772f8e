//! Malicious members can only slow themselves down and lie about themselves.

use std::time::Duration;

use meshwork_gossip::MemberState;
use meshwork_simulator::World;
use meshwork_simulator::content::Notes;
use meshwork_simulator::graph::Graph;
use meshwork_simulator::hostile::{ATTACKS, Attack};
use meshwork_simulator::world::Wiring;

const SECOND: Duration = Duration::from_secs(1);

/// A mesh whose last two nodes are hostile.
fn with_attackers(seed: u64, wiring: Wiring, count: usize, misdeeds: &[Attack]) -> World {
    let mut mesh = World::asleep(seed, wiring, count);
    (count - 2..count).for_each(|node| mesh.corrupt(node, misdeeds));
    (0..count).for_each(|node| mesh.restart(node));
    mesh
}

fn hold(mesh: &World) {
    for node in mesh.honest() {
        assert_eq!(mesh.keeps_its_own(node).and(mesh.bears(node)), Ok(()));
    }
}

/// Checks that updates propagate between honest nodes and that they always see each other as alive.
fn assert_progress(mesh: &mut World, what: &str) {
    let agreed = mesh.run_until(30 * SECOND, |mesh| mesh.agrees().is_ok());
    assert!(agreed.is_some(), "{what}: {:?}", mesh.agrees());
    for round in 0..10 {
        mesh.put(round % 3, 1, &round.to_string());
        for _ in 0..30 {
            mesh.run(SECOND / 10);
            hold(mesh);
            let honest = mesh.honest();
            let alive = |near: usize| honest.iter().all(|&far| near == far || mesh.sees(near, far, MemberState::Alive));
            assert!(honest.iter().all(|&near| alive(near)), "{what}, round {round}");
        }
    }
    let agreed = mesh.run_until(15 * SECOND, |mesh| mesh.agrees().is_ok());
    assert!(agreed.is_some(), "{what}: {:?}", mesh.agrees());
}

#[test]
fn a_full_mesh_withstands_each_attack() {
    for attack in ATTACKS {
        assert_progress(&mut with_attackers(1, Wiring::Fixed(Graph::full(6)), 6, &[attack]), &format!("{attack:?}"));
    }
}

#[test]
fn a_sparse_mesh_withstands_each_attack() {
    for attack in ATTACKS {
        assert_progress(&mut with_attackers(2, Wiring::from_first(18), 18, &[attack]), &format!("{attack:?}"));
    }
}

#[test]
fn a_mesh_withstands_all_attacks_combined() {
    assert_progress(&mut with_attackers(3, Wiring::from_first(10), 10, &ATTACKS), "all");
}

#[test]
fn forged_state_is_never_accepted() {
    let mut mesh = with_attackers(4, Wiring::Fixed(Graph::full(5)), 5, &[Attack::Alter, Attack::Forge, Attack::Replay]);
    mesh.put(0, 1, "true");
    mesh.run(60 * SECOND);
    for node in [1, 2] {
        let notes: Vec<(u32, String)> = mesh.gossip(node).entries_of::<Notes>(mesh.id(0)).collect();
        assert_eq!(notes, [(1, "true".to_owned())]);
    }
    let refused: u64 = (0..3).map(|node| mesh.gossip(node).counters().forged).sum();
    assert!(refused > 100, "{refused}");
}

#[test]
fn sybil_members_are_never_alive() {
    let mut mesh = with_attackers(5, Wiring::from_first(6), 6, &[Attack::Invent]);
    mesh.run(60 * SECOND);
    for node in mesh.honest() {
        let burden = mesh.gossip(node).burden();
        assert!(burden.held > 50, "{burden:?}");
        assert_eq!(mesh.gossip(node).members().filter(|member| member.state == MemberState::Alive).count(), 5);
    }
    hold(&mesh);
}
