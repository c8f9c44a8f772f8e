//! The diagnostic commands of `kubectl meshwork`, behind kube-proxy and CoreDNS.

use meshwork_api::netcheck::{Netcheck, Udp};
use meshwork_api::trace::{TraceCause, TraceReport, TraceStage, TraceStatus, TraceVerdict};
use meshwork_lab::{Progress, eventually};
use serde_json::{Value, json};

use super::TIMEOUT;
use super::cluster::Cluster;

/// Needs the DaemonSet and the Service `web`.
pub(super) fn find_faults_and_nothing_else(cluster: &Cluster<'_>) {
    let pods = cluster.pods("app=web");
    let [(source, _), (destination, _), _] = &pods[..] else { panic!("{pods:?}") };
    the_underlay_works(cluster);
    the_connectivity_test_passes(cluster);
    for target in ["web:80", "web.default.svc.cluster.local:80", &format!("{destination}:8080")] {
        let report = trace(cluster, source, target);
        assert_eq!(report.verdict, TraceVerdict::Reachable, "{report:#?}");
        assert!(report.steps.iter().all(|step| step.status == TraceStatus::Ok), "{report:#?}");
        let is_translated = report.steps.iter().any(|step| step.stage == TraceStage::Service);
        assert_eq!(is_translated, target.ends_with(":80"), "{report:#?}");
    }

    let empty = json!({ "selector": { "app": "none" }, "ports": [{ "port": 80 }] });
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "empty" }, "spec": empty }));
    let deny = json!({ "podSelector": {}, "policyTypes": ["Ingress"] });
    let (version, metadata) = ("networking.k8s.io/v1", json!({ "name": "deny" }));
    cluster.apply(&json!({ "apiVersion": version, "kind": "NetworkPolicy", "metadata": metadata, "spec": deny }));
    wait_for_cause(cluster, source, "default/empty:80", TraceCause::NoEndpoints);
    wait_for_cause(cluster, source, "missing.default.svc.cluster.local:80", TraceCause::UnknownName);
    let denied = wait_for_cause(cluster, source, &format!("{destination}:8080"), TraceCause::Policy);
    assert!(serde_json::to_string(&denied).unwrap().contains("default/deny"), "{denied:#?}");
    flows_name_pods_services_and_policies(cluster);
    cluster.kubectl(&["delete", "networkpolicy/deny", "service/empty"]);
    the_report_and_the_page_work(cluster);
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

/// Waits for kube-proxy and the policy controller to apply the fault.
fn wait_for_cause(cluster: &Cluster<'_>, source: &str, target: &str, cause: TraceCause) -> TraceReport {
    eventually(TIMEOUT / 4, &format!("a trace to {target} that finds {cause:?}"), || {
        let report = trace(cluster, source, target);
        let is_found = report.steps.iter().any(|step| step.status == TraceStatus::Failed && step.cause == Some(cause));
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
        printf 'GET /api/snapshot HTTP/1.0\r\nHost: 127.0.0.1:18080\r\nAuthorization: Bearer %s\r\n\r\n' \
            "$(sed 's/.*token=//' "$directory/url")" | socat -t30 - TCP:127.0.0.1:18080,shut-none
    "#;
    let output = cluster.shell(&[script.to_owned()]);
    let (files, page) = output.split_once("HTTP/1.").unwrap();
    for node in ["h1", "h2", "h3"] {
        assert!(files.contains(&format!("nodes/{node}/report.tar.gz")), "{files}");
        assert!(page.contains(" 200 OK") && page.contains(&format!("\"{node}\"")), "{page}");
    }
}
