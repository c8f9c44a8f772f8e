//! Handles pull responses: reassembles snapshots and applies requested deltas.

use std::time::Instant;

use meshwork_wire::{PeerId, frame};

use crate::event::ReceiveError;
use crate::frames::{Manifest, Part, PulledDelta};
use crate::gossip::Gossip;
use crate::limits::{MAX_BATCH, MAX_PARTS};
use crate::link::{Link, LinkSet, Partial};
use crate::store::block::InvalidState;
use crate::sync::pull::Pull;

impl Gossip {
    /// Handles each snapshot part independently and returns the first error.
    pub(crate) fn on_states(&mut self, now: Instant, from: PeerId, parts: Vec<Part>) -> Result<(), ReceiveError> {
        let (mut outcome, mut latest) = (Ok(()), 0);
        for part in parts {
            outcome = outcome.and(self.on_part(now, from, part, &mut latest));
        }
        self.drop_skipped(from, latest);
        outcome
    }

    fn on_part(&mut self, now: Instant, from: PeerId, part: Part, latest: &mut u64) -> Result<(), ReceiveError> {
        let origin = part.manifest.origin.peer_id();
        let Some(link) = self.links.get_mut(&from) else { return Ok(()) };
        let Some(order) = self.pulls.get(&(origin, from)).map(|pull| pull.order) else {
            self.counters.unexpected += 1;
            return Ok(());
        };
        link.progress = now;
        let manifest = part.manifest;
        let result = match link.reassemble(part) {
            Ok(None) => return Ok(()),
            Ok(Some(bytes)) => self.apply_snapshot(now, from, origin, manifest, &bytes),
            Err(()) => Err(ReceiveError::TooLarge(origin)),
        };
        self.end_pull(origin, from);
        self.drop_source(origin, from);
        *latest = order.max(*latest);
        result
    }

    /// Applies each requested delta independently and returns the first error.
    pub(crate) fn on_pulled_deltas(
        &mut self,
        now: Instant,
        from: PeerId,
        answers: Vec<PulledDelta>,
    ) -> Result<(), ReceiveError> {
        let (mut outcome, mut latest) = (Ok(()), 0);
        for answer in answers {
            outcome = outcome.and(self.on_pulled_delta(now, from, &answer, &mut latest));
        }
        self.drop_skipped(from, latest);
        outcome
    }

    /// If the delta does not apply, other neighbours are tried, and anti-entropy repairs what remains.
    fn on_pulled_delta(
        &mut self,
        now: Instant,
        from: PeerId,
        answer: &PulledDelta,
        latest: &mut u64,
    ) -> Result<(), ReceiveError> {
        let manifest: Manifest = frame::decode_first(&answer.change)?;
        let origin = manifest.origin.peer_id();
        let Some(order) = self.pulls.get(&(origin, from)).map(|pull| pull.order) else {
            self.counters.unexpected += 1;
            return Ok(());
        };
        if let Some(link) = self.links.get_mut(&from) {
            link.progress = now;
        }
        let result = self.on_delta(now, from, &answer.change, answer.low_priority);
        self.end_pull(origin, from);
        self.drop_source(origin, from);
        *latest = order.max(*latest);
        result
    }

    /// Abandons pulls older than `order`. Responses are ordered, so the neighbour does not have that state.
    fn drop_skipped(&mut self, from: PeerId, order: u64) {
        let skipped = |(&(origin, asked), pull): (&(PeerId, PeerId), &Pull)| {
            (asked == from && pull.order < order).then_some(origin)
        };
        let skipped: Vec<PeerId> = self.pulls.iter().filter_map(skipped).collect();
        for origin in skipped {
            self.end_pull(origin, from);
            self.drop_source(origin, from);
        }
    }

    fn apply_snapshot(
        &mut self,
        now: Instant,
        from: PeerId,
        origin: PeerId,
        manifest: Manifest,
        bytes: &[u8],
    ) -> Result<(), ReceiveError> {
        if self.members.of(origin).is_some_and(|held| held.version() >= manifest.version) && origin != self.id {
            return Ok(());
        }
        self.signature_checks += 1;
        if !self.pool.is_signed(&manifest) {
            return Err(ReceiveError::Forged(origin));
        }
        let replica = self.pool.parse(manifest, bytes).map_err(|invalid| match invalid {
            InvalidState::LimitExceeded => ReceiveError::TooLarge(origin),
            InvalidState::Root => ReceiveError::Altered(origin),
        })?;
        if origin == self.id {
            self.on_own_manifest(from, &replica.manifest)?;
            self.store_recovered(from, replica);
        } else {
            self.counters.snapshots += 1;
            self.install(now, from, origin, replica, &LinkSet::default(), false);
        }
        Ok(())
    }
}

impl Link {
    /// Adds a part and returns the snapshot once complete. Parts must be in order, and a different manifest restarts
    /// reassembly.
    fn reassemble(&mut self, part: Part) -> Result<Option<Vec<u8>>, ()> {
        let Part { manifest, part, parts, bytes } = part;
        let mut partial = match self.partial.take() {
            Some(partial) if part > 0 && partial.manifest == manifest && partial.parts == parts => partial,
            _ => Partial { manifest, parts, next: 0, bytes: Vec::new() },
        };
        if parts > MAX_PARTS || part != partial.next || bytes.len() > MAX_BATCH {
            return Err(());
        }
        partial.next += 1;
        partial.bytes.extend(bytes);
        if partial.next >= parts {
            return Ok(Some(partial.bytes));
        }
        self.partial = Some(partial);
        Ok(None)
    }
}
