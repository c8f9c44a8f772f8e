//! Disseminates updates: eager push on lightly loaded links, announcements on busy ones. In a large mesh, low-priority
//! updates are always announced after a delay, which avoids duplicate copies.
//!
//! Each link tracks a set of changed members instead of a message queue, so a slow neighbour uses bounded memory and
//! receives only the latest state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;
use serde_bytes::ByteBuf;

use crate::frames::{Frame, ShortVersion, Summary};
use crate::gossip::Gossip;
use crate::limits::{ANNOUNCE_INTERVAL, LOW_PRIORITY_DELAY_PER_MEMBER, MAX_BATCH, MAX_LOW_PRIORITY_DELAY};
use crate::link::{Link, LinkSet};
use crate::membership::SELF;

/// Maximum deltas of one member pushed together. Longer chains are announced instead.
const MAX_CHAIN: usize = 8;

/// Maximum summaries per frame, at about 40 bytes each.
const MAX_ANNOUNCE: usize = 512;

impl Gossip {
    /// Queues a member's state on all links except `informed`.
    pub(crate) fn broadcast(&mut self, number: u32, informed: LinkSet) {
        let Some(known) = self.members.get_mut(number) else { return };
        known.informed = informed;
        self.needs_flush = true;
        for (peer, link) in &mut self.links {
            let lacks = *peer != known.id && !(known.informed.has(link.slot) || known.pending.has(link.slot));
            if lacks {
                known.pending.insert(link.slot);
                link.push_queue.push(number);
            }
        }
    }

    /// Records a delta that was applied to version `before`, for pushing and for serving pulls.
    pub(crate) fn note_change(
        &mut self,
        number: u32,
        before: Option<ShortVersion>,
        low_priority: bool,
        bytes: Arc<[u8]>,
    ) {
        let held =
            self.members.get(number).and_then(|known| known.replica.as_ref()).map(|replica| replica.short_version());
        if let Some((from, to)) = before.zip(held) {
            self.delta_cache.note(number, from, to, low_priority, &bytes);
        }
        let unpublished = self.fresh.contains_key(&number);
        if low_priority && !unpublished && self.low_priority_delay() > Duration::ZERO {
            self.low_priority.insert(number);
            return;
        }
        // If the base is still waiting to be announced, neighbours cannot apply this delta.
        let pushable = !self.low_priority.remove(&number);
        let chain = self.fresh.entry(number).or_default();
        // A broken chain stays broken until the next flush.
        let whole = !(unpublished && chain.is_empty());
        match pushable && whole && chain.len() < MAX_CHAIN {
            true => chain.push(bytes),
            false => chain.clear(),
        }
        self.expedite(number);
    }

    /// Expedites a member's update on links where an earlier version is delayed.
    fn expedite(&mut self, number: u32) {
        let Some(known) = self.members.get(number) else { return };
        for link in self.links.values_mut().filter(|link| known.pending.has(link.slot)) {
            if !link.push_queue.contains(&number) {
                link.push_queue.push(number);
            }
        }
    }

    /// Queues a member's state on one link, even if it was sent before.
    pub(crate) fn resend(&mut self, to: PeerId, number: u32) {
        let (Some(known), Some(link)) = (self.members.get_mut(number), self.links.get_mut(&to)) else { return };
        known.informed.remove(link.slot);
        self.needs_flush = true;
        if known.id != to && !known.pending.has(link.slot) {
            known.pending.insert(link.slot);
            link.push_queue.push(number);
        }
    }

    /// Returns the neighbours shared with `from`. They receive its updates from it or from its source.
    pub(crate) fn served_by(&self, from: PeerId) -> LinkSet {
        let Some(replica) = self.members.of(from) else { return LinkSet::default() };
        self.links.iter().filter(|(peer, _)| replica.has_link(**peer)).map(|(_, link)| link.slot).collect()
    }

    pub(crate) fn flush_updates(&mut self, now: Instant) {
        let waits = |link: &Link| !link.push_queue.is_empty() || link.announces_at(now).is_some_and(|at| at <= now);
        let waiting: Vec<PeerId> = self.links.iter().filter(|(_, link)| waits(link)).map(|(peer, _)| *peer).collect();
        let backoff = self.backoff();
        if !waiting.is_empty() && !backoff.is_zero() {
            self.next_batch = now + backoff;
        }
        for to in waiting {
            self.flush_link(now, to);
            self.announce(now, to);
        }
        self.fresh.clear();
        self.low_priority.clear();
    }

    /// Pushes the eligible deltas and schedules announcements for the rest.
    fn flush_link(&mut self, now: Instant, to: PeerId) {
        let (may_send_local, low_priority_delay) = (self.may_send_local(to), self.low_priority_delay());
        let is_eager = self.is_eager();
        let Some(link) = self.links.get_mut(&to) else { return };
        let (mut changes, mut pushed) = (Vec::new(), 0);
        for number in std::mem::take(&mut link.push_queue) {
            if number == SELF && !may_send_local {
                link.push_queue.push(number);
                continue;
            }
            let Some(known) = self.members.get_mut(number) else { continue };
            let fresh = self.fresh.get(&number).filter(|chain| !chain.is_empty());
            match fresh.filter(|_| is_eager && pushed < MAX_BATCH && link.load.is_light(now)) {
                Some(chain) => {
                    known.pending.remove(link.slot);
                    known.informed.insert(link.slot);
                    pushed += chain.iter().map(|delta| delta.len()).sum::<usize>();
                    changes.extend(chain.iter().cloned());
                }
                None => {
                    link.announce.push(number);
                    link.announce_within(
                        now,
                        if self.low_priority.contains(&number) { low_priority_delay } else { Duration::ZERO },
                    );
                }
            }
        }
        self.push(to, changes);
    }

    fn low_priority_delay(&self) -> Duration {
        LOW_PRIORITY_DELAY_PER_MEMBER.saturating_mul(self.members_beyond_eager()).min(MAX_LOW_PRIORITY_DELAY)
    }

    fn push(&mut self, to: PeerId, changes: Vec<Arc<[u8]>>) {
        let (mut frame, mut size) = (Vec::new(), 0);
        for change in changes {
            if size + change.len() > MAX_BATCH && !frame.is_empty() {
                self.transmit(to, &Frame::Changes(std::mem::take(&mut frame)));
                size = 0;
            }
            size += change.len();
            frame.push(ByteBuf::from(change.to_vec()));
        }
        if !frame.is_empty() {
            self.transmit(to, &Frame::Changes(frame));
        }
    }

    /// Announces the versions that the neighbour still lacks, or arms the timer if that is not yet due.
    fn announce(&mut self, now: Instant, to: PeerId) {
        let may_send_local = self.may_send_local(to);
        let Some(link) = self.links.get_mut(&to) else { return };
        let Some(due) = link.announces_at(now) else { return };
        if now < due {
            return self.arm(due);
        }
        let (numbers, slot) = (std::mem::take(&mut link.announce), link.slot);
        (link.announced, link.announce_at) = (Some(now), None);
        let summary = |number: u32| {
            let known = self.members.get_mut(number)?;
            known.pending.remove(slot);
            let lacks = !known.informed.has(slot);
            known.informed.insert(slot);
            let may = lacks && (number != SELF || may_send_local);
            known.replica.as_ref().filter(|_| may).map(|replica| replica.summary(known.id))
        };
        let summaries: Vec<Summary> = numbers.into_iter().filter_map(summary).collect();
        for batch in summaries.chunks(MAX_ANNOUNCE) {
            self.transmit(to, &Frame::Announce(batch.to_vec()));
        }
    }

    /// Handles a neighbour's announcement.
    pub(crate) fn on_announce(&mut self, from: PeerId, summaries: &[Summary]) {
        for summary in summaries {
            self.compare(from, summary, false);
        }
    }

    /// Compares a neighbour's version with the local one, then pulls or sends the newer. `again` forces a resend.
    pub(crate) fn compare(&mut self, from: PeerId, summary: &Summary, again: bool) {
        if summary.origin == self.id {
            return self.compare_own(from, summary, again);
        }
        let Some(slot) = self.links.get(&from).map(|link| link.slot) else { return };
        let number = self.members.find(summary.origin);
        let known = number.and_then(|number| self.members.get_mut(number));
        let (Some(number), Some(known)) = (number, known) else { return self.want(from, summary) };
        match known.replica.as_ref().map(|replica| summary.short_version.cmp(&replica.short_version())) {
            None | Some(std::cmp::Ordering::Greater) => self.want(from, summary),
            Some(std::cmp::Ordering::Equal) => known.informed.insert(slot),
            Some(std::cmp::Ordering::Less) if again || !known.informed.has(slot) => self.resend(from, number),
            Some(std::cmp::Ordering::Less) => {}
        }
    }
}

impl Link {
    /// Schedules an announcement within `delay`, subject to [`ANNOUNCE_INTERVAL`].
    fn announce_within(&mut self, now: Instant, delay: Duration) {
        let at = self.announced.map_or(now, |announced| announced + ANNOUNCE_INTERVAL).max(now + delay);
        self.announce_at = Some(self.announce_at.map_or(at, |known| known.min(at)));
    }

    /// Returns when the pending announcement is due.
    pub(crate) fn announces_at(&self, now: Instant) -> Option<Instant> {
        (!self.announce.is_empty()).then_some(self.announce_at.unwrap_or(now))
    }
}
