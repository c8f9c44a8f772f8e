//! DNS records and lookups: the routes under `/v1/dns`.

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

pub use crate::compat::dns::*;
#[cfg(test)]
use crate::openapi::schema;

/// `GET /v1/dns`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DnsRecords {
    /// API version.
    pub api: u32,
    /// Domain of the mesh zone.
    pub domain: String,
    /// All records in the zone.
    pub entries: Vec<DnsRecord>,
}

/// A record in the mesh zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DnsRecord {
    /// Fully qualified name.
    pub name: String,
    /// `A`, `AAAA`, `CNAME`, `SRV` or `TXT`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Record data.
    pub data: String,
    /// Nickname of the node that published the record.
    pub origin: String,
    /// ID of that node.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub origin_id: PeerId,
    /// Whether this is a static record, as opposed to a pod's or node's automatic one.
    pub given: bool,
}

/// `GET /v1/dns/lookup?name=…&type=…`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Answers {
    /// API version.
    pub api: u32,
    /// `NOERROR`, `NXDOMAIN`, `SERVFAIL` or `REFUSED`.
    pub code: String,
    /// The answer section in order, including any CNAME chain.
    pub answers: Vec<Answer>,
}

/// One record of an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Answer {
    /// Fully qualified name.
    pub name: String,
    /// Record type.
    #[serde(rename = "type")]
    pub kind: String,
    /// TTL in seconds.
    pub ttl_s: u32,
    /// Record data.
    pub data: String,
}

/// Body of `POST /v1/dns/add` and `POST /v1/dns/remove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DnsRecordChange {
    /// Record name; the mesh domain is optional.
    pub name: String,
    /// `A`, `AAAA`, `CNAME`, `SRV` or `TXT`. By default, `data` is an IP address.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Record data. A removal without it applies to all matching records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// TTL in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u32>,
}

/// A lease with this `network` and without `masquerade` resolves only the node's own zones, because forwarded queries could
/// carry data out. No CNI network can have this name.
pub const INTERNAL_NETWORK: &str = "Docker (internal)";
