//! `ClusterNetworkPolicy` peers: pods in both directions, and nodes and networks for egress.

use serde_json::{Value, json};

use super::Case;
use super::objects::{
    Direction, EVERYWHERE, act, all, around, cluster_policy, every_pod_of, expression, labelled, networks, only,
    some_pods_of,
};
use super::world::{Addresses, STRANGERS};

pub(super) fn cases(addresses: &Addresses<'_>) -> Vec<Case> {
    let of_pods = pods().into_iter().flat_map(|(name, peers)| {
        let accepted = peers.clone();
        [
            Case::both_directions(&format!("to deny {name}"), move |direction| {
                [admin(direction, &[act("Deny", direction, &peers)])]
            }),
            Case::both_directions(&format!("to accept only {name}"), move |direction| {
                [accept_only(direction, &accepted)]
            }),
        ]
    });
    let of_others = others(addresses).into_iter().map(|(name, peers)| {
        vec![
            Case::new(format!("to deny {name}"), [admin(Direction::Out, &[act("Deny", Direction::Out, &peers)])]),
            Case::new(format!("to accept only {name}"), [accept_only(Direction::Out, &peers)]),
        ]
    });
    of_pods.chain(of_others).flatten().collect()
}

fn admin(direction: Direction, rules: &[Value]) -> Value {
    cluster_policy("Admin", 5, every_pod_of(labelled("ns", "x")), direction, rules)
}

/// Denies all other peers that a rule in this direction can match.
fn accept_only(direction: Direction, peers: &[Value]) -> Value {
    let everything = match direction {
        Direction::In => every_pod_of(all()),
        Direction::Out => networks(&EVERYWHERE),
    };
    admin(direction, &[act("Accept", direction, peers), act("Deny", direction, &[everything])])
}

fn nodes(selector: Value) -> Value {
    json!({ "nodes": selector })
}

fn pods() -> Vec<(&'static str, Vec<Value>)> {
    let (y, b) = (labelled("ns", "y"), labelled("pod", "b"));
    vec![
        ("a namespace", vec![every_pod_of(y.clone())]),
        ("all namespaces", vec![every_pod_of(all())]),
        ("namespaces by an expression", vec![every_pod_of(expression("ns", "NotIn", &["y"]))]),
        ("pods of a namespace", vec![some_pods_of(y.clone(), b.clone())]),
        ("pods of all namespaces", vec![some_pods_of(all(), b.clone())]),
        ("all pods of a namespace", vec![some_pods_of(y, all())]),
        ("pods without a word about namespaces", vec![json!({ "pods": { "podSelector": b } })]),
        ("either of two peers", vec![every_pod_of(labelled("ns", "z")), some_pods_of(all(), b)]),
        ("nobody", vec![every_pod_of(labelled("ns", "w"))]),
    ]
}

fn others(addresses: &Addresses<'_>) -> Vec<(&'static str, Vec<Value>)> {
    let [pod4, pod6] = (addresses.pod)("y", "a");
    let [node4, _] = (addresses.node)("h2");
    vec![
        ("all nodes", vec![nodes(all())]),
        ("a node by its label", vec![nodes(labelled("node", "h1"))]),
        ("nodes by an expression", vec![nodes(expression("node", "NotIn", &["h1"]))]),
        ("a node by its address", vec![networks(&[only(node4)])]),
        ("all of IPv4", vec![networks(&[EVERYWHERE[0]])]),
        ("all of IPv6", vec![networks(&[EVERYWHERE[1]])]),
        ("everything", vec![networks(&EVERYWHERE)]),
        ("strangers", vec![networks(&STRANGERS.map(only))]),
        ("a pod by its addresses", vec![networks(&[only(pod4), only(pod6)])]),
        ("neighbours of a pod", vec![networks(&[around(pod4, 24)])]),
        ("pods and strangers", vec![every_pod_of(labelled("ns", "z")), networks(&STRANGERS.map(only))]),
        ("nodes and pods", vec![nodes(all()), some_pods_of(all(), labelled("pod", "c"))]),
    ]
}
