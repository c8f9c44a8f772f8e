//! The pod's end of a test endpoint's link.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::time::Duration;

use etherparse::{EtherType, Ethernet2Header};
use meshwork_api::link::LinkMacs;
use meshwork_api::model::Lease;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::tun::{Layer, Tun, TunOptions, VNET_HEADER_LEN};

use crate::diagnostics::packet::{Body, IpPacket};

pub(super) const TTL: u8 = 64;

/// Larger than any frame, with offloads too.
const BUFFER_BYTES: usize = 1 << 17;

pub(crate) struct Link {
    tap: Tun,
    macs: LinkMacs,
    buffer: Vec<u8>,
}

impl Link {
    /// Creates the lease's link. It stays down until the lease is confirmed, like the host end of a veth pair.
    pub(crate) fn create(lease: &Lease) -> io::Result<Self> {
        let name = &lease.host_interface;
        let macs = LinkMacs::of(lease).ok_or(io::ErrorKind::InvalidInput)?;
        let options = TunOptions { layer: Layer::Ethernet, ..TunOptions::default() };
        let tap = Tun::open(name, options).map_err(io::Error::other)?;
        let mut netlink = Netlink::connect().map_err(io::Error::other)?;
        let index = netlink.link(name).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?.index;
        netlink
            .set_mac(index, macs.host.0)
            .and_then(|()| netlink.set_mtu(index, lease.mtu))
            .map_err(io::Error::other)?;
        Ok(Self { tap, macs, buffer: vec![0; BUFFER_BYTES] })
    }

    /// Sends the Ethernet frame that a pod would send.
    pub(super) fn send(&self, packet: &IpPacket) -> io::Result<()> {
        let ethernet = Ethernet2Header {
            source: self.macs.pod.0,
            destination: group_mac(packet.destination.ip()).unwrap_or(self.macs.host.0),
            ether_type: if packet.source.is_ipv4() { EtherType::IPV4 } else { EtherType::IPV6 },
        };
        let ttl = if packet.body == Body::MembershipReport { 1 } else { TTL };
        let ip = packet.encode(ttl).ok_or(io::ErrorKind::InvalidInput)?;
        self.tap.write(&[&[0; VNET_HEADER_LEN][..], &ethernet.to_bytes(), &ip].map(IoSlice::new))
    }

    /// The next packet, unless the timeout expires or the frame is of no interest. Fails once the device is deleted.
    pub(super) fn receive(&mut self, timeout: Duration) -> io::Result<Option<IpPacket>> {
        self.tap.wait(Some(timeout))?;
        let length = self.tap.read(&mut self.buffer)?;
        Ok(length.and_then(|length| IpPacket::decode(self.buffer.get(VNET_HEADER_LEN + Ethernet2Header::LEN..length)?)))
    }
}

/// RFC 1112, section 6.4, and RFC 2464, section 7.
fn group_mac(address: IpAddr) -> Option<[u8; 6]> {
    address.is_multicast().then(|| match address {
        IpAddr::V4(group) => {
            let [_, b, c, d] = group.octets();
            [0x01, 0x00, 0x5e, b & 0x7f, c, d]
        }
        IpAddr::V6(group) => {
            let [.., a, b, c, d] = group.octets();
            [0x33, 0x33, a, b, c, d]
        }
    })
}
