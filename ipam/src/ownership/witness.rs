//! The Paxos acceptor for peers' ownership records.
//!
//! After a recovery, the disk may be older than this node's promises. Until an owner resends its record, promises for
//! it are marked as not fresh, and other writers must prepare again before their writes are accepted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::RingBlock;

use crate::effect::Decision;
use crate::message::{Message, Promise};
use crate::ownership::RemovedRecords;
use crate::ownership::majority::is_minority_newcomer;
use crate::ownership::record::{Ballot, Block, OwnershipRecord, Transfer, is_plausible_round};
use crate::ring::blocks::still_owned;
use crate::ring::map::Ring;
use crate::ring::prefix::overlap;
use crate::snapshot::{AcceptorState, BlockState, Change, Snapshot};
use crate::view::View;

/// Limit on stored records. The average is three; the rest is headroom for uneven choices and departed peers.
const MAX_RECORDS: usize = 1024;

/// Limit on unpublished blocks in a promise, so that it fits in a message.
const MAX_UNPUBLISHED: usize = 32;

/// The generation ([`AcceptorState::doubts`]) of a record that its owner never sent.
const NEVER: u32 = u32::MAX;

/// A removal advances the generation to a multiple of this, which exceeds the recoveries between two removals.
const REMOVAL_STRIDE: u32 = 1 << 16;

/// Interval between refresh requests and reminders.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The acceptor's volatile state.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    /// Owners for whose records this incarnation has made a promise.
    prepared: BTreeSet<PeerId>,
    refreshed_at: Option<Instant>,
}

impl Witness {
    /// Handles a write of `owner`'s record. Returns whether it was accepted.
    pub(crate) fn on_write(
        &self,
        view: &View<'_>,
        from: PeerId,
        owner: PeerId,
        record: OwnershipRecord,
        out: &mut Decision,
    ) -> bool {
        let (ballot, write) = record.rank();
        if !record.fits() || !admit(view, from, owner, ballot, out) {
            return false;
        }
        let stored = view.snapshot.record_of(owner);
        let knows_promises = from == owner || is_fresh(view, owner) || self.prepared.contains(&owner);
        // Two different values for one write mean that the writer's disk was rolled back.
        if !knows_promises || stored.is_some_and(|stored| stored.rank() == record.rank() && *stored != record) {
            // A higher ballot makes the writer prepare again.
            let promised = Ballot { round: ballot.round.saturating_add(1), ..ballot };
            out.send(from, Message::Outvoted { ward: owner, promised });
            return false;
        }
        if let Some((ballot, write)) = stored.map(OwnershipRecord::rank).filter(|stored| *stored > record.rank()) {
            out.send(from, Message::Recorded { ward: owner, ballot, write });
            return false;
        }
        let doubts = if from == owner { view.snapshot.doubts } else { generation(view, owner) };
        store(view, owner, AcceptorState { promised: ballot, deed: Some(record), doubts }, out);
        out.send(from, Message::Recorded { ward: owner, ballot, write });
        true
    }

    /// Handles a prepare for `owner`'s record. Returns whether the ballot was promised.
    pub(crate) fn on_prepare(
        &mut self,
        view: &View<'_>,
        removed: &RemovedRecords<'_>,
        from: PeerId,
        owner: PeerId,
        ballot: Ballot,
        out: &mut Decision,
    ) -> bool {
        if !admit(view, from, owner, ballot, out) {
            return false;
        }
        let (stored, doubts) = (view.snapshot.record_of(owner), generation(view, owner));
        store(view, owner, AcceptorState { promised: ballot, deed: stored.cloned(), doubts }, out);
        self.prepared.insert(owner);
        // While this node was removed, the owner committed writes without it.
        let was_skipped = doubts != NEVER && doubts / REMOVAL_STRIDE != view.snapshot.doubts / REMOVAL_STRIDE;
        let is_alive = from == owner || view.peers.is_alive(owner);
        let last_seen = if is_alive { view.now } else { view.peers.last_seen(owner).unwrap_or(view.started) };
        // A distrusted owner's record may list a block that this node has begun to give away.
        let is_given = |prefix| {
            view.snapshot.parts.get(prefix).is_some_and(|held| matches!(held.holding, BlockState::Given { .. }))
        };
        let hides_transfer =
            view.ring.remote().distrust().excludes(owner) && view.snapshot.uncommitted().iter().any(is_given);
        let is_complete = !hides_transfer
            && !is_reclaiming(view, removed, owner, from)
            && unpublished(view).count() <= MAX_UNPUBLISHED;
        // Such a promise counts towards neither a quorum of witnesses nor unanimity.
        let counts = from == owner || !is_minority_newcomer(view, from);
        // A node without witnesses may have been removed without learning of it. The only permanent host never has any.
        let is_fenced = view.snapshot.is_witnessed() || view.peers.is_ephemeral(owner);
        let promise = Promise {
            // As the owner's remover, this node may know a later write than as its witness.
            deed: stored.into_iter().chain(removed.committed(owner)).max_by_key(|record| record.rank()).cloned(),
            is_fresh: counts && is_fresh(view, owner),
            is_proven: counts && view.confirmed && is_fenced && !was_skipped,
            silence: view.now.duration_since(last_seen).as_millis() as u64,
            ring: (counts && is_complete).then_some(view.published_digest),
            untold: unpublished(view).take(MAX_UNPUBLISHED).collect(),
        };
        out.send(from, Message::Testimony { ward: owner, ballot, testimony: promise });
        true
    }

    pub(crate) fn on_peer_arrived(&mut self) {
        self.refreshed_at = None;
    }

    /// Requests records that may be stale here, and reminds owners that seem to have lost theirs.
    pub(crate) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        if self.refreshed_at.is_none_or(|sent| view.now >= sent + REFRESH_INTERVAL) {
            let before = out.effects.len();
            stale_records(view).for_each(|owner| out.send(owner, Message::Recall));
            lagging_owners(view).for_each(|owner| send_reminder(view, owner, out));
            self.refreshed_at = (out.effects.len() > before).then_some(view.now);
        }
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        stale_records(view).chain(lagging_owners(view)).next()?;
        Some(self.refreshed_at.map_or(view.now, |sent| sent + REFRESH_INTERVAL))
    }
}

/// Tells an owner which write of its record is stored here.
pub(crate) fn send_reminder(view: &View<'_>, owner: PeerId, out: &mut Decision) {
    if let Some((ballot, write)) = view.snapshot.record_of(owner).map(OwnershipRecord::rank) {
        out.send(owner, Message::Recorded { ward: owner, ballot, write });
    }
}

/// The generation of a node that learns that it was removed.
pub(crate) fn generation_after_removal(snapshot: &Snapshot) -> u32 {
    (snapshot.doubts / REMOVAL_STRIDE).saturating_add(1).saturating_mul(REMOVAL_STRIDE)
}

/// Returns whether a ballot may proceed. Invalid ones are ignored, and those below the promise are rejected.
fn admit(view: &View<'_>, from: PeerId, owner: PeerId, ballot: Ballot, out: &mut Decision) -> bool {
    let promised = view.snapshot.wards.get(&owner).map(|state| state.promised);
    let known = view.peers.known_round(view.snapshot, owner).max(view.peers.removal_round(owner));
    let is_plausible = is_plausible_round(ballot.round, promised.map_or(0, |promised| promised.round).max(known));
    let has_room = promised.is_some() || view.snapshot.wards.len() < MAX_RECORDS || evictable(view).is_some();
    // The owner need not be a member, because gossip may have forgotten a dead peer.
    if ballot.writer != from || owner == view.me || !has_room || !is_plausible {
        return false;
    }
    let Some(promised) = promised.filter(|promised| *promised > ballot) else { return true };
    out.send(from, Message::Outvoted { ward: owner, promised });
    false
}

fn store(view: &View<'_>, owner: PeerId, state: AcceptorState, out: &mut Decision) {
    let stored = view.snapshot.wards.get(&owner);
    if stored.is_none() && view.snapshot.wards.len() >= MAX_RECORDS {
        out.changes.extend(evictable(view).map(Change::DropWard));
    }
    if stored != Some(&state) {
        out.changes.push(Change::PutWard { peer: owner, ward: Box::new(state) });
    }
}

/// A peer without a record, or a removed one with an empty record. If it returns, the ring shows it what it has lost.
fn evictable(view: &View<'_>) -> Option<PeerId> {
    let mut owners = view.snapshot.wards.keys().copied();
    owners.find(|peer| {
        let is_removed = |record: &OwnershipRecord| view.peers.is_removed(*peer) || record.ballot.writer != *peer;
        view.snapshot.record_of(*peer).is_none_or(|record| record.is_empty() && is_removed(record))
    })
}

fn generation(view: &View<'_>, owner: PeerId) -> u32 {
    view.snapshot.wards.get(&owner).map_or(NEVER, |state| state.doubts)
}

/// Whether the owner has sent its record since this node's last recovery.
fn is_fresh(view: &View<'_>, owner: PeerId) -> bool {
    view.snapshot.wards.get(&owner).is_some_and(|state| state.doubts == view.snapshot.doubts)
}

/// Live owners that rely on this witness but whose records are not fresh.
fn stale_records(view: &View<'_>) -> impl Iterator<Item = PeerId> {
    let stale = view.snapshot.wards.iter().filter(|(_, state)| state.doubts != view.snapshot.doubts);
    stale.map(|(owner, _)| *owner).filter(|owner| view.peers.is_witnessed_here(*owner) && view.peers.is_alive(*owner))
}

/// Live owners that publish no record, or an older one than they wrote. A node with an empty disk requests space at
/// once, and must learn of its record before it receives any.
fn lagging_owners(view: &View<'_>) -> impl Iterator<Item = PeerId> {
    view.snapshot.wards.iter().filter_map(|(owner, state)| {
        let (stored, published) = (state.deed.as_ref()?.ballot, &view.peers.get(*owner)?.deed);
        let lags = published.witnesses.is_empty() || published.round < stored.round;
        (lags && stored.writer == *owner && view.peers.is_alive(*owner)).then_some(*owner)
    })
}

/// The blocks that this node owns but has not published.
fn unpublished(view: &View<'_>) -> impl Iterator<Item = (Ipv4Net, RingBlock)> {
    let held = view.snapshot.uncommitted().iter().filter_map(|prefix| view.snapshot.parts.get_key_value(prefix));
    let owned = held.filter(|(_, held)| held.holding == BlockState::Owned);
    owned.map(|(prefix, held)| (*prefix, RingBlock { gift: None, ..held.part.clone() }))
}

/// Whether this node is about to gain blocks that `proposer` cannot see, from removed peers other than `owner`.
///
/// Blocks that it already has do not count, although a forced removal leaves them in the record and transfers stay open
/// while witnesses are down.
fn is_reclaiming(view: &View<'_>, removed: &RemovedRecords<'_>, owner: PeerId, proposer: PeerId) -> bool {
    // A remover takes unpublished blocks into account, but a recovering owner does not.
    let is_visible = |prefix| proposer != owner || !view.snapshot.uncommitted().iter().any(|own| overlap(*own, prefix));
    let is_incoming = |transfer: &Transfer| {
        let (prefix, order) = transfer.id();
        order.peer == view.me && !(is_visible(prefix) && view.ring.merged().reaches(prefix, order))
    };
    let mut unsettled = view.snapshot.removals.iter().filter(|(peer, removal)| {
        let ballot = Ballot { round: removal.round, writer: view.me };
        **peer != owner && !removal.settled && view.peers.removal_ballot(**peer) == Some(ballot)
    });
    unsettled.any(|(&peer, _)| {
        let written = removed.written(peer);
        let is_reassigned = |block: &Block| still_owned(view, peer, *block, &Ring::default(), []).is_empty();
        let remains = |block: &Block| written.is_some() || !is_visible(block.prefix) || !is_reassigned(block);
        // Deferred removals must not wait for each other, so the remover with the lowest ID goes first.
        let is_deferred = proposer != owner && proposer <= view.me && !view.is_strict();
        let record = written.or(view.snapshot.record_of(peer).filter(|_| !is_deferred));
        record.is_some_and(|record| record.owned.iter().any(remains) || record.given.iter().any(is_incoming))
    })
}
