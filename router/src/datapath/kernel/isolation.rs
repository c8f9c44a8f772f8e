//! Rules of the table `inet meshwork` for isolated pools. No I/O.
//!
//! Both directions are filtered on the isolated pod's node, so the other node need not know the pool. The chain runs in
//! postrouting, between DNAT and SNAT, where it sees the real addresses of both ends, also of packets that IPVS forwards. It keeps
//! no state of its own. Packets to the pod's own host never reach this hook.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_sys::{Result, nft};

use super::desired::Overlay;
use super::guard::{OverlayDevices, TABLE_NAME};
use super::layout::ISOLATION;
use super::ruleset::Action::{Deny, DenyAs, Return, Statement};
use super::ruleset::{Chain, FAMILIES, Interface, Ruleset, TABLE, literal};

/// Counts dropped packets. It is also the drop reason in `status` and in metrics.
pub(super) const COUNTER: &str = "pool_isolation";

pub(crate) const DISPATCH: &str = ISOLATION.name;

/// Docker gives a container with published ports a second interface on this bridge.
const DOCKER_BRIDGE: Interface<'_> = Interface::Named("docker_gwbridge");

/// A pool's chains are named by these prefixes and its id.
pub(crate) const EGRESS: &str = "isolated_from_";
pub(crate) const INGRESS: &str = "isolated_to_";

/// The isolated pools with pods on this node, by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Isolation {
    pub(crate) pools: BTreeMap<u64, IsolatedPool>,
    /// Until all peers' members are known, those that a previous process installed are kept.
    pub(crate) is_complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IsolatedPool {
    /// Letters, digits and `-_.` only.
    pub(crate) name: String,
    /// The host ends of its local pods' links.
    pub(crate) links: BTreeSet<String>,
    /// Its local addresses whose links another plugin manages.
    pub(crate) unlinked: BTreeSet<IpAddr>,
    /// Disjoint prefixes that cover its pods on all nodes.
    pub(crate) members: Vec<IpNet>,
}

/// The ids of the pools whose objects a previous process left in the kernel.
pub(super) fn installed() -> Result<BTreeSet<u64>> {
    let listing = nft::list_table("inet", TABLE_NAME)?.unwrap_or_default();
    let chains = listing.lines().filter_map(|line| line.trim().strip_prefix("chain ")?.strip_prefix(INGRESS));
    Ok(chains.filter_map(|rest| u64::from_str_radix(rest.get(..16)?, 16).ok()).collect())
}

/// Without pools it adds nothing.
pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, isolation: &Isolation) {
    if isolation.pools.is_empty() {
        return;
    }
    rules.counter(COUNTER);
    rules.chain(ISOLATION);
    // Addresses on the bridge belong to no pool, so only its published ports may connect it with the mesh. DNAT in the other
    // direction is a Service or a host port, whose backend may be in any pool.
    for (ip, family) in FAMILIES {
        let into_mesh = format!("iifname {DOCKER_BRIDGE} {ip} daddr @overlay{family}");
        let unpublished = format!("oifname {DOCKER_BRIDGE} {ip} saddr @overlay{family} ct status & dnat == 0");
        for crossing in [into_mesh, unpublished] {
            rules.add(ISOLATION, format!("{crossing} ct direction original"), Deny(COUNTER));
        }
    }
    for (id, pool) in &isolation.pools {
        pool_objects(rules, overlay, *id, pool, isolation.is_complete);
    }
    for (interface, address, chain) in [("iifname", "saddr", EGRESS), ("oifname", "daddr", INGRESS)] {
        let mut dispatch = |selector: &str, keys: &dyn Fn(&IsolatedPool) -> Vec<String>| {
            let jumps = isolation
                .pools
                .iter()
                .flat_map(|(id, pool)| keys(pool).into_iter().map(move |key| format!("{key} : jump {chain}{id:016x}")));
            if let Some(jumps) = literal(jumps) {
                rules.add(ISOLATION, selector, Statement(&format!("vmap {jumps}")));
            }
        };
        dispatch(interface, &|pool| pool.links.iter().map(|link| format!("{link:?}")).collect());
        for (ip, _) in FAMILIES {
            dispatch(&format!("{ip} {address}"), &|pool| {
                ip.select(&pool.unlinked).iter().map(ToString::to_string).collect()
            });
        }
    }
}

fn pool_objects(rules: &mut Ruleset, overlay: &Overlay, id: u64, pool: &IsolatedPool, is_complete: bool) {
    let (egress, ingress) = (format!("{EGRESS}{id:016x}"), format!("{INGRESS}{id:016x}"));
    let (egress, ingress) = (Chain::regular(&egress), Chain::regular(&ingress));
    let drop = DenyAs(COUNTER, &format!("pool {}", pool.name));
    rules.chain(egress);
    rules.chain(ingress);
    for (ip, family) in FAMILIES {
        // New members go into a set of their own, because older versions of nft reject an element that overlaps a present one.
        let [kept, added] = [KEPT, ADDED].map(|kind| set_name(kind, family, id));
        for (set, flush) in [(&kept, is_complete), (&added, true)] {
            rules.set(set, &format!("type ipv{family}_addr; flags interval;"), flush);
        }
        rules.elements(if is_complete { &kept } else { &added }, ip.select(&pool.members));
        let sets = if is_complete { vec![&kept] } else { vec![&added, &kept] };
        for set in sets {
            rules.add(egress, format!("{ip} daddr @{set}"), Return);
            rules.add(ingress, format!("{ip} saddr @{set}"), Return);
        }
    }
    // The host's own packets, and ICMP errors, which path MTU discovery needs.
    rules.add(ingress, "meta iif 0", Return);
    rules.add(ingress, "meta l4proto { 1, 58 } ct state related", Return);
    for (ip, family) in FAMILIES {
        rules.add(egress, format!("{ip} daddr @overlay{family}"), drop);
        rules.add(ingress, format!("{ip} saddr @overlay{family}"), drop);
    }
    // Another node may have translated an ordinary pod's address to one of its host or subnet addresses.
    rules.add(ingress, "ct direction reply", Return);
    rules.add(ingress, format!("iifname {{ {} }}", OverlayDevices::of(overlay).outward), drop);
}

/// The members as of the last complete view, and those that a restarted daemon has learned since.
const KEPT: &str = "members";
const ADDED: &str = "new_members";

fn set_name(kind: &str, family: u8, id: u64) -> String {
    format!("{kind}{family}_{id:016x}")
}

/// Deletes the base chain if no pool needs it.
pub(super) fn unhook(isolation: &Isolation) -> Option<String> {
    isolation.pools.is_empty().then(|| format!("add chain {TABLE} {DISPATCH}\ndelete chain {TABLE} {DISPATCH}\n"))
}

/// Deletes the objects of pools that are no longer wanted. It needs a transaction of its own after [`add_rules`] and [`unhook`], because older kernels
/// count a chain as used until the verdict map that named it is destroyed.
pub(super) fn removal(installed: &BTreeSet<u64>, isolation: &Isolation) -> String {
    let mut rules = Ruleset::default();
    for id in installed.iter().filter(|id| !isolation.pools.contains_key(id)) {
        for chain in [EGRESS, INGRESS] {
            rules.delete("chain", &format!("{chain}{id:016x}"), "");
        }
        for (kind, family) in [(KEPT, 4), (KEPT, 6), (ADDED, 4), (ADDED, 6)] {
            rules.delete("set", &set_name(kind, family, *id), &format!("{{ type ipv{family}_addr; flags interval; }}"));
        }
    }
    if isolation.pools.is_empty() && !installed.is_empty() {
        rules.delete("counter", COUNTER, "");
    }
    rules.commands()
}
