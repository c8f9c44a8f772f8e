//! `meshctl route bgp`.

use std::time::{SystemTime, UNIX_EPOCH};

use meshwork_api::model::{Bgp, BgpSession, BgpState, BgpSummary};

use super::{Width, columns, columns_for, list, variant_name};
use crate::units::{age, sanitize};

/// The sessions, the prefixes, and then errors and problems.
pub(crate) fn bgp(response: &Bgp, width: Width) -> String {
    if !response.enabled {
        return "BGP is off; see `meshd --bgp-peer`\n".to_owned();
    }
    let mut text = match response.sessions.is_empty() {
        true => "no BGP peer selects this node; see the node options of `meshd --bgp-peer`\n".to_owned(),
        false => {
            let prefixes = response.prefixes.iter().map(|it| [it.prefix.to_string(), variant_name(&it.kind)]);
            format!("{}\n{}\n", sessions(&response.sessions, width), columns(["PREFIX", "KIND"], prefixes))
        }
    };
    text += &format!("unencrypted traffic is allowed from {}\n", list(&response.allowed_sources));
    // The errors of the other sessions are among the problems.
    for session in response.sessions.iter().filter(|session| session.state != BgpState::Retrying) {
        text.extend(
            session.last_error.iter().map(|error| format!("last error with {}: {}\n", session.peer, sanitize(error))),
        );
    }
    response.problems.iter().fold(text, |text, problem| format!("{text}problem: {}\n", sanitize(problem)))
}

fn sessions(sessions: &[BgpSession], width: Width) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let yes_or_no = |is_on| if is_on { "yes" } else { "no" }.to_owned();
    let row = |session: &BgpSession| {
        [
            session.peer.to_string(),
            session.peer_as.to_string(),
            session.local_as.to_string(),
            variant_name(&session.state),
            session.established_at.map(|at| age(now.saturating_sub(at) as f64)).unwrap_or_default(),
            session.families.join(","),
            session.announced.to_string(),
            session.established_at.map(|_| yes_or_no(session.graceful_restart)).unwrap_or_default(),
            yes_or_no(session.md5),
            session.hold_time_s.map(|seconds| format!("{seconds}s")).unwrap_or_default(),
            session.failures.to_string(),
            list(&session.next_hops),
            list(&session.communities),
        ]
    };
    let header = [
        "PEER",
        "AS",
        "LOCAL-AS",
        "STATE",
        "UP",
        "FAMILIES",
        "PREFIXES",
        "GRACEFUL",
        "MD5",
        "HOLD",
        "FAILURES",
        "NEXT-HOPS",
        "COMMUNITIES",
    ];
    columns_for(width, header, &["HOLD", "FAILURES", "NEXT-HOPS", "COMMUNITIES"], sessions.iter().map(row))
}

/// One line for `status` and `paths`.
pub(super) fn summary(BgpSummary { sessions, established, prefixes, allowed_sources, .. }: &BgpSummary) -> String {
    let sources = list(allowed_sources);
    format!("sessions {established}/{sessions} established, prefixes {prefixes}, unencrypted from {sources}")
}
