//! Entry points for the fuzz harness.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::iana::RouteRefreshSubcode;
use netgauze_bgp_pkt::route_refresh::BgpRouteRefreshMessage;

use crate::session::encode;
use crate::{Asn, Community, Config, Family, NextHops, Restart, Routes, Session, open};

/// One end of an external session.
pub(crate) fn config(local_as: u32, peer_as: u32) -> Config {
    let asn = |number| Asn::new(number).expect("not reserved");
    let (v4, v6) = (Ipv4Addr::new(192, 0, 2, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
    Config {
        local_as: asn(local_as),
        peer_as: asn(peer_as),
        router_id: v4,
        hold_time_s: 30,
        restart_time_s: Some(120),
        restart: Restart::ForwardingPreserved,
        next_hops: NextHops { v4: Some(v4), v6: Some(v6), link_local: None },
        communities: vec![Community::Standard(7), Community::Large([1, 2, 3])],
    }
}

pub(crate) fn refresh_request(family: Family) -> Vec<u8> {
    let request = BgpRouteRefreshMessage::new(open::address_type(family), RouteRefreshSubcode::NormalRequest);
    encode(&BgpMessage::RouteRefresh(request))
}

fn session(local_as: u32, peer_as: u32, now: Instant) -> Session {
    let mut session = Session::new(now, config(local_as, peer_as));
    let prefixes = ["10.32.0.0/13", "fd00::/64"].into_iter().filter_map(|text| text.parse().ok()).collect();
    session.set_routes(Arc::new(Routes { prefixes, is_complete: true }));
    session
}

/// Feeds a session with a peer's bytes, in pieces whose size is the first byte.
pub fn receive(input: &[u8]) {
    let Some((size, stream)) = input.split_first() else { return };
    let mut now = Instant::now();
    let mut session = session(4_200_000_001, 64_512, now);
    for piece in stream.chunks(usize::from(*size) + 1) {
        now += Duration::from_millis(100);
        let outcome = session.receive(now, piece).and_then(|()| session.handle_timeout(now));
        let sent = std::iter::from_fn(|| session.poll_transmit()).inspect(|message| assert!(message.len() <= 4096));
        assert!(sent.take(100).count() < 10, "the output is bounded by the routes");
        if let Err(error) = outcome {
            assert!(session.established().is_none() && !error.to_string().contains(char::is_control));
            return;
        }
    }
}

/// A whole conversation, in small and in large pieces.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let now = Instant::now();
    let (mut ours, mut peer, mut stream) =
        (session(4_200_000_001, 64_512, now), session(64_512, 4_200_000_001, now), vec![]);
    while let Some(message) = ours.poll_transmit() {
        peer.receive(now, &message).expect("a valid message");
        while let Some(reply) = peer.poll_transmit() {
            ours.receive(now, &reply).expect("a valid message");
            stream.extend(reply);
        }
    }
    stream.extend(refresh_request(Family::V6));
    peer.shut_down();
    stream.extend(peer.poll_transmit().into_iter().flatten());
    [6, 255].map(|size| [&[size], &stream[..]].concat()).into()
}
