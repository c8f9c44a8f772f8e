//! `meshctl check underlay`.

use meshwork_api::netcheck::{Nat, Netcheck, ReflexiveAddress, TestedPeer, Udp};

use super::{Width, columns, list, peer};
use crate::units::{count, round_trip, sanitize};

/// The conclusions, then one line per tested peer.
pub(crate) fn netcheck(report: &Netcheck, width: Width) -> String {
    let relays = report.peers.iter().filter(|tested| tested.usable_relay);
    let relays = list(relays.map(|tested| peer(width, &tested.peer.id, &tested.peer.nickname)));
    let mut lines = vec![
        ("UDP", udp(report)),
        ("Inbound", inbound(report)),
        ("NAT", nat(report).to_owned()),
        ("Reflexive", list(report.reflexive.iter().map(reflexive))),
        ("Relays", relays),
    ];
    lines.extend(report.failing_targets.iter().map(|target| ("Target", target.clone())));
    let line = |(label, text): (&str, String)| {
        format!("{label:>9}: {}\n", if text.is_empty() { "none".into() } else { sanitize(&text) })
    };
    let mut text: String = lines.into_iter().map(line).collect();
    if !report.peers.is_empty() {
        let header = ["PEER", "PATH", "RTT", "REFLEXIVE", "INBOUND", "RELAY LIMIT", "ERROR"];
        text += &format!("\n{}", columns(header, report.peers.iter().map(|tested| row(tested, width))));
    }
    if report.untested > 0 {
        text += &format!("\nNot tested: {}\n", count(report.untested, "other peer"));
    }
    text
}

fn udp(report: &Netcheck) -> String {
    let direct = report.peers.iter().filter(|tested| tested.direct.is_some()).count();
    match report.udp {
        Udp::Works => format!("works; direct paths to {direct} of {}", count(report.peers.len(), "peer")),
        Udp::Blocked => format!(
            "no peer answers directly; check that the peers are running and that firewalls allow UDP port {}; \
             `meshctl status` names a blocking chain on this host",
            report.port
        ),
        Udp::Unknown => "not tested, because this node has no peers".to_owned(),
    }
}

fn inbound(&Netcheck { inbound, port, .. }: &Netcheck) -> String {
    match inbound {
        Some(true) => format!("open; port {port} receives unsolicited packets"),
        Some(false) => format!("filtered; port {port} receives only replies, so this node must open each path"),
        None => "not tested, because no peer could send a probe".to_owned(),
    }
}

const fn nat(report: &Netcheck) -> &'static str {
    match report.nat {
        Nat::None => "none",
        Nat::EndpointIndependent => "endpoint-independent mapping (cone); hole punching can work",
        Nat::EndpointDependent => {
            "endpoint-dependent mapping (symmetric); peers that filter inbound packets need a relay"
        }
        Nat::Unclassified => "present; finding its type takes two peers beyond it",
        Nat::Unknown => "unknown",
    }
}

fn reflexive(seen: &ReflexiveAddress) -> String {
    format!("{} ({}{})", seen.address, if seen.translated { "translated, " } else { "" }, count(seen.peers, "peer"))
}

fn row(tested: &TestedPeer, width: Width) -> [String; 7] {
    let path = match (tested.direct, tested.rtt_us) {
        (Some(endpoint), _) => format!("direct {endpoint}"),
        (None, Some(_)) => "relay".to_owned(),
        (None, None) => "none".to_owned(),
    };
    [
        peer(width, &tested.peer.id, &tested.peer.nickname),
        path,
        tested.rtt_us.map(round_trip).unwrap_or_default(),
        tested.sees.map(|address| address.to_string()).unwrap_or_default(),
        tested.inbound.map(|is_open| if is_open { "open" } else { "filtered" }.to_owned()).unwrap_or_default(),
        tested.relay_limit_mbit.map(|limit| format!("{limit} Mbit/s")).unwrap_or_default(),
        tested.error.clone().unwrap_or_default(),
    ]
}
