//! Command-line options.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use meshwork_logging::LogFormat;

/// Command-line options.
#[derive(Debug, Clone, Parser)]
#[command(name = "mesh-npc", version, about = "Enforce network policies on a Meshwork node")]
pub(crate) struct Flags {
    /// Control socket of meshd (mesh-npc creates its own socket in the same directory)
    #[arg(long, env = "MESH_NPC_SOCKET", value_name = "PATH", default_value = meshwork_api::model::DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,

    /// Directory of YAML or JSON manifests, reloaded on change
    #[arg(long, env = "MESH_NPC_POLICIES", value_name = "DIRECTORY")]
    pub(crate) policies: Option<PathBuf>,

    /// Path to a kubeconfig file (not needed in a pod)
    #[arg(long, env = "MESH_NPC_KUBECONFIG", value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,

    /// Directory under which Kubernetes objects are cached, for restarts during an API server outage
    #[arg(long, env = "MESH_NPC_STATE_DIR", value_name = "DIRECTORY", default_value = "/var/lib/meshwork")]
    pub(crate) state_dir: PathBuf,

    /// Name of this host's Node object, if it differs from meshd's nickname
    #[arg(long, env = "MESH_NPC_NODE", value_name = "NAME")]
    pub(crate) node: Option<String>,

    /// Whether egress policy applies in full to a pod's own node [default: restricted on new Kubernetes installations, otherwise open]
    #[arg(long, env = "MESH_NPC_NODE_EGRESS", value_name = "MODE", value_enum)]
    pub(crate) node_egress: Option<NodeEgress>,

    /// Listen address for /metrics, /healthz and /readyz
    #[arg(long, env = "MESH_NPC_METRICS_LISTEN", value_name = "ADDR:PORT", default_value = "127.0.0.1:6781")]
    pub(crate) metrics_listen: SocketAddr,

    /// Log filter: error, warn, info, debug, trace, or module=level,…
    #[arg(long, env = "MESH_NPC_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) log: String,

    /// Log output format
    #[arg(long, env = "MESH_NPC_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    pub(crate) log_format: LogFormat,

    /// Read these options from a TOML file; flags and environment variables take precedence
    #[arg(long = "config", env = "MESH_NPC_CONFIG", value_name = "FILE")]
    _config: Option<PathBuf>,

    /// Remove all policy rules and caches, stop new pods from waiting for rules, and exit
    #[arg(long)]
    pub(crate) purge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeEgress {
    /// NetworkPolicy does not isolate a pod from its node, and no rule applies to the node's DNS server
    Open,
    /// An isolated pod reaches its node and the node's DNS server only if a rule allows it
    Restricted,
}
