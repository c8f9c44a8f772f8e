//! Invalid `ClusterNetworkPolicy` rules, which fail closed.

use serde_json::{Value, json};

use super::objects::{
    Direction, EVERYWHERE, act, act_at, all, cluster_policy, cluster_policy_of, every_pod_of, expression, labelled,
    name, number, range,
};
use super::world::Addresses;
use super::{Case, titled};

pub(super) fn cases(addresses: &Addresses<'_>) -> Vec<Case> {
    let both_directions = bad_peers().into_iter().flat_map(|(name, peer)| {
        Case::both_directions(&format!("not understood: {name}"), move |direction| actions(direction, &peer))
            .into_iter()
    });
    let one_way = bad_peers_in().into_iter().map(|(name, peer)| (Direction::In, name, peer));
    let other_way = bad_peers_out(addresses).into_iter().map(|(name, peer)| (Direction::Out, name, peer));
    let of_one_way = one_way.chain(other_way).map(|(direction, name, peer)| {
        Case::new(format!("{}, {}", titled("not understood", name), direction.rules()), actions(direction, &peer))
    });
    both_directions.chain(of_one_way).chain(bad_protocols()).chain(bad_rules()).chain(bad_policies()).collect()
}

fn subject(pod: &str) -> Value {
    json!({ "pods": { "podSelector": labelled("pod", pod) } })
}

/// Uses the peer, next to a valid one, in an Accept rule for pods `a`, Deny for `b` and Pass for `c`.
fn actions(direction: Direction, peer: &Value) -> Vec<Value> {
    let (y, everyone) = (every_pod_of(labelled("ns", "y")), every_pod_of(all()));
    let rule = |action| act(action, direction, &[y.clone(), peer.clone()]);
    vec![
        cluster_policy("Admin", 1, subject("a"), direction, &[rule("Accept"), act("Deny", direction, &[everyone])]),
        cluster_policy("Admin", 2, subject("b"), direction, &[rule("Deny")]),
        cluster_policy("Baseline", 3, subject("c"), direction, &[rule("Pass")]),
    ]
}

fn bad_peers() -> Vec<(&'static str, Value)> {
    vec![
        ("a peer of no form", json!({})),
        ("a peer of an unknown form", json!({ "serviceAccounts": {} })),
        ("a peer of two forms", json!({ "namespaces": {}, "pods": { "podSelector": {} } })),
        ("a peer with a bad selector", every_pod_of(expression("ns", "In", &[]))),
        ("pods without a selector of pods", json!({ "pods": { "namespaceSelector": {} } })),
    ]
}

fn bad_peers_in() -> Vec<(&'static str, Value)> {
    vec![("networks", json!({ "networks": EVERYWHERE })), ("nodes", json!({ "nodes": {} }))]
}

fn bad_peers_out(addresses: &Addresses<'_>) -> Vec<(&'static str, Value)> {
    let [pod4, _] = (addresses.pod)("y", "a");
    vec![
        ("names of domains", json!({ "domainNames": ["example.org"] })),
        ("a network of words", json!({ "networks": ["everywhere"] })),
        ("a network that is an address", json!({ "networks": [pod4] })),
        ("open: no networks", json!({ "networks": [] })),
        ("open: bits beyond the prefix", json!({ "networks": [format!("{pod4}/24")] })),
    ]
}

/// The specification defines failing closed only for peers.
fn bad_protocols() -> Vec<Case> {
    [
        ("a protocol of no form", json!({})),
        ("an unknown protocol", json!({ "icmp": {} })),
        ("two protocols in one", json!({ "tcp": number("tcp", 80)["tcp"], "udp": number("udp", 80)["udp"] })),
        ("an unknown detail of a protocol", json!({ "tcp": { "flags": ["syn"] } })),
        ("port zero", number("tcp", 0)),
        ("a range that ends before it starts", range("tcp", 81, 80)),
        ("a range of one", range("tcp", 80, 80)),
        ("a name that is empty", name("")),
    ]
    .into_iter()
    .flat_map(|(name, protocol)| {
        let peers = [every_pod_of(labelled("ns", "y"))];
        ruled(name, |direction, action| act_at(action, direction, &peers, std::slice::from_ref(&protocol)))
    })
    .collect()
}

fn bad_rules() -> Vec<Case> {
    let y = || every_pod_of(labelled("ns", "y"));
    let rules = [
        ruled("no peers", |direction, action| act(action, direction, &[])),
        ruled("no protocols", move |direction, action| act_at(action, direction, &[y()], &[])),
        ruled(
            "an unknown field of a rule",
            move |direction, action| json!({ "action": action, direction.peers(): [y()], "schedule": "nightly" }),
        ),
        vec![
            Case::new(
                "open: not understood: an unknown action",
                [cluster_policy("Admin", 1, subject("a"), Direction::In, &[act("Log", Direction::In, &[y()])])],
            ),
            Case::new(
                "open: not understood: the name of a port on networks",
                [cluster_policy(
                    "Admin",
                    1,
                    subject("a"),
                    Direction::Out,
                    &[act_at("Deny", Direction::Out, &[json!({ "networks": EVERYWHERE })], &[name("web")])],
                )],
            ),
        ],
    ];
    rules.into_iter().flatten().collect()
}

/// A bad rule to accept for the pods `a`, and one to deny for `b`.
fn ruled(name: &str, rule: impl Fn(Direction, &str) -> Value) -> Vec<Case> {
    Case::both_directions(&format!("open: not understood: {name}"), |direction| {
        let rest = act("Deny", direction, &[every_pod_of(all())]);
        [
            cluster_policy("Admin", 1, subject("a"), direction, &[rule(direction, "Accept"), rest]),
            cluster_policy("Admin", 2, subject("b"), direction, &[rule(direction, "Deny")]),
        ]
    })
}

fn bad_policies() -> Vec<Case> {
    let spec = |field: &str, value: Value| {
        let mut spec = json!({
            "tier": "Admin", "priority": 5, "subject": subject("a"),
            "ingress": [act("Accept", Direction::In, &[every_pod_of(labelled("ns", "y"))])],
            "egress": [act("Deny", Direction::Out, &[every_pod_of(labelled("ns", "y"))])],
        });
        spec[field] = value;
        cluster_policy_of(spec)
    };
    [
        ("an unknown field of a policy", spec("schedule", json!("nightly"))),
        ("an unknown tier", spec("tier", json!("Platform"))),
        ("a subject of no form", spec("subject", json!({}))),
        ("a subject of an unknown form", spec("subject", json!({ "nodes": {} }))),
        ("a subject with a bad selector", spec("subject", every_pod_of(expression("ns", "Like", &["x"])))),
    ]
    .map(|(name, policy)| Case::new(format!("open: not understood: {name}"), [policy]))
    .into()
}
