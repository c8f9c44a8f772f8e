//! `ClusterNetworkPolicy` subjects, actions and precedence.

use serde_json::{Value, json};

use super::objects::{
    Direction, act, all, cluster_policy, cluster_policy_of, every_pod_of, expression, labelled, requirement,
    some_pods_of,
};
use super::{Case, titled};

pub(super) fn cases() -> Vec<Case> {
    [subjects(), orders("Admin"), orders("Baseline"), priorities("Admin"), priorities("Baseline"), directions()]
        .into_iter()
        .flatten()
        .collect()
}

fn x() -> Value {
    every_pod_of(labelled("ns", "x"))
}

fn everyone() -> Value {
    every_pod_of(all())
}

/// The pods of this name, in all namespaces.
fn named(pod: &str) -> Value {
    some_pods_of(all(), labelled("pod", pod))
}

fn subjects() -> Vec<Case> {
    let z_or_y = json!({ "matchExpressions": [requirement("ns", "Exists", &[]), requirement("ns", "NotIn", &["x"])] });
    [
        ("a namespace", x()),
        ("all namespaces", everyone()),
        ("namespaces by two expressions", every_pod_of(z_or_y)),
        ("a namespace by its name", every_pod_of(labelled("kubernetes.io/metadata.name", "y"))),
        ("no namespace", every_pod_of(labelled("ns", "w"))),
        ("pods of a namespace", some_pods_of(labelled("ns", "x"), labelled("pod", "a"))),
        ("pods of all namespaces", some_pods_of(all(), expression("pod", "In", &["a", "b"]))),
        ("pods without a word about namespaces", json!({ "pods": { "podSelector": labelled("pod", "c") } })),
        ("all pods", some_pods_of(all(), all())),
    ]
    .into_iter()
    .flat_map(|(name, subject)| {
        Case::both_directions(&format!("subject of a cluster policy: {name}"), move |direction| {
            [cluster_policy("Admin", 5, subject.clone(), direction, &[act("Deny", direction, &[named("b")])])]
        })
    })
    .collect()
}

fn orders(tier: &str) -> Vec<Case> {
    let ruled = |name: &str, actions: &[(&str, Value)]| {
        Case::both_directions(&format!("{tier}: {name}"), |direction| {
            let rules: Vec<_> =
                actions.iter().map(|(action, peer)| act(action, direction, std::slice::from_ref(peer))).collect();
            [cluster_policy(tier, 5, x(), direction, &rules)]
        })
    };
    [
        ruled("no rules", &[]),
        ruled("Accept does not isolate", &[("Accept", named("b"))]),
        ruled("to deny", &[("Deny", named("b"))]),
        ruled("to pass", &[("Pass", named("b"))]),
        ruled("to deny everyone", &[("Deny", everyone())]),
        ruled("to accept before denying", &[("Accept", named("b")), ("Deny", everyone())]),
        ruled("to accept after denying", &[("Deny", everyone()), ("Accept", named("b"))]),
        ruled("to pass before denying", &[("Pass", named("b")), ("Deny", everyone())]),
        ruled("to deny before accepting", &[("Deny", named("b")), ("Accept", everyone())]),
        ruled("the first of three rules", &[("Pass", named("a")), ("Accept", named("b")), ("Deny", everyone())]),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn priorities(tier: &str) -> Vec<Case> {
    let ranked = |name: &str, policies: &[(u32, &str, Value)]| {
        Case::both_directions(&titled(tier, name), |direction| {
            let policy = |(priority, action, peer): &(u32, &str, Value)| {
                cluster_policy(tier, *priority, x(), direction, &[act(action, direction, std::slice::from_ref(peer))])
            };
            policies.iter().map(policy).collect::<Vec<_>>()
        })
    };
    [
        ranked("less comes first", &[(1, "Accept", named("b")), (2, "Deny", everyone())]),
        ranked("less comes first though written last", &[(2, "Deny", everyone()), (1, "Accept", named("b"))]),
        ranked("numbers are not text", &[(10, "Deny", everyone()), (9, "Accept", named("b"))]),
        ranked("the first and the last priority", &[(1000, "Deny", everyone()), (0, "Pass", named("a"))]),
        ranked(
            "a pass skips the policies behind",
            &[(1, "Pass", named("b")), (2, "Deny", everyone()), (3, "Accept", everyone())],
        ),
        ranked("equal priorities that do not meet", &[(5, "Deny", named("a")), (5, "Deny", named("b"))]),
        ranked("open: equal priorities at odds", &[(5, "Accept", named("b")), (5, "Deny", everyone())]),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn directions() -> Vec<Case> {
    let both = |tier: &str, inward: Value, outward: Value| {
        cluster_policy_of(json!({
            "tier": tier, "priority": 5, "subject": x(),
            "ingress": [act("Deny", Direction::In, &[inward])],
            "egress": [act("Deny", Direction::Out, &[outward])],
        }))
    };
    let accept =
        |direction| cluster_policy("Admin", 1, everyone(), direction, &[act("Accept", direction, &[everyone()])]);
    vec![
        Case::new("a cluster policy for both ways", [both("Admin", named("a"), named("b"))]),
        Case::new("a baseline for both ways", [both("Baseline", named("a"), named("b"))]),
        Case::new(
            "to accept what goes out accepts nothing that comes in",
            [accept(Direction::Out), both("Admin", everyone(), everyone())],
        ),
        Case::new(
            "to accept what comes in accepts nothing that goes out",
            [accept(Direction::In), both("Admin", everyone(), everyone())],
        ),
    ]
}
