//! Rules of the table `inet meshwork` for subnet routes. No I/O.

use std::net::SocketAddr;

use ipnet::IpNet;

use super::SubnetTraffic;
use crate::datapath::kernel::desired::{Features, Overlay};
use crate::datapath::kernel::guard::{CLEAR_BLOCKED, CLEAR_REFUSED, HIDDEN, OverlayDevices};
use crate::datapath::kernel::layout::{
    BYPASS_MARK, BYPASS_MASK, FromOutside, Guard, Hide, KeepSource, SUBNET_BYPASS, SUBNET_EXITS, Sources,
};
use crate::datapath::kernel::perimeter::OUTSIDE_SOURCE;
use crate::datapath::kernel::ruleset::Action::{
    Accept, Deny, Discard, IdentitySnat, Jump, Masquerade, Return, Snat, Statement,
};
use crate::datapath::kernel::ruleset::{FAMILIES, Interface, Ip, PODS, Ruleset, TUN, literal};

/// Prefixes of one address family.
struct Networks {
    ip: Ip,
    /// The suffix of its named sets.
    family: u8,
    set: String,
}

fn by_family(prefixes: &[IpNet]) -> impl DoubleEndedIterator<Item = Networks> {
    FAMILIES
        .into_iter()
        .filter_map(move |(ip, family)| Some(Networks { ip, family, set: literal(ip.select(prefixes))? }))
}

pub(in crate::datapath::kernel) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, features: &Features) {
    let traffic = features.subnets.as_deref();
    rules.chain_if(SUBNET_BYPASS, traffic.is_some_and(|it| !it.accepted.is_empty()));
    rules.chain_if(SUBNET_EXITS, traffic.is_some_and(|it| !it.exits.guarded.is_empty()));
    let Some(traffic) = traffic else { return };
    restrict_exits(rules, overlay, traffic);
    for accepted in by_family(&traffic.accepted).rev() {
        guard(rules, overlay, traffic, &accepted);
        drop_spoofed(rules, overlay, traffic, &accepted);
    }
    for accepted in by_family(&traffic.accepted) {
        bypass(rules, features.tcp_listener, &accepted);
        enter_tunnel(rules, overlay, &accepted);
    }
    by_family(&traffic.configured).for_each(|advertised| forward(rules, overlay, traffic.keeps_source, &advertised));
    for advertised in by_family(&traffic.configured).rev() {
        if let Some(vxlan) = &overlay.clear {
            // After masquerading, peers would accept the packet as this host's own VXLAN traffic.
            let to_vxlan = format!("iifname {TUN} {} daddr {} udp dport {}", advertised.ip, advertised.set, vxlan.port);
            rules.add(FromOutside::NestedVxlan, to_vxlan, Deny(CLEAR_REFUSED));
        }
        if !overlay.exposed {
            hide(rules, features.nodes.is_some(), &advertised);
        }
    }
}

/// Drops what the kernel reroutes when a network's interface or route disappears. The rules are in place beforehand, so they
/// depend on neither the daemon's speed nor its life.
fn restrict_exits(rules: &mut Ruleset, overlay: &Overlay, traffic: &SubnetTraffic) {
    if traffic.exits.guarded.is_empty() {
        return;
    }
    let leaving = OverlayDevices::of(overlay).except("oifname");
    for Networks { ip, set, .. } in by_family(&traffic.exits.guarded).rev() {
        rules.add(Guard::SubnetExits, format!("{ip} daddr {set} {leaving}"), Jump(SUBNET_EXITS));
    }
    for (interface, prefixes) in &traffic.exits.permitted {
        for Networks { ip, set, .. } in by_family(prefixes) {
            rules.add(SUBNET_EXITS, format!("oifname {} {ip} daddr {set}", Interface::Named(interface)), Return);
        }
    }
    // The mesh's own packets may take any route to a peer, and the host may answer a client the way that it came.
    let vxlan = overlay.clear.as_ref().map(|vxlan| format!("udp dport {}", vxlan.port));
    let tunnel = format!("udp sport {}", traffic.ports.listen);
    for own in [tunnel, has_bypass_mark("meta", "=="), "ct direction reply".to_owned()].into_iter().chain(vxlan) {
        rules.add(SUBNET_EXITS, format!("meta iif 0 {own}"), Return);
    }
    // Traffic that the host routes or bridges for other machines is not ours to restrict.
    for sender in ["meta iif 0 meta skuid >= 0".to_owned(), format!("iifname {TUN}"), format!("iifname {PODS}")] {
        rules.add(SUBNET_EXITS, &sender, Deny(CLEAR_BLOCKED));
    }
}

/// Compares the mark of the packet (`meta`) or of its connection (`ct`).
fn has_bypass_mark(owner: &str, operator: &str) -> String {
    format!("{owner} mark & {BYPASS_MASK:#x} {operator} {BYPASS_MARK:#x}")
}

fn set_bypass_mark(owner: &str) -> String {
    format!("{owner} mark set {owner} mark & {:#x} | {BYPASS_MARK:#x}", !BYPASS_MASK)
}

/// Lets marked sockets talk to an accepted range on the underlay. Their inbound packets get the mark too, for the reverse path
/// filter and for [`drop_spoofed`].
fn bypass(rules: &mut Ruleset, tcp_listener: Option<SocketAddr>, Networks { ip, set, .. }: &Networks) {
    let to_listener = tcp_listener.map(|listener| format!("tcp dport {} fib daddr type local", listener.port()));
    for connection in to_listener.into_iter().chain([has_bypass_mark("ct", "==")]) {
        let inbound = format!("{connection} iifname != {TUN} {ip} saddr {set}");
        rules.add(SUBNET_BYPASS, inbound, Statement(&set_bypass_mark("meta")));
    }
}

/// Backs up the routing rules, for when they have been deleted.
fn guard(rules: &mut Ruleset, overlay: &Overlay, traffic: &SubnetTraffic, Networks { ip, family, set }: &Networks) {
    let stage = Guard::AcceptedSubnets;
    // The listener's answer to a connection that came through the mesh has the mark too, but an overlay source.
    let marked = format!("meta iif 0 {} {ip} saddr != @overlay{family}", has_bypass_mark("meta", "=="));
    rules.add(stage, format!("{marked} {ip} daddr {set} {}", set_bypass_mark("ct")), Accept);
    // These ports are ephemeral, so an exemption could apply to another program once the daemon is down. Without replies to
    // its probes, the tunnel sends from the main port.
    for port in traffic.ports.spread.iter().rev() {
        rules.add(stage, format!("oifname {TUN} meta iif 0 udp sport {port} {ip} daddr {set}"), Discard);
    }
    let leaving = format!("oifname != {{ \"lo\", {TUN} }} {ip} daddr {set}");
    if let Some(vxlan) = &overlay.clear {
        rules.add(stage, format!("{leaving} udp dport {}", vxlan.port), Accept);
    }
    rules.add(stage, format!("{leaving} meta iif 0 udp sport {}", traffic.ports.listen), Accept);
    rules.add(stage, leaving, Deny(CLEAR_BLOCKED));
}

/// Only the tunnel authenticates a subnet's addresses. A peer or a router may have one too, so the mesh's own ports and ICMP
/// errors pass. The rules are in the input and forward hooks, because `sources` runs before connection tracking.
fn drop_spoofed(rules: &mut Ruleset, overlay: &Overlay, traffic: &SubnetTraffic, Networks { ip, set, .. }: &Networks) {
    let outside = OverlayDevices::of(overlay).except("iifname");
    let vxlan = overlay.clear.as_ref().map(|vxlan| format!(", {}", vxlan.port)).unwrap_or_default();
    let other_ports = format!("udp dport != {{ {}{vxlan} }}", traffic.ports.listen);
    // By number, because containers may lack /etc/protocols.
    let icmp = if *ip == Ip::V4 { 1 } else { 58 };
    // Neighbour discovery is untracked, and passes too.
    let unrelated_icmp = format!("meta l4proto {icmp} ct state new,established,invalid");
    let other_protocols = format!("meta l4proto != {{ {icmp}, 17 }}");
    let unmarked = has_bypass_mark("meta", "!=");
    let spoofed = format!("{outside} {ip} saddr {set}");
    for packets in [&other_protocols, &unrelated_icmp, &other_ports] {
        rules.add(Hide::SpoofedSubnets, format!("{spoofed} {packets} {unmarked}"), Deny(CLEAR_BLOCKED));
    }
    for packets in [other_protocols.as_str(), &unrelated_icmp, "meta l4proto 17"] {
        rules.add(FromOutside::SpoofedSubnets, format!("{spoofed} {packets}"), Deny(CLEAR_BLOCKED));
    }
}

/// Pods and the subnet see each other's addresses, ahead of any other source NAT. Other senders get the node's address,
/// and need the same permission as for reaching pods.
fn enter_tunnel(rules: &mut Ruleset, overlay: &Overlay, Networks { ip, family, set }: &Networks) {
    let entering = format!("oifname {TUN} {ip} daddr {set}");
    rules.add(KeepSource::Subnets, format!("{entering} {ip} saddr @overlay{family}"), IdentitySnat(*ip));
    rules.add(KeepSource::Subnets, format!("iifname {TUN} oifname {PODS} {ip} saddr {set}"), IdentitySnat(*ip));
    if let Some(own) = overlay.own_address(*ip) {
        rules.add(KeepSource::Subnets, &entering, Snat(own));
    }
    if !overlay.exposed {
        let outsider = format!("{ip} saddr != @unlinked{family} {ip} saddr != @allowed_sources{family}");
        rules.add(FromOutside::AcceptedSubnets, format!("{entering} {outsider}"), Deny(OUTSIDE_SOURCE));
    }
}

/// The tunnel has already dropped packets to other destinations.
fn forward(rules: &mut Ruleset, overlay: &Overlay, keeps_source: bool, Networks { ip, family, set }: &Networks) {
    let translation = if keeps_source { IdentitySnat(*ip) } else { Masquerade };
    let leaving = OverlayDevices::of(overlay).except("oifname");
    rules.add(KeepSource::Subnets, format!("iifname {TUN} {leaving} {ip} daddr {set}"), translation);
    // Policy on the pod's node needs the client's address. Service traffic gets SNAT, since that node may not accept the route.
    let direct = format!("{ip} saddr {set} ct original {ip} daddr @overlay{family}");
    rules.add(KeepSource::Subnets, format!("oifname {TUN} meta iif != 0 {direct}"), IdentitySnat(*ip));
}

/// A route does not publish the advertiser's own services, or allow directed broadcasts. Pings pass, as in the `hide` chain.
fn hide(rules: &mut Ruleset, has_node_traffic: bool, Networks { ip, family, set }: &Networks) {
    // Node traffic filters these itself, and replies from pods may be addressed to them.
    let unlisted = if has_node_traffic { format!("{ip} daddr != @host{family}") } else { String::new() };
    let to_host = format!("iifname {TUN} {ip} daddr {set} {unlisted} fib daddr type != unicast");
    let icmp = if *family == 4 { "icmp" } else { "icmpv6" };
    rules.add(Sources::HideAdvertiser, format!("iifname {TUN} {icmp} type echo-request fib daddr type local"), Accept);
    rules.add(Sources::HideAdvertiser, &to_host, Deny(HIDDEN));
}
