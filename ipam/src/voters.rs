//! The voter set: which peers count towards majorities, and since when.
//!
//! Each node keeps its own set. It admits newcomers only while it reaches more than half of the current voters, so nodes
//! that join during a partition give no side a majority. Changes are numbered, so that a remover can tell which voters
//! a dead peer last knew.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::ownership::majority::Voters;
use crate::peers::DISCOVERY_TIMEOUT;
use crate::view::View;

/// Limit on records of removed peers. The oldest are dropped.
const MAX_RETIRED: usize = 1024;

/// A peer's history in this node's voter set. It is opaque, and stored with its serde encoding.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterRecord {
    /// The change that made it a voter.
    pub(crate) admitted: Option<u64>,
    /// The change that followed its removal.
    pub(crate) retired: Option<u64>,
    /// The first change since it was last reachable.
    pub(crate) missed: Option<u64>,
    /// The round of its removal, once that is settled. Gossip forgets a removal together with the remover.
    pub(crate) settled: Option<u32>,
}

impl VoterRecord {
    pub(crate) fn is_voter(&self) -> bool {
        self.admitted.is_some() && self.retired.is_none()
    }
}

/// Records to replace, or to delete if `None`.
type Updates = BTreeMap<PeerId, Option<VoterRecord>>;

/// The records of voters and removed peers.
#[derive(Debug, Default)]
pub(crate) struct VoterTable {
    records: BTreeMap<PeerId, VoterRecord>,
    unsaved: BTreeSet<PeerId>,
}

impl VoterTable {
    pub(crate) fn restore(&mut self, records: impl IntoIterator<Item = (PeerId, VoterRecord)>) {
        self.records.extend(records);
    }

    pub(crate) fn apply(&mut self, updates: Updates) {
        for (peer, record) in updates {
            self.unsaved.insert(peer);
            match record {
                Some(record) => self.records.insert(peer, record),
                None => self.records.remove(&peer),
            };
        }
    }

    pub(crate) fn unsaved(&self) -> impl Iterator<Item = (PeerId, Option<VoterRecord>)> {
        self.unsaved.iter().map(|peer| (*peer, self.records.get(peer).copied()))
    }

    pub(crate) fn mark_saved(&mut self) {
        self.unsaved.clear();
    }

    /// A peer's record, which is blank if it was never admitted or removed.
    pub(crate) fn get(&self, peer: PeerId) -> VoterRecord {
        self.records.get(&peer).copied().unwrap_or_default()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PeerId, VoterRecord)> {
        self.records.iter().map(|(peer, record)| (*peer, *record))
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &PeerId> {
        self.records.iter().filter(|(_, record)| record.is_voter()).map(|(peer, _)| peer)
    }

    /// Whether this node has ever admitted a peer.
    pub(crate) fn is_established(&self) -> bool {
        self.records.values().any(|record| record.admitted.is_some())
    }

    fn next_change(&self) -> u64 {
        let changes = self.records.values().flat_map(|record| [record.admitted, record.retired]);
        changes.flatten().max().unwrap_or(0).saturating_add(1)
    }
}

/// Decides the changes of the voter set.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Whether reachability or removals may have changed since the last review.
    is_stale: bool,
    /// When to admit each new peer. It waits, because a partition that began before it arrived takes time to detect.
    candidates: BTreeMap<PeerId, Instant>,
    due: Option<Instant>,
}

impl Admission {
    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Returns the changes to make now.
    pub(crate) fn review(&mut self, view: &View<'_>) -> Updates {
        let is_due = self.due.take_if(|due| view.now >= *due).is_some();
        if !std::mem::take(&mut self.is_stale) && !is_due {
            return Updates::new();
        }
        let (peers, table) = (view.peers, view.peers.voter_table());
        let (may_change, later) = (is_due && may_change(view), view.now + DISCOVERY_TIMEOUT);
        let mut admitted = BTreeSet::new();
        let waiting = std::mem::take(&mut self.candidates);
        for &peer in peers.alive() {
            let is_eligible = view.shares_range(peer) && !peers.is_removed(peer) && !peers.is_ephemeral(peer);
            if table.get(peer).is_voter() || !is_eligible {
                continue;
            }
            let at = waiting.get(&peer).copied().unwrap_or(later);
            // The first voters are admitted together, so that a majority never depends on the first contact alone.
            if may_change && (view.now >= at || !table.is_established()) {
                admitted.insert(peer);
            } else {
                self.candidates.insert(peer, if view.now < at { at } else { later });
            }
        }

        // Ephemeral nodes come in large numbers, and are simply removed again if gossip forgets their removal.
        let needs_record = |peer: PeerId| table.get(peer).is_voter() || !peers.is_ephemeral(peer);
        let is_leaving =
            |peer: &PeerId| peers.is_gone(*peer) && table.get(*peer).retired.is_none() && needs_record(*peer);
        let is_certain = |peer: &PeerId| !table.get(*peer).is_voter() || peers.is_settled(view.snapshot, *peer);
        let (mut retired, mut unsettled): (BTreeSet<_>, BTreeSet<_>) =
            peers.removed().iter().copied().filter(is_leaving).partition(is_certain);
        // A minority can defer or force removals too, which must not make it a majority while other voters remain.
        let are_all_here = || table.voters().all(|peer| peers.is_alive(*peer) || peers.is_removed(*peer));
        if is_due && !unsettled.is_empty() && (may_change || are_all_here()) {
            retired.append(&mut unsettled.extract_if(.., |peer| !view.ring.is_owner(*peer)).collect());
        }

        let retry = (!unsettled.is_empty()).then(|| self.due.unwrap_or(later));
        self.due = self.candidates.values().copied().chain(retry).min();
        updates(view, &admitted, &retired)
    }
}

fn may_change(view: &View<'_>) -> bool {
    view.peers.is_synced()
        && Voters::admitted(view).without_revoked(view).more_than_half(|node| view.peers.is_reachable(node))
}

fn updates(view: &View<'_>, admitted: &BTreeSet<PeerId>, retired: &BTreeSet<PeerId>) -> Updates {
    let (peers, table) = (view.peers, view.peers.voter_table());
    let change = (!admitted.is_empty() || !retired.is_empty()).then(|| table.next_change());
    let mut updates = Updates::new();
    for &peer in table.records.keys().chain(admitted).chain(retired) {
        let mut record = table.get(peer);
        if admitted.contains(&peer) {
            record = VoterRecord { admitted: change, ..VoterRecord::default() };
        } else if retired.contains(&peer) {
            record.retired = change;
        }
        if peers.is_alive(peer) {
            (record.missed, record.settled) = (None, None);
        } else {
            record.missed = record.missed.or(change);
            record.settled = match peers.is_removed(peer) {
                true => peers.is_settled(view.snapshot, peer).then(|| peers.removal_round(peer)),
                false => record.settled.filter(|round| peers.known_round(view.snapshot, peer) < *round),
            };
        }
        if record != table.get(peer) {
            updates.insert(peer, Some(record));
        }
    }
    if !retired.is_empty() {
        // A removal that gossip still shows would be recorded again.
        let forgotten = table.iter().filter(|(peer, _)| !peers.is_removed(*peer) && !admitted.contains(peer));
        let by_age: BTreeSet<_> = forgotten.filter_map(|(peer, record)| Some((record.retired?, peer))).collect();
        updates.extend(by_age.into_iter().rev().skip(MAX_RETIRED).map(|(_, peer)| (peer, None)));
    }
    updates
}
