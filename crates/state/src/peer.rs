//! What a node stores about its peers. Gossip forgets them when all nodes restart.

use std::net::SocketAddr;

use ipnet::Ipv4Net;
use meshwork_wire::record::PeerRecord;
use serde::{Deserialize, Serialize};

/// A peer's names, endpoints and address range.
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
    /// Its IPv4 pod range. Only peers of the same range count towards IPAM majorities.
    pub range4: Ipv4Net,
}

impl KnownPeer {
    /// Extracts the stored fields from a peer's gossip record.
    #[must_use]
    pub fn new(record: &PeerRecord, cluster_uid: String) -> Self {
        let PeerRecord { nickname, node_uid, cluster, endpoints, ranges, .. } = record.clone();
        Self { nickname, node_uid, cluster, cluster_uid, endpoints, range4: ranges.v4 }
    }
}
