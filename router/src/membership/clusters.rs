//! Lists the clusters of the mesh and validates `meshctl cluster remove`.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_api::model::{
    API_VERSION, Cluster, ClusterMember, ClusterSecret, ClusterState, Clusters, PeerName, PeerState, RevokedCluster,
};
use meshwork_wire::PeerId;

use super::Mesh;

/// Why a cluster cannot be revoked or readmitted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The cluster has neither peers nor a secret here.
    #[error("unknown cluster {0}; `meshctl cluster list` lists the known ones")]
    Unknown(String),
    /// This node is in the cluster.
    #[error("cannot remove {0}: this node belongs to it; run the command on a node of another cluster")]
    Own(String),
    /// A peer of the cluster holds a mesh secret.
    #[error(
        "cannot remove {cluster}: {member} has a mesh-wide secret; revoke its nodes with `meshctl peer revoke`, or rotate the secret of all other clusters (`meshctl \
         secret generate`, see docs/operations/secret-rotation.md) and give this cluster its own (--cluster-secret \
         {cluster}=FILE on the others)"
    )]
    Shared {
        /// The cluster.
        cluster: String,
        /// The peer.
        member: String,
    },
    /// The cluster is not revoked.
    #[error("cannot admit {0}: the cluster has not been removed")]
    NotCut(String),
}

/// Checks that revoking a cluster's secret would exclude it. Returns its peers, without those already removed.
pub(crate) fn check_revocable(mesh: &Mesh, cluster: &str) -> Result<Vec<PeerId>, ClusterError> {
    if cluster == mesh.config().cluster {
        return Err(ClusterError::Own(cluster.to_owned()));
    }
    let is_in_cluster = |peer: &PeerId| mesh.record(*peer).is_some_and(|record| record.cluster == cluster);
    let mut peers: Vec<PeerId> = mesh.gossip().members().map(|member| member.id).filter(is_in_cluster).collect();
    if peers.is_empty() && !mesh.trust().has_secret_for(cluster) {
        return Err(ClusterError::Unknown(cluster.to_owned()));
    }
    peers.retain(|peer| !mesh.removals().contains(*peer));
    match peers.iter().find(|peer| mesh.trust().has_mesh_secret(**peer)) {
        Some(peer) => Err(ClusterError::Shared { cluster: cluster.to_owned(), member: mesh.label(*peer) }),
        None => Ok(peers),
    }
}

/// Selects the peers of a revoked cluster whose blocks must be taken over. A separate range leaves with its cluster.
pub(crate) fn pending_removals(mesh: &Mesh, cluster: &str, mut peers: Vec<PeerId>) -> RevokedCluster {
    peers.retain(|peer| mesh.record(*peer).is_some_and(|record| record.ranges.v4 == mesh.config().range4));
    RevokedCluster { name: cluster.to_owned(), members: peers.into_iter().map(|peer| mesh.peer_name(peer)).collect() }
}

pub(crate) fn list(mesh: &Mesh) -> Clusters {
    let own = ClusterMember { peer: mesh.peer_name(mesh.me()), state: PeerState::Alive };
    let mut clusters = BTreeMap::from([(mesh.config().cluster.as_str(), vec![own])]);
    for member in mesh.gossip().members().filter(|member| !mesh.is_unrelated(member.id)) {
        if let Some((nickname, cluster)) = mesh.claimed_names(member.id) {
            let peer = PeerName { id: member.id, nickname: nickname.to_owned() };
            clusters.entry(cluster).or_default().push(ClusterMember { peer, state: mesh.state_of(&member) });
        }
    }
    for cluster in mesh.trust().clusters().chain(mesh.connected().terms().map(|terms| &*terms.remote.name)) {
        clusters.entry(cluster).or_default();
    }
    let clusters = clusters.into_iter().map(|(name, members)| cluster(mesh, name, members));
    Clusters { api: API_VERSION, clusters: clusters.collect() }
}

fn cluster(mesh: &Mesh, name: &str, members: Vec<ClusterMember>) -> Cluster {
    let (trust, is_self) = (mesh.trust(), name == mesh.config().cluster);
    let ids = || members.iter().map(|member| member.peer.id);
    let records = ids().filter_map(|peer| mesh.record(peer));
    let terms = mesh
        .connected()
        .terms()
        .find(|terms| terms.remote.name == name)
        .or_else(|| ids().find_map(|peer| trust.terms_of(peer)));
    let agreed = terms.iter().flat_map(|terms| terms.remote.visible_ranges());
    let ranges: BTreeSet<IpNet> = records.flat_map(|record| record.ranges.of_each_family()).chain(agreed).collect();
    let mut services: BTreeSet<IpNet> = ids().flat_map(|peer| mesh.service_ranges_of(peer)).collect();
    services.extend(mesh.config().service_ranges.iter().filter(|_| is_self));
    Cluster {
        name: name.to_owned(),
        is_self,
        state: match members.iter().any(|member| member.state == PeerState::Alive) {
            _ if trust.is_revoked(name) => ClusterState::CutOff,
            true => ClusterState::Alive,
            false => ClusterState::Silent,
        },
        secret: match trust.has_secret_for(name) || terms.is_some() {
            _ if is_self || ids().any(|peer| trust.has_mesh_secret(peer)) => ClusterSecret::Mesh,
            true => ClusterSecret::Own,
            false => ClusterSecret::None,
        },
        members,
        ranges: ranges.into_iter().collect(),
        services: services.into_iter().collect(),
    }
}
