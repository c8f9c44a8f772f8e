//! Typed stores: writes local entries and reads those of any origin.

pub(crate) mod block;
pub(crate) mod delta_cache;
pub(crate) mod local;
#[cfg(feature = "adversary")]
pub(crate) mod pooled_frame;
pub(crate) mod replica;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use meshwork_wire::record::{Links, Store};
use meshwork_wire::{PeerId, frame};

use crate::event::PublishError;
use crate::extension::rows;
use crate::frames::{Delta, Entry, Name, ShortVersion};
use crate::gossip::Gossip;
use crate::limits::{LINK_SIGN_INTERVAL, MAX_BATCH, MAX_KEY, MAX_SPLIT_VALUE, MAX_VALUE, SIGN_INTERVAL};
use crate::membership::SELF;
use crate::store::block::{Block, Changes, LimitExceeded, cost};
use crate::store::replica::{claims_link, peer_in};

impl Gossip {
    /// Publishes a local entry, replacing any with the same key. An unchanged value is a no-op.
    ///
    /// # Errors
    /// [`PublishError`] if a size limit is exceeded. The previous entry is kept.
    pub fn put<S: Store>(&mut self, now: Instant, key: &S::Key, value: &S::Value) -> Result<(), PublishError> {
        self.put_within::<S>(now, key, value, Duration::ZERO)
    }

    /// Like [`Self::put`], but publication may be delayed by `delay` for batching.
    pub(crate) fn put_within<S: Store>(
        &mut self,
        now: Instant,
        key: &S::Key,
        value: &S::Value,
        delay: Duration,
    ) -> Result<(), PublishError> {
        self.observe(now);
        if self.own_rows::<S>().is_some() {
            return Ok(self.change_extensible::<S>(now, name::<S>(key), Some(value)).map(drop)?);
        }
        let (name, value) = (name::<S>(key), frame::encode(value));
        if self.members.draft.value(&name) == Some(&value) {
            return Ok(());
        }
        let size = cost(&name.key, &value);
        self.change(now, name, Some(value), size, delay)?;
        Ok(())
    }

    /// Removes a local entry. Returns whether it existed.
    pub fn remove<S: Store>(&mut self, now: Instant, key: &S::Key) -> bool {
        self.remove_within::<S>(now, key, Duration::ZERO)
    }

    /// Like [`Self::remove`], but publication may be delayed by `delay` for batching.
    pub(crate) fn remove_within<S: Store>(&mut self, now: Instant, key: &S::Key, delay: Duration) -> bool {
        self.observe(now);
        let name = name::<S>(key);
        if self.own_rows::<S>().is_some() {
            return self.change_extensible::<S>(now, name, None) == Ok(true);
        }
        let there = self.members.draft.value(&name).is_some();
        let size = cost(&name.key, &[]);
        there && self.change(now, name, None, size, delay).is_ok()
    }

    /// Returns the value that `origin` published under `key`.
    #[must_use]
    pub fn get<S: Store>(&self, origin: PeerId, key: &S::Key) -> Option<S::Value> {
        let name = name::<S>(key);
        let value = if let Some(rows) = self.own_rows::<S>().filter(|_| origin == self.id) {
            rows.value(&name)?
        } else if let Some(extension) = self.extension_for::<S>(origin) {
            return self.decoded(rows::read::<S>(extension, Some(&name.key)).next()?).map(|(_, value)| value);
        } else {
            self.members.block(self.members.find(origin)?)?.value(&name)?
        };
        self.decoded(frame::decode(value, MAX_SPLIT_VALUE).ok())
    }

    /// Returns a store's entries from all origins, including this node, sorted by origin. Undecodable entries are
    /// skipped and counted.
    pub fn entries<S: Store>(&self) -> impl Iterator<Item = (PeerId, S::Key, S::Value)> {
        let origins = self.members.blocks().map(|(origin, _)| origin);
        origins.flat_map(|origin| self.entries_of::<S>(origin).map(move |(key, value)| (origin, key, value)))
    }

    /// Returns the size of the local entries, as counted towards [`MAX_ORIGIN`](crate::limits::MAX_ORIGIN).
    #[must_use]
    pub fn own_bytes(&self) -> usize {
        self.members.draft.size()
    }

    /// Returns this node's entries in a store.
    pub fn own<S: Store>(&self) -> impl Iterator<Item = (S::Key, S::Value)> {
        self.entries_of::<S>(self.id)
    }

    /// Returns a store's entries in the recovered state that superseded the local one.
    pub fn former<S: Store>(&self) -> impl Iterator<Item = (S::Key, S::Value)> {
        self.former.iter().flat_map(|replica| self.read::<S>(self.id, &replica.block))
    }

    /// Returns the entries of `origin` in a store.
    pub fn entries_of<S: Store>(&self, origin: PeerId) -> impl Iterator<Item = (S::Key, S::Value)> {
        let own = self.own_rows::<S>().filter(|_| origin == self.id);
        let base = self.members.find(origin).and_then(|number| self.members.block(number)).filter(|_| own.is_none());
        let own = own.into_iter().flat_map(|rows| rows.of_store(S::ID)).filter_map(decode::<S>);
        own.chain(base.into_iter().flat_map(move |base| self.read::<S>(origin, base)))
    }

    /// Reads a store from an origin's extension, or from its base map if there is none.
    fn read<S: Store>(&self, origin: PeerId, base: &Block) -> impl Iterator<Item = (S::Key, S::Value)> {
        let mut extended = self.extension_for::<S>(origin).map(|block| rows::read::<S>(block, None));
        let mut base = base.of_store(S::ID);
        let entries = std::iter::from_fn(move || match &mut extended {
            Some(extended) => extended.next(),
            None => base.next().map(decode::<S>),
        });
        entries.filter_map(|entry| self.decoded(entry))
    }

    fn decoded<T>(&self, value: Option<T>) -> Option<T> {
        if value.is_none() {
            self.undecodable.fetch_add(1, Ordering::Relaxed);
        }
        value
    }

    /// Updates the draft. Pending changes are signed first if the delta would outgrow a frame.
    pub(crate) fn change(
        &mut self,
        now: Instant,
        name: Name,
        value: Option<Vec<u8>>,
        size: usize,
        delay: Duration,
    ) -> Result<(), LimitExceeded> {
        if self.unsigned_size + size > MAX_BATCH {
            self.sign_changes(now);
        }
        let draft = self.members.draft.with(&Changes::from([(name.clone(), value)]))?;
        let before = std::mem::replace(&mut self.members.draft, draft);
        let links_changed = name.store == Links::ID;
        self.unsigned_size += size;
        self.schedule_signing(now, name, if links_changed { LINK_SIGN_INTERVAL } else { SIGN_INTERVAL }, delay);
        if links_changed {
            self.routes = None;
            self.members.links_changed(SELF, &before);
            self.settle(now);
        }
        Ok(())
    }

    /// Has a changed entry signed no sooner than `interval` after the last signature, and `delay` from now.
    pub(crate) fn schedule_signing(&mut self, now: Instant, name: Name, interval: Duration, delay: Duration) {
        self.unsigned.insert(name);
        self.urgent |= delay.is_zero();
        let interval = interval.max(self.backoff());
        let due = self.signed.map_or(now, |signed| now.max(signed + interval)).max(now + delay);
        self.sign_at = Some(self.sign_at.map_or(due, |at| at.min(due)));
        self.arm(due);
    }

    /// Expedites a delayed local link change when another member loses its link to the same peer. The local link may be
    /// the last path to that peer, or the last advertisement of a dead one.
    pub(crate) fn expedite_link_changes(&mut self, now: Instant, before: &Block, after: &Block) {
        let Some(at) = self.sign_at.filter(|at| *at > now) else { return };
        let unpublished: Vec<PeerId> = self.unsigned.iter().filter_map(linked_peer).collect();
        let taken_back = |peer: &PeerId| claims_link(before, *peer) && !claims_link(after, *peer);
        if unpublished.iter().any(taken_back) {
            let due = self.signed.map_or(now, |signed| now.max(signed + LINK_SIGN_INTERVAL));
            self.sign_at = Some(due.min(at));
            self.urgent = true;
            self.arm(due);
        }
    }

    /// Signs the pending changes if they are due.
    pub(crate) fn sign_due(&mut self, now: Instant) {
        if self.sign_at.is_some_and(|at| at <= now) {
            self.sign_changes(now);
            self.flush_updates(now);
        }
    }

    /// Signs the pending changes and queues the delta on all links. Changes are batched until the signing interval has
    /// passed and the driver polls, so that they share one signature.
    pub(crate) fn sign_changes(&mut self, now: Instant) {
        self.sign_at = None;
        if self.unsigned.is_empty() {
            return;
        }
        self.signed = Some(now);
        self.unsigned_size = 0;
        let mut names = std::mem::take(&mut self.unsigned);
        let (before, previous) = (self.own_replica().short_version(), self.own_replica().block.clone());
        let ShortVersion { incarnation, sequence: from, .. } = before;
        self.publish(incarnation, from + 1);
        let block = &self.own_replica().block;
        if self.is_extended() {
            names.extend(previous.changed_names(block));
        }
        let (mut upserts, mut removals) = (Vec::new(), Vec::new());
        for (name, value) in block.values_of(names) {
            match value {
                Some(value) => upserts.push(Entry { name, value }),
                None => removals.push(name),
            }
        }
        let manifest = self.own_replica().manifest;
        let low_priority = !std::mem::take(&mut self.urgent);
        let delta = frame::encode(&Delta { manifest, from, upserts, removals });
        // All copies of an extension can change at once. An empty chain makes neighbours pull a snapshot instead.
        match delta.len() > MAX_BATCH + MAX_VALUE {
            true => drop(self.fresh.insert(SELF, Vec::new())),
            false => self.note_change(SELF, Some(before), low_priority, delta.into()),
        }
    }
}

impl From<LimitExceeded> for PublishError {
    fn from(excess: LimitExceeded) -> Self {
        match excess {
            LimitExceeded::Entry => Self::Entry,
            LimitExceeded::Origin => Self::Origin,
        }
    }
}

fn decode<S: Store>((key, value): (&[u8], &[u8])) -> Option<(S::Key, S::Value)> {
    frame::decode(key, MAX_KEY).ok().zip(frame::decode(value, MAX_SPLIT_VALUE).ok())
}

/// Returns the peer that a link entry refers to.
fn linked_peer(name: &Name) -> Option<PeerId> {
    (name.store == Links::ID).then(|| peer_in(&name.key))?
}

pub(crate) fn name<S: Store>(key: &S::Key) -> Name {
    Name { store: S::ID, key: frame::encode(key) }
}
