//! Failure detection while links are being reselected and pruned.

use std::collections::BTreeSet;
use std::time::Duration;

use meshwork_gossip::MemberState;
use meshwork_simulator::World;

const SECOND: Duration = Duration::from_secs(1);

/// Time limit for all nodes to detect a failure.
const KNOWN: Duration = Duration::from_secs(8);

/// Returns a newly converged mesh that is still pruning links.
fn crowd(seed: u64, count: usize) -> World {
    let mut mesh = World::chosen(seed, count);
    mesh.remembers = false;
    let mut said = mesh.said_by_all();
    let one = mesh.run_until(15 * SECOND, |mesh| mesh.is_one(&mut said));
    assert!(one.is_some(), "{:?}", mesh.agrees());
    mesh
}

fn sees_alive(mesh: &World, of: usize) -> Vec<usize> {
    let others = mesh.living().into_iter().filter(|&node| node != of);
    others.filter(|&node| mesh.sees(node, of, MemberState::Alive)).collect()
}

fn assert_detected(mesh: &mut World, lost: &[usize], what: &str) {
    assert!(lost.iter().all(|&of| !sees_alive(mesh, of).is_empty()), "{what}: the nodes were not alive to begin with");
    lost.iter().for_each(|&of| mesh.crash(of));
    let missed = mesh.run_until(KNOWN, |mesh| lost.iter().all(|&of| sees_alive(mesh, of).is_empty()));
    let deceived: Vec<(usize, Vec<usize>)> = lost.iter().map(|&of| (of, sees_alive(mesh, of))).collect();
    assert!(missed.is_some(), "{what}: crashed nodes are still seen as alive after {KNOWN:?}: {deceived:?}");
    assert!(
        mesh.living()
            .iter()
            .all(|&node| mesh.living().iter().all(|&of| of == node || mesh.sees(node, of, MemberState::Alive))),
        "{what}: a live node is considered unreachable"
    );
}

/// Runs until a link is pruned. Returns the node that closed it and its peer.
fn next_pruned_link(mesh: &mut World) -> (usize, usize) {
    let mut before: BTreeSet<(usize, usize)> = mesh.links().collect();
    for _ in 0..12_000 {
        mesh.run(SECOND / 100);
        let now: BTreeSet<(usize, usize)> = mesh.links().collect();
        if let Some(gone) = before.difference(&now).find(|(near, far)| now.contains(&(*far, *near))) {
            return *gone;
        }
        before = now;
    }
    panic!("no link was pruned in two minutes");
}

#[test]
fn a_crash_after_pruning_is_detected_in_time() {
    let mut mesh = crowd(1, 50);
    for round in 0..8 {
        let (near, far) = next_pruned_link(&mut mesh);
        let lost = if round % 2 == 0 { far } else { near };
        assert_detected(&mut mesh, &[lost], &format!("round {round}: {near} pruned {far}, then {lost} crashed"));
        mesh.restart(lost);
        let whole = mesh.run_until(15 * SECOND, |mesh| mesh.agrees().is_ok());
        assert!(whole.is_some(), "round {round}: {:?}", mesh.agrees());
    }
}

#[test]
fn crashes_during_reselection_are_detected_in_time() {
    let mut mesh = crowd(2, 80);
    for round in 0..4 {
        next_pruned_link(&mut mesh);
        let mut lost = mesh.living();
        while lost.len() > 8 {
            let place = mesh.random.index(lost.len());
            lost.swap_remove(place);
        }
        assert_detected(&mut mesh, &lost, &format!("round {round}"));
    }
    assert_eq!(mesh.living().len(), 80 - 4 * 8);
    let whole = mesh.run_until(15 * SECOND, |mesh| mesh.agrees().is_ok());
    assert!(whole.is_some(), "{:?}", mesh.agrees());
}
