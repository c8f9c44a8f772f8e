//! Rules of the table `inet meshwork` for host addresses in the overlay. No I/O.

use std::net::IpAddr;

use super::{NodeTraffic, UNDERLAY_MARK, VRRP};
use crate::config::ExemptPort;
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::guard::{
    CLEAR_BLOCKED, FAMILIES, HIDDEN, KEEP_SOURCE, OverlayDevices, TABLE, VXLAN_INNER, element, insert, line, rule,
};
use crate::datapath::kernel::{POD_LINK_PREFIX, TUN_NAME};

/// Connection mark bit: a node opened the connection through the overlay.
const OVERLAY_MARK: u32 = 0x10;

/// Packet mark bit whose only effect is that setting it repeats the route lookup.
const REROUTE_MARK: u32 = 0x10;

/// Exempt packets that IPVS has routed into the overlay.
const REROUTE: &str = "node_reroute";
/// Runs between connection tracking and DNAT.
pub(in crate::datapath::kernel) const INBOUND: &str = "node_inbound";
/// Runs after DNAT, which restores the destination of masqueraded replies.
const MARKING: &str = "node_marking";
/// Packets that are about to reach an encrypting node through the underlay.
const GUARD: &str = "node_guard";
/// Decapsulated VXLAN packets with a valid source.
const VXLAN: &str = "node_vxlan";

const CHAINS: [(&str, &str); 5] = [
    (REROUTE, "{ type route hook output priority 0; }"),
    (INBOUND, "{ type filter hook prerouting priority -140; }"),
    (MARKING, "{ type filter hook prerouting priority -90; }"),
    (GUARD, ""),
    (VXLAN, ""),
];

/// Continues the guard script in the same transaction, ahead of the perimeter's rules.
pub(in crate::datapath::kernel) fn append(script: &mut String, overlay: &Overlay, traffic: Option<&NodeTraffic>) {
    for (chain, hook) in CHAINS {
        let is_used = traffic.is_some_and(|traffic| chain != REROUTE || traffic.exempt_ports.is_some());
        let (hook, command) = if is_used { (hook, "flush") } else { ("", "delete") };
        line(script, &format!("add chain {TABLE} {chain} {hook}\n{command} chain {TABLE} {chain}"));
    }
    let Some(traffic) = traffic else { return };
    sets(script, overlay, traffic);
    inbound(script, overlay, traffic);
    keep_sources(script);
    if let Some(ports) = &traffic.exempt_ports {
        guard_encrypted(script, ports);
        reroute_exempt(script, ports);
    }
    if let Some(vxlan) = &overlay.clear {
        rule(script, VXLAN, &format!("udp dport {} return", vxlan.port));
        for (ip, family, _) in FAMILIES {
            insert(script, VXLAN_INNER, &format!("{ip} saddr @nodes{family} jump {VXLAN}"));
            let remote_pod = format!("{ip} saddr @overlay{family} {ip} saddr != @local{family}");
            insert(script, VXLAN_INNER, &format!("{ip} daddr @host{family} {remote_pod} jump {VXLAN}"));
            for destinations in ["local", "host"] {
                rule(script, VXLAN, &format!("{ip} daddr @{destinations}{family} accept"));
            }
        }
    }
}

fn sets(script: &mut String, overlay: &Overlay, traffic: &NodeTraffic) {
    let is_complete = traffic.is_complete;
    for (_, family, of_family) in FAMILIES {
        let mut set = |name: &str, flags: &str, replace: bool, elements: Vec<String>| {
            line(script, &format!("add set {TABLE} {name}{family} {{ type ipv{family}_addr; {flags} }}"));
            if replace {
                line(script, &format!("flush set {TABLE} {name}{family}"));
            }
            element(script, &format!("{name}{family}"), &elements);
        };
        let text = |address: IpAddr| of_family(&address).then(|| address.to_string());
        set("host", "", true, traffic.own.iter().copied().filter_map(text).collect());
        // Earlier releases flush this set and none of the others, which ends source preservation after a downgrade.
        set("unmasqueraded", "", false, traffic.own.iter().copied().filter_map(text).collect());
        set("nodes", "", is_complete, traffic.peer_addresses().filter_map(|(_, address)| text(address)).collect());
        set("encrypting", "", is_complete, traffic.encrypted().filter_map(|(_, address, _)| text(address)).collect());

        // A source may be kept only when all peers that would drop it are known.
        let sources = traffic.sources.iter().copied().filter(|_| is_complete);
        set("kept_sources", "", is_complete, sources.filter_map(text).collect());
        let others = overlay.peers.iter().filter(|(peer, _)| is_complete && !traffic.peers.contains_key(*peer));
        let prefixes = others.flat_map(|(_, prefixes)| prefixes).filter(|prefix| of_family(&prefix.addr()));
        set("needs_snat", "flags interval; auto-merge;", is_complete, prefixes.map(ToString::to_string).collect());
    }
}

/// Marks connections from nodes. Host addresses accept new connections only with node encryption, and only from this
/// cluster's pod range and nodes.
fn inbound(script: &mut String, overlay: &Overlay, traffic: &NodeTraffic) {
    let outward = OverlayDevices::new(overlay.clear.is_some()).outward;
    rule(script, INBOUND, "ct state established,related accept");
    rule(script, INBOUND, &format!("iifname != {{ {outward} }} accept"));
    let ranges = [overlay.range4.to_string(), overlay.range6.to_string()];
    for ((ip, family, _), pods) in FAMILIES.into_iter().zip(ranges) {
        rule(script, INBOUND, &format!("{ip} saddr != @overlay{family} ct mark set ct mark | {OVERLAY_MARK:#x}"));
        let refused = match traffic.exempt_ports {
            Some(_) => format!("{ip} saddr @overlay{family} {ip} saddr != {pods}"),
            None => {
                // The reset ends a pod's connection whose conntrack entry was lost.
                let reset = format!("meta l4proto tcp counter name {HIDDEN} reject with tcp reset");
                rule(script, INBOUND, &format!("{ip} daddr @host{family} {reset}"));
                String::new()
            }
        };
        rule(script, INBOUND, &format!("{ip} daddr @host{family} {refused} counter name {HIDDEN} drop"));
    }
}

/// Exempts host addresses from our SNAT and kube-proxy's, and keeps the replies off the underlay.
fn keep_sources(script: &mut String) {
    let from_node = format!("ct mark & {OVERLAY_MARK:#x} != 0");
    let drop = format!("counter name {CLEAR_BLOCKED} drop");
    insert(script, "translate", &format!("oifname \"{POD_LINK_PREFIX}*\" {from_node} accept"));
    // ICMP errors quote the packet.
    rule(script, "guard", &format!("{from_node} ct state related {drop}"));
    for (ip, family, _) in FAMILIES {
        let kept = format!("{ip} saddr @kept_sources{family} {ip} saddr @unmasqueraded{family}");
        let accepted = format!("{ip} daddr @overlay{family} {ip} daddr != @needs_snat{family}");
        rule(script, KEEP_SOURCE, &format!("{kept} {accepted} snat {ip} to {ip} saddr"));
        // If a conntrack entry is lost, a pod's reply looks like a new connection to the node.
        let midstream = format!("ct state new tcp flags & syn == 0 {ip} daddr @nodes{family}");
        rule(
            script,
            MARKING,
            &format!("{midstream} {ip} saddr @local{family} ct mark set ct mark | {OVERLAY_MARK:#x}"),
        );
        let leaving = format!("{ip} daddr != @overlay{family} {ip} saddr @overlay{family}");
        let mark = format!("meta mark set meta mark | {UNDERLAY_MARK:#x}");
        rule(script, MARKING, &format!("{leaving} ct mark & {OVERLAY_MARK:#x} == 0 {mark}"));
        rule(script, "guard", &format!("{from_node} {ip} saddr @overlay{family} {drop}"));
    }
}

/// Backs up the routing rules, for when they or the TUN have been deleted.
fn guard_encrypted(script: &mut String, ports: &[ExemptPort]) {
    for (ip, family, _) in FAMILIES {
        rule(script, "guard", &format!("{ip} daddr @encrypting{family} jump {GUARD}"));
    }
    for ExemptPort { protocol, number } in ports {
        for field in ["sport", "dport"] {
            rule(script, GUARD, &format!("meta l4proto {protocol} th {field} {number} return"));
        }
    }
    rule(script, GUARD, &format!("meta l4proto {VRRP} return"));
    // Neighbour discovery, and traffic that this host routes for other machines, have an underlay input interface.
    for sender in ["meta iif 0".to_owned(), format!("iifname \"{POD_LINK_PREFIX}*\"")] {
        rule(script, GUARD, &format!("{sender} counter name {CLEAR_BLOCKED} drop"));
    }
}

/// IPVS looks up a backend's route without ports, and so misses the exemptions, such as that of the API server.
fn reroute_exempt(script: &mut String, ports: &[ExemptPort]) {
    rule(script, REROUTE, &format!("oifname != {TUN_NAME:?} accept"));
    for (ip, family, _) in FAMILIES {
        rule(script, REROUTE, &format!("{ip} daddr != @encrypting{family} accept"));
    }
    for ExemptPort { protocol, number } in ports {
        let mark = format!("meta mark set meta mark | {REROUTE_MARK:#x}");
        rule(script, REROUTE, &format!("meta l4proto {protocol} th dport {number} {mark}"));
    }
}
