//! Passes free blocks on from a node that nears its limit of blocks.
//!
//! A claimed address stays with the node after its pod ends. Scattered claims would therefore fill the ownership record, and
//! the node could accept no block for any other pod.

use std::collections::BTreeMap;

use meshwork_wire::PeerId;

use crate::ring::prefix::{buddy, size};
use crate::transfer::donor::Donor;
use crate::transfer::request::LOW_WATER;
use crate::transfer::split::{FreeBlock, whole_free_blocks};
use crate::view::View;

/// A node with more blocks sheds some. Splitting for claims alone stays below this.
const MAX_KEPT_BLOCKS: usize = 176;

/// A share of free space, or a block that will not merge, goes only to a peer with fewer blocks, so that it is not shed again.
pub(super) const MAX_RECIPIENT_BLOCKS: usize = 160;

pub(super) fn has_excess_blocks(view: &View<'_>) -> bool {
    view.snapshot.record().is_some_and(|record| record.block_count() > MAX_KEPT_BLOCKS)
}

/// The next block to pass on, and its recipient. The owner of its buddy is preferred, because the two then merge.
pub(super) fn next_excess_block(view: &View<'_>, donor: &Donor) -> Option<(PeerId, FreeBlock)> {
    if !has_excess_blocks(view) {
        return None;
    }
    let (ring, mut blocks) = (view.ring.merged(), whole_free_blocks(view));
    let mut counts: BTreeMap<PeerId, usize> = donor.recipients(view).into_keys().map(|peer| (peer, 0)).collect();
    for (_, order) in ring.iter() {
        counts.entry(order.peer).and_modify(|count| *count += 1);
    }
    // A node that fell below the low-water mark would request the space back.
    blocks.retain(|block| view.space.has_unreserved4(size(block.prefix) + LOW_WATER));
    blocks.sort_by_key(|block| size(block.prefix));
    let suits = |peer: PeerId, block: &FreeBlock| {
        view.peers.accepts_small_blocks(peer) || !view.needs_upgraded_owner(block.prefix)
    };
    let merging = |block: &FreeBlock| {
        let (other, _) = buddy(block.prefix)?;
        let [(_, order)] = ring.within(other)[..] else { return None };
        // Two nodes that both shed would exchange their buddies for ever.
        let stays = *counts.get(&order.peer)? < MAX_RECIPIENT_BLOCKS || order.peer < view.me;
        let merges = order.epoch == view.snapshot.parts.get(&block.prefix)?.part.epoch;
        (stays && merges && suits(order.peer, block)).then_some((order.peer, *block))
    };
    let to_emptiest = |block: &FreeBlock| {
        let peers = counts.iter().filter(|(peer, count)| {
            **count < MAX_RECIPIENT_BLOCKS && !view.peers.is_ephemeral(**peer) && suits(**peer, block)
        });
        peers.min_by_key(|(_, count)| **count).map(|(peer, _)| (*peer, *block))
    };
    blocks.iter().find_map(merging).or_else(|| blocks.iter().find_map(to_emptiest))
}
