//! The base rules of the table `inet meshwork`: the fail-closed guard, anti-spoofing for pods, and NAT at the edge of
//! the overlay. No I/O.
//!
//! `guard` runs last in `postrouting` and lets overlay destinations leave only through the TUN or a pod link. `sources`
//! applies the same check to overlay sources in `prerouting`. `hide` protects the node's overlay addresses unless the
//! host is exposed. If unencrypted traffic is allowed, the VXLAN devices count as overlay devices, and their outer
//! packets pass only between allowed address pairs. Reapplying the script replaces rules and elements in one
//! transaction and preserves sets and counters.

use std::collections::BTreeSet;
use std::net::IpAddr;

use meshwork_api::health::PROBE_LINK;
use meshwork_api::link::Mac;

use super::desired::Overlay;
use super::layout::{
    DNS, Guard, Hide, KeepSource, POD_SOURCES, PROBE, Sources, Translate, Untrack, VXLAN_OUTER, VxlanInner,
};
use super::probe::ProbeAddresses;
use super::ruleset::Action::{Accept, Deny, Discard, Goto, IdentitySnat, Masquerade, Snat, Statement};
use super::ruleset::{FAMILIES, Ip, PODS, Ruleset, Stage, literal};
use super::vxlan::{VXLAN_NAME, VXLAN6_NAME, VxlanConfig};
use super::{TUN_NAME, mac_of};

pub use super::compat::script;

/// Name of the table.
pub const TABLE_NAME: &str = "meshwork";

/// Counts overlay packets that arrived, or were about to leave, unencrypted.
pub const CLEAR_BLOCKED: &str = "clear_blocked";

/// Counts VXLAN packets with disallowed outer or inner addresses.
pub const CLEAR_REFUSED: &str = "clear_refused";

/// Counts pod packets with a spoofed source.
pub const WRONG_SOURCE: &str = "pod_wrong_source";

/// Counts packets to the node's overlay addresses that were rejected because the host is hidden.
pub const HIDDEN: &str = "hidden";

/// The sets that record the DNS addresses assigned to `lo`, for the next process and for `--purge`. No rule uses them.
const LOOPBACK: &str = "loopback";

/// The sets of source and destination pairs that may exchange unencrypted traffic.
const VXLAN_PEERS: &str = "clear";

/// The objects and rules that every node has, and to which features add theirs.
pub(super) fn ruleset(overlay: &Overlay) -> Ruleset {
    let (mut rules, devices) = (Ruleset::default(), OverlayDevices::of(overlay));
    [CLEAR_BLOCKED, CLEAR_REFUSED, WRONG_SOURCE, HIDDEN].into_iter().for_each(|name| rules.counter(name));
    sets(&mut rules, overlay);
    let early = [POD_SOURCES, VxlanInner::CHAIN, VXLAN_OUTER, Sources::CHAIN, Untrack::CHAIN, DNS, Hide::CHAIN];
    let postrouting = [PROBE, KeepSource::CHAIN, Translate::CHAIN, Guard::CHAIN];
    early.into_iter().chain(postrouting).for_each(|chain| rules.chain(chain));
    pod_sources(&mut rules, overlay.clear.as_ref());
    if let Some(clear) = &overlay.clear {
        vxlan(&mut rules, clear);
        vxlan_single_sources(&mut rules, overlay);
    }
    probe(&mut rules, overlay);
    untrack_dns(&mut rules, overlay);
    sources(&mut rules, overlay, &devices);
    hide(&mut rules, overlay);
    keep_pod_sources(&mut rules);
    nat(&mut rules, overlay, &devices);
    guard(&mut rules, overlay, &devices);
    rules
}

fn sets(rules: &mut Ruleset, overlay: &Overlay) {
    for (ip, family) in FAMILIES {
        let (address, named) = (format!("ipv{family}_addr"), |set: &str| format!("{set}{family}"));
        rules.set(&named("overlay"), &format!("type {address}; flags interval;"), true);
        rules.elements(&named("overlay"), overlay.ranges().filter(|range| Ip::of(*range) == ip));
        rules.set(&named("local"), &format!("type {address}; flags interval; auto-merge;"), true);
        rules.elements(&named("local"), ip.select(&overlay.local));
        rules.set(&named("pods"), &format!("type ifname . {address};"), true);
        let pods = overlay.pods.iter().flat_map(|(link, all)| ip.select(all).into_iter().map(move |pod| (link, pod)));
        rules.elements(&named("pods"), pods.map(|(link, pod)| format!("{link:?} . {pod}")));
        rules.set(&named("dns"), &format!("type {address} . inet_service;"), true);
        rules.set(&named(VXLAN_PEERS), &format!("type {address} . {address};"), true);
        let Overlay { dns_only, unlinked, unmasqueraded, .. } = overlay;
        for (set, addresses) in [(LOOPBACK, dns_only), ("unlinked", unlinked), ("unmasqueraded", unmasqueraded)] {
            rules.set(&named(set), &format!("type {address};"), true);
            rules.elements(&named(set), ip.select(addresses));
        }
    }
}

/// Extracts the DNS addresses that a previous process assigned to `lo` from a listing of the table.
#[must_use]
pub fn on_loopback(listing: &str) -> BTreeSet<IpAddr> {
    let elements = |family: u8| {
        let set = listing.split_once(&format!("set {LOOPBACK}{family} {{")).map_or("", |(_, rest)| rest);
        let set = set.split_once("\n\t}").map_or("", |(set, _)| set);
        set.split_once("elements = {").and_then(|(_, rest)| rest.split('}').next()).unwrap_or("")
    };
    let words = FAMILIES.into_iter().flat_map(|(_, family)| elements(family).split(','));
    words.filter_map(|word| word.trim().parse().ok()).collect()
}

/// Interface matches for the overlay's devices.
pub(super) struct OverlayDevices {
    /// Quoted names of the devices that lead to other nodes.
    pub(super) outward: String,
}

impl OverlayDevices {
    pub(super) fn of(overlay: &Overlay) -> Self {
        let names = if overlay.clear.is_some() { vec![TUN_NAME, VXLAN_NAME, VXLAN6_NAME] } else { vec![TUN_NAME] };
        Self { outward: names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ") }
    }

    /// Accepts traffic on overlay devices, so that later rules see only other interfaces.
    pub(super) fn pass(&self, rules: &mut Ruleset, stage: impl Stage, direction: &str) {
        rules.add(stage, format!("{direction} {PODS}"), Accept);
        rules.add(stage, format!("{direction} {{ \"lo\", {} }}", self.outward), Accept);
    }

    /// Matches every interface outside the overlay.
    pub(super) fn except(&self, direction: &str) -> String {
        format!("{direction} != {{ \"lo\", {} }} {direction} != {PODS}", self.outward)
    }
}

/// Restricts outer VXLAN packets to allowed address pairs, and inner packets to traffic from remote to local prefixes.
/// The kernel would decapsulate anything that reaches the port, including broadcast, multicast and nested packets. Host
/// processes are trusted: encapsulated packets keep the sender's socket, so the two are indistinguishable.
fn vxlan(rules: &mut Ruleset, clear: &VxlanConfig) {
    let drop = Deny(CLEAR_REFUSED);
    let tunnel = format!("udp dport {}", clear.port);
    rules.add(Sources::ByInterface, format!("iifname {{ {VXLAN_NAME:?}, {VXLAN6_NAME:?} }}"), Goto(VxlanInner::CHAIN));
    rules.add(Sources::ByInterface, format!("{tunnel} fib daddr type != unicast"), Goto(VXLAN_OUTER));
    rules.add(Untrack::Vxlan, &tunnel, Goto(VXLAN_OUTER));
    rules.add(VxlanInner::Pods, format!("{tunnel} fib daddr type != unicast"), drop);
    for (ip, family) in FAMILIES {
        let pairs = clear.pairs.iter().filter(|(our, _)| Ip::of(*our) == ip);
        let both_ways = pairs.flat_map(|(our, their)| [format!("{our} . {their}"), format!("{their} . {our}")]);
        rules.elements(&format!("{VXLAN_PEERS}{family}"), both_ways);
        rules.add(VXLAN_OUTER, format!("{ip} saddr . {ip} daddr @{VXLAN_PEERS}{family} notrack"), Accept);
        rules.add(VxlanInner::Pods, format!("{ip} saddr != @overlay{family}"), drop);
        rules.add(VxlanInner::Pods, format!("{ip} saddr @local{family}"), drop);
        rules.add(VxlanInner::Pods, format!("{ip} daddr != @local{family}"), drop);
    }
    rules.add(VXLAN_OUTER, "", drop);
}

/// Accepts a fixed or floating address only from the VXLAN device of the peer that has it now.
fn vxlan_single_sources(rules: &mut Ruleset, overlay: &Overlay) {
    for (peer, prefixes) in &overlay.peers {
        let single = prefixes.iter().filter(|prefix| prefix.addr().is_ipv4() && prefix.prefix_len() == 32);
        if let Some(addresses) = literal(single.map(|prefix| prefix.addr())) {
            let others = format!("ip saddr {addresses} ether saddr != {}", Mac(mac_of(*peer)));
            rules.add(VxlanInner::Pods, &others, Deny(CLEAR_REFUSED));
        }
    }
}

/// Keeps pods from spoofing addresses, posing as routers and sending to a VXLAN port. Every packet traverses `sources`,
/// so it branches early by interface.
fn pod_sources(rules: &mut Ruleset, clear: Option<&VxlanConfig>) {
    rules.add(Sources::ByInterface, format!("iifname {PODS}"), Goto(POD_SOURCES));
    let drop = Deny(WRONG_SOURCE);
    rules.add(POD_SOURCES, "meta nfproto ipv4 iifname . ip saddr != @pods4", drop);
    rules.add(POD_SOURCES, "ip6 saddr != { ::, fe80::/10 } iifname . ip6 saddr != @pods6", drop);
    rules.add(POD_SOURCES, "icmpv6 type { nd-router-advert, nd-redirect }", drop);
    if let Some(clear) = clear {
        let refused = Deny(CLEAR_REFUSED);
        let tunnel = format!("udp dport {}", clear.port);
        rules.add(POD_SOURCES, format!("{tunnel} fib daddr type local"), refused);
        // After masquerading, peers would accept the packet as the host's own VXLAN traffic.
        for (ip, family) in FAMILIES {
            rules.add(POD_SOURCES, format!("{tunnel} {ip} daddr != @overlay{family}"), refused);
        }
    }
    // The multicast forwarder has already captured these packets, and the host must not receive them. ICMPv6 is given
    // by number because containers may lack /etc/protocols.
    rules.add(POD_SOURCES, "meta pkttype multicast meta l4proto != 58", Discard);
}

/// Exempts DNS from conntrack, where two simultaneous queries from one port race and the lost one causes a 5 s timeout.
/// This also bypasses DNAT, so queries to the DNS Service address reach the local server.
fn untrack_dns(rules: &mut Ruleset, overlay: &Overlay) {
    // Every outer packet passes this chain, and set lookups cost more than comparisons.
    // nft 1.0 would merge two tests for inequality into one that either port satisfies.
    if let Some(port) = overlay.dns.iter().map(|server| server.port()).max() {
        rules.add(DNS, format!("udp sport > {port} udp dport > {port}"), Accept);
    }
    for (ip, family) in FAMILIES {
        let servers = Vec::from_iter(overlay.dns.iter().filter(|server| Ip::of(server.ip()) == ip));
        rules.elements(&format!("dns{family}"), servers.iter().map(|it| format!("{} . {}", it.ip(), it.port())));
        if !servers.is_empty() {
            let (queries, responses) = ("daddr . th dport", "saddr . th sport");
            for (chain, key) in [(POD_SOURCES, queries), (DNS, queries), (DNS, responses)] {
                rules.add(chain, format!("meta l4proto {{ tcp, udp }} {ip} {key} @dns{family}"), Statement("notrack"));
            }
        }
    }
}

/// Admits the datapath probe like a pod. The identity SNAT pre-empts a catch-all masquerade rule of the host, which pods
/// tolerate but the tunnel's mirror does not.
fn probe(rules: &mut Ruleset, overlay: &Overlay) {
    for ProbeAddresses { pod, mirror } in ProbeAddresses::of(overlay.range4, overlay.range6) {
        rules.elements(if pod.is_ipv4() { "pods4" } else { "pods6" }, [format!("{PROBE_LINK:?} . {pod}")]);
        for source in [pod, mirror] {
            rules.add(PROBE, format!("{} saddr {source}", Ip::of(source)), Snat(source));
        }
    }
}

/// Accepts overlay sources only on overlay devices. Addresses managed by another plugin get a reverse path check.
fn sources(rules: &mut Ruleset, overlay: &Overlay, devices: &OverlayDevices) {
    devices.pass(rules, Sources::Overlay, "iifname");
    let drop = Deny(CLEAR_BLOCKED);
    for (ip, family) in FAMILIES {
        rules.add(Sources::Overlay, format!("{ip} saddr @overlay{family} {ip} saddr != @unlinked{family}"), drop);
        // Only if needed, because some kernels lack the fib module.
        if !ip.select(&overlay.unlinked).is_empty() {
            rules.add(Sources::Overlay, format!("{ip} saddr @unlinked{family} fib saddr . iif oif missing"), drop);
        }
        if let Some(clear) = &overlay.clear {
            let to_vxlan = format!("{ip} saddr @unlinked{family} udp dport {}", clear.port);
            rules.add(Sources::Overlay, to_vxlan, Deny(CLEAR_REFUSED));
        }
    }
}

/// Rejects connections to the node's overlay addresses unless the host is exposed. The addresses exist for outbound
/// traffic, and must not publish services that bind the wildcard address.
///
/// Replies pass, and so do ICMP echoes and errors, for troubleshooting and path MTU discovery. Other packets are
/// rejected with `admin-prohibited`, so that clients fail fast and do not mistake the filter for a dead service.
fn hide(rules: &mut Ruleset, overlay: &Overlay) {
    if overlay.exposed {
        return;
    }
    const ERRORS: &str = "destination-unreachable, time-exceeded, parameter-problem";
    let own4 = overlay.own4.map(|own| ("ip daddr", IpAddr::V4(own), format!("icmp type {{ echo-request, {ERRORS} }}")));
    let own6 = overlay
        .own6
        .map(|own| ("ip6 daddr", IpAddr::V6(own), format!("icmpv6 type {{ echo-request, packet-too-big, {ERRORS} }}")));
    let families = Vec::from_iter(own4.into_iter().chain(own6));
    // Early exits, mainly for outer packets.
    for (destination, own, _) in &families {
        rules.add(Hide::NodeAddresses, format!("{destination} != {own}"), Accept);
    }
    for (destination, own, icmp) in families {
        let others = format!("iifname != \"lo\" {destination} {own}");
        rules.add(Hide::NodeAddresses, format!("{others} ct state established,related"), Accept);
        rules.add(Hide::NodeAddresses, format!("{others} {icmp}"), Accept);
        let reject = Statement("reject with icmpx type admin-prohibited");
        rules.add(Hide::NodeAddresses, format!("{others} counter name {HIDDEN}"), reject);
    }
}

/// Policy on the destination's node needs the client's address, but kube-proxy masquerades Service traffic if it has
/// `masqueradeAll` or another `clusterCIDR`. The first source NAT of a connection wins, so an identity mapping prevents
/// that. A pod that reaches itself through a Service does need masquerading.
fn keep_pod_sources(rules: &mut Ruleset) {
    for (ip, family) in FAMILIES {
        let from_pod = format!("iifname {PODS} {ip} saddr @overlay{family}");
        let to_another = format!("{ip} daddr @overlay{family} oifname . {ip} saddr != @pods{family}");
        rules.add(KeepSource::Pods, format!("{from_pod} {to_another}"), IdentitySnat(ip));
    }
}

/// Masquerades traffic that leaves the overlay, and applies SNAT to traffic that enters it so that replies return here.
/// DNAT traffic to local pods (Services, host ports) keeps its source, as `externalTrafficPolicy: Local` requires.
/// Direct traffic does not, because the pod's default route may use another network.
fn nat(rules: &mut Ruleset, overlay: &Overlay, devices: &OverlayDevices) {
    let leaving = devices.except("oifname");
    for ((ip, family), on_link) in FAMILIES.into_iter().zip(["224.0.0.0/4", "{ fe80::/10, ff00::/8 }"]) {
        let from_pod = format!("{ip} saddr @overlay{family} {ip} saddr != @unmasqueraded{family}");
        let to_outside = format!("{ip} daddr != @overlay{family} {ip} daddr != {on_link}");
        rules.add(Translate::Edge, format!("{leaving} {from_pod} {to_outside}"), Masquerade);
    }
    rules.add(Translate::Edge, format!("oifname {PODS} ct status dnat"), Accept);
    // IPVS rewrites the destination without setting that status.
    for (ip, family) in FAMILIES {
        let rewritten = format!("{ip} daddr @overlay{family} ct original {ip} daddr != @overlay{family}");
        rules.add(Translate::Edge, format!("oifname {PODS} {rewritten}"), Accept);
    }
    // Two rules, because nft before 1.0.3 rejects a wildcard inside a set.
    for entering in [format!("oifname {{ {} }}", devices.outward), format!("oifname {PODS}")] {
        for ((ip, family), routable) in FAMILIES.into_iter().zip(["", "ip6 saddr != fe80::/10"]) {
            let Some(own) = overlay.own_address(ip) else { continue };
            let from_outside = format!("{ip} daddr @overlay{family} {ip} saddr != @overlay{family} {routable}");
            rules.add(Translate::Edge, format!("{entering} {from_outside}"), Snat(own));
        }
    }
}

/// Addresses managed by another plugin are exempt: they follow that plugin's route, or else our unreachable route.
fn guard(rules: &mut Ruleset, overlay: &Overlay, devices: &OverlayDevices) {
    if overlay.clear.is_some() {
        // The tunnel accepts a newly received block before the kernel's route to its former owner is gone.
        let relayed = format!("iifname {TUN_NAME:?} oifname {{ {VXLAN_NAME:?}, {VXLAN6_NAME:?} }}");
        rules.add(Guard::Overlay, format!("{relayed} ct status & (snat | dnat) == 0"), Deny(CLEAR_BLOCKED));
    }
    devices.pass(rules, Guard::Overlay, "oifname");
    let drop = Deny(CLEAR_BLOCKED);
    for (ip, family) in FAMILIES {
        rules.add(Guard::Overlay, format!("{ip} daddr @overlay{family} {ip} daddr != @unlinked{family}"), drop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::kernel::desired;

    fn overlay(exposed: bool) -> Overlay {
        let dns = ["169.254.67.53:53", "[fd4d:6573:6877::53]:53"].map(|dns| dns.parse().expect("an address"));
        Overlay { exposed, dns: dns.into(), ..desired::tests::overlay() }
    }

    fn hides(overlay: &Overlay) -> Vec<String> {
        let rules = script(overlay);
        rules.lines().filter(|line| line.starts_with("add rule inet meshwork hide ")).map(str::to_owned).collect()
    }

    #[test]
    fn a_hidden_host_rejects_only_traffic_to_its_overlay_addresses() {
        let chain = hides(&overlay(false));
        let (exits, rules) = chain.split_at(2);
        assert!(exits[0].ends_with("ip daddr != 10.32.0.1 accept"), "{exits:?}");
        assert!(exits[1].ends_with("ip6 daddr != fd4d:6573:6877:1::1 accept"), "{exits:?}");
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
