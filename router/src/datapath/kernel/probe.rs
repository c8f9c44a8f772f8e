//! The addresses and the link of the datapath probe ([`crate::diagnostics::health`]).
//!
//! The link is a TAP device. The host routes and filters its frames like those of a pod's veth, but it needs no second
//! namespace and disappears with the process. A leftover `mw…` link would make an earlier release report a fault.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use etherparse::{EtherType, Ethernet2Header};
use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_api::health::PROBE_LINK;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::tun::{Layer, Tun, TunError, TunOptions, VNET_HEADER_LEN};

use super::{sysctls, underlay};

const HOST_MAC: [u8; 6] = *b"\x0amwprh";
const POD_MAC: [u8; 6] = *b"\x0amwprp";

/// Two addresses in the pod range that are never leased. They are the same on every node and never leave it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeAddresses {
    /// The simulated local pod, routed to [`PROBE_LINK`].
    pub(crate) pod: IpAddr,
    /// The simulated remote pod, routed to the tunnel, which reflects packets to it.
    pub(crate) mirror: IpAddr,
}

impl ProbeAddresses {
    /// For IPv4 and IPv6. The IPv6 addresses share the first /112 with the DNS address; nodes' prefixes are hashes.
    pub(crate) fn of(range4: Ipv4Net, range6: Ipv6Net) -> [Self; 2] {
        let host6 = |number: u128| Ipv6Addr::from_bits(range6.network().to_bits() | number).into();
        [
            Self { pod: range4.network().into(), mirror: range4.broadcast().into() },
            Self { pod: host6(0xfffd), mirror: host6(0xfffe) },
        ]
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeLinkError {
    #[error(transparent)]
    Open(#[from] TunError),
    #[error(transparent)]
    Configure(#[from] meshwork_sys::Error),
    #[error("cannot exchange packets: {0}")]
    Io(#[from] io::Error),
}

/// The pod's end of the probe link.
pub(crate) struct ProbeLink {
    tap: Tun,
    buffer: Vec<u8>,
}

impl ProbeLink {
    /// Creates the link, replacing that of the previous process after a takeover.
    pub(crate) fn create() -> Result<Self, ProbeLinkError> {
        Netlink::connect()?.delete_link(PROBE_LINK)?;
        let tap = Tun::open(PROBE_LINK, TunOptions { layer: Layer::Ethernet, ..TunOptions::default() })?;
        Ok(Self { tap, buffer: vec![0; 2048] })
    }

    /// Configures the host's end like that of a pod with these addresses. Idempotent. The reconciler adds the routes.
    pub(crate) fn configure(&self, addresses: &[IpAddr]) -> Result<(), ProbeLinkError> {
        let mut netlink = Netlink::connect()?;
        let link = netlink.link(self.tap.name())?.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        sysctls::configure_device(PROBE_LINK)?;
        if underlay::has_ipv6() && !link.up {
            netlink.set_address_generation_none(link.index)?;
        }
        if link.mac != Some(HOST_MAC) {
            netlink.set_mac(link.index, HOST_MAC)?;
        }
        netlink.set_up(link.index)?;
        for address in addresses {
            netlink.replace_neighbour(link.index, *address, POD_MAC)?;
        }
        Ok(())
    }

    /// Sends an IP packet to the host.
    pub(crate) fn send(&self, packet: &[u8]) -> io::Result<()> {
        let is_ipv4 = packet.first().is_some_and(|first| first >> 4 == 4);
        let ether_type = if is_ipv4 { EtherType::IPV4 } else { EtherType::IPV6 };
        let ethernet = Ethernet2Header { source: POD_MAC, destination: HOST_MAC, ether_type }.to_bytes();
        self.tap.write(&[&[0; VNET_HEADER_LEN][..], &ethernet, packet].map(IoSlice::new))
    }

    /// The payload of the next frame, if one is queued or arrives in time.
    pub(crate) fn receive(&mut self, timeout: Duration) -> io::Result<Option<&[u8]>> {
        // Most frames are queued by the time the write that caused them returns.
        let mut length = self.tap.read(&mut self.buffer)?;
        if length.is_none() && self.tap.wait(Some(timeout))? {
            length = self.tap.read(&mut self.buffer)?;
        }
        Ok(length.map(|length| self.buffer.get(VNET_HEADER_LEN + Ethernet2Header::LEN..length).unwrap_or_default()))
    }
}

/// Whether IPv6 is enabled on an interface.
pub(crate) fn has_ipv6(interface: &str) -> bool {
    sysctls::is_ipv6_enabled(interface)
}
