//! Addresses that are held twice, and addresses and resources that are not given back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Check, Violation};
use crate::faults::soak::history::{History, Role, Time, overlap};
use crate::faults::soak::plan::Plan;
use crate::faults::soak::workload::FLOATING;

/// Allowances for allocator caches, requests in progress, and paths that differ from the first ones.
const SPARE_KIBIBYTES: usize = 12 << 10;
const SPARE_DESCRIPTORS: usize = 6;
const SPARE_CONNECTIONS_PER_HOST: usize = 2;
/// The flow cache's programs and maps, and two hooks on each overlay device and uplink.
const EBPF_DESCRIPTORS: usize = 24;

/// What a host holds while only its permanent pods run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inventory {
    pub(crate) host: u16,
    pub(crate) is_released: bool,
    pub(crate) id: String,
    /// The node's overlay addresses.
    pub(crate) own: Vec<IpAddr>,
    pub(crate) leased: BTreeSet<IpAddr>,
    pub(crate) routed: BTreeSet<IpAddr>,
    pub(crate) pod_links: usize,
    /// The number of addresses that each peer owns.
    pub(crate) owners: BTreeMap<String, u64>,
    pub(crate) kibibytes: BTreeMap<&'static str, usize>,
    pub(crate) descriptors: BTreeMap<&'static str, usize>,
    /// These come and go with traffic, so they have a limit instead of a baseline.
    pub(crate) ebpf_descriptors: usize,
    pub(crate) cache_failure: Option<String>,
    pub(crate) cached_packets: u64,
    pub(crate) connections: usize,
    pub(crate) objects: BTreeMap<&'static str, usize>,
    /// Routes and rules as text. Their number follows the address blocks, so they are searched for deleted pods instead.
    pub(crate) listing: String,
}

pub(super) fn duplicates(plan: &Plan, history: &History) -> Vec<Violation> {
    let pairs = history.held.iter().flat_map(|&(address, later)| {
        history.held.range((address, 0)..(address, later)).filter_map(move |&(_, earlier)| {
            let [one, other] = [earlier, later].map(|id| &history.endpoints[id]);
            (overlap(&one.life, &other.life) && plan.share_mesh(one.host, other.host))
                .then(|| Check::Addresses.at(other.life.start, format!("{one} and {other} both hold {address}")))
        })
    });
    pairs.collect()
}

pub(in crate::faults::soak) fn check(
    plan: &Plan,
    history: &History,
    baseline: &[Inventory],
    all: &[Inventory],
    time: Time,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (before, after) in baseline.iter().zip(all) {
        let resources = [growth(before, after, all.len()), remnants(history, after, all), flow_cache(after)].concat();
        for (check, found) in
            [(Check::Addresses, addresses(plan, history, before, after, all)), (Check::Resources, resources)]
        {
            violations.extend(found.into_iter().map(|what| check.at(time, format!("h{} {what}", after.host))));
        }
    }
    // The streams are the positive control of the flow cache, unless the last policy forbids them.
    let has_streams = plan.streams && history.policies.last().is_none_or(|(_, admitted)| *admitted == Role::Web);
    if has_streams && all.iter().all(|host| host.cached_packets == 0) {
        violations.push(Check::Recovery.at(time, "no flow cache has forwarded a packet".to_owned()));
    }
    violations
}

fn addresses(plan: &Plan, history: &History, before: &Inventory, after: &Inventory, all: &[Inventory]) -> Vec<String> {
    let mut found = Vec::new();
    let pods = Vec::from_iter(history.live().filter(|(_, it)| it.role.is_pod() && it.host == Some(after.host)));
    let expected = BTreeSet::from_iter(pods.iter().flat_map(|(_, pod)| pod.addresses.clone()));
    let routed = &after.routed - &[FLOATING.into()].into();
    for (what, actual) in [("leases", &after.leased), ("routes", &routed)] {
        if *actual != expected && (what == "leases" || !plan.is_add_on(after.host)) {
            found.push(format!("{what} {actual:?}, but its pods have {expected:?}"));
        }
    }
    if after.pod_links != if plan.is_add_on(after.host) { 0 } else { pods.len() } {
        found.push(format!("has {} links for {} pods", after.pod_links, pods.len()));
    }
    for address in &after.own {
        let mesh = all.iter().filter(|it| plan.share_mesh(Some(it.host), Some(after.host)));
        if mesh.flat_map(|it| it.own.iter().chain(&it.leased)).filter(|it| *it == address).count() > 1 {
            found.push(format!("shares its overlay address {address}"));
        }
    }
    let ring = Vec::from_iter(all.iter().filter(|it| plan.ring_of(after.host).contains(&it.host)));
    let usable: u64 = ring.iter().filter_map(|member| after.owners.get(&member.id)).sum();
    let total: u64 = before.owners.values().sum();
    if usable < total {
        found.push(format!("sees {usable} of {total} addresses with running nodes: {:?}", after.owners));
    }
    if ring.first().is_some_and(|first| first.owners != after.owners) {
        found.push("disagrees with its ring on who owns the addresses".to_owned());
    }
    found
}

fn flow_cache(host: &Inventory) -> Vec<String> {
    let leaked = (host.ebpf_descriptors > EBPF_DESCRIPTORS + 2 * host.pod_links)
        .then(|| format!("has {} eBPF descriptors for {} pods", host.ebpf_descriptors, host.pod_links));
    host.cache_failure.iter().map(|reason| format!("has no flow cache: {reason}")).chain(leaked).collect()
}

fn growth(before: &Inventory, after: &Inventory, hosts: usize) -> Vec<String> {
    if before.is_released != after.is_released {
        // The baseline is that of another program.
        return Vec::new();
    }
    let connections = [before, after].map(|it| BTreeMap::from([("conntrack entries", it.connections)]));
    let measures = [
        ("KiB in ", &before.kibibytes, &after.kibibytes, SPARE_KIBIBYTES),
        ("descriptors in ", &before.descriptors, &after.descriptors, SPARE_DESCRIPTORS),
        ("", &connections[0], &connections[1], SPARE_CONNECTIONS_PER_HOST * hosts),
        ("", &before.objects, &after.objects, 0),
    ];
    let grown = measures.into_iter().flat_map(|(unit, before, after, spare)| {
        after.iter().filter_map(move |(what, now)| {
            let first = before.get(what).copied().unwrap_or_default();
            (*now > first + spare).then(|| format!("has {now} {unit}{what}, and began with {first}"))
        })
    });
    grown.collect()
}

fn remnants(history: &History, after: &Inventory, all: &[Inventory]) -> Vec<String> {
    // The lab, as the other CNI, routes an add-on pod's own address for as long as the pod exists.
    let is_in_use = |address: &IpAddr| {
        all.iter().any(|it| {
            it.leased.contains(address)
                || it.own.contains(address)
                || it.listing.contains(&format!("{address} dev ext"))
        })
    };
    let released =
        BTreeSet::from_iter(history.held.iter().map(|(it, _)| it).filter(|it| !is_in_use(it)).map(IpAddr::to_string));
    let lines = after.listing.lines().filter(|line| line.split([' ', ',', '\t']).any(|word| released.contains(word)));
    lines.map(|line| format!("still names a deleted pod: {}", line.trim())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_is_compared_with_its_baseline() {
        let scaled = |factor: usize| Inventory {
            kibibytes: [("meshd", 20_000 * factor)].into(),
            descriptors: [("meshd", 40 * factor)].into(),
            connections: 60 * factor,
            objects: [("links", factor)].into(),
            ..Inventory::default()
        };
        assert_eq!(growth(&scaled(2), &scaled(2), 3), [""; 0]);
        assert_eq!(growth(&scaled(1), &scaled(2), 3).len(), 4);
    }

    #[test]
    fn a_rule_may_name_an_address_only_while_it_is_leased() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let history = History { held: [(address, 0)].into(), ..History::default() };
        let host = Inventory {
            listing: "elements = { 10.32.0.2, 10.32.0.3 }\n10.32.0.20 dev x".into(),
            ..Inventory::default()
        };
        assert_eq!(remnants(&history, &host, &[]).len(), 1);
        assert_eq!(
            remnants(&history, &host, &[Inventory { leased: [address].into(), ..Inventory::default() }]),
            [""; 0]
        );
    }
}
