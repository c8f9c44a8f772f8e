//! Invalid policies. The API server rejects most, but a newer one may accept unknown fields. Such a policy isolates its subject
//! and allows nothing, even through its valid rules.

use serde_json::{Value, json};

use super::Case;
use super::objects::{
    Direction, EVERYWHERE, all, around, block, block_without, expression, isolate, labelled, namespaces,
    network_policy, only, peers, pods, port_range,
};
use super::world::Addresses;

pub(super) fn cases(addresses: &Addresses<'_>) -> Vec<Case> {
    let in_peers = [bad_peers(), bad_blocks(addresses)].into_iter().flatten().map(|(name, peer)| {
        let bad = move |direction: Direction| json!({ direction.peers(): [peer, namespaces(all())] });
        (name, Box::new(bad) as Box<dyn Fn(Direction) -> Value>)
    });
    let in_ports = bad_ports().into_iter().map(|(name, port)| {
        let bad = move |_: Direction| json!({ "ports": [port, { "port": 80 }] });
        (name, Box::new(bad) as Box<dyn Fn(Direction) -> Value>)
    });
    let in_rules = in_peers.chain(in_ports).chain(bad_rules()).flat_map(|(name, rule)| {
        Case::both_directions(&format!("invalid: {name}"), move |direction| {
            [isolate(direction, labelled("pod", "a"), &[good(direction), rule(direction)])]
        })
    });
    in_rules.chain(bad_policies()).collect()
}

/// A rule that would allow something if its policy were valid.
fn good(direction: Direction) -> Value {
    peers(direction, &[namespaces(labelled("ns", "y"))])
}

fn bad_peers() -> Vec<(&'static str, Value)> {
    let selected = |name, selector| (name, pods(selector));
    vec![
        ("a peer of no form", json!({})),
        ("a peer of null alone", json!({ "podSelector": null })),
        ("a peer of an unknown form", json!({ "serviceSelector": {} })),
        ("a peer with an unknown field", json!({ "podSelector": {}, "serviceSelector": {} })),
        ("a block and pods in one peer", json!({ "podSelector": {}, "ipBlock": { "cidr": "0.0.0.0/0" } })),
        ("a block and a namespace in one peer", json!({ "namespaceSelector": {}, "ipBlock": { "cidr": "0.0.0.0/0" } })),
        selected("an unknown operator", expression("pod", "Like", &["a"])),
        selected("an operator in small letters", expression("pod", "in", &["a"])),
        selected("one of no values", expression("pod", "In", &[])),
        selected("none of no values", expression("pod", "NotIn", &[])),
        selected("existence with a value", expression("pod", "Exists", &["a"])),
        selected("absence with a value", expression("pod", "DoesNotExist", &["a"])),
        selected("an expression without a key", json!({ "matchExpressions": [{ "operator": "Exists" }] })),
        selected("an expression without an operator", json!({ "matchExpressions": [{ "key": "pod" }] })),
        selected("a selector with an unknown field", json!({ "matchNames": ["a"] })),
        selected("a label that is no text", json!({ "matchLabels": { "pod": 1 } })),
        ("a bad selector of namespaces", namespaces(expression("ns", "In", &[]))),
    ]
}

fn bad_blocks(addresses: &Addresses<'_>) -> Vec<(&'static str, Value)> {
    let [pod4, pod6] = (addresses.pod)("y", "a");
    vec![
        ("a block without a network", json!({ "ipBlock": { "except": [] } })),
        ("a block that is an address", block(pod4)),
        ("a prefix that is too long", block(format!("{pod4}/33"))),
        ("a block of words", block("everywhere")),
        ("a block with an unknown field", json!({ "ipBlock": { "cidr": "0.0.0.0/0", "only": [] } })),
        ("an exception outside of its block", block_without(only(pod4), &[only((addresses.pod)("y", "b")[0])])),
        ("an exception wider than its block", block_without(around(pod4, 24), &[around(pod4, 16)])),
        ("an exception of the other family", block_without(EVERYWHERE[0], &[only(pod6)])),
        ("an exception of words", json!({ "ipBlock": { "cidr": "0.0.0.0/0", "except": ["nothing"] } })),
    ]
}

fn bad_ports() -> Vec<(&'static str, Value)> {
    vec![
        ("a range that ends before it starts", port_range("TCP", 81, 80)),
        ("an end without a start", json!({ "endPort": 81 })),
        ("a range from a name", json!({ "port": "web", "endPort": 81 })),
        ("port zero", json!({ "port": 0 })),
        ("a port beyond the last one", json!({ "port": 65536 })),
        ("a range beyond the last port", json!({ "port": 80, "endPort": 65536 })),
        ("a protocol without ports", json!({ "protocol": "ICMP" })),
        ("a protocol in small letters", json!({ "protocol": "tcp" })),
        ("a port with an unknown field", json!({ "port": 80, "flags": "syn" })),
    ]
}

type Rule = (&'static str, Box<dyn Fn(Direction) -> Value>);

fn bad_rules() -> Vec<Rule> {
    vec![
        ("a rule with an unknown field", Box::new(|_| json!({ "action": "Deny" }))),
        (
            "peers of the other way",
            Box::new(|direction| if direction == Direction::In { json!({ "to": [] }) } else { json!({ "from": [] }) }),
        ),
        ("peers that are no list", Box::new(|direction| json!({ direction.peers(): pods(all()) }))),
        ("ports that are no list", Box::new(|_| json!({ "ports": { "port": 80 } }))),
    ]
}

fn bad_policies() -> Vec<Case> {
    let written = |name: &str, spec: Value| Case::new(format!("invalid: {name}"), [network_policy("x", spec)]);
    let a = labelled("pod", "a");
    let bad = expression("pod", "In", &[]);
    let everything = json!([{}]);
    vec![
        written(
            "a spec with an unknown field",
            json!({ "podSelector": a, "policyTypes": ["Ingress"], "ingress": everything, "priority": 1 }),
        ),
        written(
            "a bad subject is the whole namespace",
            json!({ "podSelector": bad, "policyTypes": ["Egress"], "egress": everything }),
        ),
        written(
            "an unknown type is both",
            json!({ "podSelector": a, "policyTypes": ["Ingress", "Forward"], "ingress": everything }),
        ),
        written(
            "a bad rule for the way that has no type",
            json!({ "podSelector": a, "policyTypes": ["Ingress"], "ingress": everything, "egress": [{ "to": [{}] }] }),
        ),
        written(
            "a bad rule of one way closes both",
            json!({ "policyTypes": ["Ingress", "Egress"], "ingress": everything, "egress": [{ "to": [{}] }] }),
        ),
        Case::new(
            "open: invalid: a policy without types isolates as a valid one does",
            [network_policy("x", json!({ "podSelector": a, "ingress": [{ "from": [{}] }] }))],
        ),
        Case::new(
            "invalid: a bad policy takes nothing from a good one",
            [
                isolate(Direction::In, a.clone(), &[json!({ "from": [{}] })]),
                isolate(Direction::In, all(), &[good(Direction::In)]),
            ],
        ),
    ]
}
