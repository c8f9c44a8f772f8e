//! Command-line options. The manifest sets them through environment variables.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use ipnet::IpNet;
use meshwork_logging::LogFormat;

/// Command-line options.
#[derive(Debug, Parser)]
#[command(name = "mesh-cluster", version, about = "Configure and maintain a Meshwork mesh from a Kubernetes cluster")]
pub(crate) struct Flags {
    /// Path to a kubeconfig file (not needed in a pod)
    #[arg(long, env = "MESH_CLUSTER_KUBECONFIG", value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,

    /// Log filter: error, warn, info, debug, trace, or module=level,…
    #[arg(long, env = "MESH_CLUSTER_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) log: String,

    /// Log output format
    #[arg(long, env = "MESH_CLUSTER_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    pub(crate) log_format: LogFormat,

    /// Read these options from a TOML file; flags and environment variables take precedence
    #[arg(long = "config", env = "MESH_CLUSTER_CONFIG", value_name = "FILE")]
    _config: Option<PathBuf>,

    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The node and namespace to operate on.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    /// Name of this host's Node object
    #[arg(long, env = "MESH_CLUSTER_NODE", value_name = "NAME")]
    pub(crate) node: String,

    /// Namespace of the mesh's Secret and ConfigMap
    #[arg(long, env = "MESH_CLUSTER_NAMESPACE", value_name = "NAME", default_value = "kube-system")]
    pub(crate) namespace: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write meshd's secret and settings, and install the CNI plugin (run before meshd starts)
    Prepare(PrepareArgs),
    /// Bootstrap the IPAM ring: read a proposal from standard input and print the elected entry
    Elect(ElectArgs),
    /// Continuously synchronize peers, node status and Services between meshd and Kubernetes
    Follow(FollowArgs),
    /// Lock the mesh, certify the Nodes and revoke deleted ones (run on one trusted node)
    Issuer(IssuerArgs),
    /// Hand over this node's address blocks if the Node is being deleted (run before meshd stops)
    Leave(LeaveArgs),
    /// Let mesh-npc reach a meshd of an earlier release, which serves no restricted socket (run before mesh-npc starts)
    LinkSocket(LinkSocketArgs),
    /// Remove Meshwork's files from this host
    Uninstall(UninstallArgs),
    /// Test a connection between two pods (run by `kubectl meshwork migrate`)
    Probe(crate::migration::probe::ProbeArgs),
    /// Remove another pod network's interfaces, rules and files from this host (run by `kubectl meshwork migrate`)
    RemoveCni(crate::migration::remove::RemoveArgs),
}

/// The host's CNI directories.
#[derive(Debug, Clone, Args)]
pub(crate) struct CniDirectories {
    /// CNI plugin directory
    #[arg(long, env = "MESH_CLUSTER_PLUGINS", value_name = "DIRECTORY", default_value = "/opt/cni/bin")]
    pub(crate) plugins: PathBuf,

    /// CNI network configuration directory
    #[arg(long, env = "MESH_CLUSTER_NETWORKS", value_name = "DIRECTORY", default_value = "/etc/cni/net.d")]
    pub(crate) networks: PathBuf,

    /// Directory with the standard CNI plugins to install if the host lacks them
    #[arg(long, value_name = "DIRECTORY", default_value = "/opt/meshwork/cni")]
    pub(crate) standard_plugins: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct PrepareArgs {
    #[command(flatten)]
    pub(crate) place: NodeArgs,

    #[command(flatten)]
    pub(crate) runtime: CniDirectories,

    /// Leave the cluster's own CNI in place, and connect its pods to the mesh
    #[arg(long, env = "MESH_CLUSTER_ADD_ON", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) add_on: bool,
    /// The plugin to install
    #[arg(long, value_name = "FILE", default_value = "/bin/mesh-cni")]
    pub(crate) plugin: PathBuf,

    /// State directory of meshd, where the secret is written
    #[arg(long, env = "MESHD_STATE_DIR", value_name = "DIRECTORY", default_value = "/var/lib/meshwork")]
    pub(crate) state_dir: PathBuf,

    /// Output path of the file for meshd --config
    #[arg(long, env = "MESHD_CONFIG", value_name = "FILE", default_value = "/run/meshwork/node.toml")]
    pub(crate) settings: PathBuf,

    /// What pods may use without an annotation on their Namespace [default: restricted, or open if an earlier release
    /// installed the cluster]
    #[arg(long, env = ACCESS_VARIABLE, value_name = "MODE", value_enum)]
    pub(crate) namespace_access: Option<AccessMode>,

    /// Have this node certified by the cluster's issuer
    #[arg(long, env = "MESH_CLUSTER_LOCKED", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) locked: bool,
}

/// The variable of `--namespace-access`, which the manifest takes from the ConfigMap `meshwork`.
pub(crate) const ACCESS_VARIABLE: &str = "MESH_CLUSTER_NAMESPACE_ACCESS";

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum AccessMode {
    /// No isolated pool, and no fixed or floating address
    Restricted,
    /// Any pool, and any address that is not kept or reserved for another Namespace
    Open,
}

#[derive(Debug, Args)]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    pub(crate) place: NodeArgs,

    /// State directory of the daemon
    #[arg(long, env = "MESHD_STATE_DIR", value_name = "DIRECTORY", default_value = "/var/lib/meshwork")]
    pub(crate) state_dir: PathBuf,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    pub(crate) place: NodeArgs,

    #[command(flatten)]
    pub(crate) runtime: CniDirectories,

    /// Control socket of meshd (must be the same path in this container and on the host)
    #[arg(long, env = "MESHD_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,

    /// Create ServiceImports and EndpointSlices for exported Services (requires the Multi-Cluster Services API)
    #[arg(long, env = "MESH_CLUSTER_IMPORTS", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) imports: bool,

    /// Leave the cluster's own CNI in place, and connect its pods to the mesh
    #[arg(long, env = "MESH_CLUSTER_ADD_ON", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) add_on: bool,
    /// Leave new pods on flannel or Weave Net, whose pod CIDR this is, until the Node is labelled meshwork/migrated=true
    #[arg(long, env = "MESHD_MIGRATE_FROM", value_name = "CIDR", value_delimiter = ',')]
    pub(crate) migrate_from: Vec<IpNet>,
    /// Cache Namespace annotations here, so that pods can start after a reboot during an API server outage
    #[arg(long, env = "MESH_CLUSTER_CACHE_DIR", value_name = "DIRECTORY")]
    pub(crate) cache_dir: Option<PathBuf>,

    /// Keep copies of the mesh's Secret and ConfigMaps here; `prepare` looks in object-copies in the state directory
    #[arg(long, env = "MESH_CLUSTER_COPIES_DIR", value_name = "DIRECTORY")]
    pub(crate) copies_dir: Option<PathBuf>,

    /// Have this node certified by the cluster's issuer
    #[arg(long, env = "MESH_CLUSTER_LOCKED", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) locked: bool,
}

#[derive(Debug, Args)]
pub(crate) struct IssuerArgs {
    #[command(flatten)]
    pub(crate) place: NodeArgs,

    /// Control socket of the daemon
    #[arg(long, env = "MESHD_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,

    /// Make the Nodes with this label administrators; kubelets must be unable to set it
    #[arg(
        long,
        env = "MESH_CLUSTER_NODE_LABEL",
        value_name = "KEY",
        default_value = "node-role.kubernetes.io/control-plane"
    )]
    pub(crate) node_label: String,

    /// Only report what certificates would refuse
    #[arg(long, env = "MESH_CLUSTER_AUDIT", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) audit: bool,

    /// Let every node advertise this subnet
    #[arg(long, env = "MESHD_ADVERTISE_ROUTE", value_name = "CIDR", value_delimiter = ',', value_parser = prefix)]
    pub(crate) route: Vec<IpNet>,

    /// Create ServiceImports and EndpointSlices for exported Services (requires the Multi-Cluster Services API)
    #[arg(long, env = "MESH_CLUSTER_IMPORTS", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) imports: bool,
}

/// Accepts a single address too, as the daemon does.
fn prefix(text: &str) -> Result<IpNet, &'static str> {
    let parsed = text.trim().parse().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
    parsed.map_err(|_| "expected an IP address or a CIDR such as 192.0.2.0/24")
}

#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    pub(crate) place: NodeArgs,

    /// Control socket of the daemon
    #[arg(long, env = "MESHD_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct LinkSocketArgs {
    /// Control socket of the daemon
    #[arg(long, env = "MESHD_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct UninstallArgs {
    #[command(flatten)]
    pub(crate) runtime: CniDirectories,

    /// State directory of the daemon
    #[arg(long, env = "MESHD_STATE_DIR", value_name = "DIRECTORY", default_value = "/var/lib/meshwork")]
    pub(crate) state_dir: PathBuf,

    /// Directory of the daemon's socket
    #[arg(long, value_name = "DIRECTORY", default_value = "/run/meshwork")]
    pub(crate) run_dir: PathBuf,

    /// Keep running until terminated, so that the DaemonSet reports the node as ready
    #[arg(long)]
    pub(crate) stay: bool,
}
