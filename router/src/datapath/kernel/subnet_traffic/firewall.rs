//! Rules of the table `inet meshwork` for subnet routes. No I/O.

use std::net::SocketAddr;

use ipnet::IpNet;

use super::{BYPASS_MARK, BYPASS_MASK, SubnetTraffic};
use crate::datapath::kernel::desired::Overlay;
use crate::datapath::kernel::guard::{
    CLEAR_BLOCKED, CLEAR_REFUSED, FAMILIES, HIDDEN, KEEP_SOURCE, OverlayDevices, TABLE, insert, line, rule,
};
use crate::datapath::kernel::perimeter::{FROM_OUTSIDE, OUTSIDE_SOURCE};
use crate::datapath::kernel::{POD_LINK_PREFIX, TUN_NAME};

/// Marks the inbound packets of connections that bypass the accepted ranges. Runs between connection tracking and routing.
const BYPASS: &str = "subnet_bypass";
/// Packets that are about to leave for an advertised network.
const EXITS: &str = "subnet_exits";

/// Prefixes of one address family.
struct Networks {
    /// The family's nft keyword.
    ip: &'static str,
    /// The suffix of its named sets.
    family: u8,
    set: String,
}

fn by_family(prefixes: &[IpNet]) -> impl Iterator<Item = Networks> {
    FAMILIES.into_iter().filter_map(|(ip, family, of_family)| {
        let elements = prefixes.iter().filter(|prefix| of_family(&prefix.addr())).map(ToString::to_string);
        let elements: Vec<String> = elements.collect();
        (!elements.is_empty()).then(|| Networks { ip, family, set: format!("{{ {} }}", elements.join(", ")) })
    })
}

/// Continues the guard script in the same transaction, after the perimeter's rules.
pub(in crate::datapath::kernel) fn append(
    script: &mut String,
    overlay: &Overlay,
    traffic: Option<&SubnetTraffic>,
    has_node_traffic: bool,
    tcp_listener: Option<SocketAddr>,
) {
    for (chain, hook, is_used) in [
        (BYPASS, "{ type filter hook prerouting priority -145; }", traffic.is_some_and(|it| !it.accepted.is_empty())),
        (EXITS, "", traffic.is_some_and(|it| !it.exits.guarded.is_empty())),
    ] {
        let (hook, command) = if is_used { (hook, "flush") } else { ("", "delete") };
        line(script, &format!("add chain {TABLE} {chain} {hook}\n{command} chain {TABLE} {chain}"));
    }
    let Some(traffic) = traffic else { return };
    restrict_exits(script, overlay, traffic);
    for accepted in by_family(&traffic.accepted) {
        guard(script, overlay, traffic, &accepted);
        bypass(script, tcp_listener, &accepted);
        drop_spoofed(script, overlay, traffic, &accepted);
        enter_tunnel(script, overlay, &accepted);
    }
    for advertised in by_family(&traffic.configured) {
        forward(script, overlay, traffic.keeps_source, &advertised);
        if !overlay.exposed {
            hide(script, has_node_traffic, &advertised);
        }
    }
}

/// Drops what the kernel reroutes when a network's interface or route disappears. The rules are in place beforehand, so they
/// depend on neither the daemon's speed nor its life.
fn restrict_exits(script: &mut String, overlay: &Overlay, traffic: &SubnetTraffic) {
    if traffic.exits.guarded.is_empty() {
        return;
    }
    let leaving = OverlayDevices::new(overlay.clear.is_some()).except("oifname");
    for Networks { ip, set, .. } in by_family(&traffic.exits.guarded) {
        insert(script, "guard", &format!("{ip} daddr {set} {leaving} jump {EXITS}"));
    }
    for (interface, prefixes) in &traffic.exits.permitted {
        for Networks { ip, set, .. } in by_family(prefixes) {
            rule(script, EXITS, &format!("oifname \"{interface}\" {ip} daddr {set} return"));
        }
    }
    // The mesh's own packets may take any route to a peer, and the host may answer a client the way that it came.
    let vxlan = overlay.clear.as_ref().map(|vxlan| format!("udp dport {}", vxlan.port));
    let tunnel = format!("udp sport {}", traffic.ports.listen);
    for own in [tunnel, has_bypass_mark("meta", "=="), "ct direction reply".to_owned()].into_iter().chain(vxlan) {
        rule(script, EXITS, &format!("meta iif 0 {own} return"));
    }
    // Traffic that the host routes or bridges for other machines is not ours to restrict.
    for sender in [
        "meta iif 0 meta skuid >= 0".to_owned(),
        format!("iifname {TUN_NAME:?}"),
        format!("iifname \"{POD_LINK_PREFIX}*\""),
    ] {
        rule(script, EXITS, &format!("{sender} counter name {CLEAR_BLOCKED} drop"));
    }
}

/// Compares the mark of the packet (`meta`) or of its connection (`ct`).
fn has_bypass_mark(owner: &str, operator: &str) -> String {
    format!("{owner} mark & {BYPASS_MASK:#x} {operator} {BYPASS_MARK:#x}")
}

/// Lets marked sockets talk to an accepted range on the underlay. Their inbound packets get the mark too, for the reverse path
/// filter and for [`drop_spoofed`].
fn bypass(script: &mut String, tcp_listener: Option<SocketAddr>, Networks { ip, family, set }: &Networks) {
    let mark = |owner| format!("{owner} mark set {owner} mark & {:#x} | {BYPASS_MARK:#x}", !BYPASS_MASK);
    // The listener's answer to a connection that came through the mesh has the mark too, but an overlay source.
    let marked =
        format!("meta iif 0 {} {ip} saddr != @overlay{family} {ip} daddr {set}", has_bypass_mark("meta", "=="));
    insert(script, "guard", &format!("{marked} {} accept", mark("ct")));
    let to_listener = tcp_listener.map(|listener| format!("tcp dport {} fib daddr type local", listener.port()));
    for connection in to_listener.into_iter().chain([has_bypass_mark("ct", "==")]) {
        rule(script, BYPASS, &format!("{connection} iifname != {TUN_NAME:?} {ip} saddr {set} {}", mark("meta")));
    }
}

/// Backs up the routing rules, for when they have been deleted.
fn guard(script: &mut String, overlay: &Overlay, traffic: &SubnetTraffic, Networks { ip, set, .. }: &Networks) {
    let leaving = format!("oifname != {{ \"lo\", {TUN_NAME:?} }} {ip} daddr {set}");
    insert(script, "guard", &format!("{leaving} counter name {CLEAR_BLOCKED} drop"));
    insert(script, "guard", &format!("{leaving} meta iif 0 udp sport {} accept", traffic.ports.listen));
    if let Some(vxlan) = &overlay.clear {
        insert(script, "guard", &format!("{leaving} udp dport {} accept", vxlan.port));
    }
    // These ports are ephemeral, so an exemption could apply to another program once the daemon is down. Without replies to
    // its probes, the tunnel sends from the main port.
    for port in &traffic.ports.spread {
        insert(script, "guard", &format!("oifname {TUN_NAME:?} meta iif 0 udp sport {port} {ip} daddr {set} drop"));
    }
}

/// Only the tunnel authenticates a subnet's addresses. A peer or a router may have one too, so the mesh's own ports and ICMP
/// errors pass. The rules are in the input and forward hooks, because `sources` runs before connection tracking.
fn drop_spoofed(script: &mut String, overlay: &Overlay, traffic: &SubnetTraffic, Networks { ip, set, .. }: &Networks) {
    let outside = OverlayDevices::new(overlay.clear.is_some()).except("iifname");
    let vxlan = overlay.clear.as_ref().map(|vxlan| format!(", {}", vxlan.port)).unwrap_or_default();
    let other_ports = format!("udp dport != {{ {}{vxlan} }}", traffic.ports.listen);
    // By number, because containers may lack /etc/protocols.
    let icmp = if *ip == "ip" { 1 } else { 58 };
    // Neighbour discovery is untracked, and passes too.
    let unrelated_icmp = format!("meta l4proto {icmp} ct state new,established,invalid");
    let other_protocols = format!("meta l4proto != {{ {icmp}, 17 }}");
    let unmarked = has_bypass_mark("meta", "!=");
    for (chain, udp, unless) in
        [("hide", other_ports.as_str(), unmarked.as_str()), (FROM_OUTSIDE, "meta l4proto 17", "")]
    {
        for packets in [udp, &unrelated_icmp, &other_protocols] {
            let spoofed = format!("{outside} {ip} saddr {set} {packets} {unless}");
            insert(script, chain, &format!("{spoofed} counter name {CLEAR_BLOCKED} drop"));
        }
    }
}

/// Pods and the subnet see each other's addresses, ahead of any other source NAT. Other senders get the node's address,
/// and need the same permission as for reaching pods.
fn enter_tunnel(script: &mut String, overlay: &Overlay, Networks { ip, family, set }: &Networks) {
    let (entering, keep) = (format!("oifname {TUN_NAME:?} {ip} daddr {set}"), format!("snat {ip} to {ip} saddr"));
    rule(script, KEEP_SOURCE, &format!("{entering} {ip} saddr @overlay{family} {keep}"));
    rule(script, KEEP_SOURCE, &format!("iifname {TUN_NAME:?} oifname \"{POD_LINK_PREFIX}*\" {ip} saddr {set} {keep}"));
    let own =
        if *family == 4 { overlay.own4.map(|own| own.to_string()) } else { overlay.own6.map(|own| own.to_string()) };
    if let Some(own) = own {
        rule(script, KEEP_SOURCE, &format!("{entering} snat {ip} to {own}"));
    }
    if !overlay.exposed {
        let outsider = format!("{ip} saddr != @unlinked{family} {ip} saddr != @allowed_sources{family}");
        rule(script, FROM_OUTSIDE, &format!("{entering} {outsider} counter name {OUTSIDE_SOURCE} drop"));
    }
}

/// The tunnel has already dropped packets to other destinations.
fn forward(script: &mut String, overlay: &Overlay, keeps_source: bool, Networks { ip, family, set }: &Networks) {
    let (keep, devices) = (format!("snat {ip} to {ip} saddr"), OverlayDevices::new(overlay.clear.is_some()));
    let translation = if keeps_source { &keep } else { "masquerade fully-random" };
    let leaving = devices.except("oifname");
    rule(script, KEEP_SOURCE, &format!("iifname {TUN_NAME:?} {leaving} {ip} daddr {set} {translation}"));
    if let Some(vxlan) = &overlay.clear {
        // After masquerading, peers would accept the packet as this host's own VXLAN traffic.
        let to_vxlan = format!("iifname {TUN_NAME:?} {ip} daddr {set} udp dport {}", vxlan.port);
        insert(script, FROM_OUTSIDE, &format!("{to_vxlan} counter name {CLEAR_REFUSED} drop"));
    }
    // Policy on the pod's node needs the client's address. Service traffic gets SNAT, since that node may not accept the route.
    let direct = format!("{ip} saddr {set} ct original {ip} daddr @overlay{family}");
    rule(script, KEEP_SOURCE, &format!("oifname {TUN_NAME:?} meta iif != 0 {direct} {keep}"));
}

/// A route does not publish the advertiser's own services, or allow directed broadcasts. Pings pass, as in the `hide` chain.
fn hide(script: &mut String, has_node_traffic: bool, Networks { ip, family, set }: &Networks) {
    // Node traffic filters these itself, and replies from pods may be addressed to them.
    let unlisted = if has_node_traffic { format!("{ip} daddr != @host{family}") } else { String::new() };
    let to_host = format!("iifname {TUN_NAME:?} {ip} daddr {set} {unlisted} fib daddr type != unicast");
    let icmp = if *family == 4 { "icmp" } else { "icmpv6" };
    insert(script, "sources", &format!("{to_host} counter name {HIDDEN} drop"));
    insert(script, "sources", &format!("iifname {TUN_NAME:?} {icmp} type echo-request fib daddr type local accept"));
}
