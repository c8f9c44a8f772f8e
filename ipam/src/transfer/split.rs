//! Chooses the block to donate by buddy allocation: normally at most half of the largest free CIDR block.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

use crate::alloc::free_list::{Scope, Usage};
use crate::message::BlockRequest;
use crate::ownership::record::MAX_RECORD_BLOCKS;
use crate::ring::prefix::{overlap, prefix_at, size, span, to_prefixes};
use crate::transfer::request::LOW_WATER;
use crate::view::View;

/// The most pieces that a split can leave.
const MAX_PIECES: usize = 32;

/// With more blocks than this, a donor stops splitting below the minimum size, because each split adds a block per prefix bit.
const MAX_BLOCKS_FOR_SMALL_SPLIT: usize = 128;

/// An aligned prefix without leases.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreeBlock {
    /// The held block that contains it.
    pub(super) parent: Ipv4Net,
    pub(super) prefix: Ipv4Net,
}

pub(super) fn block_for_request(view: &View<'_>, from: PeerId, request: &BlockRequest) -> Option<FreeBlock> {
    let wanted_len = 32 - request.want_log2.min(32);
    // A donor that fell below the low-water mark would request the space back, and a small range would circulate.
    let is_spare = |block: &FreeBlock| view.space.has_unreserved4(size(block.prefix) + LOW_WATER);
    match request.within {
        Some(within) if within.prefix_len() == 32 && view.allows_small_blocks() => claimed_block(view, within.addr()),
        // An older member already ignores a block that has been split.
        Some(within) if within.prefix_len() == 32 && view.peers.accepts_small_blocks(from) => {
            let is_split = |block: &FreeBlock| block.parent.prefix_len() > view.config.max_prefix_len();
            claimed_block(view, within.addr()).filter(is_split).or_else(|| block_within(view, within, wanted_len))
        }
        Some(within) if is_fragmented(view) && block_around(view, within).is_some() => block_around(view, within),
        // Ordinary blocks come first, so that an older release can still join.
        Some(within) if view.allows_small_blocks() => block_within(view, within, wanted_len)
            .filter(|block| overlap(block.prefix, within) && is_usable(view, block))
            .or_else(|| small_block_within(view, within)),
        Some(within) => block_within(view, within, wanted_len),
        None if request.urgent => common_block(view, wanted_len).or_else(|| last_block(view)),
        None => common_block(view, wanted_len).filter(is_spare),
    }
}

/// The blocks that a drain can transfer, largest first and including pools. Fragments below the minimum size stay until
/// the leases beside them end.
pub(super) fn drainable_blocks(view: &View<'_>) -> Vec<FreeBlock> {
    let mut blocks = free_blocks_of_any_size(view, Scope::ALL, Usage::Reclaimed);
    blocks.retain(|block| block.prefix.prefix_len() <= view.config.max_prefix_len() || block.parent == block.prefix);
    blocks.sort_by_key(|block| block.prefix.prefix_len());
    blocks
}

/// The blocks that can move without a split, including pools.
pub(super) fn whole_free_blocks(view: &View<'_>) -> Vec<FreeBlock> {
    let mut blocks = free_blocks_of_any_size(view, Scope::ALL, Usage::Reclaimed);
    blocks.retain(|block| block.parent == block.prefix);
    blocks
}

/// The highest free block outside pools that has 2 to the power `log2` addresses, or the largest one if all are smaller.
/// Reclaimed addresses are included, because a remover may hold little else.
pub(super) fn surplus_block(view: &View<'_>, log2: u8) -> Option<FreeBlock> {
    let blocks = free_blocks(view, Scope::Common, Usage::Reclaimed);
    let length = (32 - log2).min(view.config.max_prefix_len()).max(largest(&blocks)?.prefix.prefix_len());
    let best = blocks.iter().filter(|block| block.prefix.prefix_len() <= length).max_by_key(|block| block.prefix)?;
    let prefix = prefix_at(span(best.prefix).1, length).trunc();
    (may_split(view) || prefix == best.parent).then_some(FreeBlock { prefix, ..*best })
}

/// A block outside pools. Fresh addresses are used first, and reclaimed ones last.
fn common_block(view: &View<'_>, wanted_len: u8) -> Option<FreeBlock> {
    let pick = |usage| split(view, &free_blocks(view, Scope::Common, usage), wanted_len);
    Usage::ALL.into_iter().find_map(pick)
}

/// A block that is too small to split, for an urgent request.
fn last_block(view: &View<'_>) -> Option<FreeBlock> {
    free_blocks(view, Scope::Common, Usage::Reclaimed).into_iter().find(|block| is_usable(view, block))
}

/// A lone network or broadcast address cannot be leased and would circulate forever.
fn is_usable(view: &View<'_>, block: &FreeBlock) -> bool {
    size(block.prefix) > 1 || !view.config.is_reserved(block.prefix.network())
}

/// A block for a pool or claim, even the last one. A prefix below the minimum size stands for the block around it.
fn block_within(view: &View<'_>, within: Ipv4Net, wanted_len: u8) -> Option<FreeBlock> {
    let (first, last) = span(prefix_at(within.network().into(), within.prefix_len().min(view.config.max_prefix_len())));
    let pick = |usage| {
        let blocks = free_blocks(view, Scope::Between(first, last), usage);
        split(view, &blocks, wanted_len).or_else(|| largest(&blocks))
    };
    Usage::ALL.into_iter().find_map(pick)
}

/// The upper half of a pool's largest free block, whatever its size. A /31 moves whole, because one half may be reserved.
fn small_block_within(view: &View<'_>, pool: Ipv4Net) -> Option<FreeBlock> {
    let (first, last) = span(pool);
    let pick = |usage| {
        let mut blocks = free_blocks_of_any_size(view, Scope::Between(first, last), usage);
        blocks.retain(|block| is_usable(view, block));
        largest(&blocks)
    };
    let block = Usage::ALL.into_iter().find_map(pick)?;
    if size(block.prefix) <= 2 || is_fragmented(view) {
        return Some(block);
    }
    Some(FreeBlock { prefix: prefix_at(span(block.prefix).1, block.prefix.prefix_len() + 1).trunc(), ..block })
}

/// The largest free block that contains a whole pool. Cutting each of many pools out of it would fill the ownership record.
fn block_around(view: &View<'_>, pool: Ipv4Net) -> Option<FreeBlock> {
    free_blocks(view, Scope::ALL, Usage::Freed).into_iter().find(|block| block.prefix.contains(&pool))
}

fn is_fragmented(view: &View<'_>) -> bool {
    view.snapshot.record().is_some_and(|record| record.block_count() > MAX_BLOCKS_FOR_SMALL_SPLIT)
}

/// A claimed address alone, so that its neighbours keep their place in the reuse order. A fragmented donor gives the
/// largest free block around it instead.
fn claimed_block(view: &View<'_>, address: Ipv4Addr) -> Option<FreeBlock> {
    let blocks = free_blocks_of_any_size(view, Scope::ALL, Usage::Reclaimed);
    let around = blocks.into_iter().find(|block| block.prefix.contains(&address))?;
    Some(if is_fragmented(view) { around } else { FreeBlock { prefix: address.into(), ..around } })
}

fn largest(blocks: &[FreeBlock]) -> Option<FreeBlock> {
    blocks.iter().min_by_key(|block| block.prefix.prefix_len()).copied()
}

/// At most half of the largest block and at least the minimum size, or the smallest block if none may be split.
fn split(view: &View<'_>, blocks: &[FreeBlock], wanted_len: u8) -> Option<FreeBlock> {
    if !may_split(view) {
        return blocks.iter().max_by_key(|block| block.prefix.prefix_len()).copied();
    }
    let max_len = view.config.max_prefix_len();
    let length = (largest(blocks)?.prefix.prefix_len() + 1).max(wanted_len.min(max_len));
    if length > max_len {
        return None;
    }
    // Best fit from the top keeps large blocks and low addresses intact.
    let fitting = blocks.iter().filter(|block| block.prefix.prefix_len() <= length);
    let best = fitting.max_by_key(|block| (block.prefix.prefix_len(), block.prefix.network()))?;
    Some(FreeBlock { prefix: prefix_at(span(best.prefix).1, length).trunc(), ..*best })
}

/// Whether the ownership record has room for the pieces of a split.
fn may_split(view: &View<'_>) -> bool {
    view.snapshot.record().is_none_or(|record| record.block_count() + MAX_PIECES <= MAX_RECORD_BLOCKS)
}

/// The transferable blocks whose addresses have at most the given usage. A block that is below the minimum
/// size moves only as a whole.
fn free_blocks(view: &View<'_>, scope: Scope, usage: Usage) -> Vec<FreeBlock> {
    let (mut blocks, allows_small) = (free_blocks_of_any_size(view, scope, usage), view.allows_small_blocks());
    blocks.retain(|block| {
        block.prefix.prefix_len() <= view.config.max_prefix_len() || (allows_small && block.parent == block.prefix)
    });
    blocks
}

fn free_blocks_of_any_size(view: &View<'_>, scope: Scope, usage: Usage) -> Vec<FreeBlock> {
    let mut free = view.space.free4().matching(scope, usage);
    // The recipient withholds the same addresses.
    if view.draining && scope == Scope::ALL {
        view.space.unused_withheld(view.ring).map(u32::from).for_each(|number| free.insert(number, number));
    }
    // The network and broadcast addresses are never leased, so they move with their blocks.
    for reserved in <[u32; 2]>::from(span(view.config.range4)) {
        if view.ring.owns(reserved) && view.space.free4().is_in(scope, reserved) {
            free.insert(reserved, reserved);
        }
    }
    // A transfer supersedes only its parent's entry, so that entry must be in force throughout the parent.
    let parents = view.snapshot.owned_blocks().filter(|(prefix, held)| view.ring.held().holds(*prefix, held.order()));
    let blocks = parents.flat_map(|(parent, _)| {
        let (from, to) = span(parent);
        let clip = move |(first, last): (u32, u32)| to_prefixes(first.max(from), last.min(to));
        free.overlapping(from, to).flat_map(clip).map(move |prefix| FreeBlock { parent, prefix })
    });
    blocks.filter(|block| may_split(view) || block.parent == block.prefix).collect()
}
