//! The probe packet, the patterns that select it and its replies, and their headers as the kernel reports them.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use etherparse::{Ipv4HeaderSlice, Ipv6HeaderSlice};
use hickory_server::proto::op::{Message, MessageType, OpCode, Query};
use hickory_server::proto::rr::RecordType;
use meshwork_dns::HEALTH_QUERY;
use meshwork_sys::netlink::PacketPattern;
use serde::{Deserialize, Serialize};

use crate::diagnostics::packet::{Body, IpPacket, Protocol};

/// Above Linux's default ephemeral ports, so that a probe does not disturb one of the source's connections.
pub(super) const CLIENT_PORTS: RangeInclusive<u16> = 61_000..=65_535;

pub(super) const DNS_PORT: u16 = 53;
const UDP_PAYLOAD: &[u8] = b"meshwork trace\n";
const SEQUENCE: u32 = 0x6d77_7472;
const QUERY_ID: u16 = 0x6d77;

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP4: u8 = 1;
const ICMP6: u8 = 58;

/// The offset of the TCP flags, and the flags that matter here.
const TCP_FLAGS: usize = 13;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Bytes of a UDP or ICMP header.
const SHORT_HEADER: u8 = 8;

/// For ICMP, both ports are the echo identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Flow {
    pub(super) protocol: Protocol,
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
}

impl Flow {
    pub(super) const fn protocol_number(&self) -> u8 {
        match self.protocol {
            Protocol::Tcp => TCP,
            Protocol::Udp => UDP,
            Protocol::Icmp => self.icmp(),
        }
    }

    const fn icmp(&self) -> u8 {
        if self.client.is_ipv4() { ICMP4 } else { ICMP6 }
    }

    const fn ip_header(&self) -> u8 {
        if self.client.is_ipv4() { 20 } else { 40 }
    }

    /// An address with its port, if the protocol has ports.
    pub(super) fn show(&self, end: SocketAddr) -> String {
        if self.protocol == Protocol::Icmp { end.ip().to_string() } else { end.to_string() }
    }

    const fn payload(&self) -> &'static [u8] {
        match (self.protocol, self.server.port()) {
            (Protocol::Udp, DNS_PORT) => HEALTH_QUERY,
            (Protocol::Udp, _) => UDP_PAYLOAD,
            _ => &[],
        }
    }

    /// Bytes of a probe without padding.
    pub(super) fn min_size(&self) -> u16 {
        let transport = if self.protocol == Protocol::Tcp { 20 } else { SHORT_HEADER };
        u16::from(self.ip_header() + transport) + self.payload().len() as u16
    }

    /// The probe, padded to `size` and not to be fragmented. `None` for addresses of different families.
    pub(super) fn encode(&self, ttl: u8, size: u16) -> Option<Vec<u8>> {
        let mut payload = self.payload().to_vec();
        payload.resize(payload.len() + usize::from(size.saturating_sub(self.min_size())), 0);
        self.request(1, payload).encode(ttl)
    }

    /// An ICMP echo request with this sequence number. `None` in a flow of another protocol.
    pub(super) fn encode_echo(&self, ttl: u8, number: u16) -> Option<Vec<u8>> {
        self.request(number, Vec::new()).encode(ttl).filter(|_| self.protocol == Protocol::Icmp)
    }

    /// The sequence number, if these are the headers of an echo reply to the client.
    pub(super) fn echo_reply(&self, network: &[u8], transport: &[u8]) -> Option<u16> {
        Header::parse(network, transport).filter(|it| it.kind == Kind::EchoReply && it.is_reply_of(self))?;
        let &[.., high, low] = transport.first_chunk::<{ SHORT_HEADER as usize }>()?;
        Some(u16::from_be_bytes([high, low]))
    }

    /// A PTR query for the server's own address. A cluster's DNS server answers it without its upstream servers.
    pub(super) fn encode_reverse_query(&self, ttl: u8) -> Option<Vec<u8>> {
        let mut query = Message::new(QUERY_ID, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(self.server.ip().into(), RecordType::PTR));
        self.request(1, query.to_vec().ok()?).encode(ttl)
    }

    fn request(&self, echo_number: u16, payload: Vec<u8>) -> IpPacket {
        let (port, body) = match self.protocol {
            Protocol::Icmp => (echo_number, Body::EchoRequest(payload)),
            Protocol::Tcp => (self.server.port(), Body::Syn { sequence: SEQUENCE, payload }),
            Protocol::Udp => (self.server.port(), Body::Udp(payload)),
        };
        IpPacket { source: self.client, destination: (self.server.ip(), port).into(), body }
    }

    /// Selects packets from the client, packets to it, and ICMP errors that quote the probe. The server's address is left
    /// open, because Services translate it.
    pub(super) fn patterns(&self) -> [PacketPattern; 3] {
        let (address, source, destination) = match self.client.ip() {
            IpAddr::V4(address) => (address.octets().to_vec(), 12, 16),
            IpAddr::V6(address) => (address.octets().to_vec(), 8, 24),
        };
        let (source_port, destination_port) = if self.protocol == Protocol::Icmp { (4, 4) } else { (0, 2) };
        let pattern = |protocol, address_at, port_at| PacketPattern {
            protocol,
            network: vec![(address_at, address.clone())],
            transport: vec![(port_at, self.client.port().to_be_bytes().to_vec())],
        };
        [
            pattern(self.protocol_number(), source, source_port),
            pattern(self.protocol_number(), destination, destination_port),
            pattern(self.icmp(), destination, SHORT_HEADER + self.ip_header() + source_port),
        ]
    }
}

/// Selects the "port unreachable" errors with which a host answers any packet to this port, whatever its source port.
pub(super) fn refusals_of(server: SocketAddr) -> PacketPattern {
    let (protocol, source, type_and_code, ip_header) = match server.ip() {
        IpAddr::V4(address) => (ICMP4, (12, address.octets().to_vec()), vec![3, 3], 20),
        IpAddr::V6(address) => (ICMP6, (8, address.octets().to_vec()), vec![1, 4], 40),
    };
    let quoted_port = (SHORT_HEADER + ip_header + 2, server.port().to_be_bytes().to_vec());
    PacketPattern { protocol, network: vec![source], transport: vec![(0, type_and_code), quoted_port] }
}

/// What a packet of the flow means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Syn,
    SynAck,
    Reset,
    Datagram,
    EchoRequest,
    EchoReply,
    PortUnreachable,
    Prohibited,
    Unreachable,
    TooBig { mtu: u32 },
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Syn => "TCP SYN",
            Self::SynAck => "TCP SYN-ACK",
            Self::Reset => "TCP reset",
            Self::Datagram => "UDP datagram",
            Self::EchoRequest => "ICMP echo request",
            Self::EchoReply => "ICMP echo reply",
            Self::PortUnreachable => "ICMP port unreachable",
            Self::Prohibited => "ICMP administratively prohibited",
            Self::Unreachable => "ICMP destination unreachable",
            Self::TooBig { .. } => "ICMP packet too big",
        }
    }
}

/// The ports of an ICMP error are meaningless.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) ttl: u8,
}

impl Header {
    /// Returns `None` for packets that say nothing about a probe. These include "time exceeded", which the first probe
    /// of a trace provokes.
    pub(super) fn parse(network: &[u8], transport: &[u8]) -> Option<Self> {
        let (source, destination, protocol, ttl): (IpAddr, IpAddr, _, _) = match Ipv4HeaderSlice::from_slice(network) {
            Ok(ip) => (ip.source_addr().into(), ip.destination_addr().into(), ip.protocol().0, ip.ttl()),
            Err(_) => {
                let ip = Ipv6HeaderSlice::from_slice(network).ok()?;
                (ip.source_addr().into(), ip.destination_addr().into(), ip.next_header().0, ip.hop_limit())
            }
        };
        let &[a, b, c, d, e, f, g, h] = transport.first_chunk()?;
        let kind = match (protocol, a, b) {
            (TCP, ..) => match transport.get(TCP_FLAGS)? & (SYN | RST | ACK) {
                SYN => Kind::Syn,
                flags if flags & RST != 0 => Kind::Reset,
                flags if flags & SYN != 0 => Kind::SynAck,
                _ => return None,
            },
            (UDP, ..) => Kind::Datagram,
            // Types and codes of RFC 792, RFC 1812 and RFC 4443.
            (ICMP4, 8, _) | (ICMP6, 128, _) => Kind::EchoRequest,
            (ICMP4, 0, _) | (ICMP6, 129, _) => Kind::EchoReply,
            (ICMP4, 3, 3) | (ICMP6, 1, 4) => Kind::PortUnreachable,
            (ICMP4, 3, 4) | (ICMP6, 2, _) => Kind::TooBig { mtu: u32::from_be_bytes([e, f, g, h]) },
            (ICMP4, 3, 9 | 10 | 13) | (ICMP6, 1, 1 | 5 | 6) => Kind::Prohibited,
            (ICMP4, 3, _) | (ICMP6, 1, _) => Kind::Unreachable,
            _ => return None,
        };
        let ports = if [TCP, UDP].contains(&protocol) { [[a, b], [c, d]] } else { [[e, f]; 2] };
        let [from, to] = ports.map(u16::from_be_bytes);
        Some(Self { kind, source: (source, from).into(), destination: (destination, to).into(), ttl })
    }

    /// The protocol number and both ends as routing and IPsec see them: the ports of ICMP are its type and code. The
    /// code of an error is not kept, and given as 0.
    pub(super) fn selector(&self) -> (u8, SocketAddr, SocketAddr) {
        let (v4, v6) = match self.kind {
            Kind::Syn | Kind::SynAck | Kind::Reset => return (TCP, self.source, self.destination),
            Kind::Datagram => return (UDP, self.source, self.destination),
            Kind::EchoRequest => (8, 128),
            Kind::EchoReply => (0, 129),
            Kind::TooBig { .. } => (3, 2),
            Kind::PortUnreachable | Kind::Prohibited | Kind::Unreachable => (3, 1),
        };
        let (protocol, kind) = if self.source.is_ipv4() { (ICMP4, v4) } else { (ICMP6, v6) };
        (protocol, (self.source.ip(), kind).into(), (self.destination.ip(), 0).into())
    }

    /// The reply that this request calls for. A datagram needs none.
    pub(super) const fn answer(&self) -> Option<Self> {
        let kind = match self.kind {
            Kind::Syn => Kind::SynAck,
            Kind::EchoRequest => Kind::EchoReply,
            _ => return None,
        };
        Some(Self { kind, source: self.destination, destination: self.source, ttl: self.ttl })
    }

    /// Whether the destination has changed. Source NAT may change an echo identifier, which therefore does not count.
    pub(super) fn is_redirected_from(&self, earlier: &Self) -> bool {
        self.selector().2 != earlier.selector().2
    }

    pub(super) fn is_request_of(&self, flow: &Flow) -> bool {
        matches!(self.kind, Kind::Syn | Kind::Datagram | Kind::EchoRequest) && self.source == flow.client
    }

    pub(super) fn is_reply_of(&self, flow: &Flow) -> bool {
        match self.kind {
            Kind::Syn | Kind::EchoRequest => false,
            Kind::SynAck | Kind::Reset | Kind::Datagram | Kind::EchoReply => self.destination == flow.client,
            _ => self.destination.ip() == flow.client.ip(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reverse_query_names_the_server() {
        let (client, server) = (([10, 32, 0, 2], 61_000).into(), ([10, 96, 0, 10], 53).into());
        let packet = Flow { protocol: Protocol::Udp, client, server }.encode_reverse_query(64).unwrap();
        assert_eq!(&packet[28..40], b"mw\0\0\0\x01\0\0\0\0\0\0", "one question, without recursion");
        assert_eq!(&packet[40..], b"\x0210\x010\x0296\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01");
    }

    #[test]
    fn a_probe_has_the_requested_size_and_matches_its_own_pattern() {
        for (client, server) in [("10.32.0.2:61000", "10.40.0.2:80"), ("[fd00::1]:61000", "[fd00::2]:53")] {
            for protocol in Protocol::ALL {
                let flow = Flow { protocol, client: client.parse().unwrap(), server: server.parse().unwrap() };
                assert_eq!(flow.encode(64, 0).unwrap().len(), usize::from(flow.min_size()));
                let packet = flow.encode(64, 1400).unwrap();
                assert_eq!(packet.len(), 1400);
                let (network, transport) = packet.split_at(flow.ip_header().into());
                let header = Header::parse(network, transport).unwrap();
                assert!(header.is_request_of(&flow) && !header.is_reply_of(&flow), "{header:?}");
                let has = |bytes: &[u8], (at, value): &(u8, Vec<u8>)| bytes[usize::from(*at)..].starts_with(value);
                let matches =
                    |pattern: PacketPattern| has(network, &pattern.network[0]) && has(transport, &pattern.transport[0]);
                assert_eq!(flow.patterns().map(matches), [true, false, false]);
            }
        }
    }
}
