//! Sessions against a scripted peer. The lab tests them against BIRD and FRR.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::open::BgpOpenMessage;

use crate::fuzzing::{config, refresh_request};
use crate::session::{decode, encode};
use crate::{Community, Config, Family, MAX_COMMUNITIES, NextHops, Restart, Routes, Session, SessionError, open};

const OURS: u32 = 4_200_000_001;
const THEIRS: u32 = 64_512;

fn routes(prefixes: &str, is_complete: bool) -> Arc<Routes> {
    Arc::new(Routes { prefixes: prefixes.split_whitespace().map(|text| text.parse().unwrap()).collect(), is_complete })
}

fn drain(session: &mut Session) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| session.poll_transmit()).collect()
}

fn establish(now: Instant, ours: Config, open: &BgpMessage) -> Session {
    let mut session = Session::new(now, ours);
    for byte in [encode(open), encode(&BgpMessage::KeepAlive)].concat() {
        session.receive(now, &[byte]).unwrap();
    }
    assert_eq!(drain(&mut session).len(), 2, "an OPEN and a KEEPALIVE");
    session
}

fn external(now: Instant) -> Session {
    establish(now, config(OURS, THEIRS), &open::message(&config(THEIRS, OURS)))
}

/// The IPv4 changes, and the End-of-RIB markers.
fn changes(session: &mut Session) -> Vec<String> {
    let mut changes = Vec::new();
    for message in drain(session) {
        let BgpMessage::Update(update) = decode(&message).unwrap() else { panic!("not an UPDATE") };
        changes.extend(update.end_of_rib().map(|family| format!("end {family:?}")));
        changes.extend(update.nlri().iter().map(|route| format!("+{}", route.network().address())));
        changes.extend(update.withdraw_routes().iter().map(|route| format!("-{}", route.network().address())));
    }
    changes
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[0xff; 16][..], &(19 + body.len() as u16).to_be_bytes(), &[kind], body].concat()
}

#[test]
fn end_of_rib_waits_for_complete_routes_and_a_split_leaves_no_gap() {
    let mut session = external(Instant::now());
    session.set_routes(routes("10.32.0.0/12", false));
    assert_eq!(changes(&mut session), ["+10.32.0.0/12"]);
    session.set_routes(routes("10.32.0.0/12", true));
    assert_eq!(
        BTreeSet::from_iter(changes(&mut session)),
        ["end Ipv4Unicast", "end Ipv6Unicast"].map(String::from).into()
    );
    session.set_routes(routes("10.0.0.0/8", true));
    session.set_routes(routes("10.32.0.0/13", true));
    assert_eq!(changes(&mut session), ["+10.32.0.0/13", "-10.32.0.0/12"]);
    assert_eq!(session.announced(), 1);
}

#[test]
fn the_graceful_restart_bits_follow_the_kind_of_restart() {
    for (restart, restarted, forwarding) in
        [(Restart::No, 0, 0x80), (Restart::ForwardingPreserved, 0x80, 0x80), (Restart::ForwardingLost, 0x80, 0)]
    {
        let message = encode(&open::message(&Config { restart, ..config(OURS, THEIRS) }));
        let capability: [u8; 12] = [64, 10, restarted, 120, 0, 1, 1, forwarding, 0, 2, 1, forwarding];
        assert!(message.windows(capability.len()).any(|bytes| bytes == capability), "{restart:?}: {message:?}");
    }
}

#[test]
fn repeated_refresh_requests_are_answered_once() {
    let now = Instant::now();
    let mut session = external(now);
    session.set_routes(routes("10.32.0.0/12 fd00::/64", true));
    drain(&mut session);
    session.receive(now, &refresh_request(Family::V4).repeat(1000)).unwrap();
    session.receive(now, &frame(5, &[0x77, 0x77, 0, 1])).unwrap();
    assert_eq!(changes(&mut session), ["+10.32.0.0/12"]);
}

#[test]
fn the_largest_updates_fit_in_a_message() {
    let communities = (0..MAX_COMMUNITIES as u32).map(|number| Community::Large([number; 3])).collect();
    let ours = Config { communities, ..config(OURS, THEIRS) };
    let mut session = establish(Instant::now(), ours, &open::message(&config(THEIRS, OURS)));
    let hosts = (0..1000).map(|number| std::net::IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number)).into());
    session.set_routes(Arc::new(Routes { prefixes: hosts.collect(), is_complete: true }));
    assert!(drain(&mut session).iter().all(|message| message.len() <= 4096 && decode(message).is_ok()));
    assert_eq!(session.announced(), 1000);
}

#[test]
fn a_speaker_without_capabilities_gets_ipv4_with_as_trans_and_an_as4_path() {
    let open = BgpMessage::Open(BgpOpenMessage::new(THEIRS as u16, 90, [192, 0, 2, 2].into(), Vec::new()));
    let mut session = establish(Instant::now(), Config { communities: vec![], ..config(OURS, THEIRS) }, &open);
    assert!(!session.established().unwrap().graceful_restart);
    session.set_routes(routes("10.32.0.0/12 fd00::/64", false));
    let (origin, path, next_hop) = ([0x40, 1, 1, 0], [0x40, 2, 4, 2, 1, 0x5b, 0xa0], [0x40, 3, 4, 192, 0, 2, 1]);
    let wide_path = [0xc0, 17, 6, 2, 1, 0xfa, 0x56, 0xea, 0x01];
    let body = [&[0, 0, 0, 27][..], &origin, &path, &next_hop, &wide_path, &[12, 10, 32]].concat();
    assert_eq!(drain(&mut session), [frame(2, &body)]);
}

#[test]
fn capabilities_that_the_codec_cannot_read_hide_no_others() {
    let (labels, unknown_family) = ([8, 4, 0, 1, 4, 2], [1, 4, 0x77, 0x77, 0, 1]);
    let (restart, ipv6, wide_as) =
        ([64, 6, 0, 120, 0, 1, 0xee, 0], [1, 4, 0, 2, 0, 1], [65, 4, 0xfa, 0x56, 0xea, 0x01]);
    let list = [&labels[..], &unknown_family, &restart, &ipv6, &wide_as].concat();
    // The usual lengths, and those of RFC 9072.
    for lengths in [&[34, 2, 32][..], &[255, 255, 0, 35, 2, 0, 32]] {
        let open = frame(1, &[&[4, 0x5b, 0xa0, 0, 90, 192, 0, 2, 2][..], lengths, &list].concat());
        let mut session = Session::new(Instant::now(), config(THEIRS, OURS));
        session.receive(Instant::now(), &[open, frame(4, &[])].concat()).unwrap();
        let agreed = session.established().unwrap();
        assert!(agreed.families == [Family::V6] && agreed.graceful_restart && agreed.four_octet_as);
    }
}

#[test]
fn ipv4_without_an_ipv4_next_hop_needs_the_peers_support() {
    let ipv6_only = |config: Config| Config { next_hops: NextHops { v4: None, ..config.next_hops }, ..config };
    let families = |peer: Config| {
        let session = establish(Instant::now(), ipv6_only(config(OURS, THEIRS)), &open::message(&peer));
        session.established().unwrap().families.clone()
    };
    assert_eq!(families(config(THEIRS, OURS)), [Family::V6]);
    assert_eq!(families(ipv6_only(config(THEIRS, OURS))), [Family::V4, Family::V6]);
}

#[test]
fn keepalives_are_sent_and_a_silent_peer_is_dropped() {
    let start = Instant::now();
    let (mut session, at) = (external(start), |seconds| start + Duration::from_secs(seconds));
    assert_eq!(session.poll_timeout(), Some(at(10)));
    // Any UPDATE restarts the hold timer, whatever it contains.
    session.receive(at(5), &frame(2, &[0xee; 100])).unwrap();
    [10, 20, 34].into_iter().for_each(|seconds| session.handle_timeout(at(seconds)).unwrap());
    assert_eq!(drain(&mut session), [frame(4, &[])]);
    assert_eq!(session.handle_timeout(at(35)), Err(SessionError::HoldTimerExpired(30)));
    assert_eq!(drain(&mut session), [frame(3, &[4, 0])]);

    let without_timers = open::message(&Config { hold_time_s: 0, ..config(THEIRS, OURS) });
    assert_eq!(establish(start, config(OURS, THEIRS), &without_timers).poll_timeout(), None);
}

#[test]
fn errors_are_explained_and_notified() {
    let cases: [(_, _, Option<[u8; 2]>); _] = [
        (b"HTTP/1.1 400 Bad Request\r\n".to_vec(), "BGP marker", Some([1, 1])),
        (frame(2, &[0; 5000]), "its length", Some([1, 2])),
        (frame(9, &[]), "invalid message", Some([1, 3])),
        (frame(2, &[0; 4]), "not expected", Some([5, 0])),
        (encode(&open::message(&config(64_999, OURS))), "in AS 64999, not 64512", Some([2, 2])),
        (frame(3, b"\x06\x02\x04a\x1b[b"), r#"shutdown (code 6/2) with the message "a\u{1b}[b""#, None),
    ];
    for (input, text, notification) in cases {
        let mut session = Session::new(Instant::now(), config(OURS, THEIRS));
        drain(&mut session);
        let error = session.receive(Instant::now(), &input).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert_eq!(drain(&mut session).pop().map(|message| [message[19], message[20]]), notification, "{error}");
    }
}
