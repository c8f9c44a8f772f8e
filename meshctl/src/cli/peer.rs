//! The subcommands of `meshctl peer` and `meshctl cluster`.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::connection::arguments::{ConnectArguments, DisconnectArguments, OfferArguments};
use crate::help::examples;
use crate::invite::InviteArguments;
use crate::ping::PingArguments;

#[derive(Debug, Subcommand)]
pub(crate) enum PeerCommand {
    /// List the nodes of the mesh
    List,
    /// List control links and unconnected targets
    Connections,
    /// Show the data path to each peer
    Paths,
    /// Probe the data path to a peer, and show its RTT, MTU and encryption
    ///
    /// The daemons answer these probes, so network policy and `node hide` do not affect them. Exits with 1 if no probe is
    /// answered.
    #[command(after_help = examples(&["peer ping node-2", "peer ping node-2 --count 10 -o json"]))]
    Ping(PingArguments),
    /// Draw clusters, nodes, links and paths as SVG
    #[command(after_help = examples(&["peer map --file mesh.svg"]))]
    Map {
        /// Output file [default: standard output]
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Add a persistent dial target
    ///
    /// meshd reconnects whenever the link is lost. With --wait, exits with 1 unless the target connects in time.
    #[command(after_help = examples(&["peer connect 192.0.2.7 --wait"]))]
    Connect {
        /// HOST or HOST:PORT
        address: String,
    },
    /// Remove a dial target
    Forget {
        /// HOST or HOST:PORT, as listed by `meshctl status targets`
        address: String,
    },
    /// Remove a dead peer and transfer its address blocks to this node
    ///
    /// The peer must have been unreachable for 30 s; --wait waits for that. Several peers are removed in order, up to
    /// the first failure.
    #[command(after_help = examples(&["peer remove node-3 --wait", "peer remove 31692e57"]))]
    Remove(RemoveArgs),
    /// Disconnect a compromised peer permanently
    ///
    /// An open mesh rotates the secret without it, and a locked one revokes its certificate.
    /// On Kubernetes, first remove the node's
    /// access to the API server, or it can read the new secret.
    #[command(after_help = examples(&["peer revoke node-3"]))]
    Revoke(crate::revoke::RevokeArguments),
    /// Override the encryption mode for one peer
    #[command(subcommand)]
    Encryption(EncryptionCommand),
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Nickname, ID, short ID or Kubernetes Node UID
    #[arg(required = true, value_name = "PEER", value_parser = peer)]
    pub(crate) peers: Vec<String>,
    /// Proceed even if the peer may be running or its witnesses are unreachable. Two pods may then share an address
    /// until the peer reconnects and its pod is quarantined
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum EncryptionCommand {
    /// Encrypt traffic to a peer until meshd exits, even if both nodes allow VXLAN
    #[command(after_help = examples(&["peer encryption force node-2"]))]
    Force(PeerArg),
    /// Return to the configured encryption mode
    Auto(PeerArg),
}

#[derive(Debug, Args)]
pub(crate) struct PeerArg {
    /// Nickname, ID or short ID
    #[arg(value_parser = peer)]
    pub(crate) peer: String,
}

/// Reduces `ID(NICKNAME)`, as tables print it, to the ID. The daemon resolves all other forms.
fn peer(text: &str) -> Result<String, Infallible> {
    let is_id = |id: &&str| matches!(id.len(), 8 | 32) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = text.strip_suffix(')').and_then(|text| text.split_once('(')).map(|(id, _)| id);
    Ok(id.filter(is_id).unwrap_or(text).to_owned())
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// List clusters with their members, secrets and CIDRs
    List,
    /// Connect this mesh to another running one, whatever their pod CIDRs
    ///
    /// Each keeps its own addresses and secret, and a range that collides gets an alias. The command checks both sides and prints
    /// its plan first. Repeat it to resume.
    #[command(after_help = examples(&["cluster connect --token-file token --name west", "cluster connect --token-file token --dry-run"]))]
    Connect(ConnectArguments),
    /// Print a token with which another mesh's administrator runs `cluster connect`
    ///
    /// The token works once and contains no mesh secret. `token list` and `token revoke` apply to it.
    #[command(after_help = examples(&["cluster offer --name east > token"]))]
    Offer(OfferArguments),
    /// Undo `cluster connect`
    Disconnect(DisconnectArguments),
    /// Serve one request of `kubectl meshwork` from standard input
    #[command(hide = true)]
    Call,
    /// Print an invitation for another host or cluster
    ///
    /// The invitation contains the mesh secret, so anyone who has it can join until the next rotation. Prefer
    /// `token create`.
    #[command(after_help = examples(&["cluster invite --address gateway.example"]))]
    Invite(InviteArguments),
    /// Revoke a cluster's secret and take over its address blocks
    ///
    /// The cluster must have its own secret. Its nodes are disconnected at once and removed after about 30 s.
    Remove {
        /// Name of the cluster
        name: String,
    },
    /// Readmit a revoked cluster
    Admit {
        /// Name of the cluster
        name: String,
    },
}
