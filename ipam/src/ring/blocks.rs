//! Operations on blocks: versioning, signing, splitting, merging and yielding.

use ipnet::Ipv4Net;
use meshwork_wire::record::{RingBlock, TransferProof};
use meshwork_wire::{Order, PeerId, Version};
use tracing::warn;

use crate::RingId;
use crate::effect::Decision;
use crate::ownership::record::Block;
use crate::ring::map::Ring;
use crate::ring::prefix::{buddy, overlap, remainder, without};
use crate::snapshot::{BlockState, Change, HeldBlock};
use crate::view::View;

/// A version that supersedes `previous`.
pub(crate) fn next_version(view: &View<'_>, previous: Version) -> Version {
    let incarnation = view.config.incarnation;
    if previous.incarnation < incarnation {
        Version { incarnation, counter: 1 }
    } else {
        Version { counter: previous.counter.saturating_add(1), ..previous }
    }
}

/// Signs an entry with this node as the donor.
pub(crate) fn sign_entry(view: &View<'_>, prefix: Ipv4Net, mut part: RingBlock) -> RingBlock {
    let signature = view.config.identity.sign(&part.signed_bytes(prefix, view.me)).0.to_vec();
    part.gift = Some(TransferProof { giver: view.me, signature });
    part
}

/// An entry that reassigns a block without its owner's consent, `epochs` above `known` and above the merged ring.
/// It does not follow an entry that is above the ceiling.
pub(crate) fn superseding_entry(
    view: &View<'_>,
    prefix: Ipv4Net,
    known: u32,
    (ring, owner): (RingId, PeerId),
    epochs: u32,
) -> RingBlock {
    // Nodes that have not learned of a revocation still count the discarded claims.
    let entries = [view.ring.merged(), view.ring.discarded()].into_iter().flat_map(|ring| ring.within(prefix));
    let is_admitted = |epoch: &u32| view.ring.remote().distrust().admits_block(*epoch, Version::default());
    let highest = entries.map(|(_, order)| order.epoch).filter(is_admitted).fold(known, u32::max);
    let version = Version { incarnation: view.config.incarnation, counter: 1 };
    sign_entry(view, prefix, RingBlock { ring, epoch: highest.saturating_add(epochs), version, owner, gift: None })
}

/// Raises the version of a pristine ring, which shows peers that it is in use.
pub(crate) fn mark_used(view: &View<'_>, out: &mut Decision) {
    if !view.snapshot.is_pristine() {
        return;
    }
    for (prefix, held) in &view.snapshot.parts {
        let part = RingBlock { version: next_version(view, held.part.version), ..held.part.clone() };
        out.put_block(*prefix, part, held.holding.clone());
    }
}

/// Drops the held blocks inside `prefix` that `order` supersedes.
pub(crate) fn drop_covered(view: &View<'_>, prefix: Ipv4Net, order: Order, out: &mut Decision) {
    let inside = view.snapshot.parts.iter().filter(|(other, _)| **other != prefix && prefix.contains(*other));
    out.changes.extend(inside.filter(|(_, held)| held.order() < order).map(|(other, _)| Change::DropPart(*other)));
}

/// Keeps pieces of a split block unless they are superseded. The donor's signature covers only the whole block, so
/// the pieces are unsigned.
pub(crate) fn keep_pieces(view: &View<'_>, pieces: &[Ipv4Net], held: &HeldBlock, out: &mut Decision) {
    for piece in pieces {
        if view.snapshot.parts.get(piece).is_none_or(|known| known.order() <= held.order()) {
            out.put_block(*piece, RingBlock { gift: None, ..held.part.clone() }, BlockState::Owned);
        }
    }
}

/// Gives up addresses that a higher entry assigns to another node, as happens after a removal or a disk rollback.
pub(crate) fn yield_superseded(view: &View<'_>, out: &mut Decision) {
    for (prefix, held) in view.snapshot.owned_blocks() {
        let mut lost = view.ring.remote().ring().within(prefix);
        lost.retain(|(_, order)| *order > held.order() && order.peer != view.me);
        // Without a write of the record, the pieces of an uncommitted block would be published.
        if lost.is_empty() || (!view.may_write && view.snapshot.is_uncommitted(prefix)) {
            continue;
        }
        warn!(%prefix, pieces = lost.len(), "giving up addresses that a peer now owns");
        let mut rest = vec![prefix];
        out.changes.push(Change::DropPart(prefix));
        for (piece, order @ Order { epoch, version, peer: owner }) in lost {
            let subtract = |whole| if overlap(whole, piece) { without(whole, piece) } else { vec![whole] };
            rest = rest.into_iter().flat_map(subtract).collect();
            // The marker is never published. It names the writer, so that revoking that peer undoes it.
            let donor = view.ring.remote().sole_donor(piece, order);
            let gift = donor.map(|giver| TransferProof { giver, signature: Vec::new() });
            let part = RingBlock { ring: held.part.ring, epoch, version, owner, gift };
            out.put_block(piece, part, BlockState::Overtaken);
        }
        keep_pieces(view, &rest, held, out);
    }
}

/// Merges owned buddy blocks of the same epoch under a new version.
pub(crate) fn merge_buddies(view: &View<'_>, out: &mut Decision) {
    let mergeable = |prefix: Ipv4Net| {
        let held = view.snapshot.parts.get(&prefix);
        held.filter(|held| held.holding == BlockState::Owned && !view.snapshot.is_uncommitted(prefix))
    };
    for (prefix, _) in view.snapshot.owned_blocks() {
        let Some((other, parent)) = buddy(prefix).filter(|(other, _)| prefix < *other) else { continue };
        let (Some(low), Some(high)) = (mergeable(prefix), mergeable(other)) else { continue };
        if low.part.epoch == high.part.epoch {
            let version = next_version(view, low.part.version.max(high.part.version));
            out.changes.extend([Change::DropPart(prefix), Change::DropPart(other)]);
            out.put_block(parent, RingBlock { version, gift: None, ..low.part.clone() }, BlockState::Owned);
        }
    }
}

/// The prefixes of `peer`'s block that are outside `excluded` and that no other node owns at a higher version, either
/// in the ring or in `uncommitted`.
pub(crate) fn still_owned(
    view: &View<'_>,
    peer: PeerId,
    block: Block,
    uncommitted: &Ring,
    excluded: impl IntoIterator<Item = Ipv4Net>,
) -> Vec<Ipv4Net> {
    let supersedes = |order: &Order| order.peer != peer && (order.epoch, order.version) > (block.epoch, block.version);
    let entries = [view.ring.merged(), uncommitted].into_iter().flat_map(|ring| ring.within(block.prefix));
    let lost = entries.filter(|(_, order)| supersedes(order)).map(|(prefix, _)| prefix);
    remainder(block.prefix, lost.chain(excluded))
}
