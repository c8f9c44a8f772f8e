//! Session lifecycle tests between two simulated nodes.

use std::time::Duration;

use proptest::prelude::*;

use crate::config::{Desired, PathState, TunnelPeer};
use crate::crypto::macs::{INITIATION_LEN, RESPONSE_LEN};
use crate::header::{Header, PacketType};
use crate::proto::handshake::filter::HandshakeFilter;
use crate::proto::tests::two_nodes::*;
use crate::proto::*;

fn duplicates(delivered: &[u64]) -> usize {
    let mut seen = delivered.to_vec();
    seen.sort_unstable();
    seen.dedup();
    delivered.len() - seen.len()
}

#[test]
fn the_first_packet_opens_a_session_within_one_round_trip() {
    let mut pair = Pair::introduced(1, Faults::default());
    assert!(!pair.send(0));
    pair.run_ms(11);
    assert_eq!(pair.state(0), PathState::Established);
    assert!(pair.shared(1).path.load().is_none(), "the responder waits for proof");
    pair.run_ms(5);
    assert_eq!(pair.state(1), PathState::Established);
    assert!(pair.send(0) && pair.send(1));
    pair.run_ms(10);
    assert_eq!([pair.nodes[0].delivered.len(), pair.nodes[1].delivered.len()], [1, 1]);
    assert_eq!([pair.log[0].len(), pair.log[1].len()], [INITIATION_LEN, RESPONSE_LEN]);
    const { assert!(RESPONSE_LEN <= INITIATION_LEN, "an answer never amplifies") };
    assert_eq!(pair.nodes[0].machine.paths(pair.now)[0].cipher, Some("AES-256-GCM"));
}

#[test]
fn simultaneous_open_yields_one_session() {
    let mut pair = Pair::introduced(2, Faults::default());
    pair.send(0);
    pair.send(1);
    // Stop before the key exchange causes a rekey.
    pair.run_ms(18);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
    let current = |node: &Node| node.machine.peers.values().next()?.current.clone();
    let [one, other] = [0, 1].map(|node| current(&pair.nodes[node]).unwrap());
    let datagram = one.seal_to_vec(PacketType::Data, &[]).unwrap();
    assert_eq!(Header::read(&datagram).unwrap().index, other.local_index);
    pair.exchange_traffic(3);
    assert_eq!([pair.nodes[0].delivered.len(), pair.nodes[1].delivered.len()], [30, 30]);
}

#[test]
fn retries_that_cross_yield_a_session_at_once() {
    let mut pair = Pair::introduced(2, Faults::default());
    for node in 0..2 {
        pair.nodes[node].machine.peers.values_mut().for_each(|peer| peer.failures = 2);
        pair.send(node);
    }
    pair.run_ms(100);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
}

#[test]
fn another_secret_gets_no_answer() {
    let mut pair = Pair::with_secrets(3, Faults::default(), [secrets(&[7]), secrets(&[8])]);
    pair.introduce(0, false);
    pair.introduce(1, false);
    pair.exchange_traffic(2);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Handshaking; 2]);
    assert!(pair.nodes.iter().all(|node| node.drops.keys().eq(["bad_secret"].iter())), "nothing but refusals");
    assert!(pair.log.iter().all(|datagram| datagram.len() == INITIATION_LEN));
}

/// Applies each set of secrets to both nodes in turn, under traffic.
fn rotate(pair: &mut Pair, steps: &[&[u8]]) {
    for step in steps {
        for node in 0..2 {
            pair.nodes[node].machine.set_secrets(&secrets(step), pair.now);
            pair.collect(node);
            pair.exchange_traffic(1);
        }
    }
}

#[test]
fn secrets_rotate_without_losing_a_packet() {
    let mut pair = Pair::introduced(4, Faults::default());
    pair.establish();
    rotate(&mut pair, &[&[7, 9][..], &[9, 7]]);
    pair.exchange_traffic(140);
    pair.run_ms(100);
    assert_eq!(pair.delivered(), pair.next_payload, "rekeyed under the new secret meanwhile");
    for node in 0..2 {
        pair.nodes[node].machine.set_secrets(&secrets(&[9]), pair.now);
        pair.collect(node);
    }
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
    pair.exchange_traffic(140);
    pair.run_ms(100);
    assert_eq!(pair.delivered(), pair.next_payload, "withdrawing the old secret loses nothing");
}

#[test]
fn fast_rotation_loses_nothing() {
    let mut pair = Pair::introduced(4, Faults { jitter_ms: 20, ..Faults::default() });
    pair.establish();
    rotate(&mut pair, &[&[7, 9][..], &[9, 7], &[9]]);
    pair.exchange_traffic(3);
    pair.run_ms(100);
    assert_eq!(pair.delivered(), pair.next_payload, "packets in flight are still decrypted");
}

#[test]
fn a_session_under_a_withdrawn_secret_closes() {
    let mut pair = Pair::introduced(5, Faults::default());
    pair.establish();
    pair.nodes[1].machine.set_secrets(&secrets(&[9]), pair.now);
    pair.collect(1);
    assert!(pair.shared(1).path.load().is_none(), "nothing is sent on it any more");
    pair.run_ms(1001);
    pair.exchange_traffic(1);
    assert!(pair.nodes[1].delivered.is_empty());
    assert!(pair.nodes[1].drops.contains_key("unknown_session"));
}

#[test]
fn periodic_rekey_loses_nothing() {
    let mut pair = Pair::introduced(6, Faults { jitter_ms: 20, ..Faults::default() });
    pair.establish();
    let first = pair.shared(0).path.load_full().unwrap().session.local_index;
    pair.exchange_traffic(400);
    pair.run_ms(100);
    assert_eq!(pair.delivered(), pair.next_payload);
    let path = pair.shared(0).path.load_full().unwrap();
    assert_ne!(path.session.local_index, first);
    assert!(pair.now.saturating_duration_since(path.session.created) < Duration::from_secs(140));
    assert!(pair.nodes.iter().all(|node| node.machine.sessions.size() <= 4), "old sessions end");
}

#[test]
fn rekeys_before_counter_is_exhausted() {
    let mut pair = Pair::introduced(7, Faults::default());
    pair.establish();
    let session = pair.shared(0).path.load_full().unwrap().session.clone();
    session.reserve(crate::session::REKEY_PACKETS).unwrap();
    pair.exchange_traffic(3);
    pair.run_ms(100);
    assert_ne!(pair.shared(0).path.load_full().unwrap().session.local_index, session.local_index);
    assert_eq!(pair.delivered(), pair.next_payload);
    assert!(session.reserve(1 << 28).is_none(), "the key is exhausted");
}

#[test]
fn reconnects_to_restarted_peer() {
    let mut pair = Pair::introduced(8, Faults::default());
    pair.establish();
    pair.exchange_traffic(2);
    pair.restart(1);
    // Announce the restart, as gossip would.
    pair.introduce(0, false);
    pair.run_ms(50);
    assert_eq!(pair.state(0), PathState::Established);
    pair.exchange_traffic(1);
    assert!(pair.nodes[1].delivered.len() >= 9, "{:?}", pair.nodes[1].delivered);
    // An unannounced restart also works, because the initiation has a newer incarnation.
    pair.restart(1);
    pair.send(1);
    pair.run_ms(50);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
}

#[test]
fn detects_dead_peer_and_recovers() {
    let mut pair = Pair::introduced(9, Faults::default());
    pair.establish();
    pair.exchange_traffic(3);
    pair.faults.loss = 100;
    pair.exchange_traffic(3);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Handshaking; 2]);
    assert!(pair.nodes[0].machine.paths(pair.now)[0].loss.unwrap() > 0.0);
    pair.faults.loss = 0;
    pair.exchange_traffic(3);
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
}

/// The peer still sends on the previous session but has lost the current one.
#[test]
fn one_way_session_triggers_handshake() {
    for eager in [false, true] {
        let mut pair = Pair::introduced(19, Faults::default());
        (0..2).for_each(|node| pair.introduce(node, eager));
        pair.establish();
        pair.nodes[0].machine.attempt(pair.peer_id(0), pair.now);
        pair.collect(0);
        pair.run_ms(100);
        let id = pair.peer_id(1);
        let machine = &mut pair.nodes[1].machine;
        let peer_state = machine.peers.get_mut(&id).unwrap();
        let lost = peer_state.current.replace(peer_state.previous.take().unwrap()).unwrap();
        machine.sessions.remove_mut(&lost.local_index);
        machine.reopen(id, pair.now);
        pair.collect(1);

        let heard = pair.nodes[0].delivered.len();
        pair.exchange_traffic(1);
        assert!(pair.nodes[0].delivered.len() > heard && pair.nodes[1].drops["unknown_session"] > 0);
        if eager {
            pair.run(Duration::from_secs(30));
        } else {
            pair.exchange_traffic(8);
        }
        let delivered = pair.nodes[1].delivered.len();
        pair.exchange_traffic(1);
        assert_eq!(pair.nodes[1].delivered.len(), delivered + 10, "eager: {eager}");
    }
}

#[test]
fn follows_roaming_peer_after_probe() {
    let mut pair = Pair::introduced(10, Faults::default());
    pair.establish();
    pair.exchange_traffic(1);
    pair.places[1] = "198.51.100.9:4242".parse().unwrap();
    pair.send(1);
    pair.run_ms(30);
    assert_eq!(pair.nodes[0].machine.paths(pair.now)[0].endpoint, Some(pair.places[1]));
    assert_eq!(pair.state(0), PathState::Established);
}

#[test]
fn spoofed_source_does_not_move_path() {
    let mut pair = Pair::introduced(11, Faults::default());
    pair.establish();
    let session = pair.shared(1).path.load_full().unwrap().session.clone();
    let datagram = session.seal_to_vec(PacketType::Data, &[]).unwrap();
    let (from, to) = ("203.0.113.66:1".parse().unwrap(), pair.places[0]);
    pair.launch(from, to, datagram);
    pair.run_ms(3000);
    assert_eq!(pair.nodes[0].machine.paths(pair.now)[0].endpoint, Some(address(1)));
}

#[test]
fn spoofed_source_does_not_redirect_new_session() {
    let elsewhere: SocketAddr = "203.0.113.66:1".parse().unwrap();
    // Spoof the source of the initiator's confirmation, then that of the response.
    for (forger, forged) in [(0, PacketType::Data), (1, PacketType::Response)] {
        let mut pair = Pair::introduced(18, Faults::default());
        pair.send(0);
        for _ in 0..30 {
            for flight in &mut pair.flights {
                if flight.from == address(forger) && Header::read(&flight.datagram).unwrap().kind == forged {
                    flight.from = elsewhere;
                }
            }
            pair.run_ms(1);
        }
        assert_eq!(pair.state(1 - forger), PathState::Established);
        let path = pair.shared(1 - forger).path.load_full().unwrap();
        assert_eq!(path.endpoint.address, address(forger));
    }
}

#[test]
fn copied_key_does_not_hijack_handshakes() {
    let mut pair = Pair::introduced(19, Faults::default());
    let honest = pair.nodes[1].machine.peers.values().next().unwrap().peer.clone();
    for thief in [PeerId([0; 16]), PeerId([0xff; 16])] {
        let stolen = TunnelPeer { id: thief, ..honest.clone() };
        let desired = |peer| Desired { local: vec![], peers: vec![honest.clone(), peer] };
        let other_key = TunnelPeer { noise_key: [9; 32], ..stolen.clone() };
        pair.nodes[1].machine.configure(desired(stolen), pair.now);
        pair.nodes[1].machine.configure(desired(other_key), pair.now);
    }
    pair.send(0);
    pair.run_ms(50);
    assert_eq!(
        [pair.state(0), pair.nodes[1].machine.peers[&pair.peer_id(1)].status(pair.now, pair.now).state],
        [PathState::Established, PathState::Established]
    );
}

#[test]
fn replayed_initiation_has_no_effect() {
    let mut pair = Pair::introduced(12, Faults::default());
    pair.establish();
    let recorded = pair.log[0].clone();
    let index = pair.shared(1).path.load_full().unwrap().session.local_index;
    let from = "203.0.113.66:1".parse().unwrap();
    pair.run_ms(2000);
    pair.launch(from, address(1), recorded.clone());
    pair.run_ms(20);
    assert_eq!(pair.nodes[1].drops.get("replay"), Some(&1));
    // The state machine rejects a replay even after it leaves the filter's cache.
    pair.nodes[1].filter = HandshakeFilter::new([0; 32]);
    pair.launch(from, address(1), recorded.clone());
    pair.run_ms(20);
    assert_eq!(pair.nodes[1].drops.get("stale"), Some(&1));
    // After a restart, the replay names an old incarnation.
    pair.restart(1);
    pair.launch(from, address(1), recorded);
    pair.run_ms(20);
    assert_eq!(pair.nodes[1].drops.get("stale"), Some(&1));
    assert!(!pair.nodes[1].machine.sessions.contains_key(&index));
}

#[test]
fn counts_replays_and_forgeries_separately() {
    let mut pair = Pair::introduced(13, Faults::default());
    pair.establish();
    pair.send(0);
    let good = pair.log.last().cloned().unwrap();
    pair.run_ms(10);
    let mut forged = good.clone();
    let last = forged.len() - 1;
    forged[15] = forged[15].wrapping_add(9);
    forged[last] ^= 1;
    let mut flag = good.clone();
    flag[2] ^= 1;
    flag[15] = flag[15].wrapping_add(8);
    for datagram in [good, forged, flag, vec![4; 3]] {
        pair.launch(address(0), address(1), datagram);
    }
    pair.run_ms(20);
    let drops = &pair.nodes[1].drops;
    assert_eq!((drops["replay"], drops["forged"], drops["malformed"]), (1, 2, 1));
}

#[test]
fn idle_session_is_silent_and_expires() {
    let mut pair = Pair::introduced(14, Faults::default());
    assert_eq!(pair.nodes[0].machine.deadline(), None);
    pair.establish();
    pair.run(Duration::from_secs(30));
    let before = pair.log.len();
    pair.run(Duration::from_secs(120));
    assert_eq!(pair.log.len(), before, "no idle traffic");
    pair.run(Duration::from_secs(60));
    assert_eq!([pair.state(0), pair.state(1)], [PathState::Idle; 2]);
    assert!(pair.nodes.iter().all(|node| node.machine.sessions.is_empty() && node.machine.deadline().is_none()));
}

#[test]
fn a_peer_whose_handshake_failed_is_not_reported_as_idle() {
    let mut pair = Pair::introduced(14, Faults { loss: 100, ..Faults::default() });
    let idle = |pair: &Pair| pair.nodes[0].machine.idle_peers().count();
    assert_eq!(idle(&pair), 1);
    pair.send(0);
    pair.run(Duration::from_secs(60));
    assert_eq!((pair.state(0), idle(&pair)), (PathState::Idle, 0));
    pair.faults.loss = 0;
    pair.establish();
    pair.run(Duration::from_secs(210));
    assert_eq!(idle(&pair), 1, "the session expired for lack of traffic");
}

#[test]
fn eager_peer_connects_and_detects_outage() {
    let mut pair = Pair::new(15, Faults::default());
    pair.introduce(1, false);
    pair.introduce(0, true);
    pair.run_ms(50);
    assert_eq!(pair.state(0), PathState::Established);
    pair.run(Duration::from_secs(300));
    assert_eq!(pair.state(0), PathState::Established);
    assert!(pair.log.len() < 100, "{} datagrams in five idle minutes", pair.log.len());
    pair.faults.loss = 100;
    pair.run(Duration::from_secs(20));
    assert_eq!(pair.state(0), PathState::Handshaking);
    pair.faults.loss = 0;
    pair.run(Duration::from_secs(10));
    assert_eq!(pair.state(0), PathState::Established);
}

#[test]
fn keepalive_tolerates_loss() {
    let mut pair = Pair::new(20, Faults { loss: 20, ..Faults::default() });
    pair.introduce(1, true);
    pair.introduce(0, true);
    pair.run(Duration::from_secs(5));
    for _ in 0..600 {
        pair.run(Duration::from_secs(1));
        assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
    }
}

#[test]
fn a_removed_peer_loses_its_sessions() {
    let mut pair = Pair::introduced(16, Faults::default());
    pair.establish();
    let shared = pair.shared(1);
    pair.nodes[1].machine.configure(Desired::default(), pair.now);
    pair.collect(1);
    assert!(shared.path.load().is_none() && pair.nodes[1].machine.sessions.is_empty());
    pair.send(0);
    pair.run_ms(10);
    assert!(pair.nodes[1].delivered.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn survives_faulty_channel_without_duplicates(
        seed in any::<u64>(), loss in 0_u64..40, doubling in 0_u64..50, jitter_ms in 0_u64..200,
    ) {
        let mut pair = Pair::introduced(seed >> 1, Faults { loss, doubling, jitter_ms });
        pair.exchange_traffic(150);
        pair.faults = Faults::default();
        pair.exchange_traffic(6);
        prop_assert_eq!([pair.state(0), pair.state(1)], [PathState::Established; 2]);
        let delivered: Vec<u64> = pair.nodes.iter().flat_map(|node| node.delivered.clone()).collect();
        prop_assert_eq!(duplicates(&delivered), 0);
        prop_assert!(delivered.len() as u64 * 100 >= pair.next_payload * (90 - loss), "{} of {}", delivered.len(), pair.next_payload);
        prop_assert!(pair.nodes.iter().all(|node| node.machine.sessions.size() <= 4));
    }

    #[test]
    fn arbitrary_datagrams_do_not_panic(mut datagrams in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..20)) {
        let mut pair = Pair::introduced(1, Faults::default());
        pair.establish();
        for (number, datagram) in datagrams.iter_mut().enumerate() {
            // Give half of them a valid prefix to reach deeper code.
            if number % 2 == 0 && datagram.len() >= 4 {
                datagram[..4].copy_from_slice(&[1 + number as u8 % 7, 1, 1, 0]);
            }
            let flight = InFlight { at: pair.now, from: address(0), to: address(1), datagram: datagram.clone() };
            pair.arrive(flight);
        }
        prop_assert_eq!(pair.state(1), PathState::Established);
    }
}

#[test]
fn cluster_secret_is_limited_to_its_members() {
    let limited = secrets(&[8]).first().clone();
    let key_id = limited.key_id();
    for (is_member, expected) in [(true, PathState::Established), (false, PathState::Handshaking)] {
        for initiator in [0, 1] {
            let mesh = secrets(&[7]).with_limited(vec![("b".to_owned(), limited.clone())]).unwrap();
            let mut pair = Pair::with_secrets(31, Faults::default(), [mesh, secrets(&[8])]);
            pair.introduce(1, false);
            pair.introduce(0, false);
            let mut peer = pair.nodes[0].machine.peers[&pair.peer_id(0)].peer.clone();
            peer.limited.extend(is_member.then_some(key_id));
            let now = pair.now;
            pair.nodes[0].machine.configure(Desired { local: vec![], peers: vec![peer] }, now);
            pair.send(initiator);
            pair.run_ms(100);
            assert_eq!(pair.state(initiator), expected, "a member: {is_member}, initiator: {initiator}");
        }
    }
}

#[test]
fn idle_peer_that_dies_is_not_reported_as_sending() {
    let mut pair = Pair::introduced(7, Faults::default());
    pair.establish();
    pair.run_ms(30_000);
    // Its last packet is much more recent than its last probe reply.
    pair.shared(0).record_received(pair.nodes[0].machine.milliseconds(pair.now));
    pair.faults.loss = 100;
    pair.send(0);
    pair.run_ms(2100);
    assert_eq!(pair.nodes[0].machine.paths(pair.now)[0].reason, "no packets received for 2 s");
}
