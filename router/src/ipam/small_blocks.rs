//! Negotiates ring entries below the ordinary minimum size, which let a claim move a single address.

use std::collections::BTreeSet;
use std::time::Instant;

use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};

use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// Published by nodes that accept ring entries of any size. Older releases relay it unread.
pub(crate) struct SmallBlockSupport;

impl Store for SmallBlockSupport {
    const ID: StoreId = StoreId(32);
    const NAME: &'static str = "small blocks";
    type Key = ();
    type Value = ();
}

impl OwnedStore for SmallBlockSupport {
    type Writer = SmallBlocks;
}

/// The peers that accept small blocks.
#[derive(Default)]
pub(crate) struct SmallBlocks {
    peers: BTreeSet<PeerId>,
    /// Whether the allocator has yet to receive `peers`.
    pending: bool,
}

impl SmallBlocks {
    pub(crate) fn new(now: Instant, mesh: &mut StoreWriter<'_, Self>) -> Self {
        if let Err(error) = mesh.put::<SmallBlockSupport>(now, &(), &()) {
            tracing::warn!(%error, "failed to announce support for single addresses; claims will move whole blocks");
        }
        Self::default()
    }

    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        let accepts = mesh.gossip().get::<SmallBlockSupport>(peer, &()).is_some();
        self.pending |= if accepts { self.peers.insert(peer) } else { self.peers.remove(&peer) };
    }

    /// Passes a change to the allocator. `send` returns false if its queue is full.
    pub(crate) fn flush(&mut self, send: impl FnOnce(BTreeSet<PeerId>) -> bool) {
        self.pending = self.pending && !send(self.peers.clone());
    }
}
