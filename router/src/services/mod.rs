//! Multi-cluster services: local [`exports`], the [`registry`] of all exports, and the [`Directory`] that merges them.
//!
//! The directory is a pure function of the exports and of the distances to their nodes. It gives each service its
//! [`ports`], VIPs ([`addresses`]) and ordered endpoints: the local cluster first, then the nearest, then unreachable
//! nodes. Dead nodes are left out. Equal names in two clusters are one service (KEP-1645). In a conflict the local
//! cluster wins, then the older export; ages are self-reported, so they never override the local cluster.
//! [`properties`] can spread a service over all clusters, and let an older trusted export decide its type.
//!
//! Exports are untrusted: [`sanitize`] validates them, and all sizes are bounded, with priority for the local cluster
//! and equal shares for namespaces.

pub mod addresses;
pub(crate) mod exports;
mod ports;
pub(crate) mod properties;
pub(crate) mod registry;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use meshwork_api::quota::{divide, fair_order};
use meshwork_dns::zones::mesh::Reach;
use meshwork_gossip::limits::{ENTRY_OVERHEAD, MAX_SPLIT_VALUE};
use meshwork_wire::service::{MAX_LABEL_LEN, ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord};
use meshwork_wire::{PeerId, frame};

use self::ports::{MergedPorts, rearranged};
use self::properties::{Resolution, Resolutions, is_spread};

pub use crate::compat::services::*;

/// More than the largest clusters export. The local cluster's services are kept first, then each namespace's oldest.
pub const MAX_SERVICES: usize = 4096;

/// Bytes of a node's gossip quota for services. A thousand fit with long names and several ports and endpoints each.
pub const SERVICE_QUOTA: usize = MAX_SPLIT_VALUE;

/// Endpoints of one Service.
const MAX_ENDPOINTS: usize = 16_384;

/// Ports of one Service.
const MAX_PORTS: usize = 64;

/// Backends per port on a node whose NAT table is full. Each node then picks its own subset; otherwise it uses all.
pub const MAX_BACKENDS: usize = 16;

/// NAT entries on one node, over all VIPs and ports.
const MAX_TRANSLATED: usize = 64 * MAX_SERVICES;

/// NAT entries for one exporter: several times what a full node serves.
const MAX_TRANSLATED_OF_MEMBER: usize = MAX_TRANSLATED / 8;

/// Clusters that export one service.
const MAX_CLUSTERS: usize = 64;

/// Conflicts reported per service.
const MAX_CONFLICTS: usize = 16;

/// A node and its exports.
#[derive(Debug, Clone)]
pub struct Provider {
    /// The node.
    pub peer: PeerId,
    /// Its cluster.
    pub cluster: String,
    /// Its distance from this node.
    pub reach: Reach,
    /// Its exports, after [`sanitize`].
    pub services: Vec<(ServiceKey, ServiceRecord)>,
}

/// All exported services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directory {
    /// By name.
    pub services: BTreeMap<ServiceKey, Service>,
}

/// One Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Whether its name resolves directly to the endpoints.
    pub is_headless: bool,
    /// Ports by which clients reach it.
    pub ports: Vec<ServicePort>,
    /// The VIPs for all endpoints; empty if it is headless.
    pub addresses: Vec<IpAddr>,
    /// The exporting clusters, each with the VIPs for its endpoints.
    pub clusters: BTreeMap<String, Vec<IpAddr>>,
    /// The endpoints in order of preference.
    pub endpoints: Vec<Endpoint>,
    /// How the clusters' definitions differ.
    pub conflicts: BTreeSet<String>,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The node that it runs on.
    pub peer: PeerId,
    /// Cluster of that node.
    pub cluster: String,
    /// Whether that node can be reached.
    pub is_reached: bool,
    /// One per family at most.
    pub addresses: Vec<IpAddr>,
    /// Its DNS label below the service's name, or empty.
    pub hostname: String,
    /// Its target port for each service port, or zero if it does not serve that port.
    pub ports: Vec<u16>,
}

/// An address and port that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Frontend {
    /// A virtual address.
    pub address: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The service port.
    pub port: u16,
}

/// This node's NAT table for services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Frontends {
    /// The backends of each frontend.
    pub answering: BTreeMap<Frontend, Vec<SocketAddr>>,
    /// Some frontends have no backends, and their clients are refused.
    pub has_unanswered: bool,
    /// Unreachable backends that are used for lack of others.
    pub silent: BTreeSet<SocketAddr>,
    /// Frontends existed earlier, so clients with cached addresses are refused.
    pub had_others: bool,
}

impl Frontends {
    /// Whether any rules are needed.
    #[must_use]
    pub fn are_any(&self) -> bool {
        self.had_others || self.has_unanswered || !self.answering.is_empty()
    }
}

/// Drops the invalid and oversized parts of a node's exports.
#[must_use]
pub fn sanitize(exported: impl Iterator<Item = (ServiceKey, ServiceRecord)>) -> Vec<(ServiceKey, ServiceRecord)> {
    let mut room = SERVICE_QUOTA;
    let fitting = exported.take_while(|(key, record)| has_room(&mut room, key, record));
    let named = fitting.filter(|(key, _)| is_label(&key.namespace) && is_label(&key.name));
    let sanitize = named.map(|(key, mut record)| {
        record.ports.truncate(MAX_PORTS);
        record.ports.iter_mut().for_each(|port| keep_label(&mut port.name));
        for endpoint in &mut record.endpoints {
            keep_label(&mut endpoint.hostname);
            endpoint.ports.truncate(MAX_PORTS);
            let [v4, v6] = [IpAddr::is_ipv4 as fn(&IpAddr) -> bool, IpAddr::is_ipv6]
                .map(|of_family| endpoint.addresses.iter().copied().find(of_family));
            endpoint.addresses = v4.into_iter().chain(v6).collect();
        }
        let mut known = BTreeSet::new();
        record.endpoints.retain(|endpoint| known.insert((endpoint.addresses.clone(), endpoint.ports.clone())));
        record.endpoints.truncate(MAX_ENDPOINTS);
        (key, record)
    });
    sanitize.collect()
}

/// Subtracts a service's size from the remaining quota if it fits.
pub fn has_room(room: &mut usize, key: &ServiceKey, record: &ServiceRecord) -> bool {
    let left = room.checked_sub(published_size(key, record));
    *room = left.unwrap_or(*room);
    left.is_some()
}

/// The bytes that a service takes in gossip.
#[must_use]
pub fn published_size(key: &ServiceKey, record: &ServiceRecord) -> usize {
    frame::encode(key).len() + frame::encode(record).len() + ENTRY_OVERHEAD
}

/// Whether a string is a lower-case DNS label.
#[must_use]
pub fn is_label(text: &str) -> bool {
    let allowed = |letter: u8| letter.is_ascii_lowercase() || letter.is_ascii_digit() || matches!(letter, b'-' | b'_');
    (1..=MAX_LABEL_LEN).contains(&text.len()) && text.bytes().all(allowed)
}

fn keep_label(text: &mut String) {
    if !is_label(text) {
        text.clear();
    }
}

/// Merges several exports of one service on one node. The older one wins a conflict.
#[must_use]
pub fn combined(mut records: Vec<ServiceRecord>) -> Option<ServiceRecord> {
    records.sort_by_key(|record| record.since_s);
    let (mut ports, mut endpoints) = (MergedPorts::default(), Vec::new());
    let (since_s, is_headless) = records.first().map(|first| (first.since_s, first.is_headless))?;
    for record in records {
        let places = ports.take(&record.ports, drop);
        let moved =
            |endpoint: ServiceEndpoint| ServiceEndpoint { ports: rearranged(&endpoint.ports, &places), ..endpoint };
        endpoints.extend(record.endpoints.into_iter().map(moved));
    }
    Some(ServiceRecord { since_s, is_headless, ports: ports.into_ports(), endpoints })
}

/// The clusters whose endpoints a VIP uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clusters<'a> {
    /// The local cluster, or else the nearest one that has endpoints.
    Nearest,
    All,
    Only(&'a str),
}

impl Clusters<'_> {
    const fn of_service(spread: bool) -> Self {
        if spread { Self::All } else { Self::Nearest }
    }
}

/// One node's export of one service.
type Export<'a> = (&'a Provider, &'a ServiceRecord);

/// Lower ranks win: the local cluster, then older exports.
fn rank(cluster: &str, (provider, record): &Export<'_>) -> (bool, u64) {
    (provider.cluster != cluster, record.since_s)
}

/// Rendezvous hashing: an endpoint's rank on a node does not depend on other endpoints.
fn rendezvous_hash(node: PeerId, endpoint: SocketAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (node, endpoint).hash(&mut hasher);
    hasher.finish()
}

impl Directory {
    /// Builds the directory for a node of `cluster`.
    #[must_use]
    pub fn new(cluster: &str, providers: &[Provider]) -> Self {
        Self::with_excess(cluster, providers, &Resolutions::new()).0
    }

    /// Also returns the services beyond [`MAX_SERVICES`].
    fn with_excess<'a>(
        cluster: &str,
        providers: &'a [Provider],
        resolutions: &Resolutions,
    ) -> (Self, Vec<&'a ServiceKey>) {
        let mut exports = BTreeMap::<&ServiceKey, Vec<Export<'_>>>::new();
        for provider in providers {
            provider.services.iter().for_each(|(key, record)| exports.entry(key).or_default().push((provider, record)));
        }
        let first = |exports: &[Export<'_>]| exports.iter().map(|export| rank(cluster, export)).min();
        let mut by_rank: Vec<_> = exports.into_iter().map(|(key, exports)| (first(&exports), key, exports)).collect();
        by_rank.sort_by_key(|(rank, key, _)| (*rank, *key));
        let (local, remote): (Vec<_>, Vec<_>) =
            by_rank.into_iter().partition(|(rank, ..)| rank.is_some_and(|(is_remote, _)| !is_remote));
        let (mut room, mut by_rank, mut excess) = (MAX_SERVICES, Vec::new(), Vec::new());
        for services in [local, remote] {
            let (granted, refused) = divide(&mut room, services, |(_, key, _)| (key.namespace.as_str(), 1));
            by_rank.extend(granted);
            excess.extend(refused.into_iter().map(|(_, key, _)| key));
        }
        // The order decides which service keeps a VIP in a collision.
        by_rank.sort_by_key(|(rank, key, _)| (*rank, *key));
        let mut virtual_addresses = addresses::Plan::default();
        let services = by_rank.into_iter().map(|(_, key, exports)| {
            let mut service = Service::new(cluster, exports, resolutions.get(key));
            service.take_addresses(key, &mut virtual_addresses);
            (key.clone(), service)
        });
        (Self { services: services.collect() }, excess)
    }

    /// Builds the NAT table for a node of `cluster`, whose services have priority.
    #[must_use]
    pub fn frontends(&self, cluster: &str, node: PeerId) -> Frontends {
        self.frontends_with_excess(cluster, node, &Resolutions::new()).0
    }

    /// Also returns the services that lack backends because of the limits on NAT entries.
    fn frontends_with_excess(
        &self,
        cluster: &str,
        node: PeerId,
        resolutions: &Resolutions,
    ) -> (Frontends, BTreeSet<&ServiceKey>) {
        // Balancing the largest services over fewer endpoints is better than leaving any service without one.
        let limits =
            std::iter::successors(Some(MAX_ENDPOINTS), |limit| Some(limit / 4).filter(|it| *it > MAX_BACKENDS));
        let fits =
            |limit: &usize| self.services.values().map(|it| it.max_entries(*limit)).sum::<usize>() <= MAX_TRANSLATED;
        let attempt = |limit| (limit, self.frontends_within(cluster, node, limit, resolutions));
        // What fits at no limit must not lower the limit of the others.
        let hopeless = std::cell::LazyCell::new(|| self.frontends_within(cluster, node, MAX_BACKENDS, resolutions).1);
        let complete =
            limits.filter(fits).map(attempt).find(|(_, (_, excess))| excess.iter().all(|key| hopeless.contains(key)));
        let (limit, (frontends, mut excess)) = complete.unwrap_or_else(|| attempt(MAX_BACKENDS));
        let reduced =
            self.services.iter().filter(|(_, service)| !service.is_headless && service.endpoints.len() > limit);
        excess.extend(reduced.map(|(key, _)| key));
        (frontends, excess)
    }

    /// The NAT table with up to `limit` backends per frontend, and the services that do not fit even so.
    fn frontends_within(
        &self,
        cluster: &str,
        node: PeerId,
        limit: usize,
        resolutions: &Resolutions,
    ) -> (Frontends, BTreeSet<&ServiceKey>) {
        let (local, remote): (Vec<_>, Vec<_>) =
            self.services.iter().partition(|(_, service)| service.clusters.contains_key(cluster));
        let services = [local, remote].into_iter().flat_map(|services| {
            fair_order(services, |(key, service)| (key.namespace.as_str(), service.max_entries(limit)))
        });
        let (mut frontends, mut translated, mut excess) = (Frontends::default(), 0, BTreeSet::new());
        let mut of_members = BTreeMap::<PeerId, usize>::new();
        let all = services.flat_map(|(key, service)| {
            service.frontends(node, limit, is_spread(resolutions, key)).map(move |frontend| (key, frontend))
        });
        for (key, (frontend, mut answering)) in all {
            let wanted = answering.len();
            answering.retain(|(_, endpoint)| {
                let of_member = of_members.entry(endpoint.peer).or_default();
                *of_member += 1;
                *of_member <= MAX_TRANSLATED_OF_MEMBER
            });
            if answering.len() < wanted || translated + wanted > MAX_TRANSLATED {
                excess.insert(key);
            }
            if answering.is_empty() || translated + answering.len() > MAX_TRANSLATED {
                frontends.has_unanswered = true;
                continue;
            }
            translated += answering.len();
            let silent = answering.iter().filter(|(_, endpoint)| !endpoint.is_reached);
            frontends.silent.extend(silent.map(|(to, _)| *to));
            frontends.answering.insert(frontend, answering.into_iter().map(|(to, _)| to).collect());
        }
        (frontends, excess)
    }
}

impl Service {
    fn new(cluster: &str, mut exports: Vec<Export<'_>>, resolution: Option<&Resolution>) -> Self {
        exports.sort_by_key(|export| (rank(cluster, export), &export.0.cluster, export.0.peer));
        let is_headless = exports.first().is_some_and(|(_, record)| record.is_headless);
        let is_headless = resolution.map_or(is_headless, |resolution| resolution.is_headless);
        let (mut ports, mut conflicts) = (MergedPorts::default(), BTreeSet::new());
        let (mut clusters, mut endpoints) = (BTreeMap::new(), Vec::new());
        for (provider, record) in exports {
            if clusters.len() >= MAX_CLUSTERS && !clusters.contains_key(&provider.cluster) {
                continue;
            }
            let mut differs = |what: String| {
                if conflicts.len() < MAX_CONFLICTS {
                    conflicts.insert(format!("cluster {}: {what}", provider.cluster));
                }
            };
            if record.is_headless != is_headless {
                let [there, here] =
                    [record.is_headless, is_headless].map(|is| if is { "headless" } else { "not headless" });
                differs(format!("{there} there, and {here} here"));
            }
            let places = ports.take(&record.ports, differs);
            clusters.entry(provider.cluster.clone()).or_insert_with(Vec::new);
            endpoints
                .extend(record.endpoints.iter().map(|endpoint| (provider, Endpoint::new(provider, endpoint, &places))));
        }
        conflicts.extend(resolution.iter().flat_map(|it| &it.conflicts).take(MAX_CONFLICTS - conflicts.len()).cloned());
        let ports = ports.into_ports();
        let mut nearest = BTreeMap::<&str, Reach>::new();
        for (provider, _) in &endpoints {
            let reach = nearest.entry(&provider.cluster).or_insert(provider.reach);
            *reach = provider.reach.min(*reach);
        }
        // Unreachable endpoints come last, regardless of cluster.
        endpoints.sort_by_cached_key(|(provider, endpoint)| {
            let of_cluster = (provider.cluster != cluster, nearest.get(provider.cluster.as_str()).copied());
            (provider.reach == Reach::Silent, of_cluster, &provider.cluster, provider.peer, endpoint.addresses.clone())
        });
        endpoints.truncate(MAX_ENDPOINTS);
        let mut endpoints: Vec<Endpoint> = endpoints.into_iter().map(|(_, endpoint)| endpoint).collect();
        endpoints.iter_mut().for_each(|endpoint| endpoint.ports.resize(ports.len(), 0));
        Self { is_headless, ports, addresses: Vec::new(), clusters, endpoints, conflicts }
    }

    /// An upper bound on its NAT entries.
    fn max_entries(&self, limit: usize) -> usize {
        let backends = self.endpoints.len().min(limit) + self.endpoints.len().min(limit * self.clusters.len());
        self.addresses.len() * self.ports.len() * backends
    }

    /// The frontends on a node, with their backends.
    fn frontends(
        &self,
        node: PeerId,
        limit: usize,
        spread: bool,
    ) -> impl Iterator<Item = (Frontend, Vec<(SocketAddr, &Endpoint)>)> {
        let of_clusters = self.clusters.iter().map(|(cluster, addresses)| (Clusters::Only(cluster), addresses));
        let all = std::iter::once((Clusters::of_service(spread), &self.addresses)).chain(of_clusters);
        let all = all.flat_map(|(clusters, addresses)| addresses.iter().map(move |address| (clusters, *address)));
        all.flat_map(move |(clusters, address)| {
            self.ports.iter().enumerate().map(move |(index, port)| {
                let frontend = Frontend { address, protocol: port.protocol, port: port.port };
                (frontend, self.chosen(index, address.is_ipv4(), clusters, node, limit))
            })
        })
    }

    /// The distinct backends that one node uses for a port.
    fn chosen(
        &self,
        port: usize,
        is_v4: bool,
        clusters: Clusters<'_>,
        node: PeerId,
        limit: usize,
    ) -> Vec<(SocketAddr, &Endpoint)> {
        let answering = self.answering(port, is_v4, clusters);
        let answering = answering.filter_map(|(index, to)| Some((to, self.endpoints.get(index)?)));
        let mut chosen: Vec<_> = answering.collect::<BTreeMap<_, _>>().into_iter().collect();
        if chosen.len() > limit {
            chosen.sort_by_cached_key(|(to, _)| rendezvous_hash(node, *to));
            chosen.truncate(limit);
        }
        chosen
    }

    /// Assigns VIPs in the address families that have endpoints.
    fn take_addresses(&mut self, key: &ServiceKey, plan: &mut addresses::Plan) {
        if self.is_headless {
            return;
        }
        let answers = |is_v4: bool, cluster: Option<&str>| {
            let mut endpoints =
                self.endpoints.iter().filter(|endpoint| cluster.is_none_or(|name| endpoint.cluster == name));
            endpoints.any(|endpoint| endpoint.addresses.iter().any(|address| address.is_ipv4() == is_v4))
        };
        let of = |cluster: Option<&str>, plan: &mut addresses::Plan| {
            let [v4, v6] = plan.take(key, cluster);
            let has_no_endpoints = !answers(true, cluster) && !answers(false, cluster);
            // Without endpoints, a refused connection is clearer than a name that does not resolve.
            let wanted = [(v4, has_no_endpoints || answers(true, cluster)), (v6, answers(false, cluster))];
            wanted.into_iter().filter_map(|(address, is_wanted)| is_wanted.then_some(address)).collect::<Vec<_>>()
        };
        let all = of(None, plan);
        let clusters = self.clusters.keys().map(|name| (name.clone(), of(Some(name), plan))).collect();
        (self.addresses, self.clusters) = (all, clusters);
    }

    /// The most preferred endpoints for a port index, with their indexes.
    fn answering(&self, port: usize, is_v4: bool, clusters: Clusters<'_>) -> impl Iterator<Item = (usize, SocketAddr)> {
        let serving = move |(index, endpoint): (usize, &'_ Endpoint)| {
            let address = endpoint.addresses.iter().find(|address| address.is_ipv4() == is_v4)?;
            let number = *endpoint.ports.get(port).filter(|number| **number > 0)?;
            Some((index, SocketAddr::new(*address, number)))
        };
        let endpoints = || self.endpoints.iter().enumerate();
        let eligible = move |endpoint: &Endpoint| !matches!(clusters, Clusters::Only(name) if endpoint.cluster != name);
        let best = endpoints().find(|(index, endpoint)| eligible(endpoint) && serving((*index, *endpoint)).is_some());
        let as_good = move |endpoint: &Endpoint| {
            best.is_some_and(|(_, best)| {
                endpoint.is_reached == best.is_reached
                    && (clusters == Clusters::All || endpoint.cluster == best.cluster)
            })
        };
        endpoints().filter(move |(_, endpoint)| as_good(endpoint)).filter_map(serving)
    }

    /// The indexes of the endpoints that local clients use, unless the service is spread.
    #[must_use]
    pub fn used(&self) -> BTreeSet<usize> {
        self.used_in(Clusters::Nearest)
    }

    fn used_in(&self, clusters: Clusters<'_>) -> BTreeSet<usize> {
        if self.is_headless {
            let is_any_reached = self.endpoints.iter().any(|endpoint| endpoint.is_reached);
            let endpoints = self.endpoints.iter().enumerate();
            return endpoints.filter(|(_, one)| one.is_reached == is_any_reached).map(|(index, _)| index).collect();
        }
        let ports = (0..self.ports.len()).flat_map(|port| [(port, true), (port, false)]);
        ports.flat_map(|(port, is_v4)| self.answering(port, is_v4, clusters)).map(|(index, _)| index).collect()
    }
}

impl Endpoint {
    /// `places` maps the export's port indexes to the service's.
    fn new(provider: &Provider, published: &ServiceEndpoint, places: &[Option<usize>]) -> Self {
        Self {
            peer: provider.peer,
            cluster: provider.cluster.clone(),
            is_reached: provider.reach != Reach::Silent,
            addresses: published.addresses.clone(),
            hostname: published.hostname.clone(),
            ports: rearranged(&published.ports, places),
        }
    }
}
