//! A replica of one origin's entries with its signed manifest, and a pool for sharing replicas.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use meshwork_wire::record::{LinkRecord, Links, Peers, Store};
use meshwork_wire::{Incarnation, PeerId, frame};

use crate::frames::{Delta, Manifest, ShortVersion, Summary, Version};
use crate::hash::{ShortHash, sha256, short_hash};
use crate::limits::{HUB_DEGREE, MAX_VALUE};
use crate::store::block::{Block, Changes, InvalidState};

/// Domain separation label for Merkle leaves.
const LEAF: &[u8] = b"meshwork leaf v1";

/// Minimum pool size at which unused replicas are purged.
const MIN_PURGE_SIZE: usize = 1024;

/// The latest known state of an origin. The block matches the manifest's root hash.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) manifest: Manifest,
    pub(crate) block: Block,
    /// Merkle leaf hash of the origin and version.
    pub(crate) leaf: ShortHash,
    /// Number of advertised links.
    pub(crate) degree: u32,
    /// The remote ends of a hub's links, sorted. Its block is too long to scan for every update that it forwards.
    hub_links: Box<[PeerId]>,
    /// Hash of the advertised cluster name.
    pub(crate) cluster: u64,
}

impl Replica {
    /// `block` must match the root hash in `manifest`.
    pub(crate) fn new(manifest: Manifest, block: Block) -> Self {
        let leaf = short_hash(&sha256(&[LEAF, &frame::encode(&(manifest.origin, manifest.version))]));
        let degree = u32::try_from(peers_in(&block).count()).unwrap_or(u32::MAX);
        let cluster = cluster_in(&block);
        let hub_links = if degree as usize > HUB_DEGREE { peers_in(&block).collect() } else { Box::default() };
        Self { manifest, block, leaf, degree, hub_links, cluster }
    }

    /// Returns whether the origin advertises a link to `peer`.
    pub(crate) fn has_link(&self, peer: PeerId) -> bool {
        match self.hub_links.is_empty() {
            true => claims_link(&self.block, peer),
            false => self.hub_links.binary_search(&peer).is_ok(),
        }
    }

    pub(crate) const fn version(&self) -> Version {
        self.manifest.version
    }

    pub(crate) fn short_version(&self) -> ShortVersion {
        self.manifest.version.short_version()
    }

    pub(crate) fn summary(&self, origin: PeerId) -> Summary {
        Summary {
            origin,
            short_version: self.short_version(),
            size: u32::try_from(self.block.bytes().len()).unwrap_or(u32::MAX),
        }
    }

    pub(crate) const fn incarnation(&self) -> Incarnation {
        self.manifest.version.incarnation
    }
}

/// Returns an origin's advertised links, sorted by peer.
pub(crate) fn links_in(block: &Block) -> impl Iterator<Item = (PeerId, LinkRecord)> {
    let decode = |(key, value): (&[u8], &[u8])| Some((peer_in(key)?, frame::decode(value, MAX_VALUE).ok()?));
    block.of_store(Links::ID).filter_map(decode)
}

/// Returns the remote ends of an origin's advertised links, sorted.
pub(crate) fn peers_in(block: &Block) -> impl Iterator<Item = PeerId> {
    block.of_store(Links::ID).filter_map(|(key, _)| peer_in(key))
}

/// Hashes the cluster name, the second field of the peer record.
fn cluster_in(block: &Block) -> u64 {
    let names = block.of_store(Peers::ID).find_map(|(_, record)| frame::decode_first::<(String, String)>(record).ok());
    names.map_or(0, |(_, cluster)| {
        let mut hasher = DefaultHasher::new();
        cluster.hash(&mut hasher);
        hasher.finish()
    })
}

/// Returns whether the origin advertises a link to `peer`.
pub(crate) fn claims_link(block: &Block, peer: PeerId) -> bool {
    peers_in(block).any(|far| far == peer)
}

/// Decodes a link key without serde, because this is the most frequent read.
pub(crate) fn peer_in(key: &[u8]) -> Option<PeerId> {
    let (format, id) = key.split_first()?;
    id.try_into().ok().filter(|_| *format == frame::FORMAT).map(PeerId)
}

/// A cache of verified replicas shared by the nodes in one process, so that a simulation stores and verifies each only
/// once. The default pool, used by the daemon, caches nothing.
#[derive(Debug, Default)]
pub struct Pool(Option<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// Keyed by manifest signature.
    states: HashMap<[u8; 64], Weak<Replica>>,
    review_at: usize,
}

impl Pool {
    /// Creates a pool with sharing enabled.
    #[must_use]
    pub fn shared() -> Self {
        Self(Some(Mutex::default()))
    }

    pub(crate) fn find(&self, manifest: &Manifest) -> Option<Arc<Replica>> {
        let shared = self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        let state = shared.states.get(&manifest.signature.0)?.upgrade();
        state.filter(|state| state.manifest == *manifest)
    }

    pub(crate) fn keep(&self, state: Replica) -> Arc<Replica> {
        let state = Arc::new(state);
        if let Some(shared) = &self.0 {
            let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
            if shared.states.len() >= shared.review_at.max(MIN_PURGE_SIZE) {
                shared.states.retain(|_, state| state.strong_count() > 0);
                shared.review_at = shared.states.len() * 2;
            }
            shared.states.insert(state.manifest.signature.0, Arc::downgrade(&state));
        }
        state
    }

    /// Verifies the origin's signature.
    pub(crate) fn is_signed(&self, manifest: &Manifest) -> bool {
        self.find(manifest).is_some() || manifest.is_valid()
    }

    /// Builds a replica from a snapshot whose manifest was [verified](Self::is_signed).
    pub(crate) fn parse(&self, manifest: Manifest, bytes: &[u8]) -> Result<Arc<Replica>, InvalidState> {
        match self.find(&manifest) {
            Some(known) if known.block.bytes() == bytes => Ok(known),
            _ => self.state(manifest, Block::parse(bytes)?),
        }
    }

    fn state(&self, manifest: Manifest, block: Block) -> Result<Arc<Replica>, InvalidState> {
        match self.find(&manifest) {
            Some(known) if known.block == block => Ok(known),
            Some(_) => Err(InvalidState::Root),
            None if block.root() == manifest.version.root => Ok(self.keep(Replica::new(manifest, block))),
            None => Err(InvalidState::Root),
        }
    }

    /// Builds a replica by applying a verified delta to `base`.
    pub(crate) fn after(&self, base: &Block, delta: Delta) -> Result<Arc<Replica>, InvalidState> {
        let mut changes: Changes = delta.removals.into_iter().map(|name| (name, None)).collect();
        changes.extend(delta.upserts.into_iter().map(|entry| (entry.name, Some(entry.value))));
        self.state(delta.manifest, base.with(&changes)?)
    }
}
