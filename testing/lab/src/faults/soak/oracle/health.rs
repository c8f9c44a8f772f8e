//! Whether `status` and `trace` told the truth about real packets.

use std::collections::BTreeMap;
use std::ops::Range;

use super::access::is_allowed;
use super::{Check, Violation};
use crate::faults::soak::flows;
use crate::faults::soak::history::{Attempt, History, Time, overlap};
use crate::faults::soak::plan::Plan;
use crate::faults::soak::schedule::Action;

/// An outage of this many seconds must make an affected node unhealthy.
const OUTAGE: Time = 15.0;
/// After a longer pause between two attempts, nothing is known about the time between them.
const MAX_PAUSE: Time = 4.0;
/// A trace is compared with the probes that were sent this close to it.
const TRACE_MARGIN: Time = 3.0;

/// The diagnostics of the last release cannot be corrected any more. They are judged only in a mesh without newer nodes.
fn is_judged(plan: &Plan, history: &History, host: u16, time: Time) -> bool {
    let mut takeovers = history.steps.iter().filter(|(step, _)| step.host == host && step.action == Action::Takeover);
    !plan.host(host).released || plan.hosts.iter().all(|it| it.released) || takeovers.any(|(_, it)| it.end < time)
}

/// The first attempt from which all failed for [`OUTAGE`], while every status of `hosts` was healthy.
fn silent_outage<'a>(history: &History, attempts: &[&'a Attempt], hosts: &[u16]) -> Option<&'a Attempt> {
    let continues = |one: &&Attempt, next: &&Attempt| {
        one.error.is_some() && next.error.is_some() && next.time.start - one.time.end < MAX_PAUSE
    };
    let is_reported = |time: Range<Time>| {
        let mut statuses = hosts.iter().flat_map(|host| history.statuses_of(*host));
        statuses.any(|status| status.error.is_some() && overlap(&status.time, &time))
    };
    attempts.chunk_by(continues).find_map(|failures| {
        let end = failures.last()?.time.start;
        let long = failures.iter().take_while(|first| first.time.start + OUTAGE <= end);
        long.copied().find(|first| !is_reported(first.time.start..first.time.start + OUTAGE))
    })
}

pub(super) fn silent_outages(plan: &Plan, history: &History) -> Vec<Violation> {
    let traffic = history.flows.iter().map(|(flow, attempts)| {
        let (from, to) = history.ends(flow);
        let hosts = Vec::from_iter(from.host.into_iter().chain(to.host));
        let allowed = attempts.iter().filter(|attempt| is_allowed(history, flow, &attempt.time));
        (history.describe(flow), hosts, Vec::from_iter(allowed))
    });
    let creations = history
        .creations
        .iter()
        .map(|((host, name), attempts)| (format!("creating h{host}/{name}"), vec![*host], Vec::from_iter(attempts)));
    let outages = traffic.chain(creations).filter_map(|(what, hosts, mut attempts)| {
        attempts.retain(|attempt| hosts.iter().all(|host| is_judged(plan, history, *host, attempt.time.start)));
        let first = silent_outage(history, &attempts, &hosts)?;
        let what = format!("{what} failed for {OUTAGE} s with a healthy status: {}", first.error.as_ref()?);
        Some(Check::Health.at(first.time.start, what))
    });
    outages.collect()
}

/// The nodes and allowed flows that have not passed their last two checks since `since`.
pub(in crate::faults::soak) fn out_of_service(plan: &Plan, history: &History, since: Time) -> Vec<String> {
    let failure = |attempts: &[Attempt]| match attempts {
        // A probe that is about to time out is not recorded yet, and shows as a gap.
        [.., one, next] if one.time.start >= since && next.time.start - one.time.end < MAX_PAUSE - 0.5 => {
            next.error.clone().or_else(|| one.error.clone())
        }
        _ => Some("not checked yet".to_owned()),
    };
    let nodes = plan
        .numbers()
        .filter_map(|host| Some(format!("h{host} is unhealthy: {}", failure(history.statuses_of(host))?)));
    let attempts = BTreeMap::from_iter(history.flows.iter().map(|(flow, attempts)| (*flow, attempts.as_slice())));
    let flows = history.live().flat_map(|(id, _)| flows::of(plan, history, id));
    let flows = flows.filter(|flow| is_allowed(history, flow, &(since..since))).filter_map(|flow| {
        let error = failure(attempts.get(&flow).copied().unwrap_or_default())?;
        Some(format!("{} fails: {error}", history.describe(&flow)))
    });
    nodes.chain(flows).collect()
}

/// Traces whose verdict differs from that of all probes before, during and after them.
pub(super) fn wrong_traces(plan: &Plan, history: &History) -> Vec<Violation> {
    let wrong = history.traces.iter().filter_map(|trace| {
        let (flow, attempts) = &history.flows[trace.flow];
        let around = trace.time.start - TRACE_MARGIN..trace.time.end + TRACE_MARGIN;
        // Packets differ in their fate under random loss, or if the network changes between them.
        let is_unsteady = history.steps.iter().any(|(step, time)| match step.action {
            Action::RunPod(_) | Action::StepClockHours(_) => false,
            Action::LossPercent(_) => overlap(time, &around),
            _ => around.contains(&time.start) || around.contains(&time.end),
        });
        let probes = Vec::from_iter(attempts.iter().filter(|attempt| around.contains(&attempt.time.start)));
        let is_covered = probes.first()?.time.start < trace.time.start && probes.last()?.time.start > trace.time.end;
        let contradicts = |probe: &&Attempt| match probe.error {
            Some(_) => trace.is_reachable,
            // A slower probe may have lost packets.
            None => !trace.is_reachable && probe.time.end - probe.time.start < 0.7,
        };
        let is_judged = is_judged(plan, history, history.ends(flow).0.host?, trace.time.start);
        (is_judged && is_covered && !is_unsteady && probes.iter().all(contradicts)).then(|| {
            let claim = if trace.is_reachable {
                "fails, but is traced as reachable"
            } else {
                "works, but is traced as unreachable"
            };
            Check::Trace.at(trace.time.start, format!("{} {claim} {}", history.describe(flow), trace.findings))
        })
    });
    wrong.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One attempt every two seconds: `x` fails, `.` succeeds, and a space is none.
    fn attempts(pattern: &str) -> Vec<Attempt> {
        let made = (0..).step_by(2).map(Time::from).zip(pattern.chars()).filter(|(_, result)| *result != ' ');
        made.map(|(at, result)| Attempt { time: at..at, error: (result == 'x').then(String::new) }).collect()
    }

    #[test]
    fn every_fifteen_seconds_of_an_outage_need_a_failing_status() {
        for (probes, statuses, expected) in [
            (".xxxxxxxxx.", "...........", Some(2.0)),
            (".xxxxxxxx..", "...........", None),
            (".xxxxxxxxx.", ".......x...", None),
            ("xxxxx.xxxxx", "...........", None),
            ("xxxx   xxxx", "...........", None),
            ("xxxxxxxxxxx", "xx.........", Some(4.0)),
        ] {
            let history = History { statuses: [(1, attempts(statuses))].into(), ..History::default() };
            let found = silent_outage(&history, &Vec::from_iter(&attempts(probes)), &[1]).map(|first| first.time.start);
            assert_eq!(found, expected, "{probes} {statuses}");
        }
    }
}
