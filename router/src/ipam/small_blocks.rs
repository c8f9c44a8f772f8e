//! Negotiates ring entries below the ordinary minimum size, which let a claim move a single address.

use std::collections::BTreeSet;
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};

use super::allocator::View;
use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// Older releases divide a range into at most 2 to this power blocks.
pub(crate) const MAX_BLOCKS_LOG2: u8 = 14;

/// Published by nodes that accept ring entries of any size, and floating addresses. Older releases relay it unread.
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

/// A member with this node's range that runs an older release.
pub(crate) fn older_member(mesh: &Mesh) -> Option<PeerId> {
    let sharing = mesh.records().iter().filter(|(_, record)| record.ranges.v4 == mesh.config().range4);
    let is_older =
        |peer: &PeerId| mesh.is_active(*peer) && mesh.gossip().get::<SmallBlockSupport>(*peer, &()).is_none();
    sharing.map(|(peer, _)| *peer).find(is_older)
}

/// Reports an older member that joined after a claim or a pool had split a block, and so ignores that block.
pub(crate) fn fault(mesh: &Mesh, view: &View) -> Option<Fault> {
    let max_len = mesh.config().range4.prefix_len() + MAX_BLOCKS_LOG2;
    let small = view.ownership.get(&mesh.me())?.iter().find(|block| block.prefix_len() > max_len)?;
    let peer = mesh.label(older_member(mesh)?);
    let cause =
        format!("{peer} runs an older release and cannot route {small}, which a fixed address or a pool split off");
    Some(Fault::new(code::PEER_INCOMPATIBLE, cause).with_remedy("upgrade it"))
}
