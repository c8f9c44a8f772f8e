//! `NetworkPolicy`: isolation, selectors, blocks, ports, and what is invalid.

use serde_json::json;

use super::{only_from, only_to, policy, reaches};

#[test]
fn without_a_policy_everything_is_allowed() {
    assert!(reaches(&[], "y/a", "x/a", "TCP 80"));
    assert!(reaches(&[], "198.51.100.7", "x/a", "SCTP 9"));
}

#[test]
fn ingress_and_egress_are_isolated_separately() {
    let inward = [policy(json!({ "policyTypes": ["Ingress"] }))];
    assert!(!reaches(&inward, "y/a", "x/a", "TCP 80"));
    assert!(reaches(&inward, "x/a", "y/a", "TCP 80"));
    let outward = [policy(json!({ "policyTypes": ["Egress"] }))];
    assert!(reaches(&outward, "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&outward, "x/a", "y/a", "TCP 80"));
}

#[test]
fn policy_types_default_to_ingress_plus_egress_if_it_has_rules() {
    assert!(!reaches(&[policy(json!({}))], "y/a", "x/a", "TCP 80"));
    assert!(reaches(&[policy(json!({}))], "x/a", "y/a", "TCP 80"));
    let both = [policy(json!({ "egress": [{ "ports": [{ "port": 81 }] }] }))];
    assert!(!reaches(&both, "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&both, "x/a", "y/a", "TCP 80"));
    assert!(reaches(&both, "x/a", "y/a", "TCP 81"));
}

#[test]
fn a_policy_concerns_the_pods_it_selects_in_its_namespace() {
    let policies = [policy(json!({ "podSelector": { "matchLabels": { "pod": "a" } } }))];
    assert!(!reaches(&policies, "y/a", "x/a", "TCP 80"));
    assert!(reaches(&policies, "y/a", "x/b", "TCP 80"));
    assert!(reaches(&policies, "x/a", "y/a", "TCP 80"));
}

#[test]
fn policies_add_up() {
    let from = |pod| only_from(json!({ "from": [{ "podSelector": { "matchLabels": { "pod": pod } } }] }));
    let policies = [from("b"), from("c")];
    assert!(reaches(&policies, "x/b", "x/a", "TCP 80"));
    assert!(reaches(&policies, "x/c", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "x/a", "x/b", "TCP 80"));
}

#[test]
fn both_ends_have_to_allow_a_connection() {
    let policies = [only_to(json!({})), only_from(json!({ "ports": [{ "port": 80 }] }))];
    assert!(reaches(&policies, "x/a", "x/b", "TCP 80"));
    assert!(!reaches(&policies, "x/a", "x/b", "TCP 81"));
}

#[test]
fn an_empty_rule_allows_everything_and_no_rule_nothing() {
    assert!(reaches(&[only_from(json!({}))], "198.51.100.7", "x/a", "UDP 5"));
    assert!(reaches(&[only_from(json!({ "from": [], "ports": [] }))], "198.51.100.7", "x/a", "UDP 5"));
    assert!(!reaches(&[policy(json!({ "ingress": [] }))], "198.51.100.7", "x/a", "UDP 5"));
}

#[test]
fn selectors_of_one_peer_are_both_needed_and_those_of_two_are_alternatives() {
    let (y, b) = (json!({ "matchLabels": { "ns": "y" } }), json!({ "matchLabels": { "pod": "b" } }));
    let one = [only_from(json!({ "from": [{ "namespaceSelector": y, "podSelector": b }] }))];
    assert!(reaches(&one, "y/b", "x/a", "TCP 80"));
    assert!(!reaches(&one, "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&one, "x/b", "x/a", "TCP 80"));
    let two = [only_from(json!({ "from": [{ "namespaceSelector": y }, { "podSelector": b }] }))];
    assert!(reaches(&two, "y/a", "x/a", "TCP 80"));
    assert!(reaches(&two, "x/b", "x/a", "TCP 80"));
    assert!(!reaches(&two, "z/b", "x/a", "TCP 80"));
}

#[test]
fn not_in_matches_a_missing_label() {
    let peer = |operator, values: &[&str]| {
        let expression = json!({ "key": "colour", "operator": operator, "values": values });
        [only_from(json!({ "from": [{ "podSelector": { "matchExpressions": [expression] } }] }))]
    };
    assert!(reaches(&peer("NotIn", &["red"]), "x/b", "x/a", "TCP 80"));
    assert!(reaches(&peer("DoesNotExist", &[]), "x/b", "x/a", "TCP 80"));
    assert!(!reaches(&peer("In", &["red"]), "x/b", "x/a", "TCP 80"));
    assert!(!reaches(&peer("Exists", &[]), "x/b", "x/a", "TCP 80"));
}

#[test]
fn ip_block_exceptions_apply_to_any_endpoint() {
    let block = json!({ "cidr": "0.0.0.0/0", "except": ["10.32.2.0/24", "198.51.100.0/24"] });
    let policies = [only_from(json!({ "from": [{ "ipBlock": block }] }))];
    assert!(reaches(&policies, "z/a", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "y/a", "x/a", "TCP 80"));
    assert!(reaches(&policies, "203.0.113.1", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "198.51.100.7", "x/a", "TCP 80"));
}

#[test]
fn the_protocol_defaults_to_tcp() {
    let policies = [only_from(json!({ "ports": [{ "port": 80 }, { "protocol": "UDP" }] }))];
    assert!(reaches(&policies, "y/a", "x/a", "TCP 80"));
    assert!(!reaches(&policies, "y/a", "x/a", "TCP 81"));
    assert!(reaches(&policies, "y/a", "x/a", "UDP 81"));
    assert!(!reaches(&policies, "y/a", "x/a", "SCTP 80"));
}

#[test]
fn port_ranges_are_inclusive() {
    let policies = [only_from(json!({ "ports": [{ "port": 80, "endPort": 90 }] }))];
    let open = ["TCP 79", "TCP 80", "TCP 90", "TCP 91"].map(|port| reaches(&policies, "y/a", "x/a", port));
    assert_eq!(open, [false, true, true, false]);
}

#[test]
fn a_named_port_resolves_at_the_destination() {
    let port = json!({ "ports": [{ "port": "web" }] });
    for policies in [[only_to(port.clone())], [only_from(port)]] {
        assert!(reaches(&policies, "x/c", "x/a", "TCP 80"));
        assert!(!reaches(&policies, "x/c", "x/a", "TCP 81"));
        assert!(reaches(&policies, "x/c", "x/b", "TCP 81"));
        // There it is a port of UDP.
        assert!(!reaches(&policies, "x/a", "x/c", "TCP 80"));
        assert!(!reaches(&policies, "x/a", "x/c", "UDP 80"));
    }
}

#[test]
fn external_hosts_have_no_named_ports() {
    let policies = [only_to(json!({ "ports": [{ "port": "web" }] }))];
    assert!(!reaches(&policies, "x/a", "198.51.100.7", "TCP 80"));
}

#[test]
fn an_invalid_policy_isolates_and_allows_nothing() {
    let invalid = only_from(json!({ "from": [{ "namespaceSelector": {} }, {}] }));
    assert!(!reaches(std::slice::from_ref(&invalid), "y/a", "x/a", "TCP 80"));
    assert!(reaches(std::slice::from_ref(&invalid), "x/a", "y/a", "TCP 80"));
    assert!(reaches(&[invalid, only_from(json!({}))], "y/a", "x/a", "TCP 80"));
}

#[test]
fn an_invalid_subject_is_the_whole_namespace() {
    let selector = json!({ "matchExpressions": [{ "key": "pod", "operator": "Like", "values": ["a"] }] });
    let policies = [policy(json!({ "podSelector": selector, "policyTypes": ["Ingress"], "ingress": [{}] }))];
    assert!(!reaches(&policies, "y/a", "x/b", "TCP 80"));
    assert!(reaches(&policies, "x/b", "y/a", "TCP 80"));
}

#[test]
fn an_unknown_type_isolates_both_directions() {
    let policies = [policy(json!({ "policyTypes": ["Forward"], "ingress": [{}], "egress": [{}] }))];
    assert!(!reaches(&policies, "y/a", "x/b", "TCP 80"));
    assert!(!reaches(&policies, "x/b", "y/a", "TCP 80"));
}
