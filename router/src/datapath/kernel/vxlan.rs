//! Reconciles the VXLAN devices: one per underlay family, with a static FDB entry and static neighbours for each peer.
//!
//! A peer's MAC address and gateways are known in advance, so there is no learning, flooding or ARP. The devices exist
//! only if this node allows unencrypted traffic. After a restart, each peer's entries are kept until the peer is known
//! again ([`VxlanConfig::inherited`]), so traffic is not interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use meshwork_sys::Result;
use meshwork_sys::netlink::{Family, Forwarding, Link, Neighbour, Netlink, Traffic, Vxlan};
use meshwork_wire::PeerId;

use super::change_log::ChangeLog;
use super::{ROUTE_PROTOCOL, sysctls, underlay};

pub use crate::compat::kernel_vxlan::*;

/// The device over an IPv4 underlay.
pub const VXLAN_NAME: &str = "meshwork-vx";
/// The device over an IPv6 underlay. A device supports only one underlay family.
pub const VXLAN6_NAME: &str = "meshwork-vx6";
/// VXLAN network identifier; the same number as the mesh port.
const VNI: u32 = 6783;

/// The desired VXLAN state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VxlanConfig {
    /// UDP port.
    pub port: u16,
    /// MAC address of this node's devices.
    pub mac: [u8; 6],
    /// Pairs of local and remote underlay addresses that may exchange unencrypted traffic.
    pub pairs: BTreeSet<(IpAddr, IpAddr)>,
    /// Peers whose path is in use or being validated.
    pub peers: BTreeMap<PeerId, VxlanPeer>,
    /// Entries of the previous process for peers that are not known yet, by MAC address.
    pub inherited: BTreeMap<[u8; 6], Inherited>,
}

/// The VXLAN path to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VxlanPeer {
    /// Underlay address.
    pub remote: IpAddr,
    /// MAC address of the peer's device.
    pub mac: [u8; 6],
    /// The peer's overlay address, used as the gateway for its IPv4 prefixes.
    pub gateway4: Option<Ipv4Addr>,
    /// Whether the path is validated and carries traffic.
    pub proven: bool,
}

/// Interface indices of the existing VXLAN devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VxlanDevices {
    /// Over IPv4.
    pub v4: Option<u32>,
    /// Over IPv6.
    pub v6: Option<u32>,
}

impl VxlanDevices {
    /// The device that reaches `remote`.
    #[must_use]
    pub fn towards(self, remote: IpAddr) -> Option<u32> {
        if remote.is_ipv4() { self.v4 } else { self.v6 }
    }

    /// Whether an interface is one of the VXLAN devices.
    #[must_use]
    pub fn contains(self, index: u32) -> bool {
        [self.v4, self.v6].contains(&Some(index))
    }

    fn iter(self) -> impl Iterator<Item = u32> {
        [self.v4, self.v6].into_iter().flatten()
    }
}

impl VxlanPeer {
    /// A path that the previous process left in use.
    #[must_use]
    pub fn inherited(mac: [u8; 6], Inherited { remote, gateway4 }: Inherited) -> Self {
        Self { remote, mac, gateway4, proven: true }
    }

    /// The gateway for the peer's IPv6 prefixes: its modified EUI-64 link-local address (RFC 4291, appendix A).
    #[must_use]
    pub fn gateway6(&self) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.mac;
        let pair = |high, low| u16::from_be_bytes([high, low]);
        Ipv6Addr::new(0xfe80, 0, 0, 0, pair(a ^ 2, b), pair(c, 0xff), pair(0xfe, d), pair(e, f))
    }

    /// The device and gateway for a family, if the path is validated.
    pub(super) fn next_hop(&self, family: Family, devices: VxlanDevices) -> Option<(u32, IpAddr)> {
        let gateway = match family {
            Family::V4 => self.gateway4.map(IpAddr::from)?,
            Family::V6 => self.gateway6().into(),
        };
        Some((devices.towards(self.remote).filter(|_| self.proven)?, gateway))
    }

    fn is_behind(&self, gateway: IpAddr) -> bool {
        self.gateway4.is_some_and(|own| gateway == own) || gateway == self.gateway6()
    }

    fn neighbours(&self) -> impl Iterator<Item = Neighbour> {
        let v6 = underlay::has_ipv6().then(|| self.gateway6().into());
        let gateways = self.gateway4.map(IpAddr::from).into_iter().chain(v6);
        gateways.map(|address| Neighbour { address, mac: self.mac })
    }
}

impl VxlanConfig {
    /// Whether an unencrypted path in `before` has been withdrawn or changed.
    pub(super) fn withdraws_path_of(&self, before: &Self) -> bool {
        let peer = |(id, peer): (&PeerId, &VxlanPeer)| peer.proven && self.peers.get(id) != Some(peer);
        let path = |(mac, path): (&[u8; 6], &Inherited)| self.inherited.get(mac) != Some(path);
        before.peers.iter().any(peer) || before.inherited.iter().any(path) || !before.pairs.is_subset(&self.pairs)
    }

    /// Whether a gateway belongs to an inherited peer.
    pub(super) fn inherits(&self, gateway: IpAddr) -> bool {
        self.inherited.iter().any(|(mac, path)| VxlanPeer::inherited(*mac, *path).is_behind(gateway))
    }
}

/// Whether a link is one of our VXLAN devices.
pub(crate) fn is_vxlan_link(name: &str) -> bool {
    name == VXLAN_NAME || name == VXLAN6_NAME
}

/// The combined byte counters of both devices.
pub(super) fn traffic(links: &[Link]) -> Traffic {
    let devices = links.iter().filter(|link| is_vxlan_link(&link.name));
    devices.fold(Traffic::default(), |sum, link| Traffic {
        sent_bytes: sum.sent_bytes + link.traffic.sent_bytes,
        received_bytes: sum.received_bytes + link.traffic.received_bytes,
    })
}

/// A VXLAN path that the previous process left in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inherited {
    /// The peer's underlay address.
    pub remote: IpAddr,
    /// The gateway of its IPv4 prefixes.
    pub gateway4: Option<Ipv4Addr>,
}

/// Reads the paths that the previous process left in use, by MAC address.
///
/// # Errors
/// A kernel request failed.
pub fn inherited(netlink: &mut Netlink) -> Result<BTreeMap<[u8; 6], Inherited>> {
    let nexthops = netlink.nexthops()?;
    let mut found = BTreeMap::new();
    for link in netlink.links()?.iter().filter(|link| is_vxlan_link(&link.name)) {
        let ours = nexthops.iter().filter(|nexthop| nexthop.protocol == ROUTE_PROTOCOL);
        let gateways: BTreeSet<_> =
            ours.filter(|nexthop| nexthop.output == Some(link.index)).filter_map(|nexthop| nexthop.gateway).collect();
        let neighbours = netlink.neighbours(link.index)?;
        let used: Vec<_> = neighbours.iter().filter(|entry| gateways.contains(&entry.address)).collect();
        for Forwarding { mac, remote } in netlink.forwardings(link.index)? {
            let of_peer = || used.iter().filter(|entry| entry.mac == mac);
            let gateway4 = of_peer().find_map(|entry| match entry.address {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            });
            if of_peer().next().is_some() {
                found.insert(mac, Inherited { remote, gateway4 });
            }
        }
    }
    Ok(found)
}

/// Creates or repairs the desired devices and returns their indices.
pub(super) fn devices(
    netlink: &mut Netlink,
    links: &[Link],
    clear: Option<&VxlanConfig>,
    mtu: u32,
    changed: &mut ChangeLog,
) -> Result<VxlanDevices> {
    let v6 = clear.filter(|_| underlay::has_ipv6());
    let v4 = device(netlink, links, VXLAN_NAME, clear.map(|clear| (clear, Family::V4)), mtu, changed)?;
    let v6 = device(netlink, links, VXLAN6_NAME, v6.map(|clear| (clear, Family::V6)), mtu, changed)?;
    Ok(VxlanDevices { v4, v6 })
}

fn device(
    netlink: &mut Netlink,
    links: &[Link],
    name: &str,
    wanted: Option<(&VxlanConfig, Family)>,
    mtu: u32,
    changed: &mut ChangeLog,
) -> Result<Option<u32>> {
    let present = links.iter().find(|link| link.name == name);
    let Some((clear, underlay)) = wanted else {
        // `remove` deletes the device after its routes are gone.
        return Ok(None);
    };
    let settings = Vxlan { vni: VNI, port: clear.port, underlay, learning: false };
    let fits = present.filter(|link| link.vxlan == Some(settings) && link.mac == Some(clear.mac));
    if let Some(link) = fits {
        if link.mtu != mtu {
            netlink.set_mtu(link.index, mtu)?;
            changed.note("MTU of", name);
        }
        if !link.up {
            netlink.set_up(link.index)?;
            changed.note("link", name);
        }
        return Ok(Some(link.index));
    }
    changed.note("link", name);
    if present.is_some() {
        netlink.delete_link(name)?;
    }
    netlink.create_vxlan(name, &settings, clear.mac, mtu)?;
    let index = netlink.link(name)?.map(|link| link.index);
    if let Some(index) = index {
        sysctls::configure_device(name)?;
        if underlay::has_ipv6() {
            netlink.set_address_generation_none(index)?;
        }
        netlink.set_up(index)?;
    }
    Ok(index)
}

/// Deletes the devices if unencrypted traffic is not allowed.
pub(super) fn remove(
    netlink: &mut Netlink,
    links: &[Link],
    clear: Option<&VxlanConfig>,
    changed: &mut ChangeLog,
) -> Result<()> {
    for link in links.iter().filter(|link| clear.is_none() && is_vxlan_link(&link.name)) {
        netlink.delete_link(&link.name)?;
        changed.note("link", &link.name);
    }
    Ok(())
}

/// Adds missing FDB and neighbour entries. Must run before routes are updated.
pub(super) fn add_entries(
    netlink: &mut Netlink,
    devices: VxlanDevices,
    clear: &VxlanConfig,
    changed: &mut ChangeLog,
) -> Result<()> {
    for index in devices.iter() {
        let (forwardings, neighbours) = wanted(devices, index, clear);
        let present: BTreeSet<_> = netlink.forwardings(index)?.into_iter().collect();
        for forwarding in forwardings.difference(&present) {
            netlink.replace_forwarding(index, forwarding)?;
            changed.note("forwarding entry of", forwarding.remote);
        }
        let present: BTreeSet<_> = netlink.neighbours(index)?.into_iter().collect();
        for neighbour in neighbours.difference(&present) {
            netlink.replace_neighbour(index, neighbour.address, neighbour.mac)?;
            changed.note("neighbour", neighbour.address);
        }
    }
    Ok(())
}

/// Deletes obsolete FDB and neighbour entries. Must run after routes are updated.
pub(super) fn prune_entries(
    netlink: &mut Netlink,
    devices: VxlanDevices,
    clear: &VxlanConfig,
    changed: &mut ChangeLog,
) -> Result<()> {
    for index in devices.iter() {
        let (forwardings, neighbours) = wanted(devices, index, clear);
        for forwarding in netlink.forwardings(index)?.iter().filter(|entry| !forwardings.contains(entry)) {
            netlink.delete_forwarding(index, forwarding)?;
            changed.note("forwarding entry of", forwarding.remote);
        }
        for neighbour in netlink.neighbours(index)?.iter().filter(|entry| !neighbours.contains(entry)) {
            netlink.delete_neighbour(index, neighbour.address)?;
            changed.note("neighbour", neighbour.address);
        }
    }
    Ok(())
}

fn wanted(devices: VxlanDevices, index: u32, clear: &VxlanConfig) -> (BTreeSet<Forwarding>, BTreeSet<Neighbour>) {
    let path = clear.inherited.iter().map(|(mac, path)| VxlanPeer::inherited(*mac, *path));
    let here: Vec<_> = clear.peers.values().cloned().chain(path).collect();
    let here = || here.iter().filter(|peer| devices.towards(peer.remote) == Some(index));
    let forwardings = here().map(|peer| Forwarding { mac: peer.mac, remote: peer.remote }).collect();
    (forwardings, here().flat_map(VxlanPeer::neighbours).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ipv6_gateway_is_the_link_local_address_of_the_device() {
        let peer = VxlanPeer { remote: [192, 0, 2, 1].into(), mac: [2, 1, 2, 3, 4, 5], gateway4: None, proven: false };
        assert_eq!(peer.gateway6().to_string(), "fe80::1:2ff:fe03:405");
    }
}
