//! Finds blocks and transfers that a removal left behind.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::effect::Decision;
use crate::message::{Message, Promise};
use crate::ownership::record::{Ballot, OwnershipRecord};
use crate::peers::Peers;
use crate::removal::pending::History;
use crate::view::View;

/// How often a record is acquired for blocks that the ring still assigns to its owner: first from the witnesses, then
/// from all nodes. What remains after that belongs to a node that has not published it yet.
const MAX_ACQUISITIONS: usize = 3;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The periodic scan of removed peers.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// Removed peers that were reported since the last scan, with the witnesses to query.
    reported: BTreeMap<PeerId, Vec<PeerId>>,
    scanned_at: Option<Instant>,
}

impl Leftovers {
    pub(super) fn insert(&mut self, peer: PeerId) {
        self.reported.entry(peer).or_default();
    }

    /// Handles a witness's report of a record that a removal did not reach.
    pub(super) fn on_report(&mut self, peers: &Peers, peer: PeerId, record: OwnershipRecord) {
        if peers.is_removed_here(peer) && is_left_over(peers, peer, &record) {
            self.reported.insert(peer, record.witnesses);
        }
    }

    /// Reports missed records to their removers, and returns the peers whose removal this node must repeat, each with
    /// further witnesses.
    pub(super) fn scan(
        &mut self,
        view: &View<'_>,
        history: &History,
        out: &mut Decision,
    ) -> Vec<(PeerId, Vec<PeerId>)> {
        let removed = view.peers.removed();
        if removed.is_empty() {
            self.reported.clear();
        }
        if removed.is_empty() || self.scanned_at.is_some_and(|last| view.now < last + SCAN_INTERVAL) {
            return Vec::new();
        }
        self.scanned_at = Some(view.now);
        for (peer, ballot, record) in missed_records(view) {
            let remover = view.peers.writer_for(peer);
            if view.peers.is_reachable(remover) {
                out.send(remover, Message::Testimony { ward: peer, ballot, testimony: Promise::of(record.clone()) });
            }
        }
        let mut reported = std::mem::take(&mut self.reported);
        // A node that has just started does not know yet which peers are alive.
        if !view.confirmed || !view.peers.is_synced() || view.now < view.peers.stable_at() {
            return Vec::new();
        }
        let is_down = |peer| !view.peers.is_alive(peer) && !history.has_returned(view, peer);
        let may_own = |peer| history.acquisitions(peer) < MAX_ACQUISITIONS && view.ring.is_owner(peer);
        let ours = removed.iter().copied().filter(|peer| view.peers.is_removed_here(*peer) && is_down(*peer));
        ours.filter_map(|peer| Some((peer, reported.remove(&peer).or_else(|| may_own(peer).then(Vec::new))?))).collect()
    }

    pub(super) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        let still_owns = |peer: &PeerId| view.ring.is_owner(*peer) && view.peers.is_removed_here(*peer);
        let has_work = !self.reported.is_empty()
            || missed_records(view).next().is_some()
            || view.peers.removed().iter().any(still_owns);
        has_work.then(|| self.scanned_at.map_or(view.now, |last| last + SCAN_INTERVAL))
    }
}

/// Non-empty records stored here that their owners' removal has not emptied, with the promised ballots. No other node may
/// have them.
fn missed_records<'a>(view: &View<'a>) -> impl Iterator<Item = (PeerId, Ballot, &'a OwnershipRecord)> {
    view.peers.removed().iter().filter_map(|peer| {
        let state = view.snapshot.wards.get(peer)?;
        let record = state.deed.as_ref().filter(|record| !record.is_empty())?;
        is_left_over(view.peers, *peer, record).then_some((*peer, state.promised, record))
    })
}

/// The remover's own write counts too. If a restart interrupts the removal, nothing else may show the remaining blocks.
fn is_left_over(peers: &Peers, peer: PeerId, record: &OwnershipRecord) -> bool {
    let has_blocks = !record.owned.is_empty() || !record.given.is_empty();
    peers.predates_removal(peer, record.ballot) || has_blocks && Some(record.ballot) == peers.removal_ballot(peer)
}
