//! Tracks which nodes are ephemeral, and when gossip may forget those that were removed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_api::model::{EphemeralPeer, PeerState, Peers, PeersReport};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};

use super::allocator::View;
use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// A review visits all ephemeral nodes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The seconds of silence after which a node is to be removed, or `None` if it is permanent. Older releases publish no
/// entry, and relay those of others unread.
pub(crate) struct Lifetimes;

impl Store for Lifetimes {
    const ID: StoreId = StoreId(40);
    const NAME: &'static str = "lifetimes";
    type Key = ();
    type Value = Option<u32>;
}

impl OwnedStore for Lifetimes {
    type Writer = EphemeralNodes;
}

/// The ephemeral nodes, including this one if it is. The allocator stores them, because gossip does not know a dead
/// worker after the remaining nodes have restarted.
pub(crate) struct EphemeralNodes {
    timeouts: BTreeMap<PeerId, u32>,
    /// Whether the allocator has yet to receive `timeouts`.
    pending: bool,
    next_review: Instant,
}

impl EphemeralNodes {
    pub(crate) fn new(
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        own: Option<u32>,
        stored: BTreeMap<PeerId, u32>,
    ) -> Self {
        if let Err(error) = mesh.put::<Lifetimes>(now, &(), &own) {
            tracing::warn!(%error, "failed to announce whether this node is ephemeral; peers treat it as permanent");
        }
        let mut nodes = Self { timeouts: stored, pending: true, next_review: now };
        nodes.set(mesh.me(), own);
        nodes
    }

    /// A peer's record or lifetime changed. A peer that gossip does not know keeps its stored timeout.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        if mesh.gossip().latest(peer).is_some() {
            self.set(peer, mesh.gossip().get::<Lifetimes>(peer, &()).flatten());
        }
    }

    fn set(&mut self, node: PeerId, timeout: Option<u32>) {
        let before = match timeout {
            Some(timeout) => self.timeouts.insert(node, timeout),
            None => self.timeouts.remove(&node),
        };
        self.pending |= before != timeout;
    }

    /// Passes a change to the allocator. `send` returns false if its queue is full.
    pub(crate) fn flush(&mut self, send: impl FnOnce(BTreeMap<PeerId, u32>) -> bool) {
        self.pending = self.pending && !send(self.timeouts.clone());
    }

    /// Drops the nodes that nothing refers to any more, and returns the removed ones that gossip should forget.
    pub(crate) fn review(&mut self, now: Instant, mesh: &Mesh, view: &View) -> Vec<PeerId> {
        if self.timeouts.is_empty() || now < self.next_review {
            return Vec::new();
        }
        self.next_review = now + REVIEW_INTERVAL;
        let owns_blocks = |node: &PeerId| view.ownership.contains_key(node) || view.abroad.contains_key(node);
        let before = self.timeouts.len();
        self.timeouts.retain(|node, _| {
            let is_known = mesh.gossip().latest(*node).is_some() || mesh.remembered().contains_key(node);
            is_known || owns_blocks(node) || mesh.removals().was_ever_removed(*node)
        });
        self.pending |= self.timeouts.len() < before;

        // The removals of a mesh that is not connected to this one do not count here, but the meshes in between act on them.
        let is_removed = |node| {
            mesh.removals().contains(node)
                || mesh.is_unrelated(node) && mesh.is_dead_or_unknown(node) && mesh.removals().is_published(node)
        };
        let is_gone = |node: &PeerId| is_removed(*node) && !owns_blocks(node);
        let gone: Vec<PeerId> = self
            .timeouts
            .keys()
            .copied()
            .filter(|node| is_gone(node) && mesh.gossip().member(*node).is_some())
            .collect();
        // An older release would keep the entries, and its neighbours' digests would never match again.
        let all_forget = || {
            let mut may_return = mesh.gossip().members().filter(|member| !mesh.removals().contains(member.id));
            may_return.all(|member| mesh.gossip().get::<Lifetimes>(member.id, &()).is_some())
        };
        if !gone.is_empty() && all_forget() { gone } else { Vec::new() }
    }

    /// Marks the ephemeral peers, and omits those that were removed.
    pub(crate) fn report(&self, mut peers: Peers) -> PeersReport {
        peers.peers.retain(|peer| peer.state != PeerState::Removed || !self.timeouts.contains_key(&peer.id));
        let listed =
            peers.peers.iter().filter_map(|peer| Some(EphemeralPeer::new(peer.id, *self.timeouts.get(&peer.id)?)));
        let ephemeral = listed.collect();
        PeersReport::new(peers, ephemeral)
    }
}
