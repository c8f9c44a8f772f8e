//! The routing tables and rules of native routing.
//!
//! ```text
//! N    from NODE_ADDRESS goto N+2
//! N+1  from LOCAL_PREFIX fwmark 0/0x28 lookup 6787 … 6790
//! N+2  nop
//! ```
//!
//! Local prefixes that are validated with the same peers share a table. Usually all of them do.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_sys::Result;
use meshwork_sys::netlink::{FlowAction, FlowRule, Netlink, Route, RouteMtu};

use super::{NativePath, NativeTraffic};
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::layout::{NATIVE_TABLES, UNDERLAY_MASK};
use crate::datapath::kernel::reconcile::Reconciled;
use crate::datapath::kernel::route_table::RouteTable;
use crate::datapath::kernel::{ROUTE_PROTOCOL, TUN_NAME, sysctls};

/// The number of consecutive rule priorities in use.
pub(in crate::datapath::kernel) const PRIORITIES: u32 = 3;

/// Local prefixes, each with the table that it consults.
type Sources = Vec<(IpNet, u32)>;

/// Whether a previous process left native routes in use.
pub(crate) fn is_in_use(netlink: &mut Netlink) -> Result<bool> {
    let is_native =
        |rule: &FlowRule| matches!(rule.action, FlowAction::Lookup(table) if NATIVE_TABLES.contains(&table));
    Ok(netlink.flow_rules(ROUTE_PROTOCOL)?.iter().any(is_native))
}

/// Installs the routes for `traffic`, and adds the changes to `pass`.
pub(in crate::datapath::kernel) fn reconcile(
    netlink: &mut Netlink,
    overlay: &Overlay,
    traffic: &NativeTraffic,
    pass: &mut Reconciled,
) -> Result<Sources> {
    let Some(tun) = netlink.link(TUN_NAME)? else { return Ok(Vec::new()) };
    // A peer may send natively while this node's route to it is still the overlay.
    sysctls::loosen_underlay_filters()?;
    let (sources, mut tables) = assign_tables(&traffic.paths);
    let devices = pass.clear;
    let mut remotes = BTreeMap::<_, Vec<IpAddr>>::new();
    for number in NATIVE_TABLES {
        let mut table = RouteTable::read(netlink, number, "native route", pass)?;
        let mut installed = BTreeSet::new();
        for path in tables.remove(&number).unwrap_or_default() {
            let exceptions = path.node_addresses.iter();
            let exceptions = exceptions.map(|address| overlay.host_route(path.peer, *address, tun.index, devices));
            let native = path.destinations.iter().map(|prefix| route(path, *prefix, overlay.mtu));
            // A block of one address may be the node's own.
            let native = native.filter(|route| !is_node_address(path, route.destination));
            let routes: Vec<Route> = exceptions.chain(native).map(Route::canonical).collect();
            match routes.iter().try_for_each(|route| table.install(route)) {
                Ok(()) => {
                    installed.extend(routes.iter().map(|route| route.destination));
                    remotes.entry(path.peer).or_default().push(path.link.remote);
                }
                // Usually the interface has just gone down. The overlay carries the traffic, so this is no fault.
                Err(error) => tracing::debug!(%error, peer = %path.peer, "failed to install a native route"),
            }
        }
        table.delete_if(|route| !installed.contains(&route.destination))?;
    }
    traffic.feedback.lock().remotes = remotes;
    Ok(sources)
}

fn is_node_address(path: &NativePath, prefix: IpNet) -> bool {
    path.node_addresses.iter().any(|address| IpNet::from(*address) == prefix)
}

fn route(path: &NativePath, destination: IpNet, pod_mtu: u32) -> Route {
    let gateway = path.link.gateway;
    Route {
        output: Some(path.link.interface),
        gateway: Some(gateway),
        // The gateway may itself be reachable only by an `onlink` route.
        onlink: !matches!(gateway, IpAddr::V6(gateway) if gateway.is_unicast_link_local()),
        mtu: (path.mtu < pod_mtu).then_some(RouteMtu { bytes: path.mtu, locked: true }),
        protocol: ROUTE_PROTOCOL,
        ..Route::new(destination)
    }
}

/// Groups the local prefixes by the paths that they may use. In each family, the groups with the most paths get the tables.
fn assign_tables(paths: &BTreeSet<NativePath>) -> (Sources, BTreeMap<u32, Vec<&NativePath>>) {
    let (paths, mut usable) = (Vec::from_iter(paths), BTreeMap::<IpNet, Vec<usize>>::new());
    for (index, path) in paths.iter().enumerate() {
        path.sources.iter().for_each(|source| usable.entry(*source).or_default().push(index));
    }
    let (mut sources, mut tables) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for is_ipv4 in [true, false] {
        let mut groups = BTreeMap::<&[usize], Vec<IpNet>>::new();
        for (source, indices) in usable.iter().filter(|(source, _)| source.addr().is_ipv4() == is_ipv4) {
            groups.entry(indices).or_default().push(*source);
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(indices, _)| Reverse(indices.len()));
        for (table, (indices, prefixes)) in NATIVE_TABLES.into_iter().zip(groups) {
            sources.extend(IpNet::aggregate(&prefixes).into_iter().map(|prefix| (prefix, table)));
            tables.entry(table).or_default().extend(indices.iter().map(|index| paths[*index]));
        }
    }
    (sources, tables)
}

/// The rules, from priority `first`.
pub(in crate::datapath::kernel) fn rules(overlay: &Overlay, sources: &Sources, first: u32) -> BTreeSet<FlowRule> {
    let rule = |offset, source: IpNet, action| FlowRule::new(source, action, first + offset, ROUTE_PROTOCOL);
    let mut rules = BTreeSet::new();
    for &(source, table) in sources {
        let (own, anywhere) = match source {
            IpNet::V4(_) => (overlay.own4.map(IpAddr::from), Ipv4Net::default().into()),
            IpNet::V6(_) => (overlay.own6.map(IpAddr::from), Ipv6Net::default().into()),
        };
        let (mut lookup, end) =
            (rule(1, source, FlowAction::Lookup(table)), rule(PRIORITIES - 1, anywhere, FlowAction::Nop));
        lookup.without_mark = UNDERLAY_MASK;
        rules.extend([lookup, end]);
        rules.extend(own.map(|own| rule(0, own.into(), FlowAction::Goto(end.priority))));
    }
    rules
}

#[cfg(test)]
mod tests {
    use meshwork_wire::PeerId;

    use super::super::Link;
    use super::*;

    #[test]
    fn a_source_reaches_only_the_peers_with_which_it_is_validated() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        let path = |number: u8, sources: &[&str]| {
            let remote = IpAddr::from([192, 0, 2, number]);
            NativePath {
                peer: PeerId([number; 16]),
                link: Link { remote, interface: 2, gateway: remote, inputs: vec![2], mac: None },
                sources: sources.iter().map(|text| net(text)).collect(),
                destinations: Vec::new(),
                node_addresses: Vec::new(),
                mtu: 1400,
            }
        };
        let [low, high, unrouted] = ["10.32.0.0/24", "10.32.1.0/24", "10.40.0.0/24"];
        let paths = BTreeSet::from([path(1, &[low, high, unrouted]), path(2, &[low, high])]);
        let (sources, tables) = assign_tables(&paths);
        assert_eq!(sources, [(net("10.32.0.0/23"), 6787), (net(unrouted), 6788)]);
        let peers = |table| Vec::from_iter(tables[&table].iter().map(|path| path.peer.0[0]));
        assert_eq!((peers(6787), peers(6788)), (vec![1, 2], vec![1]));
    }
}
