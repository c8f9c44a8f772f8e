//! Core request and response types. Scripts depend on them, so fields are never renamed.

mod bgp;
mod clusters;
mod floating;
mod leases;
mod links;
mod multicast;
mod native;
mod paths;
mod pools;
mod reports;
mod reservations;
mod subnet_routes;
mod tcp_fallback;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use bgp::{Bgp, BgpPrefix, BgpPrefixKind, BgpSession, BgpState, BgpSummary};
pub use clusters::{Cluster, ClusterMember, ClusterName, ClusterSecret, ClusterState, Clusters, RevokedCluster};
pub use floating::{FloatingAddress, FloatingAddresses, FloatingLeaseRequest, FloatingPod, MAX_FLOATING_PER_POD};
use ipnet::{IpNet, Ipv4Net};
pub use leases::{Lease, LeaseName, LeaseRequest, Leases, POLICY_BYPASS_NETWORK, PodIdentity, Resolver};
pub use links::{MeshLink, MeshLinks};
use meshwork_wire::PeerId;
pub use multicast::{Group, GroupSender, Multicast};
pub use native::{NativePeer, NativeRouting, NativeSummary};
pub use paths::{
    CandidatePath, EncryptionTest, EncryptionTestResult, Path, PathKind, Paths, RelayedTraffic, VxlanTraffic,
};
pub use pools::{Pool, PoolRemoval, PoolRequest, PoolSource, PoolState, Pools};
pub use reports::{EphemeralPeer, FlowCacheSummary, PathsReport, PeersReport, RemovalReport, StatusReport};
pub use reservations::Reservations;
use serde::{Deserialize, Serialize};
pub use subnet_routes::{AdvertiserState, RouteAdvertiser, RouteState, SubnetRoute, SubnetRoutes};
pub use tcp_fallback::{TcpConnection, TcpFallback};

pub use crate::compat::model::*;
#[cfg(test)]
use crate::openapi::schema;

/// Default path of the control socket.
pub const DEFAULT_SOCKET: &str = "/run/meshwork/meshd.sock";

/// Default pod CIDR. It is rarely used elsewhere and matches Weave Net's, so that a migration keeps its addresses.
pub const DEFAULT_RANGE4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 12);

/// Default UDP port for control and encrypted traffic. Firewalls configured for Weave Net already allow it.
pub const DEFAULT_PORT: u16 = 6783;

/// Version of the JSON format, reported as `api` in responses.
pub const API_VERSION: u32 = 1;

/// A reference to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerName {
    /// Peer ID, derived from the public key.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub id: PeerId,
    /// Human-readable name.
    pub nickname: String,
}

/// `GET /v1/status`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Status {
    /// API version.
    pub api: u32,
    /// Whether the node is ready and has no known fault.
    pub healthy: bool,
    /// Whether kernel objects are installed and addresses can be allocated.
    pub ready: bool,
    /// Human-readable causes of an unhealthy state.
    pub reasons: Vec<String>,
    /// Version of the daemon.
    pub version: String,
    /// Seconds since the daemon started.
    pub uptime_s: f64,
    /// This node.
    pub peer: PeerName,
    /// Cluster name.
    pub cluster: String,
    /// `required`, `trusted` or `off`.
    pub encryption: String,
    /// Whether peers learned by gossip are dialled.
    pub discovery: bool,
    /// UDP address of control and encrypted data.
    pub listen: SocketAddr,
    /// Dial targets, as configured.
    pub targets: Vec<String>,
    /// Members by state.
    pub peers: BTreeMap<PeerState, usize>,
    /// Reachable members by cluster, including this node.
    #[serde(default)]
    pub clusters: BTreeMap<String, usize>,
    /// Control links by state.
    pub connections: BTreeMap<ConnectionState, usize>,
    /// Cluster DNS.
    pub dns: DnsStatus,
    /// Summary of the address ring.
    pub ipam: IpamSummary,
    /// Overlay addresses of the node itself.
    pub overlay: Vec<IpAddr>,
    /// Whether the host accepts connections at its overlay addresses.
    #[serde(default)]
    pub exposed: bool,
    /// MTU of pods.
    pub mtu: u32,
    /// Packets dropped, by reason, since the daemon started.
    pub drops: BTreeMap<String, u64>,
    /// Overlay packets that were blocked because they would have travelled unencrypted.
    pub clear_blocked_packets: u64,
    /// Latest result of the encryption self-test.
    #[serde(default)]
    pub wire: Option<EncryptionTest>,
}

/// Cluster DNS of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DnsStatus {
    /// Listen addresses; empty if the DNS server is disabled.
    pub listen: Vec<SocketAddr>,
    /// Domain of the mesh zone.
    #[serde(default)]
    pub domain: String,
    /// Upstream servers.
    #[serde(default)]
    pub upstream: Vec<String>,
    /// Addresses of the Kubernetes DNS Service, if any.
    #[serde(default)]
    pub cluster: Vec<IpAddr>,
    /// Whether this node answers queries to those addresses.
    #[serde(default)]
    pub cluster_taken: bool,
}

/// Summary of the address ring.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct IpamSummary {
    /// Whether addresses can be allocated.
    pub state: IpamState,
    /// Cause of the state.
    pub reason: String,
    /// One range per family.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub range: Vec<IpNet>,
    /// Other CIDRs routed through the mesh: remote clusters' ranges and virtual service addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub reached: Vec<IpNet>,
    /// IPv4 addresses that this node owns.
    pub owned: u64,
    /// IPv4 addresses that this node has leased.
    pub allocated: u64,
}

/// State of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PeerState {
    /// At least one link to the peer is up.
    Alive,
    /// No link to the peer is up.
    Suspect,
    /// Unreachable for 30 seconds.
    Dead,
    /// Permanently removed from the mesh.
    Removed,
}

/// `GET /v1/peers`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Peers {
    /// API version.
    pub api: u32,
    /// Every member, this node first.
    pub peers: Vec<Peer>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Peer {
    /// Peer ID, derived from the public key.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub id: PeerId,
    /// Human-readable name.
    pub nickname: String,
    /// Cluster name.
    pub cluster: String,
    /// Whether this is the local node.
    #[serde(rename = "self")]
    pub is_self: bool,
    /// State as seen from this node.
    pub state: PeerState,
    /// Advertised underlay addresses.
    pub endpoints: Vec<SocketAddr>,
    /// Overlay addresses of the node itself.
    pub overlay: Vec<IpAddr>,
    /// Seconds in this state.
    pub age_s: f64,
    /// Counter that increases with each start of the peer's daemon.
    pub incarnation: u64,
    /// Version of its software.
    pub version: String,
    /// UID of its Kubernetes Node object; empty if not configured.
    #[serde(default)]
    pub node_uid: String,
    /// UID of its Kubernetes cluster; empty if not configured.
    #[serde(default)]
    pub cluster_uid: String,
    /// Why the peer is rejected and its records are ignored; empty for accepted peers.
    #[serde(default)]
    pub refused: String,
}

/// `POST /v1/peers/remove`: removes a dead peer and transfers its address blocks to this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Removal {
    /// Nickname, ID, short ID or Kubernetes Node UID.
    pub peer: String,
    /// Proceed even if the peer may be running or its witnesses are unreachable. Two pods may then share an address
    /// until the peer reconnects.
    #[serde(default)]
    pub force: bool,
    /// Seconds to wait for the peer's witnesses, from 0 to 86,400.
    pub patience_s: f64,
}

/// The result of a removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Removed {
    /// The removed peer.
    pub peer: PeerName,
    /// Number of IPv4 addresses transferred to this node.
    pub addresses: u64,
}

/// Which side opened the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// The peer dialled.
    Inbound,
    /// This node dialled.
    Outbound,
}

/// State of a control link or of a target without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// Both sides are authenticated.
    Established,
    /// Dialling or authenticating.
    Connecting,
    /// Waiting for the next attempt.
    Retrying,
    /// The peer reached its link limit and suggested other peers. This is not a fault.
    Redirected,
    /// Failed permanently.
    Failed,
}

/// `GET /v1/connections`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Connections {
    /// API version.
    pub api: u32,
    /// Control links, and targets that have none.
    pub connections: Vec<Connection>,
}

/// One control link.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Connection {
    /// The remote peer, once it is known.
    #[cfg_attr(test, schemars(with = "Option<schema::PeerId>"))]
    pub peer: Option<PeerId>,
    /// The peer's nickname; empty while unknown.
    pub nickname: String,
    /// Underlay address.
    pub address: String,
    /// Which side opened the connection.
    pub direction: Direction,
    /// Connection state.
    pub state: ConnectionState,
    /// The last error of a target, or why the link was opened.
    pub reason: String,
    /// Seconds in this state.
    pub age_s: f64,
    /// Smoothed round-trip time of an established link, in microseconds.
    pub rtt_us: Option<u64>,
    /// Seconds to the next attempt of a target.
    pub retry_in_s: Option<f64>,
    /// Configured targets that resolve to this peer, regardless of which side dialled.
    #[serde(default)]
    pub targets: Vec<String>,
}

/// State of address management.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum IpamState {
    /// Addresses can be allocated.
    Ready,
    /// Waiting for a ring or for free addresses.
    Waiting,
    /// About to create the ring.
    Seeding,
    /// There are two rings, or a block has two owners.
    Conflict,
}

/// `GET /v1/ipam`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Ipam {
    /// API version.
    pub api: u32,
    /// Summary of the address ring.
    #[serde(flatten)]
    pub summary: IpamSummary,
    /// Address blocks by owner, this node first.
    pub peers: Vec<IpamPeer>,
    /// Peers that store this node's ownership record. They are consulted after a restart and when this node is removed.
    #[serde(default)]
    pub witnesses: Vec<Witness>,
    /// This node's leases.
    pub leases: Vec<Lease>,
}

/// A peer that stores this node's ownership record, acting as a Paxos acceptor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Witness {
    /// The peer.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub id: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// Its state.
    pub state: PeerState,
}

/// `POST /v1/drain`: stops leasing until a cancellation or restart, and transfers address blocks to peers as pods exit.
/// Idempotent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Drain {
    /// Seconds to wait for completion, from 0 to 86,400.
    pub patience_s: f64,
}

/// The progress of a drain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Drained {
    /// Whether all blocks have been transferred.
    pub drained: bool,
    /// IPv4 addresses that this node still owns.
    pub addresses: u64,
    /// What blocks the drain, and the remedy.
    pub reason: String,
    /// Remaining leases.
    pub pods: Vec<Lease>,
}

/// Share of one owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct IpamPeer {
    /// The owner.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub id: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// IPv4 addresses owned.
    pub owned: u64,
    /// Share of the range, 0 to 1.
    pub share: f64,
    /// State of the owner.
    pub state: PeerState,
    /// Address blocks owned.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub parts: Vec<IpNet>,
}

/// A dial target for `POST /v1/connect`, which returns its normalised form, and `POST /v1/forget`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Target {
    /// `HOST[:PORT]`
    pub address: String,
    /// Do not persist the target across restarts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passing: bool,
}

/// `POST /v1/seal`: overrides the encryption mode for one peer until the daemon exits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ForceEncryption {
    /// Nickname, ID or short ID.
    pub peer: String,
    /// True forces encryption; false restores the configured mode.
    pub sealed: bool,
}

/// `POST /v1/log`: sets the log filter until the daemon exits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LogFilter {
    /// `error`, `warn`, `info`, `debug`, `trace`, or `module=level,…`.
    pub filter: String,
}

/// The result of `POST /v1/expose` and `POST /v1/hide`. The setting persists across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Exposure {
    /// Whether pods and other hosts can connect to the host's overlay addresses.
    pub exposed: bool,
    /// The node's overlay addresses, one per family; none before it has leased them.
    pub addresses: Vec<IpAddr>,
}

/// `GET /v1/version`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VersionInfo {
    /// API version.
    pub api: u32,
    /// Version of the daemon.
    pub version: String,
    /// Version of the control protocol.
    pub protocol: u32,
}

/// An empty response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Done {}

/// The body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorDetail,
}

/// An error and its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErrorDetail {
    /// Stable machine-readable code, such as `no_space`.
    pub code: String,
    /// Human-readable description.
    pub message: String,
    /// Suggested fix.
    pub hint: String,
}
