//! The routing tables and rules for subnet routes.
//!
//! ```text
//! N    iif lo udp sport MESH_PORT goto N+2;  iif lo udp dport VXLAN_PORT goto N+2;  iif lo fwmark BYPASS goto N+2
//! N+1  lookup 6785;  from ADVERTISED lookup 6786 (with VXLAN)
//! N+2  nop
//! ```

use std::collections::BTreeSet;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_sys::Result;
use meshwork_sys::netlink::{FlowAction, FlowRule, Netlink, Route};

use super::SubnetTraffic;
use crate::datapath::kernel::desired::{Overlay, fallback_route};
use crate::datapath::kernel::layout::{ACCEPTED_TABLE, BYPASS_MARK, BYPASS_MASK, RETURN_TABLE};
use crate::datapath::kernel::reconcile::Reconciled;
use crate::datapath::kernel::route_table::RouteTable;
use crate::datapath::kernel::services::UDP;
use crate::datapath::kernel::{ROUTE_PROTOCOL, TUN_NAME, sysctls};
use crate::datapath::prefixes::subtract_all;

/// The number of consecutive rule priorities in use.
pub(in crate::datapath::kernel) const PRIORITIES: u32 = 3;

/// Installs the routes for `traffic`, and adds the outcome to `pass`.
pub(in crate::datapath::kernel) fn reconcile(
    netlink: &mut Netlink,
    overlay: &Overlay,
    traffic: &SubnetTraffic,
    pass: &mut Reconciled,
) -> Result<()> {
    let Some(tun) = netlink.link(TUN_NAME)? else { return Ok(()) };
    if traffic.accepted.iter().any(|range| range.addr().is_ipv4())
        && let Err(error) = sysctls::validate_sources_by_mark()
    {
        // The interface may have just been deleted. The next pass tries again.
        tracing::debug!(%error, "failed to set src_valid_mark");
    }
    let key = |route: &Route| (route.destination, route.metric);
    for (number, wanted) in tables(overlay, traffic, tun.index) {
        let mut table = RouteTable::read(netlink, number, "subnet route", pass)?;
        let replaced: BTreeSet<_> = table.install_all(wanted).iter().map(key).collect();
        table.delete_if(|route| !replaced.contains(&key(route)))?;
    }
    Ok(())
}

fn tables(overlay: &Overlay, traffic: &SubnetTraffic, tun: u32) -> [(u32, BTreeSet<Route>); 2] {
    let open = traffic.routes.iter().filter_map(|(prefix, peer)| overlay.tunnel_route(*prefix, Some(*peer), tun));
    let accepted = open.chain(traffic.accepted.iter().copied().map(fallback_route));
    let mut remote = Vec::new();
    if overlay.clear.is_some() && !traffic.configured.is_empty() {
        remote = subtract_all(overlay.ranges(), &Vec::from_iter(overlay.local.iter().copied()));
    }
    let returning = remote.into_iter().filter_map(|prefix| overlay.tunnel_route(prefix, None, tun));
    [
        (ACCEPTED_TABLE, accepted.map(Route::canonical).collect()),
        (RETURN_TABLE, returning.map(Route::canonical).collect()),
    ]
}

/// The rules, from priority `first`. A family without routes gets none, because any rule slows its route lookups.
pub(in crate::datapath::kernel) fn rules(overlay: &Overlay, traffic: &SubnetTraffic, first: u32) -> BTreeSet<FlowRule> {
    let rule = |offset, source: IpNet, action| FlowRule::new(source, action, first + offset, ROUTE_PROTOCOL);
    let mut rules = BTreeSet::new();
    for anywhere in [IpNet::from(Ipv4Net::default()), Ipv6Net::default().into()] {
        if !traffic.accepted.iter().any(|range| anywhere.contains(range)) {
            continue;
        }
        let end = rule(PRIORITIES - 1, anywhere, FlowAction::Nop);
        let mut exempt = rule(0, anywhere, FlowAction::Goto(end.priority));
        exempt.local_only = true;
        let mut marked = exempt;
        (marked.with_mark, marked.without_mark) = (BYPASS_MARK, BYPASS_MASK & !BYPASS_MARK);
        exempt.ip_protocol = Some(UDP);
        let (mut tunnel, mut vxlan) = (exempt, exempt);
        tunnel.source_port = Some(traffic.ports.listen);
        vxlan.destination_port = overlay.clear.as_ref().map(|vxlan| vxlan.port);
        rules.extend([tunnel, marked, rule(1, anywhere, FlowAction::Lookup(ACCEPTED_TABLE)), end]);
        rules.extend(vxlan.destination_port.map(|_| vxlan));
    }
    let returning = traffic.configured.iter().filter(|_| overlay.clear.is_some());
    rules.extend(returning.map(|network| rule(1, *network, FlowAction::Lookup(RETURN_TABLE))));
    rules
}
