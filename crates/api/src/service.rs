//! Services exported by clusters and hosts: the routes under `/v1/services`.

use std::net::IpAddr;

use meshwork_wire::service::{ServiceKey, ServiceRecord};
use meshwork_wire::service_properties::{PropertyList, ServiceProperties};
use serde::{Deserialize, Serialize};

pub use crate::compat::service::*;
#[cfg(test)]
use crate::openapi::schema;

/// The exported services in `GET /v1/services`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Services {
    /// API version.
    pub api: u32,
    /// All exported services, sorted by name.
    pub services: Vec<SharedService>,
}

/// An exported service as seen by this node's pods.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedService {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Whether the name resolves directly to the endpoints.
    pub headless: bool,
    /// Virtual IP addresses, the same on every node; empty for a headless service.
    pub addresses: Vec<IpAddr>,
    /// Service ports.
    pub ports: Vec<SharedPort>,
    /// Clusters that export the service.
    pub clusters: Vec<String>,
    /// Ready endpoints, in order of preference.
    pub endpoints: Vec<SharedEndpoint>,
    /// Human-readable conflicts between the clusters' definitions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<String>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedPort {
    /// Port name; may be empty.
    pub name: String,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Port number.
    pub port: u16,
}

/// An endpoint of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedEndpoint {
    /// One per family at most.
    pub addresses: Vec<IpAddr>,
    /// Host name under the service's DNS name; may be empty.
    pub hostname: String,
    /// Target port for each service port, in order; 0 if not served.
    pub ports: Vec<u16>,
    /// Name of its node.
    pub node: String,
    /// Cluster of its node.
    pub cluster: String,
    /// Whether local clients are currently sent to this endpoint.
    pub used: bool,
}

/// Body of `POST /v1/services/offer`: replaces all of one source's exports on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ServiceExports"))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExportsRequest {
    /// The exports.
    #[serde(flatten)]
    pub exports: ServiceExports,
    /// Pairs of service name and properties. The other services have the defaults.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<(schema::ServiceKey, schema::ServiceProperties)>"))]
    pub properties: PropertyList,
}

impl ExportsRequest {
    /// Without properties, daemons of earlier releases accept it too.
    #[must_use]
    pub const fn new(exports: ServiceExports, properties: PropertyList) -> Self {
        Self { exports, properties }
    }
}

/// All of one source's exports on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceExports {
    /// `kubernetes`, or `host` for manual exports.
    pub source: String,
    /// Pairs of service name and definition.
    #[cfg_attr(test, schemars(with = "Vec<(schema::ServiceKey, schema::ServiceRecord)>"))]
    pub services: Vec<(ServiceKey, ServiceRecord)>,
}

/// Body of `POST /v1/services/host`: sets or removes one manual export.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "HostExport"))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HostExportRequest {
    /// The export.
    #[serde(flatten)]
    pub export: HostExport,
    /// Its properties, unless they are the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<schema::ServiceProperties>"))]
    pub properties: Option<ServiceProperties>,
}

impl HostExportRequest {
    /// Default properties are left out, so that daemons of earlier releases accept the request.
    #[must_use]
    pub fn new(export: HostExport, properties: ServiceProperties) -> Self {
        Self { export, properties: (properties != ServiceProperties::default()).then_some(properties) }
    }
}

/// One manual export.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HostExport {
    /// Its name.
    #[cfg_attr(test, schemars(with = "schema::ServiceKey"))]
    pub service: ServiceKey,
    /// The definition; null removes the export. An endpoint without an address is the host itself.
    #[cfg_attr(test, schemars(with = "Option<schema::ServiceRecord>"))]
    pub record: Option<ServiceRecord>,
}

/// The result of a manual export.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HostExported {
    /// DNS name of the service.
    pub name: String,
    /// Whether remote clients are rejected because the host is an endpoint but is not exposed.
    pub hidden: bool,
}
