//! Lists and deletes conntrack entries (`linux/netfilter/nfnetlink_conntrack.h`). The firewall treats the next packet
//! of a deleted entry as a new connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, find, nested};
use crate::Result;

/// `IPCTNL_MSG_CT_NEW`, `IPCTNL_MSG_CT_GET` and `IPCTNL_MSG_CT_DELETE`.
pub(super) const CONNECTION: u16 = 0;
pub(super) const GET: u16 = 1;
pub(super) const DELETE: u16 = 2;
/// `CTA_TUPLE_ORIG`, `CTA_TUPLE_REPLY` and `CTA_ZONE`.
pub(super) const ORIGINAL: u16 = 1;
pub(super) const REPLY: u16 = 2;
pub(super) const ZONE: u16 = 18;
/// Tuple attributes: `CTA_TUPLE_IP` and `CTA_TUPLE_PROTO`.
pub(super) const ADDRESSES: u16 = 1;
pub(super) const PROTOCOL: u16 = 2;
/// `CTA_IP_V4_SRC` and `CTA_IP_V6_SRC`, then `CTA_IP_V4_DST` and `CTA_IP_V6_DST`.
pub(super) const SOURCE: [u16; 2] = [1, 3];
pub(super) const DESTINATION: [u16; 2] = [2, 4];
/// `CTA_PROTO_NUM`, `CTA_PROTO_SRC_PORT` and `CTA_PROTO_DST_PORT`.
pub(super) const NUMBER: u16 = 1;
pub(super) const SOURCE_PORT: u16 = 2;
pub(super) const DESTINATION_PORT: u16 = 3;

/// A connection as the forward hook sees it: after DNAT and before SNAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrackedConnection {
    /// The initiator.
    pub from: IpAddr,
    /// The responder.
    pub to: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// Source and destination ports, if the protocol has them.
    pub ports: Option<(u16, u16)>,
    /// The original tuple, which identifies the entry.
    original: Vec<u8>,
    zone: Option<Vec<u8>>,
}

impl TrackedConnection {
    /// The destination before NAT, if the protocol has ports.
    #[must_use]
    pub fn original_destination(&self) -> Option<SocketAddr> {
        let port = port(&find(&self.original, PROTOCOL)?, DESTINATION_PORT)?;
        Some(SocketAddr::new(address(&self.original, DESTINATION)?, port))
    }
}

/// Lists this namespace's connections that match `wanted`. Those that start or end during the dump may be missing.
pub fn tracked_connections(wanted: impl Fn(&TrackedConnection) -> bool) -> Result<Vec<TrackedConnection>> {
    let mut found = Vec::new();
    dump(|datagram| found.extend(read(datagram).filter(&wanted)))?;
    Ok(found)
}

/// Passes each datagram of a dump to `each`.
pub(super) fn dump(mut each: impl FnMut(&[u8])) -> Result<()> {
    let mut exchange = NetfilterSocket::open("list conntrack entries")?;
    exchange.send_request(Subsystem::Connections.message(GET), [0; 4], NLM_F_DUMP, &[])?;
    loop {
        let datagram = exchange.next()?;
        each(&datagram);
        if Message::all(&datagram).any(|message| message.is_last()) {
            return Ok(());
        }
    }
}

/// Deletes conntrack entries, ignoring absent ones. Tries all of them and returns the first error.
pub fn delete_connections(connections: &[TrackedConnection]) -> Result<()> {
    let (mut exchange, mut outcome) = (NetfilterSocket::open("delete a conntrack entry")?, Ok(()));
    for connection in connections {
        let family = if connection.from.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u8;
        let zone = connection.zone.iter().flat_map(|zone| attribute(ZONE, zone)).collect();
        let attributes = [nested(ORIGINAL, &connection.original), zone].concat();
        exchange.send_request(Subsystem::Connections.message(DELETE), [family, 0, 0, 0], NLM_F_ACK, &attributes)?;
        match exchange.next() {
            Err(error) if !error.is_not_found() => outcome = outcome.and(Err(error)),
            _ => {}
        }
    }
    outcome
}

/// Parses the connections in a datagram.
pub(super) fn read(datagram: &[u8]) -> impl Iterator<Item = TrackedConnection> {
    let listed = Message::all(datagram).filter(|message| message.kind == Subsystem::Connections.message(CONNECTION));
    listed.filter_map(|message| connection(&message))
}

pub(super) fn connection(message: &Message<'_>) -> Option<TrackedConnection> {
    let (original, reply) = (message.attribute(ORIGINAL)?, message.attribute(REPLY)?);
    let (from, to) = (address(&original, SOURCE)?, address(&reply, SOURCE)?);
    let (of_original, of_reply) = (find(&original, PROTOCOL)?, find(&reply, PROTOCOL)?);
    let ports = port(&of_original, SOURCE_PORT).zip(port(&of_reply, SOURCE_PORT));
    // An entry with only one port belongs to an unknown protocol.
    let ports = ports.filter(|_| find(&of_original, DESTINATION_PORT).is_some());
    let protocol = *find(&of_original, NUMBER)?.first()?;
    Some(TrackedConnection { from, to, protocol, ports, zone: message.attribute(ZONE), original })
}

pub(super) fn port(protocol: &[u8], kind: u16) -> Option<u16> {
    Some(u16::from_be_bytes(find(protocol, kind)?.as_slice().try_into().ok()?))
}

/// The source or destination of a tuple.
pub(super) fn address(tuple: &[u8], [kind4, kind6]: [u16; 2]) -> Option<IpAddr> {
    let addresses = find(tuple, ADDRESSES)?;
    let v4 = || Some(Ipv4Addr::from(<[u8; 4]>::try_from(find(&addresses, kind4)?).ok()?).into());
    let v6 = || Some(Ipv6Addr::from(<[u8; 16]>::try_from(find(&addresses, kind6)?).ok()?).into());
    v4().or_else(v6)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::netfilter::tests::message;
    use super::*;

    fn tuple(source: [u8; 4], destination: [u8; 4], ports: [u16; 2]) -> Vec<u8> {
        let addresses = [attribute(SOURCE[0], &source), attribute(DESTINATION[0], &destination)].concat();
        let ports = [SOURCE_PORT, DESTINATION_PORT].into_iter().zip(ports);
        let ports = ports.flat_map(|(kind, port)| attribute(kind, &port.to_be_bytes())).collect();
        let protocol = [attribute(NUMBER, &[6]), ports].concat();
        [nested(ADDRESSES, &addresses), nested(PROTOCOL, &protocol)].concat()
    }

    #[test]
    fn reports_destination_after_dnat() {
        let (pod, service, backend) = ([10, 32, 0, 2], [10, 96, 0, 1], [10, 32, 0, 3]);
        let original = tuple(pod, service, [40_000, 80]);
        let attributes = [nested(ORIGINAL, &original), nested(REPLY, &tuple(backend, pod, [8080, 40_000]))].concat();
        let listed: Vec<_> = read(&message(Subsystem::Connections.message(CONNECTION), &attributes)).collect();
        let expected = TrackedConnection {
            from: pod.into(),
            to: backend.into(),
            protocol: 6,
            ports: Some((40_000, 8080)),
            original,
            zone: None,
        };
        assert_eq!(listed, [expected]);
        assert_eq!(listed[0].original_destination(), Some((service, 80).into()));
    }

    proptest! {
        #[test]
        fn arbitrary_dumps_do_not_panic(bytes: Vec<u8>) {
            read(&bytes).count();
        }
    }
}
