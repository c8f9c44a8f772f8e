//! Compares what the kernel holds with what is desired, and changes the difference, make before break.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::health::PROBE_LINK;
use meshwork_sys::netlink::{
    EVERY_INTERFACE, InterfaceAddress, Link, Netlink, Nexthop, Route, RouteFilter, Rule, Scope, Traffic,
};
use meshwork_sys::{Error, Result};

use super::change_log::ChangeLog;
use super::desired::{Overlay, Routing};
use super::pods::{self, InterfaceSnapshot};
use super::vxlan::{self, VxlanDevices};
use super::{ROUTE_PROTOCOL, TUN_NAME, host_prefix, is_pod_link, rules, sysctls, underlay};
use crate::config::MIN_POD_MTU;

/// The result of a reconciliation.
#[derive(Debug, Default)]
pub(super) struct Reconciled {
    /// The objects that were changed.
    pub(super) changed: ChangeLog,
    /// Routes that the kernel rejected, usually because of a conflicting foreign route. All others are installed.
    pub(super) refused: Vec<RejectedRoute>,
    /// Indices of our interfaces.
    pub(super) devices: BTreeSet<i32>,
    /// The existing VXLAN devices.
    pub(super) clear: VxlanDevices,
    /// Their byte counters.
    pub(super) clear_traffic: Traffic,
}

/// A route that could not be installed.
#[derive(Debug)]
pub(super) struct RejectedRoute {
    pub(super) destination: IpNet,
    pub(super) error: Error,
}

/// Reconciles devices, addresses, nexthops, routes, and the sysctls of the interfaces in `settings`. `dns` tracks the
/// DNS addresses assigned to `lo`. `known` caches the installed nexthops and routes. Both are updated.
pub(super) fn reconcile(
    netlink: &mut Netlink,
    overlay: &Overlay,
    settings: &BTreeSet<i32>,
    known: &mut Option<Routing>,
    dns: &mut BTreeSet<IpNet>,
    routing_rules: &mut BTreeSet<Rule>,
) -> Result<Reconciled> {
    let mut links = netlink.links()?;
    let Some(tun) = links.iter().find(|link| link.name == TUN_NAME) else { return Ok(Reconciled::default()) };
    let tun = tun.clone();
    let (mut changed, snapshot) = (ChangeLog::default(), InterfaceSnapshot::read(netlink, overlay)?);
    reconcile_sysctls(&links, settings, &mut changed)?;
    reconcile_loopback(netlink, &links, &snapshot, (overlay, dns), &mut changed)?;
    reconcile_tun(netlink, &tun, overlay, &mut changed)?;
    addresses(netlink, &snapshot.addresses(tun.index), tun.index, overlay, &mut changed)?;
    pods::reconcile(netlink, &mut links, overlay, &snapshot, settings, &mut changed)?;
    pods::pin_neighbours(netlink, &links, overlay, &snapshot, known.is_none(), &mut changed)?;
    let wanted = overlay.clear.as_ref();
    let devices = vxlan::devices(netlink, &links, wanted, overlay.mtu, &mut changed)?;
    if let Some(wanted) = wanted {
        vxlan::add_entries(netlink, devices, wanted, &mut changed)?;
    }
    let mut routed = pod_links(&links);
    routed.extend(
        links.iter().find(|link| link.name == PROBE_LINK && link.up).map(|link| (link.name.clone(), link.index)),
    );
    let desired = overlay.routing(tun.index, &routed, devices);
    let kept = move |nexthop: &Nexthop| {
        let inherited = |gateway| wanted.is_some_and(|clear| clear.inherits(gateway));
        nexthop.gateway.is_some_and(inherited) && nexthop.output.is_some_and(|output| devices.contains(output))
    };
    // The kernel deletes the routes of a device that goes down or is recreated.
    if !changed.is_empty() {
        *known = None;
    }
    // Taking the cache leaves it invalid after a partial failure.
    let present = known.take().map_or_else(|| present(netlink), Ok)?;
    let refused = routing(netlink, &desired, &present, kept, &mut changed)?;
    *known = refused.is_empty().then(|| remaining(desired, present, kept));
    if let Some(wanted) = wanted {
        vxlan::prune_entries(netlink, devices, wanted, &mut changed)?;
    }
    vxlan::remove(netlink, &links, wanted, &mut changed)?;
    rules::reconcile(netlink, overlay.ranges().chain(overlay.service_ranges()), routing_rules, &mut changed)?;
    let ours = own_devices(&links);
    Ok(Reconciled { changed, refused, devices: ours, clear: devices, clear_traffic: vxlan::traffic(&links) })
}

fn own_devices(links: &[Link]) -> BTreeSet<i32> {
    let ours = |link: &&Link| link.name == TUN_NAME || vxlan::is_vxlan_link(&link.name) || is_pod_link(&link.name);
    links.iter().filter(ours).filter_map(|link| i32::try_from(link.index).ok()).collect()
}

/// Whether the settings of an interface may have been changed.
pub(super) fn sysctls_changed(settings: &BTreeSet<i32>, index: u32) -> bool {
    settings.contains(&EVERY_INTERFACE) || i32::try_from(index).is_ok_and(|index| settings.contains(&index))
}

/// Pod links by name, with their indices.
pub(super) fn pod_links(links: &[Link]) -> BTreeMap<String, u32> {
    let pods = links.iter().filter(|link| is_pod_link(&link.name) && link.up);
    pods.map(|link| (link.name.clone(), link.index)).collect()
}

/// Restores the sysctls of the host and our devices after a change notification. [`pods`] handles pod links.
fn reconcile_sysctls(links: &[Link], settings: &BTreeSet<i32>, changed: &mut ChangeLog) -> Result<()> {
    if !settings.is_empty() && sysctls::configure_host()? {
        changed.note("settings of", "this host");
    }
    let devices = links
        .iter()
        .filter(|link| link.name == TUN_NAME || link.name == PROBE_LINK || vxlan::is_vxlan_link(&link.name));
    // The kernel sends no settings notification for `disable_ipv6`.
    let lost_ipv6 = |device: &Link| device.mtu >= MIN_POD_MTU && !sysctls::is_ipv6_enabled(&device.name);
    for device in devices.filter(|device| sysctls_changed(settings, device.index) || lost_ipv6(device)) {
        if sysctls::configure_device(&device.name)? {
            changed.note("settings of", &device.name);
        }
    }
    Ok(())
}

/// Assigns the pods' IPv4 gateway and the DNS addresses to `lo`.
fn reconcile_loopback(
    netlink: &mut Netlink,
    links: &[Link],
    snapshot: &InterfaceSnapshot,
    (overlay, assigned): (&Overlay, &mut BTreeSet<IpNet>),
    changed: &mut ChangeLog,
) -> Result<()> {
    let Some(lo) = links.iter().find(|link| link.name == "lo") else { return Ok(()) };
    let present = snapshot.addresses(lo.index);
    // If IPv6 is disabled on `lo`, it stays disabled and the TUN gets the IPv6 addresses.
    let is_ipv6_enabled = sysctls::is_ipv6_enabled(&lo.name);
    let dns = overlay.dns_only.iter().filter(|address| is_ipv6_enabled || address.is_ipv4());
    let dns: BTreeSet<IpNet> = dns.map(|address| host_prefix(*address)).collect();
    for net in dns.iter().copied().chain([underlay::gateway().net]).filter(|net| !present.contains(net)) {
        netlink.add_address(lo.index, &underlay::on_loopback(net.addr()))?;
        changed.note("address", net);
    }
    // Other addresses on `lo` may belong to other software.
    for net in assigned.difference(&dns) {
        netlink.delete_address(lo.index, *net)?;
        changed.note("address", net);
    }
    *assigned = dns;
    Ok(())
}

fn reconcile_tun(netlink: &mut Netlink, tun: &Link, overlay: &Overlay, changed: &mut ChangeLog) -> Result<()> {
    if tun.mtu != overlay.mtu {
        netlink.set_mtu(tun.index, overlay.mtu)?;
        changed.note("MTU of", TUN_NAME);
    }
    if !tun.up {
        netlink.set_up(tun.index)?;
        changed.note("link", TUN_NAME);
    }
    Ok(())
}

/// The TUN has the node's own addresses, and the IPv6 resolver addresses if the loopback device cannot hold them.
fn addresses(
    netlink: &mut Netlink,
    present: &BTreeSet<IpNet>,
    tun: u32,
    overlay: &Overlay,
    changed: &mut ChangeLog,
) -> Result<()> {
    let displaced = overlay.dns_only.iter().filter(|address| address.is_ipv6() && !sysctls::is_ipv6_enabled("lo"));
    let displaced: Vec<_> = displaced.filter(|_| underlay::has_ipv6()).map(|address| host_prefix(*address)).collect();
    let desired: BTreeSet<_> = overlay.own_addresses().chain(displaced.iter().copied()).collect();
    for net in desired.difference(present) {
        if displaced.contains(net) {
            netlink.add_deprecated_address(tun, *net)?;
            continue;
        }
        // Host scope keeps a DNS address from being selected as a source.
        let scope = if overlay.dns_only.contains(&net.addr()) { Scope::Host } else { Scope::Global };
        netlink.add_address(tun, &InterfaceAddress { net: *net, scope, nodad: true })?;
    }
    for net in present.difference(&desired) {
        netlink.delete_address(tun, *net)?;
    }
    present.symmetric_difference(&desired).for_each(|net| changed.note("address", net));
    Ok(())
}

/// Adds nexthops before their routes and deletes them afterwards. Undesired nexthops for which `kept` holds remain,
/// with their routes. A rejected route does not block the others.
fn routing(
    netlink: &mut Netlink,
    desired: &Routing,
    present: &Routing,
    kept: impl Fn(&Nexthop) -> bool,
    changed: &mut ChangeLog,
) -> Result<Vec<RejectedRoute>> {
    let mut refused = Vec::new();
    for nexthop in desired.nexthops.values().filter(|nexthop| present.nexthops.get(&nexthop.id) != Some(nexthop)) {
        netlink.replace_nexthop(nexthop)?;
        changed.note("nexthop", nexthop.id);
    }
    let taken: BTreeSet<_> = present.routes.iter().map(|route| (route.destination, route.metric)).collect();
    for route in desired.routes.difference(&present.routes) {
        // Replace only our own routes, because the kernel would overwrite a foreign one too.
        let outcome = match taken.contains(&(route.destination, route.metric)) {
            true => netlink.replace_route(route),
            false => netlink.add_route(route),
        };
        match outcome {
            Ok(()) => changed.note("route to", route.destination),
            // A link has disappeared. The caller retries with a new dump.
            Err(error) if error.is_not_found() => return Err(error),
            Err(error) => refused.push(RejectedRoute { destination: route.destination, error }),
        }
    }
    let unwanted = present.nexthops.values().filter(|nexthop| !desired.nexthops.contains_key(&nexthop.id));
    let (kept, unwanted): (Vec<_>, Vec<_>) = unwanted.partition(|nexthop| kept(nexthop));
    let kept: BTreeSet<u32> = kept.iter().map(|nexthop| nexthop.id).collect();
    // A route with a successor at the same metric has already been replaced.
    let replaced: BTreeSet<_> = desired.routes.iter().map(|route| (route.destination, route.metric)).collect();
    for route in present.routes.difference(&desired.routes) {
        let stays = route.nexthop.is_some_and(|id| kept.contains(&id));
        if !stays && !replaced.contains(&(route.destination, route.metric)) {
            netlink.delete_route(route)?;
            changed.note("route to", route.destination);
        }
    }
    for nexthop in unwanted {
        netlink.delete_nexthop(nexthop.id)?;
        changed.note("nexthop", nexthop.id);
    }
    Ok(refused)
}

/// The kernel's state after reconciling `present` with `desired`.
fn remaining(desired: Routing, present: Routing, kept: impl Fn(&Nexthop) -> bool) -> Routing {
    let Routing { mut nexthops, mut routes } = desired;
    let inherited = |nexthop: &Nexthop| !nexthops.contains_key(&nexthop.id) && kept(nexthop);
    let stay: BTreeMap<u32, Nexthop> = present.nexthops.into_iter().filter(|(_, nexthop)| inherited(nexthop)).collect();
    let replaced: BTreeSet<_> = routes.iter().map(|route| (route.destination, route.metric)).collect();
    let stays = |route: &Route| {
        let of_kept = route.nexthop.is_some_and(|id| stay.contains_key(&id));
        of_kept && !replaced.contains(&(route.destination, route.metric))
    };
    routes.extend(present.routes.into_iter().filter(stays));
    nexthops.extend(stay);
    Routing { nexthops, routes }
}

/// Addresses behind active pod links, with the host interface names. They may be in use even without a known lease:
/// routes are removed with the lease, but static neighbours last as long as the link.
///
/// # Errors
/// Links, routes or neighbours cannot be listed.
pub fn held_by_pods(netlink: &mut Netlink) -> Result<BTreeMap<IpAddr, String>> {
    let links: BTreeMap<u32, String> =
        pod_links(&netlink.links()?).into_iter().map(|(name, index)| (index, name)).collect();
    let routes = netlink.routes(RouteFilter { protocol: Some(ROUTE_PROTOCOL) })?.into_iter();
    let hosts = routes.filter(|route| route.destination.prefix_len() == route.destination.max_prefix_len());
    // A route with a gateway is for a floating address.
    let hosts = hosts.filter(|route| route.gateway.is_none());
    let routed = hosts.filter_map(|route| Some((route.output?, route.destination.addr())));
    let neighbours = netlink.all_neighbours()?.into_iter().map(|(index, neighbour)| (index, neighbour.address));
    let held = neighbours.chain(routed).filter_map(|(index, address)| Some((address, links.get(&index)?.clone())));
    Ok(held.collect())
}

/// What the kernel holds of ours.
pub(super) fn present(netlink: &mut Netlink) -> Result<Routing> {
    let ours = netlink.nexthops()?.into_iter().filter(|nexthop| nexthop.protocol == ROUTE_PROTOCOL);
    let nexthops = ours.map(|nexthop| (nexthop.id, nexthop)).collect();
    let routes = netlink.routes(RouteFilter { protocol: Some(ROUTE_PROTOCOL) })?.into_iter().collect();
    Ok(Routing { nexthops, routes })
}
