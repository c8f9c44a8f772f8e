//! Draining nodes that have pods or are witnesses.

use std::time::Duration;

use meshwork_ipam::Input;

use crate::lossless::LosslessMesh;

const SECOND: Duration = Duration::from_secs(1);
/// The smallest block of a /12.
const MAX_PREFIX_LEN: u8 = 26;

#[test]
fn a_pods_block_is_transferred_after_the_pod_stops() {
    let mut mesh = LosslessMesh::new("10.32.0.0/12", 3);
    assert!((0..3).all(|node| mesh.lease(node, "node").is_ok()));
    mesh.lease(2, "pod").unwrap();
    mesh.input(2, Input::Leave { token: 99, deadline: mesh.now + 3600 * SECOND });
    (0..60).for_each(|_| mesh.advance(SECOND));
    let smallest = (0..3).filter_map(|node| mesh.smallest_published(node)).max_by_key(|part| part.prefix_len());
    assert!(smallest.unwrap().prefix_len() <= MAX_PREFIX_LEN, "below the minimum size: {smallest:?}");
    assert_eq!(mesh.owned(2), 1 << (32 - MAX_PREFIX_LEN), "the pod's block stays");

    mesh.release(2, "pod");
    mesh.release(2, "node");
    (0..60).for_each(|_| mesh.advance(SECOND));
    assert_eq!(mesh.owned(2), 0);
    assert_eq!(mesh.owned(0) + mesh.owned(1), 1 << 20, "nothing is lost");
}

#[test]
fn a_drained_node_is_replaced_as_a_witness() {
    let mut mesh = LosslessMesh::new("10.32.0.0/12", 5);
    assert!((0..5).all(|node| mesh.lease(node, "node").is_ok()));
    mesh.gossip();
    let leaving = [mesh.id(3), mesh.id(4)];
    let dependants = |mesh: &LosslessMesh| {
        (0..3).filter(|node| mesh.witnesses(*node).iter().any(|peer| leaving.contains(peer))).count()
    };
    assert!(dependants(&mesh) > 0, "the leaving nodes must be witnesses");
    for node in [3, 4] {
        mesh.release(node, "node");
        mesh.left = None;
        mesh.input(node, Input::Leave { token: 99, deadline: mesh.now + 30 * SECOND });
        (0..10).for_each(|_| mesh.advance(SECOND));
        assert_eq!(mesh.left, Some(Ok(())));
    }
    assert_eq!(dependants(&mesh), 0);
    assert!((0..3).all(|node| mesh.witnesses(node).len() == 2), "the remaining nodes witness each other");
}

#[test]
fn a_draining_witness_stays_if_no_other_is_alive() {
    let mut mesh = LosslessMesh::new("10.32.0.0/12", 3);
    assert!((0..3).all(|node| mesh.lease(node, "node").is_ok()));
    mesh.lease(2, "pod").unwrap();
    mesh.dead = Some(1);
    mesh.gossip();
    mesh.input(2, Input::Leave { token: 99, deadline: mesh.now + 60 * SECOND });
    (0..15).for_each(|_| mesh.advance(SECOND));
    ["pod", "node"].iter().for_each(|sandbox| mesh.release(2, sandbox));
    (0..30).for_each(|_| mesh.advance(SECOND));
    assert_eq!((mesh.left.clone(), mesh.owned(2)), (Some(Ok(())), 0));
    assert!(mesh.witnesses(0).contains(&mesh.id(2)), "a dead witness cannot commit the transfers");
}

#[test]
fn nodes_that_drain_together_do_not_pass_blocks_to_each_other() {
    for leaving in [&[3, 4][..], &[2, 3, 4], &[1, 2, 3, 4]] {
        let mut mesh = LosslessMesh::new("10.32.0.0/12", 5);
        assert!((0..5).all(|node| mesh.lease(node, "node").is_ok()));
        mesh.gossip();
        let deadline = mesh.now + 60 * SECOND;
        mesh.input_together(leaving, || Input::Leave { token: 99, deadline });
        (0..30).for_each(|_| mesh.advance(SECOND));
        assert!(leaving.iter().all(|node| mesh.owned(*node) == 0), "{leaving:?}");
        assert_eq!((0..5).map(|node| mesh.owned(node)).sum::<u64>(), 1 << 20, "nothing is lost");
    }
}
