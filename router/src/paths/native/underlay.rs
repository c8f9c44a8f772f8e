//! How the host's own routes reach the peers' underlay addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_sys::Result;
use meshwork_sys::netlink::{Netlink, NextHop};

use super::record::NativeRecord;
use crate::datapath::kernel::is_ours;
use crate::datapath::kernel::native::Link;

/// A cache of kernel lookups.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Underlay {
    /// The interfaces of other software, with their MAC addresses.
    interfaces: BTreeMap<u32, Option<[u8; 6]>>,
    /// The MAC address behind each address of the host.
    macs: BTreeMap<IpAddr, [u8; 6]>,
    hops: BTreeMap<IpAddr, Option<NextHop>>,
}

impl Underlay {
    /// Repeats all lookups. Returns whether a result changed.
    pub(super) fn reread(&mut self, netlink: &mut Netlink, port: u16) -> Result<bool> {
        let links = netlink.links()?.into_iter().filter(|link| link.name != "lo" && !is_ours(&link.name));
        let interfaces = BTreeMap::from_iter(links.map(|link| (link.index, link.mac)));
        let addresses = netlink.all_addresses()?.into_iter();
        let macs = addresses.filter_map(|(index, address)| Some((address.net.addr(), (*interfaces.get(&index)?)?)));
        let hops = self.hops.keys().map(|remote| (*remote, look_up(netlink, *remote, port))).collect();
        let new = Self { macs: macs.collect(), interfaces, hops };
        Ok(std::mem::replace(self, new) != *self)
    }

    /// Caches the routes to exactly these addresses.
    pub(super) fn track(&mut self, netlink: &mut Netlink, port: u16, remotes: impl Iterator<Item = IpAddr>) {
        let mut known = std::mem::take(&mut self.hops);
        for remote in remotes {
            self.hops
                .entry(remote)
                .or_insert_with(|| known.remove(&remote).unwrap_or_else(|| look_up(netlink, remote, port)));
        }
    }

    pub(super) fn mac(&self, local: IpAddr) -> Option<[u8; 6]> {
        self.macs.get(&local).copied()
    }

    /// The link for an allowed pair of addresses, if the host routes between them like that.
    pub(super) fn link(&self, (local, remote): (IpAddr, IpAddr), peer: &NativeRecord) -> Option<Link> {
        let hop = self.hops.get(&remote)?.as_ref().filter(|hop| hop.source == Some(local))?;
        let is_ethernet = self.interfaces.get(&hop.output)?.is_some();
        let mac = match hop.gateway {
            None if is_ethernet => Some(peer.macs.iter().find(|(address, _)| *address == remote)?.1),
            _ => None,
        };
        let inputs = hop.outputs.iter().copied().filter(|index| self.interfaces.contains_key(index)).collect();
        Some(Link { remote, interface: hop.output, gateway: hop.gateway.unwrap_or(remote), inputs, mac })
    }
}

/// The route of VXLAN packets, which node encryption and subnet routes leave on the underlay. An unreachable address is an error.
fn look_up(netlink: &mut Netlink, remote: IpAddr, vxlan_port: u16) -> Option<NextHop> {
    netlink.next_hop(remote, vxlan_port).inspect_err(|error| tracing::debug!(%error, "no native route")).ok()?
}
