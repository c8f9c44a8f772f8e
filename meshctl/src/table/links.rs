//! `meshctl peer connections` and `meshctl peer paths`.

use std::collections::BTreeSet;

use meshwork_api::model::{CandidatePath, Connection, Connections, Direction, Path, PathKind, PathsReport};
use meshwork_wire::PeerId;

use super::{Width, by_cluster, columns, columns_for, list, peer, variant_name};
use crate::units::{age, bytes, percent, round_trip};

/// One line per control link or target: direction, address and state first, as `weave status connections` had them.
pub(crate) fn connections(response: &Connections, width: Width) -> String {
    columns(
        ["", "ADDRESS", "STATE", "PEER", "RTT", "AGE", "REASON"],
        response.connections.iter().map(|connection| {
            let name = connection.peer.as_ref().map(|id| peer(width, id, &connection.nickname));
            [
                arrow(connection.direction).to_owned(),
                connection.address.clone(),
                variant_name(&connection.state),
                name.unwrap_or_else(|| connection.nickname.clone()),
                connection.rtt_us.map(round_trip).unwrap_or_default(),
                age(connection.age_s),
                reason(connection),
            ]
        }),
    )
}

/// `->` is outbound and `<-` is inbound.
fn arrow(direction: Direction) -> &'static str {
    match direction {
        Direction::Outbound => "->",
        Direction::Inbound => "<-",
    }
}

fn reason(connection: &Connection) -> String {
    match connection.retry_in_s {
        Some(seconds) => format!("{}, retry: {}", connection.reason, age(seconds)),
        None => connection.reason.clone(),
    }
}

/// One line per peer, with its active path and the path's quality.
pub(crate) fn paths(report: &PathsReport, width: Width) -> String {
    let (response, idle) = (&report.paths, BTreeSet::from_iter(&report.idle));
    let idle_or_down = |path: &Path| if idle.contains(&path.peer) { "idle" } else { "down" };
    // Relays always use short IDs; the first column has the full ones.
    let name = |id: &PeerId| {
        let known = response.paths.iter().find(|path| path.peer == *id);
        peer(Width::Normal, id, known.map_or("", |path| &path.nickname))
    };
    let row = |path: &Path| {
        [
            peer(width, &path.peer, &path.nickname),
            route(path, name) + if report.tcp.contains(&path.peer) { " over tcp" } else { "" },
            if path.up { "up" } else { idle_or_down(path) }.to_owned(),
            if path.encrypted { "encrypted" } else { "unencrypted" }.to_owned(),
            path.mtu.to_string(),
            path.rtt_us.map(round_trip).unwrap_or_default(),
            path.loss.map(percent).unwrap_or_default(),
            path.jitter_us.map(round_trip).unwrap_or_default(),
            path.cipher.clone().unwrap_or_default(),
            path.handshake_age_s.map(age).unwrap_or_default(),
            bytes(path.sent_bytes),
            bytes(path.received_bytes),
            list(path.ways.iter().map(|known| candidate(known, name))),
            path.reason.clone(),
        ]
    };
    let header = [
        "PEER",
        "PATH",
        "STATE",
        "ENCRYPTION",
        "MTU",
        "RTT",
        "LOSS",
        "JITTER",
        "CIPHER",
        "HANDSHAKE",
        "SENT",
        "RECEIVED",
        "CANDIDATES",
        "REASON",
    ];
    let wide_only = ["JITTER", "CIPHER", "HANDSHAKE", "SENT", "RECEIVED", "CANDIDATES"];
    let table = |paths: &[&Path]| columns_for(width, header, &wide_only, paths.iter().copied().map(row));
    let outside = report.bgp.as_ref().map(|bgp| format!("outside the mesh (BGP): {}\n", super::bgp::summary(bgp)));
    by_cluster(&response.paths, |path| &path.cluster, table) + &outside.unwrap_or_default()
}

/// Measurements older than this many seconds are shown with their age.
const FRESH_S: f64 = 5.0;

/// `203.0.113.5:6783 0.2 ms`, `203.0.113.5:6783 0.2 ms 40s ago`, or `via a1b2c3d4(node-1) no answer`.
fn candidate(candidate: &CandidatePath, name: impl Fn(&PeerId) -> String) -> String {
    let hop = match candidate.via.is_empty() {
        true => candidate.endpoint.to_string(),
        false => format!("via {}", candidate.via.iter().map(name).collect::<Vec<_>>().join(" and ")),
    };
    let Some(time) = candidate.rtt_us.map(round_trip) else { return format!("{hop} no answer") };
    // Standby paths are probed only occasionally.
    let old = candidate.age_s.filter(|seconds| *seconds > FRESH_S).map(|seconds| format!(" {} ago", age(seconds)));
    format!("{hop} {time}{}", old.unwrap_or_default())
}

/// `direct 203.0.113.5:6783`, `vxlan 203.0.113.5:6784`, `native 203.0.113.5`, `relay via a1b2c3d4(node-1)`.
pub(crate) fn route(path: &Path, name: impl Fn(&PeerId) -> String) -> String {
    let kind = variant_name(&path.kind);
    match (path.kind, path.endpoint) {
        (PathKind::Relay, _) => format!("{kind} via {}", list(path.via.iter().map(name))),
        (_, Some(endpoint)) if path.is_native() => format!("native {}", endpoint.ip()),
        (_, Some(endpoint)) => format!("{kind} {endpoint}"),
        (_, None) => kind,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    #[test]
    fn connections_show_direction_state_and_the_next_attempt() {
        insta::assert_snapshot!(connections(&samples::connections(), Width::Normal));
    }

    #[test]
    fn paths_show_the_route_and_reason() {
        insta::assert_snapshot!(paths(&PathsReport::new(samples::paths(), vec![]), Width::Normal));
    }

    #[test]
    fn wide_paths_show_ciphers_and_traffic() {
        insta::assert_snapshot!(paths(&PathsReport::new(samples::paths(), vec![]), Width::Wide));
    }

    #[test]
    fn no_connections_leave_the_header() {
        let none = Connections { api: 1, connections: vec![] };
        assert_eq!(connections(&none, Width::Normal).lines().count(), 1);
    }
}
