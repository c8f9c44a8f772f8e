//! `meshctl trace` names the cause and node of injected faults, and finds nothing before and after each of them.

mod access;
mod causes;
mod clusters;
mod nodes;
mod outside;
mod paths;

use std::net::TcpListener;
use std::process::Output;
use std::time::{Duration, Instant};

use meshwork_api::trace::{TraceCause, TraceReport, TraceStage, TraceStatus, TraceStep, TraceVerdict};
use meshwork_lab::{Host, Namespace, Progress, eventually, took_within};

const DEADLINE: Duration = Duration::from_secs(60);
const TARGET: Duration = Duration::from_secs(10);
const REPEATS: usize = 3;

/// Keeps repeated traces within the nodes' request rate limit.
const TRACE_INTERVAL: Duration = Duration::from_millis(250);

/// Listens on port 80 in both families. The kernel completes handshakes without `accept`.
fn listen(place: &Namespace) -> TcpListener {
    place.run(|| TcpListener::bind(("::", 80))).unwrap().unwrap()
}

fn shell(place: &Namespace, script: &str) {
    place.exec(["sh", "-ec", script]).unwrap();
}

/// A script that adds the table `inet other` with one rule.
fn nft_rule(hook: &str, rule: &str) -> String {
    format!(
        "nft 'add table inet other; add chain inet other c {{ type filter hook {hook} priority 0; }}; add rule inet other c {rule}'"
    )
}

const NFT_UNDO: &str = "nft delete table inet other";

fn run(host: &Host, arguments: &str) -> Output {
    let words: Vec<_> = ["trace"].into_iter().chain(arguments.split(' ')).collect();
    host.namespace().output(host.meshctl_line(&words)).unwrap()
}

/// Repeats a trace until its report is `accepted`. Also returns the duration of that run.
#[track_caller]
fn trace_until(host: &Host, arguments: &str, accepted: impl Fn(&TraceReport) -> bool) -> (TraceReport, Duration) {
    let found = eventually(DEADLINE, &format!("the expected result of `trace {arguments}`"), || {
        let started = Instant::now();
        let output = run(host, &format!("{arguments} -o json"));
        let Ok(report) = serde_json::from_slice::<TraceReport>(&output.stdout) else {
            return Ok(Progress::Missing(String::from_utf8_lossy(&output.stderr).into_owned()));
        };
        assert_eq!(output.status.code(), Some((report.verdict != TraceVerdict::Reachable).into()), "{report:#?}");
        Ok(if accepted(&report) {
            Progress::Done((report, started.elapsed()))
        } else {
            Progress::Missing(format!("{report:#?}"))
        })
    });
    found.unwrap()
}

fn is_clean(report: &TraceReport) -> bool {
    report.verdict == TraceVerdict::Reachable && report.steps.iter().all(|step| step.status == TraceStatus::Ok)
}

/// Waits until every step succeeds.
#[track_caller]
fn converges(host: &Host, arguments: &str) -> TraceReport {
    trace_until(host, arguments, is_clean).0
}

/// Waits until every step succeeds. From then on no trace may report a fault, until several more have been clean.
#[track_caller]
fn finds_nothing(host: &Host, arguments: &str) -> TraceReport {
    let report = converges(host, arguments);
    let arguments = format!("{arguments} --timeout 30");
    for _ in 0..REPEATS {
        let (_, time) = trace_until(host, &arguments, |report| {
            let has_failed = report.steps.iter().any(|step| step.status == TraceStatus::Failed);
            assert!(!has_failed, "`trace {arguments}` reports a fault after convergence: {report:#?}");
            is_clean(report)
        });
        std::thread::sleep(TRACE_INTERVAL.saturating_sub(time));
    }
    report
}

/// The step, node and cause of a finding, and a part of its rule or detail.
type Expected<'a> = (TraceStage, &'a str, TraceCause, &'a str);

/// The first complete trace that fails must fail as expected. Earlier ones may run out of time, or the fault may take
/// effect after their first packet.
#[track_caller]
fn finds(fault: &str, host: &Host, arguments: &str, (stage, node, cause, text): Expected<'_>) -> TraceStep {
    let (mut report, time) = trace_until(host, arguments, |report| {
        let is_partial = |step: &TraceStep| {
            step.cause == Some(TraceCause::NodeUnreachable) || step.stage == TraceStage::Mtu && stage != TraceStage::Mtu
        };
        report.verdict == TraceVerdict::Unreachable && !report.steps.iter().any(is_partial)
    });
    let step = report.steps.pop().unwrap();
    assert_eq!(
        (step.stage, step.node.as_str(), step.cause),
        (stage, node, Some(cause)),
        "{fault}: {step:#?} after {report:#?}"
    );
    assert!(step.rule.iter().chain([&step.detail]).any(|found| found.contains(text)), "{fault}: {step:#?}");
    took_within(&format!("trace found {fault}"), time, TARGET);
    step
}

/// Runs `inject` in `place`, checks the finding and runs `undo`. A command in the remedy must cure the fault by itself.
#[track_caller]
fn demonstrate(
    fault: &str,
    host: &Host,
    arguments: &str,
    (place, inject, undo): (&Namespace, &str, &str),
    expected: Expected<'_>,
) {
    converges(host, arguments);
    shell(place, inject);
    let remedy = finds(fault, host, arguments, expected).remedy.unwrap();
    if let Some((_, command)) = remedy.split_once("to allow this packet, run `") {
        shell(place, command.split('`').next().unwrap());
        converges(host, arguments);
    }
    shell(place, undo);
    finds_nothing(host, arguments);
}

#[track_caller]
fn step(report: &TraceReport, stage: TraceStage) -> &TraceStep {
    report.steps.iter().find(|step| step.stage == stage).unwrap_or_else(|| panic!("no {stage:?} in {report:#?}"))
}
