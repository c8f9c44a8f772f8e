//! Finds host routes, addresses and resolvers that the overlay's routes would shadow. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_dns::ResolvConf;
use meshwork_sys::netlink::Route;

use super::{ROUTE_PROTOCOL, is_ours};
use crate::datapath::prefixes::intersects;

/// Host part of our own DNS address in the IPv6 range.
const OWN_RESOLVER: u128 = 0x53;

/// Describes each overlap with `ranges`. `links` maps interface indices to names.
pub fn overlaps(
    ranges: &[IpNet],
    routes: &[Route],
    links: &BTreeMap<u32, String>,
    addresses: &[(IpAddr, String)],
    resolv_conf: &str,
) -> Vec<String> {
    let resolvers = ResolvConf::parse(resolv_conf).addresses();
    let mut found = Vec::new();
    for range in ranges.iter().copied() {
        let foreign = |route: &&Route| is_foreign(route, links) && !is_own(range, route.destination.addr());
        let conflicts = |route: &&Route| intersects(range, route.destination) && !is_default(route, range, routes);
        let routes = routes.iter().filter(foreign).filter(conflicts);
        found.extend(routes.map(|route| {
            let by = route.output.and_then(|index| links.get(&index));
            let by = by.map(|name| format!(" on {name}")).unwrap_or_default();
            format!("{range} overlaps this host's route to {}{by}", route.destination)
        }));
        let addresses = addresses.iter().filter(|(address, _)| range.contains(address));
        found.extend(
            addresses.map(|(address, link)| format!("{range} contains this host's address {address} on {link}")),
        );
        let resolvers =
            resolvers.iter().copied().filter(|resolver| range.contains(resolver) && !is_own(range, *resolver));
        found.extend(resolvers.map(|resolver| format!("{range} contains this host's name server {resolver}")));
    }
    found
}

fn is_foreign(route: &Route, links: &BTreeMap<u32, String>) -> bool {
    let ours = route.output.and_then(|index| links.get(&index)).is_some_and(|name| is_ours(name));
    route.protocol != ROUTE_PROTOCOL && !ours
}

/// Whether a route around `range` is a default route or part of a split one. It then says nothing about hosts in the range.
fn is_default(route: &Route, range: IpNet, routes: &[Route]) -> bool {
    // Wider than any private network, such as OpenVPN's 0.0.0.0/1 and fc00::/7.
    let widest_network = if range.addr().is_ipv4() { 8 } else { 9 };
    let length = route.destination.prefix_len();
    length < range.prefix_len() && (length < widest_network || is_part_of_complement(route, routes))
}

/// Recognizes "everything except some networks", as written in WireGuard's `AllowedIPs`: disjoint routes through one next
/// hop that together cover most of the address space.
fn is_part_of_complement(route: &Route, routes: &[Route]) -> bool {
    let next_hop = |route: &Route| (route.destination.addr().is_ipv4(), route.output, route.gateway, route.nexthop);
    let siblings = routes.iter().filter(|other| next_hop(other) == next_hop(route)).map(|other| other.destination);
    let siblings: Vec<_> = siblings.filter(|net| net.prefix_len() > 0 && *net != route.destination).collect();
    let covered: f64 = IpNet::aggregate(&siblings).iter().map(|net| 0.5_f64.powi(net.prefix_len().into())).sum();
    covered > 0.5 && !siblings.iter().any(|net| net.contains(&route.destination))
}

fn is_own(range: IpNet, resolver: IpAddr) -> bool {
    match (range, resolver) {
        (IpNet::V6(range), IpAddr::V6(resolver)) => resolver.to_bits() == range.network().to_bits() | OWN_RESOLVER,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::kernel::TUN_NAME;

    fn found(routes: &[Route], addresses: &[(IpAddr, String)], resolv_conf: &str) -> Vec<String> {
        let ranges = ["10.32.0.0/12", "fd4d:6573:6877::/48"].map(|text| text.parse().expect("a prefix"));
        let links = BTreeMap::from([(2, "eth0".to_owned()), (3, TUN_NAME.to_owned())]);
        overlaps(&ranges, routes, &links, addresses, resolv_conf)
    }

    fn route(destination: &str, output: u32) -> Route {
        Route { output: Some(output), ..Route::new(destination.parse().expect("a prefix")) }
    }

    #[test]
    fn routes_within_and_around_a_range_are_named() {
        let routes = [route("10.40.0.0/24", 2), route("10.0.0.0/8", 2), route("fd4d:6573:6877:1::/64", 2)];
        let messages = found(&routes, &[], "");
        assert_eq!(messages.len(), 3);
        assert_eq!(messages[0], "10.32.0.0/12 overlaps this host's route to 10.40.0.0/24 on eth0");
    }

    #[test]
    fn default_routes_neighbouring_ones_and_our_own_overlap_nothing() {
        let ours = Route { protocol: ROUTE_PROTOCOL, ..route("10.32.0.0/12", 2) };
        let routes =
            [route("0.0.0.0/0", 2), route("10.48.0.0/12", 2), route("::/0", 2), ours, route("10.32.0.1/32", 3)];
        assert_eq!(found(&routes, &[], "nameserver 9.9.9.9\n"), Vec::<String>::new());
    }

    #[test]
    fn split_default_routes_overlap_nothing_but_networks_beside_them_do() {
        for (destinations, expected) in [
            ("0.0.0.0/1 128.0.0.0/1 ::/1 8000::/1", 0),
            ("0.0.0.0/2 8.0.0.0/5 2000::/4 fc00::/7 fd00::/8", 0),
            ("128.0.0.0/1 64.0.0.0/2 32.0.0.0/3 10.128.0.0/9 10.32.0.0/11", 0),
            ("128.0.0.0/1 64.0.0.0/2 10.32.0.0/12", 1),
            ("0.0.0.0/1 128.0.0.0/1 10.0.0.0/8", 1),
            ("0.0.0.0/0 10.32.0.0/11", 1),
        ] {
            let routes: Vec<_> = destinations.split(' ').map(|destination| route(destination, 2)).collect();
            assert_eq!(found(&routes, &[], "").len(), expected, "{destinations}");
        }
    }

    #[test]
    fn foreign_addresses_and_name_servers_within_a_range_are_reported() {
        let conf =
            "# nameserver 10.32.9.9\nnameserver 10.33.0.53\nnameserver fd4d:6573:6877::53\nnameserver fe80::1%eth0\n";
        let messages = found(&[], &[("10.34.0.9".parse().expect("an address"), "eth1".to_owned())], conf);
        assert_eq!(
            messages,
            [
                "10.32.0.0/12 contains this host's address 10.34.0.9 on eth1",
                "10.32.0.0/12 contains this host's name server 10.33.0.53"
            ]
        );
    }
}
