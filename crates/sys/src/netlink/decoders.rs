//! Entry points for fuzzing the netlink parsers.

use netlink_packet_route::RouteNetlinkMessage;

use super::netfilter::Message;
use super::nexthop::NexthopMessage;
use super::socket::{Replies, read_datagram};
use super::{
    accounting, activity, address, batch, connections, firewall, flow_rule, link, log, neighbour, nexthop, offload,
    qdisc, route, rule, table, trace, watch, xfrm,
};

/// Parses a datagram as every reply type and counts the values.
#[must_use]
pub fn answers(datagram: &[u8], sequence: u32) -> usize {
    let mut answers = Replies::<RouteNetlinkMessage>::default();
    let ended = read_datagram(datagram, sequence, "list", &mut answers);
    let values = |answer: &RouteNetlinkMessage| {
        let neighbour = match answer {
            RouteNetlinkMessage::NewNeighbour(entry) => neighbour::read(entry),
            _ => None,
        };
        let others = [link::read(answer).is_some(), address::read(answer).is_some(), route::read(answer).is_some()];
        std::hint::black_box((table::read(answer), flow_rule::read(answer)));
        usize::from(neighbour.is_some() || rule::read(answer).is_some() || others.contains(&true))
    };
    let count: usize = answers.messages.iter().map(values).sum();
    for message in Message::all(datagram) {
        std::hint::black_box((activity::read_count(&message), activity::read_details(&message)));
    }
    let mut nexthops = Replies::<NexthopMessage>::default();
    let ended_alike = read_datagram(datagram, sequence, "list", &mut nexthops);
    assert_eq!(ended.is_ok(), ended_alike.is_ok(), "the result is independent of the message type");
    count + nexthops.messages.iter().filter_map(nexthop::read).count()
}

/// Parses a datagram as routing and nftables notifications and counts them.
#[must_use]
pub fn notices(datagram: &[u8]) -> usize {
    watch::notices(datagram)
}

/// Parses a dump of counters or of a map, and counts the counters.
#[must_use]
pub fn counters(datagram: &[u8]) -> usize {
    std::hint::black_box(batch::entries(datagram));
    firewall::counters(datagram)
}

/// Parses a datagram as conntrack entries and logged packets and counts them.
#[must_use]
pub fn packets(datagram: &[u8]) -> usize {
    std::hint::black_box(offload::read(datagram).count());
    connections::read(datagram).count() + accounting::read(datagram).count() + log::read(datagram).count()
}

/// Parses a datagram as nftables trace events of the table `own`.
#[must_use]
pub fn trace_events(datagram: &[u8], own: &str) -> Vec<super::TraceEvent> {
    trace::read(datagram, own).collect()
}

/// Parses bytes as qdiscs, IPsec policies, ingress chains and IPsec counters, and counts them.
#[must_use]
pub fn drop_evidence(bytes: &[u8]) -> usize {
    let is_read = |message: &Message<'_>| {
        qdisc::read(message).is_some()
            | xfrm::read(message).is_some()
            | trace::ingress_devices(message, "own").is_some()
    };
    Message::all(bytes).filter(is_read).count() + xfrm::read_drops(&String::from_utf8_lossy(bytes)).len()
}
