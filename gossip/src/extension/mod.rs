//! A second, larger map per origin, for the stores that grow with its pods.
//!
//! Earlier releases reject a *base* map above 64 KB. Once the extensible stores outgrow a small threshold, their origin
//! therefore moves all of them into an *extension* with a manifest of its own. The base map names the extension's version in
//! its *anchor*, so dissemination and anti-entropy of the base map cover the extension at no idle cost. Readers see one signed
//! version of an extension at a time, and keep it until the next has arrived.

mod copies;
mod fetch;
mod local;
pub(crate) mod messages;
mod replica;
pub(crate) mod rows;
mod serve;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_wire::record::{Store, StoreId};
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};

use self::fetch::Fetch;
use self::local::Local;
use self::replica::ExtensionReplica;
use crate::frames::ShortVersion;
use crate::gossip::Gossip;
use crate::hash::ShortHash;
use crate::limits::MAX_VALUE;
use crate::store::block::Block;
use crate::store::replica::Replica;

/// One entry per origin that reads extensions.
struct Anchors;

impl Store for Anchors {
    const ID: StoreId = StoreId(48);
    const NAME: &'static str = "extension";
    type Key = ();
    type Value = Anchor;
}

/// The version of an extension, or zeros if there is none. The size is fixed, so that a full base map can still update it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Anchor {
    sequence: [u8; 8],
    root: ShortHash,
}

/// What the driver knows about a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// An ordinary member.
    #[default]
    Trusted,
    /// Its extension is accepted only while half of the memory for extensions is free.
    Restricted,
    /// It was removed or refused. Its extension is discarded, its requests are dropped, and no copies are published for it.
    Ignored,
}

/// The extensions of this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct Extensions {
    /// `None` until [`Gossip::enable_extensions`].
    local: Option<Local>,
    /// Under this node's own ID is the extension of the state that superseded the local one.
    held: BTreeMap<PeerId, ExtensionReplica>,
    /// The origins whose anchor is ahead of `held`.
    fetches: BTreeMap<PeerId, Fetch>,
    /// A lower bound on the time at which a fetch needs attention.
    pub(crate) due: Option<Instant>,
    /// The origins that read only base maps.
    older: BTreeSet<PeerId>,
    standings: BTreeMap<PeerId, Standing>,
}

impl Extensions {
    fn standing(&self, peer: PeerId) -> Standing {
        self.standings.get(&peer).copied().unwrap_or_default()
    }

    pub(crate) fn block(&self, origin: PeerId) -> Option<&Block> {
        self.held.get(&origin).map(ExtensionReplica::block)
    }
}

fn anchor_in(base: &Replica) -> Option<Anchor> {
    base.block.of_store(Anchors::ID).find_map(|(_, value)| frame::decode(value, MAX_VALUE).ok())
}

impl Gossip {
    /// Sets how a peer's extension is treated.
    pub fn set_standing(&mut self, peer: PeerId, standing: Standing) {
        if peer != self.id && self.members.of(peer).is_some() && self.extensions.standing(peer) != standing {
            self.extensions.standings.insert(peer, standing);
            self.follow_anchor(peer, peer);
        }
    }

    /// Returns whether the entries of `origin` are as recent as its base map.
    #[must_use]
    pub fn is_current(&self, origin: PeerId) -> bool {
        let held = self.extensions.held.get(&origin).map(ExtensionReplica::version);
        self.members.of(origin).is_some() && held >= self.anchor_of(origin)
    }

    /// Returns whether a node that has just started need not wait for the entries of `origin`: they have arrived, although later
    /// changes may not have, or they are stalled.
    #[must_use]
    pub fn is_loaded(&self, origin: PeerId) -> bool {
        let is_awaited = self.extensions.fetches.get(&origin).is_some_and(|it| !it.is_stalled(self.clock.observed()));
        self.members.of(origin).is_some() && (!is_awaited || self.extensions.held.contains_key(&origin))
    }

    /// Returns the peers whose release reads only base maps.
    #[must_use]
    pub const fn older_peers(&self) -> &BTreeSet<PeerId> {
        &self.extensions.older
    }

    /// Returns the version of the extension that an origin's base map names.
    fn anchor_of(&self, origin: PeerId) -> Option<ShortVersion> {
        let base = if origin == self.id { self.former.as_ref() } else { self.members.of(origin) }?;
        let Anchor { sequence, root } = anchor_in(base).filter(|anchor| *anchor != Anchor::default())?;
        Some(ShortVersion { incarnation: base.incarnation(), sequence: u64::from_be_bytes(sequence), root })
    }

    /// Starts or ends the fetch of an extension after `from` delivered a base map or an extension. Returns whether nothing is
    /// left to fetch.
    pub(crate) fn follow_anchor(&mut self, origin: PeerId, from: PeerId) -> bool {
        if self.extensions.local.is_none() {
            return true;
        }
        let base = self.members.of(origin);
        if base.is_none() {
            self.extensions.standings.remove(&origin);
        }
        let is_wanted = self.extensions.standing(origin) != Standing::Ignored;
        match is_wanted && origin != self.id && base.is_some_and(|base| anchor_in(base).is_none()) {
            true => self.extensions.older.insert(origin),
            false => self.extensions.older.remove(&origin),
        };
        let anchor = self.anchor_of(origin).filter(|_| is_wanted);
        if anchor.is_none()
            && let Some(dropped) = self.extensions.held.remove(&origin)
        {
            self.emit_switched(origin, dropped.block());
        }
        let is_current = self.extensions.held.get(&origin).map(ExtensionReplica::version) >= anchor;
        match is_current {
            true => drop(self.extensions.fetches.remove(&origin)),
            false => self.start_fetch(origin, from),
        }
        is_current
    }

    /// Reports the stores that may read differently once an extension replaces the copies in the base map, or the reverse.
    fn emit_switched(&mut self, origin: PeerId, extension: &Block) {
        let base = self.members.of(origin).map(|base| &base.block);
        let stores = base.into_iter().chain([extension]).flat_map(|block| block.difference(&Block::default()));
        let stores = Vec::from_iter(stores.filter(|_| origin != self.id));
        self.emit_changed(&stores, origin);
    }
}
