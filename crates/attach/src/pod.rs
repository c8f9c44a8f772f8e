//! Configures the pod end of the link: addresses, routes and neighbours.
//!
//! Every step is idempotent. All links use the same gateway addresses, which serve only as next hops. Static neighbour entries
//! spare the first packet address resolution.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_api::client::Client;
use meshwork_api::link::Mac;
use meshwork_api::model::{Ipam, Lease};
use meshwork_sys::netlink::{InterfaceAddress, Link, Netlink, Route, RouteFilter, RouteKind, Scope};
use meshwork_sys::netns::NetNs;
use meshwork_sys::sysctl;

use crate::attachment::gateway;
use crate::error::{AttachError, KernelContext};
use crate::{pool_of, source_routing};

/// The protocol number that marks Meshwork's routes.
pub(crate) const PROTOCOL: u8 = 83;

/// Above the default metric of both families.
const FIRST_BACKUP_METRIC: u32 = 2048;

/// The pod end during configuration.
pub(crate) struct PodEnd<'a> {
    pub(crate) netlink: &'a mut Netlink,
    pub(crate) netns: &'a NetNs,
    pub(crate) lease: &'a Lease,
    pub(crate) link: Link,
}

impl PodEnd<'_> {
    /// The usable leased addresses, with a warning if IPv6 is unavailable.
    pub(crate) fn usable_addresses(&self) -> Result<(Vec<IpAddr>, Vec<String>), AttachError> {
        let all = self.lease.addresses.clone();
        if all.iter().all(IpAddr::is_ipv4) {
            return Ok((all, Vec::new()));
        }
        let interface = &self.lease.interface;
        // Use slashes, because an interface name may contain dots.
        let key = format!("net/ipv6/conf/{interface}/disable_ipv6");
        let enabled = self.netns.run(|| sysctl::write(&key, "0")).context("enter the pod's namespace")?;
        let Err(error) = enabled else { return Ok((all, Vec::new())) };
        let remark = format!("cannot enable IPv6 on {interface}: {error}");
        Ok((all.into_iter().filter(IpAddr::is_ipv4).collect(), vec![remark]))
    }

    /// Brings the link and the loopback up.
    pub(crate) fn set_up(&mut self) -> Result<(), AttachError> {
        if let Some(loopback) = self.netlink.link("lo").context("look up the pod's loopback")? {
            self.netlink.set_up(loopback.index).context("bring the pod's loopback up")?;
        }
        if self.link.mtu != self.lease.mtu {
            self.netlink.set_mtu(self.link.index, self.lease.mtu).context("set the MTU of the pod's link")?;
        }
        self.netlink.set_up(self.link.index).context("bring the pod's link up")
    }

    /// Adds host addresses (/32, /128). IPAM keeps them unique, so duplicate address detection is off.
    pub(crate) fn add_addresses(&mut self, addresses: &[IpAddr]) -> Result<(), AttachError> {
        for address in addresses {
            let address =
                InterfaceAddress { net: IpNet::from(*address), scope: Scope::Global, nodad: address.is_ipv6() };
            self.netlink.add_address(self.link.index, &address).context("assign the pod's address")?;
        }
        Ok(())
    }

    /// The prefixes to route: the default route or, if another link has it, the overlay and the node's DNS server. If that
    /// link is in the mesh too, a link in a pool gets only that pool.
    pub(crate) fn destinations(&mut self, client: &Client, addresses: &[IpAddr]) -> Result<Vec<IpNet>, AttachError> {
        let present = self.netlink.routes(RouteFilter::default()).context("list the pod's routes")?;
        let foreign = |default: &IpNet| {
            let same = |route: &&Route| route.destination == *default && route.kind == RouteKind::Unicast;
            present.iter().filter(same).any(|route| route.output != Some(self.link.index))
        };
        let is_other_mesh_default = |route: &Route| {
            route.destination.prefix_len() == 0 && route.protocol == PROTOCOL && route.output != Some(self.link.index)
        };
        if let Some(address) = addresses.iter().find(|address| address.is_ipv4())
            && present.iter().any(|route| route.destination.addr().is_ipv4() && is_other_mesh_default(route))
            && let Some((_, prefix)) = pool_of(client, *address)?
        {
            return Ok(vec![prefix]);
        }
        let mut destinations = Vec::new();
        for address in addresses {
            let default = default_route(*address);
            if foreign(&default) {
                let summary = client.get::<Ipam>("/v1/ipam")?.summary;
                let ranges = [summary.range, summary.reached].concat();
                // Queries sent over another link would have a source address that the DNS server refuses.
                let servers = self.lease.resolver.nameservers.iter().map(|server| IpNet::from(*server));
                let servers = servers.filter(|server| !ranges.iter().any(|range| range.contains(server)));
                let reached: Vec<_> = ranges.iter().copied().chain(servers).collect();
                destinations.extend(reached.into_iter().filter(|range| range.addr().is_ipv4() == address.is_ipv4()));
            } else {
                destinations.push(default);
            }
        }
        Ok(destinations)
    }

    /// Adds routes to the gateways and through them.
    pub(crate) fn add_routes(&mut self, destinations: &[IpNet]) -> Result<(), AttachError> {
        let present = self.netlink.routes(RouteFilter { protocol: Some(PROTOCOL) }).context("list the pod's routes")?;
        for destination in destinations {
            let gateway = gateway(self.lease, destination.addr());
            let route =
                |destination| Route { output: Some(self.link.index), protocol: PROTOCOL, ..Route::new(destination) };
            // Unlike fe80::/64, 169.254.1.1 needs an on-link route. The metric keeps those of a pod's links distinct.
            if gateway.is_ipv4() {
                let on_link = Route { scope: Scope::Link, metric: self.link.index, ..route(IpNet::from(gateway)) };
                self.netlink.replace_route(&on_link).context("add the pod's route to its gateway")?;
            }
            // Another link's route to the same destination must not be replaced.
            let is_taken = present.iter().any(|other| {
                other.destination == *destination && other.metric == 0 && other.output != Some(self.link.index)
            });
            let metric = if is_taken { FIRST_BACKUP_METRIC.saturating_add(self.link.index) } else { 0 };
            let behind = Route { gateway: Some(gateway), metric, ..route(*destination) };
            self.netlink.replace_route(&behind).context("add the pod's route to the mesh")?;
        }
        if destinations.iter().any(|destination| destination.prefix_len() > 0) {
            // The mesh link works without these rules, so a kernel without policy routing must not fail the attachment.
            let _ = source_routing::keep_foreign_replies(self.netlink, self.link.index, destinations);
        }
        Ok(())
    }

    /// Adds [source routing](source_routing) for all of the pod's mesh links if it has several, or else if `always` is set.
    pub(crate) fn route_by_source(&mut self, always: bool) -> Result<(), AttachError> {
        let mut links = source_routing::routed_links(self.netlink)?;
        links.retain(|link| *link != self.link.index);
        if links.is_empty() && !always {
            return Ok(());
        }
        links.push(self.link.index);
        links.into_iter().try_for_each(|link| source_routing::add(self.netlink, self.lease, link))
    }

    /// Adds static neighbour entries for the gateways.
    pub(crate) fn add_neighbours(&mut self, addresses: &[IpAddr], host: Mac) -> Result<(), AttachError> {
        for address in addresses {
            let gateway = gateway(self.lease, *address);
            self.netlink
                .replace_neighbour(self.link.index, gateway, host.0)
                .context("add the neighbour entry for the pod's gateway")?;
        }
        Ok(())
    }
}

/// The default route of the family of `address`.
pub(crate) fn default_route(address: IpAddr) -> IpNet {
    match address {
        IpAddr::V4(_) => Ipv4Net::default().into(),
        IpAddr::V6(_) => Ipv6Net::default().into(),
    }
}
