//! The host's addresses, and what follows from them for a peer.

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_bgp::NextHops;
use meshwork_sys::netlink::Netlink;

use crate::config::{BgpPeer, NodeSelector};

/// A setting that matches none of the host's addresses.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has no address in {1}; correct the peer's {0} option")]
pub(super) struct NoAddress(&'static str, IpNet);

/// Addresses with their on-link prefix lengths and interface indexes, in the kernel's order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Interfaces(Vec<(u32, IpNet)>);

impl Interfaces {
    pub(super) fn read() -> meshwork_sys::Result<Self> {
        let addresses = Netlink::connect()?.all_addresses()?;
        Ok(Self(addresses.into_iter().map(|(index, address)| (index, address.net)).collect()))
    }

    /// The peers for this node. Of several entries with one address, the first that selects the node is used.
    pub(super) fn select<'a>(&self, peers: &'a [BgpPeer], nickname: &str) -> Vec<&'a BgpPeer> {
        let matches = |selector: &NodeSelector| match selector {
            NodeSelector::Subnet(subnet) => self.within(*subnet).is_some(),
            NodeSelector::Nickname(name) => name == nickname,
        };
        let mut selected = Vec::<&BgpPeer>::new();
        for peer in peers.iter().filter(|peer| peer.nodes.is_empty() || peer.nodes.iter().any(matches)) {
            if selected.iter().all(|earlier| earlier.address != peer.address) {
                selected.push(peer);
            }
        }
        selected
    }

    /// Leaves out host prefixes, as which IPVS assigns Service addresses.
    pub(super) fn on_link(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter(|(_, net)| net.prefix_len() < net.max_prefix_len()).map(|(_, net)| net.addr())
    }

    fn within(&self, prefix: IpNet) -> Option<IpAddr> {
        self.0.iter().map(|(_, net)| net.addr()).find(|address| prefix.contains(address))
    }

    /// `None` leaves the choice to the routing table.
    pub(super) fn source(&self, peer: &BgpPeer) -> Result<Option<IpAddr>, NoAddress> {
        peer.source.map(|prefix| self.within(prefix).ok_or(NoAddress("source", prefix))).transpose()
    }

    /// The session's own address, and for the other family an address of the same interface.
    pub(super) fn next_hops(&self, peer: &BgpPeer, local: IpAddr) -> Result<NextHops, NoAddress> {
        let index = self.0.iter().find(|(_, net)| net.addr() == local).map(|(index, _)| *index);
        let on_interface = || self.0.iter().filter(|(of, _)| Some(*of) == index).map(|(_, net)| *net);
        let others = on_interface().filter(|net| net.addr().is_ipv4() != local.is_ipv4() && is_routable(net.addr()));
        // A host prefix is often a virtual address that may move to another machine. The kernel lists IPv4 addresses oldest
        // first and IPv6 addresses newest first, and the oldest is the least likely to be temporary.
        let mut others: Vec<IpNet> = others.collect();
        if local.is_ipv4() {
            others.reverse();
        }
        let other = others.into_iter().min_by_key(|net| net.prefix_len() == net.max_prefix_len());
        let configured = peer.next_hops.iter().map(|prefix| self.within(*prefix).ok_or(NoAddress("next-hop", *prefix)));
        let configured = configured.collect::<Result<Vec<_>, _>>()?;
        let mut hops = NextHops::default();
        for address in other.map(|net| net.addr()).into_iter().chain([local]).chain(configured) {
            match address {
                IpAddr::V4(address) => hops.v4 = Some(address),
                IpAddr::V6(address) => hops.v6 = Some(address),
            }
        }
        let shares_link = on_interface().any(|net| net.contains(&peer.address));
        if shares_link && on_interface().any(|net| Some(net.addr()) == hops.v6.map(IpAddr::V6)) {
            hops.link_local = on_interface().find_map(|net| match net.addr() {
                IpAddr::V6(address) if address.is_unicast_link_local() => Some(address),
                _ => None,
            });
        }
        Ok(hops)
    }
}

/// Excludes the addresses that `meshd` assigns to the loopback interface.
fn is_routable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !is_link_local && !address.is_loopback() && !crate::config::is_for_dns(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Interfaces {
        let on = |index, list: &'static str| list.split(' ').map(move |net| (index, net.parse().unwrap()));
        let loopback = on(1, "127.0.0.1/8 169.254.1.1/32 192.0.2.7/32 ::1/128");
        Interfaces(loopback.chain(on(2, "10.1.0.2/24 fd01::beef/64 fd01::2/64 fd01::9/128 fe80::2/64")).collect())
    }

    fn next_hops(peer: &str, local: &str) -> Result<String, NoAddress> {
        let NextHops { v4, v6, link_local } =
            host().next_hops(&BgpPeer::parse(peer).unwrap(), local.parse().unwrap())?;
        Ok(format!("{v4:?} {v6:?} {link_local:?}").replace("Some", ""))
    }

    #[test]
    fn the_other_family_uses_the_same_interface() {
        assert_eq!(next_hops("10.1.0.1 as=1", "10.1.0.2").unwrap(), "(10.1.0.2) (fd01::2) (fe80::2)");
        assert_eq!(next_hops("fd09::1 as=1", "fd01::9").unwrap(), "(10.1.0.2) (fd01::9) None");
        assert_eq!(next_hops("10.9.0.1 as=1", "192.0.2.7").unwrap(), "(192.0.2.7) None None");
        assert_eq!(next_hops("10.9.0.1 as=1 next-hop=fd01::/120", "192.0.2.7").unwrap(), "(192.0.2.7) (fd01::2) None");
        assert!(next_hops("10.1.0.1 as=1 next-hop=fd02::/64", "10.1.0.2").is_err());
    }

    #[test]
    fn the_first_entry_that_selects_the_node_wins() {
        let entries = [
            "10.2.0.1 as=1 node=10.2.0.0/24",
            "10.1.0.1 as=2 node=n1",
            "10.1.0.1 as=3 node=10.1.0.0/24",
            "fd09::1 as=4",
        ];
        let peers = entries.map(|text| BgpPeer::parse(text).unwrap());
        let selected = |name| Vec::from_iter(host().select(&peers, name).iter().map(|peer| peer.peer_as.get()));
        assert_eq!((selected("n1"), selected("n2")), (vec![2, 4], vec![3, 4]));
    }
}
