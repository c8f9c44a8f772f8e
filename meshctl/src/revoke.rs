//! `meshctl peer revoke`: a signed revocation in a locked mesh, and otherwise a rotation that excludes some peers.

use anyhow::{Context as _, bail};
use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::connection::Profile;
use meshwork_api::model::{PeerName, PeerState, Peers, StatusReport};
use meshwork_api::rotation::{RotationOptions, RotationRequest};
use meshwork_api::trust::{TrustChange, TrustMode, TrustReport};
use meshwork_credentials::trust::Statement;

use crate::cli::Global;
use crate::rotation::{self, RotateArguments, names};
use crate::trust::{self, Signing};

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
    #[command(flatten)]
    signing: Signing,
}

pub(crate) fn revoke(global: &Global, client: &Client, arguments: &RevokeArguments) -> anyhow::Result<bool> {
    let (status, Signing { key, dry_run }) = (client.get::<StatusReport>("/v1/status")?, &arguments.signing);
    if status.trust == TrustMode::Open {
        if key.is_some() || *dry_run {
            bail!("cannot revoke: --key and --dry-run need a locked mesh; omit them");
        }
        return rotate(global, client, arguments, arguments.peers.clone());
    }
    let before: TrustReport = client.get("/v1/trust")?;
    let plan = trust::apply(client, TrustChange::Revoke(arguments.peers.clone()), &arguments.signing)
        .context("cannot revoke")?;
    let ids = Vec::from_iter(plan.statements.iter().filter_map(|text| match Statement::parse(text) {
        Ok(Statement::Revocation(id)) => Some(id),
        _ => None,
    }));
    // Certificates do not bind another mesh, where a node of this range is a member by the connection's secret alone.
    let profile: Profile = client.get("/v1/clusters/profile")?;
    let claims = |id| before.nodes.iter().find(|node| node.peer.id == id)?.claims.as_ref();
    let is_in_range = |id: &_| claims(*id).is_none_or(|it| profile.ranges.iter().all(|range| it.has_range(*range)));
    let is_connected = !profile.connections.is_empty() && ids.iter().any(is_in_range);
    let is_administrator = before.administrators.iter().any(|it| it.id == status.status.peer.id);
    let peers = client.get::<Peers>("/v1/peers")?.peers;
    let nodes = Vec::from_iter(ids.iter().filter(|id| peers.iter().any(|it| it.id == **id)).map(ToString::to_string));
    if !dry_run && !nodes.is_empty() {
        if status.trust == TrustMode::Audit || is_connected && is_administrator {
            return rotate(global, client, arguments, nodes);
        }
        if is_connected {
            eprintln!(
                "meshctl: warning: connected meshes still admit it; repeat this with its ID on an administrator node"
            );
        }
        let away = peers.iter().filter(|it| {
            !ids.contains(&it.id) && claims(it.id).is_some() && matches!(it.state, PeerState::Suspect | PeerState::Dead)
        });
        if let away @ [_, ..] =
            &Vec::from_iter(away.map(|it| PeerName { id: it.id, nickname: it.nickname.clone() }))[..]
        {
            eprintln!("meshctl: warning: {} cannot be reached, and will learn of this on reconnecting", names(away));
        }
        eprintln!(
            "meshctl: finish with `meshctl peer remove --wait {}`, which frees any shared addresses",
            nodes.join(" ")
        );
    }
    trust::show(global, &plan).map(|()| true)
}

fn rotate(global: &Global, client: &Client, arguments: &RevokeArguments, peers: Vec<String>) -> anyhow::Result<bool> {
    let mut options = RotationOptions::from(RotationRequest { revoke: peers, force: arguments.rotation.force });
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
