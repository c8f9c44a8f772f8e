//! Rules of the table `inet meshwork` for host addresses in the overlay. No I/O.

use std::net::IpAddr;

use super::{NodeTraffic, VRRP};
use crate::config::ExemptPort;
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::guard::{CLEAR_BLOCKED, HIDDEN, OverlayDevices};
use crate::datapath::kernel::layout::{
    Guard, KeepSource, NODE_GUARD, NODE_MARKING, NODE_REROUTE, NODE_VXLAN, NodeInbound, OVERLAY_MARK, REROUTE_MARK,
    Translate, UNDERLAY_MARK, VxlanInner,
};
use crate::datapath::kernel::ruleset::Action::{Accept, Deny, IdentitySnat, Jump, Return, SetMark, Statement};
use crate::datapath::kernel::ruleset::{FAMILIES, Ip, PODS, Ruleset, TUN};

pub(in crate::datapath::kernel) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, traffic: Option<&NodeTraffic>) {
    rules.chain_if(NODE_REROUTE, traffic.is_some_and(|traffic| traffic.exempt_ports.is_some()));
    for chain in [NodeInbound::CHAIN, NODE_MARKING, NODE_GUARD, NODE_VXLAN] {
        rules.chain_if(chain, traffic.is_some());
    }
    let Some(traffic) = traffic else { return };
    sets(rules, overlay, traffic);
    inbound(rules, overlay, traffic);
    keep_sources(rules);
    if let Some(ports) = &traffic.exempt_ports {
        guard_encrypted(rules, ports);
        reroute_exempt(rules, ports);
    }
    if let Some(vxlan) = &overlay.clear {
        for (ip, family) in FAMILIES.into_iter().rev() {
            let remote_pod = format!("{ip} saddr @overlay{family} {ip} saddr != @local{family}");
            rules.add(VxlanInner::HostAddresses, format!("{ip} daddr @host{family} {remote_pod}"), Jump(NODE_VXLAN));
            rules.add(VxlanInner::HostAddresses, format!("{ip} saddr @nodes{family}"), Jump(NODE_VXLAN));
        }
        rules.add(NODE_VXLAN, format!("udp dport {}", vxlan.port), Return);
        for (ip, family) in FAMILIES {
            rules.add(NODE_VXLAN, format!("{ip} daddr @local{family}"), Accept);
            rules.add(NODE_VXLAN, format!("{ip} daddr @host{family}"), Accept);
        }
    }
}

fn sets(rules: &mut Ruleset, overlay: &Overlay, traffic: &NodeTraffic) {
    let is_complete = traffic.is_complete;
    for (ip, family) in FAMILIES {
        let mut set = |name: &str, flags: &str, replace: bool, elements: Vec<String>| {
            rules.set(&format!("{name}{family}"), &format!("type ipv{family}_addr; {flags}"), replace);
            rules.elements(&format!("{name}{family}"), elements);
        };
        let text = |address: IpAddr| (Ip::of(address) == ip).then(|| address.to_string());
        set("host", "", true, traffic.own.iter().copied().filter_map(text).collect());
        // Earlier releases flush this set and none of the others, which ends source preservation after a downgrade.
        set("unmasqueraded", "", false, traffic.own.iter().copied().filter_map(text).collect());
        set("nodes", "", is_complete, traffic.peer_addresses().filter_map(|(_, address)| text(address)).collect());
        set("encrypting", "", is_complete, traffic.guarded().filter_map(text).collect());

        // A source may be kept only when all peers that would drop it are known.
        let sources = traffic.sources.iter().copied().filter(|_| is_complete);
        set("kept_sources", "", is_complete, sources.filter_map(text).collect());
        let others = overlay.peers.iter().filter(|(peer, _)| is_complete && !traffic.peers.contains_key(*peer));
        let prefixes = others.flat_map(|(_, prefixes)| prefixes).filter(|prefix| Ip::of(**prefix) == ip);
        set("needs_snat", "flags interval; auto-merge;", is_complete, prefixes.map(ToString::to_string).collect());
    }
}

/// Marks connections from nodes. Host addresses accept new connections only with node encryption, and only from this
/// cluster's pod range and nodes.
fn inbound(rules: &mut Ruleset, overlay: &Overlay, traffic: &NodeTraffic) {
    let outward = OverlayDevices::of(overlay).outward;
    rules.add(NodeInbound::HostAddresses, "ct state established,related", Accept);
    rules.add(NodeInbound::HostAddresses, format!("iifname != {{ {outward} }}"), Accept);
    let ranges = [overlay.range4.to_string(), overlay.range6.to_string()];
    for ((ip, family), pods) in FAMILIES.into_iter().zip(ranges) {
        rules.add(NodeInbound::HostAddresses, format!("{ip} saddr != @overlay{family}"), SetMark(OVERLAY_MARK));
        let refused = match traffic.exempt_ports {
            Some(_) => format!("{ip} saddr @overlay{family} {ip} saddr != {pods}"),
            None => {
                // The reset ends a pod's connection whose conntrack entry was lost.
                let to_host = format!("{ip} daddr @host{family} meta l4proto tcp counter name {HIDDEN}");
                rules.add(NodeInbound::HostAddresses, to_host, Statement("reject with tcp reset"));
                String::new()
            }
        };
        rules.add(NodeInbound::HostAddresses, format!("{ip} daddr @host{family} {refused}"), Deny(HIDDEN));
    }
}

/// Exempts host addresses from our SNAT and kube-proxy's, and keeps the replies off the underlay.
fn keep_sources(rules: &mut Ruleset) {
    let from_node = format!("{OVERLAY_MARK} != 0");
    let drop = Deny(CLEAR_BLOCKED);
    rules.add(Translate::HostAddresses, format!("oifname {PODS} {from_node}"), Accept);
    // ICMP errors quote the packet.
    rules.add(Guard::HostAddresses, format!("{from_node} ct state related"), drop);
    for (ip, family) in FAMILIES {
        let kept = format!("{ip} saddr @kept_sources{family} {ip} saddr @unmasqueraded{family}");
        let accepted = format!("{ip} daddr @overlay{family} {ip} daddr != @needs_snat{family}");
        rules.add(KeepSource::HostAddresses, format!("{kept} {accepted}"), IdentitySnat(ip));
        // If a conntrack entry is lost, a pod's reply looks like a new connection to the node.
        let midstream = format!("ct state new tcp flags & syn == 0 {ip} daddr @nodes{family}");
        rules.add(NODE_MARKING, format!("{midstream} {ip} saddr @local{family}"), SetMark(OVERLAY_MARK));
        let leaving = format!("{ip} daddr != @overlay{family} {ip} saddr @overlay{family}");
        rules.add(NODE_MARKING, format!("{leaving} {OVERLAY_MARK} == 0"), SetMark(UNDERLAY_MARK));
        rules.add(Guard::HostAddresses, format!("{from_node} {ip} saddr @overlay{family}"), drop);
    }
}

/// Backs up the routing rules, for when they or the TUN have been deleted.
fn guard_encrypted(rules: &mut Ruleset, ports: &[ExemptPort]) {
    for (ip, family) in FAMILIES {
        rules.add(Guard::HostAddresses, format!("{ip} daddr @encrypting{family}"), Jump(NODE_GUARD));
    }
    for ExemptPort { protocol, number } in ports {
        for field in ["sport", "dport"] {
            rules.add(NODE_GUARD, format!("meta l4proto {protocol} th {field} {number}"), Return);
        }
    }
    rules.add(NODE_GUARD, format!("meta l4proto {VRRP}"), Return);
    // Neighbour discovery, and traffic that this host routes for other machines, have an underlay input interface.
    for sender in ["meta iif 0".to_owned(), format!("iifname {PODS}")] {
        rules.add(NODE_GUARD, &sender, Deny(CLEAR_BLOCKED));
    }
}

/// IPVS looks up a backend's route without ports, and so misses the exemptions, such as that of the API server.
fn reroute_exempt(rules: &mut Ruleset, ports: &[ExemptPort]) {
    rules.add(NODE_REROUTE, format!("oifname != {TUN}"), Accept);
    for (ip, family) in FAMILIES {
        rules.add(NODE_REROUTE, format!("{ip} daddr != @encrypting{family}"), Accept);
    }
    for ExemptPort { protocol, number } in ports {
        rules.add(NODE_REROUTE, format!("meta l4proto {protocol} th dport {number}"), SetMark(REROUTE_MARK));
    }
}
