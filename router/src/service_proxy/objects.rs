//! The fields of Services, EndpointSlices and the Node that the proxy reads.
//!
//! Addresses and numbers are parsed where they are used, so that an unusable value affects only itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_kubernetes::ObjectKey;
use serde::Deserialize;

/// These mark the Services of other proxies, headless Services, and the slices of both.
pub(super) const EXCLUDING_LABELS: [&str; 2] =
    ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];

pub(super) const SERVICE_FIELDS: &[&str] = &[
    "metadata.creationTimestamp",
    "metadata.labels.service.kubernetes.io/service-proxy-name",
    "metadata.labels.service.kubernetes.io/headless",
    "spec.type",
    "spec.clusterIPs",
    "spec.externalIPs",
    "spec.ports.name",
    "spec.ports.port",
    "spec.ports.protocol",
    "spec.ports.nodePort",
    "spec.sessionAffinity",
    "spec.sessionAffinityConfig",
    "spec.internalTrafficPolicy",
    "spec.externalTrafficPolicy",
    "spec.healthCheckNodePort",
    "spec.loadBalancerSourceRanges",
    "status.loadBalancer.ingress.ip",
    "status.loadBalancer.ingress.ipMode",
];

pub(super) const SLICE_FIELDS: &[&str] = &[
    "metadata.labels",
    "addressType",
    "endpoints.addresses",
    "endpoints.conditions",
    "endpoints.nodeName",
    "endpoints.hints",
    "ports.name",
    "ports.port",
    "ports.protocol",
];

pub(super) const NODE_FIELDS: &[&str] =
    &["metadata.labels", "metadata.deletionTimestamp", "spec.taints.key", "status.addresses"];

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// RFC 3339 in UTC, which sorts as text.
    pub(super) creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
}

impl Metadata {
    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    /// `NAMESPACE/NAME`
    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.namespace.as_deref().unwrap_or_default(), self.name)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) metadata: Metadata,
    pub(super) spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    external_ips: Vec<String>,
    pub(super) ports: Vec<Port>,
    session_affinity: String,
    session_affinity_config: AffinityConfig,
    pub(super) internal_traffic_policy: String,
    pub(super) external_traffic_policy: String,
    health_check_node_port: Option<i64>,
    pub(super) load_balancer_source_ranges: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct AffinityConfig {
    #[serde(rename = "clientIP")]
    client_ip: ClientIpConfig,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientIpConfig {
    timeout_seconds: Option<i64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Vec<Ingress>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ingress {
    ip: String,
    ip_mode: String,
}

impl Service {
    /// Empty for headless and ExternalName Services.
    pub(super) fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.spec.cluster_ips.iter().filter(|_| self.spec.kind != "ExternalName").filter_map(|text| address(text))
    }

    pub(super) fn external_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.spec.external_ips.iter().filter_map(|text| address(text))
    }

    /// With `ipMode: Proxy`, even clients in the cluster have to go through the load balancer.
    pub(super) fn load_balancer_ips(&self) -> impl Iterator<Item = IpAddr> {
        let ingress = self.status.load_balancer.ingress.iter().filter(|_| self.spec.kind == "LoadBalancer");
        ingress.filter(|ingress| ingress.ip_mode != "Proxy").filter_map(|ingress| address(&ingress.ip))
    }

    /// The timeout of `ClientIP` affinity in seconds, with the API's default and limits.
    pub(super) fn affinity(&self) -> Option<u32> {
        let seconds = self.spec.session_affinity_config.client_ip.timeout_seconds.unwrap_or(10_800);
        (self.spec.session_affinity == "ClientIP").then_some(seconds.clamp(1, 86_400) as u32)
    }

    pub(super) fn health_check_port(&self) -> Option<u16> {
        port(self.spec.health_check_node_port)
    }
}

/// A port of a Service or of a slice.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Port {
    pub(super) name: String,
    protocol: Option<String>,
    port: Option<i64>,
    node_port: Option<i64>,
}

impl Port {
    pub(super) fn protocol(&self) -> Option<u8> {
        meshwork_wire::service::protocol_number(self.protocol.as_deref().unwrap_or("TCP"))
    }

    pub(super) fn number(&self) -> Option<u16> {
        port(self.port)
    }

    pub(super) fn node_port(&self) -> Option<u16> {
        port(self.node_port)
    }
}

/// The server writes `null` for these lists if they are empty.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Slice {
    pub(super) metadata: Metadata,
    address_type: String,
    pub(super) endpoints: Option<Vec<Endpoint>>,
    pub(super) ports: Option<Vec<Port>>,
}

impl Slice {
    /// Takes the Service's key out of the labels, which are not needed afterwards. A slice of host names has no owner: a
    /// name may look like an address that the API server would refuse, such as a link-local one.
    pub(super) fn take_owner(&mut self) -> Option<ObjectKey> {
        let name = std::mem::take(&mut self.metadata.labels).remove("kubernetes.io/service-name")?;
        (self.address_type != "FQDN").then(|| ObjectKey { namespace: self.metadata.namespace.clone(), name })
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Endpoint {
    addresses: Vec<String>,
    conditions: Conditions,
    pub(super) node_name: Option<String>,
    pub(super) hints: Hints,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Hints {
    pub(super) for_nodes: Vec<Hint>,
    pub(super) for_zones: Vec<Hint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Hint {
    pub(super) name: String,
}

impl Endpoint {
    /// The API gives further addresses no meaning.
    pub(super) fn address(&self) -> Option<IpAddr> {
        address(self.addresses.first()?)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.conditions.ready.unwrap_or(true)
    }

    /// Terminating, but still passing its readiness probe.
    pub(super) fn is_draining(&self) -> bool {
        self.conditions.serving.unwrap_or(true) && self.conditions.terminating.unwrap_or(false)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeObject {
    pub(super) metadata: Metadata,
    spec: NodeSpec,
    status: NodeStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    address: String,
}

impl NodeObject {
    pub(super) fn zone(&self) -> Option<&str> {
        self.metadata.labels.get("topology.kubernetes.io/zone").map(String::as_str)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.status.addresses.iter().filter_map(|entry| address(&entry.address))
    }

    /// Whether load balancers should drain the node.
    pub(super) fn is_leaving(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
            || self.spec.taints.iter().any(|taint| taint.key == "ToBeDeletedByClusterAutoscaler")
    }
}

/// The API server does not check that a load balancer's address is usable, and a loopback address would capture the
/// host's own services.
fn address(text: &str) -> Option<IpAddr> {
    let address = text.parse::<IpAddr>().ok()?.to_canonical();
    (!address.is_loopback() && !address.is_unspecified() && !address.is_multicast()).then_some(address)
}

fn port(number: Option<i64>) -> Option<u16> {
    u16::try_from(number?).ok().filter(|port| *port != 0)
}
