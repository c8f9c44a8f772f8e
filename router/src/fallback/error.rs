//! Why a TCP connection failed.

use std::io;

use meshwork_identity::admission::Refused;

use crate::config::{DEFAULT_PORT, Target};

#[derive(Debug, thiserror::Error)]
pub(crate) enum TcpError {
    #[error("cannot connect to {0}: {1}; check that meshd runs there with --tcp-listen and that the port is open")]
    Connect(Target, io::Error),
    #[error("cannot connect through the proxy {0}: {1}; check --tcp-proxy or HTTPS_PROXY")]
    Proxy(Target, io::Error),
    #[error("the proxy {0} requires valid credentials; put USER:PASSWORD@ in its URL")]
    ProxyCredentials(Target),
    #[error("the proxy {0} answered CONNECT {1} with HTTP {2}; check that it allows and can reach this address")]
    ProxyRefused(Target, Target, u16),
    #[error("the TLS handshake with {0} failed: {1}; check that meshd listens there and that nothing intercepts TLS")]
    Tls(Target, io::Error),
    #[error("{0} belongs to another node; check the member's --tcp-advertise")]
    OtherNode(Target),
    /// This node's own finding.
    #[error("refused: {0}")]
    Refused(#[from] Refused),
    /// The other end's claim. It is unauthenticated, and only for display.
    #[error("refused: {0}")]
    Rejected(Refused),
    #[error("the connection failed: {0}")]
    Io(io::Error),
    #[error("the peer closed the connection")]
    ClosedByPeer,
    #[error("protocol violation by the peer: {0}")]
    Misbehaved(&'static str),
    #[error("the peer stopped responding")]
    Silent,
    #[error("closed by this node")]
    Closed,
}

impl TcpError {
    /// Whether it says nothing beyond UDP's error for this configured peer. Most peers have no listener.
    pub(crate) fn is_expected_of(&self, target: &Target) -> bool {
        matches!(self, Self::Connect(..)) && target.port == DEFAULT_PORT
    }

    /// Whether the other end proved in the TLS handshake that it has this node's key.
    pub(super) fn is_own_identity(&self) -> bool {
        matches!(self, Self::Refused(Refused::OwnIdentity))
    }
}

/// Frames have lengths, so a missing TLS `close_notify` hides no truncation and is an ordinary close.
impl From<io::Error> for TcpError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::ClosedByPeer } else { Self::Io(error) }
    }
}
