//! The replicated set of pool definitions, a last-writer-wins element set with Lamport revisions. No I/O.
//!
//! Every node stores and republishes the whole catalog, so a definition does not depend on its creator. Entries are keyed by
//! a hash of the definition: conflicting definitions coexist, and [`super::resolve`] chooses among them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use ipnet::Ipv4Net;
use meshwork_ipam::{PoolError, Pools};
use meshwork_wire::frame;
use serde::{Deserialize, Serialize};

/// Room for both sides of a partition to reach the limit on pools.
pub(super) const MAX_DEFINITIONS: usize = 2048;

/// Removals that are remembered. A node that misses more than these can bring back a pool that it knew.
pub(super) const MAX_TOMBSTONES: usize = 1024;

/// The removals that earlier releases remember.
const RELEASED_TOMBSTONES: usize = 128;

/// The highest revision that advances the clock for other definitions, so that one forged entry cannot exhaust their revisions.
const MAX_CLOCK: u64 = u64::MAX / 2;

/// A pool as it was created.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(super) name: String,
    pub(super) cidr: Ipv4Net,
    pub(super) isolated: bool,
}

/// The hash of a [`Definition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PoolId([u8; 8]);

impl From<PoolId> for u64 {
    fn from(id: PoolId) -> Self {
        Self::from_be_bytes(id.0)
    }
}

impl PoolId {
    pub(super) fn hash(bytes: &[u8]) -> Self {
        Self(*digest(&SHA256, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl Definition {
    pub(super) fn id(&self) -> PoolId {
        PoolId::hash(&frame::encode(self))
    }

    pub(super) fn validate(&self, range: Ipv4Net) -> Result<(), PoolError> {
        Pools::new(range, [(self.name.clone(), self.cidr)]).map(drop)
    }

    pub(super) fn overlaps(&self, cidr: Ipv4Net) -> bool {
        self.cidr.contains(&cidr) || cidr.contains(&self.cidr)
    }
}

impl std::fmt::Display for Definition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}{})", self.name, self.cidr, if self.isolated { ", isolated" } else { "" })
    }
}

/// The state of one definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    revision: u64,
    /// `None` once it is removed.
    definition: Option<Definition>,
}

impl Entry {
    /// The greater rank wins. A creation beats a removal with the same revision, except the last, which could never be undone.
    const fn rank(&self) -> (u64, bool) {
        (self.revision, self.definition.is_some() != (self.revision == u64::MAX))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Catalog {
    range: Ipv4Net,
    entries: BTreeMap<PoolId, Entry>,
}

impl Catalog {
    pub(super) const fn new(range: Ipv4Net) -> Self {
        Self { range, entries: BTreeMap::new() }
    }

    /// Restores [`Self::encode`]. Definitions outside the range are dropped.
    pub(super) fn decode(range: Ipv4Net, bytes: &[u8]) -> Result<Self, frame::FrameError> {
        let mut catalog = Self::new(range);
        catalog.merge(frame::decode::<Vec<(PoolId, Entry)>>(bytes, meshwork_gossip::limits::MAX_STORE)?);
        Ok(catalog)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        frame::encode(&self.entries)
    }

    pub(super) const fn entries(&self) -> &BTreeMap<PoolId, Entry> {
        &self.entries
    }

    pub(super) fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.entries.values().filter_map(|entry| entry.definition.as_ref())
    }

    pub(super) fn was_removed(&self, definition: &Definition) -> bool {
        self.entries.get(&definition.id()).is_some_and(|entry| entry.definition.is_none())
    }

    /// Whether entries may have been evicted. The result of merging then depends on the order, so the caller must merge all
    /// peers' entries in one call.
    pub(super) fn is_full(&self) -> bool {
        let definitions = self.definitions().count();
        definitions >= MAX_DEFINITIONS || self.entries.len() - definitions >= MAX_TOMBSTONES
    }

    pub(super) fn insert(&mut self, definition: Definition) {
        self.write(definition.id(), Some(definition));
    }

    pub(super) fn remove(&mut self, definition: &Definition) {
        self.write(definition.id(), None);
    }

    fn write(&mut self, id: PoolId, definition: Option<Definition>) {
        let latest = self.entries.values().map(|entry| entry.revision).max().unwrap_or_default();
        let own = self.entries.get(&id).map_or(0, |entry| entry.revision);
        self.entries.insert(id, Entry { revision: own.max(latest.min(MAX_CLOCK)).saturating_add(1), definition });
        self.evict(MAX_TOMBSTONES);
    }

    /// Merges other nodes' entries and ignores invalid ones.
    pub(super) fn merge(&mut self, entries: impl IntoIterator<Item = (PoolId, Entry)>) {
        for (id, entry) in entries {
            let is_valid = |definition: &Definition| definition.id() == id && definition.validate(self.range).is_ok();
            if self.entries.get(&id).is_none_or(|known| known.rank() < entry.rank())
                && entry.definition.iter().all(is_valid)
            {
                self.entries.insert(id, entry);
            }
        }
        self.evict(MAX_TOMBSTONES);
    }

    /// Without the removals that an earlier release would discard, which would take the room of definitions in its 64 KB.
    pub(super) fn for_older_release(&self) -> Self {
        let mut catalog = self.clone();
        catalog.evict(RELEASED_TOMBSTONES);
        catalog
    }

    /// Keeps the oldest definitions and the newest tombstones.
    fn evict(&mut self, max_tombstones: usize) {
        let keys = |removed: bool| {
            let entries = self.entries.iter().filter(|(_, entry)| entry.definition.is_none() == removed);
            entries.map(|(id, entry)| (entry.revision, *id)).collect::<Vec<_>>()
        };
        let (mut definitions, mut tombstones) = (keys(false), keys(true));
        definitions.sort_unstable();
        tombstones.sort_unstable_by_key(|key| Reverse(*key));
        for (_, id) in definitions.iter().skip(MAX_DEFINITIONS).chain(tombstones.iter().skip(max_tombstones)) {
            self.entries.remove(id);
        }
    }
}
