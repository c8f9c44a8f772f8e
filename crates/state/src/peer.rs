//! What a node stores about its peers. Gossip forgets them when all nodes restart.

use std::net::SocketAddr;

use meshwork_wire::record::PeerRecord;
use serde::{Deserialize, Serialize};

/// A peer's names and endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KnownPeer {
    /// Its nickname.
    pub nickname: String,
    /// The UID of its Kubernetes Node, or empty.
    pub node_uid: String,
    /// The name of its cluster.
    pub cluster: String,
    /// The UID of its Kubernetes cluster, or empty.
    pub cluster_uid: String,
    /// The endpoints that it advertised.
    pub endpoints: Vec<SocketAddr>,
}

impl KnownPeer {
    /// Extracts the stored fields from a peer's gossip record.
    #[must_use]
    pub fn new(record: &PeerRecord, cluster_uid: String) -> Self {
        let PeerRecord { nickname, node_uid, cluster, endpoints, .. } = record.clone();
        Self { nickname, node_uid, cluster, cluster_uid, endpoints }
    }
}
