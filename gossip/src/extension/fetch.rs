//! Fetches extensions, each from one source at a time.
//!
//! The first source is the neighbour that delivered the anchor, so an update spreads along the same tree as the base map. If
//! that neighbour runs an earlier release or fails, the origin and the other neighbours are asked in turn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::{PeerId, frame};

use super::Standing;
use super::messages::{FRAGMENT_SIZE, Fragment, Request, Transfer, WINDOW};
use super::replica::ExtensionReplica;
use super::rows::BOUNDS;
use crate::event::{Event, ReceiveError};
use crate::frames::ShortVersion;
use crate::gossip::Gossip;
use crate::limits::{MAX_EXTENSION, MAX_HELD_EXTENSIONS, MAX_PULL_DURATION, PULL_TIMEOUT, PULL_WINDOW};
use crate::store::block::{Block, Changes};

const REQUESTS_PER_SOURCE: usize = PULL_WINDOW / WINDOW;

/// The pause grows by this much with each failure, up to [`PULL_TIMEOUT`].
const RETRY_STEP: Duration = Duration::from_millis(100);

/// An extension whose origin cannot be asked is given up after this many failures, because no neighbour may have it.
const ATTEMPTS_WITHOUT_ORIGIN: u32 = 6;

/// The effort to obtain a newer version of one extension.
#[derive(Debug)]
pub(super) struct Fetch {
    /// The peer that was asked, or that delivered the anchor.
    source: PeerId,
    stage: Stage,
    /// When the stage ends.
    due: Instant,
    /// Since when the origin has been reachable without the extension reaching `wanted`, its anchor at that time.
    since: Instant,
    wanted: Option<ShortVersion>,
    failures: u32,
    accepts_delta: bool,
    /// The fragments so far, joined.
    partial: Option<Fragment>,
    /// The neighbours' requests that wait for this fetch.
    pub(super) deferred: BTreeMap<PeerId, Request>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    /// With the time of the request.
    Requested(Instant),
    /// The source is itself waiting. This takes no place in its window, or neighbours could block each other.
    Deferred,
}

impl Fetch {
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        now > self.since + MAX_PULL_DURATION
    }
}

impl Gossip {
    /// Returns the reachable peers whose extension has been behind their base map for [`MAX_PULL_DURATION`].
    pub fn stalled_extensions(&self) -> impl Iterator<Item = PeerId> {
        let stalled = self.extensions.fetches.iter().filter(|(_, fetch)| fetch.is_stalled(self.clock.observed()));
        stalled.map(|(origin, _)| *origin).filter(|origin| self.can_ask_origin(*origin))
    }

    pub(super) fn start_fetch(&mut self, origin: PeerId, source: PeerId) {
        let (now, wanted) = (self.clock.observed(), self.anchor_of(origin));
        let fetch = self.extensions.fetches.entry(origin).or_insert(Fetch {
            source,
            stage: Stage::Idle,
            due: now,
            since: now,
            wanted,
            failures: 0,
            accepts_delta: true,
            partial: None,
            deferred: BTreeMap::new(),
        });
        if fetch.stage == Stage::Idle {
            (fetch.source, fetch.due, self.extensions.due) = (source, now, Some(now));
        }
    }

    /// Sends the requests that are due, and abandons those that timed out.
    pub(crate) fn poll_fetches(&mut self, now: Instant) {
        if self.extensions.due.is_none_or(|due| now < due) {
            return;
        }
        let mut outstanding = BTreeMap::<PeerId, usize>::new();
        let mut due = Vec::new();
        for (origin, fetch) in &self.extensions.fetches {
            match fetch.stage {
                _ if now >= fetch.due => due.push((*origin, fetch.source, fetch.stage, fetch.failures)),
                Stage::Requested(_) => *outstanding.entry(fetch.source).or_default() += 1,
                Stage::Idle | Stage::Deferred => {}
            }
        }
        for (origin, source, stage, failures) in due {
            match self.choose_source(origin, source, failures).filter(|_| stage == Stage::Idle) {
                Some(source) if outstanding.get(&source) >= Some(&REQUESTS_PER_SOURCE) => {}
                Some(source) => {
                    *outstanding.entry(source).or_default() += 1;
                    self.request_extension(now, source, origin);
                }
                None => self.retry_fetch(now, origin),
            }
        }
        // A fetch that waits for room in a window is reviewed when a request in that window ends.
        self.extensions.due = self.extensions.fetches.values().map(|fetch| fetch.due).filter(|due| *due > now).min();
        self.extensions.due.into_iter().for_each(|due| self.arm(due));
    }

    fn can_ask_origin(&self, origin: PeerId) -> bool {
        origin != self.id && self.members.find(origin).is_some_and(|number| self.members.is_reachable(number))
    }

    fn choose_source(&self, origin: PeerId, announcer: PeerId, failures: u32) -> Option<PeerId> {
        let is_usable = |peer: &PeerId| {
            self.links.get(peer).is_some_and(|link| link.liveness.is_up()) && !self.extensions.older.contains(peer)
        };
        let neighbour = |turn: u32| self.links.keys().copied().filter(is_usable).cycle().nth(turn as usize % 1024);
        let first = [origin, announcer].into_iter().find(is_usable).filter(|_| failures == 0);
        first.or_else(|| match self.can_ask_origin(origin) {
            true if failures.is_multiple_of(2) => Some(origin),
            true => neighbour(failures / 2).or(Some(origin)),
            false => neighbour(failures).filter(|_| failures < ATTEMPTS_WITHOUT_ORIGIN),
        })
    }

    fn request_for(&self, origin: PeerId) -> Option<Request> {
        let fetch = self.extensions.fetches.get(&origin)?;
        Some(Request {
            incarnation: self.anchor_of(origin)?.incarnation,
            held: self.extensions.held.get(&origin).map(ExtensionReplica::version),
            accepts_delta: fetch.accepts_delta,
            resume: fetch.partial.as_ref().map(|it| (it.manifest.version.short_version(), it.bytes.len())),
        })
    }

    fn request_extension(&mut self, now: Instant, source: PeerId, origin: PeerId) {
        let (request, due) = (self.request_for(origin), now + self.fetch_timeout(source));
        let Some((request, fetch)) = request.zip(self.extensions.fetches.get_mut(&origin)) else { return };
        (fetch.source, fetch.stage, fetch.due) = (source, Stage::Requested(now), due);
        self.send_transfer(now, source, origin, &Transfer::Request(request));
    }

    fn fetch_timeout(&self, source: PeerId) -> Duration {
        PULL_TIMEOUT + self.grace() + self.links.get(&source).map(|link| link.liveness.slack()).unwrap_or_default()
    }

    fn awaiting(&mut self, from: PeerId, origin: PeerId) -> Option<&mut Fetch> {
        self.extensions.fetches.get_mut(&origin).filter(|fetch| fetch.source == from && fetch.stage != Stage::Idle)
    }

    pub(super) fn on_deferred(&mut self, now: Instant, from: PeerId, origin: PeerId) {
        if let Some(fetch) = self.awaiting(from, origin) {
            fetch.stage = Stage::Deferred;
            self.extensions.due = Some(now);
        }
    }

    pub(super) fn fail_fetch(&mut self, now: Instant, from: PeerId, origin: PeerId) {
        if self.awaiting(from, origin).is_some() {
            self.retry_fetch(now, origin);
        }
    }

    /// Reassigns the requests that went to a neighbour whose link is gone.
    pub(crate) fn fail_fetches_from(&mut self, neighbour: PeerId) {
        for origin in Vec::from_iter(self.extensions.fetches.keys().copied()) {
            self.fail_fetch(self.clock.observed(), neighbour, origin);
        }
    }

    /// A new neighbour may have the extensions that were given up.
    pub(crate) fn resume_fetches(&mut self, now: Instant, neighbour: PeerId) {
        let is_given_up = |fetch: &&mut Fetch| fetch.stage == Stage::Idle && fetch.failures >= ATTEMPTS_WITHOUT_ORIGIN;
        for fetch in self.extensions.fetches.values_mut().filter(is_given_up) {
            (fetch.source, fetch.failures, fetch.due, self.extensions.due) = (neighbour, 0, now, Some(now));
        }
    }

    fn retry_fetch(&mut self, now: Instant, origin: PeerId) {
        let is_reachable = self.can_ask_origin(origin);
        let Some(fetch) = self.extensions.fetches.get_mut(&origin) else { return };
        (fetch.stage, fetch.partial, fetch.failures) = (Stage::Idle, None, fetch.failures.saturating_add(1));
        fetch.due = now + RETRY_STEP.saturating_mul(fetch.failures).min(PULL_TIMEOUT);
        fetch.since = if is_reachable { fetch.since } else { now };
        self.extensions.due = Some(now);
        if origin == self.id && fetch.failures >= ATTEMPTS_WITHOUT_ORIGIN {
            tracing::warn!("no neighbour has this node's latest pods; their leases may not be restored");
            self.extensions.fetches.remove(&origin);
            self.emit_recovered();
        }
    }

    pub(crate) fn emit_recovered(&mut self) {
        if let Some(incarnation) = self.former.as_ref().map(|former| former.incarnation()) {
            self.emit(Event::Recovered { incarnation });
        }
    }

    pub(super) fn on_fragment(
        &mut self,
        now: Instant,
        from: PeerId,
        origin: PeerId,
        fragment: Fragment,
    ) -> Result<(), ReceiveError> {
        let Some(partial) = self.awaiting(from, origin).map(|fetch| fetch.partial.take()) else {
            self.counters.unexpected += 1;
            return Ok(());
        };
        let outcome = self.join(origin, partial, fragment).and_then(|joined| {
            match joined {
                Some(whole) if whole.bytes.len() == whole.total() => {
                    self.install_extension(now, from, origin, &whole)?;
                }
                Some(partial) => self.continue_fetch(now, from, origin, partial),
                None => self.retry_fetch(now, origin),
            }
            Ok(())
        });
        outcome.inspect_err(|_| self.retry_fetch(now, origin))
    }

    /// Returns `None` if the fragment is out of order or outdated. A source therefore cannot prolong a fetch by starting over.
    fn join(
        &mut self,
        origin: PeerId,
        partial: Option<Fragment>,
        fragment: Fragment,
    ) -> Result<Option<Fragment>, ReceiveError> {
        let Fragment { manifest, delta, offset, .. } = fragment;
        let is_wanted = self.request_for(origin).is_some_and(|it| it.is_met_by(manifest.version.short_version()));
        if !is_wanted || fragment.bytes.len() != fragment.total().saturating_sub(offset).min(FRAGMENT_SIZE) {
            return Ok(None);
        }
        if let Some(mut partial) = partial {
            let follows = (partial.manifest, partial.delta, partial.bytes.len()) == (manifest, delta, offset);
            partial.bytes.extend(fragment.bytes);
            return Ok(follows.then_some(partial));
        }
        self.signature_checks += 1;
        if !self.members.public_key(origin).is_some_and(|key| manifest.is_signed_by(key)) {
            return Err(ReceiveError::Forged(origin));
        }
        let held = self.extensions.held.iter().filter(|(other, _)| **other != origin);
        let arriving =
            self.extensions.fetches.values().filter_map(|fetch| Some(fetch.partial.as_ref()?.manifest.length));
        let others: usize = held.map(|(_, held)| held.block().bytes().len()).chain(arriving).sum();
        let share = if self.extensions.standing(origin) == Standing::Trusted { 1 } else { 2 };
        if manifest.length > MAX_EXTENSION
            || others + manifest.length > MAX_HELD_EXTENSIONS / share
            || delta > Some(WINDOW)
        {
            return Err(ReceiveError::TooLarge(origin));
        }
        Ok((offset == 0).then_some(fragment))
    }

    fn continue_fetch(&mut self, now: Instant, from: PeerId, origin: PeerId, partial: Fragment) {
        let (ends_window, due) = (partial.bytes.len().is_multiple_of(WINDOW), now + self.fetch_timeout(from));
        if let Some(fetch) = self.awaiting(from, origin) {
            fetch.partial = Some(partial);
            if fetch.stage == Stage::Deferred {
                fetch.stage = Stage::Requested(now);
            }
        }
        // A source answers in order, so its other requests are queued behind this one.
        for fetch in self.extensions.fetches.values_mut().filter(|fetch| fetch.source == from) {
            if let Stage::Requested(at) = fetch.stage {
                fetch.due = fetch.due.max(due.min(at + MAX_PULL_DURATION));
            }
        }
        if ends_window {
            self.request_extension(now, from, origin);
        }
    }

    fn install_extension(
        &mut self,
        now: Instant,
        from: PeerId,
        origin: PeerId,
        whole: &Fragment,
    ) -> Result<(), ReceiveError> {
        let changes: Option<Changes> = whole.delta.map(|_| frame::decode(&whole.bytes, WINDOW)).transpose()?;
        let block = match &changes {
            Some(changes) => self.extensions.block(origin).and_then(|held| held.with_bounded(changes, BOUNDS).ok()),
            None => Block::parse_bounded(&whole.bytes, BOUNDS).ok(),
        };
        let signed = (whole.manifest.version.root, whole.manifest.length);
        let Some(block) = block.filter(|block| (block.root(), block.bytes().len()) == signed) else {
            // After a disk rollback, the source may know another state under the same sequence number.
            self.extensions.fetches.entry(origin).and_modify(|fetch| fetch.accepts_delta = false);
            return Err(ReceiveError::Altered(origin));
        };
        let before = self.extensions.held.remove(&origin);
        match &before {
            Some(before) if origin != self.id => self.emit_changed(&before.block().difference(&block), origin),
            _ => self.emit_switched(origin, &block),
        }
        let changed = changes.map(|changes| changes.into_keys().collect());
        let mut replica = ExtensionReplica::new(whole.manifest, block, before.zip(changed));
        replica.release_snapshot(now);
        self.extensions.held.insert(origin, replica);
        self.extensions.due = Some(now);
        let Some(done) = self.extensions.fetches.remove(&origin) else { return Ok(()) };
        if self.follow_anchor(origin, from) && origin == self.id {
            self.emit_recovered();
        }
        // A source that replays old versions one by one must neither hide the delay nor stay the source.
        let is_behind = Some(whole.manifest.version.short_version()) < done.wanted;
        if let Some(next) = self.extensions.fetches.get_mut(&origin).filter(|_| is_behind) {
            (next.since, next.wanted) = (done.since, done.wanted);
            next.failures = done.failures.saturating_add((now > done.since + PULL_TIMEOUT).into());
        }
        done.deferred.into_iter().for_each(|(to, request)| self.serve(now, to, origin, request));
        Ok(())
    }
}
