//! An async daemon client with a cached leader check.

use std::time::{Duration, Instant};

use meshwork_api::client::{Client as Daemon, ClientError};
use meshwork_api::model::{Peer, PeerState, Peers};
use tokio::task::spawn_blocking;

/// Interval between leader checks. Listing thousands of peers is expensive.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct DaemonClient {
    daemon: Daemon,
    is_leader: bool,
    last_poll: Option<Instant>,
}

impl DaemonClient {
    pub(crate) const fn new(daemon: Daemon) -> Self {
        Self { daemon, is_leader: false, last_poll: None }
    }

    /// Whether this node is its cluster's leader.
    pub(crate) async fn is_leader(&mut self) -> Result<bool, ClientError> {
        if self.last_poll.is_none_or(|last_poll| last_poll.elapsed() >= POLL_INTERVAL) {
            self.is_leader = has_lowest_id(&self.call(|daemon| daemon.get::<Peers>("/v1/peers")).await?.peers);
            self.last_poll = Some(Instant::now());
        }
        Ok(self.is_leader)
    }

    pub(crate) async fn call<A: Send + 'static>(
        &self,
        request: impl FnOnce(&Daemon) -> Result<A, ClientError> + Send + 'static,
    ) -> Result<A, ClientError> {
        let daemon = self.daemon.clone();
        let answer = spawn_blocking(move || request(&daemon)).await;
        answer.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()))
    }
}

/// Whether this node has the lowest id among its cluster's live Nodes. Plain hosts do not run `mesh-cluster`.
fn has_lowest_id(peers: &[Peer]) -> bool {
    let Some(own) = peers.iter().find(|peer| peer.is_self) else { return false };
    let is_fellow =
        |peer: &&Peer| peer.cluster == own.cluster && peer.state == PeerState::Alive && !peer.node_uid.is_empty();
    peers.iter().filter(is_fellow).all(|fellow| own.id <= fellow.id)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_lowest_live_node_is_the_leader() {
        let peer = |id: u8, cluster: &str, uid: &str, state: PeerState| -> Peer {
            serde_json::from_value(json!({
                "id": format!("{id:02x}").repeat(16), "nickname": "", "cluster": cluster, "self": id == 5, "state": state,
                "endpoints": [], "overlay": [], "age_s": 0.0, "incarnation": 1, "version": "", "node_uid": uid,
            }))
            .unwrap()
        };
        let others = [
            peer(1, "west", "u", PeerState::Alive),
            peer(2, "east", "u", PeerState::Dead),
            peer(3, "east", "", PeerState::Alive),
            peer(6, "east", "u", PeerState::Alive),
        ];
        let mut peers = [&[peer(5, "east", "u", PeerState::Alive)], &others[..]].concat();
        assert!(has_lowest_id(&peers));
        peers.push(peer(4, "east", "u", PeerState::Alive));
        assert!(!has_lowest_id(&peers));
        assert!(!has_lowest_id(&others), "the local id is unknown");
    }
}
