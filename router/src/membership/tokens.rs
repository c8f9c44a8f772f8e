//! Lists join tokens in gossip, and derives the settings of the nodes that use them.

use std::time::Instant;

use ipnet::IpNet;
use meshwork_api::model::PeerName;
use meshwork_credentials::grant::JoinSettings;
use meshwork_credentials::ledger::{EphemeralTokens, IssuedTokens, TokenRecord};
use meshwork_credentials::token::TokenId;
use meshwork_wire::PeerId;

use super::{Mesh, OwnedStore, StoreWriter};

pub(crate) struct TokenPublisher;

impl OwnedStore for IssuedTokens {
    type Writer = TokenPublisher;
}

impl OwnedStore for EphemeralTokens {
    type Writer = TokenPublisher;
}

/// A token with its issuer, and whether it is ephemeral.
pub(crate) type ListedToken = (PeerName, TokenId, TokenRecord, bool);

/// Replaces this node's entries.
pub(crate) fn publish(
    now: Instant,
    mesh: &mut StoreWriter<'_, TokenPublisher>,
    tokens: &[(TokenId, TokenRecord, bool)],
) {
    let published: Vec<TokenId> = mesh.gossip().own::<IssuedTokens>().map(|(id, _)| id).collect();
    for id in published.iter().filter(|id| tokens.iter().all(|(kept, ..)| kept != *id)) {
        mesh.remove::<IssuedTokens>(now, id);
        mesh.remove::<EphemeralTokens>(now, id);
    }
    for (id, record, is_ephemeral) in tokens {
        // The mark goes first, so that an ephemeral token is never listed as a permanent one.
        let marked = if *is_ephemeral { mesh.put::<EphemeralTokens>(now, id, &()) } else { Ok(()) };
        if let Err(error) = marked.and_then(|()| mesh.put::<IssuedTokens>(now, id, record)) {
            tracing::warn!(%error, %id, "failed to publish a join token; it is valid, but missing from the list");
        }
    }
}

/// The tokens of this node and of the peers that have its secret.
pub(crate) fn list(mesh: &Mesh) -> Vec<ListedToken> {
    let peers = mesh.active().map(|member| member.id);
    let others = peers.flat_map(|peer| mesh.gossip().entries_of::<IssuedTokens>(peer).map(move |entry| (peer, entry)));
    let own = mesh.gossip().own::<IssuedTokens>().map(|entry| (mesh.me(), entry));
    let is_ephemeral = |issuer, id| mesh.gossip().get::<EphemeralTokens>(issuer, &id).is_some();
    own.chain(others)
        .map(|(issuer, (id, record))| (mesh.peer_name(issuer), id, record, is_ephemeral(issuer, id)))
        .collect()
}

/// A member of another cluster whose secret this node does not have.
fn with_unknown_secret(mesh: &Mesh, cluster: &str) -> Option<PeerId> {
    let trust = mesh.trust();
    if trust.has_secret_for(cluster) || mesh.config().cluster == cluster {
        return None;
    }
    let peers = mesh
        .gossip()
        .members()
        .map(|member| member.id)
        .filter(|peer| !mesh.is_unrelated(*peer) && trust.connection_of(*peer).is_none());
    peers.filter(|peer| mesh.claimed_names(*peer).is_some_and(|(_, claimed)| claimed == cluster)).find(|peer| {
        !trust.has_mesh_secret(*peer) && !trust.is_revoked_identity(*peer) && !mesh.removals().contains(*peer)
    })
}

/// The settings of a node that joins `cluster`.
pub(crate) fn join_settings(mesh: &Mesh, cluster: Option<String>) -> Result<JoinSettings, String> {
    if let Some(name) = cluster.as_ref().filter(|name| mesh.trust().is_revoked(name)) {
        return Err(format!(
            "cluster {name} was removed from the mesh; readmit it with `meshctl cluster admit {name}`"
        ));
    }
    if let Some((name, peer)) = cluster.as_ref().and_then(|name| Some((name, with_unknown_secret(mesh, name)?))) {
        return Err(format!(
            "the token would grant the mesh secret, which {} of cluster {name} does not have; create it on a node with \
             `--cluster-secret {name}=FILE`, or run `meshctl peer remove` if that peer is gone",
            mesh.label(peer)
        ));
    }
    let config = mesh.config();
    // Only ranges that the operator has accepted on this node are passed on.
    let members = mesh.records().values().filter(|record| Some(&record.cluster) == cluster.as_ref());
    let mut ranges = members.map(|record| record.ranges.of_each_family());
    let is_accepted =
        |range: &IpNet| config.other_ranges.iter().chain(&mesh.pod_ranges()).any(|known| known.contains(range));
    let ranges = ranges.find(|ranges| ranges.iter().all(is_accepted));
    let settings = JoinSettings {
        host_cluster: config.cluster_uid.is_empty().then(|| config.cluster.clone()),
        cluster: cluster.clone(),
        peers: Vec::new(),
        ranges: mesh.pod_ranges().to_vec(),
        other_ranges: config.other_ranges.clone(),
        pools: config.pools.iter().map(|(name, prefix)| format!("{name}={prefix}")).collect(),
        dns_domain: config.dns.as_ref().map(|dns| dns.domain.to_string()),
    };
    Ok(settings.with_ranges(ranges.as_ref().map_or(&[], |ranges| &ranges[..])))
}
