//! The diagnostic commands of `kubectl meshwork`, behind kube-proxy and CoreDNS.

use std::time::Instant;

use meshwork_api::netcheck::{Netcheck, Udp};
use meshwork_api::trace::{TraceCause, TraceReport, TraceStage, TraceStatus, TraceStep, TraceVerdict};
use meshwork_lab::{Progress, eventually, took};
use serde_json::{Value, json};

use super::TIMEOUT;
use super::cluster::Cluster;
use super::kubeadm::Networks;

/// Needs the DaemonSet and the Service `web`.
pub(super) fn find_faults_and_nothing_else(cluster: &Cluster<'_>) {
    let pods = cluster.pods("app=web");
    let [(source, _), (destination, _), _] = &pods[..] else { panic!("{pods:?}") };
    let started_at = Instant::now();
    the_underlay_works(cluster);
    the_connectivity_test_passes(cluster);
    for target in ["web:80", "web.default.svc.cluster.local:80", &format!("{destination}:8080")] {
        let report = trace(cluster, source, target);
        assert_eq!(report.verdict, TraceVerdict::Reachable, "{report:#?}");
        assert!(report.steps.iter().all(|step| step.status == TraceStatus::Ok), "{report:#?}");
        assert_eq!(report.steps[0].detail.contains("kube-dns"), target.ends_with(":80"), "{report:#?}");
        let is_translated = report.steps.iter().any(|step| step.stage == TraceStage::Service);
        assert_eq!(is_translated, target.ends_with(":80"), "{report:#?}");
    }

    trace_explains_kube_proxy(cluster);
    trace_checks_the_path_to_coredns(cluster, source);
    let deny = json!({ "podSelector": {}, "policyTypes": ["Ingress"] });
    apply_policy(cluster, "deny", &deny);
    wait_for_cause(cluster, source, "missing.default.svc.cluster.local:80", TraceCause::UnknownName);
    let denied = wait_for_cause(cluster, source, &format!("{destination}:8080"), TraceCause::Policy);
    assert!(serde_json::to_string(&denied).unwrap().contains("default/deny"), "{denied:#?}");
    flows_name_pods_services_and_policies(cluster);
    cluster.kubectl(&["delete", "networkpolicy/deny"]);
    the_report_and_the_page_work(cluster);
    took("the diagnostic commands were checked", started_at.elapsed());
}

fn apply_policy(cluster: &Cluster<'_>, name: &str, spec: &Value) {
    let (version, metadata) = ("networking.k8s.io/v1", json!({ "name": name }));
    cluster.apply(&json!({ "apiVersion": version, "kind": "NetworkPolicy", "metadata": metadata, "spec": spec }));
}

/// kube-proxy uses nftables on h1 and iptables on h2.
fn trace_explains_kube_proxy(cluster: &Cluster<'_>) {
    let [on_h1, on_h2, on_h3] = ["h1", "h2", "h3"].map(|node| {
        let selector = format!("--field-selector=spec.nodeName={node}");
        cluster.kubectl(&["get", "pods", "-l", "app=web", &selector, "-o", "jsonpath={.items[0].metadata.name}"])
    });
    cluster.kubectl(&["label", "pod", &on_h3, "only=h3"]);
    for (name, only, policy) in [("empty", "none", "Cluster"), ("local", "h3", "Local")] {
        let ports = json!([{ "port": 80, "targetPort": 8080 }]);
        let spec = json!({ "selector": { "only": only }, "ports": ports, "internalTrafficPolicy": policy });
        cluster.apply(&json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec }));
    }
    for (source, target, text) in [
        (&on_h1, "default/empty:80", "no ready endpoint for this port"),
        (&on_h2, "default/empty:80", "no ready endpoint for this port"),
        (&on_h1, "default/local:80", "Local traffic policy"),
        (&on_h2, "default/local:80", "Local traffic policy"),
        (&on_h1, "default/web:81", "no such port"),
    ] {
        wait_for_trace(cluster, source, target, |last| {
            (last.stage, last.cause) == (TraceStage::Service, Some(TraceCause::NoEndpoints))
                && last.detail.contains(text)
        });
    }
    wait_for_trace(cluster, &on_h3, "default/local:80", is_complete);
    cluster.kubectl(&["delete", "service/empty", "service/local"]);

    for target in ["default/web", &cluster.cluster_ip("web")] {
        let output = cluster.shell(&[format!("kubectl meshwork trace default/{on_h1} {target} 2>&1 || echo code $?")]);
        // kubectl prints meshctl's exit code, and the plugin exits with 1 for any failure.
        assert!(output.contains("without a port") && output.ends_with("exit code 2\ncode 1\n"), "{output}");
    }
}

/// An egress policy that lacks port 53 fails the DNS step, although the node itself resolves the name.
fn trace_checks_the_path_to_coredns(cluster: &Cluster<'_>, source: &str) {
    let allow = |ports: Value| {
        let egress = json!([{ "to": [{ "namespaceSelector": {} }], "ports": ports }]);
        apply_policy(cluster, "egress", &json!({ "podSelector": {}, "policyTypes": ["Egress"], "egress": egress }));
    };
    allow(json!([{ "port": 8080 }]));
    let kube_dns = format!("query to {}:53", Networks::DUAL_STACK.dns);
    wait_for_trace(cluster, source, "web:80", |last| {
        (last.stage, last.cause) == (TraceStage::Dns, Some(TraceCause::Policy)) && last.detail.contains(&kube_dns)
    });
    allow(json!([{ "port": 8080 }, { "port": 53, "protocol": "UDP" }]));
    wait_for_trace(cluster, source, "web:80", is_complete);
    cluster.kubectl(&["delete", "networkpolicy/egress"]);
}

fn is_complete(last: &TraceStep) -> bool {
    (last.stage, last.status) == (TraceStage::Mtu, TraceStatus::Ok)
}

/// The JSON output of a command, whatever its exit code.
fn run(cluster: &Cluster<'_>, command: &str) -> String {
    cluster.shell(&[format!("kubectl meshwork {command} -o json || true")])
}

fn the_underlay_works(cluster: &Cluster<'_>) {
    let ping: Value = serde_json::from_str(&run(cluster, "--node h1 ping h2 -c 2")).unwrap();
    assert!(ping["received"] != 0 && ping["probes"][0]["path"]["encrypted"] == true, "{ping:#}");
    let nodes: Value = serde_json::from_str(&run(cluster, "netcheck")).unwrap();
    for node in ["h1", "h2", "h3"] {
        let report: Netcheck = serde_json::from_value(nodes[node].clone()).unwrap();
        assert_eq!((report.udp, report.inbound), (Udp::Works, Some(true)), "{report:#?}");
    }
}

fn the_connectivity_test_passes(cluster: &Cluster<'_>) {
    let report: Value = serde_json::from_str(&run(cluster, "connectivity test")).unwrap();
    assert_eq!(report["passed"], true, "{report:#}");
    for check in ["pod-to-pod", "cluster-ip", "cluster-dns", "policy-ingress", "multicast", "encryption"] {
        let passed = |result: &Value| result["check"] == check && result["verdict"] == "passed";
        assert!(report["results"].as_array().unwrap().iter().any(passed), "{check}: {report:#}");
    }
}

fn trace(cluster: &Cluster<'_>, source: &str, target: &str) -> TraceReport {
    let output = run(cluster, &format!("trace default/{source} {target} --timeout 30"));
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("trace to {target}: {error}: {output}"))
}

fn wait_for_cause(cluster: &Cluster<'_>, source: &str, target: &str, cause: TraceCause) -> TraceReport {
    wait_for_trace(cluster, source, target, |last| last.status == TraceStatus::Failed && last.cause == Some(cause))
}

/// Waits for kube-proxy and the policy controller to apply a change, which shows in a trace's last step.
fn wait_for_trace(
    cluster: &Cluster<'_>,
    source: &str,
    target: &str,
    is_expected: impl Fn(&TraceStep) -> bool,
) -> TraceReport {
    eventually(TIMEOUT / 4, &format!("the expected trace from {source} to {target}"), || {
        let report = trace(cluster, source, target);
        let is_found = report.steps.last().is_some_and(&is_expected);
        Ok(if is_found { Progress::Done(report) } else { Progress::Missing(format!("{report:#?}")) })
    })
    .unwrap()
}

/// Conntrack still holds the earlier connections to the Service, and the policy has dropped a trace's probe.
fn flows_name_pods_services_and_policies(cluster: &Cluster<'_>) {
    let (pods, cluster_ip) = (cluster.pods("app=web"), cluster.cluster_ip("web"));
    let connect = |target: &str| {
        cluster.try_exec(&pods[0].0, &["socat", "-T1", "-", &format!("TCP:{target},connect-timeout=1")]).is_ok()
    };
    eventually(TIMEOUT / 4, "a dropped flow and one through the Service", || {
        assert!(!connect(&format!("{}:8080", pods[1].1[0])));
        connect(&format!("{cluster_ip}:80"));
        let lines = run(cluster, "flows --namespace default");
        let flows: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let from_pod = || flows.iter().filter(|flow| flow["source"]["pod"] == pods[0].0.as_str());
        let is_denied = |flow: &Value| flow["verdict"] == "dropped" && flow["ingress"]["policies"][0] == "default/deny";
        let is_complete =
            from_pod().any(is_denied) && from_pod().any(|flow| flow["service"].to_string().contains(&cluster_ip));
        Ok(if is_complete { Progress::Done(()) } else { Progress::Missing(lines) })
    })
    .unwrap();
}

fn the_report_and_the_page_work(cluster: &Cluster<'_>) {
    let script = r#"
        directory=$(mktemp -d)
        kubectl-meshwork ui --port 18080 >"$directory/url" &
        trap 'kill $!; rm -r "$directory"' EXIT
        kubectl meshwork report "$directory/report.tar.gz" >/dev/null
        tar -tzf "$directory/report.tar.gz"
        timeout 60 sh -c 'until grep -q token "$0"; do sleep 0.1; done' "$directory/url"
        printf 'GET /snapshot HTTP/1.0\r\nHost: 127.0.0.1:18080\r\nAuthorization: Bearer %s\r\n\r\n' \
            "$(sed 's/.*token=//' "$directory/url")" | socat -t30 - TCP:127.0.0.1:18080,shut-none
    "#;
    let output = cluster.shell(&[script.to_owned()]);
    let (files, page) = output.split_once("HTTP/1.").unwrap();
    for node in ["h1", "h2", "h3"] {
        assert!(files.contains(&format!("nodes/{node}/report.tar.gz")), "{files}");
        assert!(page.contains(" 200 OK") && page.contains(&format!("\"{node}\"")), "{page}");
    }
}
