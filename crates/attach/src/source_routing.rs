//! Source routing for a pod with several links.
//!
//! The host accepts only a link's own addresses from it. Without these rules a reply would leave through whichever link routes
//! its destination and be dropped, and a strict reverse path filter in the pod would already drop the request.

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::model::Lease;
use meshwork_sys::netlink::{FlowAction, FlowRule, Netlink, Route, RouteFilter, Scope};

use crate::attachment::gateway;
use crate::error::{AttachError, KernelContext};
use crate::pod::{PROTOCOL, default_route};

/// Just before the main table, so that the pod's own rules come first.
const PRIORITY: u32 = 32_700;

/// A link's table is this plus its index.
const FIRST_TABLE: u32 = 67_830_000;

/// The table of [`keep_foreign_replies`] is this plus the mesh link's index.
const FIRST_FOREIGN_TABLE: u32 = 678_300_000;

/// The indices of the pod's links that have Meshwork's routes in the main table.
pub(crate) fn routed_links(pod: &mut Netlink) -> Result<Vec<u32>, AttachError> {
    let routes = pod.routes(RouteFilter { protocol: Some(PROTOCOL) }).context("list the pod's routes")?;
    let mut links: Vec<u32> = routes.iter().filter_map(|route| route.output).collect();
    links.sort_unstable();
    links.dedup();
    Ok(links)
}

/// Sends packets from a link's addresses through that link. `lease` supplies the gateways, which all links share.
pub(crate) fn add(pod: &mut Netlink, lease: &Lease, link: u32) -> Result<(), AttachError> {
    let addresses = pod.addresses(link).context("list the pod's addresses")?;
    for address in addresses.iter().filter(|address| address.scope == Scope::Global) {
        add_address(pod, lease, link, address.net.addr())?;
    }
    Ok(())
}

/// Like [`add`], for one address, which the link need not have yet.
pub(crate) fn add_address(pod: &mut Netlink, lease: &Lease, link: u32, address: IpAddr) -> Result<(), AttachError> {
    let table = FIRST_TABLE.saturating_add(link);
    let route = Route {
        output: Some(link),
        gateway: Some(gateway(lease, address)),
        onlink: address.is_ipv4(),
        protocol: PROTOCOL,
        ..Route::new(default_route(address))
    };
    pod.replace_route_in(table, &route).context("add a source route to the pod")?;
    let rule = FlowRule::new(IpNet::from(address), FlowAction::Lookup(table), PRIORITY, PROTOCOL);
    pod.add_flow_rule(&rule).context("add a source routing rule to the pod")
}

/// Keeps packets from the addresses of another network's default link on that link, although the mesh `link` routes their
/// `destinations`. In add-on mode, the mesh reaches the pod through both.
pub(crate) fn keep_foreign_replies(pod: &mut Netlink, link: u32, destinations: &[IpNet]) -> meshwork_sys::Result<()> {
    let table = FIRST_FOREIGN_TABLE.saturating_add(link);
    let routes = pod.routes(RouteFilter::default())?.into_iter();
    for default in routes.filter(|route| route.protocol != PROTOCOL && route.destination.prefix_len() == 0) {
        let Some(output) = default.output.filter(|output| *output != link) else { continue };
        for &destination in destinations.iter().filter(|it| default.destination.contains(*it) && it.prefix_len() > 0) {
            pod.replace_route_in(table, &Route { destination, protocol: PROTOCOL, ..default })?;
        }
        for address in pod.addresses(output)?.iter().filter(|address| address.scope == Scope::Global) {
            pod.add_flow_rule(&FlowRule::new(
                address.net.addr().into(),
                FlowAction::Lookup(table),
                PRIORITY,
                PROTOCOL,
            ))?;
        }
    }
    Ok(())
}

/// Removes the rules of deleted links.
pub(crate) fn remove_stale(pod: &mut Netlink) -> meshwork_sys::Result<()> {
    let rules = pod.flow_rules(PROTOCOL)?;
    if rules.is_empty() {
        return Ok(());
    }
    let links = pod.links()?;
    let is_stale = |rule: &&FlowRule| {
        let is_of = |index: u32| {
            [FIRST_TABLE, FIRST_FOREIGN_TABLE]
                .iter()
                .any(|first| rule.action == FlowAction::Lookup(first.saturating_add(index)))
        };
        rule.priority == PRIORITY && !links.iter().any(|link| is_of(link.index))
    };
    rules.iter().filter(is_stale).try_for_each(|rule| pod.delete_flow_rule(rule))
}
