//! Public configuration and status types.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_identity::{Identity, KeyId, Secrets};
use meshwork_wire::{Incarnation, PeerId};
use serde::{Deserialize, Serialize};

use crate::multicast::MulticastConfig;

/// Startup configuration of a tunnel.
#[derive(Clone)]
pub struct TunnelConfig {
    /// This node's identity.
    pub identity: Arc<Identity>,
    /// The mesh's secrets: the first is used, all are accepted.
    pub secrets: Secrets,
    /// This node's incarnation, greater than all previous ones.
    pub incarnation: Incarnation,
    /// Whether AES-GCM is the faster cipher here. It is used if both peers prefer it.
    pub prefers_aes: bool,
    /// Largest inner packet, in bytes: the MTU of the TUN device.
    pub inner_mtu: u32,
    /// Relay settings.
    pub relaying: RelayConfig,
    /// Multicast settings. `None` disables multicast.
    pub groups: Option<MulticastConfig>,
}

/// How packets are moved. The default is one worker on one socket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatapathOptions {
    /// Worker threads: at least one, and at most [`crate::MAX_WORKERS`] or the number of TUN queues.
    pub workers: usize,
    /// Receive on several sockets that share the port. Otherwise one worker decrypts everything.
    pub socket_group: bool,
    /// Spread flows to busy peers over several source ports.
    pub spread_ports: bool,
    /// Copy the DSCP of inner packets to the outer header.
    pub copy_dscp: bool,
    /// How long a worker polls for more packets before it sleeps.
    pub busy_poll: Duration,
}

/// Requests relay candidates for a peer, to be supplied through [`crate::Tunnel::offer_relays`]. Must not block.
pub type SeekRelays = Arc<dyn Fn(PeerId) + Send + Sync>;

/// Relay settings.
#[derive(Clone, Default)]
pub struct RelayConfig {
    /// Total rate limit for relayed traffic in bytes per second. 0 disables relaying for others.
    pub limit: u64,
    /// Called when a peer is unreachable or its path is poor. `None` disables the search for relays.
    pub seek: Option<SeekRelays>,
}

impl fmt::Debug for TunnelConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelConfig")
            .field("peer_id", &self.identity.peer_id())
            .field("incarnation", &self.incarnation)
            .field("prefers_aes", &self.prefers_aes)
            .field("inner_mtu", &self.inner_mtu)
            .field("relay_limit", &self.relaying.limit)
            .finish_non_exhaustive()
    }
}

/// Receives the QUIC datagrams that arrive on the shared socket.
pub trait ControlSink: Send + 'static {
    /// Handles a datagram sent to the local address `to`. Runs on a worker and must not block.
    fn datagram(&mut self, bytes: &[u8], from: SocketAddr, to: Option<IpAddr>);
}

/// The complete desired state. The tunnel applies the differences.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Desired {
    /// This node's prefixes. Inbound packets to other addresses are dropped.
    pub local: Vec<IpNet>,
    /// The peers.
    pub peers: Vec<TunnelPeer>,
}

/// One peer, as its signed record describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelPeer {
    /// The peer's ID.
    pub id: PeerId,
    /// Its static X25519 key.
    pub noise_key: [u8; 32],
    /// Whether AES-GCM is the faster cipher there.
    pub prefers_aes: bool,
    /// Its current incarnation. A change triggers a handshake, because a restart loses sessions.
    pub incarnation: Incarnation,
    /// Its endpoints, best first. Without any, the peer must initiate.
    pub endpoints: Vec<SocketAddr>,
    /// Its prefixes, used for routing and source address validation.
    pub prefixes: Vec<IpNet>,
    /// Keep a session open even without traffic.
    pub eager: bool,
    /// Cluster-scoped secrets valid for this peer; handshakes use the first. Empty if it has a mesh secret. Not
    /// preserved by a takeover.
    #[serde(skip)]
    pub limited: Vec<KeyId>,
}

/// The state of the session with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// No session exists or is needed.
    Idle,
    /// A handshake is in progress, or the peer is not responding.
    Handshaking,
    /// Packets flow.
    Established,
}

/// The encrypted path to one peer.
#[derive(Debug, Clone, PartialEq)]
pub struct PathStatus {
    /// The peer's ID.
    pub peer: PeerId,
    /// The session state.
    pub state: PathState,
    /// The destination of packets or of the next handshake. On a relayed path, the first relay.
    pub endpoint: Option<SocketAddr>,
    /// The relays on the path, nearest first.
    pub via: Vec<PeerId>,
    /// The path MTU for inner packets, once discovered.
    pub room: Option<usize>,
    /// Name of the session's cipher.
    pub cipher: Option<&'static str>,
    /// Smoothed round-trip time.
    pub rtt: Option<Duration>,
    /// Mean deviation of the round trip (RFC 3550, section 6.4.1).
    pub jitter: Option<Duration>,
    /// Outbound loss from 0 to 1, measured on traffic or, if there is little, on probes.
    pub loss: Option<f64>,
    /// When the last authenticated packet arrived.
    pub heard: Option<Instant>,
    /// Age of the session.
    pub handshake_age: Option<Duration>,
    /// Bytes of inner packets sent.
    pub sent_bytes: u64,
    /// Inner packets sent, after segmentation.
    pub sent_packets: u64,
    /// Bytes of inner packets received.
    pub received_bytes: u64,
    /// Inner packets received, before coalescing.
    pub received_packets: u64,
    /// A human-readable reason. Peers appear by ID.
    pub reason: String,
    /// All candidate paths, including the active one.
    pub ways: Vec<CandidateStatus>,
}

/// A candidate path to a peer.
#[derive(Debug, Clone, PartialEq)]
pub struct CandidateStatus {
    /// The peer's address, or the first relay's.
    pub endpoint: SocketAddr,
    /// The relays on the path, nearest first.
    pub via: Vec<PeerId>,
    /// Smoothed round-trip time, if a probe was answered.
    pub rtt: Option<Duration>,
    /// When the last probe reply arrived.
    pub answered: Option<Instant>,
    /// Recent probe loss, from 0 to 1.
    pub loss: Option<f64>,
}

/// The newest answered probe on the active path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProbeSample {
    /// When the probe was sent.
    pub sent: Instant,
    /// Its round-trip time.
    pub rtt: Duration,
    /// This node's address as the peer sees it. `None` on a relayed path.
    pub reflexive_address: Option<SocketAddr>,
}

/// A change of the active path to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathChange {
    /// The time of the change.
    pub at: Instant,
    /// The peer's ID.
    pub peer: PeerId,
    /// The peer's address, or the first relay's.
    pub endpoint: SocketAddr,
    /// The relays on the path, nearest first.
    pub via: Vec<PeerId>,
    /// A human-readable reason. Peers appear by ID.
    pub reason: String,
}

/// Statistics of traffic relayed for other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RelayStats {
    /// Total bytes relayed.
    pub bytes: u64,
    /// Open circuits through this node.
    pub ways: usize,
}

/// The tunnel cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// A thread or descriptor could not be created.
    #[error("cannot start the tunnel's threads: {0}; check the limits on processes and open files")]
    Resources(#[from] io::Error),
}
