//! Spreads free space over permanent nodes, so that no single death strands nearly all of it.
//!
//! A dead node keeps its blocks until it is removed, and an even spread would lose a constant fraction to each such death.
//! The shares therefore follow the deaths seen so far. A node that outlives its recipients gives less and less. Where the
//! oldest nodes die first, they pass their space to younger ones in time. A wrong guess strands space but is never unsafe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_wire::{PeerId, Version};

use crate::effect::Decision;
use crate::recovery::FIRST_INCARNATION;
use crate::ring::prefix::size;
use crate::snapshot::BlockState;
use crate::transfer::donor::{Donor, donate, may_donate};
use crate::transfer::shed::{MAX_RECIPIENT_BLOCKS, has_excess_blocks, next_excess_block};
use crate::transfer::split::surplus_block;
use crate::view::View;

/// Changes within this time share one review, which visits the whole ring.
const REVIEW_DELAY: Duration = Duration::from_millis(20);

/// Smaller blocks move only on request, so that a crowded range does not circulate.
const MIN_BLOCK: u64 = 128;

/// Only a node with more than the reachable space divided by this shares it, so a large mesh needs few transfers.
const LARGE_SHARE: u64 = 3;

/// A node that expects to be replaced keeps the reachable space divided by this.
const RETAINED_SHARE: u64 = 256;

/// It passes on at most the reachable space divided by this at once, which keeps the recipients level.
const HANDOVER_STEP: u64 = 8;

/// This many dead older nodes show a rolling replacement, and this many younger ones must share what is passed on.
const MIN_COHORT: usize = 2;

/// Decides on unsolicited transfers, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Spread {
    review_at: Option<Instant>,
    /// The peers that were known when this incarnation first had blocks. Others count as younger.
    older: Option<BTreeSet<PeerId>>,
}

impl Spread {
    /// Notes that ownership or membership has changed.
    pub(crate) fn schedule(&mut self, view: &View<'_>) {
        if !view.is_strict() || has_excess_blocks(view) {
            self.review_at.get_or_insert(view.now + REVIEW_DELAY);
        }
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        self.review_at.filter(|_| view.confirmed)
    }

    /// Donates the next block, if a review is due and finds one.
    pub(crate) fn advance(&mut self, view: &View<'_>, donor: &Donor, out: &mut Decision) {
        if self.review_at.take_if(|at| view.confirmed && view.now >= *at).is_none() {
            return;
        }
        if view.ring.owned() == 0 || !view.peers.is_synced() {
            return;
        }
        let older = self.older.get_or_insert_with(|| view.all_nodes_except(view.me));
        // A transfer to an unreachable peer can stay open for ever.
        let mut open = view.snapshot.record().into_iter().flat_map(|record| &record.given);
        if view.draining || !may_donate(view) || open.any(|transfer| view.peers.is_alive(transfer.part.owner)) {
            return;
        }
        let share = || {
            let (recipient, addresses) = next_share(view, donor, older).filter(|_| !view.is_strict())?;
            let block = surplus_block(view, addresses.checked_ilog2()? as u8)?;
            (MIN_BLOCK..=addresses).contains(&size(block.prefix)).then_some((recipient, block))
        };
        if let Some((recipient, block)) = next_excess_block(view, donor).or_else(share) {
            let round = view.peers.known_round(view.snapshot, recipient);
            donate(view, (recipient, round), Version::default(), block, out);
        }
    }
}

/// The next recipient, and the most addresses that it should get.
fn next_share(view: &View<'_>, donor: &Donor, older: &BTreeSet<PeerId>) -> Option<(PeerId, u64)> {
    let is_permanent = |peer: &PeerId| !view.peers.is_ephemeral(*peer);
    let mut peers: BTreeMap<PeerId, u64> = donor.recipients_below(view, MAX_RECIPIENT_BLOCKS);
    // A peer's first block shows that transfers reach it.
    peers.retain(|peer, owned| *owned > 0 && is_permanent(peer));
    let (free, count) = (view.space.free4().free(), peers.len());
    let total = free + peers.values().sum::<u64>();

    let dead: BTreeSet<PeerId> = view.unreachable_owners().map(|(owner, _)| owner).filter(is_permanent).collect();
    let mut given: BTreeMap<PeerId, u64> = BTreeMap::new();
    for (prefix, held) in
        view.snapshot.parts.iter().filter(|(_, held)| matches!(held.holding, BlockState::Given { .. }))
    {
        *given.entry(held.part.owner).or_default() += size(*prefix);
    }
    // After a restart, `older` also has the younger nodes of that time.
    let is_known_older = |peer| view.config.incarnation <= FIRST_INCARNATION && older.contains(peer);
    let outlived = dead.iter().filter(|peer| given.contains_key(peer) && !is_known_older(peer)).count() as u64;
    let is_rolling = outlived == 0 && dead.len() >= MIN_COHORT && dead.is_subset(older);
    if is_rolling {
        peers.retain(|peer, _| !older.contains(peer));
    }
    if is_rolling && peers.len() >= MIN_COHORT && peers.len() > count / 2 {
        let surplus = free.saturating_sub(MIN_BLOCK.max(total / RETAINED_SHARE));
        let (&recipient, _) = peers.iter().min_by_key(|(_, owned)| **owned)?;
        return Some((recipient, surplus.min(total / HANDOVER_STEP)));
    }
    // A peer that passes its share on must not get another.
    let received = peers.into_iter().map(|(peer, owned)| (peer, owned.max(given.get(&peer).copied().unwrap_or(0))));
    let (recipient, owned) = received.min_by_key(|(_, owned)| *owned)?;
    // The square keeps the sum of all shares that a long-lived node ever gives below its space.
    let share = (free + owned) / (2 + outlived * outlived);
    // Blocks are powers of two, so anything within a third of the share is close enough.
    (free > total / LARGE_SHARE && owned < share * 2 / 3).then(|| (recipient, (share - owned) * 4 / 3))
}
