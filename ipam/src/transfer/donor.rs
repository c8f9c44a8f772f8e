//! Serves peers' block requests. A transfer is committed before it is offered.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use meshwork_wire::record::RingBlock;
use meshwork_wire::{PeerId, Version};

use crate::effect::Decision;
use crate::message::{BlockRequest, Denial, Message};
use crate::ownership::record::{MAX_ACCEPTED_BLOCKS, MAX_TRANSFERS, Transfer};
use crate::ownership::witness::send_reminder;
use crate::ownership::writer::missing_witnesses;
use crate::peers::Peers;
use crate::ring::blocks::{keep_pieces, next_version, sign_entry};
use crate::ring::prefix::{size, span, without};
use crate::snapshot::{BlockState, Change};
use crate::transfer::backoff::RefusalBackoff;
use crate::transfer::request::first_request_log2;
use crate::transfer::split::{FreeBlock, block_for_request};
use crate::view::View;

/// Incoming block requests, and backoff for peers that refuse transfers.
#[derive(Debug, Default)]
pub(crate) struct Donor {
    requests: BTreeMap<PeerId, BlockRequest>,
    backoff: RefusalBackoff,
}

impl Donor {
    pub(crate) fn on_request(&mut self, from: PeerId, request: BlockRequest) {
        self.requests.insert(from, request);
    }

    pub(crate) fn on_members(&mut self, peers: &Peers) {
        self.backoff.retain(|peer| peers.get(*peer).is_some());
    }

    pub(crate) fn on_accepted(&mut self, peer: PeerId) {
        self.backoff.reset(peer);
    }

    pub(crate) fn on_refused(&mut self, peer: PeerId, rounds: (u32, u32), now: Instant) {
        self.backoff.on_refused(peer, rounds, now);
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// When the next peer's backoff ends.
    pub(crate) fn backoff_end(&self, now: Instant) -> Option<Instant> {
        self.backoff.poll_timeout(now)
    }

    /// The peers that accept unsolicited blocks, with the number of addresses that each owns.
    pub(crate) fn recipients(&self, view: &View<'_>) -> BTreeMap<PeerId, u64> {
        self.recipients_below(view, MAX_ACCEPTED_BLOCKS)
    }

    /// Those among them that have fewer than `limit` blocks.
    pub(super) fn recipients_below(&self, view: &View<'_>, limit: usize) -> BTreeMap<PeerId, u64> {
        let accepts = |peer: &PeerId| view.peers.is_staying(*peer) && !self.backoff.is_paused(*peer, view.now);
        let mut peers: BTreeMap<PeerId, (usize, u64)> =
            view.reachable_in_range().filter(accepts).map(|peer| (peer, (0, 0))).collect();
        for (prefix, order) in view.ring.merged().iter() {
            peers
                .entry(order.peer)
                .and_modify(|(blocks, owned)| (*blocks, *owned) = (*blocks + 1, *owned + size(prefix)));
        }
        let with_room = peers.into_iter().filter(|(_, (blocks, _))| *blocks < limit);
        with_room.map(|(peer, (_, owned))| (peer, owned)).collect()
    }

    /// The recipient for a departing node's blocks: the permanent peer with the least space, which balances ownership.
    /// `upgraded` excludes older releases; see [`View::needs_upgraded_owner`].
    pub(crate) fn best_recipient(&self, view: &View<'_>, upgraded: bool) -> Option<PeerId> {
        let mut eligible = self.recipients(view);
        eligible.retain(|peer, _| !upgraded || view.peers.accepts_small_blocks(*peer));
        if view.peers.is_ephemeral(view.me) {
            // The next newcomer asks this peer and reuses the block, so turnover does not fragment the ring.
            let free = |peer| view.peers.get(peer).and_then(|member| member.free?.log2);
            return eligible
                .into_keys()
                .min_by_key(|peer| (view.peers.is_ephemeral(*peer), Reverse((free(*peer), *peer))));
        }
        eligible.into_iter().min_by_key(|(peer, owned)| (view.peers.is_ephemeral(*peer), *owned)).map(|(peer, _)| peer)
    }

    /// Answers requests, up to the first new transfer.
    pub(crate) fn serve(&mut self, view: &View<'_>, out: &mut Decision) {
        if !view.ring.exists() && view.config.seeds_alone() {
            return;
        }
        self.requests.retain(|peer, request| {
            let waits = out.has_changes() || !view.peers.ranges().contains_key(peer) || view.peers.is_removed(*peer);
            if !waits && let Err(denial) = grant(view, &self.backoff, *peer, request, out) {
                out.send(*peer, Message::Denied { request: request.request, denial });
            }
            waits
        });
    }
}

fn grant(
    view: &View<'_>,
    backoff: &RefusalBackoff,
    peer: PeerId,
    wanted: &BlockRequest,
    out: &mut Decision,
) -> Result<(), Denial> {
    let BlockRequest { request, ring, round, urgent, .. } = *wanted;
    if let Some(transfer) = existing_transfer(view, peer, request) {
        // An uncommitted transfer is offered once it is committed.
        if !view.snapshot.is_uncommitted(transfer.prefix) {
            out.send(peer, Message::Gift { request, giver: view.me, gift: transfer });
        } else if !missing_witnesses(view).is_empty() {
            return Err(Denial::Unwitnessed);
        }
        return Ok(());
    }
    if view.ring.id().zip(ring).is_some_and(|(ours, theirs)| ours != theirs) || !view.shares_range(peer) {
        return Err(Denial::OtherRing);
    }
    if view.ring.exists() && is_stale(view, peer, round) {
        send_reminder(view, peer, out);
        return Err(Denial::NotReady);
    }
    let is_paused = if urgent { backoff.is_paused_urgent(peer, view.now) } else { backoff.is_paused(peer, view.now) };
    if !view.ring.exists() || !may_donate(view) || is_paused {
        return Err(Denial::NotReady);
    }
    // A claim that follows another one can arrive before gossip has told the claimant of the new owner.
    if wanted.within.is_some_and(|within| within.prefix_len() == 32 && !view.ring.owns(within.addr().into())) {
        return Err(Denial::NotReady);
    }
    let wanted = &BlockRequest { want_log2: wanted.want_log2.min(max_first_log2(view, peer, wanted)), ..*wanted };
    let suits = |block: &FreeBlock| view.peers.accepts_small_blocks(peer) || !view.needs_upgraded_owner(block.prefix);
    let block = block_for_request(view, peer, wanted).filter(suits).ok_or(Denial::NoSpace)?;
    // A joiner without a ring asks blindly. Once gossip arrives, it can find an owner with a full-sized block.
    let owns_little = view.ring.owned() < size(view.config.range4) / 2;
    if ring.is_none() && 32 - block.prefix.prefix_len() < wanted.want_log2 && owns_little {
        return Err(Denial::NotReady);
    }
    donate(view, (peer, round.unwrap_or(0)), request, block, out);
    Ok(())
}

/// The limit on a newcomer's first block. It shrinks as dead owners strand the range, so that the rest lasts.
fn max_first_log2(view: &View<'_>, peer: PeerId, wanted: &BlockRequest) -> u8 {
    if view.is_strict() || wanted.within.is_some() || view.ring.is_owner(peer) {
        return u8::MAX;
    }
    first_request_log2(size(view.config.range4).saturating_sub(view.stranded()).next_power_of_two().ilog2() as u8)
}

/// Whether a request comes from a rolled-back disk or an earlier incarnation.
fn is_stale(view: &View<'_>, peer: PeerId, round: Option<u32>) -> bool {
    let is_published = view.peers.get(peer).is_some_and(|member| !member.deed.witnesses.is_empty());
    let is_stored = view.snapshot.record_of(peer).is_some_and(|record| record.ballot.writer == peer);
    (is_published || is_stored) && round.is_none_or(|round| round < view.peers.known_round(view.snapshot, peer))
}

/// The transfer that answered this request, or an open one that the peer must resolve before it gets another.
fn existing_transfer(view: &View<'_>, peer: PeerId, request: Version) -> Option<Transfer> {
    let mut to_peer = view.snapshot.parts.iter().filter(|(_, held)| held.part.owner == peer);
    to_peer.find_map(|(prefix, held)| match held.holding {
        BlockState::Given { request: of, round, acknowledged } if of == request || !acknowledged => {
            Some(Transfer { prefix: *prefix, part: held.part.clone(), round })
        }
        _ => None,
    })
}

/// Whether this node is confirmed and its record has room for another transfer.
pub(super) fn may_donate(view: &View<'_>) -> bool {
    view.confirmed && view.snapshot.record().is_none_or(|record| record.given.len() < MAX_TRANSFERS && record.fits())
}

/// Emits the changes that transfer a free block to a peer that writes its record in `round`.
pub(super) fn donate(
    view: &View<'_>,
    (to, round): (PeerId, u32),
    request: Version,
    block: FreeBlock,
    out: &mut Decision,
) {
    let FreeBlock { parent, prefix } = block;
    let Some(held) = view.snapshot.parts.get(&parent) else { return };
    let version = next_version(view, held.part.version);
    let part = sign_entry(view, prefix, RingBlock { version, owner: to, gift: None, ..held.part.clone() });
    out.changes.push(Change::DropPart(parent));
    keep_pieces(view, &without(parent, prefix), held, out);
    out.put_block(prefix, part, BlockState::Given { request, round, acknowledged: false });
    let (first, last) = span(prefix);
    let queued = view.space.free4().queued().filter(|(_, number)| (first..=last).contains(number));
    out.changes.extend(queued.map(|(sequence, _)| Change::DropFreed { sequence }));
}
