//! The service registry: the exports of all nodes, merged for the local DNS server and datapath.
//!
//! A node's exports are decoded when they change. The [`Directory`] is then rebuilt under a CPU throttle, as it is when an
//! exporter's reachability changes. The previous process's NAT rules stay until the initial sync is over.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::model::API_VERSION;
use meshwork_api::quota::Overflow;
use meshwork_api::service::{Services as ServicesModel, SharedEndpoint, SharedPort, SharedService};
use meshwork_dns::zones::mesh::Reach;
use meshwork_dns::zones::services as names;
use meshwork_state::ExportedService;
use meshwork_tunnel::{PathState, PathStatus};
use meshwork_wire::PeerId;
use meshwork_wire::service::{ServiceKey, Services as ServicesStore, cluster_label, protocol_name};
use meshwork_wire::service_properties::{ExportProperties, PropertyList};

use super::properties::{self, Affinities, Published, Resolutions, is_spread};
use super::{Clusters, Directory, Endpoint, Frontends, Provider, Service, sanitize};
use crate::ipam::allocator::View;
use crate::ipam::owners::addresses_of;
use crate::membership::{Access, INITIAL_SYNC_TIMEOUT, Mesh};
use crate::support::throttle::Throttle;

/// Time between reachability checks. A path in use is found dead after two seconds.
const REACH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a silent node keeps the clients that have affinity to it. An idle path is silent during its next handshake.
const AFFINITY_GRACE: Duration = Duration::from_secs(2);

/// What a rebuild changed.
pub(crate) struct Changes {
    pub(crate) dns: bool,
    pub(crate) frontends: bool,
}

pub(crate) struct Registry {
    exports: BTreeMap<PeerId, Vec<ExportedService>>,
    properties: BTreeMap<PeerId, Published>,
    /// The distance to each exporter that is not dead.
    reach: BTreeMap<PeerId, Reach>,
    reach_at: Instant,
    /// The exporters that have just fallen silent, each with the end of its [`AFFINITY_GRACE`].
    newly_silent: BTreeMap<PeerId, Instant>,
    /// The end of [`Affinities::is_provisional`]. Address ownership can arrive after the initial sync.
    provisional_until: Option<Instant>,
    is_dirty: bool,
    throttle: Throttle,
    directory: Directory,
    resolutions: Resolutions,
    affinities: Arc<Affinities>,
    frontends: Option<Arc<Frontends>>,
    overflows: Vec<Overflow>,
    /// `None` once the initial sync is over.
    sync_deadline: Option<Instant>,
}

impl Registry {
    pub(crate) fn new(now: Instant) -> Self {
        let (exports, properties, reach, directory, resolutions, affinities, overflows) = Default::default();
        let (throttle, sync_deadline) = (Throttle::new(now), Some(now + INITIAL_SYNC_TIMEOUT));
        Self {
            exports,
            properties,
            reach,
            reach_at: now,
            newly_silent: BTreeMap::new(),
            provisional_until: sync_deadline,
            is_dirty: true,
            throttle,
            directory,
            resolutions,
            affinities,
            frontends: None,
            overflows,
            sync_deadline,
        }
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let check = (!self.exports.is_empty()).then_some(self.reach_at);
        let rebuild = self.is_dirty.then(|| self.throttle.ready_at().max(now));
        [check, rebuild, self.sync_deadline, self.provisional_until].into_iter().flatten().min()
    }

    pub(crate) fn exports_changed(&mut self, now: Instant, mesh: &Mesh, node: PeerId) {
        let published = properties::sanitize(mesh.gossip().entries_of::<ExportProperties>(node));
        self.is_dirty |= self.properties.remove(&node).unwrap_or_default() != published;
        self.properties.extend((!published.is_empty()).then_some((node, published)));
        let exports = sanitize(mesh.gossip().entries_of::<ServicesStore>(node));
        let before = if exports.is_empty() { self.exports.remove(&node) } else { self.exports.insert(node, exports) };
        if before.as_ref() != self.exports.get(&node) {
            (self.is_dirty, self.reach_at) = (true, now);
        }
    }

    /// A node's state, record or prefixes changed.
    pub(crate) fn node_changed(&mut self, now: Instant, node: PeerId) {
        if self.exports.contains_key(&node) {
            (self.is_dirty, self.reach_at) = (true, now);
        }
    }

    /// Runs the timers. Returns whether a rebuild is due.
    pub(crate) fn poll(&mut self, now: Instant, mesh: &Mesh, tunnel: impl Fn(PeerId) -> Option<PathStatus>) -> bool {
        if now >= self.reach_at && !self.exports.is_empty() {
            self.reach_at = now + REACH_INTERVAL;
            let reach: BTreeMap<_, _> =
                self.exports.keys().filter_map(|&node| Some((node, reach(mesh, node, tunnel(node))?))).collect();
            let silent = reach.iter().filter(|(node, it)| **it == Reach::Silent && self.reach.get(node) != Some(it));
            self.newly_silent.extend(silent.map(|(node, _)| (*node, now + AFFINITY_GRACE)));
            let count = self.newly_silent.len();
            self.newly_silent.retain(|node, until| now < *until && reach.get(node) == Some(&Reach::Silent));
            self.is_dirty |= self.newly_silent.len() < count;
            self.is_dirty |= std::mem::replace(&mut self.reach, reach) != self.reach;
        }
        self.is_dirty |= self.sync_deadline.take_if(|at| now >= *at || mesh.is_synced()).is_some();
        self.is_dirty |= self.provisional_until.take_if(|at| now >= *at).is_some();
        self.is_dirty && now >= self.throttle.ready_at()
    }

    pub(crate) fn rebuild(&mut self, mesh: &Mesh, view: &View) -> Changes {
        self.is_dirty = false;
        let providers = self.reach.iter().filter_map(|(node, reach)| self.provider(mesh, view, *node, *reach));
        let (cluster, providers) = (&mesh.config().cluster, Vec::from_iter(providers));
        let is_trusted = |peer| mesh.gossip().grants(peer, Access::Trusted);
        self.resolutions = properties::resolve(cluster, &providers, &self.properties, is_trusted);
        let (directory, mut excess) = Directory::with_excess(cluster, &providers, &self.resolutions);
        let frontends = self.sync_deadline.is_none().then(|| {
            let had_others = self.frontends.as_ref().is_some_and(|before| before.are_any());
            let (frontends, incomplete) = directory.frontends_with_excess(cluster, mesh.me(), &self.resolutions);
            excess.extend(incomplete);
            Arc::new(Frontends { had_others, ..frontends })
        });
        let message = "its export works only in part or not at all, because its namespace has used up its share of the \
                       mesh's exported services or of their NAT entries; export fewer Services or ports";
        self.overflows =
            Overflow::of_cluster("Service", excess.iter().map(|key| (&*key.namespace, &*key.name)), message);
        let affinities = frontends.as_ref().map(|it| self.build_affinities(mesh, providers, &directory, it));
        let affinities = Arc::new(affinities.unwrap_or_default());
        let changes = Changes {
            dns: directory != self.directory,
            frontends: frontends != self.frontends || affinities != self.affinities,
        };
        self.directory = directory;
        if changes.frontends {
            (self.frontends, self.affinities) = (frontends, affinities);
        }
        changes
    }

    fn build_affinities(
        &self,
        mesh: &Mesh,
        mut providers: Vec<Provider>,
        directory: &Directory,
        frontends: &Frontends,
    ) -> Affinities {
        let is_provisional = self.provisional_until.is_some() && frontends.are_any();
        let mut affinities = Affinities { is_provisional, ..Affinities::default() };
        properties::add_affinities(&mut affinities, directory, &self.resolutions, frontends);
        if !affinities.by_frontend.is_empty() && !self.newly_silent.is_empty() {
            // The backends that these nodes would have if they answered keep their clients too.
            for provider in providers.iter_mut().filter(|provider| self.newly_silent.contains_key(&provider.peer)) {
                provider.reach = Reach::by_magnitude(None);
            }
            let (directory, _) = Directory::with_excess(&mesh.config().cluster, &providers, &self.resolutions);
            let (frontends, _) = directory.frontends_with_excess(&mesh.config().cluster, mesh.me(), &self.resolutions);
            properties::add_affinities(&mut affinities, &directory, &self.resolutions, &frontends);
        }
        affinities
    }

    /// Charges the time spent on a rebuild to the CPU throttle.
    pub(crate) fn charge(&mut self, start: Instant, end: Instant) {
        self.throttle.charge(start, end);
    }

    /// `None` until the initial sync is over.
    pub(crate) fn frontends(&self) -> Option<Arc<Frontends>> {
        self.frontends.clone()
    }

    pub(crate) fn affinities(&self) -> Arc<Affinities> {
        Arc::clone(&self.affinities)
    }

    /// The properties that apply to the services of the [`Self::report`].
    pub(crate) fn properties(&self) -> PropertyList {
        let listed = self.resolutions.iter().filter(|(key, _)| self.directory.services.contains_key(key));
        listed.map(|(key, resolution)| (key.clone(), resolution.properties.clone())).collect()
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        self.overflows.clone()
    }

    pub(crate) fn dns_records(&self) -> impl Iterator<Item = names::SharedService> {
        self.directory.services.iter().map(|(key, service)| dns_record(key, service))
    }

    pub(crate) fn report(&self, mesh: &Mesh) -> ServicesModel {
        let services = self
            .directory
            .services
            .iter()
            .map(|(key, service)| model(mesh, key, service, is_spread(&self.resolutions, key)));
        ServicesModel { api: API_VERSION, services: services.collect() }
    }

    fn provider(&self, mesh: &Mesh, view: &View, peer: PeerId, reach: Reach) -> Option<Provider> {
        let cluster = if peer == mesh.me() { &mesh.config().cluster } else { &mesh.record(peer)?.cluster };
        let (mut services, prefixes) = (self.exports.get(&peer)?.clone(), addresses_of(mesh, view, peer));
        // A node must not direct clients to another node's addresses.
        let is_its = |address: &IpAddr| prefixes.iter().any(|prefix| prefix.contains(address));
        for (_, record) in &mut services {
            record.endpoints.iter_mut().for_each(|endpoint| endpoint.addresses.retain(is_its));
            record.endpoints.retain(|endpoint| !endpoint.addresses.is_empty());
            record.endpoints.iter_mut().for_each(|endpoint| mesh.prefer_own_cni(peer, &mut endpoint.addresses));
        }
        Some(Provider { peer, cluster: cluster.clone(), reach, services })
    }
}

fn reach(mesh: &Mesh, node: PeerId, path: Option<PathStatus>) -> Option<Reach> {
    if node == mesh.me() {
        Some(Reach::Answers(Duration::ZERO))
    } else if mesh.is_alive(node) && path.as_ref().is_none_or(|path| path.state != PathState::Handshaking) {
        Some(Reach::by_magnitude(path.and_then(|path| path.rtt)))
    } else {
        (!mesh.is_dead_or_unknown(node)).then_some(Reach::Silent)
    }
}

fn model(mesh: &Mesh, key: &ServiceKey, service: &Service, spread: bool) -> SharedService {
    let used = service.used_in(Clusters::of_service(spread));
    let endpoint = |(index, endpoint): (usize, &Endpoint)| SharedEndpoint {
        addresses: endpoint.addresses.clone(),
        hostname: endpoint.hostname.clone(),
        ports: endpoint.ports.clone(),
        node: mesh.nickname(endpoint.peer),
        cluster: endpoint.cluster.clone(),
        used: used.contains(&index),
    };
    let ports = service.ports.iter().map(|port| SharedPort {
        name: port.name.clone(),
        protocol: protocol_name(port.protocol).unwrap_or_default().to_owned(),
        port: port.port,
    });
    SharedService {
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        headless: service.is_headless,
        addresses: service.addresses.clone(),
        ports: ports.collect(),
        clusters: service.clusters.keys().cloned().collect(),
        endpoints: service.endpoints.iter().enumerate().map(endpoint).collect(),
        conflicts: service.conflicts.iter().cloned().collect(),
    }
}

fn dns_record(key: &ServiceKey, service: &Service) -> names::SharedService {
    let ports = service.ports.iter();
    let ports = ports.map(|port| (port.name.clone(), protocol_name(port.protocol).unwrap_or_default(), port.port));
    let used = if service.is_headless { service.used() } else { Default::default() };
    let endpoints =
        used.iter().filter_map(|index| service.endpoints.get(*index)).map(|endpoint| names::SharedEndpoint {
            cluster: cluster_label(&endpoint.cluster),
            hostname: endpoint.hostname.clone(),
            addresses: endpoint.addresses.clone(),
            ports: endpoint.ports.clone(),
        });
    names::SharedService {
        key: (key.namespace.clone(), key.name.clone()),
        addresses: service.addresses.clone(),
        clusters: service.clusters.iter().map(|(name, addresses)| (cluster_label(name), addresses.clone())).collect(),
        ports: ports.collect(),
        endpoints: endpoints.collect(),
    }
}

#[cfg(test)]
mod tests {
    use meshwork_wire::service::{ServiceEndpoint, ServicePort, ServiceRecord};
    use meshwork_wire::service_properties::ServiceProperties;

    use super::*;
    use crate::testing::{Fixture, ring};

    fn handshaking(peer: PeerId) -> PathStatus {
        PathStatus {
            peer,
            state: PathState::Handshaking,
            endpoint: None,
            via: Vec::new(),
            room: None,
            cipher: None,
            rtt: None,
            jitter: None,
            loss: None,
            heard: None,
            handshake_age: None,
            sent_bytes: 0,
            sent_packets: 0,
            received_bytes: 0,
            received_packets: 0,
            reason: String::new(),
            ways: Vec::new(),
        }
    }

    #[test]
    fn a_silent_node_keeps_its_clients_only_for_the_grace_period() {
        let mut net = Fixture::new(&[]);
        let (nodes, mut sticky) = ([2, 3].map(|number| (number, net.join(number, &[]))), ServiceProperties::default());
        sticky.affinity_s = Some(60);
        let (key, mut registry) = (ServiceKey { namespace: "shop".into(), name: "web".into() }, Registry::new(net.now));
        for (block, node) in nodes {
            let addresses = vec![[10, 32, block, 5].into()];
            let endpoints = vec![ServiceEndpoint { addresses, hostname: String::new(), ports: vec![80] }];
            let ports = vec![ServicePort { name: String::new(), protocol: 6, port: 80 }];
            net.publish::<ServicesStore>(
                node,
                &key,
                &ServiceRecord { since_s: 1, is_headless: false, ports, endpoints },
            );
            net.publish::<ExportProperties>(node, &key, &sticky);
            registry.exports_changed(net.now, &net.mesh, node);
        }
        let view = ring(&[(nodes[0].1, "10.32.2.0/24"), (nodes[1].1, "10.32.3.0/24")]);
        let path = |node| (node == nodes[0].1).then(|| handshaking(node));
        for (elapsed, backends) in [(Duration::ZERO, 2), (AFFINITY_GRACE, 1)] {
            assert!(registry.poll(net.now + INITIAL_SYNC_TIMEOUT + elapsed, &net.mesh, path));
            assert!(registry.rebuild(&net.mesh, &view).frontends && !registry.affinities.is_provisional);
            assert_eq!(registry.affinities.by_frontend.first_key_value().unwrap().1.backends.len(), backends);
        }
    }

    #[test]
    fn only_owned_endpoints_are_used_and_only_exporters_cause_rebuilds() {
        let mut net = Fixture::new(&[]);
        let [exporter, other] = [2, 3].map(|number| net.join(number, &[]));
        let endpoint = |block| ServiceEndpoint {
            addresses: vec![[10, 32, block, 5].into()],
            hostname: String::new(),
            ports: vec![],
        };
        let record =
            ServiceRecord { since_s: 1, is_headless: true, ports: vec![], endpoints: [2, 3].map(endpoint).into() };
        net.publish::<ServicesStore>(exporter, &ServiceKey { namespace: "shop".into(), name: "web".into() }, &record);
        let (now, mesh, mut registry) = (net.now, &net.mesh, Registry::new(net.now));
        registry.exports_changed(now, mesh, exporter);
        assert!(registry.poll(now, mesh, |_| None) && registry.rebuild(mesh, &ring(&[(exporter, "10.32.2.0/24")])).dns);
        assert_eq!((registry.report(mesh).services[0].endpoints.len(), registry.frontends()), (1, None));
        for (node, is_due) in [(other, false), (exporter, true)] {
            registry.node_changed(now, node);
            assert_eq!(registry.poll(now, mesh, |_| None), is_due);
        }
    }
}
