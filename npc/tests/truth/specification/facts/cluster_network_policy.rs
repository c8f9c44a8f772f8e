//! `ClusterNetworkPolicy`: tiers, order, peers, and what fails closed.

use serde_json::{Value, json};

use super::{only_from, policy, reaches};

/// A policy for all pods of the namespace `x`.
fn cluster_policy(tier: &str, priority: u32, rules: Value) -> Value {
    let mut spec = json!({ "tier": tier, "priority": priority, "subject": { "namespaces": named("x") } });
    for (way, rules) in rules.as_object().unwrap() {
        spec[way] = rules.clone();
    }
    json!({ "kind": "ClusterNetworkPolicy", "metadata": { "name": format!("{tier}-{priority}") }, "spec": spec })
}

/// A policy of one rule for what comes from a namespace.
fn on(tier: &str, priority: u32, action: &str, namespace: &str) -> Value {
    cluster_policy(tier, priority, json!({ "ingress": [rule(action, json!({ "namespaces": named(namespace) }))] }))
}

fn rule(action: &str, peer: Value) -> Value {
    json!({ "action": action, "from": [peer] })
}

fn named(namespace: &str) -> Value {
    json!({ "matchLabels": { "kubernetes.io/metadata.name": namespace } })
}

/// Lets nothing into the namespace `x`.
fn isolated() -> Value {
    policy(json!({ "policyTypes": ["Ingress"] }))
}

#[test]
fn the_admin_tier_takes_precedence() {
    assert!(reaches(&[on("Admin", 1, "Accept", "y"), isolated()], "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&[on("Admin", 1, "Deny", "y"), only_from(json!({}))], "y/a", "x/a", "TCP 80"));
}

#[test]
fn pass_delegates_to_the_next_tier() {
    let deny = on("Admin", 2, "Deny", "y");
    assert!(!reaches(std::slice::from_ref(&deny), "y/a", "x/a", "TCP 80"));
    assert!(reaches(&[on("Admin", 1, "Pass", "y"), deny.clone()], "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&[on("Admin", 1, "Pass", "y"), deny.clone(), isolated()], "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&[on("Admin", 1, "Pass", "y"), deny, on("Baseline", 1, "Deny", "y")], "y/a", "x/a", "TCP 80"));
}

#[test]
fn the_baseline_is_for_pods_that_no_policy_isolates() {
    let deny = on("Baseline", 1, "Deny", "y");
    assert!(!reaches(std::slice::from_ref(&deny), "y/a", "x/a", "TCP 80"));
    assert!(reaches(&[deny.clone(), only_from(json!({}))], "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&[deny, policy(json!({ "policyTypes": ["Egress"] }))], "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&[on("Baseline", 1, "Accept", "y"), isolated()], "y/a", "x/a", "TCP 80"));
}

#[test]
fn priority_order_is_independent_of_manifest_order() {
    let (deny, accept) = (on("Admin", 10, "Deny", "y"), on("Admin", 9, "Accept", "y"));
    assert!(reaches(&[deny.clone(), accept.clone()], "y/a", "x/a", "TCP 80"));
    assert!(reaches(&[accept, deny], "y/a", "x/a", "TCP 80"));
}

#[test]
fn the_first_rule_that_matches_decides() {
    let b = json!({ "pods": { "podSelector": { "matchLabels": { "pod": "b" } } } });
    let rules = json!({ "ingress": [rule("Accept", b), rule("Deny", json!({ "namespaces": {} }))] });
    let policies = [cluster_policy("Admin", 1, rules)];
    assert!(reaches(&policies, "y/b", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "y/a", "x/a", "TCP 80"));
}

#[test]
fn an_accept_rule_does_not_isolate() {
    let policies = [on("Admin", 1, "Accept", "y")];
    assert!(reaches(&policies, "z/a", "x/a", "TCP 80"));
    assert!(reaches(&policies, "x/a", "z/a", "TCP 80"));
}

#[test]
fn nodes_and_networks_are_egress_peers() {
    let deny = |peer: Value| [cluster_policy("Admin", 1, json!({ "egress": [{ "action": "Deny", "to": [peer] }] }))];
    let nodes = deny(json!({ "nodes": { "matchLabels": { "node": "h2" } } }));
    assert!(!reaches(&nodes, "x/a", "h2", "TCP 80"));
    assert!(!reaches(&nodes, "x/a", "192.0.2.2", "TCP 80"));
    assert!(reaches(&nodes, "x/a", "h1", "TCP 80"));
    let networks = deny(json!({ "networks": ["10.32.2.0/24", "198.51.100.0/24"] }));
    assert!(!reaches(&networks, "x/a", "198.51.100.7", "TCP 80"));
    assert!(!reaches(&networks, "x/a", "y/a", "TCP 80"));
    assert!(reaches(&networks, "x/a", "z/a", "TCP 80"));
}

#[test]
fn protocols_narrow_a_rule() {
    let with = |protocol: Value| {
        let rule = json!({ "action": "Deny", "from": [{ "namespaces": {} }], "protocols": [protocol] });
        [cluster_policy("Admin", 1, json!({ "ingress": [rule] }))]
    };
    let number = with(json!({ "udp": { "destinationPort": { "number": 80 } } }));
    assert!(!reaches(&number, "y/a", "x/a", "UDP 80"));
    assert!(reaches(&number, "y/a", "x/a", "TCP 80"));
    let range = with(json!({ "tcp": { "destinationPort": { "range": { "start": 80, "end": 90 } } } }));
    assert!(!reaches(&range, "y/a", "x/a", "TCP 90"));
    assert!(reaches(&range, "y/a", "x/a", "TCP 91"));
    let name = with(json!({ "destinationNamedPort": "web" }));
    assert!(!reaches(&name, "y/a", "x/c", "UDP 80"), "whatever its protocol");
    assert!(reaches(&name, "y/a", "x/c", "TCP 80"));
}

#[test]
fn an_unknown_peer_type_fails_closed() {
    for unknown in [json!({}), json!({ "services": {} }), json!({ "networks": ["10.32.3.0/24"] })] {
        let rules =
            |action| json!({ "ingress": [{ "action": action, "from": [{ "namespaces": named("y") }, unknown] }] });
        let accept = [cluster_policy("Admin", 1, rules("Accept")), isolated()];
        assert!(!reaches(&accept, "y/a", "x/a", "TCP 80"));
        for action in ["Deny", "Pass"] {
            let policies = [cluster_policy("Admin", 1, rules(action))];
            assert!(!reaches(&policies, "z/a", "x/a", "TCP 80"));
            assert!(!reaches(&policies, "198.51.100.7", "x/a", "TCP 80"));
            assert!(reaches(&policies, "x/a", "z/a", "TCP 80"), "the other way is not concerned");
            assert!(reaches(&policies, "h1", "x/a", "TCP 80"), "probes go on");
        }
    }
}

#[test]
fn domain_name_peers_fail_closed() {
    let rules = |action| json!({ "egress": [{ "action": action, "to": [{ "domainNames": ["example.org"] }] }] });
    assert!(reaches(&[cluster_policy("Admin", 1, rules("Accept"))], "x/a", "198.51.100.7", "TCP 443"));
    assert!(!reaches(&[cluster_policy("Admin", 1, rules("Deny"))], "x/a", "198.51.100.7", "TCP 443"));
}
