//! One origin's extension, with what is needed to pass it on.

use std::collections::VecDeque;
use std::time::Instant;

use meshwork_wire::frame;

use super::messages::{ExtensionManifest, FRAGMENT_SIZE, Fragment, Request, WINDOW};
use crate::frames::{Name, ShortVersion};
use crate::limits::MAX_PULL_DURATION;
use crate::store::block::Block;

/// One changed row is remembered per this many bytes of the block. A peer that is further behind gets a snapshot, which then
/// costs no more than this per change.
const BYTES_PER_CHANGE: usize = 1024;

/// The latest known extension of an origin. The block matches the manifest.
#[derive(Debug)]
pub(super) struct ExtensionReplica {
    manifest: ExtensionManifest,
    block: Block,
    /// Changed rows, each with a sequence number at or after its change, oldest first.
    history: VecDeque<(u64, Name)>,
    /// The history has all changes after this sequence number.
    history_start: u64,
    /// The snapshot that peers are fetching, and until when it is kept. A long transfer could not finish under constant change.
    pinned: Option<(ExtensionManifest, Block, Instant)>,
}

impl ExtensionReplica {
    /// `before` is the previous version with all rows that changed since, if those are known.
    pub(super) fn new(manifest: ExtensionManifest, block: Block, before: Option<(Self, Vec<Name>)>) -> Self {
        let (sequence, limit) = (manifest.version.sequence, block.bytes().len() / BYTES_PER_CHANGE);
        let Some((mut replica, changed)) =
            before.filter(|(before, _)| before.version().incarnation == manifest.version.incarnation)
        else {
            return Self { manifest, block, history: VecDeque::new(), history_start: sequence, pinned: None };
        };
        for name in changed {
            replica.history.push_back((sequence, name));
            while replica.history.len() > limit
                && let Some((forgotten, _)) = replica.history.pop_front()
            {
                replica.history_start = forgotten;
            }
        }
        Self { manifest, block, ..replica }
    }

    pub(super) const fn block(&self) -> &Block {
        &self.block
    }

    pub(super) fn version(&self) -> ShortVersion {
        self.manifest.version.short_version()
    }

    pub(super) fn release_snapshot(&mut self, now: Instant) {
        self.pinned.take_if(|(.., until)| now >= *until);
    }

    /// Answers a request that this version meets.
    pub(super) fn fragments(&mut self, now: Instant, request: &Request) -> Vec<Fragment> {
        if let Some(delta) = self.delta(request) {
            return window(self.manifest, Some(delta.len()), &delta, 0);
        }
        self.release_snapshot(now);
        let pinned = self.pinned.take().filter(|(manifest, ..)| request.is_met_by(manifest.version.short_version()));
        let (manifest, block, _) = pinned.unwrap_or_else(|| (self.manifest, self.block.clone(), now));
        let resumed = request.resume.filter(|(version, _)| *version == manifest.version.short_version());
        let fragments = window(manifest, None, block.bytes(), resumed.map_or(0, |(_, offset)| offset));
        self.pinned = (manifest.length > WINDOW).then(|| (manifest, block, now + MAX_PULL_DURATION));
        fragments
    }

    fn delta(&self, request: &Request) -> Option<Vec<u8>> {
        let held = request.held.filter(|held| {
            request.accepts_delta && held.incarnation == request.incarnation && held.sequence >= self.history_start
        })?;
        let changed = self.history.iter().filter(|(sequence, _)| *sequence > held.sequence);
        let changes = self.block.values_of(changed.map(|(_, name)| name.clone()));
        Some(frame::encode(&changes)).filter(|delta| delta.len() <= WINDOW)
    }
}

/// At least one fragment, even of an empty block.
fn window(manifest: ExtensionManifest, delta: Option<usize>, bytes: &[u8], start: usize) -> Vec<Fragment> {
    let offsets = (start..bytes.len().max(1)).step_by(FRAGMENT_SIZE).take(WINDOW / FRAGMENT_SIZE);
    let slice = |offset: usize| bytes.get(offset..bytes.len().min(offset + FRAGMENT_SIZE)).unwrap_or_default();
    offsets.map(|offset| Fragment { manifest, delta, offset, bytes: slice(offset).to_vec() }).collect()
}
