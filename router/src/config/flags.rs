//! Declares each setting once, as a flag, a `MESHD_*` variable and a TOML key.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Arg, CommandFactory, Parser};
use ipnet::IpNet;
use serde::Deserialize;

use super::{DEFAULT_METRICS_LISTEN, Takeover, help};

/// Settings before defaults and validation are applied.
#[derive(Debug, Clone, Default, Parser, Deserialize)]
#[command(name = "meshd", version, about = help::ABOUT)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Flags {
    /// Read settings from this TOML file
    #[arg(long, env = "MESHD_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,

    /// Display name of this node [default: the host name]
    #[arg(long, env = "MESHD_NICKNAME", value_name = "NAME")]
    pub nickname: Option<String>,

    /// Name of this node's cluster [default: default]
    #[arg(long, env = "MESHD_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,

    /// UID of the Kubernetes cluster, used to detect two clusters with the same name
    #[arg(long, env = "MESHD_CLUSTER_UID", value_name = "UID")]
    #[arg(help_heading = help::NODE)]
    pub cluster_uid: Option<String>,

    /// UID of this host's Kubernetes Node object, accepted by `meshctl peer remove`
    #[arg(long, env = "MESHD_NODE_UID", value_name = "UID")]
    #[arg(help_heading = help::NODE)]
    pub node_uid: Option<String>,

    /// Directory for the node identity, secret and database [default: /var/lib/meshwork]
    #[arg(long, env = "MESHD_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,

    /// Path of the control API socket [default: /run/meshwork/meshd.sock]
    #[arg(long, env = "MESHD_SOCKET", value_name = "PATH")]
    #[arg(help_heading = help::NODE)]
    pub socket: Option<PathBuf>,

    /// UDP address for control links and encrypted traffic [default: port 6783 on all IPv4 and IPv6 addresses]
    #[arg(long, env = "MESHD_LISTEN", value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,

    /// Advertise this endpoint to peers; repeatable [default: interface addresses and the reflexive (NAT) address]
    #[arg(long, env = "MESHD_ADVERTISE", value_name = "ADDR:PORT", value_delimiter = ',')]
    pub advertise: Vec<SocketAddr>,

    /// Join the mesh through this node; repeatable
    #[arg(long, env = "MESHD_PEER", value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub peer: Vec<String>,

    /// File with the mesh secret (64 hex digits); repeat it for secret rotation: the first is primary, all are accepted
    /// [default: STATE-DIR/secret]
    #[arg(long, env = "MESHD_SECRET_FILE", value_name = "FILE", value_delimiter = ',')]
    pub secret_file: Vec<PathBuf>,

    /// Accept this secret only from nodes of CLUSTER, so that the cluster can be revoked separately; repeatable
    #[arg(long, env = "MESHD_CLUSTER_SECRET", value_name = "CLUSTER=FILE", value_delimiter = ',')]
    #[arg(help_heading = help::ENCRYPTION)]
    pub cluster_secret: Vec<String>,

    /// Pod traffic encryption: required (always), trusted (except between trusted subnets) or off. Traffic is
    /// unencrypted only if both nodes use the same mode [default: required]
    #[arg(long, env = "MESHD_ENCRYPTION", value_name = "MODE")]
    #[arg(help_heading = help::ENCRYPTION)]
    pub encryption: Option<String>,

    /// With --encryption trusted, allow unencrypted traffic to nodes in this CIDR; repeatable
    #[arg(long, env = "MESHD_TRUSTED_SUBNET", value_name = "CIDR", value_delimiter = ',')]
    #[arg(help_heading = help::ENCRYPTION)]
    pub trusted_subnet: Vec<IpNet>,

    /// UDP port for unencrypted (VXLAN) traffic; must match on all nodes [default: 6784]
    #[arg(long, env = "MESHD_VXLAN_PORT", value_name = "PORT")]
    #[arg(help_heading = help::ENCRYPTION)]
    pub vxlan_port: Option<u16>,

    /// Pod CIDR; one per IP family [default: 10.32.0.0/12 and fd4d:6573:6877::/48]
    #[arg(long, env = "MESHD_IPAM_RANGE", value_name = "CIDR", value_delimiter = ',')]
    pub ipam_range: Vec<IpNet>,

    /// Kubernetes Service CIDR, checked for overlap with the pod ranges; repeatable
    #[arg(long, env = "MESHD_SERVICE_RANGE", value_name = "CIDR", value_delimiter = ',')]
    #[arg(help_heading = help::IPAM)]
    pub service_range: Vec<IpNet>,

    /// Route this pod CIDR of another cluster in the mesh; repeatable
    #[arg(long, env = "MESHD_OTHER_RANGE", value_name = "CIDR", value_delimiter = ',')]
    #[arg(help_heading = help::IPAM)]
    pub other_range: Vec<IpNet>,

    /// Reserve part of the IPv4 range as a named pool; repeatable, and must match on all nodes
    #[arg(long, env = "MESHD_IPAM_POOL", value_name = "NAME=CIDR", value_delimiter = ',')]
    #[arg(help_heading = help::IPAM)]
    pub ipam_pool: Vec<String>,

    /// How to bootstrap the address ring: auto, seed (create it), join (wait for it), consensus=N (vote among N nodes,
    /// listed with --peer) or consensus=SEED,… (vote among these addresses or peer ids) [default: auto]
    #[arg(long, env = "MESHD_IPAM_INIT", value_name = "MODE")]
    #[arg(help_heading = help::IPAM)]
    pub ipam_init: Option<String>,

    /// Run this program to elect the node that creates the ring; it receives a JSON proposal and prints the winning one
    #[arg(long, env = "MESHD_IPAM_ELECT", value_name = "PROGRAM")]
    #[arg(help_heading = help::IPAM)]
    pub ipam_elect: Option<PathBuf>,

    /// Serve DNS on this address; repeatable [default: port 53 on 169.254.67.53 and fd4d:6573:6877::53]
    #[arg(long, env = "MESHD_DNS_LISTEN", value_name = "ADDR:PORT", value_delimiter = ',')]
    #[arg(help_heading = help::DNS)]
    pub dns_listen: Vec<SocketAddr>,

    /// DNS domain of the mesh [default: mesh.local]
    #[arg(long, env = "MESHD_DNS_DOMAIN", value_name = "DOMAIN")]
    #[arg(help_heading = help::DNS)]
    pub dns_domain: Option<String>,

    /// Forward other queries, or those for DOMAIN, to this server; #NAME enables DNS over TLS with that certificate
    /// name; repeatable [default: the host's resolvers]
    #[arg(long, env = "MESHD_DNS_UPSTREAM", value_name = "[DOMAIN=]ADDR[:PORT][#NAME]", value_delimiter = ',')]
    #[arg(help_heading = help::DNS)]
    pub dns_upstream: Vec<String>,

    /// Accept queries from this CIDR in addition to the host and its pods; repeatable
    #[arg(long, env = "MESHD_DNS_ALLOW", value_name = "CIDR", value_delimiter = ',')]
    #[arg(help_heading = help::DNS)]
    pub dns_allow: Vec<IpNet>,

    /// Serve the cluster's DNS Service address even if that Service has endpoints [default: only if it has none]
    #[arg(long, env = "MESHD_DNS_TAKEOVER", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = help::DNS)]
    pub dns_takeover: bool,

    /// DNS domain of Kubernetes Services [default: cluster.local]
    #[arg(long, env = "MESHD_DNS_CLUSTER_DOMAIN", value_name = "DOMAIN")]
    #[arg(help_heading = help::DNS)]
    pub dns_cluster_domain: Option<String>,

    /// Resolve mesh names on the host too, through systemd-resolved or /etc/resolv.conf; `meshctl join` enables this
    #[arg(long, env = "MESHD_DNS_HOST", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = help::DNS)]
    pub dns_host: bool,

    /// Disable the DNS server
    #[arg(long, env = "MESHD_NO_DNS", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = help::DNS)]
    pub no_dns: bool,

    /// Kubeconfig for the Kubernetes API server [default: the in-cluster configuration]
    #[arg(long, env = "MESHD_KUBECONFIG", value_name = "FILE")]
    #[arg(help_heading = help::NODE)]
    pub kubeconfig: Option<PathBuf>,

    /// Log filter: error, warn, info, debug, trace, or module=level,… [default: info]
    #[arg(long, env = "MESHD_LOG", value_name = "FILTER")]
    pub log: Option<String>,

    /// Serve /metrics, /healthz and /readyz on this address [default: 127.0.0.1:6782]
    #[arg(long, env = "MESHD_METRICS_LISTEN", value_name = "ADDR[:PORT]", value_parser = metrics_address)]
    #[arg(help_heading = help::MONITORING)]
    pub metrics_listen: Option<SocketAddr>,

    /// Pod MTU [default: the underlay MTU minus 100]
    #[arg(long, env = "MESHD_MTU", value_name = "BYTES")]
    #[arg(help_heading = help::POD_NETWORK)]
    pub mtu: Option<u32>,

    /// Total rate limit in Mbit/s for traffic relayed between other nodes; 0 disables relaying [default: 1000]
    #[arg(long, env = "MESHD_RELAY_LIMIT", value_name = "MBIT")]
    #[arg(help_heading = help::PEERING)]
    pub relay_limit: Option<u32>,

    /// Multicast forwarding: on, off, or broadcast (also deliver 255.255.255.255 to all pods) [default: on]
    #[arg(long, env = "MESHD_MULTICAST", value_name = "MODE")]
    #[arg(help_heading = help::POD_NETWORK)]
    pub multicast: Option<String>,

    /// Multicast rate limit per pod in Mbit/s, counting every copy; 0 means unlimited [default: 1000]
    #[arg(long, env = "MESHD_MULTICAST_LIMIT", value_name = "MBIT")]
    #[arg(help_heading = help::POD_NETWORK)]
    pub multicast_limit: Option<u32>,

    /// Dial only configured peers, not those learned by gossip
    #[arg(long, env = "MESHD_NO_DISCOVERY", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = help::PEERING)]
    pub no_discovery: bool,

    /// Handling of a new pod until its network policy rules are installed: closed (block its traffic and delay
    /// attachment), open (only delay attachment) or none [default: closed once mesh-npc has run on this node, otherwise
    /// none]
    #[arg(long, env = "MESHD_POLICY_WAIT", value_name = "MODE")]
    #[arg(help_heading = help::POD_NETWORK)]
    pub policy_wait: Option<String>,

    /// Remove Meshwork's interfaces, routes and firewall rules, then exit
    #[arg(long)]
    #[arg(help_heading = help::MAINTENANCE)]
    #[serde(skip)]
    pub purge: bool,

    /// Check this host and these settings, print the result as JSON and exit; see also `meshctl check install`
    #[arg(long, conflicts_with_all = ["purge", "takeover"])]
    #[arg(help_heading = help::MAINTENANCE)]
    #[serde(skip)]
    pub check: bool,

    /// Replace the running daemon without packet loss, keeping its sessions, leases and events
    #[arg(
        long, conflicts_with = "purge", value_name = "WHEN", value_enum, num_args = 0..=1, require_equals = true,
        default_missing_value = "running"
    )]
    #[arg(help_heading = help::MAINTENANCE)]
    #[serde(skip)]
    pub takeover: Option<Takeover>,

    /// Wait for termination after being replaced by a takeover
    #[arg(long, hide = true)]
    #[serde(skip)]
    pub idle: bool,
}

/// The port is optional because a manifest that substitutes the node's address cannot add IPv6 brackets.
fn metrics_address(text: &str) -> Result<SocketAddr, String> {
    let bare = || text.parse::<IpAddr>().map(|address| SocketAddr::new(address, DEFAULT_METRICS_LISTEN.port()));
    text.parse().or_else(|_| bare()).map_err(|_| "expected ADDR, ADDR:PORT or [IPV6]:PORT".to_owned())
}

/// Returns the `MESHD_*` variables that match no setting, except those Kubernetes injects for a Service named `meshd`.
pub fn meaningless_variables(names: impl Iterator<Item = String>) -> Vec<String> {
    let command = super::Settings::command();
    let known = |name: &str| command.get_arguments().filter_map(Arg::get_env).any(|env| env == name);
    let of_service = |name: &str| ["MESHD_SERVICE_", "MESHD_PORT"].iter().any(|prefix| name.starts_with(prefix));
    names.filter(|name| name.starts_with("MESHD_") && !of_service(name) && !known(name)).collect()
}
