//! Fatal errors and their exit codes.

use std::net::SocketAddr;
use std::path::PathBuf;

use meshwork_api::socket::SocketError;
use meshwork_state::{SecretFileError, StateError};
use meshwork_sys::tun::TunError;
use meshwork_sys::udp::BindError;

use crate::config::ConfigError;
use crate::node::FatalError;
use crate::takeover::TakeoverError;

/// Why the daemon failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The operator's settings.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log filter.
    #[error("--log: {0}; use error, warn, info, debug, trace or module=level,…")]
    Log(String),
    /// Secret files.
    #[error(transparent)]
    Secret(#[from] SecretFileError),
    /// A joining node has no secret.
    #[error(
        "--peer is given but there is no secret at {0}: copy the file from a node of the mesh, or name one with --secret-file"
    )]
    NoSecret(PathBuf),
    /// The pod range overlaps a network that the host uses.
    #[error(
        "{0}: choose another --ipam-range for all nodes, or remove the conflicting network; if an earlier CNI plugin left it behind, reboot this host"
    )]
    Overlap(String),
    /// Privileges.
    #[error("missing capability {}: run as root, or grant it", .0.join(", "))]
    Capability(Vec<String>),
    /// A feature of the kernel.
    #[error("{0}")]
    Kernel(#[from] meshwork_sys::Error),
    /// The TUN device.
    #[error(transparent)]
    Tun(#[from] TunError),
    /// The state directory.
    #[error(transparent)]
    State(#[from] StateError),
    /// A running node cannot continue.
    #[error(transparent)]
    Lost(#[from] FatalError),
    /// The stored state conflicts with the settings.
    #[error(transparent)]
    Restore(#[from] meshwork_ipam::RestoreError),
    /// The UDP port.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The metrics port.
    #[error("cannot listen at {address} for metrics: {source}; free the port or change --metrics-listen")]
    Metrics {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The control socket.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The takeover failed.
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    /// The successor of this idle process has stopped.
    #[error("the daemon that took over no longer responds; start meshd again")]
    SuccessorGone,
    /// QUIC.
    #[error(transparent)]
    Control(#[from] crate::peering::control::EndpointError),
    /// The tunnel's threads.
    #[error(transparent)]
    Tunnel(#[from] meshwork_tunnel::TunnelError),
    /// Threads, descriptors, signals.
    #[error("cannot create a thread, file descriptor or signal handler: {0}; check the process limits")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// 2 for settings, 3 for privileges and kernel features, 4 for an identity in use elsewhere, 1 for the rest.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Tun(TunError::Busy(_)) => 1,
            Self::Config(_)
            | Self::Log(_)
            | Self::Secret(_)
            | Self::NoSecret(_)
            | Self::Overlap(_)
            | Self::Restore(_) => 2,
            Self::Capability(_) | Self::Kernel(_) | Self::Tun(_) => 3,
            Self::Takeover(error) if error.is_of_settings() => 2,
            Self::Lost(FatalError::IdentityInUse(_)) => 4,
            _ => 1,
        }
    }
}
