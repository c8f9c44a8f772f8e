//! The service proxy, which replaces kube-proxy: its parts of `/v1/status` and `/v1/services`.

use std::net::SocketAddr;

use meshwork_wire::service_properties::PropertyList;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;
use crate::service::Services;

/// The state of the service proxy. Counters start with the process.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ProxySummary {
    /// Whether this process has installed all Services. Until then, the rules of the previous process are in force.
    pub synced: bool,
    /// Services with a cluster IP.
    pub services: usize,
    /// Combinations of address, protocol and port.
    pub frontends: usize,
    /// Backends, counted once per frontend.
    pub backends: usize,
    /// Transactions that changed only the affected Services.
    pub updates: u64,
    /// Transactions that replaced all Services: at startup, and after another program changed the table.
    pub reloads: u64,
    /// Transactions that the kernel refused.
    pub failures: u64,
    /// Seconds spent on computing and committing updates and reloads.
    pub busy_s: f64,
    /// Conntrack entries of UDP flows that were deleted because their backend was gone.
    pub removed_flows: u64,
}

/// `GET /v1/services`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Services"))]
#[non_exhaustive]
pub struct ServicesReport {
    /// The exported services.
    #[serde(flatten)]
    pub exported: Services,
    /// Pairs of service name and the properties that apply to it. The other exported services have the defaults.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<(schema::ServiceKey, schema::ServiceProperties)>"))]
    pub properties: PropertyList,
    /// With `?proxy`, the first 20,000 frontends of the service proxy, sorted by Service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub frontends: Vec<ProxyFrontend>,
    /// Frontends beyond that limit.
    #[serde(default)]
    pub unlisted_frontends: usize,
}

impl From<Services> for ServicesReport {
    fn from(exported: Services) -> Self {
        Self { exported, properties: Vec::new(), frontends: Vec::new(), unlisted_frontends: 0 }
    }
}

/// An address and port of a Kubernetes Service, as this node translates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProxyFrontend {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// `ClusterIP`, `NodePort`, `LoadBalancer` or `ExternalIP`.
    pub kind: String,
    /// The address and port that clients connect to.
    pub address: SocketAddr,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The first four backends for clients on this node.
    pub backends: Vec<SocketAddr>,
    /// The number of those backends.
    pub backend_count: usize,
    /// With a `Local` traffic policy, the number of backends on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_backend_count: Option<usize>,
    /// With `ClientIP` session affinity, its timeout in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_s: Option<u32>,
    /// With `loadBalancerSourceRanges`, the number of ranges in this address family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_range_count: Option<usize>,
}

impl ProxyFrontend {
    /// A frontend without backends or options.
    #[must_use]
    pub fn new(namespace: &str, name: &str, kind: &str, address: SocketAddr, protocol: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            kind: kind.to_owned(),
            address,
            protocol: protocol.to_owned(),
            backends: Vec::new(),
            backend_count: 0,
            local_backend_count: None,
            affinity_s: None,
            source_range_count: None,
        }
    }
}
