//! Tracks exported Services and computes this node's records for them. Sans-I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::api::DynamicObject;
use meshwork_kubernetes::ObjectKey;
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord, protocol_number};
use meshwork_wire::service_properties::{PropertyError, ServiceProperties};

use super::conditions::Condition;
use super::slices::Slice;

/// Exports a Service without a ServiceExport.
const ANNOTATION: &str = "meshwork/export";

/// Balances over all clusters. The value on a ServiceExport overrides the one on its Service.
const SPREAD: &str = "meshwork/spread";

/// The API server's default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_S: u32 = 10_800;

/// The relevant fields of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceInfo {
    pub(super) since_s: u64,
    pub(super) is_marked: bool,
    /// An ExternalName Service, which has no endpoints.
    pub(super) is_alias: bool,
    pub(super) is_headless: bool,
    pub(super) ports: Vec<ServicePort>,
    pub(super) properties: ServiceProperties,
}

/// The relevant fields of a ServiceExport.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Export {
    since_s: u64,
    /// Its current conditions, which any node may have written.
    pub(super) conditions: Vec<Condition>,
    spread: Option<bool>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    /// Why its labels and annotations are left out.
    pub(super) metadata_error: Option<PropertyError>,
}

impl Export {
    fn read(export: &DynamicObject) -> Self {
        let map = |field: &str| serde_json::from_value(export.data["spec"][field].clone()).unwrap_or_default();
        let mut metadata = ServiceProperties::default();
        (metadata.labels, metadata.annotations) = (map("exportedLabels"), map("exportedAnnotations"));
        // The CRD accepts any text, and the daemon would refuse all of the node's exports because of it.
        let metadata_error = metadata.validate().err();
        let ServiceProperties { labels, annotations, .. } =
            if metadata_error.is_none() { metadata } else { ServiceProperties::default() };
        let (since_s, conditions) = (created(&export.metadata), Condition::all_of(export));
        Self { since_s, conditions, spread: spread(export), labels, annotations, metadata_error }
    }

    /// The properties with which it exports its Service.
    pub(super) fn properties(&self, service: &ServiceInfo) -> ServiceProperties {
        let mut properties = service.properties.clone();
        properties.is_service_export = true;
        properties.spread = self.spread.unwrap_or(properties.spread);
        properties.labels.clone_from(&self.labels);
        properties.annotations.clone_from(&self.annotations);
        properties
    }
}

/// A cache of all Services, and of the endpoints of exported ones.
#[derive(Debug, Default)]
pub(super) struct Exports {
    /// The local node. Endpoints on other nodes are discarded.
    node: String,
    services: BTreeMap<ServiceKey, ServiceInfo>,
    /// Services whose spec has not been fetched since they changed, and whether each has the annotation.
    unfetched: BTreeMap<ServiceKey, bool>,
    exports: BTreeMap<ServiceKey, Export>,
    slices: BTreeMap<ObjectKey, Slice>,
}

impl Exports {
    pub(super) fn of_node(node: &str) -> Self {
        Self { node: node.to_owned(), ..Self::default() }
    }

    /// Stores a Service. Returns whether that affects an export.
    pub(super) fn put_service(&mut self, service: &Service) -> bool {
        let spec = service.spec.as_ref();
        let facts = ServiceInfo {
            since_s: created(&service.metadata),
            is_marked: service.annotations().get(ANNOTATION).is_some_and(|value| value == "true"),
            is_alias: spec.and_then(|spec| spec.type_.as_deref()) == Some("ExternalName"),
            is_headless: spec.and_then(|spec| spec.cluster_ip.as_deref()) == Some("None"),
            ports: spec.and_then(|spec| spec.ports.as_ref()).into_iter().flatten().filter_map(port).collect(),
            properties: properties(service),
        };
        let key = key_of(ObjectKey::of(service));
        if spec.is_none() {
            return self.put_metadata(key, facts.is_marked);
        }
        self.unfetched.remove(&key);
        let is_exported = facts.is_marked || self.exports.contains_key(&key);
        let before = self.services.insert(key, facts.clone());
        before.as_ref() != Some(&facts) && (is_exported || before.is_some_and(|before| before.is_marked))
    }

    /// A Service that stays exported keeps its previous spec until the new one is fetched.
    fn put_metadata(&mut self, key: ServiceKey, is_marked: bool) -> bool {
        let has_export = self.exports.contains_key(&key);
        let was_exported = self.services.get(&key).is_some_and(|before| before.is_marked || has_export);
        let is_exported = is_marked || has_export;
        match self.services.get_mut(&key) {
            Some(service) if was_exported && is_exported => service.is_marked = is_marked,
            _ => {
                self.services.remove(&key);
                self.unfetched.insert(key, is_marked);
            }
        }
        was_exported || is_exported
    }

    /// The Services whose spec is needed.
    pub(super) fn demand(&self) -> BTreeSet<ObjectKey> {
        let marks = self.services.iter().map(|(key, service)| (key, &service.is_marked)).chain(&self.unfetched);
        let keys = marks.filter_map(|(key, is_marked)| is_marked.then_some(key)).chain(self.exports.keys());
        keys.map(|key| ObjectKey { namespace: Some(key.namespace.clone()), name: key.name.clone() }).collect()
    }

    pub(super) fn remove_service(&mut self, key: ObjectKey) -> bool {
        let key = key_of(key);
        self.unfetched.remove(&key);
        self.services.remove(&key).is_some_and(|gone| gone.is_marked) || self.exports.contains_key(&key)
    }

    /// Stores a ServiceExport.
    pub(super) fn put_export(&mut self, export: &DynamicObject) -> bool {
        let facts = Export::read(export);
        self.exports.insert(key_of(ObjectKey::of(export)), facts.clone()) != Some(facts)
    }

    pub(super) fn remove_export(&mut self, key: ObjectKey) -> bool {
        self.exports.remove(&key_of(key)).is_some()
    }

    /// Stores an EndpointSlice of an exported Service.
    pub(super) fn put_slice(&mut self, slice: &EndpointSlice) -> bool {
        let key = ObjectKey::of(slice);
        match Slice::read(slice, &self.node) {
            Some(slice) => self.slices.insert(key, slice.clone()) != Some(slice),
            None => self.slices.remove(&key).is_some(),
        }
    }

    pub(super) fn remove_slice(&mut self, key: &ObjectKey) -> bool {
        self.slices.remove(key).is_some()
    }

    pub(super) fn forget_slices(&mut self) {
        self.slices.clear();
    }

    /// Every ServiceExport with its Service, if there is one.
    pub(super) fn all(&self) -> impl Iterator<Item = (&ServiceKey, &Export, Option<&ServiceInfo>)> {
        let settled = self.exports.iter().filter(|(key, _)| !self.unfetched.contains_key(key));
        settled.map(|(key, export)| (key, export, self.services.get(key)))
    }

    /// The exported Services, with their export times.
    fn exported(&self) -> impl Iterator<Item = (&ServiceKey, &ServiceInfo, u64)> {
        self.services.iter().filter(|(_, service)| !service.is_alias).filter_map(|(key, service)| {
            let marked = service.is_marked.then_some(service.since_s);
            let since_s = self.exports.get(key).map(|export| export.since_s).or(marked)?;
            Some((key, service, since_s))
        })
    }

    /// The Service names whose EndpointSlices must be watched.
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.exported().map(|(key, ..)| key.name.clone()).collect()
    }

    /// The records for this node's endpoints. The leader adds endpoints without a node, and Services without endpoints so that
    /// their names still resolve.
    pub(super) fn offer(&self, is_leader: bool) -> Vec<(ServiceKey, ServiceRecord)> {
        let records = self.exported().map(|(key, service, since_s)| {
            let ServiceInfo { is_headless, ports, .. } = service.clone();
            let endpoints = self.endpoints(key, &ports, is_leader);
            (key.clone(), ServiceRecord { since_s, is_headless, ports, endpoints })
        });
        records.filter(|(_, record)| is_leader || !record.endpoints.is_empty()).collect()
    }

    /// The properties of an exported Service, unless they are the defaults.
    pub(super) fn properties(&self, key: &ServiceKey) -> Option<ServiceProperties> {
        let service = self.services.get(key)?;
        let properties = self.exports.get(key).map_or_else(|| service.properties.clone(), |it| it.properties(service));
        // A later Kubernetes may allow values that would make the daemon refuse the whole request.
        (properties != ServiceProperties::default() && properties.validate().is_ok()).then_some(properties)
    }

    /// Merges a pod's IPv4 and IPv6 addresses, which are in separate slices, into one endpoint.
    fn endpoints(&self, service: &ServiceKey, ports: &[ServicePort], is_leader: bool) -> Vec<ServiceEndpoint> {
        let mut found: BTreeMap<String, ServiceEndpoint> = BTreeMap::new();
        for slice in self.slices.values().filter(|slice| slice.service == *service) {
            for one in slice.endpoints.iter().filter(|one| one.is_local || is_leader) {
                let new = || ServiceEndpoint {
                    addresses: Vec::new(),
                    hostname: one.hostname.clone(),
                    ports: ports.iter().map(|port| slice.serves(port)).collect(),
                };
                let endpoint = found.entry(one.pod.clone()).or_insert_with(new);
                if endpoint.addresses.iter().all(|known| known.is_ipv4() != one.address.is_ipv4()) {
                    endpoint.addresses.push(one.address);
                    endpoint.addresses.sort();
                }
            }
        }
        found.into_values().collect()
    }
}

fn spread(object: &impl ResourceExt) -> Option<bool> {
    object.annotations().get(SPREAD).map(|value| value == "true")
}

fn properties(service: &Service) -> ServiceProperties {
    let mut properties = ServiceProperties::default();
    let Some(spec) = &service.spec else { return properties };
    let timeout = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let timeout_s = timeout.and_then(|seconds| u32::try_from(seconds).ok()).unwrap_or(DEFAULT_AFFINITY_S);
    properties.affinity_s = (spec.session_affinity.as_deref() == Some("ClientIP")).then_some(timeout_s);
    properties.is_node_local = spec.internal_traffic_policy.as_deref() == Some("Local");
    properties.traffic_distribution.clone_from(&spec.traffic_distribution);
    properties.spread = spread(service).unwrap_or_default();
    properties
}

fn key_of(ObjectKey { namespace, name }: ObjectKey) -> ServiceKey {
    ServiceKey { namespace: namespace.unwrap_or_default(), name }
}

fn created(metadata: &ObjectMeta) -> u64 {
    let seconds = metadata.creation_timestamp.as_ref().map(|time| time.0.as_second());
    seconds.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or_default()
}

fn port(port: &k8s_openapi::api::core::v1::ServicePort) -> Option<ServicePort> {
    let protocol = protocol_number(port.protocol.as_deref().unwrap_or("TCP"))?;
    Some(ServicePort { name: port.name.clone().unwrap_or_default(), protocol, port: u16::try_from(port.port).ok()? })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(name: &str, annotations: Value, spec: Value) -> Service {
        let metadata = json!({ "name": name, "namespace": "shop", "annotations": annotations, "creationTimestamp": "1970-01-01T00:05:00Z" });
        serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
    }

    fn web() -> Service {
        let ports = json!([{ "name": "http", "port": 80 }, { "name": "dns", "port": 53, "protocol": "UDP" }]);
        service("web", json!({ ANNOTATION: "true" }), json!({ "clusterIP": "10.96.0.9", "ports": ports }))
    }

    fn slice(name: &str, service: &str, endpoints: Value) -> EndpointSlice {
        serde_json::from_value(json!({
            "metadata": { "name": name, "namespace": "shop", "labels": { "kubernetes.io/service-name": service } },
            "addressType": if name.ends_with('6') { "IPv6" } else { "IPv4" },
            "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }],
            "endpoints": endpoints,
        }))
        .unwrap()
    }

    fn endpoint(address: &str, node: Option<&str>, ready: bool) -> Value {
        let pod = json!({ "kind": "Pod", "uid": format!("on {node:?}") });
        json!({ "addresses": [address], "nodeName": node, "conditions": { "ready": ready }, "targetRef": node.map(|_| pod) })
    }

    fn export(name: &str) -> DynamicObject {
        let metadata = json!({ "name": name, "namespace": "shop", "creationTimestamp": "1970-01-01T00:00:07Z" });
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    #[test]
    fn a_node_offers_ready_endpoints_of_its_own_with_their_target_ports() {
        let mut exports = Exports::of_node("n1");
        assert!(exports.put_service(&web()) && !exports.put_service(&web()));
        let endpoints = [("10.32.0.1", "n1", true), ("10.32.0.2", "n2", true), ("10.32.0.3", "n1", false)];
        let endpoints = endpoints.map(|(address, node, ready)| endpoint(address, Some(node), ready));
        assert!(exports.put_slice(&slice("a4", "web", json!(endpoints))));
        assert!(exports.put_slice(&slice("a6", "web", json!([endpoint("fd00::1", Some("n1"), true)]))));
        assert!(!exports.put_slice(&slice("b4", "web", json!([endpoint("10.32.0.9", Some("n2"), true)]))), "not ours");
        let offer = exports.offer(false);
        let [(key, record)] = &offer[..] else { panic!("{offer:?}") };
        assert_eq!((key.namespace.as_str(), key.name.as_str(), record.since_s), ("shop", "web", 300));
        assert_eq!(record.ports.iter().map(|port| (port.protocol, port.port)).collect::<Vec<_>>(), [(6, 80), (17, 53)]);
        let addresses = ["10.32.0.1", "fd00::1"].map(|address| address.parse().unwrap()).to_vec();
        assert_eq!(record.endpoints, [ServiceEndpoint { addresses, hostname: String::new(), ports: vec![8080, 0] }]);
    }

    #[test]
    fn a_changed_service_stays_exported_but_a_new_export_waits_for_its_spec() {
        let mut exports = Exports::of_node("n1");
        let changed = |marked: &str| service("web", json!({ ANNOTATION: marked }), Value::Null);
        for (event, fetched, offered) in
            [(changed("true"), 1, 0), (web(), 1, 1), (changed("true"), 1, 1), (changed("false"), 0, 0)]
        {
            assert!(exports.put_service(&event));
            assert_eq!((exports.demand().len(), exports.offer(true).len()), (fetched, offered));
        }
        exports.put_export(&export("web"));
        assert_eq!((exports.demand().len(), exports.all().count()), (1, 0), "the Service is not reported as missing");
    }

    #[test]
    fn a_service_export_overrides_spreading_and_loses_only_invalid_metadata() {
        let (mut exports, key) = (Exports::of_node("n1"), key_of(ObjectKey::of(&web())));
        exports.put_service(&web());
        assert_eq!(exports.properties(&key), None);
        exports.put_service(&service("web", json!({ SPREAD: "true" }), json!({ "sessionAffinity": "ClientIP" })));
        for (annotation, label, expected) in [(None, "gold", (true, 1)), (Some("false"), "not valid", (false, 0))] {
            let mut export = export("web").data(json!({ "spec": { "exportedLabels": { "tier": label } } }));
            export.annotations_mut().extend(annotation.map(|value| (SPREAD.to_owned(), value.to_owned())));
            assert!(exports.put_export(&export));
            let properties = exports.properties(&key).unwrap();
            assert_eq!((properties.spread, properties.labels.len()), expected);
            assert_eq!(properties.affinity_s, Some(DEFAULT_AFFINITY_S));
        }
    }

    #[test]
    fn the_leader_publishes_nodeless_endpoints_and_empty_services() {
        let mut exports = Exports::of_node("n1");
        exports.put_service(&web());
        assert!(exports.offer(false).is_empty());
        assert!(matches!(&exports.offer(true)[..], [(_, record)] if record.endpoints.is_empty()));
        let placeless = [endpoint("192.0.2.7", None, true), endpoint("192.0.2.8", None, true)];
        exports.put_slice(&slice("a4", "web", json!(placeless)));
        assert!(exports.offer(false).is_empty());
        assert_eq!(exports.offer(true)[0].1.endpoints.len(), 2);
    }

    #[test]
    fn a_service_is_exported_by_annotation_or_object_and_only_if_it_is_one() {
        let mut exports = Exports::of_node("n1");
        let plain = service("db", json!({}), json!({ "clusterIP": "None" }));
        assert!(!exports.put_service(&plain), "it is not exported");
        assert!(!exports.put_service(&service("cache", json!({ ANNOTATION: "false" }), json!({}))));
        assert!(exports.names().is_empty());
        assert!(exports.put_export(&export("db")) && !exports.put_export(&export("db")));
        assert!(exports.put_export(&export("absent")));
        assert_eq!(exports.names(), BTreeSet::from(["db".to_owned()]));
        assert!(matches!(&exports.offer(true)[..], [(_, record)] if record.is_headless && record.since_s == 7));
        assert!(exports.put_service(&service("db", json!({}), json!({ "type": "ExternalName" }))));
        assert!(exports.names().is_empty());
        assert!(exports.remove_export(ObjectKey::of(&export("db"))));
        assert!(!exports.remove_service(ObjectKey::of(&plain)));
    }
}
