//! Extracts the addresses, protocol and destination port from an IP packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::decide::Connection;
use crate::policy::Protocol;

/// Numbers of protocols that have ports (IANA).
const NUMBERS: [(u8, Protocol); 3] = [(6, Protocol::Tcp), (17, Protocol::Udp), (132, Protocol::Sctp)];

/// Bytes of an IPv6 header.
const HEADER6: usize = 40;

/// Looks up a protocol by its IP protocol number.
#[must_use]
pub fn protocol(number: u8) -> Option<Protocol> {
    NUMBERS.iter().find(|(known, _)| *known == number).map(|(_, protocol)| *protocol)
}

/// The fields of a packet that identify its flow.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Headers {
    /// What policies match.
    pub connection: Connection,
    /// The IP protocol number.
    pub protocol: u8,
    /// The source port, if there is a destination port.
    pub source_port: Option<u16>,
    /// The length of the whole packet.
    pub length: u32,
}

/// Like [`headers`], but returns only what policies match.
#[must_use]
pub fn connection(packet: &[u8]) -> Option<Connection> {
    headers(packet).map(|headers| headers.connection)
}

/// Parses a packet's headers. Finds no port behind IPv6 extension headers or in non-initial fragments.
#[must_use]
pub fn headers(packet: &[u8]) -> Option<Headers> {
    let (from, to, number, ports): (IpAddr, IpAddr, u8, usize) = match packet.first()? >> 4 {
        4 => {
            let address = |at: usize| Some(Ipv4Addr::from(<[u8; 4]>::try_from(packet.get(at..at + 4)?).ok()?).into());
            let header = usize::from(packet.first()? & 15) * 4;
            let fragment = u16::from_be_bytes(packet.get(6..8)?.try_into().ok()?);
            let is_later = fragment & 0x1fff != 0;
            (address(12)?, address(16)?, *packet.get(9)?, if is_later { packet.len() } else { header })
        }
        6 => {
            let address = |at: usize| Some(Ipv6Addr::from(<[u8; 16]>::try_from(packet.get(at..at + 16)?).ok()?).into());
            (address(8)?, address(24)?, *packet.get(6)?, HEADER6)
        }
        _ => return None,
    };
    let field = |at: usize| Some(u16::from_be_bytes(packet.get(at..at + 2)?.try_into().ok()?));
    let service = protocol(number).zip(field(ports + 2));
    let length = if from.is_ipv4() { field(2)?.into() } else { u32::from(field(4)?) + HEADER6 as u32 };
    let source_port = service.and(field(ports));
    Some(Headers { connection: Connection { from, to, service }, protocol: number, source_port, length })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_port_are_parsed_in_both_families() {
        let mut packet =
            vec![0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 32, 0, 2, 10, 32, 0, 3, 0x9c, 0x40, 0, 80];
        let expected =
            Connection { from: [10, 32, 0, 2].into(), to: [10, 32, 0, 3].into(), service: Some((Protocol::Tcp, 80)) };
        assert_eq!(connection(&packet), Some(expected.clone()));
        packet[9] = 1;
        assert_eq!(connection(&packet), Some(Connection { service: None, ..expected }), "ICMP has none");
        let mut packet = vec![0x60, 0, 0, 0, 0, 8, 17, 64];
        packet.extend([0xfd; 16].into_iter().chain([0xfe; 16]).chain([0, 53, 0, 53]));
        assert_eq!(connection(&packet).and_then(|connection| connection.service), Some((Protocol::Udp, 53)));
    }

    #[test]
    fn truncated_packets_are_rejected() {
        for length in 0..20 {
            assert_eq!(connection(&[0x45; 20][..length]), None);
            assert_eq!(connection(&vec![0x60; length]), None);
        }
    }
}
