//! Faults between the nodes. The pods are on h1 and h2, and h3 can relay.

use meshwork_api::trace::{TraceCause as Cause, TraceReport, TraceStage as Stage, TraceVerdict};
use meshwork_lab::{Host, Lab, Link, took_within};

use super::{NFT_UNDO, TARGET, finds, finds_nothing, listen, nft_rule, shell, step, trace_until};
use crate::support::wait_until;

const WEB_TO_DB: &str = "web db:80";
const MAX_SESSIONS: usize = 16;

/// Waits for a trace that succeeds with this warning.
fn warns(fault: &str, host: &Host, cause: Cause) -> TraceReport {
    let (report, time) = trace_until(host, WEB_TO_DB, |report| {
        let has = |cause| report.steps.iter().any(|step| step.cause == Some(cause));
        report.verdict == TraceVerdict::Reachable && has(cause) && !has(Cause::NodeUnreachable)
    });
    took_within(&format!("trace found {fault}"), time, TARGET);
    report
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn tells_a_blocked_port_from_a_dead_peer() {
    let lab = Lab::build("tracepaths").unwrap().hosts(2).up().unwrap();
    let (h1, h2, fabric) = (lab.host(1), lab.host(2), lab.fabric().namespace());
    let [_web, db] = [h1.pod("web").unwrap(), h2.pod("db").unwrap()];
    let _listener = listen(db.namespace());
    finds_nothing(h1, WEB_TO_DB);

    shell(fabric, &nft_rule("forward", "udp dport 6783 drop"));
    finds("a blocked UDP port", h1, WEB_TO_DB, (Stage::Path, "h2", Cause::PortBlocked, "UDP port 6783"));
    shell(fabric, NFT_UNDO);
    finds_nothing(h1, WEB_TO_DB);

    h2.kill().unwrap();
    finds("a dead daemon", h1, WEB_TO_DB, (Stage::Path, "h2", Cause::PeerDown, "meshd is not running"));
    let (report, _) = trace_until(h1, "db web --timeout 2", |_| true);
    assert_eq!(
        (report.verdict, step(&report, Stage::Source).cause),
        (TraceVerdict::Inconclusive, Some(Cause::NodeUnreachable))
    );
    lab.cut(1, 2).unwrap();
    finds("a dead host", h1, WEB_TO_DB, (Stage::Path, "h2", Cause::PeerDown, "neither the tunnel nor a ping"));
    lab.heal().unwrap();
    h2.start().unwrap();
    finds_nothing(h1, WEB_TO_DB);

    // Concurrent traces are bounded, and a daemon that dies during them leaves nothing behind.
    shell(db.namespace(), &nft_rule("input", "drop"));
    let line = h1.meshctl_line(&["trace", "web", "db", "--timeout", "60"]);
    let start = |number| h1.namespace().spawn(&line, &h1.directory().join(format!("trace-{number}.log"))).unwrap();
    let clients: Vec<_> = (0..=MAX_SESSIONS).map(start).collect();
    wait_until("a refused trace", || clients.iter().any(|client| client.printed().contains("too many traces")));
    let objects = || h1.exec(["sh", "-c", "nft list tables; ip link"]).unwrap().matches("meshwork-t").count();
    wait_until("the trace's table and device", || objects() >= 2);
    h1.kill().unwrap();
    wait_until("their removal", || objects() == 0);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn reports_a_relay_and_a_black_hole_that_the_tunnel_works_around() {
    let lab = Lab::build("tracerelay").unwrap().hosts(3).up().unwrap();
    let (h1, h2) = (lab.host(1), lab.host(2));
    let [_web, db] = [h1.pod("web").unwrap(), h2.pod("db").unwrap()];
    let _listener = listen(db.namespace());
    finds_nothing(h1, WEB_TO_DB);

    // The rule spares h3, which becomes the relay.
    let [v4, v6] = h1.underlay();
    let second = format!("nft add rule inet other c ip6 saddr {v6} udp dport 6783 drop");
    shell(h2.namespace(), &format!("{}; {second}", nft_rule("input", &format!("ip saddr {v4} udp dport 6783 drop"))));
    let report = warns("a relayed path", h1, Cause::Relayed);
    let relayed = step(&report, Stage::Path);
    assert!(relayed.detail.contains("relayed by h3"), "{relayed:?}");
    let (_, suggested) = relayed.remedy.as_ref().unwrap().split_once("`meshctl trace ").unwrap();
    let expected = (Stage::Firewall, "h2", Cause::Firewall, "udp dport 6783 drop");
    finds("the rule that forces a relay", h1, suggested.trim_end_matches('`'), expected);
    shell(h2.namespace(), NFT_UNDO);
    finds_nothing(h1, WEB_TO_DB);

    lab.link(2, &Link::default().black_hole(1350)).unwrap();
    warns("an MTU black hole between the nodes", h1, Cause::ReducedMtu);
}
