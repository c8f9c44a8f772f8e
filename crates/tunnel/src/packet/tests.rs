//! Round-trip tests of segmentation and coalescing.

use meshwork_sys::tun::{GsoKind, VnetHeader};
use proptest::prelude::*;

use crate::header::FLAG_PARTIAL_CHECKSUM;
use crate::packet::coalesce::Coalesced;
use crate::packet::fragments::fragment_layout;
use crate::packet::segment::{PADDED_TO, Segmenter};
use crate::packet::{
    TCP, Transport, UDP, addresses, fold, length, read_u16, read_u32, renew_ipv4_checksum, sum, write_u16,
};

/// Builds a GSO packet.
fn gso_packet(protocol: u8, v6: bool, payload_len: usize, segment_size: u16, flags: u8) -> (VnetHeader, Vec<u8>) {
    let mut packet = if v6 {
        let mut header = vec![0x60, 0, 0, 0, 0, 0, protocol, 64];
        header.extend([0xfd; 16]);
        header.extend([0xfe; 16]);
        header
    } else {
        vec![0x45, 0, 0, 0, 0xff, 0xfe, 0x40, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]
    };
    let start = packet.len();
    if protocol == TCP {
        packet.extend([0x12, 0x34, 0, 80, 0xff, 0xff, 0xff, 0x00, 0, 0, 0, 9, 0x80, flags, 1, 0, 0, 0, 0, 0]);
        packet.extend([1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
    } else {
        packet.extend([0x12, 0x34, 0, 53, 0, 0, 0, 0]);
    }
    packet.extend((0..payload_len).map(|n| (n * 7) as u8));
    let length = packet.len();
    let transport = Transport::find(&packet).unwrap();
    write_u16(&mut packet, if v6 { 4 } else { 2 }, (length - if v6 { start } else { 0 }) as u16);
    if protocol == UDP {
        write_u16(&mut packet, start + 4, (length - start) as u16);
    }
    let pseudo = transport.pseudo_sum(&packet, length - start);
    write_u16(&mut packet, start + transport.checksum_offset(), pseudo);
    if !v6 {
        renew_ipv4_checksum(&mut packet, start);
    }
    let gso = match (protocol, v6) {
        (TCP, false) => GsoKind::Tcp4,
        (TCP, true) => GsoKind::Tcp6,
        _ => GsoKind::Udp,
    };
    let header = VnetHeader {
        needs_checksum: true,
        gso,
        ecn: false,
        header_len: transport.payload as u16,
        segment_size,
        checksum_start: start as u16,
        checksum_offset: transport.checksum_offset() as u16,
    };
    (header, packet)
}

/// Inserts eight bytes of padding, as IPv4 options or as IPv6 destination options.
fn add_options(packet: &mut Vec<u8>) {
    let length_field = if packet[0] >> 4 == 6 {
        let protocol = std::mem::replace(&mut packet[6], 60);
        packet.splice(40..40, [protocol, 0, 1, 4, 0, 0, 0, 0]);
        4
    } else {
        packet[0] += 2;
        packet.splice(20..20, [1; 8]);
        2
    };
    let longer = read_u16(packet, length_field) + 8;
    write_u16(packet, length_field, longer);
}

fn segmented(header: &VnetHeader, packet: &[u8]) -> Vec<Vec<u8>> {
    let (mut packet, mut segments) = (packet.to_vec(), Vec::new());
    let segmented = Segmenter::new(header, &packet).unwrap();
    segmented
        .for_each(&mut packet, |flags, segment| {
            assert_eq!(flags, FLAG_PARTIAL_CHECKSUM);
            segments.push(segment[..length(segment).unwrap()].to_vec());
        })
        .unwrap();
    assert_eq!(segments.len(), segmented.count());
    segments
}

/// Completes a partial checksum as a NIC would and returns the verification sum.
fn finished_sum(segment: &[u8]) -> u16 {
    let transport = Transport::find(segment).unwrap();
    let mut segment = segment.to_vec();
    let checksum = !fold(sum(&segment[transport.start..], 0));
    write_u16(&mut segment, transport.start + transport.checksum_offset(), checksum);
    let length = segment.len() - transport.start;
    let pseudo = u64::from(transport.pseudo_sum(&segment, length));
    fold(sum(&segment[transport.start..], pseudo))
}

proptest! {
    #[test]
    fn segmentation_and_coalescing_round_trip(
        tcp in any::<bool>(), v6 in any::<bool>(), payload_len in 1_usize..60_000, segment_size in 500_u16..1400,
        last_flags in prop::sample::select(vec![0x10_u8, 0x18, 0x19, 0x11]),
    ) {
        let protocol = if tcp { TCP } else { UDP };
        let (header, original) = gso_packet(protocol, v6, payload_len, segment_size, last_flags);
        let segments = segmented(&header, &original);
        prop_assert_eq!(segments.len(), payload_len.div_ceil(usize::from(segment_size)));
        for segment in &segments {
            prop_assert!(addresses(segment).is_some(), "the length agrees");
            prop_assert_eq!(finished_sum(segment), 0xffff);
            if !v6 {
                prop_assert_eq!(fold(sum(&segment[..20], 0)), 0xffff);
            }
        }
        let mut remaining = segments.iter();
        let mut rebuilt = Vec::new();
        while let Some(first) = remaining.next() {
            let mut whole = first.clone();
            let Some(mut joined) = Coalesced::start(first, true) else { panic!("a segment may be first") };
            let mut rest = remaining.clone();
            while let Some(next) = rest.next().filter(|next| joined.append(first, next)) {
                whole.extend(&next[joined.payload_start()..]);
                remaining.next();
            }
            rebuilt.push((joined.finish(&mut whole), whole));
        }
        prop_assert_eq!(rebuilt.len(), segments.len().div_ceil(crate::packet::coalesce::MAX_COALESCED));
        if let [(offload, whole)] = &rebuilt[..] {
            prop_assert_eq!(whole, &original);
            let size = header.segment_size.min(payload_len as u16);
            prop_assert_eq!(*offload, VnetHeader { segment_size: size, ..header });
        }
    }

    #[test]
    fn no_offload_header_changes_what_the_firewall_has_checked(
        tcp in any::<bool>(), v6 in any::<bool>(), payload_len in 0_usize..3000, has_options in any::<bool>(),
        gso in prop::sample::select(vec![GsoKind::None, GsoKind::None, GsoKind::Tcp4, GsoKind::Tcp6, GsoKind::Udp]),
        checksum_start in 0_u16..80, checksum_offset in 0_u16..20, segment_size in 0_u16..1500, mtu in 600_usize..1500,
    ) {
        let (_, mut original) = gso_packet(if tcp { TCP } else { UDP }, v6, payload_len, 0, 0x10);
        if has_options {
            add_options(&mut original);
        }
        let header = VnetHeader { needs_checksum: true, gso, segment_size, checksum_start, checksum_offset, ..VnetHeader::default() };
        // The addresses, the options, the protocol and the ports.
        let checked = |packet: &[u8]| {
            let transport = Transport::find(packet)?;
            let options_and_ports = packet[if v6 { 40 } else { 20 }..transport.start + 4].to_vec();
            Some((addresses(packet)?, transport.protocol, options_and_ports))
        };
        let Some(segmenter) = Segmenter::new(&header, &original) else { return Ok(()) };
        let mut datagrams = 0;
        let outcome = segmenter.for_each(&mut original.clone(), |_, segment| {
            assert_eq!(checked(segment.get(..length(segment).unwrap()).unwrap()), checked(&original));
            datagrams += fragment_layout(length(segment).unwrap(), mtu).0;
        });
        prop_assert_eq!(datagrams, outcome.map_or(0, |()| segmenter.datagram_count(mtu)));
    }

    #[test]
    fn arbitrary_packets_stay_in_bounds(
        mut packet in prop::collection::vec(any::<u8>(), 0..200), first in prop::sample::select(vec![0x45_u8, 0x46, 0x60, 0]),
        protocol in prop::sample::select(vec![TCP, UDP, 1]), kind in 0_usize..4, size in any::<u16>(), start in any::<u16>(),
    ) {
        for (place, value) in [(0, first), (6, protocol), (9, protocol)] {
            if let Some(byte) = packet.get_mut(place) {
                *byte = value;
            }
        }
        let gso = [GsoKind::None, GsoKind::Tcp4, GsoKind::Tcp6, GsoKind::Udp][kind];
        let header = VnetHeader { needs_checksum: true, gso, segment_size: size, checksum_start: start % 256, ..VnetHeader::default() };
        let whole = packet.len();
        if let Some(segmented) = Segmenter::new(&header, &packet) {
            segmented.for_each(&mut packet, |_, segment| assert!(segment.len() < whole + PADDED_TO));
        }
        if let Some(mut joined) = Coalesced::start(&packet, true) {
            let next = packet.clone();
            joined.append(&packet, &next);
            joined.finish(&mut packet);
        }
    }
}

#[test]
fn padding_is_zero_and_restores_buffer() {
    let (header, original) = gso_packet(TCP, false, 2500, 1000, 0x18);
    let (mut packet, mut rest) = ([&original[..], &[7; PADDED_TO]].concat(), Vec::new());
    let segmented = Segmenter::new(&header, &original).unwrap();
    segmented.for_each(&mut packet, |_, padded| {
        let (segment, padding) = padded.split_at(length(padded).unwrap());
        assert!(padded.len().is_multiple_of(PADDED_TO) && padding.len() < PADDED_TO);
        assert!(padding.iter().all(|byte| *byte == 0));
        rest.extend(&segment[52..]);
    });
    assert_eq!((&rest[..], &packet[original.len()..]), (&original[52..], &[7; PADDED_TO][..]));
}

#[test]
fn only_the_first_segment_has_cwr_and_only_the_last_psh() {
    let (header, original) = gso_packet(TCP, false, 2500, 1000, 0x98);
    let segments = segmented(&header, &original);
    let flags: Vec<u8> = segments.iter().map(|segment| segment[33]).collect();
    assert_eq!(flags, [0x90, 0x10, 0x18]);
    let numbers: Vec<u32> = segments.iter().map(|segment| read_u32(segment, 24)).collect();
    assert_eq!(numbers, [0xffff_ff00, 0x2e8, 0x6d0], "sequence numbers wrap");
    assert_eq!(segments.iter().map(|segment| read_u16(segment, 4)).collect::<Vec<_>>(), [0xfffe, 0xffff, 0]);
}

#[test]
fn does_not_coalesce_other_flows_or_reordered_packets() {
    let (header, original) = gso_packet(TCP, true, 3000, 1000, 0x10);
    let segments = segmented(&header, &original);
    let joins = |next: &[u8]| Coalesced::start(&segments[0], true).unwrap().append(&segments[0], next);
    assert!(joins(&segments[1]));
    assert!(!joins(&segments[2]) && !joins(&segments[0]));
    // A different source, port, acknowledgement, window or option prevents coalescing.
    for place in [8, 41, 48, 54, 70] {
        let mut other = segments[1].clone();
        other[place] ^= 1;
        assert!(!joins(&other), "byte {place}");
    }
}

#[test]
fn every_segment_has_ipv6_options() {
    let (mut header, mut original) = gso_packet(TCP, true, 2500, 1000, 0x10);
    // Hop-by-hop options of eight bytes: padding.
    original.splice(40..40, [TCP, 0, 1, 4, 0, 0, 0, 0]);
    original[6] = 0;
    let longer = read_u16(&original, 4) + 8;
    write_u16(&mut original, 4, longer);
    (header.checksum_start, header.header_len) = (48, 80);
    let segments = segmented(&header, &original);
    assert_eq!(segments.iter().map(Vec::len).collect::<Vec<_>>(), [1080, 1080, 580]);
    assert!(segments.iter().all(|segment| finished_sum(segment) == 0xffff && segment[40..48] == original[40..48]));
    let mut joined = Coalesced::start(&segments[0], true).unwrap();
    assert!(joined.append(&segments[0], &segments[1]) && joined.append(&segments[0], &segments[2]));
}

#[test]
fn completes_checksum_of_unknown_protocol() {
    let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, 47, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2, 1, 2, 3, 4, 5, 6, 0, 0];
    write_u16(&mut packet, 2, 28);
    let header = VnetHeader { needs_checksum: true, checksum_start: 20, checksum_offset: 6, ..VnetHeader::default() };
    Segmenter::new(&header, &packet).unwrap().for_each(&mut packet, |flags, _| assert_eq!(flags, 0)).unwrap();
    assert_eq!(fold(sum(&packet[20..], 0)), 0xffff);
}

#[test]
fn a_checksum_is_completed_only_behind_the_ports() {
    let is_sent = |packet: &[u8], checksum_start, checksum_offset| {
        let header = VnetHeader { needs_checksum: true, checksum_start, checksum_offset, ..VnetHeader::default() };
        let is_sent =
            Segmenter::new(&header, packet).and_then(|it| it.for_each(&mut packet.to_vec(), |_, _| ())).is_some();
        let frame = [&header.to_bytes()[..], packet].concat();
        assert!(is_sent || super::ip_fragment::ip_fragments(&frame, 200, 1).is_none());
        is_sent
    };
    let edited = |v6, edits: &[(usize, u8)]| {
        let (_, mut packet) = gso_packet(UDP, v6, 300, 0, 0);
        if v6 {
            add_options(&mut packet);
        }
        edits.iter().for_each(|(place, value)| packet[*place] = *value);
        packet
    };
    let (udp, sctp, icmp) = (edited(false, &[]), edited(false, &[(9, 132)]), edited(false, &[(9, 1)]));
    assert!(is_sent(&udp, 20, 6) && is_sent(&udp, 70, 16), "its own checksum, and that of a packet in VXLAN");
    assert!(!is_sent(&udp, 12, 2) && !is_sent(&udp, 12, 14) && !is_sent(&udp, 20, 2) && !is_sent(&udp, 20, 4));
    assert!(is_sent(&sctp, 20, 8) && !is_sent(&sctp, 20, 2));
    assert!(is_sent(&icmp, 20, 2) && !is_sent(&icmp, 20, 0));
    assert!(!is_sent(&edited(false, &[(0, 0x41)]), 4, 8), "a header length below the minimum");
    assert!(!is_sent(&edited(false, &[(6, 0x20)]), 20, 6), "a fragment");
    let routed = edited(true, &[(6, 43), (43, 1)]);
    assert!(is_sent(&routed, 48, 6) && !is_sent(&routed, 40, 6) && !is_sent(&routed, 48, 2));
    assert!(!is_sent(&edited(true, &[(6, 44)]), 48, 2) && !is_sent(&edited(true, &[(6, 51)]), 48, 2));
}
