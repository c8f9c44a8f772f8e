//! The daemon's chains, hook priorities, marks and routing tables, which it must fit in with those of other software.
//!
//! A chain that several features share is an enum of stages. A packet meets the stages in the order of their declaration.

use super::balancer::HAIRPIN;
use super::ruleset::Hook::{Forward, Input, Output, Postrouting, Prerouting};
use super::ruleset::{Chain, Mark, stages};

stages! {
    /// Accepts overlay sources only on overlay devices. It runs before connection tracking.
    Sources = Chain::filter("sources", Prerouting, -310) => {
        NativePeers, OldNetwork, HideAdvertiser, ByInterface, Overlay, AnnouncedServices, AddOn
    }
    /// Decapsulated VXLAN packets.
    VxlanInner = Chain::regular("clear_inside") => { OldNetwork, HostAddresses, Pods }
    /// Runs between connection tracking and DNAT.
    NodeInbound = Chain::filter("node_inbound", Prerouting, -140) => { OldNetwork, HostAddresses }
    /// Protects the host's own services.
    Hide = Chain::filter("hide", Input, 0) => { SpoofedSubnets, AnnouncedPods, NodeAddresses }
    /// Keeps machines without the mesh secret from reaching pods through this node.
    FromOutside = Chain::filter("from_outside", Forward, -20) => {
        NativePeers, OldNetwork, NestedVxlan, SpoofedSubnets, Announced, AddOn, Perimeter, AcceptedSubnets
    }
    /// Exempts the host's outer VXLAN packets and native probes from connection tracking.
    Untrack = Chain::filter("clear", Output, -310) => { NativeProbes, Vxlan }
    /// Runs ahead of the source NAT of other software. The first source NAT of a connection wins.
    KeepSource = Chain::nat("keep_source", Postrouting, 95) => {
        Pods, HostAddresses, AnnouncedPods, Subnets, OldNetwork, ServicesOverVxlan, NativePeers, AddOn
    }
    /// Source NAT at the edge of the overlay.
    Translate = Chain::nat("translate", Postrouting, 100) => { HostAddresses, Edge }
    /// Runs last. `Overlay` accepts everything on overlay devices, so later stages see only the underlay.
    Guard = Chain::filter("guard", Postrouting, 300) => {
        NativePeers, AcceptedSubnets, SubnetExits, AnnouncedServices, Overlay, HostAddresses, AddOn, Perimeter
    }
    /// Keeps the host from becoming a router just because `meshd` enabled IP forwarding.
    Transit = Chain::regular("transit") => { OldNetwork, Perimeter }
}

/// Packets from pods.
pub(super) const POD_SOURCES: Chain<'_> = Chain::regular("pod_sources");
/// Outer VXLAN packets in both directions.
pub(super) const VXLAN_OUTER: Chain<'_> = Chain::regular("clear_outside");
/// DNS queries from the host, and all responses.
pub(super) const DNS: Chain<'_> = Chain::filter("names", Output, -310);
/// Translates mesh addresses to those of another CNI's pods, ahead of that CNI's own DNAT.
pub(super) const ADD_ON_INBOUND: Chain<'_> = Chain::nat("add_on_inbound", Prerouting, -104);
pub(super) const PROBE: Chain<'_> = Chain::nat("probe", Postrouting, 90);
/// Drops pod packets that escaped masquerading.
pub(super) const TO_OUTSIDE: Chain<'_> = Chain::regular("to_outside");
pub(super) const ISOLATION: Chain<'_> = Chain::filter("isolation", Postrouting, 80);
/// Runs after network policy, so that it counts only allowed traffic.
pub(super) const TO_UNREACHABLE: Chain<'_> = Chain::filter("to_unreachable", Postrouting, 310);
/// Runs after connection tracking.
pub(super) const FROM_UNREACHABLE: Chain<'_> = Chain::filter("from_unreachable", Prerouting, -130);

/// Exempt packets that IPVS has routed into the overlay.
pub(super) const NODE_REROUTE: Chain<'_> = Chain::route("node_reroute", 0);
/// Runs after DNAT, which restores the destination of masqueraded replies.
pub(super) const NODE_MARKING: Chain<'_> = Chain::filter("node_marking", Prerouting, -90);
/// Packets that are about to reach an encrypting node through the underlay.
pub(super) const NODE_GUARD: Chain<'_> = Chain::regular("node_guard");
/// Decapsulated VXLAN packets with a valid source.
pub(super) const NODE_VXLAN: Chain<'_> = Chain::regular("node_vxlan");

/// Marks the inbound packets of connections that bypass the accepted ranges. Runs between connection tracking and routing.
pub(super) const SUBNET_BYPASS: Chain<'_> = Chain::filter("subnet_bypass", Prerouting, -145);
/// Packets that are about to leave for an advertised network.
pub(super) const SUBNET_EXITS: Chain<'_> = Chain::regular("subnet_exits");

/// Packets whose source belongs to the peer that sent them.
pub(super) const NATIVE_INBOUND: Chain<'_> = Chain::regular("native_inbound");
/// Probes in postrouting.
pub(super) const NATIVE_PROBES: Chain<'_> = Chain::regular("native_probes");
/// Runs after DNAT.
pub(super) const NATIVE_MARKING: Chain<'_> = Chain::filter("native_marking", Prerouting, -90);

/// The base chains of `inet meshwork-services`. `delivered` and `translated` record session affinity before any source NAT.
pub(super) const SERVICE_CHAINS: [Chain<'_>; 7] = [
    Chain::nat("pods", Prerouting, -105),
    Chain::nat("host", Output, -105),
    Chain::nat("delivered", Input, 80),
    Chain::nat("translated", Postrouting, 80),
    Chain::nat(HAIRPIN, Postrouting, 90),
    Chain::filter("forwarded", Forward, -10),
    Chain::filter("sent", Output, 0),
];

/// The base chains of `inet meshwork-proxy`. DNAT precedes that of kube-proxy's leftover rules. The first source NAT ends a
/// hook, so `translated` precedes all of them. `source_nat` follows [`KeepSource`].
pub(crate) const PROXY_CHAINS: [Chain<'_>; 5] = [
    Chain::nat("prerouting", Prerouting, -101),
    Chain::nat("output", Output, -101),
    Chain::nat("delivered", Input, 80),
    Chain::nat("translated", Postrouting, 80),
    Chain::nat("source_nat", Postrouting, 99),
];

/// Ahead of the policy chain that replaces the placeholder, so that a packet in flight meets one of the two.
pub(super) const PLACEHOLDER_PRIORITY: i32 = -1;
/// After the policy chain, and apart from the interlock that `mesh-npc` holds for its own table.
pub(super) const INTERLOCK_PRIORITY: i32 = 1001;

/// A pod's packet to a node, in a connection that did not arrive through the overlay.
pub(super) const UNDERLAY_MARK: Mark = Mark::packet(0x8);
/// The bit of earlier releases. To Talos KubeSpan it means that a packet is already encrypted.
pub(super) const FORMER_UNDERLAY_MARK: u32 = 0x20;
/// Routing rules test both bits, so that they suit the firewall on either side of a takeover.
pub(super) const UNDERLAY_MASK: u32 = UNDERLAY_MARK.bit | FORMER_UNDERLAY_MARK;
/// Its only effect is that setting it repeats the route lookup.
pub(super) const REROUTE_MARK: Mark = Mark::packet(0x10);
/// kube-proxy's request for masquerading, at its default `masqueradeBit`.
pub(super) const KUBE_PROXY_MARK: Mark = Mark::packet(0x4000);
/// A node opened the connection through the overlay.
pub(super) const OVERLAY_MARK: Mark = Mark::connection(0x10);
/// By these, the host firewall recognises the service proxy's translated connections and health checks.
pub(crate) const SERVICE_MARK: Mark = Mark::connection(0x2000);
pub(crate) const HEALTH_CHECK_MARK: Mark = Mark::connection(0x4000);
/// The packet mark of sockets that bypass the accepted ranges, and the connection mark of their connections. It is a whole
/// byte, so that another program's mark is unlikely to take its packets out of the tunnel.
pub(crate) const BYPASS_MARK: u32 = 0x5300_0000;
pub(super) const BYPASS_MASK: u32 = 0xff00_0000;

/// Routes to the host addresses of all peers that take part.
pub(super) const REPLY_TABLE: u32 = 6783;
/// Routes to those that are subject to node encryption.
pub(super) const ENCRYPTION_TABLE: u32 = 6784;
/// Routes to the accepted subnet ranges.
pub(super) const ACCEPTED_TABLE: u32 = 6785;
/// Routes that lead an advertised network's packets to remote pods through the tunnel instead of VXLAN.
pub(super) const RETURN_TABLE: u32 = 6786;
/// Each table can hold routes to all peers. Local prefixes that would need a further one are not routed natively.
pub(super) const NATIVE_TABLES: [u32; 4] = [6787, 6788, 6789, 6790];
