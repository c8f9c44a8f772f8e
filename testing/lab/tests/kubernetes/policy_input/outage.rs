//! Failing watches, and restarts while the API server is down.

use std::fs;
use std::time::{Duration, Instant};

use meshwork_lab::{Lab, Progress, Running, eventually, took_within};
use serde_json::{Value, json};

use super::node::{Node, TIMEOUT, service};
use crate::tools;

const DNS: &str = "cluster DNS:";
const POLICY: &str = "network policy:";
const SIDECAR: &str = "mesh-cluster:";

const CACHES: [&str; 2] = ["dns-cache", "policy-cache"];

const DETECTION_TARGET: Duration = Duration::from_secs(30);

#[track_caller]
pub(super) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    eventually(TIMEOUT, what, || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(what.to_owned()) }))
        .unwrap();
}

/// Starts the node with roles that allow lists but not all watches, then corrects them. Returns the controller and the sidecar.
pub(super) fn a_failing_watch_stops_a_rollout(node: &Node<'_>) -> [Running; 2] {
    // The server accepts a condition without the time that its schema requires.
    let mut web = service("web", "10.96.0.11");
    web["status"] = json!({ "conditions": [{ "type": "Odd", "status": "True", "reason": "Odd", "message": "" }] });
    node.api.apply(&web).unwrap();
    // It also accepts times that the typed client cannot represent.
    for (kind, metadata) in [
        ("Namespace", json!({ "name": "lab" })),
        ("Node", json!({ "name": "h1" })),
        ("Pod", json!({ "name": "client", "namespace": "lab" })),
    ] {
        let odd = json!({ "type": "Odd", "status": "True", "lastTransitionTime": "9999-12-31T23:59:59Z" });
        node.api
            .patch_status(
                &json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, "status": { "conditions": [odd] } }),
            )
            .unwrap();
    }
    node.install(&[
        ("services], verbs: [list, watch]", "services], verbs: [list]"),
        ("pods], verbs: [list, watch]", "pods], verbs: [list]"),
    ]);
    let requests = node.policy_api_requests();
    node.host.stop().unwrap();
    node.start_daemon();
    let running = [node.start_controller(), node.start_sidecar()];
    node.wait_for_status(&[DNS, POLICY, SIDECAR], "grant `list` and `watch`");
    assert_eq!(node.probes(), [false; 2]);
    node.install(&[]);
    node.wait_for_status(&[], "");
    wait_until("both probes to pass", || node.probes() == [true; 2]);
    assert!(node.resolve("web").contains("10.96.0.11"));
    assert_eq!(node.policy_api_requests() - requests, 4, "one request for each version of a missing kind");
    running
}

/// Expects one policy, a baseline that denies port 80, and these warnings.
pub(super) fn a_node_reboots_during_an_outage(lab: &Lab, node: &Node<'_>, running: [Running; 2], warnings: &[&str]) {
    let Node { host, api, api_host } = node;
    let (settings, allow, old) = (node.prepare().unwrap(), allow_client(), service("old", "10.96.0.12"));
    [&allow, &old].into_iter().for_each(|object| api.apply(object).unwrap());
    let snapshots = CACHES.map(|cache| host.state().join(cache).join("snapshot.json"));
    let read = || snapshots.each_ref().map(|file| fs::read_to_string(file).unwrap());
    wait_until("both changes on disk", || read()[0].contains("10.96.0.12") && read()[1].contains("allow-client"));
    assert!(!read().concat().contains("confidential"));
    a_hung_server_is_noticed(node, &settings);

    let rule = "iif != lo tcp dport 6443 reject with tcp reset";
    api_host
        .exec([
            "nft",
            &format!("table inet outage {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"),
        ])
        .unwrap();
    api.thaw();
    drop(running);
    lab.reboot(1).unwrap();

    // Valid JSON that would open the port to every pod, and a cache from another cluster.
    let intact = read();
    fs::write(&snapshots[1], intact[1].replace("Deny", "Allow")).unwrap();
    fs::write(&snapshots[0], intact[0].replace(r#""cluster":""#, r#""cluster":"0"#)).unwrap();
    node.start_daemon();
    let controller = node.start_controller();
    node.wait_for_status(&[DNS], "belongs to another cluster");
    node.wait_for_status(&[POLICY], "it is damaged");
    assert!(node.resolve("web").contains("SERVFAIL"));
    assert!(host.pod("client").is_err(), "no pod starts without rules");
    drop(controller);
    host.stop().unwrap();

    snapshots.iter().zip(intact).for_each(|(file, text)| fs::write(file, text).unwrap());
    node.start_daemon();
    let controller = node.start_controller();
    node.wait_for_status(&[DNS, POLICY], "cached data");
    assert!(node.resolve("old").contains("10.96.0.12"));
    let [client, server] = node.attach();
    client.assert_access(&server, true);
    server.assert_access(&client, false);

    // A read-only cache may have missed changes, so it must not replace the installed rules.
    drop(controller);
    let controller = node.start_read_only_controller();
    node.wait_for_status(&[POLICY], "older than the installed state");
    client.assert_access(&server, true);
    server.assert_access(&client, false);
    drop(controller);
    let running = [node.start_controller(), node.start_sidecar()];
    node.wait_for_status(&[POLICY], "cached data");

    [&allow, &old, &definition("baselineadmin")].into_iter().for_each(|object| api.delete(object));
    deny_server_with_v1beta1(node);
    let metadata = json!({ "name": "meshwork", "namespace": "kube-system" });
    api.apply(&json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": { "accepted": "a5".repeat(32) } })).unwrap();
    api_host.exec(["nft", "delete table inet outage"]).unwrap();
    node.wait_for_status(&[SIDECAR], "started with cached settings");
    assert!(node.prepare().unwrap().contains("secret-accepted"));
    node.wait_for_policies(1, warnings);
    node.wait_for_status(&[], "");
    assert!(node.resolve("old").contains("NXDOMAIN") && node.resolve("web").contains("10.96.0.11"));
    client.assert_access(&server, false);
    server.assert_access(&client, true);

    drop(running);
    let remaining = || CACHES.map(|cache| host.state().join(cache).exists());
    host.purge_policies().unwrap();
    assert_eq!(remaining(), [true, false]);
    host.stop().unwrap();
    host.exec(host.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
    assert_eq!(remaining(), [false; 2]);
}

/// The kernel of a suspended server still answers TCP keepalives, so only the heartbeat watch can notice it.
fn a_hung_server_is_noticed(node: &Node<'_>, settings: &str) {
    let sockets = node.host.exec(["ss", "-Htno", "state", "established", "dport", "6443"]).unwrap();
    assert!(sockets.contains("keepalive"), "{sockets}");
    node.api.freeze();
    let frozen_at = Instant::now();
    assert_eq!(node.prepare().unwrap(), settings);
    node.wait_for_status(&[DNS, POLICY, SIDECAR], "the last known state is in use");
    took_within("all components reported a hung API server", frozen_at.elapsed(), DETECTION_TARGET);
    assert_eq!(node.probes(), [true; 2]);
}

/// Depends on the labels and named ports of cached pods.
fn allow_client() -> Value {
    let app = |name| json!({ "matchLabels": { "app": name } });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "allow-client", "namespace": "lab" },
        "spec": { "podSelector": app("server"), "ingress": [{ "from": [{ "podSelector": app("client") }], "ports": [{ "port": "http" }] }] },
    })
}

fn definition(prefix: &str) -> Value {
    let name = format!("{prefix}networkpolicies.policy.networking.k8s.io");
    json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": { "name": name } })
}

/// Replaces the CRD with upstream's newer one. Its first version, `v1alpha2`, is switched off so that it cannot be the one in use.
fn deny_server_with_v1beta1(Node { api, .. }: &Node<'_>) {
    let old = definition("cluster");
    let name = old["metadata"]["name"].as_str().unwrap();
    api.delete(&old);
    wait_until("the CRD to be deleted", || api.all_like(&old).iter().all(|crd| crd["metadata"]["name"] != name));
    let file = tools::share("policy_api", "v1beta1").join("policy.networking.k8s.io_clusternetworkpolicies.yaml");
    api.apply_definition(name, &fs::read_to_string(file).unwrap().replacen("served: true", "served: false", 1))
        .unwrap();
    let policy = json!({
        "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy", "metadata": { "name": "beta" },
        "spec": {
            "tier": "Admin", "priority": 1, "ingress": [{ "action": "Deny", "from": [{ "namespaces": {} }] }],
            "subject": { "pods": { "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "server" } } } },
        },
    });
    api.wait_for_kind(&policy);
    api.apply(&policy).unwrap();
}
