//! Netlink messages and firewall listings.

use meshwork_sys::netlink::decoders::{answers, counters as listed, drop_evidence, notices, packets};

/// A recorded netlink dump with most kinds of devices, routes and nexthops.
const RECORDED: &[u8] = include_bytes!("../../../../crates/sys/tests/data/listings.bin");

/// A recorded dump of a table with three counters.
const COUNTED: &[u8] = include_bytes!("../../../../crates/sys/tests/data/counters.bin");

/// A recorded conntrack dump with an open IPv4 connection, and the event of a refused IPv6 connection.
const TRACKED: &[u8] = include_bytes!("../../../../crates/sys/tests/data/conntrack.bin");

/// The sequence number of everything recorded.
const SEQUENCE: u32 = 1;

pub(super) fn netlink(bytes: &[u8]) {
    let decoded = answers(bytes, SEQUENCE) + notices(bytes);
    assert!(decoded <= bytes.len() / 8, "a message has a header");
}

/// The messages of the listing, a few at a time.
pub(super) fn netlink_seeds() -> Vec<Vec<u8>> {
    let (mut rest, mut messages) = (RECORDED, Vec::new());
    while let Some(length) = rest.first_chunk().map(|length| u32::from_ne_bytes(*length) as usize) {
        let (message, others) = rest.split_at(length.next_multiple_of(4).min(rest.len()));
        messages.push(message);
        rest = others;
    }
    let listings = messages.chunks(messages.len().div_ceil(8)).map(<[&[u8]]>::concat);
    let error = [36, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xea, 0xff, 0xff, 0xff];
    let refusal = [&error[..], &[0; 16]].concat();
    let name = [32, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 12, 0, 1, 0];
    let table = [&name[..], b"meshwrk\0"].concat();
    let end = [28, 0, 0, 0, 15, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 1, 0, 0, 0, 0, 7];
    listings.filter(|seed| seed.len() < 8000).chain([refusal, [&table[..], &end].concat()]).collect()
}

/// Conntrack entries, the drop log, and the packets in that log.
pub(super) fn conntrack(bytes: &[u8]) {
    assert!(packets(bytes) <= bytes.len() / 16, "an entry has a header");
    if let Some(headers) = meshwork_npc::packet::headers(bytes) {
        assert_eq!(headers.source_port.is_some(), headers.connection.service.is_some());
    }
}

pub(super) fn conntrack_seeds() -> Vec<Vec<u8>> {
    let syn = vec![0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 32, 0, 2, 10, 32, 0, 3, 0x9c, 0x40, 0, 80];
    vec![TRACKED.to_vec(), syn]
}

/// A counter needs a message header and four attribute headers: table, name, data and packets.
pub(super) fn counters(bytes: &[u8]) {
    assert!(listed(bytes) <= bytes.len() / 32, "a counter has a message and attributes");
}

pub(super) fn counter_seeds() -> Vec<Vec<u8>> {
    COUNTED.chunks(COUNTED.len().div_ceil(2)).map(<[u8]>::to_vec).chain([COUNTED.to_vec()]).collect()
}

/// Whatever the host's firewall lists, the resulting commands touch only our chains and rules.
pub(super) fn host_firewall(bytes: &[u8]) {
    for command in meshwork_router::datapath::kernel::plan_host_firewall(&String::from_utf8_lossy(bytes)) {
        let ours = command.contains("MESHWORK-") || command.ends_with("comment \"meshwork\"");
        assert!(ours || command.starts_with("delete rule inet firewalld "), "{command}");
    }
}

pub(super) fn host_firewall_seeds() -> Vec<Vec<u8>> {
    let iptables = "*filter\n:FORWARD DROP [0:0]\n:MESHWORK-INPUT - [0:0]\n-A INPUT -j MESHWORK-INPUT\n\
        -A FORWARD -m comment --comment \"a b\" -j last\n-A last -j REJECT\nCOMMIT\n";
    let nft = "\tchain filter_FORWARD { # handle 1\n\t\tiifname \"mw*\" accept comment \"meshwork\" # handle 7\n\t}\n";
    vec![iptables.into(), nft.into()]
}

pub(super) fn trace(bytes: &[u8]) {
    assert!(drop_evidence(bytes) <= bytes.len(), "an entry is not empty");
    let has_probe = meshwork_router::replay_trace_events(bytes);
    assert!(!has_probe || bytes.len() > 40, "a probe has an IP and a TCP header");
}

/// A TCP SYN is selected, and then dropped by another table. The other seeds are a qdisc, an IPsec policy, an ingress
/// chain and an IPsec counter.
pub(super) fn trace_seeds() -> Vec<Vec<u8>> {
    let attribute = |kind: u16, value: &[u8]| {
        let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };
    let ip = [0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 32, 0, 2, 10, 40, 0, 2];
    let tcp = [0xee, 0x48, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 4, 0, 0, 0, 0, 0];
    let event = |table: &[u8]| {
        let (rule, verdict) = ([0, 0, 0, 3], attribute(1, &[0; 4]));
        let fields: [(u16, &[u8]); 7] =
            [(1, table), (2, b"before_prerouting\0"), (4, &rule), (5, &verdict), (6, &[7; 4]), (8, &ip), (9, &tcp)];
        let body = fields.map(|(kind, value)| attribute(kind, value)).concat();
        [&(20 + body.len() as u32).to_ne_bytes()[..], &0x0a11_u16.to_ne_bytes(), &[0; 10], &[2, 0, 0, 0], &body]
            .concat()
    };
    let seed = [event(b"own\0"), event(b"host\0")].concat();
    assert!(meshwork_router::replay_trace_events(&seed), "the seed is valid");
    let message =
        |parts: &[&[u8]]| [&(16 + parts.concat().len() as u32).to_ne_bytes()[..], &[0; 12], &parts.concat()].concat();
    let hook = [attribute(1, &[0; 4]), attribute(4, &attribute(1, b"eth0\0"))].concat();
    let evidence = [
        message(&[&[0xff; 20], &attribute(1, b"tbf\0"), &attribute(7, &attribute(3, &[1; 20]))]),
        message(&[&[0; 40], &2_u16.to_ne_bytes(), &[0; 126], &attribute(5, &[0; 64])]),
        message(&[&[5, 0, 0, 0], &attribute(1, b"host\0"), &attribute(4, &hook)]),
        b"XfrmInPolBlock \t7\n".to_vec(),
    ];
    assert!(evidence.iter().all(|seed| drop_evidence(seed) == 1), "the seeds are valid");
    [seed].into_iter().chain(evidence).collect()
}
