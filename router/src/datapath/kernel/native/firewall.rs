//! Rules of the table `inet meshwork` for native routing. No I/O.
//!
//! An incoming probe passes the same source check as pod traffic. Its destination is then rewritten to an address that is routed
//! to the TUN, so that it also meets the reverse path filter and the host's forward chains. The guard logs and drops it. A reply
//! therefore shows that the peer's kernel would deliver a pod's packet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::link::Mac;

use super::{Admission, NativeTraffic, PROBE_MAGIC, PROBE_PORT};
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::guard::{FAMILIES, KEEP_SOURCE, TABLE, insert, line, rule};
use crate::datapath::kernel::node_traffic::UNDERLAY_MARK;
use crate::datapath::kernel::perimeter::FROM_OUTSIDE;
use crate::datapath::kernel::probe::ProbeAddresses;

/// Byte counters.
pub(super) const SENT: &str = "native_sent";
pub(super) const RECEIVED: &str = "native_received";

/// Packets whose source belongs to the peer that sent them.
const INBOUND: &str = "native_inbound";
/// Probes in postrouting.
const PROBES: &str = "native_probes";
/// Runs after DNAT.
const MARKING: &str = "native_marking";

/// Prefixes by interface and, on a shared link, by MAC address.
type Prefixes = BTreeMap<u32, BTreeMap<Option<[u8; 6]>, Vec<IpNet>>>;

/// Continues the guard script in the same transaction, after all other rules. `has_dnat` says whether remote pods can reach local
/// ones through a host or subnet address.
pub(in crate::datapath::kernel) fn append(
    script: &mut String,
    overlay: &Overlay,
    traffic: Option<&NativeTraffic>,
    has_dnat: bool,
) {
    let traffic = traffic.filter(|traffic| traffic.has_peers());
    for (chain, hook) in [(INBOUND, ""), (PROBES, ""), (MARKING, "{ type filter hook prerouting priority -90; }")] {
        let is_used = traffic.is_some() && (chain != MARKING || has_dnat);
        let (hook, command) = if is_used { (hook, "flush") } else { ("", "delete") };
        line(script, &format!("add chain {TABLE} {chain} {hook}\n{command} chain {TABLE} {chain}"));
    }
    for counter in [SENT, RECEIVED] {
        line(script, &format!("add counter {TABLE} {counter}"));
        if traffic.is_none() {
            line(script, &format!("delete counter {TABLE} {counter}"));
        }
    }
    let Some(traffic) = traffic else { return };
    let probe = format!("udp dport {PROBE_PORT} @th,64,32 {:#x}", u32::from_be_bytes(PROBE_MAGIC));
    if let Some(vxlan) = &overlay.clear {
        // The guard's own rules refuse nested VXLAN.
        rule(script, INBOUND, &format!("udp dport {} fib daddr type != unicast return", vxlan.port));
    }
    let mirrors = ProbeAddresses::of(overlay.range4, overlay.range6).map(|addresses| addresses.mirror);
    for ((ip, family, of_family), mirror) in FAMILIES.into_iter().zip(mirrors) {
        let (from_pod, to_pod) = (format!("{ip} saddr @local{family}"), format!("{ip} daddr @local{family}"));
        rule(script, INBOUND, &format!("{probe} {to_pod} {ip} daddr set {mirror} accept"));
        // Incoming probes are tracked, so that rules for new connections apply. They are dropped before an entry is made.
        rule(script, KEEP_SOURCE, &format!("{probe} {ip} daddr {mirror} snat {ip} to {ip} saddr"));
        rule(script, INBOUND, &format!("{to_pod} counter name {RECEIVED} accept"));
        for (interface, senders) in prefixes(traffic.admissions.iter().chain(&traffic.inbound_only), of_family) {
            // The underlay delivers some probes to the wrong node, or back to their sender. They do not count as blocked packets.
            insert(script, "sources", &format!("meta iif {interface} {probe} {ip} saddr @overlay{family} drop"));
            admit(script, ip, interface, &senders);
            // `sources` has already dropped the overlay sources that are not admitted.
            insert(script, FROM_OUTSIDE, &format!("meta iif {interface} {ip} saddr @overlay{family} accept"));
            rule(script, PROBES, &format!("meta iif 0 meta oif {interface} {ip} daddr {} accept", merged(senders)));
            // Pre-empts a catch-all masquerade rule, also for the pods of other plugins.
            let to_peer = format!("meta oif {interface} {from_pod} {ip} daddr @overlay{family}");
            rule(script, KEEP_SOURCE, &format!("{to_peer} snat {ip} to {ip} saddr"));
            if let Some(group) = traffic.log_group {
                let log = format!("log prefix \"{interface}\" group {group} queue-threshold 1");
                rule(script, PROBES, &format!("meta iif {interface} {ip} daddr {mirror} {log}"));
            }
        }
        for (interface, peers) in prefixes(&traffic.admissions, of_family) {
            let leaving = format!("meta oif {interface} {ip} daddr {} {from_pod}", merged(peers));
            insert(script, "guard", &format!("{leaving} counter name {SENT} accept"));
        }
        if has_dnat {
            // Such a reply is routed with its pod's address, but leaves with one that only the overlay may carry.
            let reply = format!("ct status dnat ct direction reply {from_pod} {ip} daddr @overlay{family}");
            rule(script, MARKING, &format!("{reply} meta mark set meta mark | {UNDERLAY_MARK:#x}"));
        }
    }
    rule(script, PROBES, "drop");
    insert(script, "guard", &format!("{probe} goto {PROBES}"));
    insert(script, "clear", &format!("{probe} notrack accept"));
}

fn prefixes<'a>(admissions: impl IntoIterator<Item = &'a Admission>, of_family: fn(&IpAddr) -> bool) -> Prefixes {
    let mut prefixes = Prefixes::new();
    for admission in admissions {
        let links = admission.links.iter().filter(|link| of_family(&link.remote));
        let senders = links.flat_map(|link| link.inputs.iter().map(|interface| (*interface, link.mac)));
        for (interface, mac) in BTreeSet::from_iter(senders) {
            for prefix in admission.prefixes.iter().filter(|prefix| of_family(&prefix.addr())) {
                prefixes.entry(interface).or_default().entry(mac).or_default().push(*prefix);
            }
        }
    }
    prefixes
}

/// The sets are anonymous, so that turning the feature off leaves none to delete.
fn admit(script: &mut String, ip: &str, interface: u32, senders: &BTreeMap<Option<[u8; 6]>, Vec<IpNet>>) {
    let (mut routed, mut neighbours) = (Vec::new(), Vec::new());
    for (mac, prefixes) in senders {
        let prefixes = IpNet::aggregate(prefixes).into_iter();
        match mac {
            Some(mac) => neighbours.extend(prefixes.map(|prefix| format!("{} . {prefix}", Mac(*mac)))),
            None => routed.extend(prefixes.map(|prefix| prefix.to_string())),
        }
    }
    for (key, elements) in [(format!("{ip} saddr"), routed), (format!("ether saddr . {ip} saddr"), neighbours)] {
        if !elements.is_empty() {
            insert(script, "sources", &format!("meta iif {interface} {key} {} jump {INBOUND}", set(elements)));
        }
    }
}

fn merged(by_mac: BTreeMap<Option<[u8; 6]>, Vec<IpNet>>) -> String {
    set(IpNet::aggregate(&by_mac.into_values().flatten().collect()).iter().map(ToString::to_string))
}

fn set(elements: impl IntoIterator<Item = String>) -> String {
    format!("{{ {} }}", Vec::from_iter(elements).join(", "))
}
