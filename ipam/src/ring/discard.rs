//! Undoes the claims of peers that are no longer believed.
//!
//! Such a claim counts only where no other node has one, so that the peer's own blocks can still be reclaimed by its removal.

use ipnet::Ipv4Net;
use meshwork_wire::record::RingBlock;
use meshwork_wire::{Order, PeerId, Version};
use tracing::warn;

use crate::effect::Decision;
use crate::ring::blocks::superseding_entry;
use crate::ring::prefix::remainder;
use crate::snapshot::{BlockState, Change, HeldBlock};
use crate::view::View;

/// Replaces one marker that was left by yielding to a revoked peer. This node takes back the addresses that no other
/// node claims, if it may.
pub(crate) fn discard_marker(view: &View<'_>, out: &mut Decision) {
    // Without the other nodes' entries, all addresses would seem unclaimed.
    if !view.ring.remote().distrust().has_revocations() || !view.confirmed || !view.peers.is_synced() {
        return;
    }
    for (prefix, held) in &view.snapshot.parts {
        if let Some(claimant) = discarded_claimant(view, *prefix, held) {
            replace_marker(view, *prefix, held, claimant, out);
        }
        if out.has_changes() {
            return;
        }
    }
}

/// The peer to which this node yielded, if that must be undone.
fn discarded_claimant(view: &View<'_>, prefix: Ipv4Net, held: &HeldBlock) -> Option<PeerId> {
    let (remote, part) = (view.ring.remote(), &held.part);
    // The default version marks a declined transfer.
    if held.holding != BlockState::Overtaken || part.version == Version::default() {
        return None;
    }
    let mut parties = part.gift.iter().map(|proof| proof.giver).chain([part.owner]);
    // The writer of an entry that was withdrawn at once is unknown.
    let is_orphan =
        || !remote.distrust().admits_block(part.epoch, part.version) && !remote.ring().reaches(prefix, held.order());
    parties.find(|peer| remote.distrust().is_revoked(*peer)).or_else(|| is_orphan().then_some(part.owner))
}

fn replace_marker(view: &View<'_>, prefix: Ipv4Net, held: &HeldBlock, claimant: PeerId, out: &mut Decision) {
    let (remote, marker, ring) = (view.ring.remote(), held.order(), held.part.ring);
    let (mut claimed, mut unclaimed) = (Vec::new(), Vec::new());
    for (piece, _) in view.ring.held().within(prefix).into_iter().filter(|(_, order)| *order == marker) {
        let mut others = remote.ring().within(piece);
        others.retain(|(_, order)| order.peer != view.me);
        unclaimed.extend(remainder(piece, others.iter().map(|(prefix, _)| *prefix)));
        claimed.extend(others);
    }
    let lowered = remote.distrust().lower(Order { peer: claimant, ..marker });
    // A remover that this node cannot see may have the addresses. It never takes them at an excessive epoch.
    let may_be_reclaimed = view.peers.is_gone(claimant) && lowered.epoch == marker.epoch;
    let takes_back = !view.is_strict()
        && !view.draining
        && !may_be_reclaimed
        && (1..=view.snapshot.spare_capacity()).contains(&unclaimed.len());
    if !takes_back && claimed.is_empty() && (lowered == marker || unclaimed.is_empty()) {
        return;
    }
    out.changes.push(Change::DropPart(prefix));
    if takes_back {
        warn!(%prefix, peer = %claimant, "taking back addresses that a revoked peer had claimed");
        for piece in unclaimed.drain(..) {
            out.put_block(piece, superseding_entry(view, piece, lowered.epoch, (ring, view.me), 1), BlockState::Owned);
        }
    }
    let markers = claimed.into_iter().chain(unclaimed.into_iter().map(|piece| (piece, lowered)));
    for (piece, Order { epoch, version, peer: owner }) in markers {
        out.put_block(piece, RingBlock { ring, epoch, version, owner, gift: None }, BlockState::Overtaken);
    }
}
