//! Computes the successive writes that empty a removed peer's record.

use meshwork_wire::{Order, PeerId, Version};

use crate::RingId;
use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Block, MAX_RECORD_BLOCKS, MAX_TRANSFERS, OwnershipRecord, Transfer};
use crate::ownership::writer::RecordWriter;
use crate::removal::disputes::credible_record;
use crate::removal::write::Evidence;
use crate::ring::blocks::{sign_entry, still_owned, superseding_entry};
use crate::transfer::Transfers;
use crate::view::View;

/// Epochs added to a reclaimed block. One is not enough: the peer may have taken back a refused transfer at the next
/// epoch without committing that.
const RECLAIM_EPOCHS: u32 = 2;

/// The latest record under this node's ballot, without the blocks that other nodes now own.
pub(super) fn first_write(
    view: &View<'_>,
    peer: PeerId,
    prepare: &PreparePhase,
    evidence: Evidence,
) -> OwnershipRecord {
    let (ballot, has_quorum) = (prepare.ballot(), evidence == Evidence::Quorum);
    let latest = prepare.latest().cloned().unwrap_or_else(|| OwnershipRecord::empty(ballot));
    let distrust = view.ring.remote().distrust();
    let latest = if distrust.excludes(peer) { credible_record(view, peer, prepare, evidence, latest) } else { latest };
    // A strict quorum knows every transfer. Otherwise, only the recipient may know.
    let uncommitted =
        view.ring.remote().uncommitted(prepare.unpublished().filter(|_| !(has_quorum && view.is_strict())));
    // Gossip may be stale, so it is used only if the record may be incomplete.
    let has_ring = latest.ring != RingId::default();
    let published = if has_quorum && has_ring { Vec::new() } else { published_blocks(view, peer, has_quorum) };
    let missed = if evidence == Evidence::Unanimous { missed_blocks(view, peer, prepare) } else { Vec::new() };
    let mut owned: Vec<Block> = Vec::new();
    // A block above the ceiling stays with the peer until that is revoked.
    let published =
        published.into_iter().chain(missed).filter(|block| distrust.admits_block(block.epoch, block.version));
    for block in latest.owned.iter().copied().chain(published) {
        let given = latest.given.iter().map(|transfer| transfer.prefix).filter(|_| !latest.owned.contains(&block));
        let rest = still_owned(view, peer, block, &uncommitted, owned.iter().map(|block| block.prefix).chain(given));
        // Blocks that do not fit stay in the ring, where the scan for leftovers finds them.
        let room = MAX_RECORD_BLOCKS.saturating_sub(latest.given.len() + owned.len());
        owned.extend(rest.into_iter().take(room).map(|prefix| Block { prefix, ..block }));
    }
    // Recipients may no longer have the peer's key.
    let sign = |open: &Transfer| Transfer { part: sign_entry(view, open.prefix, open.part.clone()), ..*open };
    let given = latest.given.iter().map(sign).collect();
    let ring = if owned.is_empty() || has_ring { latest.ring } else { view.ring.id().unwrap_or_default() };
    OwnershipRecord { ballot, write: 1, ring, owned, given, ..latest }
}

/// The blocks that only a record of the peer lists which an earlier removal outranks. A peer that runs on after its removal
/// stores such records. An unreachable remover may hold the blocks instead, so taking them needs the promises of all nodes.
pub(super) fn missed_blocks(view: &View<'_>, peer: PeerId, prepare: &PreparePhase) -> Vec<Block> {
    let removers = prepare.latest().filter(|latest| latest.ballot.writer != peer && !view.is_strict());
    let Some((removers, own)) = removers.zip(prepare.latest_by_owner()) else { return Vec::new() };
    let uncommitted = view.ring.remote().uncommitted(prepare.unpublished());
    let unaccounted = |block: Block| {
        let listed = recorded_blocks(removers).map(|block| block.prefix);
        still_owned(view, peer, block, &uncommitted, listed).into_iter().map(move |prefix| Block { prefix, ..block })
    };
    recorded_blocks(own).flat_map(unaccounted).collect()
}

/// A record's blocks, including those of open transfers. These get the version before the transfer, so that a recipient
/// that has accepted one supersedes it.
pub(super) fn recorded_blocks(record: &OwnershipRecord) -> impl Iterator<Item = Block> {
    let offered = record.given.iter().map(|Transfer { prefix, part, .. }| {
        let version = Version { counter: part.version.counter.saturating_sub(1), ..part.version };
        Block { prefix: *prefix, epoch: part.epoch, version }
    });
    record.owned.iter().copied().chain(offered)
}

/// The blocks that a peer published itself. Those that it never published return to their donors.
fn published_blocks(view: &View<'_>, peer: PeerId, has_quorum: bool) -> Vec<Block> {
    let owned = view.ring.merged().iter().filter(|(_, order)| order.peer == peer);
    let published = owned.filter(|(prefix, order)| view.ring.remote().is_published_by_owner(*prefix, *order));
    let blocks: Vec<Block> =
        published.map(|(prefix, Order { epoch, version, .. })| Block { prefix, epoch, version }).collect();
    // A peer that created the ring but never committed it has transferred nothing. If other owners exist nevertheless,
    // the witness's disk is stale.
    let owns_all =
        has_quorum && view.published_same_range(peer) && view.ring.owners().iter().all(|owner| *owner == peer);
    let latest = blocks.iter().max_by_key(|block| (block.epoch, block.version)).filter(|_| owns_all);
    latest.map(|block| vec![Block { prefix: view.config.range4, ..*block }]).unwrap_or(blocks)
}

/// The write after `record`, or `None` if nothing changes. It drops accepted transfers and closed receipts, and
/// transfers refused and remaining blocks to `recipient`.
pub(crate) fn next_write(
    view: &View<'_>,
    transfers: &Transfers,
    writer: &RecordWriter,
    peer: PeerId,
    record: &OwnershipRecord,
    recipient: PeerId,
) -> Option<OwnershipRecord> {
    let round =
        if recipient == view.me { view.snapshot.round() } else { view.peers.known_round(view.snapshot, recipient) };
    let reclaim = |prefix, epoch| {
        let part = superseding_entry(view, prefix, epoch, (record.ring, recipient), RECLAIM_EPOCHS);
        Transfer { prefix, part, round }
    };
    let open = record.given.iter().filter_map(|transfer| match transfers.outcome(view, peer, transfer) {
        Some(true) => None,
        Some(false) => Some(reclaim(transfer.prefix, transfer.part.epoch)),
        None => Some(transfer.clone()),
    });
    let mut next = OwnershipRecord { given: open.collect(), taken: writer.open_in(record).collect(), ..record.clone() };
    let batch = MAX_TRANSFERS.saturating_sub(next.given.len()).min(next.owned.len());
    next.given.extend(next.owned.drain(..batch).map(|block| reclaim(block.prefix, block.epoch)));
    (next != *record).then_some(OwnershipRecord { write: record.write + 1, ..next })
}
