//! Rules of the table `inet meshwork` for native routing. No I/O.
//!
//! An incoming probe passes the same source check as pod traffic. Its destination is then rewritten to an address that is routed
//! to the TUN, so that it also meets the reverse path filter and the host's forward chains. The guard logs and drops it. A reply
//! therefore shows that the peer's kernel would deliver a pod's packet.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_api::link::Mac;

use super::{Admission, NativeTraffic, PROBE_MAGIC, PROBE_PORT};
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::layout::{
    FromOutside, Guard, KeepSource, NATIVE_INBOUND, NATIVE_MARKING, NATIVE_PROBES, Sources, UNDERLAY_MARK, Untrack,
};
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::kernel::ruleset::Action::{Accept, Discard, Goto, IdentitySnat, Jump, Return, SetMark, Statement};
use crate::datapath::kernel::ruleset::{FAMILIES, Ip, Ruleset, literal};

/// Byte counters.
pub(super) const SENT: &str = "native_sent";
pub(super) const RECEIVED: &str = "native_received";

/// Prefixes by interface and, on a shared link, by MAC address.
type Prefixes = BTreeMap<u32, BTreeMap<Option<[u8; 6]>, Vec<IpNet>>>;

/// `has_dnat` says whether remote pods can reach local ones through a host or subnet address.
pub(in crate::datapath::kernel) fn add_rules(
    rules: &mut Ruleset,
    overlay: &Overlay,
    traffic: Option<&NativeTraffic>,
    has_dnat: bool,
) {
    let traffic = traffic.filter(|traffic| traffic.has_peers());
    rules.chain_if(NATIVE_INBOUND, traffic.is_some());
    rules.chain_if(NATIVE_PROBES, traffic.is_some());
    rules.chain_if(NATIVE_MARKING, traffic.is_some() && has_dnat);
    for counter in [SENT, RECEIVED] {
        if traffic.is_some() { rules.counter(counter) } else { rules.delete("counter", counter, "") }
    }
    let Some(traffic) = traffic else { return };
    let probe = format!("udp dport {PROBE_PORT} @th,64,32 {:#x}", u32::from_be_bytes(PROBE_MAGIC));
    if let Some(vxlan) = &overlay.clear {
        // The guard's own rules refuse nested VXLAN.
        rules.add(NATIVE_INBOUND, format!("udp dport {} fib daddr type != unicast", vxlan.port), Return);
    }
    let mirrors = ProbeAddresses::of(overlay.range4, overlay.range6).map(|addresses| addresses.mirror);
    for ((ip, family), mirror) in FAMILIES.into_iter().zip(mirrors) {
        let (from_pod, to_pod) = (format!("{ip} saddr @local{family}"), format!("{ip} daddr @local{family}"));
        rules.add(NATIVE_INBOUND, format!("{probe} {to_pod} {ip} daddr set {mirror}"), Accept);
        // Incoming probes are tracked, so that rules for new connections apply. They are dropped before an entry is made.
        rules.add(KeepSource::NativePeers, format!("{probe} {ip} daddr {mirror}"), IdentitySnat(ip));
        rules.add(NATIVE_INBOUND, format!("{to_pod} counter name {RECEIVED}"), Accept);
        for (interface, senders) in prefixes(traffic.admissions.iter().chain(&traffic.inbound_only), ip) {
            rules.add(NATIVE_PROBES, format!("meta iif 0 meta oif {interface} {ip} daddr {}", merged(senders)), Accept);
            // Pre-empts a catch-all masquerade rule, also for the pods of other plugins.
            let to_peer = format!("meta oif {interface} {from_pod} {ip} daddr @overlay{family}");
            rules.add(KeepSource::NativePeers, &to_peer, IdentitySnat(ip));
            if let Some(group) = traffic.log_group {
                let log = format!("log prefix \"{interface}\" group {group} queue-threshold 1");
                rules.add(NATIVE_PROBES, format!("meta iif {interface} {ip} daddr {mirror}"), Statement(&log));
            }
        }
        if has_dnat {
            // Such a reply is routed with its pod's address, but leaves with one that only the overlay may carry.
            let reply = format!("ct status dnat ct direction reply {from_pod} {ip} daddr @overlay{family}");
            rules.add(NATIVE_MARKING, &reply, SetMark(UNDERLAY_MARK));
        }
    }
    rules.add(NATIVE_PROBES, "", Discard);
    exempt(rules, traffic, &probe);
}

/// The exceptions to the guard and the perimeter.
fn exempt(rules: &mut Ruleset, traffic: &NativeTraffic, probe: &str) {
    rules.add(Untrack::NativeProbes, format!("{probe} notrack"), Accept);
    rules.add(Guard::NativePeers, probe, Goto(NATIVE_PROBES));
    for (ip, family) in FAMILIES.into_iter().rev() {
        for (interface, senders) in prefixes(traffic.admissions.iter().chain(&traffic.inbound_only), ip).iter().rev() {
            admit(rules, ip, *interface, senders);
            let from_overlay = format!("{ip} saddr @overlay{family}");
            // The underlay delivers some probes to the wrong node, or back to their sender. They do not count as blocked packets.
            rules.add(Sources::NativePeers, format!("meta iif {interface} {probe} {from_overlay}"), Discard);
            // `sources` has already dropped the overlay sources that are not admitted.
            rules.add(FromOutside::NativePeers, format!("meta iif {interface} {from_overlay}"), Accept);
        }
        for (interface, peers) in prefixes(&traffic.admissions, ip).into_iter().rev() {
            let leaving = format!("meta oif {interface} {ip} daddr {} {ip} saddr @local{family}", merged(peers));
            rules.add(Guard::NativePeers, format!("{leaving} counter name {SENT}"), Accept);
        }
    }
}

fn prefixes<'a>(admissions: impl IntoIterator<Item = &'a Admission>, ip: Ip) -> Prefixes {
    let mut prefixes = Prefixes::new();
    for admission in admissions {
        let links = admission.links.iter().filter(|link| Ip::of(link.remote) == ip);
        let senders = links.flat_map(|link| link.inputs.iter().map(|interface| (*interface, link.mac)));
        for (interface, mac) in BTreeSet::from_iter(senders) {
            for prefix in ip.select(&admission.prefixes) {
                prefixes.entry(interface).or_default().entry(mac).or_default().push(prefix);
            }
        }
    }
    prefixes
}

/// The sets are anonymous, so that turning the feature off leaves none to delete.
fn admit(rules: &mut Ruleset, ip: Ip, interface: u32, senders: &BTreeMap<Option<[u8; 6]>, Vec<IpNet>>) {
    let (mut routed, mut neighbours) = (Vec::new(), Vec::new());
    for (mac, prefixes) in senders {
        let prefixes = IpNet::aggregate(prefixes).into_iter();
        match mac {
            Some(mac) => neighbours.extend(prefixes.map(|prefix| format!("{} . {prefix}", Mac(*mac)))),
            None => routed.extend(prefixes.map(|prefix| prefix.to_string())),
        }
    }
    for (key, elements) in [(format!("ether saddr . {ip} saddr"), neighbours), (format!("{ip} saddr"), routed)] {
        if let Some(set) = literal(elements) {
            rules.add(Sources::NativePeers, format!("meta iif {interface} {key} {set}"), Jump(NATIVE_INBOUND));
        }
    }
}

fn merged(by_mac: BTreeMap<Option<[u8; 6]>, Vec<IpNet>>) -> String {
    let prefixes = IpNet::aggregate(&by_mac.into_values().flatten().collect());
    literal(prefixes).expect("an interface is listed only with a prefix")
}
