//! `--remote-diagnostics`, and the destinations that a node probes only for its own operator.

use std::fs;

use meshwork_api::model::{Peers, StatusReport};
use meshwork_api::trace::{TraceCause as Cause, TraceReport, TraceStage as Stage, TraceStatus, TraceVerdict};
use meshwork_lab::{Host, Lab};
use serde_json::Value;

use super::{converges, finds, listen, nft_rule, shell, step, trace_until};
use crate::support::{wait_until, wait_until_healthy};

const SETTING: &str = "--remote-diagnostics";

/// Whether the command succeeded, and all that it printed.
fn meshctl(host: &Host, words: &[&str]) -> (bool, String) {
    let output = host.namespace().output(host.meshctl_line(words)).unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[track_caller]
fn reads_flows(host: &Host, node: &str) {
    wait_until(&format!("the flows of {node}"), || meshctl(host, &["flows", "--node", node]).0);
}

#[track_caller]
fn is_refused_flows(host: &Host, node: &str, scope: &str) {
    let expected = format!("{node} refused the request: it has {SETTING}={scope}");
    wait_until(&expected, || {
        let (has_succeeded, text) = meshctl(host, &["flows", "--node", node]);
        assert!(!has_succeeded, "{text}");
        text.contains(&expected) && text.contains("run the command")
    });
}

/// A trace from outside the mesh starts with a warning about BGP, which needs no probe.
fn is_sent(report: &TraceReport) -> bool {
    report.steps.iter().any(|step| step.stage == Stage::Route && step.status != TraceStatus::Warning)
}

/// A trace that ends without a probe, because the source node refuses with this text.
#[track_caller]
fn is_refused_trace(host: &Host, arguments: &str, text: &str) -> TraceReport {
    let (report, _) = trace_until(host, arguments, |report| {
        assert!(!is_sent(report), "a probe was sent: {report:#?}");
        report.steps.last().is_some_and(|last| last.cause == Some(Cause::Forbidden) && last.detail.contains(text))
    });
    assert_eq!(report.verdict, TraceVerdict::Inconclusive);
    report
}

fn warns(host: &Host) -> bool {
    host.get::<StatusReport>("/v1/status").unwrap().warnings.iter().any(|warning| warning.contains(SETTING))
}

fn restart(host: &Host, flags: &[&str]) {
    host.stop().unwrap();
    host.start_with(flags).unwrap();
    wait_until_healthy(host);
}

#[test]
fn a_mesh_member_of_another_cluster_is_refused_by_default() {
    let lab = Lab::build("diagscope").unwrap().hosts(3).environment(3, "MESHD_CLUSTER", "edge").up().unwrap();
    let [target, neighbour, edge] = [1, 2, 3].map(|number| lab.host(number));
    let [db, _web] = [target.pod("db").unwrap(), edge.pod("web").unwrap()];
    let _listener = listen(db.namespace());

    // Nodes without a cluster name form one cluster.
    converges(neighbour, "db h2");
    reads_flows(neighbour, "h1");

    is_refused_flows(edge, "h1", "cluster");
    is_refused_trace(edge, "db web", "h1 refused the request: it has --remote-diagnostics=cluster");
    let (report, _) = trace_until(edge, "web db:80", |report| report.verdict == TraceVerdict::Reachable);
    let delivery = step(&report, Stage::Delivery);
    assert!(delivery.cause == Some(Cause::Forbidden) && delivery.detail.contains(SETTING), "{report:#?}");
    assert!(report.steps.iter().all(|step| step.status != TraceStatus::Failed), "{report:#?}");
    let output = edge.meshctl(&["connectivity", "test", "--nodes", "h1,h3", "-o", "json"]).unwrap();
    let test: Value = serde_json::from_str(&output).unwrap();
    assert!(test["passed"] == true && test["nodes"][0]["state"] == "forbidden", "{test:#}");
    assert!(test["nodes"][0]["reason"].as_str().unwrap().contains("--remote-diagnostics=mesh"), "{test:#}");
    assert!(!warns(target));

    let log = fs::read_to_string(target.log()).unwrap();
    for (outcome, peer) in [("served a diagnostic request", "(h2)"), ("refused a diagnostic request", "(h3)")] {
        assert!(log.lines().any(|line| [outcome, peer, "flows.read"].iter().all(|part| line.contains(part))), "{log}");
    }

    restart(target, &[SETTING, "mesh"]);
    reads_flows(edge, "h1");
    converges(edge, "db web");

    restart(target, &[SETTING, "off"]);
    is_refused_flows(neighbour, "h1", "off");
    is_refused_trace(neighbour, "db h2", "--remote-diagnostics=off");
    reads_flows(target, "h1");
    converges(target, "db h2");
}

#[test]
fn an_upgraded_node_serves_other_clusters_and_warns_until_the_setting_is_given() {
    let lab = Lab::build("diagupgrade").unwrap().hosts(2).up().unwrap();
    let [node, other] = [1, 2].map(|number| lab.host(number));
    // Earlier releases do not create this file.
    fs::remove_file(node.state().join("restricts-diagnostics")).unwrap();
    restart(node, &[]);
    reads_flows(other, "h1");
    assert!(!warns(node), "the setting makes no difference in one cluster");

    restart(other, &["--cluster", "edge"]);
    wait_until("the warning", || warns(node));
    node.take_over().unwrap();
    wait_until("the warning after a takeover", || warns(node));
    reads_flows(other, "h1");
    // The other node was a new installation, which a restart does not change.
    is_refused_flows(node, "h2", "cluster");

    restart(node, &[SETTING, "mesh"]);
    reads_flows(other, "h1");
    assert!(!warns(node) && !warns(other));
    restart(node, &[SETTING, "cluster"]);
    is_refused_flows(other, "h1", "cluster");
    assert!(!warns(node));
}

#[test]
fn only_a_nodes_own_operator_probes_its_loopback_and_link_local_addresses() {
    const LINK_LOCAL: &str = "169.254.200.1";
    let lab = Lab::build("diagguard").unwrap().hosts(2).up().unwrap();
    let [node, other] = [1, 2].map(|number| lab.host(number));
    let _pod = node.pod("web").unwrap();
    // Every address below belongs to the namespace of h1.
    shell(node.namespace(), &format!("ip address add {LINK_LOCAL}/32 dev lo; ip address add fe80::200/128 dev lo"));
    let _listener = listen(node.namespace());
    let underlay = node.underlay()[0].to_string();
    for (name, address) in [("local", LINK_LOCAL), ("uplink", &underlay)] {
        node.meshctl(&["dns", "add", name, address]).unwrap();
    }
    wait_until("both nodes", || other.get::<Peers>("/v1/peers").is_ok_and(|all| all.peers.len() == 2));

    for destination in ["127.0.0.1:80", "169.254.200.1:80", "local.mesh.local:80"] {
        trace_until(node, &format!("h1 {destination}"), is_sent);
    }
    // A pod's lookup probes the node's DNS server, whose address is link-local.
    trace_until(other, "web uplink.mesh.local:80", is_sent);

    let addresses = ["127.0.0.1", LINK_LOCAL, "[::1]", "[fe80::200]", "[::ffff:127.0.0.1]", "[::ffff:169.254.200.1]"];
    for (source, destination) in
        addresses.into_iter().chain(["local.mesh.local"]).flat_map(|to| [("h1", to), ("web", to)])
    {
        let report = is_refused_trace(other, &format!("{source} {destination}:80"), "run the trace on that node");
        assert_eq!(report.steps.last().unwrap().node, "h1");
    }
    is_refused_trace(other, &format!("{LINK_LOCAL} web:80"), "run the trace on that node");
}

#[test]
fn a_remedy_from_another_node_names_that_node() {
    let lab = Lab::build("diagremedy").unwrap().hosts(2).up().unwrap();
    let [node, other] = [1, 2].map(|number| lab.host(number));
    let _pods = [node.pod("db").unwrap(), other.pod("web").unwrap()];
    converges(other, "web db");
    shell(node.namespace(), &nft_rule("forward", "tcp dport 80 drop"));
    let expected = (Stage::Firewall, "h1", Cause::Firewall, "tcp dport 80 drop");
    let remedy = |host| finds("a firewall", host, "web db:80", expected).remedy.unwrap();
    assert_eq!(remedy(other), format!("suggested by h1, so check any command before you run it: {}", remedy(node)));
}
