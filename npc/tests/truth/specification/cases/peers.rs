//! Lists of peers that are pods.

use serde_json::{Value, json};

use super::Case;
use super::objects::{Direction, all, block, isolate, isolate_in, labelled, namespaces, peers, pods, pods_in};

pub(super) fn cases() -> Vec<Case> {
    let (y, b) = (labelled("ns", "y"), labelled("pod", "b"));
    let [both, either] = [vec![pods_in(y.clone(), b.clone())], vec![namespaces(y.clone()), pods(b.clone())]];
    [
        listed("all pods of the own namespace", vec![pods(all())]),
        listed("all pods of all namespaces", vec![namespaces(all())]),
        listed("a namespace and a pod in one peer are both needed", both),
        listed("a namespace and a pod in two peers are alternatives", either),
        listed("the own namespace by its label", vec![namespaces(labelled("ns", "x"))]),
        listed("the same peer twice", vec![pods(b.clone()), pods(b.clone())]),
        listed("two pods", vec![pods(b.clone()), pods(labelled("pod", "c"))]),
        listed("a peer that matches no pod beside one that matches", vec![pods(labelled("pod", "d")), pods(b.clone())]),
        listed("a peer with null beside its selector", vec![json!({ "podSelector": b, "ipBlock": null })]),
        listed("pods and everywhere", vec![pods(b.clone()), block("0.0.0.0/0")]),
        Case::both_directions("the subject is not its own peer", |direction| {
            [isolate(direction, labelled("pod", "a"), &[peers(direction, &[pods(labelled("pod", "a"))])])]
        }),
        Case::both_directions("the own namespace is that of the policy", |direction| {
            ["y", "z"].map(|namespace| {
                isolate_in(namespace, direction, all(), &[peers(direction, &[pods(labelled("pod", "b"))])])
            })
        }),
        a_chain(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn listed(name: &str, list: Vec<Value>) -> Vec<Case> {
    Case::both_directions(&format!("peers: {name}"), move |direction| {
        [isolate(direction, all(), &[peers(direction, &list)])]
    })
}

/// Allows only a to b and b to c within the namespace.
fn a_chain() -> Vec<Case> {
    let link = |direction, subject: &str, peer: &str| {
        isolate(direction, labelled("pod", subject), &[peers(direction, &[pods(labelled("pod", peer))])])
    };
    let chain = [
        isolate(Direction::In, labelled("pod", "a"), &[]),
        link(Direction::In, "b", "a"),
        link(Direction::In, "c", "b"),
        link(Direction::Out, "a", "b"),
        link(Direction::Out, "b", "c"),
        isolate(Direction::Out, labelled("pod", "c"), &[]),
    ];
    vec![Case::new("a chain of pods", chain)]
}
