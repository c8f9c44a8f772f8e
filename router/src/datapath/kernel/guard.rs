//! Generates the nftables table `inet meshwork`: the fail-closed guard, anti-spoofing for pods, and NAT at the edge of
//! the overlay. No I/O.
//!
//! `guard` runs last in `postrouting` and lets overlay destinations leave only through the TUN or a pod link. `sources`
//! applies the same check to overlay sources in `prerouting`. `hide` protects the node's overlay addresses unless the
//! host is exposed. If unencrypted traffic is allowed, the VXLAN devices count as overlay devices, and their outer
//! packets pass only between allowed address pairs. Reapplying the script replaces rules and elements in one
//! transaction and preserves sets and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use meshwork_api::health::PROBE_LINK;
use meshwork_api::link::Mac;

use super::desired::Overlay;
use super::probe::ProbeAddresses;
use super::vxlan::{VXLAN_NAME, VXLAN6_NAME, VxlanConfig};
use super::{POD_LINK_PREFIX, TUN_NAME, mac_of};

/// Name of the table.
pub const TABLE_NAME: &str = "meshwork";

/// Family and name of the table.
pub(super) const TABLE: &str = "inet meshwork";

/// Counts overlay packets that arrived, or were about to leave, unencrypted.
pub const CLEAR_BLOCKED: &str = "clear_blocked";

/// Counts VXLAN packets with disallowed outer or inner addresses.
pub const CLEAR_REFUSED: &str = "clear_refused";

/// Counts pod packets with a spoofed source.
pub const WRONG_SOURCE: &str = "pod_wrong_source";

/// Counts packets to the node's overlay addresses that were rejected because the host is hidden.
pub const HIDDEN: &str = "hidden";

/// Chains and their hooks, if any. Every packet traverses `sources` and `guard`, so they branch early by interface.
/// `clear` exempts outer VXLAN packets from connection tracking.
const CHAINS: [(&str, &str); 11] = [
    (POD_SOURCES, ""),
    (VXLAN_INNER, ""),
    (VXLAN_OUTER, ""),
    ("sources", "type filter hook prerouting priority -310"),
    ("clear", "type filter hook output priority -310"),
    (DNS_CHAIN, "type filter hook output priority -310"),
    ("hide", "type filter hook input priority 0"),
    ("probe", "type nat hook postrouting priority 90"),
    (KEEP_SOURCE, "type nat hook postrouting priority 95"),
    ("translate", "type nat hook postrouting priority 100"),
    ("guard", "type filter hook postrouting priority 300"),
];

/// DNS queries from the host, and all responses.
const DNS_CHAIN: &str = "names";
/// Runs ahead of the source NAT of other software.
pub(super) const KEEP_SOURCE: &str = "keep_source";
/// Packets from pods.
const POD_SOURCES: &str = "pod_sources";
/// Decapsulated VXLAN packets.
pub(super) const VXLAN_INNER: &str = "clear_inside";
/// Outer VXLAN packets in both directions.
const VXLAN_OUTER: &str = "clear_outside";

/// Sets with their types.
const SETS: [(&str, &str); 16] = [
    ("overlay4", "type ipv4_addr; flags interval;"),
    ("overlay6", "type ipv6_addr; flags interval;"),
    ("local4", "type ipv4_addr; flags interval; auto-merge;"),
    ("local6", "type ipv6_addr; flags interval; auto-merge;"),
    ("pods4", "type ifname . ipv4_addr;"),
    ("pods6", "type ifname . ipv6_addr;"),
    ("dns4", "type ipv4_addr . inet_service;"),
    ("dns6", "type ipv6_addr . inet_service;"),
    (LOOPBACK4, "type ipv4_addr;"),
    (LOOPBACK6, "type ipv6_addr;"),
    ("unlinked4", "type ipv4_addr;"),
    ("unlinked6", "type ipv6_addr;"),
    ("unmasqueraded4", "type ipv4_addr;"),
    ("unmasqueraded6", "type ipv6_addr;"),
    (VXLAN_PEERS4, "type ipv4_addr . ipv4_addr;"),
    (VXLAN_PEERS6, "type ipv6_addr . ipv6_addr;"),
];

/// Records the DNS addresses assigned to `lo`, for the next process and for `--purge`. No rule uses these sets.
const LOOPBACK4: &str = "loopback4";
const LOOPBACK6: &str = "loopback6";

/// Source and destination pairs that may exchange unencrypted traffic.
const VXLAN_PEERS4: &str = "clear4";
const VXLAN_PEERS6: &str = "clear6";

/// Declares the table's objects. `add` is idempotent, so counters keep their values.
fn declare(script: &mut String) {
    line(script, &format!("add table {TABLE}"));
    for counter in [CLEAR_BLOCKED, CLEAR_REFUSED, WRONG_SOURCE, HIDDEN] {
        line(script, &format!("add counter {TABLE} {counter}"));
    }
    for (set, kind) in SETS {
        line(script, &format!("add set {TABLE} {set} {{ {kind} }}"));
        line(script, &format!("flush set {TABLE} {set}"));
    }
    for (chain, hook) in CHAINS {
        let hook = if hook.is_empty() { String::new() } else { format!(" {{ {hook}; }}") };
        line(script, &format!("add chain {TABLE} {chain}{hook}"));
        line(script, &format!("flush chain {TABLE} {chain}"));
    }
}

/// The nft script that installs or updates the table.
#[must_use]
pub fn script(overlay: &Overlay) -> String {
    let mut script = String::new();
    let clear = overlay.clear.as_ref();
    declare(&mut script);
    let (v4, v6): (Vec<_>, Vec<_>) = overlay.ranges().partition(|range| range.addr().is_ipv4());
    for (set, ranges) in [("overlay4", v4), ("overlay6", v6)] {
        element(&mut script, set, &ranges.iter().map(ToString::to_string).collect::<Vec<_>>());
    }
    let local = |is_v4: bool| {
        let of_family = overlay.local.iter().filter(move |prefix| prefix.addr().is_ipv4() == is_v4);
        of_family.map(ToString::to_string).collect::<Vec<_>>()
    };
    element(&mut script, "local4", &local(true));
    element(&mut script, "local6", &local(false));
    element(&mut script, "pods4", &pod_elements(&overlay.pods, IpAddr::is_ipv4));
    element(&mut script, "pods6", &pod_elements(&overlay.pods, IpAddr::is_ipv6));
    for (set, addresses) in [("unlinked", &overlay.unlinked), ("unmasqueraded", &overlay.unmasqueraded)] {
        element(&mut script, &format!("{set}4"), &addresses_of(addresses, IpAddr::is_ipv4));
        element(&mut script, &format!("{set}6"), &addresses_of(addresses, IpAddr::is_ipv6));
    }
    let devices = OverlayDevices::new(clear.is_some());
    pod_sources(&mut script, clear);
    if let Some(clear) = clear {
        vxlan(&mut script, clear);
        vxlan_single_sources(&mut script, overlay);
    }
    element(&mut script, LOOPBACK4, &addresses_of(&overlay.dns_only, IpAddr::is_ipv4));
    element(&mut script, LOOPBACK6, &addresses_of(&overlay.dns_only, IpAddr::is_ipv6));
    probe(&mut script, overlay);
    untrack_dns(&mut script, overlay);
    sources(&mut script, overlay, &devices);
    hide(&mut script, overlay);
    keep_pod_sources(&mut script);
    nat(&mut script, overlay, &devices);
    guard(&mut script, &devices);
    script
}

/// Extracts the DNS addresses that a previous process assigned to `lo` from a listing of the table.
#[must_use]
pub fn on_loopback(listing: &str) -> BTreeSet<IpAddr> {
    let elements = |set: &str| {
        let set = listing.split_once(&format!("set {set} {{")).map_or("", |(_, rest)| rest);
        let set = set.split_once("\n\t}").map_or("", |(set, _)| set);
        set.split_once("elements = {").and_then(|(_, rest)| rest.split('}').next()).unwrap_or("")
    };
    let words = [LOOPBACK4, LOOPBACK6].into_iter().flat_map(|set| elements(set).split(','));
    words.filter_map(|word| word.trim().parse().ok()).collect()
}

/// Interface matches for the overlay's devices.
pub(super) struct OverlayDevices {
    /// Quoted names of the devices that lead to other nodes.
    pub(super) outward: String,
}

impl OverlayDevices {
    pub(super) fn new(clear: bool) -> Self {
        let names = if clear { vec![TUN_NAME, VXLAN_NAME, VXLAN6_NAME] } else { vec![TUN_NAME] };
        Self { outward: names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ") }
    }

    /// Accepts traffic on overlay devices, so that later rules see only other interfaces.
    pub(super) fn pass(&self, script: &mut String, chain: &str, direction: &str) {
        rule(script, chain, &format!("{direction} \"{POD_LINK_PREFIX}*\" accept"));
        rule(script, chain, &format!("{direction} {{ \"lo\", {} }} accept", self.outward));
    }

    /// Matches every interface outside the overlay.
    pub(super) fn except(&self, direction: &str) -> String {
        format!("{direction} != {{ \"lo\", {} }} {direction} != \"{POD_LINK_PREFIX}*\"", self.outward)
    }
}

/// Restricts outer VXLAN packets to allowed address pairs, and inner packets to traffic from remote to local prefixes.
/// The kernel would decapsulate anything that reaches the port, including broadcast, multicast and nested packets. Host
/// processes are trusted: encapsulated packets keep the sender's socket, so the two are indistinguishable.
fn vxlan(script: &mut String, clear: &VxlanConfig) {
    let drop = format!("counter name {CLEAR_REFUSED} drop");
    let tunnel = format!("udp dport {}", clear.port);
    rule(script, "sources", &format!("iifname {{ {VXLAN_NAME:?}, {VXLAN6_NAME:?} }} goto {VXLAN_INNER}"));
    rule(script, "sources", &format!("{tunnel} fib daddr type != unicast goto {VXLAN_OUTER}"));
    rule(script, "clear", &format!("{tunnel} goto {VXLAN_OUTER}"));
    rule(script, VXLAN_INNER, &format!("{tunnel} fib daddr type != unicast {drop}"));
    for (family, is_v4, set) in [("ip", true, VXLAN_PEERS4), ("ip6", false, VXLAN_PEERS6)] {
        let pairs = clear.pairs.iter().filter(|(our, _)| our.is_ipv4() == is_v4);
        let both_ways = pairs.flat_map(|(our, their)| [format!("{our} . {their}"), format!("{their} . {our}")]);
        element(script, set, &both_ways.collect::<Vec<_>>());
        rule(script, VXLAN_OUTER, &format!("{family} saddr . {family} daddr @{set} notrack accept"));
        let (overlay, local) = if is_v4 { ("overlay4", "local4") } else { ("overlay6", "local6") };
        rule(script, VXLAN_INNER, &format!("{family} saddr != @{overlay} {drop}"));
        rule(script, VXLAN_INNER, &format!("{family} saddr @{local} {drop}"));
        rule(script, VXLAN_INNER, &format!("{family} daddr != @{local} {drop}"));
    }
    rule(script, VXLAN_OUTER, &drop);
}

/// Accepts a fixed or floating address only from the VXLAN device of the peer that has it now.
fn vxlan_single_sources(script: &mut String, overlay: &Overlay) {
    for (peer, prefixes) in &overlay.peers {
        let single = prefixes.iter().filter(|prefix| prefix.addr().is_ipv4() && prefix.prefix_len() == 32);
        let addresses = single.map(|prefix| prefix.addr().to_string()).collect::<Vec<_>>().join(", ");
        if !addresses.is_empty() {
            let others = format!("ip saddr {{ {addresses} }} ether saddr != {}", Mac(mac_of(*peer)));
            rule(script, VXLAN_INNER, &format!("{others} counter name {CLEAR_REFUSED} drop"));
        }
    }
}

/// Keeps pods from spoofing addresses, posing as routers and sending to a VXLAN port.
fn pod_sources(script: &mut String, clear: Option<&VxlanConfig>) {
    rule(script, "sources", &format!("iifname \"{POD_LINK_PREFIX}*\" goto {POD_SOURCES}"));
    let drop = format!("counter name {WRONG_SOURCE} drop");
    rule(script, POD_SOURCES, &format!("meta nfproto ipv4 iifname . ip saddr != @pods4 {drop}"));
    rule(script, POD_SOURCES, &format!("ip6 saddr != {{ ::, fe80::/10 }} iifname . ip6 saddr != @pods6 {drop}"));
    rule(script, POD_SOURCES, &format!("icmpv6 type {{ nd-router-advert, nd-redirect }} {drop}"));
    if let Some(clear) = clear {
        let refused = format!("counter name {CLEAR_REFUSED} drop");
        let tunnel = format!("udp dport {}", clear.port);
        rule(script, POD_SOURCES, &format!("{tunnel} fib daddr type local {refused}"));
        // After masquerading, peers would accept the packet as the host's own VXLAN traffic.
        for (selector, family, _) in families("daddr") {
            rule(script, POD_SOURCES, &format!("{tunnel} {selector} != @overlay{family} {refused}"));
        }
    }
    // The multicast forwarder has already captured these packets, and the host must not receive them. ICMPv6 is given
    // by number because containers may lack /etc/protocols.
    rule(script, POD_SOURCES, "meta pkttype multicast meta l4proto != 58 drop");
}

/// Exempts DNS from conntrack, where two simultaneous queries from one port race and the lost one causes a 5 s timeout.
/// This also bypasses DNAT, so queries to the DNS Service address reach the local server.
fn untrack_dns(script: &mut String, overlay: &Overlay) {
    for (family, of_family) in [("4", IpAddr::is_ipv4 as OfFamily), ("6", IpAddr::is_ipv6)] {
        let addresses = overlay.dns.iter().filter(|address| of_family(&address.ip()));
        let elements: Vec<String> = addresses.map(|address| format!("{} . {}", address.ip(), address.port())).collect();
        element(script, &format!("dns{family}"), &elements);
        if !elements.is_empty() {
            let protocol = if family == "4" { "ip" } else { "ip6" };
            let queries = format!("meta l4proto {{ tcp, udp }} {protocol} daddr . th dport @dns{family} notrack");
            rule(script, POD_SOURCES, &queries);
            rule(script, DNS_CHAIN, &queries);
            rule(
                script,
                DNS_CHAIN,
                &format!("meta l4proto {{ tcp, udp }} {protocol} saddr . th sport @dns{family} notrack"),
            );
        }
    }
}

/// Admits the datapath probe like a pod. The identity SNAT pre-empts a catch-all masquerade rule of the host, which pods
/// tolerate but the tunnel's mirror does not.
fn probe(script: &mut String, overlay: &Overlay) {
    for ProbeAddresses { pod, mirror } in ProbeAddresses::of(overlay.range4, overlay.range6) {
        let (family, set) = if pod.is_ipv4() { ("ip", "pods4") } else { ("ip6", "pods6") };
        element(script, set, &[format!("{PROBE_LINK:?} . {pod}")]);
        for source in [pod, mirror] {
            rule(script, "probe", &format!("{family} saddr {source} snat {family} to {source}"));
        }
    }
}

fn pod_elements(pods: &BTreeMap<String, Vec<IpAddr>>, family: fn(&IpAddr) -> bool) -> Vec<String> {
    let of_pod = |(link, addresses): (&String, &Vec<IpAddr>)| {
        let of_family = addresses.iter().filter(|address| family(address));
        of_family.map(|address| format!("{link:?} . {address}")).collect::<Vec<_>>()
    };
    pods.iter().flat_map(of_pod).collect()
}

fn addresses_of(addresses: &BTreeSet<IpAddr>, family: fn(&IpAddr) -> bool) -> Vec<String> {
    addresses.iter().filter(|address| family(address)).map(ToString::to_string).collect()
}

pub(super) fn element(script: &mut String, set: &str, elements: &[String]) {
    if !elements.is_empty() {
        line(script, &format!("add element {TABLE} {set} {{ {} }}", elements.join(", ")));
    }
}

pub(super) fn rule(script: &mut String, chain: &str, rule: &str) {
    line(script, &format!("add rule {TABLE} {chain} {rule}"));
}

/// Puts a rule at the start of a chain.
pub(super) fn insert(script: &mut String, chain: &str, rule: &str) {
    line(script, &format!("insert rule {TABLE} {chain} {rule}"));
}

pub(super) fn line(script: &mut String, text: &str) {
    writeln!(script, "{text}").expect("writing to a string cannot fail");
}

/// Accepts overlay sources only on overlay devices. Addresses managed by another plugin get a reverse path check.
fn sources(script: &mut String, overlay: &Overlay, devices: &OverlayDevices) {
    devices.pass(script, "sources", "iifname");
    let drop = format!("counter name {CLEAR_BLOCKED} drop");
    for (selector, family, of_family) in families("saddr") {
        rule(script, "sources", &format!("{selector} @overlay{family} {selector} != @unlinked{family} {drop}"));
        // Only if needed, because some kernels lack the fib module.
        if overlay.unlinked.iter().any(of_family) {
            rule(script, "sources", &format!("{selector} @unlinked{family} fib saddr . iif oif missing {drop}"));
        }
        if let Some(clear) = &overlay.clear {
            let refused = format!("counter name {CLEAR_REFUSED} drop");
            rule(script, "sources", &format!("{selector} @unlinked{family} udp dport {} {refused}", clear.port));
        }
    }
}

/// Rejects connections to the node's overlay addresses unless the host is exposed. The addresses exist for outbound
/// traffic, and must not publish services that bind the wildcard address.
///
/// Replies pass, and so do ICMP echoes and errors, for troubleshooting and path MTU discovery. Other packets are
/// rejected with `admin-prohibited`, so that clients fail fast and do not mistake the filter for a dead service.
fn hide(script: &mut String, overlay: &Overlay) {
    if overlay.exposed {
        return;
    }
    const ERRORS: &str = "destination-unreachable, time-exceeded, parameter-problem";
    let own4 = overlay.own4.map(|own| (format!("ip daddr {own}"), format!("icmp type {{ echo-request, {ERRORS} }}")));
    let own6 = overlay
        .own6
        .map(|own| (format!("ip6 daddr {own}"), format!("icmpv6 type {{ echo-request, packet-too-big, {ERRORS} }}")));
    for (own, icmp) in own4.into_iter().chain(own6) {
        let others = format!("iifname != \"lo\" {own}");
        rule(script, "hide", &format!("{others} ct state established,related accept"));
        rule(script, "hide", &format!("{others} {icmp} accept"));
        rule(script, "hide", &format!("{others} counter name {HIDDEN} reject with icmpx type admin-prohibited"));
    }
}

/// Policy on the destination's node needs the client's address, but kube-proxy masquerades Service traffic if it has
/// `masqueradeAll` or another `clusterCIDR`. The first source NAT of a connection wins, so an identity mapping prevents
/// that. A pod that reaches itself through a Service does need masquerading.
fn keep_pod_sources(script: &mut String) {
    for (ip, family, _) in FAMILIES {
        let from_pod = format!("iifname \"{POD_LINK_PREFIX}*\" {ip} saddr @overlay{family}");
        let to_another = format!("{ip} daddr @overlay{family} oifname . {ip} saddr != @pods{family}");
        rule(script, KEEP_SOURCE, &format!("{from_pod} {to_another} snat {ip} to {ip} saddr"));
    }
}

/// Masquerades traffic that leaves the overlay, and applies SNAT to traffic that enters it so that replies return here.
/// DNAT traffic to local pods (Services, host ports) keeps its source, as `externalTrafficPolicy: Local` requires.
/// Direct traffic does not, because the pod's default route may use another network.
fn nat(script: &mut String, overlay: &Overlay, devices: &OverlayDevices) {
    let leaving = devices.except("oifname");
    rule(
        script,
        "translate",
        &format!(
            "{leaving} ip saddr @overlay4 ip saddr != @unmasqueraded4 ip daddr != @overlay4 ip daddr != 224.0.0.0/4 masquerade fully-random"
        ),
    );
    rule(
        script,
        "translate",
        &format!(
            "{leaving} ip6 saddr @overlay6 ip6 saddr != @unmasqueraded6 ip6 daddr != @overlay6 ip6 daddr != {{ fe80::/10, ff00::/8 }} masquerade fully-random"
        ),
    );
    rule(script, "translate", &format!("oifname \"{POD_LINK_PREFIX}*\" ct status dnat accept"));
    // IPVS rewrites the destination without setting that status.
    for (destination, family, _) in families("daddr") {
        let rewritten = format!("{destination} @overlay{family} ct original {destination} != @overlay{family}");
        rule(script, "translate", &format!("oifname \"{POD_LINK_PREFIX}*\" {rewritten} accept"));
    }
    // Two rules, because nft before 1.0.3 rejects a wildcard inside a set.
    for entering in [format!("oifname {{ {} }}", devices.outward), format!("oifname \"{POD_LINK_PREFIX}*\"")] {
        if let Some(own) = overlay.own4 {
            rule(script, "translate", &format!("{entering} ip daddr @overlay4 ip saddr != @overlay4 snat ip to {own}"));
        }
        if let Some(own) = overlay.own6 {
            let selector = "ip6 daddr @overlay6 ip6 saddr != @overlay6 ip6 saddr != fe80::/10";
            rule(script, "translate", &format!("{entering} {selector} snat ip6 to {own}"));
        }
    }
}

/// Addresses managed by another plugin are exempt: they follow that plugin's route, or else our unreachable route.
fn guard(script: &mut String, devices: &OverlayDevices) {
    devices.pass(script, "guard", "oifname");
    let drop = format!("counter name {CLEAR_BLOCKED} drop");
    for (selector, family, _) in families("daddr") {
        rule(script, "guard", &format!("{selector} @overlay{family} {selector} != @unlinked{family} {drop}"));
    }
}

/// Whether an address is of a family.
type OfFamily = fn(&IpAddr) -> bool;

/// For each family: its nft keyword, the suffix of set names, and an address predicate.
pub(super) const FAMILIES: [(&str, u8, OfFamily); 2] = [("ip", 4, IpAddr::is_ipv4), ("ip6", 6, IpAddr::is_ipv6)];

/// [`FAMILIES`] with the nft selector of an address field.
pub(super) fn families(field: &str) -> [(String, u8, OfFamily); 2] {
    FAMILIES.map(|(ip, family, of_family)| (format!("{ip} {field}"), family, of_family))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overlay(exposed: bool) -> Overlay {
        Overlay {
            range4: "10.32.0.0/12".parse().expect("a prefix"),
            range6: "fd4d:6573:6877::/48".parse().expect("a prefix"),
            abroad: BTreeSet::new(),
            own4: "10.32.0.1".parse().ok(),
            own6: "fd4d:6573:6877:1::1".parse().ok(),
            local: BTreeSet::new(),
            peers: BTreeMap::new(),
            pods: BTreeMap::new(),
            unlinked: BTreeSet::new(),
            unmasqueraded: BTreeSet::new(),
            exposed,
            dns: BTreeSet::from(
                ["169.254.67.53:53", "[fd4d:6573:6877::53]:53"].map(|dns| dns.parse().expect("an address")),
            ),
            dns_only: BTreeSet::new(),
            dns_by_tun: false,
            mtu: 1400,
            narrow: BTreeMap::new(),
            clear: None,
            services: None,
        }
    }

    fn hides(overlay: &Overlay) -> Vec<String> {
        let rules = script(overlay);
        rules.lines().filter(|line| line.starts_with("add rule inet meshwork hide ")).map(str::to_owned).collect()
    }

    #[test]
    fn a_hidden_host_rejects_only_traffic_to_its_overlay_addresses() {
        let rules = hides(&overlay(false));
        assert!(
            rules.iter().all(|rule| rule.contains("daddr 10.32.0.1 ") || rule.contains("daddr fd4d:6573:6877:1::1 "))
        );
        assert_eq!(rules.iter().filter(|rule| rule.contains(" reject ")).count(), 2, "{rules:?}");
        assert!(rules.iter().all(|rule| rule.contains("iifname != \"lo\"")), "the host reaches itself");
    }

    #[test]
    fn the_hide_chain_is_empty_if_the_host_is_exposed_or_has_no_address() {
        for open in [overlay(true), Overlay { own4: None, own6: None, ..overlay(false) }] {
            assert!(hides(&open).is_empty());
            assert!(script(&open).contains("flush chain inet meshwork hide"));
        }
    }
}
