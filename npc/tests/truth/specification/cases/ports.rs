//! Rule ports, which are destination ports in both directions.

use serde_json::{Value, json};

use super::Case;
use super::objects::{Direction, all, isolate, port, port_range, ports};

pub(super) fn cases() -> Vec<Case> {
    [numbers(), names()]
        .into_iter()
        .flatten()
        .flat_map(|(name, list)| listed(name, &list))
        .chain(two_directions())
        .collect()
}

fn listed(name: &str, list: &[Value]) -> Vec<Case> {
    Case::both_directions(&format!("ports: {name}"), |direction| [isolate(direction, all(), &[ports(list)])])
}

fn numbers() -> Vec<(&'static str, Vec<Value>)> {
    vec![
        ("a number of TCP", vec![port("TCP", 80)]),
        ("a number of UDP", vec![port("UDP", 80)]),
        ("a number of SCTP", vec![port("SCTP", 80)]),
        ("a number without a protocol is of TCP", vec![json!({ "port": 81 })]),
        ("a protocol that is null is TCP", vec![json!({ "port": 81, "protocol": null })]),
        ("all of UDP", vec![json!({ "protocol": "UDP" })]),
        ("all of SCTP", vec![json!({ "protocol": "SCTP", "port": null })]),
        ("an empty port is all of TCP", vec![json!({})]),
        ("a number that no pod serves", vec![port("TCP", 82)]),
        ("the same number of two protocols", vec![port("TCP", 80), port("UDP", 80)]),
        ("another number for each protocol", vec![port("TCP", 80), port("UDP", 81)]),
        ("a range", vec![port_range("TCP", 80, 81)]),
        ("a range of UDP", vec![port_range("UDP", 1, 80)]),
        ("a range without a protocol", vec![json!({ "port": 81, "endPort": 100 })]),
        ("a range of one", vec![port_range("SCTP", 81, 81)]),
        ("a range that ends before", vec![port_range("TCP", 1, 79)]),
        ("a range that begins after", vec![port_range("TCP", 82, 65535)]),
        ("the whole range", vec![port_range("TCP", 1, 65535)]),
        ("ranges that overlap", vec![port_range("TCP", 1, 80), port_range("TCP", 80, 90)]),
        ("a range and a number beside it", vec![port_range("TCP", 1, 80), port("TCP", 81)]),
    ]
}

fn names() -> Vec<(&'static str, Vec<Value>)> {
    vec![
        ("a name of TCP", vec![port("TCP", "serve-80-tcp")]),
        ("a name of UDP", vec![port("UDP", "serve-81-udp")]),
        ("a name of SCTP", vec![port("SCTP", "serve-80-sctp")]),
        ("a name without a protocol", vec![json!({ "port": "serve-81-tcp" })]),
        ("a name of another protocol", vec![port("TCP", "serve-80-udp")]),
        ("an unused name", vec![port("TCP", "serve-82-tcp")]),
        ("a name that is another port on each pod", vec![port("TCP", "web")]),
        ("that name as one of UDP", vec![port("UDP", "web")]),
        ("that name as one of both protocols", vec![port("TCP", "web"), port("UDP", "web")]),
        ("a name that a sidecar gives", vec![port("TCP", "beside")]),
        ("a name and a number", vec![port("TCP", "web"), port("UDP", 80)]),
        ("an unused name beside a number", vec![port("TCP", "nothing"), port("TCP", 80)]),
    ]
}

fn two_directions() -> Vec<Case> {
    let only = |direction, number: u16| isolate(direction, all(), &[ports(&[port("TCP", number)])]);
    vec![
        Case::new("the same port both ways", [only(Direction::In, 80), only(Direction::Out, 80)]),
        Case::new("another port each way", [only(Direction::In, 80), only(Direction::Out, 81)]),
    ]
}
