//! The TCP fallback.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Direction, PeerName};

/// The state of the TCP fallback.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TcpFallback {
    /// The address of this node's listener; null if it has none.
    pub listen: Option<SocketAddr>,
    /// The HTTP proxy as HOST:PORT, without credentials; null if none is configured.
    pub proxy: Option<String>,
    /// Up to eight addresses of live members that listen, as HOST:PORT, public ones first.
    pub listeners: Vec<String>,
    /// The authenticated connections.
    pub connections: Vec<TcpConnection>,
    /// Bytes sent on all connections since the daemon started.
    pub sent_bytes: u64,
    /// Bytes received in the same time.
    pub received_bytes: u64,
    /// Inbound connections that were closed without authentication, except credential exchanges.
    pub rejected: u64,
}

/// An authenticated TCP connection to a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct TcpConnection {
    /// The member.
    pub peer: PeerName,
    /// The remote address of the socket, which may be a proxy's.
    pub address: SocketAddr,
    /// Which end connected.
    pub direction: Direction,
}

impl TcpConnection {
    /// Describes a connection.
    #[must_use]
    pub const fn new(peer: PeerName, address: SocketAddr, direction: Direction) -> Self {
        Self { peer, address, direction }
    }
}
