//! Reconciles this node's gossip entries with its snapshot.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::{FreeSpaceRecord, RemovalRecord, RingBlock, WitnessSetRecord};

use crate::effect::{Decision, Effect};
use crate::ring::remote::digest_entries;
use crate::snapshot::Snapshot;
use crate::view::View;

/// Rate limit for free-space updates, which are only hints but reach every node.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(10);

/// The entries as last published.
#[derive(Debug)]
pub(crate) struct Publisher {
    blocks: BTreeMap<Ipv4Net, RingBlock>,
    /// Cached digest of `blocks`.
    digest: u64,
    record: WitnessSetRecord,
    removals: BTreeMap<PeerId, RemovalRecord>,
    free_space: Option<(FreeSpaceRecord, Instant)>,
    /// Whether the snapshot may differ from the published entries.
    dirty: bool,
}

impl Publisher {
    pub(crate) fn new() -> Self {
        let (blocks, removals) = (BTreeMap::new(), BTreeMap::new());
        let digest = digest_entries(blocks.iter());
        Self { blocks, digest, record: WitnessSetRecord::default(), removals, free_space: None, dirty: true }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Publishes all pods now, and makes the next [`Self::publish`] start from empty stores.
    pub(crate) fn republish(&mut self, snapshot: &Snapshot, out: &mut Decision) {
        let pods = snapshot.leases.values().filter(|lease| !lease.is_node());
        out.effects.extend(pods.map(|lease| Effect::PublishPod(lease.name.clone(), lease.pod.clone())));
        *self = Self { free_space: self.free_space, ..Self::new() };
    }

    /// Publishes what has changed.
    pub(crate) fn publish(&mut self, view: &View<'_>, out: &mut Decision) {
        if std::mem::take(&mut self.dirty) {
            // The record goes first, so that a peer that learns of a block also knows its owner's witnesses.
            self.publish_record(view, out);
            self.publish_blocks(view.snapshot, out);
            self.publish_removals(&view.snapshot.removals, out);
        }
        let is_first = self.free_space.is_none() && view.ring.exists();
        if is_first || self.poll_timeout(view).is_some_and(|due| view.now >= due) {
            self.free_space = Some((free_space(view), view.now));
            out.effects.push(Effect::PublishFreeSpace(free_space(view)));
        }
    }

    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        self.free_space.filter(|(published, _)| *published != free_space(view)).map(|(_, at)| at + FREE_SPACE_INTERVAL)
    }

    fn publish_record(&mut self, view: &View<'_>, out: &mut Decision) {
        let Some(local) = &view.snapshot.deed else { return };
        // Peers remove a drained node whose record is empty, so it must first list every block that pods may use.
        let leaves = view.draining && (self.record.leaves || local.in_transit.is_empty());
        let record = WitnessSetRecord { round: local.deed.ballot.round, witnesses: local.anchors.clone(), leaves };
        if self.record != record {
            self.record = record.clone();
            out.effects.push(Effect::PublishDeed(record));
        }
    }

    /// Withholds uncommitted blocks, so that peers keep seeing their previous owners.
    fn publish_blocks(&mut self, snapshot: &Snapshot, out: &mut Decision) {
        let visible =
            snapshot.parts.iter().filter(|(prefix, held)| held.is_published() && !snapshot.is_uncommitted(**prefix));
        let blocks: BTreeMap<Ipv4Net, RingBlock> = visible.map(|(prefix, held)| (*prefix, held.part.clone())).collect();
        let new = blocks.iter().filter(|(prefix, part)| self.blocks.get(*prefix) != Some(part));
        let upserts: Vec<_> = new.map(|(prefix, part)| (*prefix, part.clone())).collect();
        let withdrawals: Vec<_> = self.blocks.keys().filter(|prefix| !blocks.contains_key(*prefix)).copied().collect();
        if !upserts.is_empty() || !withdrawals.is_empty() {
            self.digest = digest_entries(blocks.iter());
            self.blocks = blocks;
            out.effects.push(Effect::Publish { upserts, withdrawals });
        }
    }

    fn publish_removals(&mut self, removals: &BTreeMap<PeerId, RemovalRecord>, out: &mut Decision) {
        let new = removals.iter().filter(|(peer, removal)| self.removals.get(peer) != Some(removal));
        out.effects.extend(new.map(|(peer, removal)| Effect::PublishRemoval(*peer, *removal)));
        let dropped = self.removals.keys().filter(|peer| !removals.contains_key(peer));
        out.effects.extend(dropped.map(|peer| Effect::WithdrawRemoval(*peer)));
        self.removals.clone_from(removals);
    }
}

fn free_space(view: &View<'_>) -> FreeSpaceRecord {
    FreeSpaceRecord { log2: view.space.free4().free().checked_ilog2().map(|log2| log2 as u8) }
}
