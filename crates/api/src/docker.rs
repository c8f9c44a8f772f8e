//! The state of `mesh-docker`, which it reports to `meshd` in a file beside the control socket.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fault::{Fault, code};
use crate::sidecar::ReportFile;

/// How often a working driver renews its report's modification time.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// An empty file in the driver's state directory while the host has networks. Unlike the report, it outlasts a reboot.
pub const IN_USE_MARKER: &str = "in-use";

/// Allows for a restart of the driver.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);

/// Room for several thousand containers.
const MAX_REPORT_BYTES: u64 = 4 << 20;

/// The Docker driver of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct DockerStatus {
    /// Whether `mesh-docker` runs. If not, the other fields are its last report.
    pub running: bool,
    /// This host's `meshwork` networks.
    pub networks: Vec<DockerNetwork>,
    /// Faults of networks and containers. They also appear in the status reasons.
    pub problems: Vec<String>,
    /// Conditions that leave the node healthy. They also appear in the status warnings.
    pub warnings: Vec<String>,
}

/// A Docker network on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct DockerNetwork {
    /// Its name in Docker.
    pub name: String,
    /// Its address pool.
    pub pool: String,
    /// Whether service names and aliases lead only to containers of the same host.
    pub local_service_names: bool,
    /// Its containers on this host.
    pub containers: Vec<DockerContainer>,
}

/// A container's interface on one network, as read from its network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct DockerContainer {
    /// The container's name.
    pub name: String,
    /// The sandbox ID of its lease.
    pub sandbox: String,
    /// The interface's name.
    pub interface: String,
    /// The interface's MAC address.
    pub mac: String,
    /// The interface's addresses.
    pub addresses: Vec<IpAddr>,
    /// The ports that the driver publishes, such as `0.0.0.0:8080->80/tcp`.
    pub ports: Vec<String>,
    /// The container's interfaces on other kinds of network, to which policy does not apply.
    pub unfiltered: Vec<String>,
}

impl DockerStatus {
    /// The report's file. It exists while the host has networks.
    #[must_use]
    pub fn path(daemon_socket: &Path) -> PathBuf {
        daemon_socket.with_file_name("mesh-docker.status")
    }

    /// Reads the report. An outdated one is from a driver that has stopped or hangs.
    #[must_use]
    pub fn read(daemon_socket: &Path) -> Option<Self> {
        let file = ReportFile::open(Self::path(daemon_socket))?;
        let parsed = file.parse("mesh-docker", MAX_REPORT_BYTES);
        let report = parsed.unwrap_or_else(|problem| Self { problems: vec![problem], ..Self::default() });
        Some(Self { running: file.age <= MAX_REPORT_AGE, ..report })
    }

    /// Why the driver makes the node unhealthy.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        if !self.running {
            let cause =
                "mesh-docker is not running or hangs, so containers cannot start or resolve names on other hosts";
            return vec![
                Fault::new(code::DOCKER_DRIVER_DOWN, cause)
                    .with_remedy("run `systemctl restart mesh-docker`, and read its log"),
            ];
        }
        let fault = |problem| Fault::from_error(code::DOCKER_NETWORK_FAILED, problem).within("mesh-docker");
        self.problems.iter().map(fault).collect()
    }

    /// The containers of all networks.
    pub fn containers(&self) -> impl Iterator<Item = &DockerContainer> {
        self.networks.iter().flat_map(|network| &network.containers)
    }
}
