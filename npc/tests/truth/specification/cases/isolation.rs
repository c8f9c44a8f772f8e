//! Which directions a policy isolates, and how several add up.

use serde_json::{Value, json};

use super::Case;
use super::objects::{Direction, all, isolate, isolate_in, labelled, namespaces, network_policy, peers, pods};

pub(super) fn cases() -> Vec<Case> {
    [types(), rules(), sums()].into_iter().flatten().collect()
}

/// A policy for all pods of the namespace `x`, written as it is.
fn written(name: &str, spec: Value) -> Case {
    Case::new(name, [network_policy("x", spec)])
}

/// Lets something through, but not everything.
fn some(direction: Direction) -> Value {
    peers(direction, &[namespaces(labelled("ns", "y"))])
}

fn types() -> Vec<Case> {
    let (inward, outward) = ([some(Direction::In)], [some(Direction::Out)]);
    vec![
        Case::new("no policy at all", []),
        written("an empty spec isolates all pods for ingress", json!({})),
        written("no types and no rules mean ingress", json!({ "podSelector": {} })),
        written("no types and a rule for ingress mean ingress", json!({ "podSelector": {}, "ingress": inward })),
        written("no types and a rule for egress mean both", json!({ "podSelector": {}, "egress": outward })),
        written("no types and rules for both mean both", json!({ "ingress": inward, "egress": outward })),
        written("an empty list of types is none", json!({ "policyTypes": [], "egress": outward })),
        written("types that are null are none", json!({ "policyTypes": null, "egress": outward })),
        written("open: an empty list for egress isolates nothing", json!({ "podSelector": {}, "egress": [] })),
        written("both types and no rules", json!({ "policyTypes": ["Ingress", "Egress"] })),
        written("both types the other way round", json!({ "policyTypes": ["Egress", "Ingress"], "ingress": inward })),
        written("a type named twice", json!({ "policyTypes": ["Egress", "Egress"], "egress": outward })),
        written("rules for ingress without its type", json!({ "policyTypes": ["Egress"], "ingress": inward })),
        written("rules for egress without its type", json!({ "policyTypes": ["Ingress"], "egress": outward })),
        written("a pod selector that is null", json!({ "podSelector": null, "policyTypes": ["Ingress"] })),
    ]
}

fn rules() -> Vec<Case> {
    let rule = |name, rule: fn(Direction) -> Value| {
        Case::both_directions(name, |direction| [isolate(direction, all(), &[rule(direction)])])
    };
    let list = |name, list: fn(Direction) -> Value| {
        Case::both_directions(name, move |direction| {
            let spec = json!({ "policyTypes": [direction.name()], direction.rules(): list(direction) });
            [network_policy("x", spec)]
        })
    };
    [
        list("no rules allow nothing", |_| json!([])),
        list("rules that are null allow nothing", |_| Value::Null),
        rule("an empty rule allows everything", |_| json!({})),
        rule("an empty list of peers is everyone", |direction| json!({ direction.peers(): [] })),
        rule("peers that are null are everyone", |direction| json!({ direction.peers(): null })),
        rule(
            "an empty list of ports is all of them",
            |direction| json!({ direction.peers(): [pods(all())], "ports": [] }),
        ),
        rule(
            "ports that are null are all of them",
            |direction| json!({ direction.peers(): [pods(all())], "ports": null }),
        ),
        list("a narrow rule before an empty one", |direction| json!([some(direction), {}])),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn sums() -> Vec<Case> {
    let from = |direction, namespace: &str| peers(direction, &[namespaces(labelled("ns", namespace))]);
    let only = |direction, namespace: &str| isolate(direction, labelled("pod", "a"), &[from(direction, namespace)]);
    let sums = [
        Case::both_directions("two policies for a pod add up", |direction| {
            [only(direction, "y"), only(direction, "z")]
        }),
        Case::both_directions("two rules of a policy add up", |direction| {
            [isolate(direction, all(), &[from(direction, "y"), from(direction, "z")])]
        }),
        Case::both_directions("a policy that allows nothing takes nothing away", |direction| {
            [isolate(direction, all(), &[]), only(direction, "y")]
        }),
        Case::both_directions("a policy that allows everything wins", |direction| {
            [only(direction, "y"), isolate(direction, all(), &[json!({})])]
        }),
        Case::both_directions("each pod has its own policy", |direction| {
            [only(direction, "y"), isolate(direction, labelled("pod", "b"), &[from(direction, "z")])]
        }),
        Case::both_directions("a policy is for its own namespace", |direction| {
            [isolate_in("y", direction, labelled("pod", "a"), &[])]
        }),
        Case::both_directions("each namespace has its own policy", |direction| {
            ["x", "y", "z"].map(|namespace| isolate_in(namespace, direction, all(), &[from(direction, namespace)]))
        }),
        Case::both_directions("a policy in a namespace without pods", |direction| {
            [isolate_in("w", direction, all(), &[])]
        }),
        vec![
            Case::new(
                "both ends have to allow a connection",
                [
                    isolate_in("x", Direction::Out, all(), &[from(Direction::Out, "y")]),
                    isolate_in("y", Direction::In, labelled("pod", "a"), &[from(Direction::In, "x")]),
                    isolate_in("y", Direction::In, labelled("pod", "b"), &[from(Direction::In, "z")]),
                ],
            ),
            Case::new(
                "nothing in one way, everything in the other",
                [isolate(Direction::In, all(), &[]), isolate(Direction::Out, all(), &[json!({})])],
            ),
        ],
    ];
    sums.into_iter().flatten().collect()
}
