//! The protocols of `ClusterNetworkPolicy`.

use serde_json::{Value, json};

use super::objects::{act, act_at, all, cluster_policy, every_pod_of, labelled, name, number, range};
use super::{Case, titled};

pub(super) fn cases() -> Vec<Case> {
    protocols()
        .into_iter()
        .flat_map(|(name, protocols)| {
            let accepted = protocols.clone();
            [denied(&titled("to deny", name), protocols), accepted_only(&titled("to accept only", name), accepted)]
        })
        .flatten()
        .collect()
}

fn protocols() -> Vec<(&'static str, Vec<Value>)> {
    vec![
        ("a number of TCP", vec![number("tcp", 80)]),
        ("a number of UDP", vec![number("udp", 81)]),
        ("a number of SCTP", vec![number("sctp", 80)]),
        ("a range of TCP", vec![range("tcp", 1, 80)]),
        ("a range of UDP", vec![range("udp", 80, 81)]),
        ("a range of SCTP", vec![range("sctp", 81, 65535)]),
        ("several protocols", vec![number("tcp", 80), number("udp", 80), range("sctp", 1, 100)]),
        ("a port that no pod serves", vec![number("tcp", 82)]),
        ("a port by its name", vec![name("serve-80-tcp")]),
        ("a port of UDP by its name", vec![name("serve-81-udp")]),
        ("a name that is another port on each pod", vec![name("web")]),
        ("a name that a sidecar gives", vec![name("beside")]),
        ("an unused name", vec![name("nothing")]),
        ("a name and a number", vec![name("web"), number("sctp", 81)]),
        ("open: all of TCP", vec![json!({ "tcp": {} })]),
    ]
}

fn denied(name: &str, protocols: Vec<Value>) -> Vec<Case> {
    Case::both_directions(name, move |direction| {
        let rule = act_at("Deny", direction, &[every_pod_of(all())], &protocols);
        [cluster_policy("Admin", 5, every_pod_of(labelled("ns", "x")), direction, &[rule])]
    })
}

fn accepted_only(name: &str, protocols: Vec<Value>) -> Vec<Case> {
    Case::both_directions(name, move |direction| {
        let peers = [every_pod_of(labelled("ns", "y"))];
        let rules = [act_at("Accept", direction, &peers, &protocols), act("Deny", direction, &[every_pod_of(all())])];
        [cluster_policy("Baseline", 5, every_pod_of(labelled("ns", "x")), direction, &rules)]
    })
}
