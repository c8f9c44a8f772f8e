//! Label selectors in every position that accepts one.

use serde_json::{Value, json};

use super::Case;
use super::objects::{all, expression, isolate, labelled, namespaces, peers, pods, pods_in, requirement};

pub(super) fn cases() -> Vec<Case> {
    let of_pods = selectors("pod", ["a", "b", "c"]).into_iter().flat_map(|(name, selector)| {
        let subject = selector.clone();
        [
            Case::both_directions(&format!("subject with {name}"), move |direction| {
                [isolate(direction, subject.clone(), &[])]
            }),
            Case::both_directions(&format!("pods with {name}"), move |direction| {
                [isolate(direction, all(), &[peers(direction, &[pods(selector.clone())])])]
            }),
        ]
    });
    let of_namespaces = selectors("ns", ["x", "y", "z"]).into_iter().map(|(name, selector)| {
        Case::both_directions(&format!("namespaces with {name}"), move |direction| {
            [isolate(direction, all(), &[peers(direction, &[namespaces(selector.clone())])])]
        })
    });
    of_pods.chain(of_namespaces).flatten().chain(doubled()).collect()
}

/// Each form of a selector over a label with three values.
fn selectors(key: &str, [first, second, third]: [&str; 3]) -> Vec<(&'static str, Value)> {
    let both =
        |labels: Value, requirements: &[Value]| json!({ "matchLabels": labels, "matchExpressions": requirements });
    vec![
        ("a label", labelled(key, first)),
        ("an unused value", labelled(key, "nobody")),
        ("an unused label", labelled("nobody", first)),
        ("the label of another kind", labelled(if key == "ns" { "pod" } else { "ns" }, first)),
        ("one of two values", expression(key, "In", &[first, second])),
        ("none of two values", expression(key, "NotIn", &[first, second])),
        ("any but one value of an unused label", expression("nobody", "NotIn", &[first])),
        ("the label, whatever its value", expression(key, "Exists", &[])),
        ("no such label", expression(key, "DoesNotExist", &[])),
        ("absence of an unused label", expression("nobody", "DoesNotExist", &[])),
        ("a label and an expression that agree", both(json!({ key: second }), &[requirement(key, "NotIn", &[first])])),
        ("a label and an expression at odds", both(json!({ key: second }), &[requirement(key, "In", &[first, third])])),
        ("two expressions that leave one value", {
            both(json!({}), &[requirement(key, "NotIn", &[first]), requirement(key, "In", &[first, third])])
        }),
        ("empty lists of everything", both(json!({}), &[])),
    ]
}

/// Selectors for the pods and for their namespaces at once.
fn doubled() -> Vec<Case> {
    let peer = |name, namespaces: Value, selected: Value| {
        Case::both_directions(name, move |direction| {
            [isolate(direction, all(), &[peers(direction, &[pods_in(namespaces.clone(), selected.clone())])])]
        })
    };
    let name = "kubernetes.io/metadata.name";
    [
        peer("a pod of another namespace", labelled("ns", "y"), labelled("pod", "b")),
        peer("pods of a name in all namespaces", all(), labelled("pod", "b")),
        peer("all pods of all namespaces", all(), all()),
        peer("all pods of a namespace", labelled("ns", "z"), all()),
        peer("pods of a namespace selected by its name", labelled(name, "y"), labelled("pod", "a")),
        peer("pods of all namespaces but one", expression(name, "NotIn", &["x"]), expression("pod", "NotIn", &["c"])),
        peer("pods of no namespace", labelled("ns", "w"), all()),
    ]
    .into_iter()
    .flatten()
    .collect()
}
