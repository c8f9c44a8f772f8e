//! Installs the policy routing rules of [`super::node_traffic`], [`super::subnet_traffic`] and [`super::native`], which share
//! a protocol number and a range of priorities.

use std::collections::BTreeSet;

use meshwork_sys::Result;
use meshwork_sys::netlink::{FlowRule, LOCAL_TABLE, Netlink};

use super::ROUTE_PROTOCOL;
use super::desired::Overlay;
use super::native::{self, NativeTraffic};
use super::node_traffic::{self, NodeTraffic};
use super::reconcile::Reconciled;
use super::subnet_traffic::{self, SubnetTraffic};
use super::underlay::has_ipv6;

/// The desired state of one feature.
struct Staged<T> {
    desired: Option<T>,
    /// Waits for its overlay, so that a resync in between does not report it as a repair.
    next: Option<T>,
}

impl<T> Staged<T> {
    const OFF: Self = Self { desired: None, next: None };

    fn commit(&mut self) {
        self.desired = self.next.take().or(self.desired.take());
    }
}

/// The kernel worker's state for the features that use policy routing.
pub(super) struct PolicyRouting {
    nodes: Staged<NodeTraffic>,
    subnets: Staged<SubnetTraffic>,
    native: Staged<NativeTraffic>,
    /// Whether a previous process's objects have been deleted, for the features that are now off.
    is_purged: bool,
}

impl PolicyRouting {
    pub(super) fn new() -> Self {
        Self { nodes: Staged::OFF, subnets: Staged::OFF, native: Staged::OFF, is_purged: false }
    }

    pub(super) fn stage_nodes(&mut self, traffic: NodeTraffic) {
        self.nodes.next = Some(traffic);
    }

    pub(super) fn stage_subnets(&mut self, traffic: SubnetTraffic) {
        self.subnets.next = Some(traffic);
    }

    pub(super) fn stage_native(&mut self, traffic: NativeTraffic) {
        self.native.next = Some(traffic);
    }

    pub(super) fn withdraws_native_route(&self) -> bool {
        self.native().zip(self.native.next.as_ref()).is_some_and(|(now, next)| !now.paths.is_subset(&next.paths))
    }

    pub(super) fn native(&self) -> Option<&NativeTraffic> {
        self.native.desired.as_ref()
    }

    pub(super) fn commit(&mut self) {
        self.native.commit();
        // The last state after native routing has been turned off.
        if self.native.desired.take_if(|traffic| traffic.log_group.is_none() && !traffic.has_peers()).is_some() {
            self.is_purged = false;
        }
        self.nodes.commit();
        self.subnets.commit();
    }

    pub(super) fn nodes(&self) -> Option<&NodeTraffic> {
        self.nodes.desired.as_ref()
    }

    pub(super) fn subnets(&self) -> Option<&SubnetTraffic> {
        self.subnets.desired.as_ref()
    }

    /// Prepares the previous process's rules for this one's firewall.
    pub(super) fn adopt(&self, netlink: &mut Netlink) -> Result<()> {
        if self.is_purged { Ok(()) } else { node_traffic::routing::widen_inherited_rules(netlink) }
    }

    /// Installs the routes and then the rules, and adds the outcome to `pass`.
    pub(super) fn reconcile(&mut self, netlink: &mut Netlink, overlay: &Overlay, pass: &mut Reconciled) -> Result<()> {
        match self.nodes() {
            Some(traffic) => node_traffic::routing::reconcile(netlink, overlay, traffic, pass)?,
            None if !self.is_purged => node_traffic::routing::purge(netlink)?,
            None if self.subnets().is_none() && self.native().is_none() => return Ok(()),
            None => {}
        }
        match self.subnets() {
            Some(traffic) => subnet_traffic::routing::reconcile(netlink, overlay, traffic, pass)?,
            None if !self.is_purged => subnet_traffic::routing::purge(netlink)?,
            None => {}
        }
        let sources = match self.native() {
            Some(traffic) => native::routing::reconcile(netlink, overlay, traffic, pass)?,
            None if !self.is_purged => native::routing::purge(netlink).map(|()| Vec::new())?,
            None => Vec::new(),
        };
        // Host addresses come first, because they are more specific than any subnet.
        let for_nodes = node_traffic::routing::PRIORITIES;
        let before_native = for_nodes + self.subnets().map_or(0, |_| subnet_traffic::routing::PRIORITIES);
        let first = first_priority(netlink, before_native + self.native().map_or(0, |_| native::routing::PRIORITIES))?;
        let native = native::routing::rules(overlay, &sources, first + before_native);
        let nodes = self.nodes().map(|traffic| node_traffic::routing::rules(overlay, traffic, first));
        let subnets = self.subnets().map(|traffic| subnet_traffic::routing::rules(overlay, traffic, first + for_nodes));
        let has_ipv6 = has_ipv6();
        let wanted = nodes
            .into_iter()
            .chain(subnets)
            .flatten()
            .chain(native)
            .filter(|rule| has_ipv6 || rule.source.addr().is_ipv4());
        if replace_rules(netlink, &wanted.collect())? {
            pass.changed.note("routing rules for", "node addresses, subnets or native routing");
        }
        self.is_purged = true;
        Ok(())
    }
}

/// Deletes the rules and their tables. Returns whether there were any rules.
pub(super) fn purge(netlink: &mut Netlink) -> Result<bool> {
    let had_rules = replace_rules(netlink, &BTreeSet::new())?;
    node_traffic::routing::purge(netlink)?;
    subnet_traffic::routing::purge(netlink)?;
    native::routing::purge(netlink)?;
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
