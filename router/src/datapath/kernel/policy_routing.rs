//! Installs the policy routing rules of [`super::node_traffic`], [`super::subnet_traffic`] and [`super::native`], which share
//! a protocol number and a range of priorities.

use std::collections::BTreeSet;

use meshwork_sys::Result;
use meshwork_sys::netlink::{FlowRule, LOCAL_TABLE, Netlink};

use super::desired::{Features, Overlay};
use super::layout::{ACCEPTED_TABLE, ENCRYPTION_TABLE, NATIVE_TABLES, REPLY_TABLE, RETURN_TABLE};
use super::reconcile::Reconciled;
use super::underlay::has_ipv6;
use super::{ROUTE_PROTOCOL, native, node_traffic, route_table, subnet_traffic};

/// The tables of host addresses, subnet routes and native routing.
const TABLES: [&[u32]; 3] = [&[REPLY_TABLE, ENCRYPTION_TABLE], &[ACCEPTED_TABLE, RETURN_TABLE], &NATIVE_TABLES];

/// The kernel worker's state for the features that use policy routing.
pub(super) struct PolicyRouting {
    /// The tables that may have routes or rules. At first that is all of them, because of the previous process.
    in_use: BTreeSet<u32>,
    has_inherited_rules: bool,
}

impl PolicyRouting {
    pub(super) fn new() -> Self {
        Self { in_use: BTreeSet::from_iter(TABLES.concat()), has_inherited_rules: true }
    }

    /// Prepares the previous process's rules for this one's firewall.
    pub(super) fn adopt(&self, netlink: &mut Netlink) -> Result<()> {
        if self.has_inherited_rules { node_traffic::routing::widen_inherited_rules(netlink) } else { Ok(()) }
    }

    /// Installs the routes and then the rules, and adds the outcome to `pass`.
    pub(super) fn reconcile(
        &mut self,
        netlink: &mut Netlink,
        overlay: &Overlay,
        features: &Features,
        pass: &mut Reconciled,
    ) -> Result<()> {
        let (nodes, subnets, native) = (features.nodes.as_ref(), features.subnets.as_ref(), features.native.as_ref());
        let tables = TABLES.into_iter().zip([nodes.is_some(), subnets.is_some(), native.is_some()]);
        let needed: BTreeSet<u32> = tables.filter(|(_, is_on)| *is_on).flat_map(|(own, _)| own).copied().collect();
        self.in_use.extend(&needed);
        if self.in_use.is_empty() {
            return Ok(());
        }
        nodes.map_or(Ok(()), |it| node_traffic::routing::reconcile(netlink, overlay, it, pass))?;
        subnets.map_or(Ok(()), |it| subnet_traffic::routing::reconcile(netlink, overlay, it, pass))?;
        let sources = native.map_or(Ok(Vec::new()), |it| native::routing::reconcile(netlink, overlay, it, pass))?;
        self.in_use.difference(&needed).try_for_each(|table| route_table::purge(netlink, *table))?;
        // Host addresses come first, because they are more specific than any subnet.
        let for_nodes = node_traffic::routing::PRIORITIES;
        let before_native = for_nodes + subnets.map_or(0, |_| subnet_traffic::routing::PRIORITIES);
        let first = first_priority(netlink, before_native + native.map_or(0, |_| native::routing::PRIORITIES))?;
        let native = native::routing::rules(overlay, &sources, first + before_native);
        let nodes = nodes.map(|traffic| node_traffic::routing::rules(overlay, traffic, first));
        let subnets = subnets.map(|traffic| subnet_traffic::routing::rules(overlay, traffic, first + for_nodes));
        let has_ipv6 = has_ipv6();
        let wanted = nodes.into_iter().chain(subnets).flatten().chain(native);
        let wanted = wanted.filter(|rule| has_ipv6 || rule.source.addr().is_ipv4());
        if replace_rules(netlink, &wanted.collect())? {
            pass.changed.note("routing rules for", "node addresses, subnets or native routing");
        }
        (self.in_use, self.has_inherited_rules) = (needed, false);
        Ok(())
    }
}

/// Deletes the rules and their tables. Returns whether there were any rules.
pub(super) fn purge(netlink: &mut Netlink) -> Result<bool> {
    let had_rules = replace_rules(netlink, &BTreeSet::new())?;
    TABLES.concat().into_iter().try_for_each(|table| route_table::purge(netlink, table))?;
    Ok(had_rules)
}

/// The order of [`FlowRule`] ensures that a lookup never exists without its exemptions.
fn replace_rules(netlink: &mut Netlink, wanted: &BTreeSet<FlowRule>) -> Result<bool> {
    let present = BTreeSet::from_iter(netlink.flow_rules(ROUTE_PROTOCOL)?);
    wanted.difference(&present).try_for_each(|rule| netlink.add_flow_rule(rule))?;
    present.iter().rev().filter(|rule| !wanted.contains(rule)).try_for_each(|rule| netlink.delete_flow_rule(rule))?;
    Ok(present != *wanted)
}

/// The first of `count` priorities directly ahead of the main table and of the rules of VPN clients and cloud agents.
fn first_priority(netlink: &mut Netlink, count: u32) -> Result<u32> {
    let foreign = netlink.rules()?.into_iter().filter(|rule| rule.protocol != ROUTE_PROTOCOL);
    let first = foreign.filter(|rule| rule.table != Some(LOCAL_TABLE)).map(|rule| rule.priority).min();
    Ok(first.unwrap_or_default().saturating_sub(count).max(1))
}
