//! Renders the mesh's Services as Multi-Cluster Services objects for other controllers. DNS does not need them. Sans-I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_api::service::{SharedEndpoint, SharedPort, SharedService};
use meshwork_api::service_proxy::ServicesReport;
use meshwork_wire::service::{ServiceKey, cluster_label};
use meshwork_wire::service_properties::ServiceProperties;
use serde_json::{Value, json};

/// The label by which managed objects are listed and cleaned up.
pub(super) const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "meshwork");

/// Endpoints per slice, as in the Kubernetes controller.
const MAX_ENDPOINTS: usize = 100;

/// Kinds of the objects.
pub(super) const IMPORT: &str = "ServiceImport";
pub(super) const SLICE: &str = "EndpointSlice";

/// A service of the mesh, with the properties that apply to it in this cluster.
pub(super) struct Imported {
    pub(super) service: SharedService,
    pub(super) properties: ServiceProperties,
}

/// All services of the mesh.
pub(super) type Imports = BTreeMap<ServiceKey, Imported>;

/// Pairs each service with its properties.
pub(super) fn read(report: ServicesReport) -> Imports {
    let mut properties = BTreeMap::from_iter(report.properties);
    let imports = report.exported.services.into_iter().map(|service| {
        let key = ServiceKey { namespace: service.namespace.clone(), name: service.name.clone() };
        let properties = properties.remove(&key).unwrap_or_default();
        (key, Imported { service, properties })
    });
    imports.collect()
}

/// Identifies an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// An object's desired state.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Object {
    pub(super) body: Value,
    /// Written through the status subresource.
    pub(super) status: Option<Value>,
}

/// The desired objects for one Service.
pub(super) fn of(Imported { service, properties }: &Imported, api_version: &str) -> Vec<(Name, Object)> {
    let import = Object { body: import(service, properties, api_version), status: Some(status(service, api_version)) };
    let slices = slices(service).into_iter().map(|body| (SLICE, Object { body, status: None }));
    let named = [(IMPORT, import)].into_iter().chain(slices).map(|(kind, object)| {
        let name = object.body["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        (Name { kind, namespace: service.namespace.clone(), name }, object)
    });
    named.collect()
}

fn status(service: &SharedService, api_version: &str) -> Value {
    let clusters = service.clusters.iter().map(|cluster| json!({ "cluster": cluster_label(cluster) }));
    json!({
        "apiVersion": api_version,
        "kind": IMPORT,
        "metadata": { "name": service.name },
        "status": { "clusters": clusters.collect::<Vec<_>>(), "endpointSliceObjects": "Present" },
    })
}

fn import(service: &SharedService, properties: &ServiceProperties, api_version: &str) -> Value {
    let ports =
        service.ports.iter().map(|port| json!({ "name": port.name, "protocol": protocol(port), "port": port.port }));
    let mut labels = properties.labels.clone();
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    let mut import = json!({
        "apiVersion": api_version,
        "kind": IMPORT,
        "metadata": {
            "name": service.name, "namespace": service.namespace, "labels": labels, "annotations": properties.annotations,
        },
        "spec": {
            "type": if service.headless { "Headless" } else { "ClusterSetIP" },
            "ips": service.addresses,
            "ipFamilies": families(service),
            "ports": ports.collect::<Vec<_>>(),
            "sessionAffinity": if properties.affinity_s.is_some() { "ClientIP" } else { "None" },
            "internalTrafficPolicy": if properties.is_node_local { "Local" } else { "Cluster" },
        },
    });
    if let Some(seconds) = properties.affinity_s {
        import["spec"]["sessionAffinityConfig"] = json!({ "clientIP": { "timeoutSeconds": seconds } });
    }
    if let Some(distribution) = &properties.traffic_distribution {
        import["spec"]["trafficDistribution"] = json!(distribution);
    }
    import
}

/// The families in which the name resolves, in the order of the virtual IPs.
fn families(service: &SharedService) -> Vec<&'static str> {
    let addresses = || service.addresses.iter().chain(service.endpoints.iter().flat_map(|it| &it.addresses));
    let families = [("IPv4", addresses().any(IpAddr::is_ipv4)), ("IPv6", addresses().any(IpAddr::is_ipv6))];
    families.into_iter().filter_map(|(name, is_used)| is_used.then_some(name)).collect()
}

/// The object without the fields that the CRDs of earlier releases of the API lack, for which they refuse all of it.
pub(super) fn without_recent_fields(object: &Value) -> Value {
    let mut object = object.clone();
    let recent = ["ipFamilies", "internalTrafficPolicy", "trafficDistribution", "endpointSliceObjects"];
    for part in ["spec", "status"] {
        if let Some(Value::Object(fields)) = object.get_mut(part) {
            fields.retain(|name, _| !recent.contains(&name.as_str()));
        }
    }
    object
}

/// Endpoints are grouped into slices by cluster, address family and target ports.
type Group<'a> = (String, bool, &'a [u16]);

fn slices(service: &SharedService) -> Vec<Value> {
    let mut alike: BTreeMap<Group<'_>, Vec<(IpAddr, &SharedEndpoint)>> = BTreeMap::new();
    for endpoint in &service.endpoints {
        for address in &endpoint.addresses {
            let group = (cluster_label(&endpoint.cluster), address.is_ipv6(), &endpoint.ports[..]);
            alike.entry(group).or_default().push((*address, endpoint));
        }
    }
    let mut slices = Vec::new();
    for ((cluster, is_ipv6, ports), mut endpoints) in alike {
        // Sort, because the preference order changes more often than the endpoints do.
        endpoints.sort_by_key(|(address, _)| *address);
        for part in endpoints.chunks(MAX_ENDPOINTS) {
            let name = format!("{}-{cluster}-{}", service.name, slices.len()).to_lowercase();
            slices.push(slice(service, &name, &cluster, is_ipv6, ports, part));
        }
    }
    slices
}

fn slice(
    service: &SharedService,
    name: &str,
    cluster: &str,
    is_ipv6: bool,
    ports: &[u16],
    endpoints: &[(IpAddr, &SharedEndpoint)],
) -> Value {
    let served = service.ports.iter().zip(ports).filter(|(_, target)| **target != 0);
    let served = served.map(|(port, target)| json!({ "name": port.name, "protocol": protocol(port), "port": target }));
    let endpoints = endpoints.iter().map(|(address, endpoint)| {
        let hostname = (!endpoint.hostname.is_empty()).then_some(&endpoint.hostname);
        json!({ "addresses": [address], "conditions": { "ready": true }, "hostname": hostname })
    });
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": SLICE,
        "metadata": {
            "name": name,
            "namespace": service.namespace,
            "labels": {
                MANAGED_BY.0: MANAGED_BY.1,
                "endpointslice.kubernetes.io/managed-by": "meshwork",
                "multicluster.kubernetes.io/service-name": service.name,
                "multicluster.kubernetes.io/source-cluster": cluster,
            },
        },
        "addressType": if is_ipv6 { "IPv6" } else { "IPv4" },
        "ports": served.collect::<Vec<_>>(),
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

fn protocol(port: &SharedPort) -> String {
    port.protocol.to_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_service_is_an_import_with_slices_by_cluster_and_family() {
        let endpoint = |address: &[&str], cluster: &str| json!({ "addresses": address, "hostname": "", "ports": [8080, 0], "node": "n", "cluster": cluster, "used": true });
        let ports = json!([{ "name": "http", "protocol": "tcp", "port": 80 }, { "name": "dns", "protocol": "udp", "port": 53 }]);
        let endpoints = [
            endpoint(&["10.32.0.2", "fd00::2"], "East_1"),
            endpoint(&["10.32.0.1"], "East_1"),
            endpoint(&["10.32.9.1"], "west"),
        ];
        let service: SharedService = serde_json::from_value(json!({
            "namespace": "shop", "name": "web", "headless": false, "addresses": ["10.47.0.1"], "clusters": ["East_1", "west"],
            "ports": ports, "endpoints": endpoints,
        }))
        .unwrap();
        let objects =
            of(&Imported { service, properties: ServiceProperties::default() }, "multicluster.x-k8s.io/v1beta1");
        let names: Vec<_> = objects.iter().map(|(name, _)| (name.kind, name.name.as_str())).collect();
        assert_eq!(names, [(IMPORT, "web"), (SLICE, "web-east-1-0"), (SLICE, "web-east-1-1"), (SLICE, "web-west-2")]);
        let [import, first, ..] = &objects[..] else { panic!("{objects:?}") };
        assert_eq!(import.1.body["spec"]["ips"], json!(["10.47.0.1"]));
        assert_eq!(import.1.body["spec"]["ports"][1], json!({ "name": "dns", "protocol": "UDP", "port": 53 }));
        assert_eq!(import.1.status.as_ref().unwrap()["status"]["clusters"][0], json!({ "cluster": "east-1" }));
        assert_eq!(
            first.1.body["ports"],
            json!([{ "name": "http", "protocol": "TCP", "port": 8080 }]),
            "only what is served"
        );
        assert_eq!(first.1.body["endpoints"][0]["addresses"], json!(["10.32.0.1"]), "in an order of their own");
    }
}
