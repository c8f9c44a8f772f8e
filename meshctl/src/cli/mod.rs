//! Command-line definition. The doc comments here are the help text.

pub(crate) mod aliases;
mod attach;
mod peer;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use meshwork_api::model::DEFAULT_SOCKET;

pub(crate) use self::attach::AttachArgs;
pub(crate) use self::peer::{ClusterCommand, EncryptionCommand, PeerArg, PeerCommand};
use crate::connectivity::TestArguments;
use crate::flows::FlowsArguments;
use crate::help::{self, examples};
use crate::membership::JoinArguments;
use crate::report::ReportArguments;
use crate::service::{ExportedPort, port};
use crate::ui::UiArguments;

/// Inspect and control Meshwork, the encrypted network for Kubernetes, Docker and Linux hosts
#[derive(Debug, Parser)]
#[command(name = "meshctl", version, max_term_width = 100, help_template = help::template())]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Path of the daemon's control socket
    #[arg(long, global = true, env = "MESHD_SOCKET", default_value = DEFAULT_SOCKET)]
    pub(crate) socket: PathBuf,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    pub(crate) output: Format,
    /// Wait until the result is healthy, ready or connected
    #[arg(long, global = true)]
    pub(crate) wait: bool,
    /// Timeout, such as 10, 10s or 2m; at most a day [default: 15, or 60 with --wait and for join]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = meshwork_settings::seconds(1..=86_400))]
    timeout: Option<u32>,
}

impl Global {
    pub(crate) fn timeout(&self) -> Duration {
        if self.wait { self.wait_timeout() } else { Duration::from_secs(self.timeout.unwrap_or(15).into()) }
    }

    /// The limit of a subcommand that runs until it is done unless `--timeout` is given.
    pub(crate) fn explicit_timeout(&self) -> Option<Duration> {
        self.timeout.map(|seconds| Duration::from_secs(seconds.into()))
    }

    /// The timeout in seconds of a subcommand with its own default.
    pub(crate) fn timeout_or(&self, default: u32) -> u32 {
        self.timeout.unwrap_or(default)
    }

    /// When a stream that starts now ends. Without --timeout it runs until interrupted.
    pub(crate) fn stream_deadline(&self) -> Option<Instant> {
        self.explicit_timeout().map(|timeout| Instant::now() + timeout)
    }

    /// The timeout of a subcommand that waits for a condition.
    pub(crate) fn wait_timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.unwrap_or(60).into())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text
    #[default]
    Table,
    /// All columns and full IDs
    Wide,
    /// JSON with stable keys
    Json,
    /// YAML with the same keys
    Yaml,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the node's health and the cause of any problem
    ///
    /// Without a topic, exits with 1 if the node is unhealthy.
    #[command(after_help = examples(&["status --wait --timeout 2m", "status connections"]))]
    Status {
        /// Show one topic in detail, like `weave status`
        topic: Option<Topic>,
    },
    /// List the pods and containers attached on this node
    ///
    /// `-o wide` adds the network namespace and the labels given at attachment.
    Ps {
        /// Show only this POD, NAMESPACE/POD, `ip netns` name or sandbox ID prefix
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
    /// Check the installation, the underlay network or pod connectivity
    Check {
        #[command(subcommand)]
        command: CheckCommand,
    },
    /// Drain, expose or hide this node, show its events, or set its log filter
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// List, connect, invite, revoke and readmit clusters
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// List, ping, connect and remove peers, and show their links and paths
    Peer {
        #[command(subcommand)]
        command: PeerCommand,
    },
    /// Send a packet from a pod or node, and show the step that drops it
    ///
    /// Reports DNS, Service translation, policies, firewalls, route, path, delivery and reply on both nodes. Runs on any
    /// node. --timeout is at most 60 s; the default is 9 s, or more on a slow or lossy path. Exits with 1 unless the
    /// destination is reachable without heavy packet loss.
    #[command(after_help = examples(&["trace shop/web shop/db:5432", "trace node-1 192.0.2.53:53 --udp"]))]
    Trace(crate::trace::TraceArguments),
    /// Create or join a mesh, and start meshd as a systemd service
    ///
    /// Waits until the node is connected. A failed join is rolled back and can be retried.
    #[command(after_help = examples(&["join", "join --token-file token", "join --token-file token 192.0.2.1", "join 192.0.2.1 --secret-file secret"]))]
    Join(JoinArguments),
    /// Drain this node, stop meshd and undo `join`
    Leave {
        /// Leave even if some addresses cannot be transferred
        #[arg(long)]
        force: bool,
    },
    /// Create, list and revoke join tokens
    #[command(subcommand)]
    Token(crate::token::TokenCommand),
    /// Lock the mesh with certificates, and manage them
    Trust(crate::trust::TrustArguments),
    /// Serve a live, read-only page of the mesh on loopback
    ///
    /// Prints the page's address, which contains an access token, and runs until interrupted. To view it from another
    /// machine, forward the port with `ssh -L`.
    #[command(after_help = examples(&["ui", "ui --port 8080"]))]
    Ui(UiArguments),
    /// Write a support archive of this node's state, without secrets
    ///
    /// Works while meshd is down. The archive's manifest.json lists what could not be collected, and why. --timeout
    /// limits the whole collection.
    #[command(after_help = examples(&["report", "report node-1.tar.gz"]))]
    Report(ReportArguments),
    /// Inspect and repair IP address allocation, and list floating addresses
    Ipam {
        #[command(subcommand)]
        command: Option<IpamCommand>,
    },
    /// Create, list and remove address pools
    #[command(alias = "pools")]
    Pool {
        #[command(subcommand)]
        command: Option<crate::pool::PoolCommand>,
    },
    /// List subnet routes, BGP sessions and multicast groups
    Route {
        #[command(subcommand)]
        command: RouteCommand,
    },
    /// Show the allowed and dropped connections of pods
    ///
    /// A node collects flows only while it is being read. Exits with 1 if a node cannot be read.
    Flows(FlowsArguments),
    /// Attach a Docker, podman or containerd container, or a network namespace
    #[command(after_help = examples(&["attach web", "attach netns:db --namespace shop --pod db --label app=db"]))]
    Attach(AttachArgs),
    /// Detach a container or network namespace
    ///
    /// Undoes `attach`, even if the container no longer exists. Pods created through CNI are removed by their runtime.
    Detach {
        /// Container or namespace, as for `attach`, or a sandbox ID from `meshctl ps`
        #[arg(value_name = "NAME")]
        netns: PathBuf,
        /// Detach only this interface
        #[arg(long)]
        interface: Option<String>,
    },
    /// List, resolve, add and remove DNS records
    Dns {
        #[command(subcommand)]
        command: Option<DnsCommand>,
    },
    /// List, validate and debug network policies
    Policy {
        #[command(subcommand)]
        command: Option<PolicyCommand>,
    },
    /// List services, and export them to the mesh
    Service {
        #[command(subcommand)]
        command: ServiceCommand,
    },
    /// Generate or rotate the mesh secret
    Secret {
        #[command(subcommand)]
        command: SecretCommand,
    },
    /// Replace Weave Net or flannel on Kubernetes, as `kubectl meshwork migrate`
    ///
    /// Only `start`, `rollback` and `finish` change the cluster. --timeout limits each drain and each wait, and defaults
    /// to 10 minutes.
    Migrate(crate::kubectl::MigrateArguments),
    /// Show the client and daemon versions
    Version,
    /// Print a shell completion script
    #[command(hide = true)]
    Completion {
        /// Target shell
        shell: Shell,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Topic {
    Peers,
    Connections,
    Targets,
    Dns,
    Ipam,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Check that meshd can run here or, if it is running, that the node works
    #[command(after_help = examples(&["check install -- --ipam-range 10.48.0.0/12", "check install --wait"]))]
    Install {
        /// meshd flags to check
        #[arg(last = true, value_name = "FLAGS")]
        flags: Vec<String>,
    },
    /// Test UDP reachability, and show reflexive addresses, the NAT type and usable relays
    ///
    /// Exits with 1 if no peer can be reached directly.
    Underlay,
    /// Check pod traffic, DNS, services, policy, multicast and encryption between nodes
    ///
    /// Each tested node creates two temporary endpoints, which need no image. Exits with 1 if a check fails.
    #[command(alias = "test", after_help = examples(&[
        "check connectivity",
        "check connectivity --nodes node-1,node-7",
        "check connectivity --sample 32 --max-pairs 256 -o json",
    ]))]
    Connectivity(TestArguments),
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Show recent events
    ///
    /// Times are in the local time zone. `-o wide` adds milliseconds, the UTC offset and the daemon's uptime.
    #[command(after_help = examples(&["node events --watch -o json"]))]
    Events {
        /// Follow new events until interrupted or until --timeout
        #[arg(short, long, alias = "follow", short_alias = 'f')]
        watch: bool,
    },
    /// Set the daemon's log filter until it exits
    #[command(after_help = examples(&["node log debug", "node log info,meshwork_dns=trace"]))]
    Log {
        /// error, warn, info, debug, trace, or module=level,…
        filter: String,
    },
    /// Stop leasing addresses and transfer this node's blocks to its peers
    ///
    /// Blocks are transferred as their pods exit, even after --timeout expires. A restart of meshd ends the drain.
    #[command(after_help = examples(&["node drain --timeout 10m", "node drain --cancel"]))]
    Drain {
        /// End the drain, so that the node leases addresses again
        #[arg(long)]
        cancel: bool,
    },
    /// Accept connections to this host's overlay addresses
    ///
    /// Prints the addresses. Machines outside the mesh can then also reach pods through this node.
    Expose,
    /// Reject connections to this host's overlay addresses (default)
    ///
    /// Outbound connections and pings keep working.
    Hide,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RouteCommand {
    /// List subnet routes, their advertisers and why any is unused
    ///
    /// With --wait, waits until a route is up or advertised and no problem is reported.
    List,
    /// List BGP sessions and announced prefixes
    ///
    /// With --wait, waits until every session is established.
    Bgp,
    /// List multicast groups, subscribers, senders and drops
    Multicast,
}

#[derive(Debug, Subcommand)]
pub(crate) enum IpamCommand {
    /// Show block owners, witnesses and local leases (default)
    Status,
    /// Find inconsistent leases, interfaces and routes
    ///
    /// Also compares them with other nodes' records. Exits with 1 if it finds an inconsistency.
    Check,
    /// Free the leases of deleted sandboxes now
    Reclaim {
        /// List the leases without freeing them
        #[arg(long)]
        dry_run: bool,
    },
    /// Accept the local IPAM state without consulting witnesses
    ///
    /// Use this only if the witnesses are permanently lost. If the disk was rolled back, two pods may get one address.
    Trust,
    /// Take the addresses that have no known owner
    ///
    /// Run this on one node, and only if every node reports such addresses. If their owner is merely cut off, its pods lose
    /// their addresses when it returns.
    Adopt,
    /// List floating addresses, their holders and the pods that declare them
    ///
    /// With --wait, waits until every floating address has a holder.
    Floating,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DnsCommand {
    /// List the records of the mesh zone (default)
    List,
    /// Resolve a name as a pod on this node would
    ///
    /// Exits with 1 if there is no answer.
    #[command(after_help = examples(&["dns lookup web", "dns lookup _http._tcp.web --type SRV"]))]
    Lookup {
        /// A name, searched in the mesh domain first unless it ends with a dot, or an address for a reverse lookup
        name: String,
        /// Record type, such as A, AAAA, CNAME, SRV, TXT or PTR [default: A and AAAA]
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
    },
    /// Add a static record and print its full name
    ///
    /// A name can have several records. A record with a pod's address is removed with the pod.
    #[command(after_help = examples(&["dns add db 10.32.0.5", "dns add www web --type CNAME --ttl 1m"]))]
    Add(RecordArgs),
    /// Remove static records that were added on this node
    Remove {
        /// Record name; the mesh domain is optional
        name: String,
        /// Remove only the record with this data
        data: Option<String>,
        /// Remove only this type: A, AAAA, CNAME, SRV or TXT. Without it, DATA must be an address
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    /// Record name; the mesh domain is optional
    pub(crate) name: String,
    /// An address, a host for CNAME, "PRIORITY WEIGHT PORT HOST" for SRV, or text for TXT. A host without a dot is in
    /// the mesh domain
    pub(crate) data: String,
    /// Record type: A, AAAA, CNAME, SRV or TXT [default: A or AAAA]
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) kind: Option<String>,
    /// How long clients may cache the record [default: 5]
    #[arg(long, value_name = "SECONDS", value_parser = meshwork_settings::seconds(0..=u32::MAX))]
    pub(crate) ttl: Option<u32>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// List policies with their local pods and packet counters (default)
    ///
    /// Exits with 1 if the rules are not installed or a manifest is invalid.
    List,
    /// Explain whether one pod may connect to another
    ///
    /// Exits with 0 for allow, 1 for deny, and 2 if the input is invalid or an unreadable file could change the result.
    #[command(after_help = examples(&["policy explain shop/web shop/db 5432", "policy explain --policies manifests shop/web shop/dns 53/udp"]))]
    Explain(ExplainArgs),
    /// Validate manifests without a daemon
    ///
    /// Prints the file, line and cause of each problem. Exits with 1 on errors, and with 2 if a path cannot be read.
    #[command(after_help = examples(&["policy check --strict /etc/meshwork/policies"]))]
    Check {
        /// File, directory (read recursively), or - for standard input. Each is checked separately, unless another
        /// includes it
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Exit with 1 on warnings too
        #[arg(long)]
        strict: bool,
    },
    /// Follow a sample of the packets that policies drop on this node
    ///
    /// Runs until interrupted or until --timeout.
    Drops,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Evaluate manifests without a daemon: policies, namespaces, nodes, and pods with `status.podIP`. Repeat with a
    /// name for each cluster; the first is the local one
    #[arg(long, value_name = "[CLUSTER=]DIRECTORY", value_parser = manifests)]
    pub(crate) policies: Vec<Manifests>,
    /// Treat staged policies as enforced
    #[arg(long)]
    pub(crate) staged: bool,
    /// Evaluate multicast that FROM sends to this group and TO subscribes to
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) group: Option<String>,
    /// Source, as NAMESPACE/POD, CLUSTER/NAMESPACE/POD or an IP address
    pub(crate) from: String,
    /// Destination, in the same form. For a Service, give one of its endpoints
    pub(crate) to: String,
    /// PORT or PORT/PROTOCOL. The default protocol is TCP, or UDP with --group
    pub(crate) port: String,
}

/// Manifests of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Manifests {
    pub(crate) cluster: Option<String>,
    pub(crate) directory: PathBuf,
}

/// Parses `[CLUSTER=]DIRECTORY`. A path may contain `=`, but a cluster name cannot contain `/`.
fn manifests(text: &str) -> Result<Manifests, Infallible> {
    let named = text.split_once('=').filter(|(cluster, _)| !cluster.is_empty() && !cluster.contains('/'));
    let (cluster, directory) = named.map_or((None, text), |(cluster, rest)| (Some(cluster.to_owned()), rest));
    Ok(Manifests { cluster, directory: directory.into() })
}

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// List exported services, the service proxy's frontends, and their endpoints
    List,
    /// Export a service of this host or its pods, and print its DNS name
    ///
    /// Replaces this node's earlier export of the service. A service on the host itself needs `meshctl node expose`.
    #[command(alias = "offer", after_help = examples(&["service export web.shop 80:8080 --address 10.32.0.5"]))]
    Export(ExportArgs),
    /// Remove this node's export of a service
    #[command(alias = "withdraw")]
    Unexport {
        /// NAME or NAME.NAMESPACE
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// NAME or NAME.NAMESPACE [default namespace: default]
    pub(crate) name: String,
    /// Service port, as `PORT[:TARGETPORT][/PROTOCOL]`. The protocol is tcp (default), udp or sctp
    #[arg(required = true, value_name = "PORT", value_parser = port)]
    pub(crate) ports: Vec<ExportedPort>,
    /// Address of a local pod that serves it; repeatable [default: this host]
    #[arg(long = "address", value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) addresses: Vec<IpAddr>,
    /// Balance over the endpoints of all clusters instead of preferring the client's
    #[arg(long)]
    pub(crate) spread: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Replace the secret on all nodes, without packet loss
    ///
    /// Invalidates all tokens and invitations. Waits until the live nodes are done; offline nodes catch up when they
    /// return.
    Rotate(crate::rotation::RotateArguments),
    /// Show the progress of a rotation, and the revoked peers
    Status,
    /// Generate a secret of 64 hex digits, without a daemon
    #[command(after_help = examples(&["secret generate --file secret"]))]
    Generate {
        /// Write to a new file with mode 0600 [default: standard output]
        #[arg(long)]
        file: Option<PathBuf>,
    },
}

#[cfg(test)]
mod tests;
