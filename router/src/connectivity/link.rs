//! The pod's end of a test endpoint's link.

use std::io::{self, IoSlice};
use std::time::Duration;

use etherparse::Ethernet2Header;
use meshwork_api::link::LinkMacs;
use meshwork_api::model::Lease;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::tun::{Layer, Tun, TunOptions, VNET_HEADER_LEN};

use super::packet::{Packet, frame};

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

    pub(super) fn send(&self, packet: &Packet) -> io::Result<()> {
        let frame = frame(self.macs, packet).ok_or(io::ErrorKind::InvalidInput)?;
        self.tap.write(&[&[0; VNET_HEADER_LEN][..], &frame].map(IoSlice::new))
    }

    /// The next packet, unless the timeout expires or the frame is of no interest. Fails once the device is deleted.
    pub(super) fn receive(&mut self, timeout: Duration) -> io::Result<Option<Packet>> {
        self.tap.wait(Some(timeout))?;
        let length = self.tap.read(&mut self.buffer)?;
        Ok(length.and_then(|length| Packet::decode(self.buffer.get(VNET_HEADER_LEN + Ethernet2Header::LEN..length)?)))
    }
}
