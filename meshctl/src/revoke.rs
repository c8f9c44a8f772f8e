//! `meshctl peer revoke`: a rotation that excludes some peers.

use clap::Args;
use meshwork_api::client::Client;

use crate::cli::Global;
use crate::rotation::{self, RotateArguments, names};

#[derive(Debug, Args)]
pub(crate) struct RevokeArguments {
    /// Nickname, ID or Kubernetes Node UID
    #[arg(required = true, value_name = "PEER")]
    peers: Vec<String>,
    #[command(flatten)]
    rotation: RotateArguments,
}

pub(crate) fn revoke(global: &Global, client: &Client, arguments: &RevokeArguments) -> anyhow::Result<bool> {
    let started = rotation::start(client, arguments.peers.clone(), &arguments.rotation)?;
    if !started.with_other_secrets.is_empty() {
        let peers = names(&started.with_other_secrets);
        eprintln!(
            "meshctl: warning: this node cannot replace all secrets of {peers}; also revoke from a node of the same cluster"
        );
    }
    if !started.dropped.is_empty() {
        let peers = names(&started.dropped);
        eprintln!(
            "meshctl: warning: also withheld the new secret from members that are not in `meshctl peers`: {peers}; those that are yours need a new token"
        );
    }
    let is_complete = rotation::finish(global, client, &started)?;
    let ids: Vec<String> = started.revoked.iter().map(|peer| peer.id.short()).collect();
    eprintln!(
        "meshctl: check `meshctl peers` for nodes that you do not know, and reclaim the addresses with `meshctl peer remove --wait {}`",
        ids.join(" ")
    );
    Ok(is_complete)
}
