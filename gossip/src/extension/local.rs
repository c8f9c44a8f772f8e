//! Writes and signs this node's extension.

use std::time::{Duration, Instant};

use meshwork_wire::record::{Layout, Store};
use meshwork_wire::{Incarnation, PeerId, frame};

use super::messages::ExtensionManifest;
use super::replica::ExtensionReplica;
use super::rows::Rows;
use super::{Anchor, Anchors, copies};
use crate::event::PublishError;
use crate::frames::{Name, Version};
use crate::gossip::Gossip;
use crate::limits::{COPY_PERIOD, EXTENSION_THRESHOLD, MAX_ORIGIN, SIGN_INTERVAL, SIGNED_BYTES_PER_MILLISECOND};
use crate::store::block::{Block, LimitExceeded, cost};
use crate::store::name;

/// This node's extensible stores.
#[derive(Debug, Default)]
pub(super) struct Local {
    rows: Rows,
    /// `None` while the entries are in the base map. They return there only after a restart.
    extended_at: Option<Instant>,
    is_unsigned: bool,
    pub(super) signed: Option<ExtensionReplica>,
    has_copies: bool,
    /// The entries for which the base map had no room when it last had copies.
    uncopied: usize,
}

impl Gossip {
    /// Lets the stores with an extensible [`Layout`] grow to [`MAX_STORE`](crate::limits::MAX_STORE) bytes each, and reads
    /// such stores of peers in full. Call it before anything is published or received.
    ///
    /// # Errors
    /// [`PublishError`] if the local map is already full.
    pub fn enable_extensions(&mut self, now: Instant) -> Result<(), PublishError> {
        self.put::<Anchors>(now, &(), &Anchor::default())?;
        self.extensions.local.get_or_insert_default();
        Ok(())
    }

    /// Returns the size of this node's entries in a store, before any items are shared.
    #[must_use]
    pub fn own_bytes_in<S: Store>(&self) -> usize {
        match self.own_rows::<S>() {
            Some(rows) => rows.sizes().get(&S::ID).copied().unwrap_or(0),
            None => self.members.draft.of_store(S::ID).map(|(key, value)| cost(key, value)).sum(),
        }
    }

    /// Returns how many of this node's entries its [older peers](Self::older_peers) do not see.
    #[must_use]
    pub fn uncopied_entries(&self) -> usize {
        self.extensions.local.as_ref().map_or(0, |local| local.uncopied)
    }

    /// Returns this node's entries if the store is extensible.
    pub(crate) fn own_rows<S: Store>(&self) -> Option<&Rows> {
        self.extensions.local.as_ref().filter(|_| S::LAYOUT != Layout::Base).map(|local| &local.rows)
    }

    /// Returns the extension from which a store of `origin` is to be read.
    pub(crate) fn extension_for<S: Store>(&self, origin: PeerId) -> Option<&Block> {
        (S::LAYOUT != Layout::Base).then(|| self.extensions.block(origin))?
    }

    pub(crate) fn is_extended(&self) -> bool {
        self.extensions.local.as_ref().is_some_and(|local| local.extended_at.is_some())
    }

    /// Sets or removes an entry of an extensible store. Returns whether it changed.
    pub(crate) fn change_extensible<S: Store>(
        &mut self,
        now: Instant,
        name: Name,
        value: Option<&S::Value>,
    ) -> Result<bool, LimitExceeded> {
        let encoded = value.map(frame::encode);
        let local = self.extensions.local.as_mut().filter(|local| local.rows.value(&name) != encoded.as_deref());
        let Some(local) = local else { return Ok(false) };
        match value.zip(encoded.clone()) {
            Some((value, encoded)) => local.rows.put::<S>(&name, value.clone(), encoded)?,
            None => drop(local.rows.remove(&name)),
        }
        let is_small = local.extended_at.is_none() && local.rows.sizes().values().sum::<usize>() <= EXTENSION_THRESHOLD;
        let size = cost(&name.key, encoded.as_deref().unwrap_or_default());
        if !is_small || self.change(now, name, encoded, size, Duration::ZERO).is_err() {
            self.extend(now);
        }
        Ok(true)
    }

    fn extend(&mut self, now: Instant) {
        let Some(local) = &mut self.extensions.local else { return };
        if local.extended_at.is_none() {
            (local.extended_at, local.has_copies) = (Some(now), true);
            let rest = self.members.draft.entries().filter(|entry| !local.rows.sizes().contains_key(&entry.store));
            self.members.draft = Block::from_sorted(rest);
        }
        local.is_unsigned = true;
        let hashing = Duration::from_millis((local.rows.rows_size() / SIGNED_BYTES_PER_MILLISECOND) as u64);
        self.schedule_signing(now, name::<Anchors>(&()), SIGN_INTERVAL.max(hashing), Duration::ZERO);
    }

    /// Starts or stops copying. A new extension has copies for a while, because peers read those until they have fetched it, and
    /// because a node that has just started does not know its peers' releases.
    pub(crate) fn review_copies(&mut self, now: Instant) {
        let Some(Local { extended_at: Some(since), has_copies, .. }) = &mut self.extensions.local else { return };
        if *has_copies && self.links.is_empty() {
            *since = now;
        }
        let needs_copies = now < *since + COPY_PERIOD || !self.extensions.older.is_empty();
        if std::mem::replace(has_copies, needs_copies) != needs_copies {
            self.schedule_signing(now, name::<Anchors>(&()), Duration::ZERO, Duration::ZERO);
        }
    }

    /// Signs the extension if it has changed, and returns the base map to publish with it.
    pub(crate) fn base_to_publish(&mut self, incarnation: Incarnation, sequence: u64) -> Block {
        let draft = &self.members.draft;
        let (Some(local @ Local { extended_at: Some(_), .. }), Some(previous)) =
            (&mut self.extensions.local, self.members.of(self.id))
        else {
            return draft.clone();
        };
        let has_changed = std::mem::take(&mut local.is_unsigned);
        let signed = match local.signed.take() {
            Some(signed) if !has_changed && signed.version().incarnation == incarnation => signed,
            before => {
                let block = local.rows.block();
                let version = Version { incarnation, sequence, root: block.root() };
                let changed = before.as_ref().map(|before| before.block().changed_names(&block));
                let manifest = ExtensionManifest::sign(&self.identity, version, &block);
                ExtensionReplica::new(manifest, block, before.zip(changed))
            }
        };
        let version = local.signed.insert(signed).version();
        let copies = local.has_copies.then(|| copies::choose(&local.rows, &previous.block, MAX_ORIGIN - draft.size()));
        local.uncopied = copies.as_ref().map_or(0, |copies| local.rows.len() - copies.len());
        let mut changes = copies.unwrap_or_default();
        let anchor = Anchor { sequence: version.sequence.to_be_bytes(), root: version.root };
        changes.insert(name::<Anchors>(&()), Some(frame::encode(&anchor)));
        draft.with(&changes).expect("the anchor keeps its size, and the copies fit in the remaining room")
    }
}
