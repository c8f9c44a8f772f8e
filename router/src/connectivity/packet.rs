//! The packets that test endpoints exchange. No I/O.

use std::net::{IpAddr, SocketAddr};

use etherparse::checksum::Sum16BitWords;
use etherparse::{Icmpv4Type, Icmpv6Type, IpNumber, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use meshwork_api::link::LinkMacs;

const TTL: u8 = 64;
const WINDOW: u16 = 1024;
const IGMP_V2_REPORT: u8 = 0x16;
const MLD_V1_REPORT: u8 = 131;

/// For ICMP, the client's port is the echo identifier and the server's port is the sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Body {
    Syn {
        sequence: u32,
    },
    SynAck {
        acknowledged: u32,
    },
    Reset {
        sequence: u32,
    },
    Udp(Vec<u8>),
    EchoRequest(Vec<u8>),
    EchoReply(Vec<u8>),
    /// Joins the destination group. Never decoded.
    MembershipReport,
}

impl Packet {
    /// A packet of the same flow in the opposite direction.
    pub(super) const fn reply(&self, body: Body) -> Self {
        Self { source: self.destination, destination: self.source, body }
    }

    /// Reads an IP packet. Checksums are not verified, because the kernel leaves those of local packets incomplete.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let sliced = SlicedPacket::from_ip(bytes).ok()?;
        let addresses: [IpAddr; 2] = match sliced.net? {
            NetSlice::Ipv4(ip) => [ip.header().source_addr(), ip.header().destination_addr()].map(IpAddr::from),
            NetSlice::Ipv6(ip) => [ip.header().source_addr(), ip.header().destination_addr()].map(IpAddr::from),
            NetSlice::Arp(_) => return None,
        };
        let (from, to, body) = match sliced.transport? {
            TransportSlice::Udp(udp) => (udp.source_port(), udp.destination_port(), Body::Udp(udp.payload().to_vec())),
            TransportSlice::Tcp(tcp) => {
                let body = match (tcp.rst(), tcp.syn(), tcp.ack()) {
                    (true, ..) => Body::Reset { sequence: tcp.sequence_number() },
                    (_, true, false) => Body::Syn { sequence: tcp.sequence_number() },
                    (_, true, true) => Body::SynAck { acknowledged: tcp.acknowledgment_number() },
                    (_, false, _) => return None,
                };
                (tcp.source_port(), tcp.destination_port(), body)
            }
            TransportSlice::Icmpv4(icmp) => {
                let Icmpv4Type::EchoReply(echo) = icmp.icmp_type() else { return None };
                (echo.seq, echo.id, Body::EchoReply(icmp.payload().to_vec()))
            }
            TransportSlice::Icmpv6(icmp) => {
                let Icmpv6Type::EchoReply(echo) = icmp.icmp_type() else { return None };
                (echo.seq, echo.id, Body::EchoReply(icmp.payload().to_vec()))
            }
            _ => return None,
        };
        Some(Self { source: (addresses[0], from).into(), destination: (addresses[1], to).into(), body })
    }
}

/// The Ethernet frame that a pod would send. `None` if the families differ or the payload is too large. IPv4 packets have the
/// DF bit.
pub(super) fn frame(macs: LinkMacs, Packet { source, destination, body }: &Packet) -> Option<Vec<u8>> {
    let ethernet = PacketBuilder::ethernet2(macs.pod.0, group_mac(destination.ip()).unwrap_or(macs.host.0));
    let ttl = if *body == Body::MembershipReport { 1 } else { TTL };
    let ip = match (source.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), ttl),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), ttl),
        _ => return None,
    };
    let (from, to, mut bytes) = (source.port(), destination.port(), Vec::new());
    let out = &mut bytes;
    let written = match (body, destination.ip()) {
        (Body::Syn { sequence }, _) => ip.tcp(from, to, *sequence, WINDOW).syn().write(out, &[]),
        (Body::SynAck { acknowledged }, _) => ip.tcp(from, to, 0, WINDOW).syn().ack(*acknowledged).write(out, &[]),
        (Body::Reset { sequence }, _) => ip.tcp(from, to, *sequence, 0).rst().write(out, &[]),
        (Body::Udp(payload), _) => ip.udp(from, to).write(out, payload),
        (Body::EchoRequest(payload), IpAddr::V4(_)) => ip.icmpv4_echo_request(from, to).write(out, payload),
        (Body::EchoRequest(payload), IpAddr::V6(_)) => ip.icmpv6_echo_request(from, to).write(out, payload),
        (Body::EchoReply(payload), IpAddr::V4(_)) => ip.icmpv4_echo_reply(to, from).write(out, payload),
        (Body::EchoReply(payload), IpAddr::V6(_)) => ip.icmpv6_echo_reply(to, from).write(out, payload),
        (Body::MembershipReport, IpAddr::V4(group)) => {
            let (head, group) = ([IGMP_V2_REPORT, 0], group.octets());
            let checksum = Sum16BitWords::new().add_2bytes(head).add_slice(&group).ones_complement();
            ip.write(out, IpNumber::IGMP, &[&head[..], &checksum.to_ne_bytes(), &group].concat())
        }
        (Body::MembershipReport, IpAddr::V6(group)) => {
            ip.icmpv6_raw(MLD_V1_REPORT, 0, [0; 4]).write(out, &group.octets())
        }
    };
    written.ok().map(|()| bytes)
}

/// RFC 1112, section 6.4, and RFC 2464, section 7.
fn group_mac(address: IpAddr) -> Option<[u8; 6]> {
    address.is_multicast().then(|| match address {
        IpAddr::V4(group) => {
            let [_, b, c, d] = group.octets();
            [0x01, 0x00, 0x5e, b & 0x7f, c, d]
        }
        IpAddr::V6(group) => {
            let [.., a, b, c, d] = group.octets();
            [0x33, 0x33, a, b, c, d]
        }
    })
}

/// The payload of the reply to a UDP echo. It differs from the request, so that a capture can tell the directions apart.
pub(super) fn inverted(payload: &[u8]) -> Vec<u8> {
    payload.iter().map(|byte| !byte).collect()
}
