//! `meshctl trace` and `meshctl connectivity test` on lossy and on slow links.

use std::net::TcpListener;
use std::time::Duration;

use meshwork_api::trace::{TraceCause, TraceReport, TraceStatus, TraceVerdict};
use meshwork_lab::{Host, Lab, Link, Pod, figure};
use serde_json::Value;

use crate::support::wait_until;

/// Two hosts with the pods `web` and `db`, the second of which listens on port 80.
fn mesh(name: &str, link: Link) -> (Lab, [Pod; 2], TcpListener) {
    let lab = Lab::build(name).unwrap().hosts(2).link(2, link).without_daemons().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    // Joining takes about ten round trips.
    lab.wait_until_ready(Duration::from_secs(120)).unwrap();
    let pods = [lab.host(1).pod("web").unwrap(), lab.host(2).pod("db").unwrap()];
    let listener = pods[1].namespace().run(|| TcpListener::bind(("::", 80))).unwrap().unwrap();
    wait_until("a trace to db", || lab.host(1).meshctl(&["trace", "web", "db"]).is_ok());
    (lab, pods, listener)
}

/// Whether the command succeeded, and its JSON.
fn run(host: &Host, line: &str) -> (bool, Value) {
    let words = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
    let output = host.namespace().output(host.meshctl_line(&words)).unwrap();
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")))
}

fn trace(host: &Host, arguments: &str) -> TraceReport {
    let (is_success, report) = run(host, &format!("trace {arguments}"));
    let report: TraceReport = serde_json::from_value(report).unwrap();
    assert_eq!(is_success, report.verdict == TraceVerdict::Reachable);
    report
}

/// The figure in `40% packet loss …`.
fn percent(detail: &str) -> Option<u32> {
    detail.split_once("% packet loss")?.0.parse().ok()
}

#[track_caller]
fn assert_clean(host: &Host, traces: &[&str]) {
    for arguments in traces {
        let report = trace(host, arguments);
        let is_measured = report.steps.iter().any(|step| step.detail.contains("echoes answered"));
        assert!(is_measured && report.steps.iter().all(|step| step.status == TraceStatus::Ok), "{report:#?}");
    }
    let (passed, report) = run(host, "connectivity test");
    assert!(passed && report.to_string().contains("echoes answered"), "{report:#}");
}

/// `expected` is the percentage of round trips that fail. The tolerance is five standard deviations of 100 echoes.
#[track_caller]
fn assert_reported(host: &Host, traces: &[&str], between: &str, expected: u32) {
    let is_near = |found: u32| found.abs_diff(expected) <= 25;
    // The second measurement, which locates the loss, can run out of time on a busy machine.
    let mut is_located = false;
    for arguments in traces {
        let report = trace(host, arguments);
        let last = report.steps.last().unwrap();
        figure(format_args!("trace {arguments}: {}", last.detail));
        assert_eq!(
            (report.verdict, last.cause),
            (TraceVerdict::Unreachable, Some(TraceCause::PacketLoss)),
            "{report:#?}"
        );
        assert!(percent(&last.detail).is_some_and(is_near), "{last:?}");
        is_located |= last.detail.ends_with(between);
    }
    assert!(is_located, "no trace found the loss {between}");
    let (passed, report) = run(host, "connectivity test");
    let failed = report["results"].as_array().unwrap().iter().filter(|row| row["verdict"] == "failed");
    let figures = Vec::from_iter(failed.filter_map(|row| percent(row["detail"].as_str().unwrap())));
    figure(format_args!("connectivity test: {figures:?}% loss"));
    assert!(!passed && !figures.is_empty() && figures.into_iter().all(is_near), "{report:#}");
}

#[test]
fn loss_is_reported_with_a_figure_and_a_place_and_a_clean_link_is_not() {
    let (lab, _pods, _listener) = mesh("loss", Link::default());
    let (h1, traces) = (lab.host(1), ["web db", "web db:80 -6", "h1 h2"]);
    assert_clean(h1, &traces);

    let rule = "iifname meshwork0 numgen random mod 100 < 40 drop";
    let table = format!("table inet lossy {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}");
    lab.host(2).exec(["nft", &table]).unwrap();
    // A trace that sees the rule drop its probe names the rule instead.
    wait_until("loss behind h2", || {
        let last = trace(h1, "web db:80").steps.pop().unwrap();
        assert_eq!(last.status, TraceStatus::Failed, "{last:?}");
        last.cause == Some(TraceCause::PacketLoss) && last.detail.ends_with("between pod lab/web and pod lab/db")
    });
    lab.host(2).exec(["nft", "delete table inet lossy"]).unwrap();
    assert_clean(h1, &traces[..1]);

    lab.link(2, &Link::default().loss(40.0)).unwrap();
    assert_reported(h1, &traces, "between h1 and h2", 64);
}

fn passes_with_a_round_trip_time_of(name: &str, rtt: Duration) {
    let (lab, _pods, _listener) = mesh(name, Link::default().delay(rtt / 2));
    assert_clean(lab.host(1), &["web db:80"]);
}

#[test]
fn a_round_trip_time_above_the_usual_timeouts_is_no_fault() {
    passes_with_a_round_trip_time_of("lossslow", Duration::from_secs(1));
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_round_trip_time_of_four_seconds_is_no_fault() {
    passes_with_a_round_trip_time_of("lossslower", Duration::from_secs(4));
}
