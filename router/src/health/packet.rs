//! Probe packets. ICMP echo, the TCP handshake and UDP are all modelled as a request and a reply between two ports.

use std::net::{IpAddr, SocketAddr};

use etherparse::{Icmpv4Type, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use meshwork_dns::HEALTH_QUERY;
use serde::{Deserialize, Serialize};

/// The initial TCP sequence number of both ends.
const SEQUENCE: u32 = 0x6d77_0000;
const WINDOW: u16 = 1024;

/// Every UDP probe carries a DNS message, whose QR bit tells replies from requests (RFC 1035, 4.1.1).
const QR_BYTE: usize = 2;
const QR_BIT: u8 = 0x80;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Icmp,
    Tcp,
    Udp,
}

impl Protocol {
    pub(crate) const ALL: [Self; 3] = [Self::Icmp, Self::Tcp, Self::Udp];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Icmp => "icmp",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Request,
    Reply,
    /// TCP only: frees the half-open connection and its conntrack entry.
    Reset,
}

/// For ICMP, the client's port is the echo identifier and the server's port is the sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) protocol: Protocol,
    pub(crate) phase: Phase,
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
}

impl Packet {
    /// A packet of the same flow in the opposite direction.
    pub(super) const fn response(self, phase: Phase) -> Self {
        Self { phase, source: self.destination, destination: self.source, ..self }
    }

    /// The IP packet, or `None` for addresses of different families.
    pub(super) fn encode(self, ttl: u8) -> Option<Vec<u8>> {
        let ip = match (self.source.ip(), self.destination.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), ttl),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), ttl),
            _ => return None,
        };
        let (from, to, is_ipv4) = (self.source.port(), self.destination.port(), self.source.is_ipv4());
        let mut bytes = Vec::new();
        let out = &mut bytes;
        let written = match (self.protocol, self.phase) {
            (Protocol::Icmp, Phase::Request) if is_ipv4 => ip.icmpv4_echo_request(from, to).write(out, &[]),
            (Protocol::Icmp, Phase::Request) => ip.icmpv6_echo_request(from, to).write(out, &[]),
            (Protocol::Icmp, _) if is_ipv4 => ip.icmpv4_echo_reply(to, from).write(out, &[]),
            (Protocol::Icmp, _) => ip.icmpv6_echo_reply(to, from).write(out, &[]),
            (Protocol::Tcp, Phase::Request) => ip.tcp(from, to, SEQUENCE, WINDOW).syn().write(out, &[]),
            (Protocol::Tcp, Phase::Reply) => ip.tcp(from, to, SEQUENCE, WINDOW).syn().ack(SEQUENCE + 1).write(out, &[]),
            (Protocol::Tcp, Phase::Reset) => ip.tcp(from, to, SEQUENCE + 1, 0).rst().write(out, &[]),
            (Protocol::Udp, Phase::Request) => ip.udp(from, to).write(out, HEALTH_QUERY),
            (Protocol::Udp, _) => {
                let mut response = HEALTH_QUERY.to_vec();
                *response.get_mut(QR_BYTE)? |= QR_BIT;
                ip.udp(from, to).write(out, &response)
            }
        };
        written.ok().map(|()| bytes)
    }

    /// Reads a request or a reply. Resets and ICMP errors, as a rejecting firewall sends them, are neither.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let sliced = SlicedPacket::from_ip(bytes).ok()?;
        let (source, destination): (IpAddr, IpAddr) = match sliced.net? {
            NetSlice::Ipv4(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            NetSlice::Ipv6(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            NetSlice::Arp(_) => return None,
        };
        let (protocol, is_reply, from, to) = match sliced.transport? {
            TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
                Icmpv4Type::EchoRequest(echo) => (Protocol::Icmp, false, echo.id, echo.seq),
                Icmpv4Type::EchoReply(echo) => (Protocol::Icmp, true, echo.seq, echo.id),
                _ => return None,
            },
            TransportSlice::Icmpv6(icmp) => match icmp.icmp_type() {
                Icmpv6Type::EchoRequest(echo) => (Protocol::Icmp, false, echo.id, echo.seq),
                Icmpv6Type::EchoReply(echo) => (Protocol::Icmp, true, echo.seq, echo.id),
                _ => return None,
            },
            TransportSlice::Tcp(tcp) if tcp.syn() => {
                (Protocol::Tcp, tcp.ack(), tcp.source_port(), tcp.destination_port())
            }
            TransportSlice::Udp(udp) => {
                (Protocol::Udp, udp.payload().get(QR_BYTE)? & QR_BIT != 0, udp.source_port(), udp.destination_port())
            }
            _ => return None,
        };
        let phase = if is_reply { Phase::Reply } else { Phase::Request };
        Some(Self { protocol, phase, source: (source, from).into(), destination: (destination, to).into() })
    }
}
