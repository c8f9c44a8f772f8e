//! Data paths to peers.

use std::net::SocketAddr;

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;

/// Kind of a data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// Unencrypted kernel VXLAN, or native routing if the port of the endpoint is 0.
    Vxlan,
    /// Encrypted UDP directly to the peer.
    Direct,
    /// Encrypted, through another member.
    Relay,
}

/// Traffic on the VXLAN path, including Ethernet headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VxlanTraffic {
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Bytes received.
    pub received_bytes: u64,
}

/// `GET /v1/paths`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Paths {
    /// API version.
    pub api: u32,
    /// One path per other member.
    pub paths: Vec<Path>,
    /// Total VXLAN traffic for all peers.
    #[serde(default)]
    pub clear: VxlanTraffic,
    /// Traffic relayed for peers without a good direct path.
    #[serde(default)]
    pub relayed: RelayedTraffic,
}

/// Traffic relayed for other nodes. The relay sees only ciphertext.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RelayedTraffic {
    /// Bytes relayed.
    pub bytes: u64,
    /// Number of relay circuits through this node.
    pub ways: u64,
}

/// A candidate path to a peer, which may be the active one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CandidatePath {
    /// The peer's address, or the first relay's.
    pub endpoint: SocketAddr,
    /// Relays, nearest first.
    #[cfg_attr(test, schemars(with = "Vec<schema::PeerId>"))]
    pub via: Vec<PeerId>,
    /// Smoothed round-trip time in microseconds, if a probe was ever answered.
    pub rtt_us: Option<u64>,
    /// Seconds since the last probe reply.
    #[serde(default)]
    pub age_s: Option<f64>,
    /// Fraction of recent probes that were lost, 0 to 1.
    pub loss: Option<f64>,
}

/// The data path to one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Path {
    /// The remote peer.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// Cluster name.
    #[serde(default)]
    pub cluster: String,
    /// Kind of the active path.
    pub kind: PathKind,
    /// Whether packets are encrypted.
    pub encrypted: bool,
    /// Whether packets can flow now.
    pub up: bool,
    /// Underlay address in use.
    pub endpoint: Option<SocketAddr>,
    /// Relays, nearest first.
    #[cfg_attr(test, schemars(with = "Vec<schema::PeerId>"))]
    pub via: Vec<PeerId>,
    /// Path MTU for inner packets. Larger packets, up to the pod MTU, are fragmented and reassembled.
    pub mtu: u32,
    /// Smoothed round-trip time of probes, in microseconds.
    pub rtt_us: Option<u64>,
    /// Mean deviation of the round-trip time, in microseconds.
    #[serde(default)]
    pub jitter_us: Option<u64>,
    /// Fraction of recent probes that were lost, 0 to 1.
    pub loss: Option<f64>,
    /// Cipher of the session.
    pub cipher: Option<String>,
    /// Why this path was chosen, or why it is down.
    pub reason: String,
    /// Seconds since the last handshake.
    pub handshake_age_s: Option<f64>,
    /// Inner bytes sent.
    pub sent_bytes: u64,
    /// Inner bytes received.
    pub received_bytes: u64,
    /// All encrypted candidate paths.
    #[serde(default)]
    pub ways: Vec<CandidatePath>,
}

impl Path {
    /// Whether pod packets are routed without encapsulation. Released clients accept no further [`PathKind`], so such a path
    /// has the unencrypted kind, and no UDP port.
    #[must_use]
    pub fn is_native(&self) -> bool {
        self.kind == PathKind::Vxlan && self.endpoint.is_some_and(|endpoint| endpoint.port() == 0)
    }
}

/// The encryption self-test, which captures a marked packet as it leaves the host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EncryptionTest {
    /// The result.
    pub seen: EncryptionTestResult,
    /// Name of the destination peer.
    pub peer: String,
    /// Seconds since the test.
    pub age_s: f64,
    /// Why the packet was not captured.
    pub reason: String,
}

/// The result of the encryption self-test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EncryptionTestResult {
    /// The packet was encrypted.
    Sealed,
    /// The packet was unencrypted.
    Clear,
    /// The packet was not captured.
    Nothing,
}
