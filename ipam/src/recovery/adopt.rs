//! Reconciles the snapshot with the record that the witnesses returned during recovery.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use meshwork_wire::Version;
use meshwork_wire::record::RingBlock;
use tracing::{info, warn};

use crate::RingId;
use crate::effect::Decision;
use crate::ownership::prepare::PreparePhase;
use crate::ownership::record::{Block, OwnershipRecord, Receipt};
use crate::ownership::witness::generation_after_removal;
use crate::ownership::writer::{RecordWriter, store_record};
use crate::ring::interval::IntervalSet;
use crate::ring::prefix::{overlap, remainder, span, without};
use crate::snapshot::{BlockState, Change, HeldBlock, LocalRecord, Snapshot};
use crate::view::View;

/// Rewrites the local record under the prepared ballot, from the witnesses' copy if that is later. `received` has the
/// addresses that were transferred to this incarnation.
pub(super) fn adopt_record(
    view: &View<'_>,
    writer: &RecordWriter,
    prepare: &PreparePhase,
    received: &IntervalSet,
    out: &mut Decision,
) {
    let (ballot, stored) = (prepare.ballot(), &view.snapshot.parts);
    let local = view.snapshot.deed.clone().unwrap_or_else(|| LocalRecord::initial(view.me));
    let later = later_record(view, prepare, &local);
    let was_removed = later.is_some_and(|latest| latest.ballot.writer != view.me);
    if was_removed {
        out.changes.push(Change::PutDoubts(generation_after_removal(view.snapshot)));
    }
    let keeps_record = |latest: &OwnershipRecord| {
        was_removed && ring_shows_removal(view, latest) && latest.given.is_empty() && local.deed.given.is_empty()
    };
    let Some(latest) = later.filter(|latest| !keeps_record(latest)) else {
        let record = OwnershipRecord { ballot, write: 1, ..writer.draft(&local.deed, stored, &[]) };
        return store_record(view, record, local.anchors, local.in_transit, out);
    };
    warn!(round = latest.ballot.round, "adopting a later ownership record from this node's witnesses");
    let (mut new, receipts) = match was_removed {
        true if shows_what_was_taken(view, latest) && latest.fits_with(&local.deed) => {
            unlisted(view.snapshot, latest, &local.deed, |prefix, held| outlasts_removal(view, prefix, held))
        }
        true => Default::default(),
        false => received_since(view.snapshot, received, latest, &local.deed),
    };
    let mut blocks = blocks_from(view, latest);
    if was_removed && !view.is_strict() && latest.fits_with(&local.deed) {
        for (prefix, held) in unseen_transfers(view, latest) {
            cut_out(&mut blocks, prefix);
            new.insert(prefix, held.clone());
        }
        keep_later_versions(view, &mut blocks);
    }
    let uncommitted = new.keys().copied().collect();
    blocks.extend(new);
    let record = OwnershipRecord { ballot, write: 1, ..writer.draft(latest, &blocks, &receipts) };
    out.changes.extend(stored.keys().filter(|prefix| !blocks.contains_key(*prefix)).copied().map(Change::DropPart));
    let changed = blocks.into_iter().filter(|(prefix, held)| stored.get(prefix) != Some(held));
    out.changes.extend(changed.map(|(prefix, held)| Change::PutPart { prefix, held }));

    let mut lost: IntervalSet = view.ring.blocks_of(view.me).map(span).collect();
    record.owned.iter().map(|block| span(block.prefix)).for_each(|(first, last)| lost.remove(first, last));
    if lost.len() > 0 {
        info!(addresses = lost.len(), "some of this node's addresses now belong to peers");
    }
    store_record(view, record, latest.witnesses.clone(), uncommitted, out);
}

/// Whether gossip shows what a remover has finished taking, so that the node can keep its blocks and yield just that. The
/// remover's record lacks the blocks that the node received without its witnesses.
fn ring_shows_removal(view: &View<'_>, removers: &OwnershipRecord) -> bool {
    !view.is_strict() && view.peers.removal_ballot(view.me).is_some_and(|ballot| ballot >= removers.ballot)
}

/// Whether the node can keep the blocks that the remover's record does not list. An interrupted removal still lists what it
/// was taking, and no peer would ever own the rest.
fn shows_what_was_taken(view: &View<'_>, removers: &OwnershipRecord) -> bool {
    let is_interrupted = !removers.owned.is_empty() || !removers.given.is_empty();
    ring_shows_removal(view, removers) || is_interrupted && !view.is_strict()
}

/// Whether a returning node keeps a block that the remover's record does not list. A transfer that the remover has
/// reclaimed is dropped, because its refusal would take the block back.
fn outlasts_removal(view: &View<'_>, prefix: Ipv4Net, held: &HeldBlock) -> bool {
    let is_reclaimed = || view.ring.merged().within(prefix).iter().any(|(_, known)| known.epoch > held.part.epoch);
    held.holding == BlockState::Owned || (held.is_published() && !is_reclaimed())
}

/// The open transfers that this node committed without its witnesses, out of blocks that an interrupted removal left to it.
/// Peers may have merged them, so forgetting one would leave its addresses to a recipient that never accepts them.
fn unseen_transfers<'a>(view: &View<'a>, removers: &OwnershipRecord) -> impl Iterator<Item = (Ipv4Net, &'a HeldBlock)> {
    let parts = view.snapshot.parts.iter().map(|(prefix, held)| (*prefix, held));
    parts.filter(move |(prefix, held)| {
        let is_open = matches!(held.holding, BlockState::Given { acknowledged: false, .. });
        let mut sources = removers.owned.iter().filter(|block| overlap(block.prefix, *prefix));
        let is_later = remainder(*prefix, sources.clone().map(|block| block.prefix)).is_empty()
            && sources.all(|block| (block.epoch, block.version) < (held.part.epoch, held.part.version));
        is_open && is_later && !view.snapshot.is_uncommitted(*prefix) && outlasts_removal(view, *prefix, held)
    })
}

/// Keeps the versions that this node reached without its witnesses. Peers may have merged them, and would then ignore every
/// transfer that continued from the remover's older ones.
fn keep_later_versions(view: &View<'_>, blocks: &mut BTreeMap<Ipv4Net, HeldBlock>) {
    for (prefix, held) in view.snapshot.owned_blocks() {
        let older = blocks.iter().filter(|(other, adopted)| {
            overlap(**other, prefix) && adopted.holding == BlockState::Owned && adopted.order() < held.order()
        });
        for piece in Vec::from_iter(older.map(|(other, _)| if prefix.contains(other) { *other } else { prefix })) {
            cut_out(blocks, piece);
            let gift = held.part.gift.clone().filter(|_| piece == prefix);
            blocks
                .insert(piece, HeldBlock { part: RingBlock { gift, ..held.part.clone() }, holding: BlockState::Owned });
        }
    }
}

/// Removes the addresses of `prefix` from the owned blocks.
fn cut_out(blocks: &mut BTreeMap<Ipv4Net, HeldBlock>, prefix: Ipv4Net) {
    let is_cut = |whole: &Ipv4Net, held: &mut HeldBlock| held.holding == BlockState::Owned && overlap(*whole, prefix);
    for (whole, mut held) in Vec::from_iter(blocks.extract_if(.., is_cut)) {
        held.part.gift = None;
        blocks.extend(without(whole, prefix).into_iter().map(|piece| (piece, held.clone())));
    }
}

/// The copy among the promises that overrides the local record, if any.
pub(super) fn later_record<'a>(
    view: &View<'_>,
    prepare: &'a PreparePhase,
    local: &LocalRecord,
) -> Option<&'a OwnershipRecord> {
    // Stand-ins for the witnesses may return a removal from which this node recovered long ago.
    let is_current = view.is_strict() || prepare.has_quorum(view.peers.removed());
    prepare.latest().filter(|remote| {
        // A different value of the same rank was written by a lost incarnation.
        let is_later = remote.rank() >= local.deed.rank() && **remote != local.deed;
        // An uncommitted local write does not override an earlier removal.
        let was_removed = remote.ballot.writer != view.me && !local.recorded && is_current;
        // No peer can own any of a ring that this node created but never committed.
        let created_ring = remote.ring == RingId::default() && local.deed.taken.is_empty();
        !created_ring && (is_later || was_removed)
    })
}

/// The blocks that this incarnation received before it learned of `latest`, and their receipts.
fn received_since(
    snapshot: &Snapshot,
    received: &IntervalSet,
    latest: &OwnershipRecord,
    local: &OwnershipRecord,
) -> (BTreeMap<Ipv4Net, HeldBlock>, Vec<Receipt>) {
    unlisted(snapshot, latest, local, |prefix, held| {
        let (first, last) = span(prefix);
        let is_received = received.overlapping(first, last).any(|span| span.0 <= first && last <= span.1);
        // An earlier incarnation that accepted the same transfer but no longer owns the block has passed it on.
        let is_passed_on = latest.taken.iter().any(|receipt| {
            overlap(receipt.prefix, prefix) && (receipt.order == held.order() || local.taken.contains(receipt))
        });
        held.holding == BlockState::Owned && is_received && !is_passed_on
    })
}

/// The stored blocks that `latest` does not list and that are to be kept, and their receipts.
fn unlisted(
    snapshot: &Snapshot,
    latest: &OwnershipRecord,
    local: &OwnershipRecord,
    is_kept: impl Fn(Ipv4Net, &HeldBlock) -> bool,
) -> (BTreeMap<Ipv4Net, HeldBlock>, Vec<Receipt>) {
    let listed = || latest.owned.iter().map(|block| block.prefix).chain(latest.given.iter().map(|open| open.prefix));
    let is_listed = |prefix| listed().any(|other| overlap(other, prefix));
    let held = snapshot.parts.iter().map(|(prefix, held)| (*prefix, held));
    let kept = held.filter(|(prefix, held)| !is_listed(*prefix) && is_kept(*prefix, held));
    let blocks: BTreeMap<Ipv4Net, HeldBlock> = kept.map(|(prefix, held)| (prefix, held.clone())).collect();
    let receipts = local.taken.iter().filter(|receipt| blocks.keys().any(|prefix| overlap(*prefix, receipt.prefix)));
    let receipts = receipts.filter(|receipt| !latest.taken.contains(receipt)).copied().collect();
    (blocks, receipts)
}

/// The blocks that a record lists, plus the stored entries for blocks that belong to peers.
fn blocks_from(view: &View<'_>, record: &OwnershipRecord) -> BTreeMap<Ipv4Net, HeldBlock> {
    let mut blocks = view.snapshot.parts.clone();
    blocks.retain(|_, held| !held.is_published());
    for &Block { prefix, epoch, version } in &record.owned {
        let stored = view.snapshot.parts.get(&prefix).filter(|held| held.holding == BlockState::Owned);
        let same = stored.filter(|held| (held.part.epoch, held.part.version) == (epoch, version));
        let part = RingBlock { ring: record.ring, epoch, version, owner: view.me, gift: None };
        blocks.insert(prefix, same.cloned().unwrap_or(HeldBlock { part, holding: BlockState::Owned }));
    }
    for transfer in &record.given {
        let holding = BlockState::Given { request: Version::default(), round: transfer.round, acknowledged: false };
        blocks.insert(transfer.prefix, HeldBlock { part: transfer.part.clone(), holding });
    }
    blocks
}

#[cfg(test)]
mod tests {
    use meshwork_wire::record::TransferProof;
    use meshwork_wire::{Incarnation, PeerId};

    use super::*;
    use crate::recovery::Recovery;

    #[test]
    fn a_block_that_an_earlier_incarnation_passed_on_is_not_new() {
        let (prefix, me, giver) = ("10.0.0.64/26".parse().unwrap(), PeerId([1; 16]), PeerId([9; 16]));
        let version = Version { incarnation: Incarnation(1), counter: 5 };
        let gift = Some(TransferProof { giver, signature: Vec::new() });
        let part = RingBlock { ring: [1; 16], epoch: 0, version, owner: me, gift };
        let held = HeldBlock { part, holding: BlockState::Owned };
        let receipt = Receipt { prefix, order: held.order(), giver };
        let (mut snapshot, mut recovery) = (Snapshot::default(), Recovery::default());
        let change = Change::PutPart { prefix, held };
        recovery.on_change(&change);
        snapshot.apply(&[change]);
        let record = |taken| OwnershipRecord { taken, ..LocalRecord::initial(me).deed };
        let new = |taken| received_since(&snapshot, &recovery.received, &record(taken), &record(vec![receipt])).0.len();
        assert_eq!((new(Vec::new()), new(vec![receipt])), (1, 0));
    }
}
