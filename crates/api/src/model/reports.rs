//! Responses that add keys to released types, whose fields are fixed.

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use super::{BgpSummary, NativeRouting, NativeSummary, Paths, PeerName, Peers, Removed, Status, TcpFallback};
use crate::vpc::VpcRoutes;

/// `GET /v1/status`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Status"))]
#[non_exhaustive]
pub struct StatusReport {
    /// Health and summaries.
    #[serde(flatten)]
    pub status: Status,
    /// The `reasons` with their codes, in the same order; empty if the daemon does not report them.
    #[serde(default)]
    pub faults: Vec<crate::fault::Fault>,
    /// The peers in the state `dead`, by nickname.
    #[serde(default)]
    pub dead_peers: Vec<PeerName>,
    /// Whether `--node-encryption` is set; null if the daemon does not report it.
    #[serde(default)]
    pub node_encryption: Option<bool>,
    /// Number of threads that encrypt and decrypt; null if the daemon does not report it.
    #[serde(default)]
    pub datapath_workers: Option<usize>,
    /// The eBPF flow cache; absent if the daemon does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_cache: Option<FlowCacheSummary>,
    /// Whether members need certificates.
    #[serde(default)]
    pub trust: crate::trust::TrustMode,
    /// The TCP fallback; null if the daemon does not report it.
    #[serde(default)]
    pub tcp_fallback: Option<TcpFallback>,
    /// BGP sessions and prefixes; absent while BGP is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bgp: Option<BgpSummary>,
    /// The state of `mesh-aws`; absent if it is not in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vpc_routes: Option<VpcRoutes>,
    /// The state of `mesh-docker`; absent if the host has no `meshwork` networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<crate::docker::DockerStatus>,
    /// The public IDs of the secrets that the node accepts, the primary first; absent if the daemon does not report them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_ids: Vec<String>,
    /// Whether a policy controller is registered or required, even if it is down; null if the daemon does not report it.
    #[serde(default)]
    pub policy_controller: Option<bool>,
    /// The service proxy; absent if it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_proxy: Option<crate::service_proxy::ProxySummary>,
    /// Native routing; absent while it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub native_routing: Option<NativeSummary>,
    /// Problems that need attention but do not make this node unhealthy; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Objects that exceed their namespace's share of one of the daemon's quotas, at most 32 per quota; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overflows: Vec<crate::quota::Overflow>,
}

/// The state of the eBPF flow cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FlowCacheSummary {
    /// Whether busy connections use the cache. Otherwise every packet passes routing and nftables.
    pub enabled: bool,
    /// Why it is not enabled.
    pub reason: Option<String>,
    /// Interfaces that carry its programs.
    pub interfaces: usize,
    /// Cached connections.
    pub connections: usize,
    /// Packets that it has forwarded since the daemon started. A GSO batch counts as one.
    pub packets: u64,
}

impl From<Status> for StatusReport {
    fn from(status: Status) -> Self {
        Self {
            status,
            faults: Vec::new(),
            dead_peers: Vec::new(),
            node_encryption: None,
            datapath_workers: None,
            flow_cache: None,
            trust: crate::trust::TrustMode::Open,
            tcp_fallback: None,
            bgp: None,
            vpc_routes: None,
            docker: None,
            key_ids: Vec::new(),
            policy_controller: None,
            service_proxy: None,
            native_routing: None,
            warnings: Vec::new(),
            overflows: Vec::new(),
        }
    }
}

/// `GET /v1/peers`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Peers"))]
#[non_exhaustive]
pub struct PeersReport {
    /// The members.
    #[serde(flatten)]
    pub members: Peers,
    /// The members that run with `--ephemeral`. They are not listed once they are removed.
    #[serde(default)]
    pub ephemeral: Vec<EphemeralPeer>,
}

impl PeersReport {
    /// A report of these members.
    #[must_use]
    pub const fn new(members: Peers, ephemeral: Vec<EphemeralPeer>) -> Self {
        Self { members, ephemeral }
    }
}

/// A member that is removed automatically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct EphemeralPeer {
    /// Its peer ID.
    #[cfg_attr(test, schemars(with = "crate::openapi::schema::PeerId"))]
    pub id: PeerId,
    /// Seconds of silence after which it is removed.
    pub timeout_s: u32,
}

impl EphemeralPeer {
    /// A member with this timeout.
    #[must_use]
    pub const fn new(id: PeerId, timeout_s: u32) -> Self {
        Self { id, timeout_s }
    }
}

/// `GET /v1/paths`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Paths"))]
#[non_exhaustive]
pub struct PathsReport {
    /// The paths and traffic totals.
    #[serde(flatten)]
    pub paths: Paths,
    /// Live peers whose path is not `up` only because there is no traffic. The first packet opens it.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Vec<crate::openapi::schema::PeerId>"))]
    pub idle: Vec<PeerId>,
    /// The unencrypted path from outside the mesh; absent while BGP is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bgp: Option<BgpSummary>,
    /// Peers whose path uses the TCP fallback between this node and the peer or the first relay.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Vec<crate::openapi::schema::PeerId>"))]
    pub tcp: Vec<PeerId>,
    /// Native routing; absent while it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub native: Option<NativeRouting>,
}

impl PathsReport {
    /// A report of these paths.
    #[must_use]
    pub const fn new(paths: Paths, idle: Vec<PeerId>) -> Self {
        Self { paths, idle, bgp: None, tcp: Vec::new(), native: None }
    }
}

/// The result of a removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Removed"))]
#[non_exhaustive]
pub struct RemovalReport {
    /// The peer and its addresses.
    #[serde(flatten)]
    pub removed: Removed,
    /// The peer had been removed before this request.
    #[serde(default)]
    pub already_removed: bool,
}

impl RemovalReport {
    /// A report of this removal.
    #[must_use]
    pub const fn new(removed: Removed, already_removed: bool) -> Self {
        Self { removed, already_removed }
    }
}
