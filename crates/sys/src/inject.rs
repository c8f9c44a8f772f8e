//! Sends complete IP packets as if a pod or the host had sent them.
//!
//! Entering a pod's namespace needs `CAP_SYS_ADMIN`. Instead, frames are written to a temporary TAP device and redirected
//! to the receive path of the pod's host interface, where routing and the firewall cannot tell them from the pod's own.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Socket, Type};

use crate::netlink::{Link, Netlink};
use crate::tun::{Layer, Tun, TunOptions, VNET_HEADER_LEN};
use crate::{Error, Result};

/// Injects packets until it is dropped or the process exits, and then leaves nothing behind.
#[derive(Debug)]
pub struct Injector(Entry);

#[derive(Debug)]
enum Entry {
    /// The addresses are the frame's destination and source.
    Link(Tun, [[u8; 6]; 2]),
    Host,
}

impl Injector {
    /// Packets arrive on `link` from the MAC address `sender`. `device` names the temporary TAP device.
    pub fn on_link(device: &str, link: &Link, sender: [u8; 6]) -> Result<Self> {
        let mac = link.mac.ok_or_else(|| Error::invalid("interface", &link.name, "it has no MAC address"))?;
        let failed = |source| Error::refused("create a device to inject packets", source);
        let tap = Tun::open(device, TunOptions { layer: Layer::Ethernet, ..TunOptions::default() });
        let tap = tap.map_err(|error| failed(io::Error::other(error)))?;
        let mut netlink = Netlink::connect()?;
        let index = netlink.link(device)?.ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?.index;
        // The TAP device decides whether a frame is addressed to this host.
        netlink.set_mac(index, mac)?;
        // Fails without IPv6, where there is no address to suppress.
        let _ = netlink.set_address_generation_none(index);
        netlink.redirect_ingress(index, link.index)?;
        netlink.set_up(index)?;
        Ok(Self(Entry::Link(tap, [mac, sender])))
    }

    /// Packets leave through the host's output hook. Needs `CAP_NET_RAW`.
    #[must_use]
    pub const fn from_host() -> Self {
        Self(Entry::Host)
    }

    /// Whether packets arrive on a link, so that forwarding them lowers their TTL.
    #[must_use]
    pub const fn is_on_link(&self) -> bool {
        matches!(self.0, Entry::Link(..))
    }

    /// Sends an IP packet that is addressed to `destination`. A drop by the firewall or a qdisc is not an error.
    pub fn send(&self, packet: &[u8], destination: IpAddr) -> Result<()> {
        let sent = match &self.0 {
            Entry::Link(tap, macs) => {
                let ethertype =
                    (if destination.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 } as u16).to_be_bytes();
                tap.write(&[&[0; VNET_HEADER_LEN][..], macs.as_flattened(), &ethertype, packet].map(IoSlice::new))
            }
            Entry::Host => send_raw(packet, SocketAddr::new(destination, 0)),
        };
        sent.map_err(|source| Error::refused(format!("send a packet to {destination}"), source))
    }
}

fn send_raw(packet: &[u8], destination: SocketAddr) -> io::Result<()> {
    let raw = Type::from(libc::SOCK_RAW);
    let socket = Socket::new(Domain::for_address(destination), raw, Some(libc::IPPROTO_RAW.into()))?;
    match socket.send_to(packet, &destination.into()) {
        Err(error) if !matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOBUFS)) => Err(error),
        _ => Ok(()),
    }
}
