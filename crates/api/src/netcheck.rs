//! Tests of the underlay: `meshctl peer ping` and `meshctl check underlay`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::model::{Path, PeerName};

/// `POST /v1/ping`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Ping {
    /// A nickname or an ID prefix.
    pub peer: String,
}

/// The result of one probe.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PingReply {
    /// Round-trip time of this probe in microseconds; null if it was not answered.
    pub rtt_us: Option<u64>,
    /// The path after the probe.
    pub path: Path,
    /// The relays of `path`, nearest first.
    pub relays: Vec<PeerName>,
}

/// `POST /v1/netcheck`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Netcheck {
    /// API version.
    pub api: u32,
    /// The UDP port of this node.
    pub port: u16,
    /// Whether peers can be reached.
    pub udp: Udp,
    /// Whether packets from a port that this node has not contacted arrive; null if no peer could send one.
    pub inbound: Option<bool>,
    /// The kind of NAT between this node and its peers.
    pub nat: Nat,
    /// This node's addresses as peers see them, most reported first.
    pub reflexive: Vec<ReflexiveAddress>,
    /// The peers that were tested, fastest first.
    pub peers: Vec<TestedPeer>,
    /// The number of peers that were not tested.
    pub untested: usize,
    /// Configured targets without a link, each with its last error.
    pub failing_targets: Vec<String>,
}

/// Reachability of peers over UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Udp {
    /// At least one peer answered on a direct path.
    Works,
    /// No peer did.
    Blocked,
    /// There is no peer or target to test.
    Unknown,
}

/// NAT behaviour, in the terms of RFC 4787.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Nat {
    /// Peers see an address and the port of this host.
    None,
    /// Several peers see the same translated address and port ("cone").
    EndpointIndependent,
    /// Each peer sees another port ("symmetric").
    EndpointDependent,
    /// There is a NAT, but only one peer is beyond it.
    Unclassified,
    /// No peer reported an address.
    Unknown,
}

/// An address of this node as peers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReflexiveAddress {
    /// The source address and port of this node's packets.
    pub address: SocketAddr,
    /// It is not an address and port of this host.
    pub translated: bool,
    /// The number of peers that see it.
    pub peers: usize,
}

/// The result for one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TestedPeer {
    /// The peer.
    pub peer: PeerName,
    /// Its address; null unless it answered on a direct path.
    pub direct: Option<SocketAddr>,
    /// Round-trip time in microseconds on any encrypted path; null if it did not answer.
    pub rtt_us: Option<u64>,
    /// This node's address as the peer sees it.
    pub sees: Option<SocketAddr>,
    /// Whether the peer's packet from a new port arrived; null if it sent none.
    pub inbound: Option<bool>,
    /// The peer's `--relay-limit` in Mbit/s; null if it did not report it.
    pub relay_limit_mbit: Option<u32>,
    /// This node can use the peer as a relay: the path is direct and its limit is not zero.
    pub usable_relay: bool,
    /// Why a result is missing.
    pub error: Option<String>,
}
