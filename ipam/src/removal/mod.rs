//! Peer removal: this node becomes the writer of a dead peer's record and transfers the peer's blocks to itself.
//!
//! Only the fact of the removal is stored locally. If the remover dies, the next one continues from the record.

pub(crate) mod automatic;
mod disputes;
mod evidence;
mod leftovers;
pub(crate) mod pending;
pub(crate) mod reclaim;
pub(crate) mod unowned;
pub(crate) mod write;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::{MemberState, PeerId};

use crate::effect::{Decision, RemovalError};
use crate::message::Promise;
use crate::ownership::RemovedRecords;
use crate::ownership::record::{Ballot, OwnershipRecord};
use crate::ownership::writer::RecordWriter;
use crate::peers::Peers;
use crate::removal::automatic::Trigger;
use crate::removal::leftovers::Leftovers;
use crate::removal::pending::{History, PendingRemoval, Progress};
use crate::removal::write::WritePhase;
use crate::snapshot::Change;
use crate::transfer::Unresolved;
use crate::view::View;

/// How long a peer must be unreachable before it can be removed without force.
pub const DEAD_AFTER: Duration = Duration::from_secs(30);

/// The removals that this node is carrying out.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    pending: BTreeMap<PeerId, PendingRemoval>,
    history: History,
    leftovers: Leftovers,
}

impl Removals {
    /// Starts or joins a removal that has passed [`check_removable`]. `request` is its token and deadline.
    pub(crate) fn request(&mut self, view: &View<'_>, peer: PeerId, force: bool, request: (u64, Instant)) {
        if !self.pending.contains_key(&peer) {
            self.start(view, peer).defer_to_remover(view);
            // The peer may have left removals of its own unfinished.
            for other in view.peers.get(peer).into_iter().flat_map(|member| member.removals.keys().copied()) {
                if view.peers.is_removed(other) && view.ring.is_owner(other) {
                    self.start(view, other);
                }
            }
        }
        self.start(view, peer).add_request(view, force, request);
    }

    /// Starts a removal that no operator requested.
    pub(crate) fn start_automatic(&mut self, view: &View<'_>, peer: PeerId, trigger: Trigger) {
        if !self.pending.contains_key(&peer) {
            let reason = match trigger {
                Trigger::Departed { .. } => "drained",
                Trigger::Dead => "dead",
                Trigger::Forgotten { .. } => "its earlier remover has left",
            };
            tracing::info!(%peer, reason, "removing an unreachable peer automatically");
            self.start(view, peer).set_trigger(trigger);
        }
    }

    /// Returns a peer's removal, starting it if necessary.
    fn start(&mut self, view: &View<'_>, peer: PeerId) -> &mut PendingRemoval {
        self.pending.entry(peer).or_insert_with(|| PendingRemoval::new(view, &self.history, peer))
    }

    /// Schedules a removed peer's record to be acquired again, because a transfer depends on it.
    pub(crate) fn reopen(&mut self, peers: &Peers, peer: PeerId) {
        if peers.is_removed_here(peer) && !self.pending.contains_key(&peer) {
            self.leftovers.insert(peer);
        }
    }

    /// The peers that are being removed.
    pub(crate) fn peers(&self) -> Vec<PeerId> {
        self.pending.keys().copied().collect()
    }

    pub(crate) fn records(&self) -> RemovedRecords<'_> {
        RemovedRecords::new(self.pending.values().filter_map(PendingRemoval::write).map(WritePhase::summary))
    }

    pub(crate) fn on_commit_failed(&mut self) {
        self.pending.values_mut().for_each(PendingRemoval::restart);
    }

    pub(crate) fn on_members(&mut self, peers: &Peers) {
        self.pending.values_mut().for_each(|removal| removal.on_members(peers));
    }

    pub(crate) fn on_promise(&mut self, view: &View<'_>, from: PeerId, peer: PeerId, ballot: Ballot, promise: Promise) {
        if let Some(removal) = self.pending.get_mut(&peer) {
            removal.on_promise(view.now, from, ballot, promise);
        } else if let Some(record) = promise.deed {
            self.leftovers.on_report(view.peers, peer, record);
        }
    }

    pub(crate) fn on_ack(&mut self, from: PeerId, peer: PeerId, rank: (Ballot, u64)) {
        if let Some(write) = self.pending.get_mut(&peer).and_then(PendingRemoval::write_mut) {
            write.on_ack(from, rank);
        }
    }

    /// Returns whether another decision is due immediately.
    pub(crate) fn on_preempted(&mut self, view: &View<'_>, from: PeerId, peer: PeerId, promised: Ballot) -> bool {
        self.pending.get_mut(&peer).is_some_and(|removal| removal.on_preempted(view, &mut self.history, from, promised))
    }

    pub(crate) fn on_reclaimed(&mut self, peer: PeerId, addresses: u64) {
        self.pending.entry(peer).and_modify(|removal| removal.on_reclaimed(addresses));
    }

    /// Takes the next step of one removal.
    pub(crate) fn advance(&mut self, view: &View<'_>, peer: PeerId, out: &mut Decision) -> Progress {
        let Some(removal) = self.pending.get_mut(&peer) else { return Progress::Finished };
        let progress = removal.advance(view, &mut self.history, out);
        if matches!(progress, Progress::Finished) {
            self.pending.remove(&peer);
        }
        progress
    }

    /// Follows [`Progress::Committed`] with the next write, or tries to finish if there is none.
    pub(crate) fn continue_with(
        &mut self,
        view: &View<'_>,
        peer: PeerId,
        next: Option<OwnershipRecord>,
        out: &mut Decision,
    ) {
        if self.pending.get_mut(&peer).is_some_and(|removal| removal.continue_with(view, next, out)) {
            self.pending.remove(&peer);
        }
    }

    /// Fails the requests that have timed out.
    pub(crate) fn expire(&mut self, view: &View<'_>, out: &mut Decision) {
        self.pending.retain(|_, removal| removal.expire(view, out));
    }

    /// Restarts the removal of peers that may still own blocks.
    pub(crate) fn scan_leftovers(&mut self, view: &View<'_>, out: &mut Decision) {
        for (peer, witnesses) in self.leftovers.scan(view, &self.history, out) {
            if !self.pending.contains_key(&peer) {
                self.start(view, peer).add_witnesses(&witnesses);
            }
        }
    }

    /// The removed peers' offers and receipts that are due to be sent.
    pub(crate) fn take_unresolved(&mut self, view: &View<'_>, writer: &RecordWriter) -> Unresolved {
        let mut unresolved = Unresolved::default();
        for write in self.pending.values_mut().filter_map(PendingRemoval::write_mut) {
            write.collect_unresolved(view, writer, &mut unresolved);
        }
        unresolved
    }

    pub(crate) fn transmit(&mut self, view: &View<'_>, out: &mut Decision) {
        self.pending.values_mut().for_each(|removal| removal.transmit(view, out));
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>, storage_retry: Option<Instant>) -> Option<Instant> {
        let pending = self.pending.values().filter_map(|removal| removal.poll_timeout(view, storage_retry));
        pending.chain(self.leftovers.poll_timeout(view)).min()
    }
}

/// Checks the preconditions of a removal. `not_ready` explains why this node is unconfirmed.
pub(crate) fn check_removable(
    view: &View<'_>,
    peer: PeerId,
    force: bool,
    not_ready: impl FnOnce() -> String,
) -> Result<(), RemovalError> {
    let member = view.peers.get(peer);
    // Gossip forgets dead peers when the whole mesh restarts, but disks do not.
    let is_known = view.peers.is_removed(peer)
        || view.peers.is_gone(peer)
        || view.snapshot.wards.contains_key(&peer)
        || view.has_other_range(peer)
        || view.all_nodes_except(view.me).contains(&peer);
    // A node that has just started cannot know how long the peer has been down.
    let may_be_alive = member.map_or(view.now < view.started + DEAD_AFTER, |member| member.state != MemberState::Dead);
    if peer == view.me {
        Err(RemovalError::Oneself)
    } else if member.is_none() && !is_known {
        Err(RemovalError::Unknown(peer))
    } else if !view.confirmed {
        Err(RemovalError::NotReady(not_ready()))
    } else if may_be_alive && !force {
        Err(RemovalError::Alive(peer))
    } else {
        Ok(())
    }
}

/// Drops the stored removals of peers that have returned.
pub(crate) fn drop_returned(view: &View<'_>, out: &mut Decision) {
    let returned =
        view.snapshot.removals.iter().filter(|(peer, removal)| view.peers.has_preempted(**peer, removal.round));
    out.changes.extend(returned.map(|(peer, _)| Change::DropRemoval(*peer)));
}
