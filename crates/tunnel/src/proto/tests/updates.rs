//! Tests of incremental configuration.

use crate::config::{Desired, PathState, TunnelPeer};
use crate::proto::tests::two_nodes::*;
use crate::proto::*;

fn peer(number: u8) -> TunnelPeer {
    TunnelPeer {
        id: PeerId([number; 16]),
        noise_key: [number; 32],
        prefers_aes: true,
        incarnation: Incarnation(1),
        endpoints: Vec::new(),
        prefixes: vec![IpAddr::from([10, 0, 0, number]).into()],
        eager: false,
        limited: Vec::new(),
    }
}

#[test]
fn changes_reuse_the_route_buffers_and_unchanged_peers_publish_nothing() {
    let now = Instant::now();
    let mut machine = Node::new(0, 1, secrets(&[7]), now).machine;
    let mut table = machine.table();
    let mut buffers = Vec::new();
    for number in 0..200 {
        machine.update_peers(vec![peer(number)], &[], now);
        table = machine.take_table().unwrap();
        buffers.push(Arc::as_ptr(&table.routes));
    }
    assert!(buffers.windows(3).all(|three| three[0] == three[2]));
    let owner = |table: &Table, number| table.routes.owner([10, 0, 0, number].into()).map(|peer| peer.id);
    assert!((0..200).all(|number| owner(&table, number) == Some(peer(number).id)));

    machine.configure(Desired { local: Vec::new(), peers: (0..200).map(peer).collect() }, now);
    assert!(machine.take_table().is_none());
    machine.update_peers(Vec::new(), &[peer(7).id], now);
    let table = machine.take_table().unwrap();
    assert_eq!((owner(&table, 7), owner(&table, 8)), (None, Some(peer(8).id)));
}

#[test]
fn a_peer_that_copies_a_public_key_does_not_lock_out_its_owner() {
    let mut pair = Pair::new(1, Faults::default());
    let holder = TunnelPeer { noise_key: pair.nodes[0].identity.noise_public(), ..peer(9) };
    let (removed, claimant) = (holder.id, TunnelPeer { id: pair.peer_id(1), ..holder.clone() });
    pair.nodes[1].machine.update_peers(vec![holder, claimant], &[], pair.now);
    pair.introduce(0, true);
    pair.run_ms(100);
    assert_eq!(pair.state(0), PathState::Established);
    pair.nodes[1].machine.update_peers(Vec::new(), &[removed], pair.now);
    pair.run_ms(1000);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
}

#[test]
fn active_paths_omit_exactly_the_idle_peers() {
    let mut pair = Pair::new(1, Faults::default());
    pair.introduce(0, true);
    pair.nodes[0].machine.update_peers((10..20).map(peer).collect(), &[], pair.now);
    for state in [PathState::Handshaking, PathState::Established] {
        let active = pair.nodes[0].machine.active_paths(pair.now);
        assert_eq!(active.iter().map(|path| path.state).collect::<Vec<_>>(), [state]);
        pair.introduce(1, false);
        pair.run_ms(1000);
    }
}
