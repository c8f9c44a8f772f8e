//! Segments GSO packets of up to 64 KB in place.
//!
//! Each segment's header overwrites the tail of the previous, already encrypted segment, so no payload is copied.
//! Transport checksums stay partial ([`FLAG_PARTIAL_CHECKSUM`]).

use meshwork_sys::tun::{GsoKind, VnetHeader};

use crate::header::FLAG_PARTIAL_CHECKSUM;
use crate::packet::fragments::fragment_layout;
use crate::packet::{
    TCP, TCP_CHECKSUM, Transport, UDP, UDP_CHECKSUM, fold, read_u16, read_u32, sum, upper_layer, write_u16,
};

/// Packets are zero-padded to a multiple of this, because ciphers are slow on partial blocks. The receiver trims them
/// to the IP length.
pub(crate) const PADDED_TO: usize = 16;
const ICMP: u8 = 1;
const AUTHENTICATION: u8 = 51;
const ICMPV6: u8 = 58;
const TCP_FIN_PSH: u8 = 0x09;
const TCP_CWR: u8 = 0x80;

/// The segmentation plan for one read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Segmenter {
    /// A single packet of this length.
    Whole(VnetHeader, usize),
    /// A GSO packet.
    GsoPacket(GsoPacket),
}

impl Segmenter {
    /// Returns `None` if the headers are invalid.
    pub(crate) fn new(header: &VnetHeader, packet: &[u8]) -> Option<Self> {
        if header.gso == GsoKind::None {
            return Some(Self::Whole(*header, packet.len()));
        }
        GsoPacket::new(header, packet).map(Self::GsoPacket)
    }

    /// The number of segments.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Whole(..) => 1,
            Self::GsoPacket(gso_packet) => gso_packet.count,
        }
    }

    /// The number of datagrams after fragmenting to the path MTU.
    pub(crate) fn datagram_count(&self, mtu: usize) -> usize {
        let of = |length: usize| fragment_layout(length, mtu).0;
        match self {
            Self::Whole(_, length) => of(*length),
            Self::GsoPacket(gso_packet) => {
                let before = gso_packet.count - 1;
                before * of(gso_packet.transport.payload + gso_packet.segment_size)
                    + of(gso_packet.length - before * gso_packet.segment_size)
            }
        }
    }

    /// The total size of all segments.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Whole(_, length) => *length,
            Self::GsoPacket(gso_packet) => gso_packet.length + (gso_packet.count - 1) * gso_packet.transport.payload,
        }
    }

    /// Calls `seal` with each segment's flags and bytes, [padded](PADDED_TO) if there is tailroom. Returns `None` if
    /// `packet` does not match the plan.
    pub(crate) fn for_each(&self, packet: &mut [u8], mut seal: impl FnMut(u8, &[u8])) -> Option<()> {
        match self {
            Self::Whole(header, length) => {
                let whole = packet.get_mut(..*length)?;
                let flags = if header.needs_checksum { finish_or_defer(header, whole)? } else { 0 };
                pad(packet, *length, |padded| seal(flags, padded))
            }
            Self::GsoPacket(gso_packet) => gso_packet.for_each(packet, |segment| seal(FLAG_PARTIAL_CHECKSUM, segment)),
        }
    }
}

/// Calls `seal` with `length` bytes plus padding, then restores the overwritten bytes.
fn pad(bytes: &mut [u8], length: usize, seal: impl FnOnce(&[u8])) -> Option<()> {
    let behind = |bytes: &mut [u8], new| {
        let place = bytes.get_mut(length..)?.first_chunk_mut::<PADDED_TO>()?;
        Some(std::mem::replace(place, new))
    };
    let kept = behind(bytes, [0; PADDED_TO]);
    seal(bytes.get(..if kept.is_some() { length.next_multiple_of(PADDED_TO) } else { length })?);
    kept.and_then(|kept| behind(bytes, kept));
    Some(())
}

/// Whether the receiver can locate the partial checksum by itself.
pub(crate) fn leaves_checksum(header: &VnetHeader, packet: &[u8]) -> bool {
    let (start, offset) = (usize::from(header.checksum_start), usize::from(header.checksum_offset));
    Transport::find(packet).is_some_and(|found| found.start == start && found.checksum_offset() == offset)
}

/// Leaves the checksum partial if possible, and otherwise completes it.
fn finish_or_defer(header: &VnetHeader, packet: &mut [u8]) -> Option<u8> {
    if leaves_checksum(header, packet) {
        return Some(FLAG_PARTIAL_CHECKSUM);
    }
    finish_checksum(header, packet).map(|()| 0)
}

/// Completes the partial checksum that `header` describes. Returns `None` if that would change a field which the firewall has
/// checked: a pod with a packet socket chooses the position.
pub(crate) fn finish_checksum(header: &VnetHeader, packet: &mut [u8]) -> Option<()> {
    let (start, offset) = (usize::from(header.checksum_start), usize::from(header.checksum_offset));
    // The kernel completes checksums before it fragments or authenticates a packet.
    let (protocol, transport) = upper_layer(packet).filter(|(protocol, _)| *protocol != AUTHENTICATION)?;
    let checked_bytes = match protocol {
        TCP => TCP_CHECKSUM,
        UDP => UDP_CHECKSUM,
        // The type and code.
        ICMP | ICMPV6 => 2,
        // The ports of protocols such as SCTP.
        _ => 4,
    };
    (start >= transport && start + offset >= transport + checked_bytes && start + offset + 2 <= packet.len())
        .then_some(())?;
    let checksum = !fold(sum(packet.get(start..)?, 0));
    // A UDP checksum of 0 means no checksum (RFC 768).
    write_u16(packet, start + offset, if checksum == 0 { 0xffff } else { checksum });
    Some(())
}

/// The layout of a GSO packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GsoPacket {
    transport: Transport,
    /// Total length.
    length: usize,
    segment_size: usize,
    count: usize,
}

impl GsoPacket {
    fn new(header: &VnetHeader, packet: &[u8]) -> Option<Self> {
        let transport = Transport::find(packet)?;
        let expected = match header.gso {
            GsoKind::Tcp4 => (TCP, false),
            GsoKind::Tcp6 => (TCP, true),
            GsoKind::Udp => (UDP, transport.v6),
            GsoKind::None => return None,
        };
        let segment_size = usize::from(header.segment_size);
        let payload_len = packet.len() - transport.payload;
        ((transport.protocol, transport.v6) == expected && segment_size > 0 && payload_len > 0).then_some(())?;
        Some(Self { transport, length: packet.len(), segment_size, count: payload_len.div_ceil(segment_size) })
    }

    /// Derives each segment's header from the previous one.
    fn for_each(&self, packet: &mut [u8], mut seal: impl FnMut(&[u8])) -> Option<()> {
        let Transport { start, payload, protocol, .. } = self.transport;
        let full = payload + self.segment_size;
        let last_flags = if protocol == TCP { *packet.get(start + 13)? } else { 0 };
        self.transport.resize(packet, full.min(self.length));
        for number in 0..self.count {
            let offset = number * self.segment_size;
            if number > 0 {
                let before = offset - self.segment_size;
                packet.copy_within(before..before + payload, offset);
            }
            let length = (self.length - offset).min(full);
            let rest = packet.get_mut(offset..)?;
            let segment = rest.get_mut(..length)?;
            if number > 0 {
                self.advance(segment);
            }
            if length < full && number > 0 {
                self.transport.resize(segment, length);
            }
            if protocol == TCP {
                let flags = last_flags & if number == 0 { 0xff } else { !TCP_CWR };
                let last = number + 1 == self.count;
                *segment.get_mut(start + 13)? = if last { flags } else { flags & !TCP_FIN_PSH };
            }
            pad(rest, length, &mut seal)?;
        }
        Some(())
    }

    /// Advances the sequence number and IP ID by one segment.
    fn advance(&self, segment: &mut [u8]) {
        let Transport { start, v6, protocol, .. } = self.transport;
        if protocol == TCP {
            let sequence = read_u32(segment, start + 4).wrapping_add(self.segment_size as u32);
            if let Some(place) = segment.get_mut(start + 4..start + 8) {
                place.copy_from_slice(&sequence.to_be_bytes());
            }
        }
        if !v6 {
            let (id, checksum) = (read_u16(segment, 4), read_u16(segment, 10));
            let next = id.wrapping_add(1);
            write_u16(segment, 4, next);
            // Incremental checksum update (RFC 1624).
            write_u16(segment, 10, !fold(u64::from(!checksum) + u64::from(!id) + u64::from(next)));
        }
    }
}
