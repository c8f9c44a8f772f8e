//! The codec for the probes of health checks, traces and connectivity tests. No I/O.
//!
//! [`IpPacket`] has the content of a probe. [`Packet`] has only what a firewall sees: it models ICMP echo, the TCP
//! handshake and UDP alike, as a request and a reply between two ports.

use std::net::{IpAddr, SocketAddr};

use etherparse::checksum::Sum16BitWords;
use etherparse::{Icmpv4Type, Icmpv6Type, IpNumber, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use meshwork_dns::HEALTH_QUERY;
use serde::{Deserialize, Serialize};

/// The initial TCP sequence number of both ends of a health check.
const SEQUENCE: u32 = 0x6d77_0000;
const WINDOW: u16 = 1024;
const IGMP_V2_REPORT: u8 = 0x16;
const MLD_V1_REPORT: u8 = 131;

/// Every UDP health check carries a DNS message, whose QR bit tells replies from requests (RFC 1035, 4.1.1).
const QR_BYTE: usize = 2;
const QR_BIT: u8 = 0x80;

/// For ICMP, the client's port is the echo identifier and the server's port is the sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IpPacket {
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    Syn {
        sequence: u32,
        /// Pads a probe of the path MTU.
        payload: Vec<u8>,
    },
    SynAck {
        sequence: u32,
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

impl IpPacket {
    /// A packet of the same flow in the opposite direction.
    pub(crate) const fn reply(&self, body: Body) -> Self {
        Self { source: self.destination, destination: self.source, body }
    }

    /// Reads an IP packet. Checksums are not verified, because the kernel leaves those of local packets incomplete.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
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
                    (_, true, false) => Body::Syn { sequence: tcp.sequence_number(), payload: tcp.payload().to_vec() },
                    (_, true, true) => {
                        Body::SynAck { sequence: tcp.sequence_number(), acknowledged: tcp.acknowledgment_number() }
                    }
                    (_, false, _) => return None,
                };
                (tcp.source_port(), tcp.destination_port(), body)
            }
            TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
                Icmpv4Type::EchoRequest(echo) => (echo.id, echo.seq, Body::EchoRequest(icmp.payload().to_vec())),
                Icmpv4Type::EchoReply(echo) => (echo.seq, echo.id, Body::EchoReply(icmp.payload().to_vec())),
                _ => return None,
            },
            TransportSlice::Icmpv6(icmp) => match icmp.icmp_type() {
                Icmpv6Type::EchoRequest(echo) => (echo.id, echo.seq, Body::EchoRequest(icmp.payload().to_vec())),
                Icmpv6Type::EchoReply(echo) => (echo.seq, echo.id, Body::EchoReply(icmp.payload().to_vec())),
                _ => return None,
            },
            _ => return None,
        };
        Some(Self { source: (addresses[0], from).into(), destination: (addresses[1], to).into(), body })
    }

    /// Returns `None` if the families differ or the payload is too large. IPv4 packets have the DF bit.
    pub(crate) fn encode(&self, ttl: u8) -> Option<Vec<u8>> {
        let Self { source, destination, body } = self;
        let ip = match (source.ip(), destination.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), ttl),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), ttl),
            _ => return None,
        };
        let (from, to, mut bytes) = (source.port(), destination.port(), Vec::new());
        let out = &mut bytes;
        let written = match (body, destination.ip()) {
            (Body::Syn { sequence, payload }, _) => ip.tcp(from, to, *sequence, WINDOW).syn().write(out, payload),
            (Body::SynAck { sequence, acknowledged }, _) => {
                ip.tcp(from, to, *sequence, WINDOW).syn().ack(*acknowledged).write(out, &[])
            }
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
}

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

/// The ports are those of [`IpPacket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) protocol: Protocol,
    pub(crate) phase: Phase,
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
}

impl Packet {
    /// A packet of the same flow in the opposite direction.
    pub(crate) const fn response(self, phase: Phase) -> Self {
        Self { phase, source: self.destination, destination: self.source, ..self }
    }

    /// The IP packet of a health check, or `None` for addresses of different families.
    pub(crate) fn encode(self, ttl: u8) -> Option<Vec<u8>> {
        let body = match (self.protocol, self.phase) {
            (Protocol::Icmp, Phase::Request) => Body::EchoRequest(Vec::new()),
            (Protocol::Icmp, _) => Body::EchoReply(Vec::new()),
            (Protocol::Tcp, Phase::Request) => Body::Syn { sequence: SEQUENCE, payload: Vec::new() },
            (Protocol::Tcp, Phase::Reply) => Body::SynAck { sequence: SEQUENCE, acknowledged: SEQUENCE + 1 },
            (Protocol::Tcp, Phase::Reset) => Body::Reset { sequence: SEQUENCE + 1 },
            (Protocol::Udp, Phase::Request) => Body::Udp(HEALTH_QUERY.to_vec()),
            (Protocol::Udp, _) => {
                let mut response = HEALTH_QUERY.to_vec();
                *response.get_mut(QR_BYTE)? |= QR_BIT;
                Body::Udp(response)
            }
        };
        IpPacket { source: self.source, destination: self.destination, body }.encode(ttl)
    }

    /// Reads a request or a reply. Resets and ICMP errors, as a rejecting firewall sends them, are neither.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let IpPacket { source, destination, body } = IpPacket::decode(bytes)?;
        let (protocol, phase) = match body {
            Body::EchoRequest(_) => (Protocol::Icmp, Phase::Request),
            Body::EchoReply(_) => (Protocol::Icmp, Phase::Reply),
            Body::Syn { .. } => (Protocol::Tcp, Phase::Request),
            Body::SynAck { .. } => (Protocol::Tcp, Phase::Reply),
            Body::Udp(message) if message.get(QR_BYTE)? & QR_BIT == 0 => (Protocol::Udp, Phase::Request),
            Body::Udp(_) => (Protocol::Udp, Phase::Reply),
            Body::Reset { .. } | Body::MembershipReport => return None,
        };
        Some(Self { protocol, phase, source, destination })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_survive_a_round_trip_in_both_families() {
        for ends in [["10.32.0.2:61000", "10.40.0.2:80"], ["[fd00::1]:61000", "[fd00::2]:80"]] {
            let [source, destination] = ends.map(|end| end.parse().unwrap());
            for body in [
                Body::Syn { sequence: 1, payload: vec![2] },
                Body::SynAck { sequence: 3, acknowledged: 4 },
                Body::Reset { sequence: 5 },
                Body::Udp(vec![6]),
                Body::EchoRequest(vec![7]),
                Body::EchoReply(vec![8]),
            ] {
                let packet = IpPacket { source, destination, body };
                assert_eq!(IpPacket::decode(&packet.encode(64).unwrap()), Some(packet));
            }
        }
    }
}
