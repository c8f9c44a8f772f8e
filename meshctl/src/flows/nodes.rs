//! Chooses the nodes to read.

use meshwork_api::client::Client;
use meshwork_api::model::{Peer, PeerState, Peers};

use crate::connection::site::own_mesh;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: String,
    /// What the daemon resolves; `None` for the local node.
    pub(super) address: Option<String>,
}

pub(super) struct Selection {
    pub(super) nodes: Vec<Node>,
    /// The local node's cluster.
    pub(super) cluster: String,
}

/// The named nodes, or all of them with the local cluster first, or else the local node.
pub(super) fn select(client: &Client, names: &[String], all: bool) -> anyhow::Result<Selection> {
    let mut peers = own_mesh(client, client.get::<Peers>("/v1/peers")?.peers);
    peers.retain(|peer| peer.state != PeerState::Removed || peer.is_self);
    let cluster = peers.iter().find(|peer| peer.is_self).map(|peer| peer.cluster.clone()).unwrap_or_default();
    peers.sort_by_key(|peer| peer.cluster != cluster);
    let mut nodes: Vec<_> = peers.iter().filter(|peer| all || peer.is_self && names.is_empty()).map(node).collect();
    for name in names {
        let matching: Vec<_> = peers.iter().filter(|peer| peer.nickname == *name).collect();
        let named = match matching[..] {
            [peer] => node(peer),
            // The daemon resolves ID prefixes, and explains unknown or ambiguous names.
            _ => Node { name: name.clone(), address: Some(name.clone()) },
        };
        if !nodes.contains(&named) {
            nodes.push(named);
        }
    }
    Ok(Selection { nodes, cluster })
}

fn node(peer: &Peer) -> Node {
    let name = if peer.nickname.is_empty() { peer.id.short() } else { peer.nickname.clone() };
    Node { name, address: (!peer.is_self).then(|| peer.id.to_string()) }
}
