//! Reconciles the host ends of pod links: link state, the IPv6 gateway, static neighbours, and sysctls that ignore
//! router advertisements and redirects. Clients such as the CNI plugin create the links; this module maintains them
//! once the lease is confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv6Net};
use meshwork_api::link::LinkMacs;
use meshwork_sys::Result;
use meshwork_sys::netlink::{InterfaceAddress, Link, Netlink, Scope};

use super::change_log::ChangeLog;
use super::desired::{Overlay, floating_gateway};
use super::reconcile::sysctls_changed;
use super::{GATEWAY6, sysctls, underlay};
use crate::config::MIN_POD_MTU;

/// A snapshot of addresses and neighbours, by interface index.
pub(super) struct InterfaceSnapshot {
    addresses: BTreeSet<(u32, IpNet)>,
    neighbours: BTreeMap<(u32, IpAddr), [u8; 6]>,
}

impl InterfaceSnapshot {
    /// Uses one dump per object kind, regardless of the number of pods.
    pub(super) fn read(netlink: &mut Netlink, overlay: &Overlay) -> Result<Self> {
        let addresses = netlink.all_addresses()?.into_iter().map(|(index, address)| (index, address.net)).collect();
        let neighbours = if overlay.pods.is_empty() { Vec::new() } else { netlink.all_neighbours()? };
        let neighbours = neighbours.into_iter().map(|(index, entry)| ((index, entry.address), entry.mac)).collect();
        Ok(Self { addresses, neighbours })
    }

    /// Addresses of one interface.
    pub(super) fn addresses(&self, index: u32) -> BTreeSet<IpNet> {
        self.addresses.iter().filter(|(of, _)| *of == index).map(|(_, net)| *net).collect()
    }
}

/// Configures the existing links of confirmed leases. Sysctls are written for new links and for the interfaces in
/// `settings`, whose values may have changed.
pub(super) fn reconcile(
    netlink: &mut Netlink,
    links: &mut [Link],
    overlay: &Overlay,
    snapshot: &InterfaceSnapshot,
    settings: &BTreeSet<i32>,
    changed: &mut ChangeLog,
) -> Result<()> {
    for link in links.iter_mut().filter(|link| overlay.pods.contains_key(&link.name)) {
        let (ipv6, gateway) = (carries_ipv6(link), gateway());
        // Also the only sign that `disable_ipv6` was written.
        let lacks_gateway = ipv6 && !snapshot.addresses.contains(&(link.index, gateway.net));
        if !link.up {
            write_sysctls(link, ipv6)?;
            netlink.set_address_generation_none(link.index)?;
        } else if (lacks_gateway || sysctls_changed(settings, link.index)) && write_sysctls(link, ipv6)? {
            changed.note("settings of", &link.name);
        }
        if !link.up {
            netlink.set_up(link.index)?;
            link.up = true;
            changed.note("link", &link.name);
        }
        if lacks_gateway {
            netlink.add_address(link.index, &gateway)?;
            changed.note("gateway on", &link.name);
        }
        let addresses = overlay.pods.get(&link.name).map_or(&[][..], Vec::as_slice);
        let has_floating = addresses.iter().any(|address| floating_gateway(addresses, *address).is_some());
        if has_floating && sysctls::enable_proxy_arp(&link.name)? {
            changed.note("settings of", &link.name);
        }
    }
    Ok(())
}

fn carries_ipv6(link: &Link) -> bool {
    link.mtu >= MIN_POD_MTU && underlay::has_ipv6()
}

fn write_sysctls(link: &Link, ipv6: bool) -> Result<bool> {
    let hardened = sysctls::harden(&link.name)?;
    Ok(ipv6 && sysctls::enable_ipv6(&link.name)? || hardened)
}

fn gateway() -> InterfaceAddress {
    InterfaceAddress { net: Ipv6Net::new_assert(GATEWAY6, 64).into(), scope: Scope::Link, nodad: true }
}

/// Keeps the permanent neighbour entries at both ends of each link valid.
///
/// The host's entries follow the pod's MAC address, which is read for all links if `recheck` is set and otherwise only
/// where an entry is missing. The pod's entries cannot be changed without `CAP_SYS_ADMIN`, so the host end's MAC address
/// is restored instead.
pub(super) fn pin_neighbours(
    netlink: &mut Netlink,
    links: &[Link],
    overlay: &Overlay,
    snapshot: &InterfaceSnapshot,
    recheck: bool,
    changed: &mut ChangeLog,
) -> Result<()> {
    for link in links {
        let Some(addresses) = overlay.pods.get(&link.name) else { continue };
        let Some(macs) = LinkMacs::of_host_interface(&link.name) else { continue };
        let restored = link.mac != Some(macs.host.0);
        if restored {
            netlink.set_mac(link.index, macs.host.0)?;
            changed.note("MAC address of", &link.name);
        }
        // Changing a MAC address flushes the interface's neighbours, even permanent ones.
        let pinned = |address: &IpAddr| snapshot.neighbours.get(&(link.index, *address)).copied().filter(|_| !restored);
        let leased = || addresses.iter().filter(|address| floating_gateway(addresses, **address).is_none());
        let addresses = || leased().filter(|address| address.is_ipv4() || carries_ipv6(link));
        if !recheck && addresses().all(|address| pinned(address).is_some()) {
            continue;
        }
        // The lookup fails while the pod's namespace is being destroyed, which must not hold up the other pods.
        let peer = netlink.veth_peer(link.index).ok().flatten();
        let mac = peer.and_then(|peer| peer.mac).or_else(|| addresses().find_map(pinned)).unwrap_or(macs.pod.0);
        // Such a pod has lost its entries and uses ARP. With `arp_ignore=1` the loopback device's address does not answer.
        if mac != macs.pod.0 && !snapshot.addresses.contains(&(link.index, underlay::gateway().net)) {
            netlink.add_address(link.index, &underlay::gateway())?;
        }
        for address in addresses().filter(|address| pinned(address) != Some(mac)) {
            netlink.replace_neighbour(link.index, *address, mac)?;
            changed.note("neighbour", address);
        }
    }
    Ok(())
}
