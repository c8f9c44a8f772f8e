//! Every action of one tier with every action of the other, with and without a `NetworkPolicy` between them.

use serde_json::Value;

use super::Case;
use super::objects::{
    Direction, act, all, cluster_policy, every_pod_of, isolate, labelled, namespaces, peers, pods_in, some_pods_of,
};

const ACTIONS: [Option<&str>; 4] = [None, Some("Accept"), Some("Deny"), Some("Pass")];

pub(super) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for admin in ACTIONS {
        for baseline in ACTIONS {
            for isolated in [false, true] {
                let policy = if isolated { "a policy" } else { "no policy" };
                let name = format!("{}, {policy}, {}", worded("admin", admin), worded("baseline", baseline));
                cases.extend(Case::both_directions(&name, |direction| {
                    let between = isolated.then(|| between(direction));
                    [Some(above(direction, admin)), between, baseline.map(|action| below(direction, action))]
                        .into_iter()
                        .flatten()
                }));
            }
        }
    }
    cases.extend(apart());
    cases
}

fn worded(tier: &str, action: Option<&str>) -> String {
    action.map_or(format!("no {tier}"), |action| format!("{tier} to {}", action.to_lowercase()))
}

fn x() -> Value {
    every_pod_of(labelled("ns", "x"))
}

fn y() -> Value {
    every_pod_of(labelled("ns", "y"))
}

/// The action for namespace `y`, followed by a rule that shows whether the tier's evaluation ended.
fn above(direction: Direction, action: Option<&str>) -> Value {
    let first = action.map(|action| act(action, direction, &[y()]));
    let rules: Vec<_> =
        first.into_iter().chain([act("Deny", direction, &[some_pods_of(all(), labelled("pod", "c"))])]).collect();
    cluster_policy("Admin", 10, x(), direction, &rules)
}

/// Isolates one pod of the namespace. The others fall through to the baseline.
fn between(direction: Direction) -> Value {
    let allowed = [pods_in(labelled("ns", "y"), labelled("pod", "a")), namespaces(labelled("ns", "z"))];
    isolate(direction, labelled("pod", "a"), &[peers(direction, &allowed)])
}

fn below(direction: Direction, action: &str) -> Value {
    cluster_policy(
        "Baseline",
        10,
        x(),
        direction,
        &[act(action, direction, &[y()]), act("Deny", direction, &[every_pod_of(all())])],
    )
}

fn apart() -> Vec<Case> {
    let deny =
        |tier, direction| cluster_policy(tier, 10, x(), direction, &[act("Deny", direction, &[every_pod_of(all())])]);
    let pass =
        |direction| cluster_policy("Admin", 1000, x(), direction, &[act("Pass", direction, &[every_pod_of(all())])]);
    vec![
        Case::new(
            "a policy for what comes in leaves what goes out to the baseline",
            [isolate(Direction::In, all(), &[]), deny("Baseline", Direction::Out)],
        ),
        Case::new(
            "a policy for what goes out leaves what comes in to the baseline",
            [isolate(Direction::Out, all(), &[]), deny("Baseline", Direction::In)],
        ),
        Case::new("priorities count within a tier", [deny("Baseline", Direction::In), pass(Direction::In)]),
    ]
}
