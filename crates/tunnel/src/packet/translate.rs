//! Stateless one-to-one translation between a local range and its alias in another mesh.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use ipnet::IpNet;

use super::ip_fragment::FRAGMENT;
use super::{IPV4_HEADER, TCP, TCP_CHECKSUM, UDP, UDP_CHECKSUM, ends, fold, read_u16, sum, walk_extensions, write_u16};

const ICMP: u8 = 1;
const DCCP: u8 = 33;
const ICMPV6: u8 = 58;
const UDP_LITE: u8 = 136;

const IPV4_CHECKSUM: usize = 10;
const ICMP_CHECKSUM: usize = 2;
const ICMP_HEADER: usize = 8;
const FRAGMENT_HEADER: usize = 8;

/// In packets to and from `remote`, the addresses of `local` appear as those of `alias`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Translation {
    local: IpNet,
    alias: IpNet,
    remote: IpNet,
}

impl Translation {
    /// `local` and `alias` must have the same size.
    #[must_use]
    pub const fn new(local: IpNet, alias: IpNet, remote: IpNet) -> Self {
        Self { local, alias, remote }
    }

    /// The address that has the place in `to` that `address` has in `from`.
    #[must_use]
    pub fn map(address: IpAddr, from: IpNet, to: IpNet) -> Option<IpAddr> {
        match (address, to) {
            _ if !from.contains(&address) => None,
            (IpAddr::V4(address), IpNet::V4(to)) => Some((to.network() | address & to.hostmask()).into()),
            (IpAddr::V6(address), IpNet::V6(to)) => Some((to.network() | address & to.hostmask()).into()),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Source,
    Destination,
}

/// Translates the source of a packet from the host. `partial_at` is the offset of the header whose checksum is partial.
pub(crate) fn outbound(rules: &[Translation], packet: &mut [u8], partial_at: Option<usize>) -> Option<()> {
    let (_, destination) = ends(packet)?;
    let rule = rules.iter().find(|rule| rule.remote.contains(&destination))?;
    rewrite(packet, End::Source, (rule.local, rule.alias), |start| Some(start) == partial_at)
}

/// Translates the destination of a packet from a peer.
pub(crate) fn inbound(rules: &[Translation], packet: &mut [u8], is_partial: bool) -> Option<()> {
    let (source, _) = ends(packet)?;
    let rule = rules.iter().find(|rule| rule.remote.contains(&source))?;
    rewrite(packet, End::Destination, (rule.alias, rule.local), |_| is_partial)
}

/// An ICMP error quotes a packet of the other direction, by which the receiver finds its socket (RFC 5508, 4.2).
fn rewrite(packet: &mut [u8], end: End, ranges: (IpNet, IpNet), is_partial: impl Fn(usize) -> bool) -> Option<()> {
    replace_address(packet, end, ranges, &is_partial);
    let (protocol, start) = transport(packet)?;
    if matches!((protocol, *packet.get(start)?), (ICMP, 3 | 11 | 12) | (ICMPV6, 1..=4)) {
        let quoted = packet.get_mut(start + ICMP_HEADER..)?;
        let before = fold(sum(quoted, 0));
        replace_address(quoted, if end == End::Source { End::Destination } else { End::Source }, ranges, |_| false);
        let difference = sum(quoted, (!before).into());
        adjust(packet, start + ICMP_CHECKSUM, difference);
    }
    Some(())
}

fn replace_address(
    packet: &mut [u8],
    end: End,
    (from, to): (IpNet, IpNet),
    is_partial: impl Fn(usize) -> bool,
) -> Option<()> {
    let (source, destination) = ends(packet)?;
    let new = Translation::map(if end == End::Source { source } else { destination }, from, to)?;
    let field = packet.get_mut(place(end, new))?;
    let before = fold(sum(field, 0));
    match new {
        IpAddr::V4(new) => field.copy_from_slice(&new.octets()),
        IpAddr::V6(new) => field.copy_from_slice(&new.octets()),
    }
    let difference = sum(field, (!before).into());
    if new.is_ipv4() {
        adjust(packet, IPV4_CHECKSUM, difference);
    }
    let (protocol, start) = transport(packet)?;
    let at = start
        + match protocol {
            TCP => TCP_CHECKSUM,
            UDP | UDP_LITE | DCCP => UDP_CHECKSUM,
            ICMPV6 => ICMP_CHECKSUM,
            _ => return None,
        };
    match read_u16(packet, at) {
        partial if is_partial(start) => write_u16(packet, at, fold(u64::from(partial) + difference)),
        // The sender has omitted the checksum.
        0 if protocol == UDP => {}
        _ => adjust(packet, at, difference),
    }
    Some(())
}

const fn place(end: End, address: IpAddr) -> Range<usize> {
    let (first, size) = if address.is_ipv4() { (12, size_of::<Ipv4Addr>()) } else { (8, size_of::<Ipv6Addr>()) };
    let start = first + size * end as usize;
    start..start + size
}

/// Updates a complete checksum (RFC 1624). Zero has a special meaning in UDP, so its equivalent is written.
fn adjust(packet: &mut [u8], at: usize, difference: u64) {
    let checksum = !fold(u64::from(!read_u16(packet, at)) + difference);
    write_u16(packet, at, if checksum == 0 { u16::MAX } else { checksum });
}

/// The protocol and offset of the transport header, which only a packet's first fragment has.
fn transport(packet: &[u8]) -> Option<(u8, usize)> {
    if packet.first()? >> 4 == 4 {
        let start = usize::from(packet.first()? & 0x0f) * 4;
        return (read_u16(packet, 6) & 0x1fff == 0 && start >= IPV4_HEADER).then_some((*packet.get(9)?, start));
    }
    match walk_extensions(packet, |_| true)? {
        (FRAGMENT, start) => {
            (read_u16(packet, start + 2) >> 3 == 0).then_some((*packet.get(start)?, start + FRAGMENT_HEADER))
        }
        whole => Some(whole),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::renew_ipv4_checksum;

    /// Builds a packet and computes its checksums from scratch.
    fn packet(source: &str, destination: &str, protocol: u8, mut body: Vec<u8>, is_partial: bool) -> Vec<u8> {
        let addresses = [source, destination]
            .map(|text| match text.parse().unwrap() {
                IpAddr::V4(address) => address.octets().to_vec(),
                IpAddr::V6(address) => address.octets().to_vec(),
            })
            .concat();
        let pseudo = if protocol == ICMP { 0 } else { sum(&addresses, u64::from(protocol) + body.len() as u64) };
        let at = match protocol {
            TCP => TCP_CHECKSUM,
            UDP => UDP_CHECKSUM,
            _ => ICMP_CHECKSUM,
        };
        write_u16(&mut body, at, 0);
        let checksum = if is_partial { fold(pseudo) } else { !fold(sum(&body, pseudo)) };
        write_u16(&mut body, at, checksum);
        if source.contains(':') {
            return [&[0x60, 0, 0, 0, 0, body.len() as u8, protocol, 64][..], &addresses, &body].concat();
        }
        let header = [0x45, 0, 0, 20 + body.len() as u8, 0, 0, 0, 0, 64, protocol, 0, 0];
        let mut packet = [&header[..], &addresses, &body].concat();
        renew_ipv4_checksum(&mut packet, IPV4_HEADER);
        packet
    }

    #[test]
    fn a_translated_packet_equals_one_that_was_built_with_the_other_address() {
        for (hosts @ [local, alias, remote], length, icmp, header) in [
            (["10.244.3.9", "245.7.3.9", "246.1.0.1"], 16, ICMP, 20),
            (["fd00:1::9", "fd4d:6561:7::9", "fd02::1"], 48, ICMPV6, 40),
        ] {
            let nets = hosts.map(|host| IpNet::new(host.parse().unwrap(), length).unwrap().trunc());
            let rules = [Translation::new(nets[0], nets[1], nets[2])];
            for (protocol, is_partial) in [(TCP, false), (TCP, true), (UDP, false), (UDP, true), (icmp, false)] {
                let build = |from, to| {
                    let quoted = packet(to, from, UDP, vec![7; 21], false);
                    let body = if protocol == icmp { [vec![3; ICMP_HEADER], quoted].concat() } else { vec![0x55; 41] };
                    packet(from, to, protocol, body, is_partial)
                };
                let (mut sent, mut received, mut internal) =
                    (build(local, remote), build(remote, alias), build(local, local));
                for length in 0..received.len() {
                    inbound(&rules, &mut received.clone()[..length], is_partial);
                }
                outbound(&rules, &mut sent, is_partial.then_some(header));
                outbound(&rules, &mut internal, None);
                inbound(&rules, &mut received, is_partial);
                assert_eq!(
                    [sent, received, internal],
                    [build(alias, remote), build(remote, local), build(local, local)]
                );
            }
        }
    }
}
