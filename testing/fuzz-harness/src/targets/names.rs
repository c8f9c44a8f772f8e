//! DNS queries from pods and responses from upstream servers.

use crate::input::of_kind;

pub(super) use meshwork_dns::fuzzing::{ask as questions, take_apart as answers};

/// Builds a message with one question, followed by `rest`.
fn message(flags: u16, counts: [u16; 4], name: &[&str], kind: u16, rest: &[u8]) -> Vec<u8> {
    let mut bytes: Vec<u8> = [0x1234, flags].into_iter().chain(counts).flat_map(u16::to_be_bytes).collect();
    for label in name {
        bytes.extend(of_kind(label.len() as u8, label.as_bytes()));
    }
    bytes.push(0);
    bytes.extend([kind, 1].into_iter().flat_map(u16::to_be_bytes));
    bytes.extend(rest);
    bytes
}

/// EDNS with a payload size of 1,232 bytes and a client's cookie (RFC 6891, RFC 7873).
const EDNS: [u8; 23] = [0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 12, 0, 10, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8];

const QUERY: u16 = 0x0100;
const RESPONSE: u16 = 0x8180;
const CHAOS: [u8; 2] = [0, 3];

pub(super) fn question_seeds() -> Vec<Vec<u8>> {
    let web = ["WeB", "mesh", "local"];
    let ask = |name: &[&str], kind: u16| message(QUERY, [1, 0, 0, 0], name, kind, &[]);
    let mut chaos = ask(&["version", "bind"], 16);
    let class = chaos.len() - CHAOS.len();
    chaos.splice(class.., CHAOS);
    vec![
        ask(&web, 1),
        ask(&web, 28),
        ask(&web, 255),
        ask(&["none", "mesh", "local"], 1),
        ask(&["1", "0", "0", "127", "in-addr", "arpa"], 12),
        ask(&["www", "example"], 1),
        ask(&[], 2),
        message(QUERY, [1, 0, 0, 1], &web, 1, &EDNS),
        message(0x2100, [1, 0, 0, 0], &web, 6, &[]),
        chaos,
    ]
}

pub(super) fn answer_seeds() -> Vec<Vec<u8>> {
    let name = ["www", "example"];
    // Each record starts with a compression pointer into the question.
    let address = [192, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 1];
    let alias = [192, 12, 0, 5, 0, 1, 0, 0, 0, 60, 0, 6, 3, b'c', b'd', b'n', 192, 16];
    let start = [&[192, 16, 0, 6, 0, 1, 0, 0, 1, 44, 0, 24, 192, 16, 192, 16][..], &[0, 0, 0, 9].repeat(5)].concat();
    vec![
        message(RESPONSE, [1, 1, 0, 0], &name, 1, &address),
        message(RESPONSE, [1, 2, 0, 1], &name, 1, &[&alias[..], &address, &EDNS].concat()),
        message(RESPONSE | 3, [1, 0, 1, 0], &name, 1, &start),
        message(RESPONSE | 0x0200, [1, 0, 0, 0], &name, 1, &[]),
    ]
}
