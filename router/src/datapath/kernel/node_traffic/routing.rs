//! The routing tables and rules that lead host addresses into the overlay.
//!
//! ```text
//! N    from POD_RANGE fwmark 0/0x28 lookup 6783
//! N+1  dport EXEMPT goto N+3;  iif lo sport EXEMPT goto N+3      (node encryption)
//! N+2  from POD_RANGE lookup 6784;  iif lo lookup 6784           (node encryption)
//! N+3  nop                                                       (node encryption)
//! ```

use std::collections::BTreeSet;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_sys::Result;
use meshwork_sys::netlink::{FlowAction, FlowRule, Netlink, Route};

use super::{NodeTraffic, VRRP};
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::layout::{ENCRYPTION_TABLE, FORMER_UNDERLAY_MARK, REPLY_TABLE, UNDERLAY_MASK};
use crate::datapath::kernel::reconcile::Reconciled;
use crate::datapath::kernel::route_table::RouteTable;
use crate::datapath::kernel::{ROUTE_PROTOCOL, TUN_NAME, sysctls};

/// The number of consecutive rule priorities in use.
pub(in crate::datapath::kernel) const PRIORITIES: u32 = 4;

/// Installs the routes for `traffic`, and adds the outcome to `pass`.
pub(in crate::datapath::kernel) fn reconcile(
    netlink: &mut Netlink,
    overlay: &Overlay,
    traffic: &NodeTraffic,
    pass: &mut Reconciled,
) -> Result<()> {
    let Some(tun) = netlink.link(TUN_NAME)? else { return Ok(()) };
    sysctls::loosen_underlay_filters()?;
    let devices = pass.clear;
    let route = |peer, address| overlay.host_route(peer, address, tun.index, devices);
    let replies: BTreeSet<_> = traffic.peer_addresses().map(|(peer, address)| route(peer, address)).collect();
    let encrypted = traffic.encrypted().map(|(peer, to, source)| Route { source: Some(source), ..route(peer, to) });
    for (number, wanted) in [(REPLY_TABLE, replies), (ENCRYPTION_TABLE, encrypted.collect())] {
        let mut table = RouteTable::read(netlink, number, "route to node", pass)?;
        let destinations: BTreeSet<_> = table.install_all(wanted).iter().map(|route| route.destination).collect();
        table.delete_if(|route| traffic.is_complete && !destinations.contains(&route.destination))?;
    }
    Ok(())
}

/// Makes the rules of an earlier release test the current mark too, which must precede the firewall's change to it.
pub(in crate::datapath::kernel) fn widen_inherited_rules(netlink: &mut Netlink) -> Result<()> {
    for former in netlink.flow_rules(ROUTE_PROTOCOL)?.iter().filter(|rule| rule.without_mark == FORMER_UNDERLAY_MARK) {
        let mut widened = *former;
        widened.without_mark = UNDERLAY_MASK;
        netlink.add_flow_rule(&widened)?;
        netlink.delete_flow_rule(former)?;
    }
    Ok(())
}

/// The rules, from priority `first`.
pub(in crate::datapath::kernel) fn rules(overlay: &Overlay, traffic: &NodeTraffic, first: u32) -> BTreeSet<FlowRule> {
    let rule = |offset, source: IpNet, action| FlowRule::new(source, action, first + offset, ROUTE_PROTOCOL);
    let mut rules = BTreeSet::new();
    for (pods, anywhere) in
        [(overlay.range4.into(), Ipv4Net::default().into()), (overlay.range6.into(), Ipv6Net::default().into())]
    {
        let mut replies = rule(0, pods, FlowAction::Lookup(REPLY_TABLE));
        replies.without_mark = UNDERLAY_MASK;
        rules.insert(replies);
        let Some(ports) = &traffic.exempt_ports else { continue };
        let end = rule(PRIORITIES - 1, anywhere, FlowAction::Nop);
        let mut exempt = rule(1, anywhere, FlowAction::Goto(end.priority));
        exempt.ip_protocol = Some(VRRP);
        rules.insert(exempt);
        for port in ports {
            let mut to_port = exempt;
            to_port.ip_protocol = Some(port.protocol);
            let mut from_port = to_port;
            to_port.destination_port = Some(port.number);
            (from_port.local_only, from_port.source_port) = (true, Some(port.number));
            rules.extend([to_port, from_port]);
        }
        let mut from_host = rule(2, anywhere, FlowAction::Lookup(ENCRYPTION_TABLE));
        from_host.local_only = true;
        rules.extend([from_host, rule(2, pods, from_host.action), end]);
    }
    rules
}
