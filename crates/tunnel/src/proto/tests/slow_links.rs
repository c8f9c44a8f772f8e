//! Tests of paths with round trips of seconds, from distance or from a queue.

use std::time::Duration;

use crate::config::PathState;
use crate::proto::tests::mesh::*;

const SECOND: Duration = Duration::from_secs(1);

/// Gives all links of `node` this round-trip time.
fn slow_down(mesh: &mut Mesh, node: usize, rtt_ms: u64) {
    for other in (0..mesh.nodes.len()).filter(|other| *other != node) {
        mesh.links.entry((node.min(other), node.max(other))).or_default().delay_ms += rtt_ms / 2;
    }
}

/// Runs `step` this often, and checks that the paths between 0 and 1 stay up and unchanged.
#[track_caller]
fn assert_steady(mesh: &mut Mesh, case: &str, steps: u32, mut step: impl FnMut(&mut Mesh, u32)) {
    let route = |mesh: &Mesh| [mesh.path(0, 1), mesh.path(1, 0)].map(|path| (path.state, path.via, path.endpoint));
    let before = route(mesh);
    assert!(before.iter().all(|(state, ..)| *state == PathState::Established), "{case}: {:#?}", mesh.path(0, 1));
    for number in 0..steps {
        step(mesh, number);
        let reasons = [mesh.path(0, 1).reason, mesh.path(1, 0).reason];
        assert_eq!(route(mesh), before, "{case}, step {number}: {reasons:?}");
    }
}

fn exchange(mesh: &mut Mesh) {
    mesh.exchange_traffic(0, 1, SECOND / 5);
}

#[test]
fn a_slow_direct_path_stays_up_through_idleness_traffic_and_rekeys() {
    for rtt_ms in [600, 1000, 2200, 2500, 4000] {
        let mut mesh = Mesh::new(rtt_ms, &[Some(Nat::PortRestricted), None, None]);
        slow_down(&mut mesh, 0, rtt_ms);
        mesh.introduce(true);
        mesh.run(SECOND * 60);
        assert!(mesh.is_direct(0, 1), "{rtt_ms} ms: {:#?}", mesh.path(0, 1));
        let session = mesh.session(0, 1).local_index;
        assert_steady(&mut mesh, &format!("{rtt_ms} ms, idle"), 1000, |mesh, _| mesh.run(SECOND / 5));
        assert_steady(&mut mesh, &format!("{rtt_ms} ms, busy"), 1000, |mesh, _| exchange(mesh));
        let path = mesh.path(0, 1);
        assert_ne!(mesh.session(0, 1).local_index, session);
        assert_eq!((path.room, path.loss), (Some(1400), Some(0.0)), "{rtt_ms} ms");
        assert!(path.rtt.is_some_and(|rtt| rtt.abs_diff(Duration::from_millis(rtt_ms)) < SECOND / 20), "{path:?}");
    }
}

#[test]
fn slow_sites_connect_through_a_relay() {
    for rtts_ms in [[2500, 0], [0, 4000], [1000, 1000], [2500, 2500]] {
        let mut mesh = Mesh::new(1, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None]);
        (0..2).for_each(|node| slow_down(&mut mesh, node, rtts_ms[node]));
        mesh.introduce(true);
        assert!(mesh.time_to_connect(0, 1, SECOND * 60).is_some(), "{rtts_ms:?}: {:#?}", mesh.path(0, 1));
        mesh.exchange_traffic(0, 1, SECOND * 30);
        assert_steady(&mut mesh, &format!("{rtts_ms:?}"), 1000, |mesh, _| exchange(mesh));
    }
}

#[test]
fn a_filling_and_draining_uplink_queue_changes_no_path() {
    for (longest_ms, fill_steps, loss) in [(1000, 1, 0), (4000, 10, 0), (4000, 20, 0), (4000, 100, 0), (2000, 10, 20)] {
        let mut mesh = Mesh::new(longest_ms, &[None; 4]);
        mesh.introduce(true);
        mesh.exchange_traffic(0, 1, SECOND * 5);
        assert_steady(&mut mesh, &format!("{longest_ms} ms in {fill_steps} steps"), 1000, |mesh, step| {
            // The queue is empty for 20 s in every 100 s, and drops packets only while it is full.
            let filled = if step % 500 < 400 { (step % 500 + 1).min(fill_steps) } else { 0 };
            mesh.queues.insert(0, Duration::from_millis(longest_ms) * filled / fill_steps);
            let loss = if filled == fill_steps && step % 500 < 380 { loss } else { 0 };
            mesh.links.extend((1..4).map(|other| ((0, other), Link { loss, ..Link::default() })));
            exchange(mesh);
        });
    }
}

#[test]
fn a_queue_that_fills_between_keepalives_is_no_outage() {
    let mut mesh = Mesh::new(2, &[None; 3]);
    mesh.introduce(true);
    mesh.run(SECOND * 20);
    assert_steady(&mut mesh, "idle", 1000, |mesh, step| {
        mesh.queues.insert(0, SECOND * 4 * (step / 200 % 2));
        mesh.run(SECOND / 5);
    });
}

#[test]
fn a_slow_path_still_fails_over_and_is_reported_when_none_is_left() {
    let mut mesh = Mesh::new(3, &[None; 3]);
    slow_down(&mut mesh, 0, 2000);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 60);
    assert!(mesh.is_direct(0, 1));
    mesh.cut(0, 1);
    let gap = mesh.exchange_traffic(0, 1, SECOND * 30);
    assert!(gap < SECOND * 12 && mesh.path(0, 1).via == [mesh.id(2)], "{gap:?}: {:#?}", mesh.path(0, 1));
    mesh.cut(0, 2);
    mesh.exchange_traffic(0, 1, SECOND * 8);
    assert_eq!(mesh.path(0, 1).state, PathState::Handshaking);
}

#[test]
fn a_queue_on_one_path_only_is_avoided() {
    let mut mesh = Mesh::new(4, &[None; 3]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 5);
    mesh.links.insert((0, 1), Link { delay_ms: 500, loss: 10, ..Link::default() });
    mesh.exchange_traffic(0, 1, SECOND * 20);
    assert_eq!(mesh.path(0, 1).via, [mesh.id(2)]);
}
