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
use super::guard::{FAMILIES, OverlayDevices, TABLE, TABLE_NAME, element, line, rule};

/// Counts dropped packets. It is also the drop reason in `status` and in metrics.
pub(super) const COUNTER: &str = "pool_isolation";

pub(crate) const DISPATCH: &str = "isolation";

/// Docker gives a container with published ports a second interface on this bridge.
const DOCKER_BRIDGE: &str = "docker_gwbridge";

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

/// Continues the guard script in the same transaction. Without pools it adds nothing.
pub(super) fn append(script: &mut String, overlay: &Overlay, isolation: &Isolation) {
    if isolation.pools.is_empty() {
        return;
    }
    line(script, &format!("add counter {TABLE} {COUNTER}"));
    line(script, &format!("add chain {TABLE} {DISPATCH} {{ type filter hook postrouting priority 80; }}"));
    line(script, &format!("flush chain {TABLE} {DISPATCH}"));
    // Addresses on the bridge belong to no pool, so only its published ports may connect it with the mesh. DNAT in the other
    // direction is a Service or a host port, whose backend may be in any pool.
    for (ip, family, _) in FAMILIES {
        let into_mesh = format!("iifname {DOCKER_BRIDGE:?} {ip} daddr @overlay{family}");
        let unpublished = format!("oifname {DOCKER_BRIDGE:?} {ip} saddr @overlay{family} ct status & dnat == 0");
        for crossing in [into_mesh, unpublished] {
            rule(script, DISPATCH, &format!("{crossing} ct direction original counter name {COUNTER} drop"));
        }
    }
    for (id, pool) in &isolation.pools {
        pool_objects(script, overlay, *id, pool, isolation.is_complete);
    }
    for (interface, address, chain) in [("iifname", "saddr", EGRESS), ("oifname", "daddr", INGRESS)] {
        let mut dispatch = |selector: &str, keys: &dyn Fn(&IsolatedPool) -> Vec<String>| {
            let jumps = isolation
                .pools
                .iter()
                .flat_map(|(id, pool)| keys(pool).into_iter().map(move |key| format!("{key} : jump {chain}{id:016x}")));
            let jumps: Vec<String> = jumps.collect();
            if !jumps.is_empty() {
                rule(script, DISPATCH, &format!("{selector} vmap {{ {} }}", jumps.join(", ")));
            }
        };
        dispatch(interface, &|pool| pool.links.iter().map(|link| format!("{link:?}")).collect());
        for (ip, _, of_family) in FAMILIES {
            dispatch(&format!("{ip} {address}"), &|pool| {
                pool.unlinked.iter().filter(|address| of_family(address)).map(ToString::to_string).collect()
            });
        }
    }
}

fn pool_objects(script: &mut String, overlay: &Overlay, id: u64, pool: &IsolatedPool, is_complete: bool) {
    let (egress, ingress) = (format!("{EGRESS}{id:016x}"), format!("{INGRESS}{id:016x}"));
    let drop = format!("counter name {COUNTER} drop comment \"pool {}\"", pool.name);
    for chain in [&egress, &ingress] {
        line(script, &format!("add chain {TABLE} {chain}\nflush chain {TABLE} {chain}"));
    }
    for (ip, family, of_family) in FAMILIES {
        // New members go into a set of their own, because older versions of nft reject an element that overlaps a present one.
        let [kept, added] = [KEPT, ADDED].map(|kind| set_name(kind, family, id));
        for set in [&kept, &added] {
            line(script, &format!("add set {TABLE} {set} {{ type ipv{family}_addr; flags interval; }}"));
        }
        line(script, &format!("flush set {TABLE} {added}"));
        let members = pool.members.iter().filter(|prefix| of_family(&prefix.addr())).map(ToString::to_string);
        let sets = if is_complete { vec![&kept] } else { vec![&added, &kept] };
        if is_complete {
            line(script, &format!("flush set {TABLE} {kept}"));
        }
        element(script, if is_complete { &kept } else { &added }, &members.collect::<Vec<_>>());
        for set in sets {
            rule(script, &egress, &format!("{ip} daddr @{set} return"));
            rule(script, &ingress, &format!("{ip} saddr @{set} return"));
        }
    }
    // The host's own packets, and ICMP errors, which path MTU discovery needs.
    rule(script, &ingress, "meta iif 0 return");
    rule(script, &ingress, "meta l4proto { 1, 58 } ct state related return");
    for (ip, family, _) in FAMILIES {
        rule(script, &egress, &format!("{ip} daddr @overlay{family} {drop}"));
        rule(script, &ingress, &format!("{ip} saddr @overlay{family} {drop}"));
    }
    // Another node may have translated an ordinary pod's address to one of its host or subnet addresses.
    rule(script, &ingress, "ct direction reply return");
    rule(script, &ingress, &format!("iifname {{ {} }} {drop}", OverlayDevices::new(overlay.clear.is_some()).outward));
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

/// Deletes the objects of pools that are no longer wanted. It needs a transaction of its own after [`append`] and [`unhook`], because older kernels
/// count a chain as used until the verdict map that named it is destroyed. Each object is added first, so that its absence is no error.
pub(super) fn removal(installed: &BTreeSet<u64>, isolation: &Isolation) -> String {
    let mut script = String::new();
    let mut delete = |kind: &str, name: &str, body: &str| {
        line(&mut script, &format!("add {kind} {TABLE} {name} {body}\ndelete {kind} {TABLE} {name}"));
    };
    for id in installed.iter().filter(|id| !isolation.pools.contains_key(id)) {
        for chain in [EGRESS, INGRESS] {
            delete("chain", &format!("{chain}{id:016x}"), "");
        }
        for (kind, family) in [(KEPT, 4), (KEPT, 6), (ADDED, 4), (ADDED, 6)] {
            delete("set", &set_name(kind, family, *id), &format!("{{ type ipv{family}_addr; flags interval; }}"));
        }
    }
    if isolation.pools.is_empty() && !installed.is_empty() {
        delete("counter", COUNTER, "");
    }
    script
}
