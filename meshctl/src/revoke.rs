//! `meshctl peer revoke`: a rotation that excludes some peers.

use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::rotation::{RotationOptions, RotationRequest};

use crate::cli::Global;
use crate::rotation::{self, RotateArguments, names};

#[derive(Debug, Args)]
pub(crate) struct RevokeArguments {
    /// Nickname, ID or Kubernetes Node UID
    #[arg(required = true, value_name = "PEER")]
    peers: Vec<String>,
    /// Keep the mesh secret if the peers are recorded as holding only a cluster secret; unsafe if one ever had the mesh secret
    #[arg(long)]
    cluster_secret_only: bool,
    #[command(flatten)]
    rotation: RotateArguments,
}

pub(crate) fn revoke(global: &Global, client: &Client, arguments: &RevokeArguments) -> anyhow::Result<bool> {
    let mut options =
        RotationOptions::from(RotationRequest { revoke: arguments.peers.clone(), force: arguments.rotation.force });
    options.cluster_secret_only = arguments.cluster_secret_only;
    let started = rotation::start(client, &options)?;
    if !started.with_other_secrets.is_empty() {
        let peers = names(&started.with_other_secrets);
        eprintln!(
            "meshctl: warning: this node cannot replace all secrets of {peers}; also revoke from a node of the same cluster"
        );
    }
    if !started.dropped.is_empty() {
        let peers = names(&started.dropped);
        eprintln!(
            "meshctl: warning: also withheld the new secret from members that are not in `meshctl peer list`: {peers}; those that are yours need a new token"
        );
    }
    let is_complete = rotation::finish(global, client, &started)?;
    let ids: Vec<String> = started.revoked.iter().map(|peer| peer.id.short()).collect();
    eprintln!(
        "meshctl: check `meshctl peer list` for nodes that you do not know, and reclaim the addresses with `meshctl peer remove --wait {}`",
        ids.join(" ")
    );
    Ok(is_complete)
}
