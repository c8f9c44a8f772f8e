//! Bounds-checked parsing and rewriting of untrusted inner packets.

pub(crate) mod acks;
pub(crate) mod batch;
pub(crate) mod coalesce;
pub(crate) mod ecn;
pub(crate) mod fragments;
pub(crate) mod ip_fragment;
pub(crate) mod segment;
#[cfg(test)]
mod tests;
pub(crate) mod translate;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION_OPTIONS: u8 = 60;
pub(crate) const IPV4_HEADER: usize = 20;
pub(crate) const IPV6_HEADER: usize = 40;
pub(crate) const UDP_HEADER: usize = 8;
/// Offset of the TCP checksum.
pub(crate) const TCP_CHECKSUM: usize = 16;
/// Offset of the UDP checksum.
pub(crate) const UDP_CHECKSUM: usize = 6;

/// The length according to the IP header. Later bytes are padding.
pub(crate) fn length(packet: &[u8]) -> Option<usize> {
    Some(match packet.first()? >> 4 {
        4 => usize::from(read_u16(packet, 2)),
        _ => usize::from(read_u16(packet, 4)) + IPV6_HEADER,
    })
}

/// Source and destination of an inner packet whose length field agrees with its length.
pub(crate) fn addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    (length(packet)? == packet.len()).then(|| ends(packet))?
}

/// Source and destination, without checking the length field.
pub(crate) fn ends(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    match packet.first()? >> 4 {
        4 => {
            let header = packet.first_chunk::<IPV4_HEADER>()?;
            let &[_, _, _, _, _, _, _, _, _, _, _, _, s0, s1, s2, s3, d0, d1, d2, d3] = header;
            Some((Ipv4Addr::new(s0, s1, s2, s3).into(), Ipv4Addr::new(d0, d1, d2, d3).into()))
        }
        6 => {
            let header = packet.first_chunk::<IPV6_HEADER>()?;
            let (_, addresses) = header.split_first_chunk::<8>()?;
            let (source, destination) = addresses.split_first_chunk::<16>()?;
            let destination = <[u8; 16]>::try_from(destination).ok()?;
            Some((Ipv6Addr::from(*source).into(), Ipv6Addr::from(destination).into()))
        }
        _ => None,
    }
}

/// Hashes a packet's addresses, protocol and ports. Both directions of a flow have the same hash.
pub(crate) fn flow_hash(packet: &[u8], seed: u64) -> u32 {
    // Multiplicative hashing (Knuth, 6.4). The rotation brings the well-mixed bits down.
    let mix = |state: u64, word: u32| (state ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
    let (first, size) = if packet.first().is_some_and(|first| first >> 4 == 4) { (12, 4) } else { (8, 16) };
    let transport = Transport::find(packet);
    let [source, destination] = [0, 1].map(|end| {
        let port = transport.map_or(0, |transport| read_u16(packet, transport.start + 2 * end));
        let address = (0..size).step_by(4).map(|at| read_u32(packet, first + end * size + at));
        address.fold(mix(seed, port.into()), mix)
    });
    mix(source.wrapping_add(destination), transport.map_or(0, |transport| transport.protocol.into())) as u32
}

/// The layout of an unfragmented TCP or UDP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transport {
    pub(crate) protocol: u8,
    /// Offset of the transport header.
    pub(crate) start: usize,
    /// Offset of the payload.
    pub(crate) payload: usize,
    pub(crate) v6: bool,
}

impl Transport {
    /// Returns `None` for other protocols, fragments and truncated headers.
    pub(crate) fn find(packet: &[u8]) -> Option<Self> {
        let v6 = match packet.first()? >> 4 {
            4 => false,
            6 => true,
            _ => return None,
        };
        let (protocol, start) = if v6 {
            skip_extensions(packet)?
        } else {
            let header = packet.first_chunk::<IPV4_HEADER>()?;
            let fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff;
            (fragment == 0).then_some((header[9], usize::from(header[0] & 0x0f) * 4))?
        };
        let length = match protocol {
            TCP => usize::from(*packet.get(start + 12)? >> 4) * 4,
            UDP => UDP_HEADER,
            _ => return None,
        };
        let payload = start + length;
        let minimum = if protocol == TCP { 20 } else { UDP_HEADER };
        (start >= IPV4_HEADER && length >= minimum && payload <= packet.len()).then_some(Self {
            protocol,
            start,
            payload,
            v6,
        })
    }

    /// Offset of the checksum within the transport header.
    pub(crate) const fn checksum_offset(&self) -> usize {
        if self.protocol == TCP { TCP_CHECKSUM } else { UDP_CHECKSUM }
    }

    /// The partial checksum: the folded, uninverted sum of the pseudo-header.
    pub(crate) fn pseudo_sum(&self, header: &[u8], length: usize) -> u16 {
        let addresses = if self.v6 { header.get(8..IPV6_HEADER) } else { header.get(12..IPV4_HEADER) };
        let base = u64::from(self.protocol) + length as u64;
        fold(sum(addresses.unwrap_or_default(), base))
    }

    /// Rewrites the length fields and partial checksum for a packet of `length` bytes.
    pub(crate) fn resize(&self, packet: &mut [u8], length: usize) {
        let transport_len = length - self.start;
        write_u16(packet, self.start + self.checksum_offset(), self.pseudo_sum(packet, transport_len));
        if self.protocol == UDP {
            write_u16(packet, self.start + 4, transport_len as u16);
        }
        if self.v6 {
            write_u16(packet, 4, (length - IPV6_HEADER) as u16);
        } else {
            write_u16(packet, 2, length as u16);
            renew_ipv4_checksum(packet, self.start);
        }
    }
}

/// The protocol after the IPv6 extension headers, and its offset. `None` if a routing header has segments left, because
/// the checksum then covers another destination.
pub(crate) fn skip_extensions(packet: &[u8]) -> Option<(u8, usize)> {
    walk_extensions(packet, |segments_left| segments_left == 0)
}

fn walk_extensions(packet: &[u8], accepts_route: impl Fn(u8) -> bool) -> Option<(u8, usize)> {
    let (mut protocol, mut start) = (*packet.get(6)?, IPV6_HEADER);
    while matches!(protocol, HOP_BY_HOP | ROUTING | DESTINATION_OPTIONS) {
        let &[next, length, _, left] = packet.get(start..)?.first_chunk()?;
        (protocol != ROUTING || accepts_route(left)).then_some(())?;
        protocol = next;
        start += 8 + usize::from(length) * 8;
    }
    Some((protocol, start))
}

/// The protocol after the IP header and its options or extensions, and its offset. `None` for fragments.
fn upper_layer(packet: &[u8]) -> Option<(u8, usize)> {
    match packet.first()? >> 4 {
        4 => {
            let header = packet.first_chunk::<IPV4_HEADER>()?;
            let (fragment, start) = (read_u16(header, 6) & 0x3fff, usize::from(header[0] & 0x0f) * 4);
            (fragment == 0 && start >= IPV4_HEADER).then_some((header[9], start))
        }
        6 => walk_extensions(packet, |_| true).filter(|(protocol, _)| *protocol != ip_fragment::FRAGMENT),
        _ => None,
    }
}

/// Adds the 16-bit words of `bytes` (RFC 1071).
pub(crate) fn sum(bytes: &[u8], initial: u64) -> u64 {
    let (words, rest) = bytes.as_chunks::<2>();
    let total = words.iter().fold(initial, |total, word| total + u64::from(u16::from_be_bytes(*word)));
    total + rest.first().map_or(0, |byte| u64::from(*byte) << 8)
}

/// Folds a sum to 16 bits.
pub(crate) const fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Writes a big-endian `u16`. Does nothing if out of bounds.
pub(crate) fn write_u16(bytes: &mut [u8], place: usize, value: u16) {
    if let Some(target) = bytes.get_mut(place..place + 2) {
        target.copy_from_slice(&value.to_be_bytes());
    }
}

/// Reads a big-endian `u16`, or 0 if out of bounds.
pub(crate) fn read_u16(bytes: &[u8], place: usize) -> u16 {
    bytes.get(place..place + 2).and_then(|found| found.try_into().ok()).map_or(0, u16::from_be_bytes)
}

/// Reads a big-endian `u32`, or 0 if out of bounds.
pub(crate) fn read_u32(bytes: &[u8], place: usize) -> u32 {
    bytes.get(place..place + 4).and_then(|found| found.try_into().ok()).map_or(0, u32::from_be_bytes)
}

/// Recomputes the IPv4 header checksum.
pub(crate) fn renew_ipv4_checksum(packet: &mut [u8], header_len: usize) {
    write_u16(packet, 10, 0);
    let checksum = !fold(sum(packet.get(..header_len).unwrap_or_default(), 0));
    write_u16(packet, 10, checksum);
}
