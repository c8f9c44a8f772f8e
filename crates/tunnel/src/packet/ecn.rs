//! Explicit Congestion Notification (RFC 3168) and its tunnelling (RFC 6040).

use crate::packet::{fold, read_u16, write_u16};

/// The ECN bits of a traffic class. The others are the DSCP.
pub(crate) const ECN_MASK: u8 = 0b11;
const NOT_ECT: u8 = 0b00;
const ECT_1: u8 = 0b01;
const ECT_0: u8 = 0b10;
const CE: u8 = 0b11;

fn is_ipv4(packet: &[u8]) -> bool {
    packet.first().is_some_and(|first| first >> 4 == 4)
}

/// The position of the traffic class in the header's first 16 bits.
fn shift(packet: &[u8]) -> u32 {
    if is_ipv4(packet) { 0 } else { 4 }
}

/// A packet's DSCP and ECN bits.
pub(crate) fn traffic_class(packet: &[u8]) -> u8 {
    (read_u16(packet, 0) >> shift(packet)) as u8
}

/// Applies the outer header's ECN field (RFC 6040, figure 4). Returns false if the packet must be dropped.
pub(crate) fn decapsulate(packet: &mut [u8], outer_class: u8) -> bool {
    match (outer_class & ECN_MASK, traffic_class(packet) & ECN_MASK) {
        (CE, NOT_ECT) => return false,
        (CE, ECT_0 | ECT_1) => set(packet, CE),
        (ECT_1, ECT_0) => set(packet, ECT_1),
        _ => {}
    }
    true
}

/// Sets Congestion Experienced. Returns false if the packet must be dropped instead.
pub(crate) fn mark(packet: &mut [u8]) -> bool {
    decapsulate(packet, CE)
}

fn set(packet: &mut [u8], codepoint: u8) {
    let (old, shift) = (read_u16(packet, 0), shift(packet));
    let new = old & !(u16::from(ECN_MASK) << shift) | u16::from(codepoint) << shift;
    write_u16(packet, 0, new);
    if is_ipv4(packet) {
        // Incremental checksum update (RFC 1624).
        write_u16(packet, 10, !fold(u64::from(!read_u16(packet, 10)) + u64::from(!old) + u64::from(new)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::renew_ipv4_checksum;

    fn headers(codepoint: u8) -> [Vec<u8>; 2] {
        let mut v4 = [&[0x45, 0xb8 | codepoint][..], &[7; 18]].concat();
        renew_ipv4_checksum(&mut v4, 20);
        [v4, [&[0x6b, 0x8f | codepoint << 4][..], &[7; 38]].concat()]
    }

    #[test]
    fn decapsulation_follows_rfc_6040_and_changes_nothing_else() {
        for (inner, results) in [
            (NOT_ECT, [Some(NOT_ECT), Some(NOT_ECT), Some(NOT_ECT), None]),
            (ECT_0, [ECT_0, ECT_0, ECT_1, CE].map(Some)),
            (ECT_1, [ECT_1, ECT_1, ECT_1, CE].map(Some)),
            (CE, [Some(CE); 4]),
        ] {
            for (outer, result) in [NOT_ECT, ECT_0, ECT_1, CE].into_iter().zip(results) {
                let found = headers(inner).map(|mut packet| decapsulate(&mut packet, 0x20 | outer).then_some(packet));
                assert_eq!(
                    found,
                    result.map_or([None, None], |result| headers(result).map(Some)),
                    "{inner} in {outer}"
                );
            }
        }
    }
}
