//! The daemon's configuration: one struct, resolved from flags, environment and file in that order of precedence.
//!
//! [`Settings`] declares the settings, each feature in its own file. `Resolved` rejects invalid or contradictory values before
//! the host is modified.

mod add_on;
mod bgp;
mod bgp_peer;
mod cluster_ranges;
mod datapath;
mod defaults;
mod diagnostics;
mod dns;
pub(crate) mod environment_file;
mod ephemeral;
mod flags;
mod help;
mod host;
mod migration;
mod native_routing;
mod node_encryption;
mod pods;
mod proxy;
mod recovery;
mod resolve;
mod resolved;
mod ring_start;
mod service_proxy;
mod subnet_routes;
mod tcp_fallback;

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_api::policy::PolicyWait;
use meshwork_ipam::Pools;
use meshwork_wire::record::Encryption;

pub(crate) use bgp::{BgpConfig, OutsideAccess};
#[doc(hidden)]
pub use bgp_peer::check_bgp_peer;
pub(crate) use bgp_peer::{BgpPeer, NodeSelector};
pub(crate) use cluster_ranges::{ClusterRanges, MAX_CLUSTER_RANGES};
pub use datapath::{DatapathSettings, Dscp, PortSpreading};
pub use defaults::*;
pub(crate) use diagnostics::{DiagnosticsSettings, RemoteDiagnostics};
pub use dns::is_for_dns;
pub use flags::{Flags, meaningless_variables};
pub use host::{HostFirewall, HostForwarding, HostSettings, Settings};
pub(crate) use node_encryption::{ExemptPort, NodeEncryption};
pub use pods::PodSettings;
pub(crate) use proxy::Proxy;
pub use recovery::{IpamRecovery, RecoverySettings};
pub(crate) use resolved::Resolved;
pub use ring_start::{RingStart, SeedName};
pub(crate) use service_proxy::{ServiceProxyConfig, ServiceProxySettings};
#[doc(hidden)]
pub use subnet_routes::canonical_accept_rule;
pub(crate) use subnet_routes::{AcceptRule, Advertisers, MAX_ROUTE_ENTRIES, MAX_ROUTE_NAME_BYTES, SubnetSettings};
pub(crate) use tcp_fallback::{MAX_TCP_ENDPOINTS, TcpConfig, TcpSettings};

pub use crate::compat::config::*;

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Log filter: a level or `module=level,…`.
    pub log: String,
    /// Display name of the node.
    pub nickname: String,
    /// Cluster that the node belongs to.
    pub cluster: String,
    /// UID of the Kubernetes cluster; empty outside Kubernetes.
    pub cluster_uid: String,
    /// UID of the Kubernetes Node object; empty outside Kubernetes.
    pub node_uid: String,
    /// Directory for the identity, secret and database.
    pub state_dir: PathBuf,
    /// Control socket.
    pub socket: PathBuf,
    /// UDP address for control links and encrypted traffic.
    pub listen: Listen,
    /// Advertised endpoints; empty means the interface addresses.
    pub advertise: Vec<SocketAddr>,
    /// Initial dial targets.
    pub peers: Vec<Target>,
    /// Secret files; empty means the default one.
    pub secret_files: Vec<PathBuf>,
    /// Per-cluster secret files, each with the only cluster that may use it.
    pub cluster_secrets: Vec<(String, PathBuf)>,
    /// Encryption mode.
    pub encryption: Encryption,
    /// Subnets whose nodes may receive unencrypted traffic.
    pub trusted: Vec<IpNet>,
    /// UDP port of the VXLAN path.
    pub vxlan_port: u16,
    /// IPv4 overlay range.
    pub range4: Ipv4Net,
    /// IPv6 overlay range.
    pub range6: Ipv6Net,
    /// Kubernetes Service ranges, which must not overlap the pod ranges.
    pub service_ranges: Vec<IpNet>,
    /// Routed pod ranges of remote clusters.
    pub other_ranges: Vec<IpNet>,
    /// Named pools in the IPv4 range.
    pub pools: Pools,
    /// Handling of pods whose policy rules are not installed yet. If `None`, it depends on whether `mesh-npc` has run.
    pub policy_wait: Option<PolicyWait>,
    /// Ring bootstrap mode.
    pub ring_start: RingStart,
    /// The voter set for ring bootstrap.
    pub seeds: Vec<SeedName>,
    /// DNS server configuration; `None` if it is disabled.
    pub dns: Option<meshwork_dns::Config>,
    /// Whether to point the host's resolver at the DNS server.
    pub dns_host: bool,
    /// Address of the metrics and health endpoints.
    pub metrics_listen: SocketAddr,
    /// Pod MTU; `None` derives it from the underlay.
    pub mtu: Option<u32>,
    /// Total relay rate limit in Mbit/s.
    pub relay_limit: u32,
    /// Multicast mode.
    pub multicast: Multicast,
    /// Multicast rate limit per pod in Mbit/s, counting every copy; 0 means unlimited.
    pub multicast_limit: u32,
    /// Whether peers learned by gossip are dialled.
    pub discovery: bool,
    /// `MESHD_*` variables that match no setting.
    pub meaningless: Vec<String>,
    /// Remove our kernel objects and exit.
    pub purge: bool,
    /// Run the preflight checks and exit.
    pub check: bool,
    /// Whether to replace a running daemon.
    pub takeover: Option<Takeover>,
}

/// Which multicast and broadcast traffic the node forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Multicast {
    /// Neither.
    Off,
    /// Multicast only.
    On,
    /// Also limited broadcast (255.255.255.255), which reaches all pods on nodes with this setting.
    Broadcast,
}

/// When to replace a running daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Takeover {
    /// Fail if no daemon is running.
    Running,
    /// For containers: start normally if no daemon is running, and idle once replaced, so that a container restart does
    /// not reverse the takeover.
    IfAny,
}

/// The UDP listen address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listen {
    /// The default: a dual-stack socket, or IPv4 only if the kernel lacks IPv6.
    Any,
    /// The configured address.
    Exactly(SocketAddr),
}

/// `HOST[:PORT]`: a name or address of a node, resolved at each attempt.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// Host name or literal address.
    pub host: String,
    /// UDP port.
    pub port: u16,
}

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read configuration file {path}: {source}; check --config and its permissions")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file has a syntax error, an unknown key or an invalid value.
    #[error("configuration file {path}: {message}")]
    File {
        /// The file.
        path: PathBuf,
        /// The line or key, and the cause.
        message: String,
    },
    /// A setting has an invalid value.
    #[error("{setting}: {message}")]
    Value {
        /// Name of the flag.
        setting: &'static str,
        /// The cause and the remedy.
        message: String,
    },
}

impl Config {
    /// All pod ranges, the local cluster's first.
    #[must_use]
    pub fn overlay_ranges(&self) -> Vec<IpNet> {
        let own = [self.range4.into(), self.range6.into()];
        own.into_iter().chain(self.other_ranges.iter().copied()).collect()
    }
}

impl ConfigError {
    fn value(setting: &'static str, message: impl Into<String>) -> Self {
        Self::Value { setting, message: message.into() }
    }
}

impl Target {
    /// Reads `HOST`, `HOST:PORT`, `[V6]:PORT` or a bare address.
    ///
    /// # Errors
    /// Describes the expected format.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (host, port) = split_port(text)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:%".contains(c);
        if host.is_empty() || host.len() > 253 || !host.chars().all(allowed) || port == 0 {
            return Err(format!("invalid address {text:?}; expected HOST, HOST:PORT or [IPV6]:PORT"));
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

fn split_port(text: &str) -> Result<(&str, u16), String> {
    let port_of = |digits: &str| digits.parse().map_err(|_| format!("invalid port in {text:?}; use 1 to 65535"));
    if let Some(end) = text.find(']') {
        let rest = &text[end + 1..];
        return match rest.strip_prefix(':') {
            Some(digits) => Ok((&text[..=end], port_of(digits)?)),
            None if rest.is_empty() => Ok((text, DEFAULT_PORT)),
            None => Err(format!("invalid address {text:?}; expected [IPV6] or [IPV6]:PORT")),
        };
    }
    match text.split_once(':') {
        Some((host, digits)) if !digits.contains(':') => Ok((host, port_of(digits)?)),
        _ => Ok((text, DEFAULT_PORT)),
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Validates `--ipam-range` and returns one range per family.
fn ranges(given: &[IpNet]) -> Result<(Ipv4Net, Ipv6Net), ConfigError> {
    const SETTING: &str = "--ipam-range";
    let (mut range4, mut range6) = (None, None);
    for net in given {
        let is_duplicate = match net.trunc() {
            IpNet::V4(net) => range4.replace(net).is_some(),
            IpNet::V6(net) => range6.replace(net).is_some(),
        };
        if is_duplicate {
            return Err(ConfigError::value(SETTING, "too many ranges; use at most one per IP family"));
        }
        if net.trunc() != *net {
            return Err(ConfigError::value(SETTING, format!("{net} has host bits set; did you mean {}?", net.trunc())));
        }
    }
    let range4 = range4.unwrap_or(DEFAULT_RANGE4);
    let range6 = range6.unwrap_or(DEFAULT_RANGE6);
    if !(8..=MAX_RANGE4_PREFIX).contains(&range4.prefix_len()) {
        let message = format!("invalid range {range4}; the IPv4 prefix length must be 8 to {MAX_RANGE4_PREFIX}");
        return Err(ConfigError::value(SETTING, message));
    }
    if !(RANGE6_PREFIX..=MAX_RANGE6_PREFIX).contains(&range6.prefix_len()) {
        return Err(ConfigError::value(
            SETTING,
            format!("invalid range {range6}; the IPv6 prefix length must be {RANGE6_PREFIX} to {MAX_RANGE6_PREFIX}"),
        ));
    }
    Ok((range4, range6))
}

/// Validates `--other-range`: the ranges must overlap neither each other nor `own`, the local pod and Service ranges.
fn other_ranges(own: &[IpNet], given: &[IpNet]) -> Result<Vec<IpNet>, ConfigError> {
    let mut others: Vec<IpNet> = Vec::new();
    for range in given.iter().map(IpNet::trunc) {
        if let Some(conflict) = own.iter().chain(&others).find(|known| known.contains(&range) || range.contains(*known))
        {
            return Err(ConfigError::value(
                "--other-range",
                format!("{range} overlaps {conflict}; use disjoint ranges"),
            ));
        }
        others.push(range);
    }
    Ok(others)
}

/// Validates `--service-range`, which must not overlap the pod ranges.
fn service_ranges(pod_ranges: [IpNet; 2], given: Vec<IpNet>) -> Result<Vec<IpNet>, ConfigError> {
    const SETTING: &str = "--service-range";
    for range in &given {
        if let Some(pods) = pod_ranges.iter().find(|pods| pods.contains(range) || range.contains(*pods)) {
            let message = format!("{range} overlaps the pod range {pods}; set a different --ipam-range on all nodes");
            return Err(ConfigError::value(SETTING, message));
        }
    }
    Ok(given.iter().map(IpNet::trunc).collect())
}

/// Parses the `NAME=CIDR` values of `--ipam-pool`.
fn pools(range: Ipv4Net, given: &[String]) -> Result<Pools, ConfigError> {
    const SETTING: &str = "--ipam-pool";
    let pool = |text: &String| {
        let parsed = text.split_once('=').and_then(|(name, prefix)| Some((name.to_owned(), prefix.parse().ok()?)));
        parsed.ok_or_else(|| ConfigError::value(SETTING, format!("invalid pool {text:?}; expected NAME=CIDR (IPv4)")))
    };
    let given = given.iter().map(pool).collect::<Result<Vec<_>, _>>()?;
    Pools::new(range, given).map_err(|error| ConfigError::value(SETTING, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> String {
        Target::parse(text).map_or_else(|_| "refused".to_owned(), |target| target.to_string())
    }

    #[test]
    fn targets_take_names_addresses_and_ports() {
        assert_eq!(target("node-1"), "node-1:6783");
        assert_eq!(target("192.0.2.1:7000"), "192.0.2.1:7000");
        assert_eq!(target("2001:db8::1"), "[2001:db8::1]:6783");
        assert_eq!(target("[2001:db8::1]"), "[2001:db8::1]:6783");
        assert_eq!(target("[2001:db8::1]:7000"), "[2001:db8::1]:7000");
    }

    #[test]
    fn malformed_targets_are_rejected() {
        for text in ["", ":6783", "host:", "host:port", "host:70000", "[::1]x", "a b", "host:0", "http://x"] {
            assert_eq!(target(text), "refused", "{text}");
        }
    }

    #[test]
    fn ranges_are_one_per_family_and_without_host_bits() {
        let parse = |text: &str| text.parse::<IpNet>().expect("a prefix");
        assert_eq!(ranges(&[]).expect("defaults"), (DEFAULT_RANGE4, DEFAULT_RANGE6));
        assert!(ranges(&[parse("10.0.0.0/8"), parse("fd00::/64")]).is_ok());
        for bad in ["10.0.0.1/8", "10.0.0.0/30", "0.0.0.0/0", "fd00::/65", "fd00::/47"] {
            assert!(ranges(&[parse(bad)]).is_err(), "{bad}");
        }
        assert!(ranges(&[parse("10.0.0.0/8"), parse("11.0.0.0/8")]).is_err());
    }
}
