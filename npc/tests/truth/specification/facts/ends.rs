//! Endpoint identity: nodes, host-network pods and terminated pods.

use serde_json::{Value, json};

use super::super::evaluator::World;
use super::{connection, only_from, only_to, policy, reaches, world};

/// A pod of the namespace `x` on the node `h1`, with a label that no other pod has.
fn pod(name: &str, spec: Value, status: Value) -> Value {
    let mut pod = json!({
        "kind": "Pod",
        "metadata": { "namespace": "x", "name": name, "labels": { "late": name } },
        "spec": spec,
        "status": status,
    });
    pod["spec"]["nodeName"] = json!("h1");
    pod
}

#[test]
fn a_pod_reaches_itself() {
    let nothing = [policy(json!({ "policyTypes": ["Ingress", "Egress"] }))];
    assert!(reaches(&nothing, "x/a", "x/a", "TCP 80"));
    assert!(reaches(&nothing, "x/a", "10.32.1.1", "TCP 80"));
    assert!(!reaches(&nothing, "x/a", "x/b", "TCP 80"));
}

#[test]
fn only_its_own_node_reaches_an_isolated_pod() {
    let nothing = [policy(json!({ "policyTypes": ["Ingress"] }))];
    assert!(reaches(&nothing, "h1", "x/a", "TCP 80"));
    assert!(reaches(&nothing, "192.0.2.1", "x/a", "TCP 80"));
    assert!(!reaches(&nothing, "h2", "x/a", "TCP 80"));
}

#[test]
fn egress_policy_applies_to_the_pods_own_node() {
    assert!(!reaches(&[policy(json!({ "policyTypes": ["Egress"] }))], "x/a", "h1", "TCP 80"));
    let to_node = only_to(json!({ "to": [{ "ipBlock": { "cidr": "192.0.2.1/32" } }] }));
    assert!(reaches(&[to_node], "x/a", "h1", "TCP 80"));
}

#[test]
fn a_host_network_pod_counts_as_its_node() {
    let host = pod("host", json!({ "hostNetwork": true }), json!({ "phase": "Running", "podIP": "192.0.2.1" }));
    let isolated = [host.clone(), policy(json!({ "policyTypes": ["Ingress", "Egress"] }))];
    assert!(reaches(&isolated, "y/a", "x/host", "TCP 80"), "no policy selects it");
    assert!(reaches(&isolated, "x/host", "x/a", "TCP 80"), "it is the node of that pod");
    assert!(!reaches(&isolated, "x/host", "x/b", "TCP 80"));
    let selected = [host.clone(), only_from(json!({ "from": [{ "podSelector": {} }] }))];
    assert!(!reaches(&selected, "x/host", "x/b", "TCP 80"));
    let listed = [host, only_from(json!({ "from": [{ "ipBlock": { "cidr": "192.0.2.1/32" } }] }))];
    assert!(reaches(&listed, "x/host", "x/b", "TCP 80"));
}

#[test]
fn a_terminated_pods_address_can_be_reused() {
    let address = |phase| json!({ "phase": phase, "podIP": "10.32.1.9" });
    let late = policy(json!({ "podSelector": { "matchLabels": { "late": "done" } } }));
    let gone = pod("done", json!({}), address("Succeeded"));
    let next = pod("next", json!({}), address("Running"));
    assert!(!reaches(&[pod("done", json!({}), address("Running")), late.clone()], "y/a", "10.32.1.9", "TCP 80"));
    assert!(reaches(&[gone.clone(), late.clone()], "y/a", "10.32.1.9", "TCP 80"));
    assert!(reaches(&[gone.clone(), next.clone(), late], "y/a", "x/next", "TCP 80"));
    let from_it = only_from(json!({ "from": [{ "podSelector": { "matchLabels": { "late": "done" } } }] }));
    assert!(!reaches(&[gone, next, from_it], "10.32.1.9", "x/a", "TCP 80"));
}

#[test]
fn named_ports_include_sidecars_but_not_init_containers() {
    let container = |name, port: u16| json!({ "ports": [{ "name": name, "containerPort": port }] });
    let mut sidecar = container("beside", 90);
    sidecar["restartPolicy"] = json!("Always");
    let spec = json!({ "initContainers": [container("first", 91), sidecar] });
    let late = pod("late", spec, json!({ "phase": "Running", "podIP": "10.32.1.9" }));
    let policies = [late, only_from(json!({ "ports": [{ "port": "first" }, { "port": "beside" }] }))];
    assert!(reaches(&policies, "y/a", "x/late", "TCP 90"));
    assert!(!reaches(&policies, "y/a", "x/late", "TCP 91"));
}

#[test]
fn a_namespace_is_known_by_its_name_without_a_manifest() {
    let far = json!({
        "kind": "Pod", "metadata": { "namespace": "far", "name": "a" },
        "spec": { "nodeName": "h9" }, "status": { "podIP": "10.32.9.1", "hostIP": "192.0.2.9" },
    });
    let selector = json!({ "matchLabels": { "kubernetes.io/metadata.name": "far" } });
    let policies = [far, only_from(json!({ "from": [{ "namespaceSelector": selector }] }))];
    assert!(reaches(&policies, "far/a", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "192.0.2.9", "x/a", "TCP 80"));
}

#[test]
fn each_family_has_its_own_blocks() {
    let policies = [only_from(json!({ "from": [{ "ipBlock": { "cidr": "::/0" } }] }))];
    let world = World::new(&[world(), policies.into()].concat());
    let mut connection = connection("y/a", "x/a", "TCP 80");
    assert!(!world.allows(&connection));
    connection.v6 = true;
    assert!(world.allows(&connection));
}
