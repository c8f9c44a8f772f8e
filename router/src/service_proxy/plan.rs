//! Computes one Service's frontends and their backends on this node, by kube-proxy's rules. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use meshwork_sys::netlink::Family;

use super::objects::{Endpoint, Hint, Port, Service, Slice};
use crate::datapath::kernel::balancer::{self, Class, Item, Rule, Scope};
use crate::services::Frontend;

const LOCAL: &str = "Local";

/// Bounds the memory of one Service, whose addresses, ports and endpoints multiply. A frontend counts as its endpoints and
/// source ranges, plus [`FRONTEND_ELEMENTS`].
pub(super) const MAX_ELEMENTS: usize = 262_144;
const FRONTEND_ELEMENTS: usize = 4;

/// What a plan needs to know about this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Site {
    pub(super) name: String,
    pub(super) zone: Option<String>,
    pub(super) node_port_addresses: BTreeSet<IpAddr>,
}

/// The source of a frontend. If Services claim the same one, the first kind wins, so that an external IP cannot capture
/// an address that Kubernetes has assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalIp,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ClusterIp => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
            Self::ExternalIp => "ExternalIP",
        }
    }
}

/// The usable endpoints of one port in one address family.
#[derive(Debug, Default)]
pub(super) struct Backends {
    cluster: Vec<SocketAddr>,
    local: Vec<SocketAddr>,
    /// All that still answer, sorted. They keep their UDP flows even if they get no new ones.
    pub(super) serving: Vec<SocketAddr>,
    /// Those that may run on this node.
    hairpin: Vec<IpAddr>,
}

/// What this node does with connections to a frontend.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) frontend: Frontend,
    pub(super) service: Arc<Service>,
    pub(super) kind: Kind,
    pub(super) backends: Arc<Backends>,
    /// `None` admits every source.
    pub(super) source_ranges: Option<Vec<IpNet>>,
}

impl Binding {
    /// The backends for a class of clients, if the frontend treats that class separately.
    pub(super) fn backends_in(&self, scope: Scope) -> Option<&[SocketAddr]> {
        let is_local = self.has_local_policy();
        match (scope, self.kind) {
            (Scope::Cluster, Kind::ClusterIp) if is_local => Some(&self.backends.local),
            (Scope::Cluster, _) => Some(&self.backends.cluster),
            (Scope::Local, kind) => (kind != Kind::ClusterIp && is_local).then_some(&self.backends.local[..]),
        }
    }

    /// The number of backends that a `Local` traffic policy leaves.
    pub(super) fn local_count(&self) -> Option<usize> {
        self.has_local_policy().then_some(self.backends.local.len())
    }

    fn has_local_policy(&self) -> bool {
        let spec = &self.service.spec;
        LOCAL
            == if self.kind == Kind::ClusterIp { &spec.internal_traffic_policy } else { &spec.external_traffic_policy }
    }

    /// The lowest rank gets a frontend that several Services claim: by kind, then the oldest.
    pub(super) fn rank(&self) -> impl Ord {
        let metadata = &self.service.metadata;
        (self.kind, &metadata.creation_timestamp, &metadata.namespace, &metadata.name)
    }

    /// The rules and elements that implement it.
    pub(super) fn items(&self) -> Vec<Item> {
        let (frontend, family, affinity) = (self.frontend, Family::of(self.frontend.address), self.service.affinity());
        let classes = [
            (Class::All, true),
            (Class::WithoutEndpoints, self.backends.serving.is_empty()),
            (Class::ExternalLocal, self.backends_in(Scope::Local).is_some()),
            (Class::Restricted, self.source_ranges.is_some()),
        ];
        let classes = classes.into_iter().filter(|(_, applies)| *applies);
        let mut items = Vec::from_iter(classes.map(|(class, _)| Item::Frontend(class, frontend)));
        items.extend((self.kind == Kind::ClusterIp).then_some(Item::ClusterIp(frontend.address)));
        items.extend(self.backends.hairpin.iter().copied().map(Item::Hairpin));
        items.extend(affinity.map(|seconds| Item::AffinityTimeout(frontend, seconds)));
        if let Some(ranges) = &self.source_ranges {
            items.push(Item::Rule(family, Rule::FilterSources));
            items.extend(ranges.iter().map(|range| Item::SourceRange(frontend, *range)));
        }
        for scope in [Scope::Cluster, Scope::Local] {
            let Some(backends) = self.backends_in(scope) else { continue };
            items.extend(balancer::items(scope, frontend, backends));
            let rules = affinity.into_iter().flat_map(|seconds| [Rule::Recall(scope), Rule::Remember(scope, seconds)]);
            items.extend(rules.map(|rule| Item::Rule(family, rule)));
        }
        items
    }
}

/// The elements that a Service needs, counted only until they exceed [`MAX_ELEMENTS`].
pub(super) fn elements(service: &Arc<Service>, slices: &[Slice], site: &Site) -> usize {
    visit_bindings(service, slices, site, MAX_ELEMENTS, drop)
}

/// The frontends of a Service in the families of its cluster IPs, as far as they fit in `room` elements.
pub(super) fn bindings(service: &Arc<Service>, slices: &[Slice], site: &Site, room: usize) -> Vec<Binding> {
    let mut bindings = Vec::new();
    visit_bindings(service, slices, site, room, |binding| bindings.push(binding));
    bindings
}

/// Returns the elements of the bindings that fit, and of the first that does not.
fn visit_bindings(
    service: &Arc<Service>,
    slices: &[Slice],
    site: &Site,
    room: usize,
    mut visit: impl FnMut(Binding),
) -> usize {
    let (sources, mut elements) = (SourceRanges::of(service, site), 0);
    visit_frontends(service, slices, site, |kind, frontend, backends| {
        let sources = sources.as_ref().filter(|_| kind == Kind::LoadBalancer);
        let source_ranges = sources.map(|ranges| ranges[usize::from(frontend.address.is_ipv6())].at(frontend.address));
        elements += FRONTEND_ELEMENTS + backends.serving.len() + source_ranges.as_ref().map_or(0, Vec::len);
        let (service, backends) = (Arc::clone(service), Arc::clone(backends));
        (elements <= room).then(|| visit(Binding { frontend, service, kind, backends, source_ranges }))
    });
    elements
}

/// Visits the cluster IPs first, and stops when `add` returns `None`.
fn visit_frontends(
    service: &Service,
    slices: &[Slice],
    site: &Site,
    mut add: impl FnMut(Kind, Frontend, &Arc<Backends>) -> Option<()>,
) -> Option<()> {
    let mut ports = Vec::new();
    for address in service.cluster_ips() {
        for port in &service.spec.ports {
            let (Some(protocol), Some(number)) = (port.protocol(), port.number()) else { continue };
            let frontend = Frontend { address, protocol, port: number };
            let chosen = Arc::new(backends(&endpoints(slices, port, Family::of(address)), site));
            add(Kind::ClusterIp, frontend, &chosen)?;
            ports.push((frontend, port.node_port(), chosen));
        }
    }
    let mut others = BTreeSet::from_iter(site.node_port_addresses.iter().map(|address| (Kind::NodePort, *address)));
    others.extend(service.load_balancer_ips().map(|address| (Kind::LoadBalancer, address)));
    others.extend(service.external_ips().map(|address| (Kind::ExternalIp, address)));
    let (v4, v6): (Vec<_>, Vec<_>) = others.into_iter().partition(|(_, address)| address.is_ipv4());
    for (frontend, node_port, chosen) in ports {
        for &(kind, address) in if frontend.address.is_ipv4() { &v4 } else { &v6 } {
            let Some(port) = (if kind == Kind::NodePort { node_port } else { Some(frontend.port) }) else { continue };
            add(kind, Frontend { address, port, ..frontend }, &chosen)?;
        }
    }
    Some(())
}

/// The ready endpoints on this node, for the health check. A dual-stack pod counts once.
pub(super) fn ready_local_endpoints(slices: &[Slice], site: &Site) -> usize {
    let local = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let local = local.filter(|endpoint| endpoint.is_ready() && endpoint.node_name.as_ref() == Some(&site.name));
    let (v4, v6): (BTreeSet<_>, BTreeSet<_>) = local.filter_map(Endpoint::address).partition(IpAddr::is_ipv4);
    v4.len().max(v6.len())
}

/// The ready and the draining endpoints. One that is moving between slices is in both, and counts once.
fn endpoints<'a>(slices: &'a [Slice], port: &Port, family: Family) -> BTreeMap<SocketAddr, &'a Endpoint> {
    let mut found = BTreeMap::new();
    for slice in slices {
        let mut ports = slice.ports.iter().flatten();
        let target = ports.find(|target| target.name == port.name && target.protocol() == port.protocol());
        let Some(target) = target.and_then(Port::number) else { continue };
        for endpoint in
            slice.endpoints.iter().flatten().filter(|endpoint| endpoint.is_ready() || endpoint.is_draining())
        {
            let Some(address) = endpoint.address().filter(|address| Family::of(*address) == family) else { continue };
            let known = found.entry(SocketAddr::new(address, target)).or_insert(endpoint);
            if !known.is_ready() {
                *known = endpoint;
            }
        }
    }
    found
}

/// Draining endpoints are used only where no ready one is left (KEP-1669). Hints count only if every ready endpoint has
/// one and some are for this node or zone (KEP-2433, KEP-3015).
fn backends(endpoints: &BTreeMap<SocketAddr, &Endpoint>, site: &Site) -> Backends {
    let select = |wanted: &dyn Fn(&Endpoint) -> bool| {
        let selected = endpoints.iter().filter(|(_, endpoint)| wanted(endpoint)).map(|(address, _)| *address);
        Some(Vec::from_iter(selected)).filter(|selected| !selected.is_empty())
    };
    let hinted = |hints: fn(&Endpoint) -> &[Hint], own: Option<&String>| {
        let is_complete = endpoints.values().all(|endpoint| !endpoint.is_ready() || !hints(endpoint).is_empty());
        let own = own.filter(|_| is_complete)?;
        select(&|endpoint| endpoint.is_ready() && hints(endpoint).iter().any(|hint| hint.name == *own))
    };
    let is_local = |endpoint: &Endpoint| endpoint.node_name.as_ref() == Some(&site.name);
    let serving = Vec::from_iter(endpoints.keys().copied());
    let cluster = hinted(|endpoint| &endpoint.hints.for_nodes, Some(&site.name))
        .or_else(|| hinted(|endpoint| &endpoint.hints.for_zones, site.zone.as_ref()))
        .or_else(|| select(&Endpoint::is_ready))
        .unwrap_or_else(|| serving.clone());
    let local = select(&|endpoint| is_local(endpoint) && endpoint.is_ready()).or_else(|| select(&is_local));
    let hairpin = select(&|endpoint| is_local(endpoint) || endpoint.node_name.is_none()).unwrap_or_default();
    Backends {
        cluster,
        local: local.unwrap_or_default(),
        serving,
        hairpin: hairpin.iter().map(SocketAddr::ip).collect(),
    }
}

/// The sources of one address family that may reach a load balancer. A list without a valid range of the family admits none.
struct SourceRanges {
    /// Aggregated, because the kernel refuses overlapping elements.
    ranges: Vec<IpNet>,
    admits_node: bool,
}

impl SourceRanges {
    /// For IPv4 and IPv6, unless the Service admits every source.
    fn of(service: &Service, site: &Site) -> Option<[Self; 2]> {
        let given = Some(&service.spec.load_balancer_source_ranges).filter(|given| !given.is_empty())?;
        let parsed = given.iter().filter_map(|text| text.trim().parse::<IpNet>().ok());
        let families: (Vec<_>, Vec<_>) = parsed.partition(|range| range.addr().is_ipv4());
        Some(<[_; 2]>::from(families).map(|ranges| {
            let admits_node = ranges.iter().any(|range| site.node_port_addresses.iter().any(|own| range.contains(own)));
            Self { ranges: IpNet::aggregate(&ranges), admits_node }
        }))
    }

    /// A node that has the load balancer's address on an interface uses it as the source of its own connections.
    fn at(&self, address: IpAddr) -> Vec<IpNet> {
        let own = self.admits_node.then(|| address.into());
        IpNet::aggregate(&self.ranges.iter().copied().chain(own).collect())
    }
}
