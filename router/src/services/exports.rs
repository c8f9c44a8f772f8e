//! Services exported by this node. They are published to all nodes, and their endpoints are withdrawn with their pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::quota::{Overflow, divide};
use meshwork_gossip::PublishError;
use meshwork_state::ExportedService;
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServiceRecord, Services as ServicesStore};
use meshwork_wire::service_properties::{ExportProperties, PropertyList, ServiceProperties};

use super::{SERVICE_QUOTA, combined, is_label, properties, published_size};
use crate::ipam::allocator::View;
use crate::membership::{OwnedStore, StoreWriter};
use crate::store::Update;

/// The source of exports that an operator makes with `meshctl`.
pub const HOST: &str = "host";

/// `mesh-cluster` and operators.
const SOURCES: [&str; 2] = ["kubernetes", HOST];

/// A source's exports, published or not, are one row of the database, which earlier releases read up to this size.
const MAX_STORED_BYTES: usize = 1 << 20;

/// Why a service cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The source is unknown.
    #[error("unknown export source {0:?}; use {list}", list = SOURCES.join(" or "))]
    Source(String),
    /// The name is not a DNS label.
    #[error("invalid service or namespace name {0:?}; use 1 to 63 lower-case letters, digits or `-`")]
    Name(String),
    /// An endpoint is not on this node.
    #[error("{0} is neither this host's overlay address nor that of a local pod")]
    NobodyThere(IpAddr),
    /// The quota for services is full.
    #[error("this node's services would take {wanted} bytes, but the limit is {SERVICE_QUOTA}")]
    TooMany {
        /// Their size with the new exports.
        wanted: usize,
    },
    /// The node's gossip quota is full.
    #[error("cannot publish more services from this node: {0}")]
    Full(#[from] PublishError),
}

pub(crate) struct Exports {
    by_source: BTreeMap<String, Vec<ExportedService>>,
    /// By source. An entry counts only while its source exports that service.
    properties: BTreeMap<String, PropertyList>,
    /// What an endpoint without addresses stands for: the node's overlay addresses while the host is exposed.
    host: Vec<IpAddr>,
    overflows: Vec<Overflow>,
}

impl OwnedStore for ServicesStore {
    type Writer = Exports;
}

impl OwnedStore for ExportProperties {
    type Writer = Exports;
}

impl Exports {
    pub(crate) fn new(restored: BTreeMap<String, Vec<ExportedService>>) -> Self {
        Self { by_source: restored, properties: BTreeMap::new(), host: Vec::new(), overflows: Vec::new() }
    }

    pub(crate) fn with_properties(self, restored: BTreeMap<String, PropertyList>) -> Self {
        Self { properties: restored, ..self }
    }

    /// The exports that are not published.
    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        self.overflows.clone()
    }

    pub(crate) fn of(&self, source: &str) -> Vec<ExportedService> {
        self.by_source.get(source).cloned().unwrap_or_default()
    }

    pub(crate) fn offered_properties(&self, source: &str) -> PropertyList {
        self.properties.get(source).cloned().unwrap_or_default()
    }

    fn properties_of(&self, source: &str) -> impl Iterator<Item = &(ServiceKey, ServiceProperties)> {
        let exported = BTreeSet::from_iter(self.by_source.get(source).into_iter().flatten().map(|(key, _)| key));
        self.properties.get(source).into_iter().flatten().filter(move |(key, _)| exported.contains(key))
    }

    /// The database write that stores a source's exports.
    pub(crate) fn to_save(&self, source: &str) -> Update {
        Update::ExportsWithProperties(source.to_owned(), self.of(source), self.properties_of(source).cloned().collect())
    }

    /// Replaces all exports of a source. An error changes nothing.
    pub(crate) fn replace(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        view: &View,
        source: &str,
        exports: &[ExportedService],
        properties: PropertyList,
    ) -> Result<(), ExportError> {
        if !SOURCES.contains(&source) {
            return Err(ExportError::Source(source.to_owned()));
        }
        if let Some(name) = exports.iter().flat_map(|(key, _)| [&key.namespace, &key.name]).find(|name| !is_label(name))
        {
            return Err(ExportError::Name(name.clone()));
        }
        if let wanted @ MAX_STORED_BYTES.. =
            meshwork_wire::frame::length(exports).max(meshwork_wire::frame::length(&properties))
        {
            return Err(ExportError::TooMany { wanted });
        }
        let (held, endpoints) = (local_addresses(view), exports.iter().flat_map(|(_, record)| &record.endpoints));
        let foreign = endpoints.flat_map(|endpoint| &endpoint.addresses).find(|address| !held.contains(address));
        // Kubernetes may still list pods that just stopped. Those are skipped.
        if let Some(address) = foreign.filter(|_| source == HOST) {
            return Err(ExportError::NobodyThere(*address));
        }
        let before =
            self.by_source.insert(source.to_owned(), with_local_endpoints(source, exports, &held)).unwrap_or_default();
        let properties_before = self.properties.insert(source.to_owned(), properties).unwrap_or_default();
        self.publish(now, mesh).inspect_err(|_| {
            self.properties.insert(source.to_owned(), properties_before);
            self.by_source.insert(source.to_owned(), before);
            self.republish(now, mesh);
        })
    }

    /// The operator's exports with one service replaced or removed; `None` if there is none to remove.
    pub(crate) fn with_host_export(
        &self,
        key: ServiceKey,
        record: Option<ServiceRecord>,
    ) -> Option<Vec<ExportedService>> {
        let mut exports = self.of(HOST);
        let before = exports.iter().position(|(known, _)| *known == key).map(|index| exports.remove(index).1);
        // A changed service keeps its age.
        let since_s = before.as_ref().or(record.as_ref())?.since_s;
        exports.extend(record.map(|record| (key, ServiceRecord { since_s, ..record })));
        Some(exports)
    }

    /// The properties of the operator's exports, with those of one service replaced or removed.
    pub(crate) fn with_host_properties(&self, key: &ServiceKey, properties: Option<ServiceProperties>) -> PropertyList {
        let others = self.properties_of(HOST).filter(|(other, _)| other != key).cloned();
        others.chain(properties.map(|properties| (key.clone(), properties))).collect()
    }

    /// Follows the leases and the host's exposed addresses. Returns the sources that lost endpoints, to be saved.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        view: &View,
        host: &[IpAddr],
    ) -> Vec<(String, Vec<ExportedService>)> {
        host.clone_into(&mut self.host);
        if self.by_source.values().all(Vec::is_empty) {
            return Vec::new();
        }
        let held = local_addresses(view);
        let pruned = self
            .by_source
            .iter()
            .map(|(source, exports)| (source.clone(), with_local_endpoints(source, exports, &held)));
        let changed: Vec<_> = pruned.filter(|(source, exports)| self.by_source.get(source) != Some(exports)).collect();
        self.by_source.extend(changed.clone());
        self.republish(now, mesh);
        changed
    }

    fn republish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) {
        if let Err(error) = self.publish(now, mesh) {
            tracing::error!(%error, "failed to publish this node's services");
        }
    }

    /// Publishes what fits. It is an error if an operator's export does not, because the operator can act on that.
    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) -> Result<(), ExportError> {
        let mut records = BTreeMap::<&ServiceKey, Vec<ServiceRecord>>::new();
        for (key, record) in self.by_source.values().flatten() {
            let mut record = record.clone();
            for endpoint in record.endpoints.iter_mut().filter(|endpoint| endpoint.addresses.is_empty()) {
                endpoint.addresses.clone_from(&self.host);
            }
            record.endpoints.retain(|endpoint| !endpoint.addresses.is_empty());
            records.entry(key).or_default().push(record);
        }
        let combined = records.into_iter().filter_map(|(key, records)| Some((key.clone(), combined(records)?)));
        let manual = self.by_source.get(HOST).into_iter().flatten().map(|(key, _)| key);
        let manual: BTreeSet<_> = manual.filter(|key| key.namespace != TEST_NAMESPACE).collect();
        let published = Vec::from_iter(mesh.gossip().own::<ServicesStore>());
        let (wanted, excess) = fitting(combined.collect(), &manual, SERVICE_QUOTA);
        if excess.keys().any(|key| manual.contains(key)) {
            let wanted = wanted.iter().chain(&excess).map(|(key, record)| published_size(key, record)).sum();
            return Err(ExportError::TooMany { wanted });
        }
        let excess = excess.keys().filter(|key| key.namespace != TEST_NAMESPACE);
        let message = "not exported from a node, because its namespace has used up its share of the node's room for exports; \
                       export fewer Services, ports or endpoints";
        self.overflows = Overflow::of_node("Service", excess.map(|key| (&*key.namespace, &*key.name)), message);
        for (key, _) in published.iter().filter(|(key, _)| !wanted.contains_key(key)) {
            mesh.remove::<ServicesStore>(now, key);
        }
        wanted.iter().try_for_each(|(key, record)| mesh.put::<ServicesStore>(now, key, record))?;
        Ok(self.publish_properties(now, mesh, &wanted)?)
    }

    /// Properties have a quota of their own, so that they never displace an export. If both sources give a service properties,
    /// the operator's apply.
    fn publish_properties(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        exported: &BTreeMap<ServiceKey, ServiceRecord>,
    ) -> Result<(), PublishError> {
        let all = SOURCES.into_iter().flat_map(|source| self.properties_of(source));
        let all = BTreeMap::from_iter(all.filter(|(key, _)| exported.contains_key(key)).cloned());
        let (wanted, excess) = divide(&mut { SERVICE_QUOTA }, all, |(key, it)| {
            (key.namespace.as_str(), properties::published_size(key, it))
        });
        let message = "exported from a node without its properties, such as session affinity, because its namespace has used up \
                       its share of the node's room for them; export fewer labels and annotations";
        let excess = excess.iter().map(|(key, _)| (&*key.namespace, &*key.name));
        self.overflows.extend(Overflow::of_node("Service", excess, message));
        let (wanted, published) =
            (BTreeMap::from_iter(wanted), Vec::from_iter(mesh.gossip().own::<ExportProperties>()));
        for (key, _) in published.iter().filter(|(key, _)| !wanted.contains_key(key)) {
            mesh.remove::<ExportProperties>(now, key);
        }
        wanted.iter().try_for_each(|(key, properties)| mesh.put::<ExportProperties>(now, key, properties))
    }
}

fn local_addresses(view: &View) -> BTreeSet<IpAddr> {
    view.leases.values().flat_map(|lease| view.usable(lease)).collect()
}

/// Splits services into those that fit in `room` and the rest. The operator's come first, namespaces share what is left, and a
/// connectivity test displaces nothing. Within a namespace the oldest come first, and those without local endpoints last,
/// because only their names would be missing.
fn fitting(
    mut wanted: Vec<ExportedService>,
    manual: &BTreeSet<&ServiceKey>,
    mut room: usize,
) -> (BTreeMap<ServiceKey, ServiceRecord>, BTreeMap<ServiceKey, ServiceRecord>) {
    wanted.sort_by_key(|(_, record)| (record.endpoints.is_empty(), record.since_s));
    let (tests, rest): (Vec<_>, Vec<_>) = wanted.into_iter().partition(|(key, _)| key.namespace == TEST_NAMESPACE);
    let (operators, tenants): (Vec<_>, Vec<_>) = rest.into_iter().partition(|(key, _)| manual.contains(key));
    let (mut within, mut excess) = (BTreeMap::new(), BTreeMap::new());
    for services in [operators, tenants, tests] {
        let (granted, refused) =
            divide(&mut room, services, |(key, record)| (key.namespace.as_str(), published_size(key, record)));
        within.extend(granted);
        excess.extend(refused);
    }
    (within, excess)
}

/// Keeps the endpoints at `held` addresses. A Kubernetes service stays without endpoints until the cluster withdraws it.
fn with_local_endpoints(source: &str, exported: &[ExportedService], held: &BTreeSet<IpAddr>) -> Vec<ExportedService> {
    let with_local_endpoints = |endpoint: &ServiceEndpoint| {
        let addresses: Vec<IpAddr> =
            endpoint.addresses.iter().copied().filter(|address| held.contains(address)).collect();
        let is_gone = addresses.is_empty() && !endpoint.addresses.is_empty();
        (!is_gone).then(|| ServiceEndpoint { addresses, ..endpoint.clone() })
    };
    let left = exported.iter().map(|(key, record)| {
        let endpoints = record.endpoints.iter().filter_map(with_local_endpoints).collect();
        (key.clone(), ServiceRecord { endpoints, ..record.clone() })
    });
    left.filter(|(_, record)| source != HOST || !record.endpoints.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease, view};

    /// A service with one endpoint, at `10.32.0.<pod>` or else on the host.
    fn service(name: &str, pod: Option<u8>) -> ExportedService {
        let addresses = Vec::from_iter(pod.map(|last| IpAddr::from([10, 32, 0, last])));
        let endpoints = vec![ServiceEndpoint { addresses, hostname: String::new(), ports: Vec::new() }];
        let key = ServiceKey { namespace: "default".to_owned(), name: name.to_owned() };
        (key, ServiceRecord { since_s: 1, is_headless: false, ports: Vec::new(), endpoints })
    }

    fn published(gossip: &meshwork_gossip::Gossip) -> Vec<ExportedService> {
        gossip.own::<ServicesStore>().collect()
    }

    #[test]
    fn a_rejected_replacement_changes_nothing() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let (mut exports, view) = (Exports::new(BTreeMap::new()), view(&[&lease("pod", 2)]));
        let mut replace =
            |source, services: &[_]| exports.replace(now, &mut mesh.writer(), &view, source, services, Vec::new());
        let web = [service("web", Some(2))];
        replace(HOST, &web).unwrap();
        assert!(matches!(replace("other", &[]), Err(ExportError::Source(_))));
        assert!(matches!(replace(HOST, &[service("a.b", Some(2))]), Err(ExportError::Name(_))));
        assert!(matches!(replace(HOST, &[service("db", Some(3))]), Err(ExportError::NobodyThere(_))));
        let many: Vec<_> = (0..6000).map(|number| service(&format!("{number:063}"), Some(2))).collect();
        assert!(matches!(replace(HOST, &many), Err(ExportError::TooMany { .. })));
        assert_eq!(exports.of(HOST), web);
        assert_eq!(published(mesh.gossip()), web);
    }

    #[test]
    fn one_namespaces_exports_do_not_displace_anothers() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let (mut exports, view) = (Exports::new(BTreeMap::new()), view(&[&lease("pod", 2)]));
        let (key, record) = service("web", Some(2));
        let web = (ServiceKey { namespace: "shop".to_owned(), ..key }, ServiceRecord { since_s: 9, ..record });
        let many: Vec<_> =
            (0..6000).map(|number| service(&format!("{number:063}"), Some(2))).chain([web.clone()]).collect();
        exports.replace(now, &mut mesh.writer(), &view, "kubernetes", &many, Vec::new()).unwrap();
        assert!(published(mesh.gossip()).contains(&web));
        let overflows = exports.overflows();
        assert!(!overflows.is_empty() && overflows.iter().all(|overflow| overflow.namespace == "default"));
        exports.replace(now, &mut mesh.writer(), &view, "kubernetes", &[web], Vec::new()).unwrap();
        assert_eq!(exports.overflows(), []);
    }

    #[test]
    fn large_properties_displace_neither_exports_nor_another_namespaces_properties() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let (mut exports, view) = (Exports::new(BTreeMap::new()), view(&[&lease("pod", 2)]));
        let mut many = Vec::from_iter((0..200).map(|number| service(&number.to_string(), Some(2))));
        many[0].0.namespace = "shop".to_owned();
        let mut large = ServiceProperties::default();
        large.annotations.insert("note".to_owned(), "x".repeat(4000));
        let list = Vec::from_iter(many.iter().map(|(key, _)| (key.clone(), large.clone())));
        exports.replace(now, &mut mesh.writer(), &view, "kubernetes", &many, list.clone()).unwrap();
        assert_eq!(published(mesh.gossip()).len(), many.len());
        assert!(properties::sanitize(mesh.gossip().own::<ExportProperties>()).contains_key(&many[0].0));
        assert_eq!(exports.overflows()[0].namespace, "default");
        exports.replace(now, &mut mesh.writer(), &view, "kubernetes", &[], list).unwrap();
        assert_eq!(mesh.gossip().own::<ExportProperties>().count(), 0);
    }

    #[test]
    fn a_thousand_exports_with_long_names_reach_a_peer() {
        let mut net = Fixture::new(&[]);
        let (me, peer, view) = (net.mesh.me(), net.join(2, &[]), view(&[&lease("pod", 2)]));
        let many = Vec::from_iter((0..1000).map(|number| service(&format!("{number:063}"), Some(2))));
        Exports::new(BTreeMap::new()).replace(net.now, &mut net.mesh.writer(), &view, HOST, &many, Vec::new()).unwrap();
        net.run(2);
        assert_eq!(crate::services::sanitize(net.peer(peer).gossip_mut().entries_of::<ServicesStore>(me)), many);
    }

    #[test]
    fn a_restored_export_is_published_until_its_lease_is_released() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let web = vec![service("web", Some(2))];
        let mut exports = Exports::new([(HOST.to_owned(), web.clone())].into());
        assert_eq!(exports.update(now, &mut mesh.writer(), &view(&[&lease("pod", 2)]), &[]), []);
        assert_eq!(published(mesh.gossip()), web);
        assert_eq!(exports.update(now, &mut mesh.writer(), &view(&[]), &[]), [(HOST.to_owned(), Vec::new())]);
        assert_eq!(published(mesh.gossip()), []);
    }

    #[test]
    fn a_host_endpoint_is_published_only_while_the_host_is_exposed() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let mut exports = Exports::new([(HOST.to_owned(), vec![service("ssh", None)])].into());
        assert_eq!(exports.update(now, &mut mesh.writer(), &view(&[]), &[[10, 32, 0, 1].into()]), []);
        assert_eq!(published(mesh.gossip()), [service("ssh", Some(1))]);
        assert_eq!(exports.update(now, &mut mesh.writer(), &view(&[]), &[]), []);
        assert_eq!(published(mesh.gossip())[0].1.endpoints, []);
    }

    #[test]
    fn an_edited_export_keeps_its_age_and_an_unknown_one_cannot_be_removed() {
        let exports = Exports::new([(HOST.to_owned(), vec![service("web", Some(2))])].into());
        let (key, record) = service("web", Some(3));
        let edited = exports.with_host_export(key.clone(), Some(ServiceRecord { since_s: 9, ..record }));
        assert_eq!(edited, Some(vec![service("web", Some(3))]));
        assert_eq!(exports.with_host_export(key, None), Some(Vec::new()));
        assert_eq!(exports.with_host_export(service("db", None).0, None), None);
    }

    #[test]
    fn the_quota_drops_empty_services_and_keeps_manual_exports() {
        let exported = |number: usize, endpoints: usize| {
            let endpoint =
                ServiceEndpoint { addresses: vec![[10, 32, 0, 2].into()], hostname: String::new(), ports: vec![80] };
            let key = ServiceKey { namespace: "default".to_owned(), name: format!("web-{number:04}") };
            let endpoints = vec![endpoint; endpoints];
            (key, ServiceRecord { since_s: 1, is_headless: false, ports: Vec::new(), endpoints })
        };
        let (manual, served) = (exported(9999, 0), exported(9998, 1));
        let few: Vec<ExportedService> = (0..9).map(|number| exported(number, 0)).collect();
        assert!(fitting(few, &BTreeSet::new(), SERVICE_QUOTA).1.is_empty());
        let many = (10_000..25_000).map(|number| exported(number, 0)).chain([served.clone(), manual.clone()]);
        let (published, unpublished) = fitting(many.collect(), &BTreeSet::from([&manual.0]), SERVICE_QUOTA);
        assert!(published.contains_key(&manual.0) && published.contains_key(&served.0) && published.len() > 100);
        assert_eq!(published.len() + unpublished.len(), 15_002);
        let size: usize = published.iter().map(|(key, record)| published_size(key, record)).sum();
        assert!(size <= SERVICE_QUOTA, "peers accept all of it");
    }

    #[test]
    fn released_addresses_remove_endpoints_and_emptied_manual_exports() {
        let endpoint = |addresses: &[[u8; 4]]| ServiceEndpoint {
            addresses: addresses.iter().map(|address| (*address).into()).collect(),
            hostname: String::new(),
            ports: vec![80],
        };
        let export = |endpoints| {
            let key = ServiceKey { namespace: "default".to_owned(), name: "web".to_owned() };
            [(key, ServiceRecord { since_s: 1, is_headless: false, ports: Vec::new(), endpoints })]
        };
        let held = BTreeSet::from([IpAddr::from([10, 32, 0, 2])]);
        let pods = export(vec![endpoint(&[[10, 32, 0, 2]]), endpoint(&[[10, 32, 0, 3]])]);
        assert_eq!(with_local_endpoints(HOST, &pods, &held), export(vec![endpoint(&[[10, 32, 0, 2]])]));
        assert_eq!(with_local_endpoints(HOST, &pods, &BTreeSet::new()), []);
        assert_eq!(with_local_endpoints("kubernetes", &pods, &BTreeSet::new()), export(vec![]));
        let host = export(vec![endpoint(&[])]);
        assert_eq!(with_local_endpoints(HOST, &host, &BTreeSet::new()), host, "the host is there whatever its address");
    }
}
