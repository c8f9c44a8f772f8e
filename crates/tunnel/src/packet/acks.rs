//! ACK filtering (RFC 3449, section 5.2.1): within one send batch, a cumulative TCP acknowledgement replaces the one
//! before it. Each acknowledgement costs the peer a TUN write, as much as 60 KB of data does apart from the copy.

use crate::packet::{IPV4_HEADER, IPV6_HEADER, TCP, Transport, length, read_u32};

/// Acknowledgements that one may replace, so that its loss and the burst that it releases stay small.
pub(crate) const MAX_REPLACED: u8 = 3;

const TCP_HEADER: usize = 20;
/// Two NOPs and the kind and length of the timestamp option (RFC 7323, appendix A).
const TIMESTAMP_PREFIX: [u8; 4] = [1, 1, 8, 10];
const TIMESTAMP_OPTIONS: usize = 12;
const ACK: u8 = 0x10;

/// Whether `earlier` tells the TCP sender nothing that `later` does not. Both may be padded.
///
/// A duplicate or window update replaces nothing. SACK blocks and ECN feedback are never redundant.
pub(crate) fn supersedes(later: &[u8], earlier: &[u8]) -> bool {
    let Some(transport) = plain_ack(later).filter(|found| plain_ack(earlier) == Some(*found)) else { return false };
    let start = transport.start;
    // The traffic class, the addresses, the ports and the sequence number.
    let same = [0..2, if transport.v6 { 8 } else { 12 }..start + 8];
    let advance = read_u32(later, start + 8).wrapping_sub(read_u32(earlier, start + 8));
    same.into_iter().all(|field| later.get(field.clone()) == earlier.get(field)) && advance.cast_signed() > 0
}

/// The layout of a segment with no data, no flag but ACK and no option but timestamps.
fn plain_ack(packet: &[u8]) -> Option<Transport> {
    let transport = Transport::find(packet).filter(|found| found.protocol == TCP)?;
    let Transport { start, payload, v6, .. } = transport;
    let (header, options) = packet.get(start..payload)?.split_first_chunk::<TCP_HEADER>()?;
    let is_plain = start == if v6 { IPV6_HEADER } else { IPV4_HEADER }
        && length(packet) == Some(payload)
        && [header[12] & 0x0f, header[13]] == [0, ACK]
        && (options.is_empty() || options.len() == TIMESTAMP_OPTIONS && options.starts_with(&TIMESTAMP_PREFIX));
    is_plain.then_some(transport)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMESTAMPS: &[u8] = &[1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
    const SACK: &[u8] = &[1, 1, 5, 10, 0, 0, 0, 1, 0, 0, 0, 2];

    fn segment(v6: bool, acknowledged: u32, options: &[u8], data: &[u8]) -> Vec<u8> {
        let offset = ((TCP_HEADER + options.len()) * 4) as u8;
        let ports_and_sequence = [0x12, 0x34, 0, 80, 0, 0, 0, 9];
        let rest = [offset, ACK, 1, 0, 0, 0, 0, 0];
        let tcp = [&ports_and_sequence[..], &acknowledged.to_be_bytes(), &rest, options, data].concat();
        let size = tcp.len() as u8;
        let ip = match v6 {
            true => [&[0x60, 0, 0, 0, 0, size, TCP, 64][..], &[0xfd; 16], &[0xfe; 16]].concat(),
            false => vec![0x45, 0, 0, size + 20, 0, 0, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2],
        };
        let padding = vec![0; 12];
        [ip, tcp, padding].concat()
    }

    #[test]
    fn only_a_higher_acknowledgement_supersedes() {
        for (v6, options) in [(false, &[][..]), (false, TIMESTAMPS), (true, &[]), (true, TIMESTAMPS)] {
            let ack = |number| segment(v6, number, options, &[]);
            assert!(supersedes(&ack(8), &ack(7)));
            assert!(supersedes(&ack(3), &ack(u32::MAX)), "sequence numbers wrap");
            assert!(!supersedes(&ack(7), &ack(7)), "a duplicate signals loss");
            assert!(!supersedes(&ack(7), &ack(8)));
        }
    }

    #[test]
    fn data_and_sack_blocks_are_kept() {
        let plain = |number| segment(false, number, TIMESTAMPS, &[]);
        for (options, data) in [(TIMESTAMPS, &[0][..]), (SACK, &[]), (&[TIMESTAMPS, SACK].concat(), &[])] {
            let other = |number| segment(false, number, options, data);
            assert!(!supersedes(&other(8), &other(7)));
            assert!(!supersedes(&other(8), &plain(7)) && !supersedes(&plain(8), &other(7)));
        }
    }

    #[test]
    fn other_flows_flags_and_congestion_marks_are_kept() {
        for (v6, addresses, start) in [(false, 12, IPV4_HEADER), (true, 8, IPV6_HEADER)] {
            let ack = |number| segment(v6, number, TIMESTAMPS, &[]);
            let changed = |mut packet: Vec<u8>, at: usize, bit: u8| {
                packet[at] ^= 1 << bit;
                packet
            };
            for (at, bit) in (addresses..start + 8).chain([1]).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                assert!(!supersedes(&changed(ack(8), at, bit), &ack(7)), "byte {at}, bit {bit}");
            }
            for (at, bit) in (0..8).map(|bit| (start + 13, bit)).chain([(start + 12, 0)]) {
                assert!(!supersedes(&changed(ack(8), at, bit), &changed(ack(7), at, bit)), "byte {at}, bit {bit}");
            }
        }
    }

    proptest! {
        #[test]
        fn a_truncated_packet_supersedes_nothing(v6: bool, kept in 0_usize..52) {
            let ack = |number| segment(v6, number, TIMESTAMPS, &[]);
            prop_assert!(!supersedes(&ack(8)[..kept], &ack(7)) && !supersedes(&ack(8), &ack(7)[..kept]));
        }
    }
}
