//! The packet filtering state of the kernel thread: which guard rules are installed, and what depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use meshwork_sys::Result;
use meshwork_sys::netlink::{Changes, Netlink};
use meshwork_sys::nft::{ForeignChange, OwnedTable};

use super::desired::{Features, Overlay};
use super::host_firewall::HostFirewall;
use super::isolation::{self, Isolation};
use super::perimeter::{COUNTERS, DroppedTransit, Perimeter};
use super::policy_interlock::PolicyInterlock;
use super::unreachable::{self, UnansweredTraffic};
use super::{add_on, announced, guard, migration, native, node_traffic, proxy_source, subnet_traffic, sysctls};

/// The latest reading of the firewall's counters.
#[derive(Default)]
pub(super) struct Counters {
    /// Packets dropped by the [`Perimeter`], by reason.
    pub(super) drops: BTreeMap<&'static str, u64>,
    pub(super) unanswered: UnansweredTraffic,
    pub(super) transit: DroppedTransit,
}

pub(super) struct Filters {
    /// The guard script in force; empty if unknown.
    installed: String,
    /// Also writes the table of exported services, which the same watch covers.
    pub(super) table: OwnedTable,
    perimeter: Perimeter,
    /// The isolated pools that have objects in the kernel.
    installed_pools: BTreeSet<u64>,
    interlock: PolicyInterlock,
    host_firewall: HostFirewall,
    counters: Arc<Mutex<Counters>>,
}

impl Filters {
    pub(super) fn start(perimeter: Perimeter, manage_host_firewall: bool, netlink: &Netlink) -> Result<Self> {
        Ok(Self {
            installed: String::new(),
            table: OwnedTable::default(),
            perimeter,
            installed_pools: isolation::installed()?,
            interlock: PolicyInterlock::default(),
            host_firewall: HostFirewall::start(manage_host_firewall, netlink)?,
            counters: Arc::default(),
        })
    }

    pub(super) fn counters(&self) -> Arc<Mutex<Counters>> {
        Arc::clone(&self.counters)
    }

    pub(super) fn record_counters(&self, counters: &BTreeMap<String, u64>) {
        let read =
            COUNTERS.into_iter().chain([isolation::COUNTER]).filter_map(|name| Some((name, *counters.get(name)?)));
        let Counters { drops, unanswered, transit } =
            &mut *self.counters.lock().unwrap_or_else(PoisonError::into_inner);
        unanswered.record(Instant::now(), counters);
        if self.perimeter.restrict_transit {
            transit.record(Instant::now(), counters);
        }
        // The kernel has this counter only while the node has isolated pods.
        drops.entry(isolation::COUNTER).or_default();
        drops.extend(read);
    }

    /// Returns whether the setting changed.
    pub(super) fn protect_policy(&mut self, wanted: bool) -> bool {
        self.interlock.set_wanted(wanted)
    }

    /// Returns whether another program may have changed our tables.
    pub(super) fn observe(&mut self, changes: &Changes) -> bool {
        if !changes.settings.is_empty() {
            self.perimeter.observe_forwarding();
        }
        let touched = self.table.observe(changes) != ForeignChange::None;
        if touched {
            self.invalidate();
        }
        touched
    }

    /// Makes the next [`Self::reconcile`] install everything again.
    pub(super) fn invalidate(&mut self) {
        self.installed.clear();
        self.interlock.invalidate();
    }

    /// Returns whether the guard rules were written.
    pub(super) fn reconcile(&mut self, overlay: &Overlay, features: &Features) -> Result<bool> {
        let script = compose(overlay, features, &self.perimeter);
        // Another CNI may rely on the strict filter against spoofing, and add-on mode has no asymmetric paths.
        if features.add_on.is_none() {
            sysctls::loosen_reverse_path_filter()?;
        }
        if !self.perimeter.migrating_from.is_empty() {
            // Our pods' packets arrive on the other network's devices, and their replies leave through ours.
            sysctls::loosen_underlay_filters()?;
        }
        let outdated = script != self.installed;
        if outdated {
            self.table.apply(&script)?;
            self.installed_pools.extend(features.isolation.pools.keys());
            self.installed = script;
        }
        self.remove_unused_pools(&features.isolation);
        // After the guard, which filters what the host firewall is about to let through.
        self.host_firewall.update(overlay, features, self.perimeter.has_service_proxy);
        // Where the underlay routes pod addresses, the source checks must hold during a flush, like isolation.
        let is_routed = self.perimeter.announced.is_some() || features.native.is_some();
        self.interlock.set_isolating(is_routed || !features.isolation.pools.is_empty());
        self.interlock.reconcile(!overlay.pods.is_empty(), |script| self.table.apply(script))?;
        Ok(outdated)
    }

    /// These objects concern only pods that are gone, so a failure only postpones their removal to the next pass.
    fn remove_unused_pools(&mut self, isolation: &Isolation) {
        let script = isolation::removal(&self.installed_pools, isolation);
        if script.is_empty() {
            return;
        }
        let unhooked = isolation::unhook(isolation).map_or(Ok(()), |unhook| self.table.apply(&unhook));
        match unhooked.and_then(|()| self.table.apply(&script)) {
            Ok(()) => self.installed_pools = isolation.pools.keys().copied().collect(),
            Err(error) => tracing::debug!(%error, "failed to delete the rules of an unused pool; retrying"),
        }
    }
}

/// The script for the table `inet meshwork`.
pub(super) fn compose(overlay: &Overlay, features: &Features, perimeter: &Perimeter) -> String {
    let (mut rules, has_nodes) = (guard::ruleset(overlay), features.nodes.is_some());
    node_traffic::firewall::add_rules(&mut rules, overlay, features.nodes.as_deref());
    perimeter.add_rules(&mut rules, overlay);
    if let Some(access) = &perimeter.announced {
        announced::add_rules(&mut rules, overlay, access);
    }
    subnet_traffic::firewall::add_rules(&mut rules, overlay, features);
    isolation::add_rules(&mut rules, overlay, &features.isolation);
    unreachable::add_rules(&mut rules, overlay, features);
    migration::add_rules(&mut rules, overlay, &perimeter.migrating_from, has_nodes);
    add_on::add_rules(&mut rules, overlay, features.add_on.as_deref());
    proxy_source::add_rules(&mut rules, overlay, perimeter.has_service_proxy);
    let has_dnat = has_nodes || features.subnets.is_some();
    native::firewall::add_rules(&mut rules, overlay, features.native.as_deref(), has_dnat);
    rules.script()
}
