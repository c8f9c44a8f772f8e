//! Tests of NAT traversal, relays and failover.

use std::time::Duration;

use crate::proto::tests::mesh::*;

const SECOND: Duration = Duration::from_secs(1);
const KINDS: [Option<Nat>; 5] =
    [None, Some(Nat::FullCone), Some(Nat::Restricted), Some(Nat::PortRestricted), Some(Nat::Symmetric)];

/// Whether hole punching can work (Ford et al., 2005). It cannot between an unpredictable port and a port-based filter.
fn can_be_direct(one: Option<Nat>, other: Option<Nat>) -> bool {
    let strict = |nat| matches!(nat, Some(Nat::PortRestricted | Nat::Symmetric));
    let symmetric = |nat| nat == Some(Nat::Symmetric);
    !(symmetric(one) && strict(other) || strict(one) && symmetric(other))
}

#[test]
fn all_nat_types_connect_directly_where_possible() {
    for one in KINDS {
        for other in KINDS {
            let mut mesh = Mesh::new(1, &[one, other, None]);
            mesh.introduce(true);
            let first = mesh.time_to_connect(0, 1, SECOND * 5).unwrap_or_else(|| panic!("{one:?} {other:?}"));
            assert!(first <= Duration::from_millis(300), "{one:?} {other:?}: first packet after {first:?}");
            mesh.exchange_traffic(0, 1, SECOND * 3);
            assert_eq!(mesh.is_direct(0, 1), can_be_direct(one, other), "{one:?} {other:?}: {:?}", mesh.path(0, 1));
            let gap = mesh.exchange_traffic(0, 1, SECOND * 70);
            assert!(gap <= Duration::from_millis(30), "{one:?} {other:?}: {gap:?} without a packet");
        }
    }
}

#[test]
fn relays_around_one_way_and_two_way_blocks() {
    for both in [true, false] {
        let mut mesh = Mesh::new(2, &[None; 4]);
        mesh.introduce(true);
        mesh.exchange_traffic(0, 1, SECOND);
        assert!(mesh.is_direct(0, 1));
        mesh.cut.insert((0, 1));
        if both {
            mesh.cut(0, 1);
        }
        let gap = mesh.exchange_traffic(0, 1, SECOND * 10);
        assert!(gap <= Duration::from_millis(1200), "{gap:?}");
        assert!(!mesh.is_direct(0, 1));
        mesh.cut.clear();
        let session = mesh.session(0, 1).local_index;
        let gap = mesh.exchange_traffic(0, 1, SECOND * 62);
        assert!(mesh.is_direct(0, 1) && gap <= Duration::from_millis(30), "{:?} {gap:?}", mesh.path(0, 1));
        assert_eq!(mesh.session(0, 1).local_index, session, "a path change keeps the session");
    }
}

#[test]
fn relay_failover_keeps_session() {
    let mut mesh = Mesh::new(3, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None, None]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 3);
    let via = mesh.path(0, 1).via;
    let dead = (2..4).find(|node| via == [mesh.id(*node)]).unwrap();
    let session = mesh.session(0, 1).local_index;
    (0..4).for_each(|other| mesh.cut(dead, other));
    let gap = mesh.exchange_traffic(0, 1, SECOND * 5);
    assert!(gap <= Duration::from_millis(1200), "{gap:?}");
    assert_eq!(mesh.path(0, 1).via, [mesh.id(5 - dead)]);
    assert_eq!(mesh.session(0, 1).local_index, session);
}

#[test]
fn multi_hop_circuit_fails_over() {
    // 0 1 2 3 4 in a line, and 5 beside 2.
    let mut mesh = Mesh::new(4, &[None; 6]);
    let linked = [(0, 1), (1, 2), (2, 3), (3, 4), (1, 5), (3, 5)];
    for one in 0..6 {
        (one + 1..6).filter(|other| !linked.contains(&(one, *other))).for_each(|other| mesh.cut(one, other));
    }
    mesh.introduce(true);
    let first = mesh.time_to_connect(0, 4, SECOND * 5).expect("a path");
    assert!(first <= SECOND, "{first:?}");
    mesh.exchange_traffic(0, 4, SECOND * 5);
    let via = mesh.path(0, 4).via;
    assert_eq!(via.len(), 3);
    for (from, to) in [(0, 4), (4, 0)] {
        let peer = mesh.id(to);
        let machine = &mut mesh.nodes[from].machine;
        let label = machine.peers[&peer].endpoint.and_then(|endpoint| endpoint.label).unwrap();
        assert!(machine.table().labels[&label].supports_fanout, "fan-out is enabled at {from}");
    }
    let dead = if via[1] == mesh.id(2) { 2 } else { 5 };
    (0..6).for_each(|other| mesh.cut(dead, other));
    let gap = mesh.exchange_traffic(0, 4, SECOND * 5);
    assert!(gap <= Duration::from_millis(1500), "{gap:?}");
    assert_eq!(mesh.path(0, 4).via[1], mesh.id(7 - dead));
}

#[test]
fn recovers_from_lost_nat_mapping() {
    for other in [None, Some(Nat::PortRestricted)] {
        let mut mesh = Mesh::new(5, &[Some(Nat::PortRestricted), other, None]);
        mesh.introduce(true);
        mesh.exchange_traffic(0, 1, SECOND * 5);
        assert!(mesh.is_direct(0, 1));
        mesh.forget_mappings(0);
        let gap = mesh.exchange_traffic(0, 1, SECOND * 5);
        assert!(gap <= Duration::from_millis(1200), "{other:?}: {gap:?}");
        mesh.exchange_traffic(0, 1, SECOND * 65);
        assert!(mesh.is_direct(0, 1), "{other:?}: {:?}", mesh.path(0, 1));
    }
}

#[test]
fn leaves_lossy_path_and_returns_after_recovery() {
    let mut mesh = Mesh::new(6, &[None; 3]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 3);
    mesh.links.insert((0, 1), Link { loss: 10, ..Link::default() });
    mesh.exchange_traffic(0, 1, SECOND * 6);
    let path = mesh.path(0, 1);
    let path_changes = mesh.nodes[0].machine.take_path_changes();
    assert_eq!(path.via, [mesh.id(2)], "{path_changes:#?}");
    assert!(path.reason.contains("loses"), "{}", path.reason);
    let moves = |mesh: &mut Mesh| {
        let mut moves = 0;
        for _ in 0..100 {
            let before = mesh.path(0, 1).via;
            mesh.exchange_traffic(0, 1, SECOND);
            moves += u32::from(mesh.path(0, 1).via != before);
        }
        moves
    };
    assert_eq!(moves(&mut mesh), 0, "it stays");
    mesh.links.clear();
    assert_eq!(moves(&mut mesh), 1);
    assert!(mesh.is_direct(0, 1));
}

#[test]
fn keeps_slightly_slower_direct_path() {
    let mut mesh = Mesh::new(7, &[None; 3]);
    mesh.links.insert((0, 1), Link { delay_ms: 12, ..Link::default() });
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 100);
    assert!(mesh.is_direct(0, 1), "{:?}", mesh.path(0, 1));
}

#[test]
fn discovers_path_mtu() {
    for (carries, expected) in [(1500, Some(1400)), (1372, Some(1340)), (1252, Some(1220))] {
        let mut mesh = Mesh::new(8, &[None; 2]);
        mesh.links.insert((0, 1), Link { carries, ..Link::default() });
        mesh.introduce(true);
        mesh.exchange_traffic(0, 1, SECOND * 10);
        let mtu = mesh.path(0, 1).room.zip(expected).expect("found");
        assert!(mtu.0 <= mtu.1 && mtu.0 + 16 >= mtu.1, "{mtu:?}");
    }
}

#[test]
fn idle_nat_keepalives_are_cheap() {
    let mut mesh = Mesh::new(9, &[Some(Nat::PortRestricted), Some(Nat::Symmetric), None]);
    mesh.introduce(true);
    mesh.run(SECOND * 120);
    let before = mesh.sent;
    mesh.run(SECOND * 300);
    let each = (mesh.sent - before) as f64 / 3.0 / 300.0;
    assert!(each < 1.0, "{each} datagrams a second and node");
    assert!(mesh.time_to_connect(0, 1, SECOND).is_some_and(|took| took <= Duration::from_millis(50)));
}

#[test]
fn labels_are_bound_to_sources_and_expire() {
    let mut mesh = Mesh::new(10, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND);
    let labels = mesh.nodes[2].machine.table().labels;
    assert!(!labels.is_empty() && labels.values().all(|entry| entry.onward.is_some()));
    let origins: std::collections::BTreeSet<_> = labels.values().map(|entry| entry.from.ip()).collect();
    assert_eq!(origins.len(), 2, "one address per NAT");
    mesh.cut(0, 1);
    (0..2).for_each(|node| mesh.cut(node, 2));
    mesh.run(SECOND * 61);
    assert!(mesh.nodes[2].machine.table().labels.is_empty(), "circuits expire without a refresh");
}

#[test]
fn mesh_reconnects_after_partition_and_restart() {
    let pairs = || (0..6).flat_map(|one| (one + 1..6).map(move |other| (one, other)));
    for seed in 0..40_u32 {
        let mut mesh = Mesh::new(seed.into(), &[None; 6]);
        let link = |(one, other)| Link {
            delay_ms: (u64::from(seed) * 7 + one as u64 * 3 + other as u64) % 9,
            ..Link::default()
        };
        mesh.links.extend(pairs().map(|pair| (pair, link(pair))));
        mesh.introduce(true);
        mesh.run(SECOND * 3);
        (0..3).for_each(|away| (0..6).for_each(|other| mesh.cut(away, other)));
        mesh.run(SECOND * (1 + seed % 20));
        mesh.cut.clear();
        (0..3).for_each(|away| mesh.restart(away));
        mesh.run(SECOND * (seed % 4));
        for (one, other) in pairs() {
            let heard = mesh.time_to_connect(one, other, SECOND * 3);
            assert!(heard.is_some(), "seed {seed}: {one} and {other}: {:#?}", mesh.path(one, other));
        }
    }
}

/// The idle relay's path was last probed while it was broken.
#[test]
fn fails_over_to_recovered_relay() {
    let mut mesh = Mesh::new(11, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None, None]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 5);
    for (broken, left) in [(2, 3), (3, 2), (2, 3)] {
        mesh.cut.clear();
        mesh.cut(0, broken);
        mesh.exchange_traffic(0, 1, SECOND * 20);
        assert_eq!(mesh.path(0, 1).via, [mesh.id(left)]);
    }
    mesh.cut.clear();
    mesh.cut(0, 3);
    let gap = mesh.exchange_traffic(0, 1, SECOND * 5);
    assert!(gap <= Duration::from_millis(1500), "{gap:?}");
}

#[test]
fn reason_reports_disabled_relay() {
    let mut mesh = Mesh::new(12, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None]);
    let limit = std::mem::take(&mut mesh.nodes[2].machine.config.relaying.limit);
    mesh.introduce(true);
    assert_eq!(mesh.time_to_connect(0, 1, SECOND * 5), None);
    let reason = mesh.path(0, 1).reason;
    assert!(reason.ends_with("and a relay has relaying disabled"), "{reason}");
    mesh.nodes[2].machine.config.relaying.limit = limit;
    assert!(mesh.time_to_connect(0, 1, SECOND * 30).is_some(), "{:?}", mesh.path(0, 1));
}

#[test]
fn removing_a_peer_removes_the_labels_that_go_through_it() {
    let mut mesh = Mesh::new(3, &[Some(Nat::Symmetric), Some(Nat::Symmetric), None]);
    mesh.introduce(true);
    mesh.exchange_traffic(0, 1, SECOND * 3);
    for (node, removed) in [(0, 2), (1, 2), (2, 0)] {
        let (removed, machine) = (mesh.id(removed), &mut mesh.nodes[node].machine);
        assert!(!machine.table().labels.is_empty());
        machine.update_peers(Vec::new(), &[removed], mesh.now);
        assert!(machine.table().labels.is_empty(), "node {node}");
    }
}
