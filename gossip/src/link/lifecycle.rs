//! Link lifecycle: adding, removing and publishing links, heartbeats and timers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meshwork_identity::PublicKey;
use meshwork_wire::record::{LinkRecord, Links};
use meshwork_wire::{Incarnation, PeerId};

use crate::event::Event;
use crate::frames::{Frame, Heartbeat, Hello};
use crate::gossip::Gossip;
use crate::limits::{
    EAGER_MESH_SIZE, ENTRY_OVERHEAD, GROWTH_TIMEOUT, HEARTBEAT, MAX_HUB_LINKS, MAX_ORIGIN, MAX_SPARE_LINK_DELAY,
    SETTLED, SPARE_LINK_DELAY, SPARE_LINK_DELAY_PER_MEMBER, SPARE_LINK_DELAY_WHILE_GROWING,
};
use crate::link::Link;
use crate::link::liveness::{Liveness, LivenessAction, heartbeat_interval};

/// The most that one link counts towards [`MAX_ORIGIN`]: a format byte and an ID, then a format byte and an optional
/// 32-bit varint.
const MAX_LINK_ENTRY: usize = 17 + 7 + ENTRY_OVERHEAD;

/// The part of [`MAX_ORIGIN`] that a hub's links leave to its other entries, such as new address blocks.
const ORIGIN_RESERVE: usize = MAX_ORIGIN / 8;

impl Gossip {
    /// Adds or replaces an authenticated link to `peer`. The remote driver must do the same.
    pub fn link_up(&mut self, now: Instant, peer: PeerId, key: PublicKey) {
        self.observe(now);
        self.review_copies(now);
        self.forget_link(peer);
        if self.beat <= now {
            self.beat = now + HEARTBEAT;
        }
        let link = Link::new(now, self.slots.allocate(), Liveness::new(now, self.beat, peer < self.id));
        self.arm(link.liveness.timeout());
        self.links.insert(peer, link);
        self.learn(now, peer, key, Incarnation::default());
        self.resume_fetches(now, peer);
        self.publish_link(now, peer);
        self.send_hello(now, peer);
        // One exchange synchronises both directions, so only one end starts it.
        if self.id < peer {
            self.start_anti_entropy(now, peer);
        }
        self.settle(now);
    }

    /// Removes a lost link.
    pub fn link_down(&mut self, now: Instant, peer: PeerId) {
        self.observe(now);
        self.forget_link(peer);
        self.remove::<Links>(now, &peer);
        self.settle(now);
    }

    /// Removes a redundant link that either end closed deliberately. This implies nothing about the peer's health, so
    /// it is published at low priority.
    pub fn link_given_up(&mut self, now: Instant, peer: PeerId) {
        self.observe(now);
        self.forget_link(peer);
        self.remove_within::<Links>(now, &peer, self.spare_link_delay(now));
        self.settle(now);
    }

    /// Records an RTT sample. Only large, lasting changes are republished.
    pub fn link_rtt(&mut self, now: Instant, peer: PeerId, rtt: Duration) {
        self.observe(now);
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.rtt.measure(now, rtt) && link.liveness.is_up() {
            self.publish_link(now, peer);
        }
    }

    /// Sets the link's current round-trip time, including queues, which its timeouts follow. It is not published.
    pub fn set_link_delay(&mut self, peer: PeerId, rtt: Duration) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.liveness.set_rtt(rtt);
        }
    }

    /// When to call [`Gossip::handle_timeout`] next.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Handles expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.observe(now);
        self.sign_due(now);
        let links: Vec<PeerId> = self.links.keys().copied().collect();
        for peer in links {
            while let Some(beat) = self.links.get_mut(&peer).and_then(|link| link.liveness.poll(now)) {
                self.on_liveness_action(now, peer, beat);
            }
        }
        for event in self.members.expire_suspects(now) {
            self.emit(event);
        }
        if now >= self.beat {
            self.beat = now + heartbeat_interval(self.grace());
            self.drop_late_pulls(now);
            self.retry_unconfirmed();
        }
        self.poll_fetches(now);
        self.due = None;
        self.needs_flush = true;
        self.settle(now);
        self.arm_all(now);
    }

    fn arm_all(&mut self, now: Instant) {
        let links = self.links.values().map(|link| link.liveness.timeout());
        let pulled = (!self.pulls.is_empty()).then_some(self.beat);
        let next_flush = self.next_flush(now).max(self.next_batch);
        let announced = self.links.values().filter_map(|link| Some(link.announces_at(now)?.max(next_flush)));
        let timers = links.chain(announced).chain(self.members.timeout()).chain(self.sign_at).chain(pulled);
        let quiet = self.recovery_deadline.filter(|until| *until > now);
        let timers = timers.chain(quiet).chain(self.extensions.due);
        let next = timers.min();
        next.into_iter().for_each(|at| self.arm(at.max(now)));
    }

    fn on_liveness_action(&mut self, now: Instant, peer: PeerId, beat: LivenessAction) {
        match beat {
            LivenessAction::Heartbeat => self.send_heartbeat(peer, false),
            LivenessAction::Probe => self.send_heartbeat(peer, true),
            LivenessAction::Down => {
                self.remove::<Links>(now, &peer);
                self.emit(Event::LinkDown { peer });
            }
            LivenessAction::Silent => self.emit(Event::LinkSilent { peer }),
        }
    }

    fn send_heartbeat(&mut self, peer: PeerId, probe: bool) {
        let digest = self.members.digest();
        self.transmit(peer, &Frame::Heartbeat(Heartbeat { digest, probe }));
    }

    pub(crate) fn on_heartbeat(&mut self, now: Instant, from: PeerId, heartbeat: Heartbeat) {
        let agrees = heartbeat.digest == self.members.digest();
        let passive = self.links.get_mut(&from).is_some_and(|link| link.liveness.on_heartbeat(now));
        let settled = now >= self.installed + SETTLED + 2 * self.backoff();
        // If the digests match, the transport's acknowledgement suffices. Otherwise the sender needs ours, unless the
        // difference is explained by the backoff.
        if heartbeat.probe || passive && !agrees && (settled || self.is_eager()) {
            self.send_heartbeat(from, false);
        }
        self.needs_flush |= agrees;
        if self.links.get_mut(&from).is_some_and(|link| link.anti_entropy.compare(now, agrees, settled)) {
            self.start_anti_entropy(now, from);
        }
        // The timer was probably set for the heartbeat that is now suppressed, and would wake an idle node in vain.
        if passive && agrees && self.due.is_some_and(|due| due > now) {
            self.due = None;
            self.arm_all(now);
        }
    }

    /// Records that the transport received an authenticated packet from `peer` at or after `since`, which proves
    /// liveness just as a frame does. See [`ActivityMonitor`](crate::ActivityMonitor).
    pub fn link_heard(&mut self, now: Instant, peer: PeerId, since: Instant) {
        self.observe(now);
        if self.record_activity(now, peer, since) {
            self.settle(now);
        }
    }

    /// Records activity from `from` at or after `at`. Returns whether a link to it exists.
    pub(crate) fn record_activity(&mut self, now: Instant, from: PeerId, at: Instant) -> bool {
        let Some(link) = self.links.get_mut(&from) else { return false };
        if link.liveness.on_activity(at) {
            self.publish_link(now, from);
            self.send_hello(now, from);
            self.start_anti_entropy(now, from);
        }
        true
    }

    /// Sends the local incarnation and the latest known manifest of `peer`.
    fn send_hello(&mut self, now: Instant, peer: PeerId) {
        self.sign_due(now);
        let echo = self.members.of(peer).map(|replica| replica.manifest);
        let hello = Hello { incarnation: self.incarnation(), echo };
        self.transmit(peer, &Frame::Hello(hello));
    }

    pub(crate) fn learn(&mut self, now: Instant, peer: PeerId, key: PublicKey, incarnation: Incarnation) -> u32 {
        if self.members.find(peer).is_none() {
            self.grown = now;
        }
        let (number, restarted) = self.members.learn(now, peer, key, incarnation);
        if let Some(event) = restarted {
            self.emit(event);
        }
        number
    }

    /// Publishes a link. Links count towards the origin size limit, so a node whose map is full keeps the link without
    /// publishing it.
    fn publish_link(&mut self, now: Instant, peer: PeerId) {
        let rtt = self.links.get(&peer).and_then(|link| link.rtt.published());
        let rtt_us = rtt.map(|rtt| u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX));
        let spare = self.members.find(peer).is_some_and(|number| self.members.is_reachable(number));
        let delay = if spare { SPARE_LINK_DELAY.max(self.spare_link_delay(now)) } else { Duration::ZERO };
        if let Err(full) = self.put_within::<Links>(now, &peer, &LinkRecord { rtt_us }, delay) {
            tracing::warn!(%peer, %full, "failed to publish a link");
        }
    }

    /// Returns the batching delay for redundant link changes, which every member must process.
    fn spare_link_delay(&self, now: Instant) -> Duration {
        let grows = now < self.grown + GROWTH_TIMEOUT;
        let each = if grows { SPARE_LINK_DELAY_WHILE_GROWING } else { SPARE_LINK_DELAY_PER_MEMBER };
        each.saturating_mul(self.members_beyond_eager()).min(MAX_SPARE_LINK_DELAY)
    }

    /// Returns how far the mesh exceeds [`EAGER_MESH_SIZE`]. Unreachable members are excluded because they could be
    /// fabricated.
    pub(crate) fn members_beyond_eager(&self) -> u32 {
        u32::try_from(self.members.alive().saturating_sub(EAGER_MESH_SIZE)).unwrap_or(u32::MAX)
    }

    /// Returns how many links this node can hold: [`MAX_HUB_LINKS`], or fewer if its other entries leave no room to
    /// publish them. A neighbour whose link is not published stays unreachable.
    #[must_use]
    pub fn link_capacity(&self) -> usize {
        let room = (MAX_ORIGIN - ORIGIN_RESERVE).saturating_sub(self.own_bytes());
        (self.links.len() + room / MAX_LINK_ENTRY).min(MAX_HUB_LINKS)
    }

    /// Returns the peers whose links are up.
    #[must_use]
    pub fn live_links(&self) -> BTreeSet<PeerId> {
        self.links.iter().filter(|(_, link)| link.liveness.is_up()).map(|(peer, _)| *peer).collect()
    }
}
