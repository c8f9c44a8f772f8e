//! Peers and ports in one rule, and rules that must not mix.

use serde_json::{Value, json};

use super::Case;
use super::objects::{
    Direction, all, around, block_without, both, expression, isolate, labelled, namespaces, only, peers, pods, pods_in,
    port, port_range, ports,
};
use super::world::Addresses;

pub(super) fn cases(addresses: &Addresses<'_>) -> Vec<Case> {
    let every_pair = some_peers(addresses).into_iter().flat_map(|(who, peer)| {
        some_ports().into_iter().flat_map(move |(what, port)| {
            let (peer, port) = ([peer.clone()], [port]);
            Case::both_directions(&format!("{who} at {what}"), move |direction| {
                [isolate(direction, all(), &[both(direction, &peer, &port)])]
            })
        })
    });
    every_pair.chain(apart()).collect()
}

fn some_peers(addresses: &Addresses<'_>) -> Vec<(&'static str, Value)> {
    let [pod4, _] = (addresses.pod)("y", "a");
    vec![
        ("pods", pods(expression("pod", "NotIn", &["a"]))),
        ("a namespace", namespaces(labelled("ns", "y"))),
        ("pods of other namespaces", pods_in(expression("ns", "NotIn", &["x"]), labelled("pod", "b"))),
        ("a block with a hole", block_without(around(pod4, 16), &[only(pod4)])),
    ]
}

fn some_ports() -> Vec<(&'static str, Value)> {
    vec![
        ("a number", port("TCP", 80)),
        ("a name", port("TCP", "web")),
        ("a range", port_range("UDP", 80, 81)),
        ("all of a protocol", json!({ "protocol": "SCTP" })),
    ]
}

fn apart() -> Vec<Case> {
    let at = |direction, namespace: &str, number: u16| {
        both(direction, &[namespaces(labelled("ns", namespace))], &[port("TCP", number)])
    };
    let pairs = [
        Case::both_directions("the ports of one rule are not for the peers of the other", |direction| {
            [isolate(direction, all(), &[at(direction, "y", 80), at(direction, "z", 81)])]
        }),
        Case::both_directions("the ports of one policy are not for the peers of the other", |direction| {
            [
                isolate(direction, all(), &[at(direction, "y", 80)]),
                isolate(direction, labelled("pod", "a"), &[at(direction, "z", 81)]),
            ]
        }),
        Case::both_directions("a rule for peers and a rule for ports", |direction| {
            [isolate(
                direction,
                all(),
                &[peers(direction, &[namespaces(labelled("ns", "y"))]), ports(&[port("UDP", 81)])],
            )]
        }),
        Case::both_directions("all peers at all ports of a list", |direction| {
            let listed = [pods(labelled("pod", "b")), namespaces(labelled("ns", "z"))];
            [isolate(direction, all(), &[both(direction, &listed, &[port("TCP", 80), port("UDP", 81)])])]
        }),
        vec![Case::new(
            "one port in, another one out",
            [
                isolate(Direction::In, all(), &[at(Direction::In, "x", 80), at(Direction::In, "y", 81)]),
                isolate(Direction::Out, all(), &[at(Direction::Out, "x", 81), at(Direction::Out, "y", 80)]),
            ],
        )],
    ];
    pairs.into_iter().flatten().collect()
}
