//! Pulls newer state from neighbours, one neighbour per origin at a time.
//!
//! If a replica exists, the request gives its version and the response is a delta or a snapshot. A state that
//! supersedes the local one is pulled from all neighbours in parallel: this node publishes nothing until it arrives, so
//! one silent neighbour must not delay it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::event::Event;
use crate::frames::{Base, Frame, ShortVersion, Summary};
use crate::gossip::Gossip;
use crate::limits::{MAX_PULL_DURATION, MIN_PULL_SIZE, PULL_TIMEOUT, PULL_WINDOW, PULLS_PER_REQUEST};
use crate::link::{Link, LinkSet, Slot};

/// Pull queue capacity to retain. Only the initial sync needs much more.
const RETAINED_PULL_QUEUE: usize = 64;

/// A newer state of one origin that neighbours have announced.
#[derive(Debug)]
pub(crate) struct Want {
    /// The highest announced version.
    short_version: ShortVersion,
    size: u32,
    /// Links that announced that version.
    latest: LinkSet,
    /// Links that announced any newer version, so that a false announcement cannot hide a real one.
    all: LinkSet,
}

impl Want {
    fn drop_link(&mut self, slot: Slot) {
        self.latest.remove(slot);
        self.all.remove(slot);
    }
}

/// Outstanding pulls, by origin and neighbour.
pub(crate) type Pulls = BTreeMap<(PeerId, PeerId), Pull>;

/// An outstanding pull.
#[derive(Debug)]
pub(crate) struct Pull {
    since: Instant,
    size: usize,
    /// Request sequence number. Neighbours respond in this order.
    pub(crate) order: u64,
}

impl Gossip {
    /// Records that a neighbour has newer state.
    pub(crate) fn want(&mut self, from: PeerId, summary: &Summary) {
        let &Summary { origin, short_version, size } = summary;
        self.needs_flush = true;
        let former = self.former.as_ref().filter(|_| origin == self.id);
        if former.is_some_and(|former| former.short_version() >= short_version) || self.members.ignores(origin) {
            return;
        }
        let Some(link) = self.links.get_mut(&from) else { return };
        let fresh = Want { short_version, size, latest: LinkSet::default(), all: LinkSet::default() };
        let known = self.wants.get(&origin);
        if !known.is_some_and(|want| want.all.has(link.slot)) && !link.want(origin) {
            return;
        }
        let want = self.wants.entry(origin).or_insert(fresh);
        if short_version > want.short_version {
            (want.short_version, want.size, want.latest) = (short_version, size, LinkSet::default());
        }
        want.drop_link(link.slot);
        want.all.insert(link.slot);
        if short_version == want.short_version {
            want.latest.insert(link.slot);
        }
    }

    /// Returns whether to admit an unknown origin. It must be announced by two neighbours or fit the link's rate limit.
    /// Origins to which a member advertises a link have a separate limit, so a Sybil flood cannot starve them.
    pub(crate) fn admits(&mut self, now: Instant, from: PeerId, origin: PeerId) -> bool {
        let expected = self.members.is_expected(origin);
        let Some(link) = self.links.get_mut(&from) else { return false };
        let is_confirmed = self.wants.get(&origin).is_some_and(|want| want.all.has_other_than(link.slot));
        is_confirmed || (expected && link.expected.admit(now)) || link.newcomers.admit(now)
    }

    pub(crate) fn flush_pulls(&mut self, now: Instant) {
        let waits =
            |link: &Link| !link.pull_queue.is_empty() || (!link.anti_entropy.synced && link.anti_entropy.complete);
        let waiting: Vec<PeerId> = self.links.iter().filter(|(_, link)| waits(link)).map(|(peer, _)| *peer).collect();
        for peer in waiting {
            self.send_pulls(now, peer);
            self.links.entry(peer).and_modify(|link| link.pull_queue.shrink_to(RETAINED_PULL_QUEUE));
            self.note_synced(peer);
        }
    }

    /// Fills a neighbour's pull window with origins that are not being pulled elsewhere.
    fn send_pulls(&mut self, now: Instant, peer: PeerId) {
        let (mut states, mut bases) = (Vec::new(), Vec::new());
        while states.len() + bases.len() < PULLS_PER_REQUEST {
            let Some(link) = self.links.get_mut(&peer).filter(|link| link.pull_bytes < PULL_WINDOW) else { break };
            let Some(origin) = link.pull_queue.pop_front() else { break };
            let slot = link.slot;
            let Some(want) = self.wants.get(&origin).filter(|want| want.all.has(slot)) else { continue };
            let size = (want.size as usize).max(MIN_PULL_SIZE);
            if self.is_pulled(origin, peer) || !self.may_become_member(now, peer, origin) {
                continue;
            }
            let Some(link) = self.links.get_mut(&peer) else { break };
            if link.pull_bytes == 0 {
                link.progress = now;
            }
            link.pull_bytes += size;
            self.pulls.insert((origin, peer), Pull { since: now, size, order: 0 });
            match self.members.of(origin).filter(|_| origin != self.id).map(|held| held.short_version()) {
                Some(short_version) => bases.push(Base { origin, short_version }),
                None => states.push(origin),
            }
        }
        for origin in states.iter().chain(bases.iter().map(|base| &base.origin)) {
            self.pull_sequence += 1;
            self.pulls.entry((*origin, peer)).and_modify(|pull| pull.order = self.pull_sequence);
        }
        if !states.is_empty() {
            self.transmit(peer, &Frame::Request(states));
        }
        if !bases.is_empty() {
            self.transmit(peer, &Frame::Since(bases));
        }
    }

    /// Returns whether an outstanding pull makes a request to `neighbour` unnecessary.
    fn is_pulled(&self, origin: PeerId, neighbour: PeerId) -> bool {
        if origin == self.id {
            self.pulls.contains_key(&(origin, neighbour))
        } else {
            self.pulls_of(origin).next().is_some()
        }
    }

    /// Returns the neighbours from which `origin` is being pulled.
    pub(crate) fn pulls_of(&self, origin: PeerId) -> impl Iterator<Item = PeerId> {
        let pulls = self.pulls.range((origin, PeerId([0; 16]))..);
        pulls
            .map(|((pulled, from), _)| (*pulled, *from))
            .take_while(move |(pulled, _)| *pulled == origin)
            .map(|(_, from)| from)
    }

    fn may_become_member(&mut self, now: Instant, peer: PeerId, origin: PeerId) -> bool {
        if self.members.of(origin).is_some() {
            return true;
        }
        if self.members.is_full() {
            self.drop_source(origin, peer);
            return false;
        }
        let admitted = self.admits(now, peer, origin);
        if let Some(link) = self.links.get_mut(&peer).filter(|_| !admitted) {
            link.unconfirmed.push_back(origin);
        }
        admitted
    }

    /// Requeues the origins deferred by the rate limit.
    pub(crate) fn retry_unconfirmed(&mut self) {
        for link in self.links.values_mut() {
            link.pull_queue.append(&mut link.unconfirmed);
        }
    }

    fn note_synced(&mut self, peer: PeerId) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.anti_entropy.complete && !link.anti_entropy.synced && link.wants == 0 {
            link.anti_entropy.synced = true;
            self.emit(Event::Synced { peer });
        }
    }

    /// Abandons pulls that timed out.
    pub(crate) fn drop_late_pulls(&mut self, now: Instant) {
        let late = |(&(origin, from), pull): (&(PeerId, PeerId), &Pull)| {
            let link = self.links.get(&from);
            let progress = link.map_or(pull.since, |link| link.progress.max(pull.since));
            let deadline = (progress + PULL_TIMEOUT + self.grace()).min(pull.since + MAX_PULL_DURATION);
            let late = now >= deadline + link.map(|link| link.liveness.slack()).unwrap_or_default();
            late.then_some((origin, from))
        };
        let late: Vec<(PeerId, PeerId)> = self.pulls.iter().filter_map(late).collect();
        for (origin, from) in late {
            self.end_pull(origin, from);
            self.drop_source(origin, from);
        }
    }

    pub(crate) fn end_pull(&mut self, origin: PeerId, from: PeerId) {
        self.needs_flush = true;
        let Some(pull) = self.pulls.remove(&(origin, from)) else { return };
        if let Some(link) = self.links.get_mut(&from) {
            link.pull_bytes = link.pull_bytes.saturating_sub(pull.size);
        }
    }

    /// Drops a neighbour as a source of `origin` and requeues the pull on the other sources. This applies even if its
    /// announcement is gone, because its pull blocked the others.
    pub(crate) fn drop_source(&mut self, origin: PeerId, from: PeerId) {
        self.needs_flush = true;
        let Some(slot) = self.links.get(&from).map(|link| link.slot) else { return };
        let Some(want) = self.wants.get_mut(&origin) else { return };
        let claimed = usize::from(want.all.has(slot));
        want.drop_link(slot);
        for link in self.links.values_mut() {
            if link.slot == slot {
                link.wants = link.wants.saturating_sub(claimed);
            } else if want.all.has(link.slot) {
                link.pull_queue.push_back(origin);
            }
        }
        if want.all.is_empty() {
            self.wants.remove(&origin);
        }
    }

    /// Records a received version and returns the links that announced it. Pulls of a newer version stay pending.
    pub(crate) fn satisfied(&mut self, origin: PeerId, short_version: ShortVersion) -> LinkSet {
        let Some((_, want)) =
            self.wants.extract_if(origin..=origin, |_, want| want.short_version <= short_version).next()
        else {
            return LinkSet::default();
        };
        for link in self.links.values_mut().filter(|link| want.all.has(link.slot)) {
            link.wants = link.wants.saturating_sub(1);
        }
        if want.short_version == short_version { want.latest } else { LinkSet::default() }
    }

    /// Removes a closed or replaced link and reassigns its pulls.
    pub(crate) fn forget_link(&mut self, peer: PeerId) {
        let Some(slot) = self.links.get(&peer).map(|link| link.slot) else { return };
        self.fail_fetches_from(peer);
        let pulled: Vec<PeerId> =
            self.pulls.keys().filter(|(_, from)| *from == peer).map(|(origin, _)| *origin).collect();
        for origin in pulled {
            self.end_pull(origin, peer);
            self.drop_source(origin, peer);
        }
        let wanted: Vec<PeerId> =
            self.wants.iter().filter(|(_, want)| want.all.has(slot)).map(|(origin, _)| *origin).collect();
        wanted.into_iter().for_each(|origin| self.drop_source(origin, peer));
        for known in &mut self.members.list {
            known.informed.remove(slot);
            known.pending.remove(slot);
        }
        self.slots.remove(slot);
        let queued = self.links.remove(&peer).map_or(0, |link| link.queue.len());
        self.unqueue(queued);
    }
}

impl Link {
    /// Extends the link's timeouts by a local stall.
    pub(crate) fn discount_stall(&mut self, stall: Duration) {
        self.liveness.discount_stall(stall);
        self.progress += stall;
    }
}
