//! Replication by push, pull and anti-entropy. This file applies received deltas.

mod anti_entropy;
pub(crate) mod merkle;
pub(crate) mod pull;
mod push;
mod receive;
mod serve;

use std::sync::Arc;
use std::time::Instant;

use meshwork_wire::record::{Links, Store};
use meshwork_wire::{PeerId, frame};
use serde_bytes::ByteBuf;

use crate::event::ReceiveError;
use crate::frames::{Delta, Manifest, Summary, Version};
use crate::gossip::Gossip;
use crate::limits::MAX_FRAME;
use crate::link::LinkSet;
use crate::store::block::{Block, InvalidState};
use crate::store::replica::Replica;

/// The assumed size of a snapshot whose size was not announced.
pub(crate) const DEFAULT_SNAPSHOT_SIZE: u32 = 2048;

impl Gossip {
    /// Applies each delta independently and returns the first error.
    pub(crate) fn on_changes(&mut self, now: Instant, from: PeerId, changes: Vec<ByteBuf>) -> Result<(), ReceiveError> {
        let mut outcome = Ok(());
        for bytes in changes {
            outcome = outcome.and(self.on_delta(now, from, &bytes, false));
        }
        outcome
    }

    /// Applies and relays a delta, or pulls the origin if the base is missing. Most deltas arrive on several links;
    /// duplicates are discarded after decoding only the manifest.
    pub(crate) fn on_delta(
        &mut self,
        now: Instant,
        from: PeerId,
        bytes: &[u8],
        low_priority: bool,
    ) -> Result<(), ReceiveError> {
        let manifest: Manifest = frame::decode_first(bytes)?;
        let (origin, version) = (manifest.origin.peer_id(), manifest.version);
        if origin == self.id {
            return self.on_own_manifest(from, &manifest);
        }
        let summary = Summary { origin, short_version: version.short_version(), size: DEFAULT_SNAPSHOT_SIZE };
        if self.members.of(origin).is_some_and(|held| held.version() >= version) {
            self.compare(from, &summary, false);
            return Ok(());
        }
        let delta: Delta = frame::decode(bytes, MAX_FRAME)?;
        self.signature_checks += 1;
        if !self.pool.is_signed(&manifest) {
            return Err(ReceiveError::Forged(origin));
        }
        let Some(base) = self.base_of(now, from, origin, version, delta.from)? else {
            self.want(from, &summary);
            return Ok(());
        };
        let before = self.members.of(origin).map(|held| held.short_version());
        match self.pool.after(&base, delta) {
            Ok(replica) => {
                self.counters.deltas += 1;
                let served = self.served_by(from);
                let number = self.install(now, from, origin, replica, &served, low_priority);
                self.note_change(number, before, low_priority, bytes.into());
                Ok(())
            }
            Err(InvalidState::LimitExceeded) => Err(ReceiveError::TooLarge(origin)),
            Err(InvalidState::Root) => {
                self.want(from, &summary);
                Err(ReceiveError::Altered(origin))
            }
        }
    }

    /// Returns a delta's base block, if available.
    fn base_of(
        &mut self,
        now: Instant,
        from: PeerId,
        origin: PeerId,
        version: Version,
        sequence: u64,
    ) -> Result<Option<Block>, ReceiveError> {
        if let Some(held) = self.members.of(origin) {
            let same_incarnation = held.incarnation() == version.incarnation;
            return Ok(match sequence {
                _ if same_incarnation => (held.version().sequence == sequence).then(|| held.block.clone()),
                0 => Some(Block::default()),
                _ => None,
            });
        }
        if self.members.is_full() {
            return Err(ReceiveError::TooManyMembers(origin));
        }
        Ok((sequence == 0 && !self.members.ignores(origin) && self.admits(now, from, origin)).then(Block::default))
    }

    /// Installs a newer replica and queues it on all links except those that have it or are `served` by another node.
    /// Returns the member index. `low_priority` means that the update does not affect membership.
    pub(crate) fn install(
        &mut self,
        now: Instant,
        from: PeerId,
        origin: PeerId,
        replica: Arc<Replica>,
        served: &LinkSet,
        low_priority: bool,
    ) -> u32 {
        let number = self.learn(now, origin, replica.manifest.origin, replica.incarnation());
        let before = self.members.block(number).cloned().unwrap_or_default();
        let stores = before.difference(&replica.block);
        let short_version = replica.short_version();
        if stores.contains(&Links::ID) && !low_priority {
            self.expedite_link_changes(now, &before, &replica.block);
        }
        self.members.install(number, replica);
        self.installed = now;
        if stores.contains(&Links::ID) {
            self.routes_stale = true;
            self.members.links_changed(number, &before);
        }
        self.emit_changed(&stores, origin);
        self.follow_anchor(origin, from);
        let mut informed = self.satisfied(origin, short_version);
        informed.merge(served);
        self.links.get(&from).into_iter().for_each(|link| informed.insert(link.slot));
        self.broadcast(number, informed);
        number
    }
}
