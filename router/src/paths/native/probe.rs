//! Probes for native routing: UDP packets between two pod addresses.
//!
//! The payload is the magic number, the destination address and a [VXLAN probe](crate::paths::vxlan::probe) whose MAC also covers
//! both addresses. The recipient's firewall has rewritten the destination in the header. NAT in the underlay invalidates the MAC.

use std::net::IpAddr;

use etherparse::{LaxNetSlice, LaxSlicedPacket, PacketBuilder, TransportSlice};

use crate::datapath::kernel::native::{PROBE_MAGIC, PROBE_PORT};
use crate::paths::vxlan::probe::{Probe, ProbeKeys};

/// The recipient needs only this much of a probe. The rest is padding.
pub(super) const HEAD_BYTES: u32 = 160;

const TTL: u8 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NativeProbe {
    pub(super) probe: Probe,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
}

impl NativeProbe {
    /// The IP packet, padded to `size` and not to be fragmented. `None` for addresses of different families.
    pub(super) fn encode(&self, keys: &ProbeKeys, size: u32) -> Option<Vec<u8>> {
        let ip = match (self.source, self.destination) {
            (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), TTL),
            (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), TTL),
            _ => return None,
        };
        let headers = ip.udp(PROBE_PORT, PROBE_PORT);
        let sealed = keys.seal_bound(&self.probe, &context(self.source, self.destination), 0);
        let mut payload = [&PROBE_MAGIC[..], &octets(self.destination), &sealed].concat();
        payload.resize(payload.len().max((size as usize).saturating_sub(headers.size(0))), 0);
        let mut packet = Vec::new();
        headers.write(&mut packet, &payload).ok().map(|()| packet)
    }

    /// Decodes the start of an IP packet, if it is an authentic probe.
    pub(super) fn decode(keys: &ProbeKeys, packet: &[u8]) -> Option<Self> {
        let sliced = LaxSlicedPacket::from_ip(packet).ok()?;
        let Some(TransportSlice::Udp(udp)) = &sliced.transport else { return None };
        let payload = udp.payload().strip_prefix(&PROBE_MAGIC)?;
        let (source, destination, sealed): (IpAddr, IpAddr, _) = match sliced.net.as_ref()? {
            LaxNetSlice::Ipv4(ip) => {
                let (destination, sealed) = payload.split_first_chunk::<4>()?;
                (ip.header().source_addr().into(), (*destination).into(), sealed)
            }
            LaxNetSlice::Ipv6(ip) => {
                let (destination, sealed) = payload.split_first_chunk::<16>()?;
                (ip.header().source_addr().into(), (*destination).into(), sealed)
            }
            LaxNetSlice::Arp(_) => return None,
        };
        Some(Self { probe: keys.open_bound(sealed, &context(source, destination))?, source, destination })
    }
}

fn context(source: IpAddr, destination: IpAddr) -> Vec<u8> {
    [&PROBE_MAGIC[..], &octets(source), &octets(destination)].concat()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use meshwork_wire::PeerId;

    use super::*;
    use crate::testing::secrets;

    #[test]
    fn a_truncated_probe_is_read_unless_its_source_or_secret_differs() {
        let keys = ProbeKeys::new(&secrets(1));
        for (source, destination, source_offset) in [("10.32.0.1", "10.40.0.9", 15), ("fd00::1", "fd00::1:9", 23)] {
            let probe = Probe { answer: false, from: PeerId([1; 16]), to: PeerId([2; 16]), token: 7 };
            let sent =
                NativeProbe { probe, source: source.parse().unwrap(), destination: destination.parse().unwrap() };
            let mut packet = sent.encode(&keys, 1400).unwrap();
            assert_eq!(packet.len(), 1400);
            assert!(sent.source.is_ipv6() || packet[6] & 0x40 != 0, "fragmentation would hide a lower MTU");
            packet.truncate(HEAD_BYTES as usize);
            assert_eq!(NativeProbe::decode(&keys, &packet), Some(sent));
            assert_eq!(NativeProbe::decode(&ProbeKeys::new(&secrets(2)), &packet), None);
            packet[source_offset] ^= 1;
            assert_eq!(NativeProbe::decode(&keys, &packet), None);
        }
    }
}
