//! The underlay: a namespace that routes between hosts, with an nftables table for partitions and loss.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_sys::netlink::{InterfaceAddress, Netlink, Route, Scope, Veth};
use meshwork_sys::nft;

use crate::error::{Error, Result};
use crate::net::namespace::Namespace;
use crate::net::topology::{HOST_LINK, HostNumber, LabName, PREFIX4, PREFIX6};

/// Blocked pairs are set elements, so changes are atomic and lookup cost is constant. The rules of
/// [`crate::net::conditions`] run afterwards.
const TABLE: &str = "\
table inet meshlab {
    set cut { type ifname . ifname; }
    chain conditions { }
    chain forward {
        type filter hook forward priority 0; policy accept;
        iifname . oifname @cut counter drop
        jump conditions
    }
}
";

/// The routing namespace between the hosts.
#[derive(Debug)]
pub struct Fabric {
    namespace: Namespace,
}

impl Fabric {
    pub(crate) fn create(lab: &LabName) -> Result<Self> {
        let namespace = Namespace::create(lab.fabric())?;
        namespace.sysctl("net.ipv4.ip_forward", "1")?;
        namespace.sysctl("net.ipv6.conf.all.forwarding", "1")?;
        namespace.run(|| nft::apply(TABLE))??;
        Ok(Self { namespace })
    }

    pub(crate) fn existing(lab: &LabName) -> Self {
        Self { namespace: Namespace::existing(lab.fabric()) }
    }

    /// Returns the namespace that all inter-host traffic crosses.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Links a host's namespace to the fabric, with addresses and default routes of both families.
    pub(crate) fn attach(&self, host: HostNumber, namespace: &Namespace) -> Result<()> {
        let link = host.to_string();
        let mut fabric = self.namespace.netlink()?;
        fabric.create_veth(&Veth { peer_netns: Some(&namespace.open()?), ..Veth::new(&link, HOST_LINK) })?;
        configure(&mut fabric, &link, host.gateway4(), host.gateway6())?;

        let mut inside = namespace.netlink()?;
        configure(&mut inside, HOST_LINK, host.address4(), host.address6())?;
        let defaults: [(IpNet, IpAddr); 2] =
            [(Ipv4Net::default().into(), host.gateway4().into()), (Ipv6Net::default().into(), host.gateway6().into())];
        for (destination, gateway) in defaults {
            inside.replace_route(&Route { gateway: Some(gateway), ..Route::new(destination) })?;
        }
        Ok(())
    }

    /// Delivers packets to a host as a physical network does: one by one, to be merged again by its GRO. Otherwise veth
    /// passes GSO batches whole.
    ///
    /// # Errors
    /// If `ip` or `ethtool` fails.
    pub fn set_segmented(&self, host: HostNumber, inside: &Namespace, is_segmented: bool) -> Result<()> {
        let (segments, tso, gro) = if is_segmented { ("1", "off", "on") } else { ("65535", "on", "off") };
        self.namespace.exec(["ip", "link", "set", &host.to_string(), "gso_max_segs", segments])?;
        // veth skips GRO for packets from a peer with TSO.
        self.namespace.exec(["ethtool", "-K", &host.to_string(), "tso", tso])?;
        inside.exec(["ethtool", "-K", HOST_LINK, "gro", gro]).map(drop)
    }

    /// Drops all traffic between two hosts until [`Self::heal`].
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn cut(&self, one: HostNumber, other: HostNumber) -> Result<()> {
        self.drop_between(&[(one, other), (other, one)])
    }

    /// Drops traffic from `from` to `to`, but not the reverse, until [`Self::heal`].
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn cut_one_way(&self, from: HostNumber, to: HostNumber) -> Result<()> {
        self.drop_between(&[(from, to)])
    }

    /// Drops traffic between groups until [`Self::heal`]. Hosts in no group are unaffected.
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn partition(&self, groups: &[Vec<HostNumber>]) -> Result<()> {
        self.drop_between(&across(groups))
    }

    /// Uses one transaction, so that a partition takes effect atomically.
    fn drop_between(&self, pairs: &[(HostNumber, HostNumber)]) -> Result<()> {
        if pairs.is_empty() {
            return Ok(());
        }
        let elements: Vec<_> = pairs.iter().map(|(from, to)| format!("\"{from}\" . \"{to}\"")).collect();
        let script = format!("add element inet meshlab cut {{ {} }}\n", elements.join(", "));
        Ok(self.namespace.run(|| nft::apply(&script))??)
    }

    pub(crate) fn set_udp_blocked(&self, host: HostNumber, is_blocked: bool) -> Result<()> {
        let chain = format!("inet meshlab no_udp_{host}");
        let mut script = format!("add chain {chain} {{ type filter hook forward priority 0; }}\nflush chain {chain}\n");
        if is_blocked {
            for field in ["saddr", "daddr"] {
                let matches = [format!("ip {field} {}", host.address4()), format!("ip6 {field} {}", host.address6())];
                script.extend(matches.map(|address| format!("add rule {chain} {address} meta l4proto udp drop\n")));
            }
        }
        Ok(self.namespace.run(|| nft::apply(&script))??)
    }

    /// Removes all cuts and partitions.
    ///
    /// # Errors
    /// If the nftables update fails.
    pub fn heal(&self) -> Result<()> {
        Ok(self.namespace.run(|| nft::apply("flush set inet meshlab cut\n"))??)
    }
}

/// Ordered pairs of hosts that are in different groups.
fn across(groups: &[Vec<HostNumber>]) -> Vec<(HostNumber, HostNumber)> {
    let mut pairs = Vec::new();
    for (place, group) in groups.iter().enumerate() {
        let others = groups.iter().enumerate().filter(|(other, _)| *other != place).flat_map(|(_, other)| other);
        pairs.extend(others.flat_map(|&other| group.iter().map(move |&one| (one, other))));
    }
    pairs
}

pub(crate) fn configure(netlink: &mut Netlink, link: &str, address4: Ipv4Addr, address6: Ipv6Addr) -> Result<()> {
    let index = netlink.link(link)?.map(|found| found.index);
    let index = index.ok_or_else(|| Error::Unproven(format!("link {link} disappeared during lab setup")))?;
    for net in [IpNet::new_assert(address4.into(), PREFIX4), IpNet::new_assert(address6.into(), PREFIX6)] {
        netlink.add_address(index, &InterfaceAddress { net, scope: Scope::Global, nodad: true })?;
    }
    Ok(netlink.set_up(index)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_blocks_cross_group_pairs_in_both_directions() {
        let host = |number| HostNumber::new(number).unwrap();
        let pairs = across(&[vec![host(1), host(2)], vec![host(3)]]);
        let numbers: Vec<_> = pairs.iter().map(|(from, to)| (from.get(), to.get())).collect();
        assert_eq!(numbers, [(1, 3), (2, 3), (3, 1), (3, 2)]);
        assert!(across(&[vec![host(1), host(2)]]).is_empty());
    }
}
