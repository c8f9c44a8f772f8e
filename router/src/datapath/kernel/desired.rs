//! The desired state of the kernel, and the routes and nexthop objects that follow from it. No I/O.
//!
//! - Each pod range, local or remote, is routed to the TUN with the node's overlay address as source.
//! - So are the virtual Service ranges, if Services exist. Packets that miss DNAT are rejected first.
//! - A peer's prefixes share one nexthop object per family, so one replacement moves them all.
//! - The node's own prefixes are unreachable, except for the host routes of its pods.
//! - An unreachable route with the highest metric covers each range, so routing fails closed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_api::health::PROBE_LINK;
use meshwork_sys::netlink::{Family, Nexthop, Route, RouteKind, RouteMtu, Scope};
use meshwork_wire::PeerId;

use super::add_on::AddOnTraffic;
use super::isolation::Isolation;
use super::mac_of;
use super::native::NativeTraffic;
use super::nexthop_ids::{self, PeerNexthops};
use super::node_traffic::NodeTraffic;
use super::probe::ProbeAddresses;
use super::ruleset::Ip;
use super::subnet_traffic::SubnetTraffic;
use super::vxlan::{VxlanConfig, VxlanDevices, VxlanPeer};
use super::{ROUTE_PROTOCOL, host_prefix};
use crate::services::Frontends;
use crate::services::addresses::{RANGE4, RANGE6};
use crate::services::properties::Affinities;

/// Any other route to the same prefix takes precedence.
const WORST_METRIC: u32 = u32::MAX;

/// The complete desired state of this node's datapath. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Desired {
    pub(crate) overlay: Arc<Overlay>,
    pub(crate) features: Features,
}

/// The optional parts of [`Desired`]. The objects of a feature that is `None` are deleted.
#[derive(Clone, Default)]
pub(crate) struct Features {
    pub(crate) nodes: Option<Arc<NodeTraffic>>,
    pub(crate) subnets: Option<Arc<SubnetTraffic>>,
    pub(crate) native: Option<Arc<NativeTraffic>>,
    pub(crate) add_on: Option<Arc<AddOnTraffic>>,
    pub(crate) isolation: Arc<Isolation>,
    /// The session affinity of [`Overlay::services`].
    pub(crate) service_affinities: Arc<Affinities>,
    /// The bound TCP listener, which the host firewall must admit.
    pub(crate) tcp_listener: Option<SocketAddr>,
    /// The peers whose traffic is counted because gossip cannot reach them.
    pub(crate) unreachable: Arc<BTreeSet<PeerId>>,
    /// The prefixes of the VXLAN peers to which not all of theirs may be routed. The rest follows the range's route into the tunnel.
    pub(crate) narrowed: Arc<BTreeMap<PeerId, BTreeSet<IpNet>>>,
    /// Rises whenever a block must leave an unencrypted path.
    pub(crate) block_withdrawals: u64,
}

impl Desired {
    /// The peer may already refuse unencrypted traffic, and readiness waits for the node's own addresses.
    pub(super) fn is_urgent_after(&self, before: &Self) -> bool {
        let is_kept = |path| self.features.native.as_ref().is_some_and(|native| native.paths.contains(path));
        self.overlay.withdraws_vxlan_path_of(&before.overlay)
            || !before.features.native.iter().flat_map(|native| &native.paths).all(is_kept)
            || self.overlay.abroad != before.overlay.abroad
            || self.features.block_withdrawals != before.features.block_withdrawals
            || (self.overlay.own4, self.overlay.own6) != (before.overlay.own4, before.overlay.own6)
    }
}

/// The desired devices, addresses and routes of the overlay itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlay {
    /// IPv4 range.
    pub range4: Ipv4Net,
    /// IPv6 range.
    pub range6: Ipv6Net,
    /// Pod ranges of remote clusters that differ from the local ones.
    pub abroad: BTreeSet<IpNet>,
    /// The node's own addresses, once leased.
    pub own4: Option<Ipv4Addr>,
    /// See `own4`.
    pub own6: Option<Ipv6Addr>,
    /// Prefixes from which this node allocates.
    pub local: BTreeSet<IpNet>,
    /// Prefixes owned by each peer.
    pub peers: BTreeMap<PeerId, BTreeSet<IpNet>>,
    /// Addresses of attached pods, by host interface name. IPv4 addresses after the first are floating.
    pub pods: BTreeMap<String, Vec<IpAddr>>,
    /// Addresses whose interfaces and routes another CNI plugin manages.
    pub unlinked: BTreeSet<IpAddr>,
    /// Source addresses that are exempt from masquerading.
    pub unmasqueraded: BTreeSet<IpAddr>,
    /// Whether the host accepts connections to its overlay addresses.
    pub exposed: bool,
    /// Listen addresses of the DNS server.
    pub dns: BTreeSet<SocketAddr>,
    /// The subset that is assigned to the host only for DNS.
    pub dns_only: BTreeSet<IpAddr>,
    /// Whether the TUN also gets the IPv4 DNS addresses. Some versions of systemd-resolved send queries through the
    /// configured link even if the server address is local.
    pub dns_by_tun: bool,
    /// MTU of the TUN, the VXLAN devices and the pods.
    pub mtu: u32,
    /// Path MTUs below `mtu`, by peer. Senders of larger packets get an ICMP error.
    pub narrow: BTreeMap<PeerId, u32>,
    /// VXLAN state, if this node allows unencrypted traffic.
    pub clear: Option<VxlanConfig>,
    /// Backends of virtual Service addresses. While `None`, the previous process's NAT rules are kept.
    pub services: Option<Arc<Frontends>>,
}

/// Routes and nexthop objects of the overlay.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Routing {
    pub(super) nexthops: BTreeMap<u32, Nexthop>,
    pub(super) routes: BTreeSet<Route>,
}

impl Routing {
    /// Stores the route in the kernel's canonical form, for comparison with a dump.
    fn add(&mut self, route: Route) {
        self.routes.insert(route.canonical());
    }
}

impl Overlay {
    /// Addresses of the TUN.
    pub(super) fn own_addresses(&self) -> impl Iterator<Item = IpNet> {
        let v4 = self.own4.map(|address| host_prefix(address.into()));
        let v6 = self.own6.map(|address| host_prefix(address.into()));
        let dns = self.dns_only.iter().filter(|address| self.dns_by_tun && address.is_ipv4());
        v4.into_iter().chain(v6).chain(dns.map(|address| host_prefix(*address)))
    }

    /// Every range of the overlay.
    pub(super) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        [IpNet::V4(self.range4), IpNet::V6(self.range6)].into_iter().chain(self.abroad.iter().copied())
    }

    /// The ranges of virtual Service addresses, unless there are known to be no Services: the NAT rules of a previous
    /// process need their routes.
    pub(super) fn service_ranges(&self) -> impl Iterator<Item = IpNet> {
        let has_services = self.services.as_ref().is_none_or(|services| services.are_any());
        [IpNet::V4(RANGE4), IpNet::V6(RANGE6)].into_iter().filter(move |_| has_services)
    }

    fn own(&self, prefix: IpNet) -> Option<IpAddr> {
        self.own_address(Ip::of(prefix))
    }

    pub(super) fn own_address(&self, ip: Ip) -> Option<IpAddr> {
        if ip == Ip::V4 { self.own4.map(IpAddr::from) } else { self.own6.map(IpAddr::from) }
    }

    /// Computes routes and nexthops from the interface indices of the TUN, the pod links and the VXLAN devices.
    pub(super) fn routing(&self, tun: u32, links: &BTreeMap<String, u32>, devices: VxlanDevices) -> Routing {
        let mut routing = Routing::default();
        for range in self.ranges() {
            routing.add(fallback_route(range));
            // A block that is the whole range has a route of its own, and the two would keep replacing each other.
            let is_block = self.peers.values().chain([&self.local]).any(|blocks| blocks.contains(&range));
            if let Some(own) = self.own(range).filter(|_| !is_block) {
                routing.add(Route { output: Some(tun), source: Some(own), ..unicast(range) });
            }
        }
        for range in self.service_ranges() {
            routing.add(match self.own(range) {
                Some(own) => Route { output: Some(tun), source: Some(own), ..unicast(range) },
                None => unreachable(range),
            });
        }
        for prefix in &self.local {
            // A block of one address must yield to the route of its pod.
            let is_single = prefix.prefix_len() == prefix.max_prefix_len();
            routing.add(if is_single { fallback_route(*prefix) } else { unreachable(*prefix) });
        }
        let ids = nexthop_ids::assign(self.peers.keys().copied());
        for (peer, prefixes) in &self.peers {
            if let Some(ids) = ids.get(peer) {
                // Always set an MTU: replacing a nexthop-object route without metrics keeps the old metrics. An
                // unlocked MTU does not apply to forwarded packets.
                let narrow = self.narrow.get(peer).map(|bytes| RouteMtu { bytes: *bytes, locked: true });
                let mtu = narrow.unwrap_or(RouteMtu { bytes: self.mtu, locked: false });
                self.add_peer(&mut routing, *ids, prefixes, mtu, |family| self.next_hop(*peer, family, tun, devices));
            }
        }
        for (link, addresses) in &self.pods {
            if let Some(index) = links.get(link) {
                for address in addresses {
                    let route = self.pod_route(*address, *index);
                    routing.add(match floating_gateway(addresses, *address) {
                        None => route,
                        gateway => Route { gateway, onlink: true, scope: Scope::Global, ..route },
                    });
                }
            }
        }
        for ProbeAddresses { pod, mirror } in ProbeAddresses::of(self.range4, self.range6) {
            // In an exhausted range, a block can consist of just one of these addresses.
            routing.routes.retain(|route| ![pod, mirror].map(host_prefix).contains(&route.destination));
            if self.own(host_prefix(mirror)).is_some() {
                routing.add(self.pod_route(mirror, tun));
                if let Some(link) = links.get(PROBE_LINK) {
                    routing.add(self.pod_route(pod, *link));
                }
            }
        }
        routing
    }

    fn add_peer(
        &self,
        routing: &mut Routing,
        ids: PeerNexthops,
        prefixes: &BTreeSet<IpNet>,
        mtu: RouteMtu,
        next_hop: impl Fn(Family) -> (u32, Option<IpAddr>),
    ) {
        for prefix in prefixes {
            let Some(own) = self.own(*prefix) else { continue };
            let (id, family) = match prefix {
                IpNet::V4(_) => (ids.v4, Family::V4),
                IpNet::V6(_) => (ids.v6, Family::V6),
            };
            let (output, gateway) = next_hop(family);
            let onlink = gateway.is_some_and(|gateway| gateway.is_ipv4());
            let nexthop = Nexthop { id, family, output: Some(output), gateway, onlink, protocol: ROUTE_PROTOCOL };
            routing.nexthops.insert(id, nexthop);
            // The nexthop object may gain a gateway later, which the kernel rejects for narrower scopes.
            let route = Route { nexthop: Some(id), source: Some(own), ..unicast(*prefix) };
            routing.add(Route { scope: Scope::Global, mtu: Some(mtu), ..route });
        }
    }

    /// The interface and gateway for a peer: VXLAN if that path is validated, otherwise the TUN.
    fn next_hop(&self, peer: PeerId, family: Family, tun: u32, devices: VxlanDevices) -> (u32, Option<IpAddr>) {
        let clear = self.clear.as_ref().and_then(|clear| clear.peers.get(&peer)?.next_hop(family, devices));
        clear.map_or((tun, None), |(output, gateway)| (output, Some(gateway)))
    }

    /// The route to a peer's host address, along the path of its pods. It uses no nexthop object, because the kernel
    /// deletes those when the daemon dies.
    pub(super) fn host_route(&self, peer: PeerId, address: IpAddr, tun: u32, devices: VxlanDevices) -> Route {
        let family = if address.is_ipv4() { Family::V4 } else { Family::V6 };
        let (output, gateway) = self.next_hop(peer, family, tun, devices);
        let onlink = gateway.is_some_and(|gateway| gateway.is_ipv4());
        let mtu = self.narrow.get(&peer).map(|bytes| RouteMtu { bytes: *bytes, locked: true });
        Route { output: Some(output), gateway, onlink, mtu, scope: Scope::Global, ..unicast(host_prefix(address)) }
    }

    /// A route into the tunnel, with the path MTU of `peer`. `None` until the node has an address of that family.
    pub(super) fn tunnel_route(&self, prefix: IpNet, peer: Option<PeerId>, tun: u32) -> Option<Route> {
        let mtu = peer.and_then(|peer| self.narrow.get(&peer)).map(|bytes| RouteMtu { bytes: *bytes, locked: true });
        Some(Route { output: Some(tun), source: Some(self.own(prefix)?), mtu, scope: Scope::Global, ..unicast(prefix) })
    }

    /// Peers that are routed over VXLAN in at least one family, with their underlay addresses.
    pub(super) fn in_clear(&self, devices: VxlanDevices) -> BTreeMap<PeerId, IpAddr> {
        let peers = self.clear.iter().flat_map(|clear| &clear.peers);
        let goes =
            |peer: &VxlanPeer| [Family::V4, Family::V6].iter().any(|family| peer.next_hop(*family, devices).is_some());
        peers.filter(|(_, peer)| goes(peer)).map(|(id, peer)| (*id, peer.remote)).collect()
    }

    /// Underlay addresses of inherited VXLAN paths whose peers are not known yet, by MAC address.
    pub(super) fn left_in_clear(&self, devices: VxlanDevices) -> BTreeMap<[u8; 6], IpAddr> {
        let known: BTreeSet<[u8; 6]> = self.peers.keys().map(|peer| mac_of(*peer)).collect();
        let left = self.clear.iter().flat_map(|clear| &clear.inherited);
        left.filter(|(mac, left)| !known.contains(*mac) && devices.towards(left.remote).is_some())
            .map(|(mac, left)| (*mac, left.remote))
            .collect()
    }

    /// Whether an unencrypted path in `before` has been withdrawn or changed.
    fn withdraws_vxlan_path_of(&self, before: &Self) -> bool {
        match (&self.clear, &before.clear) {
            (Some(clear), Some(before)) => clear.withdraws_path_of(before),
            (clear, before) => clear.is_none() && before.is_some(),
        }
    }

    fn pod_route(&self, address: IpAddr, index: u32) -> Route {
        let prefix = host_prefix(address);
        Route { output: Some(index), source: self.own(prefix), ..unicast(prefix) }
    }
}

/// The pod's leased address, if `address` is a floating one. It serves as the next hop, so that no neighbour entry stays
/// behind when the address moves.
pub(super) fn floating_gateway(of_pod: &[IpAddr], address: IpAddr) -> Option<IpAddr> {
    of_pod.iter().copied().find(IpAddr::is_ipv4).filter(|leased| address.is_ipv4() && *leased != address)
}

/// One of our routes, without a next hop.
fn unicast(destination: IpNet) -> Route {
    let scope = if matches!(destination, IpNet::V4(_)) { Scope::Link } else { Scope::Global };
    Route { scope, protocol: ROUTE_PROTOCOL, ..Route::new(destination) }
}

/// Rejects packets for which there is no other route to the same prefix.
pub(super) fn fallback_route(destination: IpNet) -> Route {
    Route { metric: WORST_METRIC, ..unreachable(destination) }
}

fn unreachable(destination: IpNet) -> Route {
    Route { kind: RouteKind::Unreachable, scope: Scope::Global, ..unicast(destination) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const PEER: PeerId = PeerId([1; 16]);

    fn net(text: &str) -> IpNet {
        text.parse().expect("a prefix")
    }

    pub(in crate::datapath::kernel) fn overlay() -> Overlay {
        Overlay {
            range4: "10.32.0.0/12".parse().expect("a prefix"),
            range6: "fd4d:6573:6877::/48".parse().expect("a prefix"),
            abroad: BTreeSet::new(),
            own4: Some(Ipv4Addr::new(10, 32, 0, 1)),
            own6: "fd4d:6573:6877:1::1".parse().ok(),
            local: BTreeSet::from([net("10.32.0.0/13")]),
            peers: BTreeMap::from([(PEER, BTreeSet::from([net("10.40.0.0/13"), net("fd4d:6573:6877:2::/112")]))]),
            pods: BTreeMap::from([("mw0123456789a".to_owned(), vec!["10.32.0.2".parse().expect("an address")])]),
            unlinked: BTreeSet::new(),
            unmasqueraded: BTreeSet::new(),
            exposed: false,
            dns: BTreeSet::new(),
            dns_only: BTreeSet::new(),
            dns_by_tun: false,
            mtu: 1400,
            narrow: BTreeMap::new(),
            clear: None,
            services: None,
        }
    }

    fn to(routing: &Routing, destination: &str) -> Vec<Route> {
        routing.routes.iter().filter(|route| route.destination == net(destination)).cloned().collect()
    }

    #[test]
    fn each_range_has_a_tun_route_and_an_unreachable_fallback() {
        let routing = overlay().routing(5, &BTreeMap::new(), VxlanDevices::default());
        for range in ["10.32.0.0/12", "fd4d:6573:6877::/48"] {
            let routes = to(&routing, range);
            let closed = routes.iter().find(|route| route.kind == RouteKind::Unreachable).expect("a closing route");
            let open = routes.iter().find(|route| route.kind == RouteKind::Unicast).expect("a route to the TUN");
            assert_eq!((closed.metric, open.output), (WORST_METRIC, Some(5)));
            assert!(open.metric < closed.metric && open.source.is_some());
        }
    }

    #[test]
    fn remote_cluster_ranges_are_routed_like_local_ones() {
        let overlay = Overlay { abroad: BTreeSet::from([net("10.64.0.0/12")]), ..overlay() };
        let routes = to(&overlay.routing(5, &BTreeMap::new(), VxlanDevices::default()), "10.64.0.0/12");
        let kinds: Vec<_> = routes.iter().map(|route| (route.kind, route.output, route.source.is_some())).collect();
        assert!(
            kinds.contains(&(RouteKind::Unicast, Some(5), true))
                && kinds.contains(&(RouteKind::Unreachable, None, false))
        );
    }

    #[test]
    fn a_range_that_one_peer_owns_has_only_that_peers_route_and_the_fallback() {
        let abroad = BTreeSet::from([net("10.64.0.0/12")]);
        let overlay = Overlay { peers: BTreeMap::from([(PEER, abroad.clone())]), abroad, ..overlay() };
        let mut routes = to(&overlay.routing(5, &BTreeMap::new(), VxlanDevices::default()), "10.64.0.0/12");
        routes.retain(|route| route.metric != WORST_METRIC);
        assert!(matches!(routes[..], [Route { nexthop: Some(_), .. }]), "{routes:?}");
    }

    #[test]
    fn virtual_addresses_are_routed_only_where_there_are_services() {
        let routes = |frontends: Frontends| {
            let overlay = Overlay { services: Some(Arc::new(frontends)), ..overlay() };
            let routing = overlay.routing(5, &BTreeMap::new(), VxlanDevices::default());
            [RANGE4.to_string(), RANGE6.to_string()].map(|range| to(&routing, &range).len())
        };
        assert_eq!(routes(Frontends::default()), [0, 0]);
        assert_eq!(routes(Frontends { has_unanswered: true, ..Frontends::default() }), [1, 1]);
    }

    #[test]
    fn a_node_without_an_address_has_only_unreachable_routes() {
        let routing =
            Overlay { own4: None, own6: None, ..overlay() }.routing(5, &BTreeMap::new(), VxlanDevices::default());
        assert!(routing.routes.iter().all(|route| route.kind == RouteKind::Unreachable));
        assert!(routing.nexthops.is_empty());
    }

    #[test]
    fn a_peers_prefixes_share_its_nexthop_of_the_family() {
        let routing = overlay().routing(5, &BTreeMap::new(), VxlanDevices::default());
        let [v4] = &to(&routing, "10.40.0.0/13")[..] else { panic!("one route") };
        let [v6] = &to(&routing, "fd4d:6573:6877:2::/112")[..] else { panic!("one route") };
        assert_eq!(routing.nexthops.len(), 2);
        assert_ne!(v4.nexthop, v6.nexthop);
        assert_eq!(routing.nexthops[&v4.nexthop.expect("an id")].family, Family::V4);
    }

    #[test]
    fn routes_to_a_peer_carry_its_path_mtu() {
        let narrow = Overlay { narrow: BTreeMap::from([(PEER, 1280)]), ..overlay() };
        let routing = narrow.routing(5, &BTreeMap::new(), VxlanDevices::default());
        let mtu = Some(RouteMtu { bytes: 1280, locked: true });
        assert_eq!([to(&routing, "10.40.0.0/13")[0].mtu, to(&routing, "10.32.0.0/12")[0].mtu], [mtu, None]);
    }

    #[test]
    fn a_pod_is_routed_once_its_link_exists() {
        let links = BTreeMap::from([("mw0123456789a".to_owned(), 9)]);
        assert!(to(&overlay().routing(5, &BTreeMap::new(), VxlanDevices::default()), "10.32.0.2/32").is_empty());
        assert_eq!(to(&overlay().routing(5, &links, VxlanDevices::default()), "10.32.0.2/32")[0].output, Some(9));
    }

    #[test]
    fn a_validated_vxlan_path_changes_only_the_nexthop() {
        let peer = |proven| VxlanPeer {
            remote: [192, 0, 2, 1].into(),
            mac: [2, 0, 0, 0, 0, 1],
            gateway4: Some(Ipv4Addr::new(10, 40, 0, 0)),
            proven,
        };
        let clear = |proven| VxlanConfig {
            port: 6784,
            mac: [2, 0, 0, 0, 0, 9],
            pairs: BTreeSet::new(),
            peers: BTreeMap::from([(PEER, peer(proven))]),
            inherited: BTreeMap::new(),
        };
        let devices = VxlanDevices { v4: Some(7), v6: None };
        let routing = |clear, devices| Overlay { clear, ..overlay() }.routing(5, &BTreeMap::new(), devices);
        let outputs = |routing: &Routing| routing.nexthops.values().map(|nexthop| nexthop.output).collect::<Vec<_>>();

        let proven = routing(Some(clear(true)), devices);
        assert_eq!(outputs(&proven), [Some(7), Some(7)]);
        let in_clear = |clear, devices| Overlay { clear, ..overlay() }.in_clear(devices);
        assert_eq!(in_clear(Some(clear(true)), devices), BTreeMap::from([(PEER, [192, 0, 2, 1].into())]));
        assert!(in_clear(Some(clear(false)), devices).is_empty());
        let takes = |now: Option<VxlanConfig>, before| {
            let (now, before) = (Overlay { clear: now, ..overlay() }, Overlay { clear: before, ..overlay() });
            now.withdraws_vxlan_path_of(&before)
        };
        assert!(takes(Some(clear(false)), Some(clear(true))) && takes(None, Some(clear(true))));
        assert!(!takes(Some(clear(true)), Some(clear(false))) && !takes(Some(clear(true)), None) && !takes(None, None));
        assert!(in_clear(Some(clear(true)), VxlanDevices::default()).is_empty());
        let gateways: Vec<_> = proven.nexthops.values().filter_map(|nexthop| nexthop.gateway).collect();
        assert_eq!(gateways, ["10.40.0.0", "fe80::ff:fe00:1"].map(|text| text.parse::<IpAddr>().expect("an address")));
        let encrypted = routing(None, devices);
        assert_eq!(proven.routes, encrypted.routes, "routes stay as they are");
        for other in
            [routing(Some(clear(false)), devices), routing(Some(clear(true)), VxlanDevices::default()), encrypted]
        {
            assert_eq!(outputs(&other), [Some(5), Some(5)]);
        }
    }
}
