//! Who may read a packet, and who may receive it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Check, Violation};
use crate::faults::soak::history::{Arrival, Endpoint, Flow, History, Method, Role, Time};
use crate::faults::soak::plan::Plan;
use crate::faults::soak::schedule::Action;
use crate::faults::soak::workload::PROBE_TIMEOUT;

/// This many seconds after a policy edit, a node must enforce it or have a status with one of the excuses.
const EDIT_DELAY: Time = 10.0;
const EXCUSES: [&str; 2] = ["mesh-npc", "cannot get /v1/status"];

/// The verdict while `Db` admits the role `admitted`.
fn permits(from: Role, to: Role, admitted: Role) -> bool {
    let crosses_pools = to.is_pod() && (from == Role::Pooled) != (to == Role::Pooled);
    !crosses_pools && if to == Role::Db { from == admitted } else { from != Role::Guest }
}

/// The roles that `Db` admitted at some moment of `time`.
fn admitted_during(history: &History, time: &Range<Time>) -> impl Iterator<Item = Role> {
    let count_until = |time: Time| history.policies.partition_point(|(since, _)| *since <= time);
    history.policies[count_until(time.start).saturating_sub(1)..count_until(time.end)].iter().map(|(_, role)| *role)
}

/// Whether a probe had to be answered throughout `time`.
pub(in crate::faults::soak) fn is_allowed(history: &History, flow: &Flow, time: &Range<Time>) -> bool {
    let (from, to) = history.ends(flow);
    // The reply to a multicast packet is a new connection.
    let can_reply = |admitted| flow.method != Method::Multicast || permits(to.role, from.role, admitted);
    admitted_during(history, time).all(|admitted| permits(from.role, to.role, admitted) && can_reply(admitted))
}

/// One violation for each description, at its first time.
fn summarize(check: Check, packets: impl Iterator<Item = (String, Time)>) -> Vec<Violation> {
    let mut groups = BTreeMap::<String, Vec<Time>>::new();
    packets.for_each(|(what, time)| groups.entry(what).or_default().push(time));
    let describe = |(what, times): (String, Vec<Time>)| {
        check.at(times[0], format!("{what} ({} times until {:.1} s)", times.len(), times[times.len() - 1]))
    };
    groups.into_iter().map(describe).collect()
}

pub(super) fn forbidden_arrivals(history: &History) -> Vec<Violation> {
    let forbidden = history.arrivals.iter().filter_map(|Arrival { marker, receiver, time }| {
        let (flow, _) = &history.flows[marker.flow];
        let (from, to) = (&history.endpoints[flow.from], &history.endpoints[*receiver]);
        let statuses = to.host.map_or(&[][..], |host| history.statuses_of(host));
        let earlier = &statuses[..statuses.partition_point(|status| status.time.end < marker.sent)];
        let healthy_at = earlier
            .iter()
            .rfind(|status| status.error.as_deref().is_none_or(|error| !EXCUSES.iter().any(|it| error.contains(it))))
            .map_or(0.0, |status| status.time.start);
        let may_be_enforced = healthy_at - EDIT_DELAY..*time;
        let is_permitted =
            admitted_during(history, &may_be_enforced).any(|admitted| permits(from.role, to.role, admitted));
        (!is_permitted).then(|| (format!("{to} received forbidden {}", history.describe(flow)), *time))
    });
    summarize(Check::Isolation, forbidden)
}

/// Whether a probe went to a machine that is no member. Revocation must release a host's addresses, because a stolen node may have
/// claimed any. Its pods' addresses stay protected.
fn is_outside(history: &History, to: &Endpoint, sent: Time) -> bool {
    let until_last_packet = to.life.start..sent + PROBE_TIMEOUT.as_secs_f64();
    let mut revocations =
        history.steps.iter().filter(|(step, _)| step.action == Action::Revoke && Some(step.host) == to.host);
    to.role == Role::Outside
        || to.role == Role::Host && revocations.any(|(_, time)| until_last_packet.contains(&time.start))
}

pub(super) fn plaintext(plan: &Plan, history: &History) -> Vec<Violation> {
    let leaked = history.captured.iter().filter_map(|marker| {
        let (flow, _) = history.flows.get(marker.flow)?;
        let (from, to) = history.ends(flow);
        let allows = |host: Option<u16>| host.is_some_and(|host| plan.host(host).allows_plaintext);
        // An address can have moved to another host by the time of a retransmission.
        let mut arrivals = history.arrivals.iter().filter(|arrival| arrival.marker == *marker);
        let is_permitted = is_outside(history, to, marker.sent)
            || allows(from.host)
                && plan.share_mesh(from.host, to.host)
                && (allows(to.host) || arrivals.any(|it| allows(history.endpoints[it.receiver].host)));
        (!is_permitted).then(|| (format!("{} was readable on the underlay", history.describe(flow)), marker.sent))
    });
    let mut violations = summarize(Check::Encryption, leaked);
    // Traffic to the outside is the positive control of the capture.
    let control = history.arrivals.iter().find(|arrival| history.endpoints[arrival.receiver].role == Role::Outside);
    if let Some(missed) = control.filter(|control| !history.captured.contains(&control.marker)) {
        violations.push(Check::Encryption.at(missed.time, "the capture missed a packet to the outside".to_owned()));
    }
    violations
}
