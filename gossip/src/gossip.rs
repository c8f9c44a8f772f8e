//! The [`Gossip`] state machine: its state, frame dispatch and output queues.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use meshwork_identity::{Identity, PublicKey};
use meshwork_wire::record::StoreId;
use meshwork_wire::{Incarnation, PeerId, frame};

use crate::clock::RunningClock;
use crate::event::{Counters, Event, Member, ReceiveError, Transmit};
use crate::extension::Extensions;
use crate::frames::{Frame, Hello, Name, Version};
use crate::limits::{FLUSH_BURST, FLUSH_INTERVAL, MAX_FRAME};
use crate::link::{Link, LinkSet};
use crate::membership::{Health, MemberEntry, Members, SELF};
use crate::overload::Lag;
use crate::routing::Routes;
use crate::routing::message::EarlyMessage;
use crate::store::delta_cache::DeltaCache;
use crate::store::local::SignedHistory;
use crate::store::replica::{Pool, Replica};
use crate::sync::pull::{Pulls, Want};

/// The largest encode buffer to retain. Longer frames are rare, and a simulation has a buffer per node.
const MAX_RETAINED_BUFFER: usize = 4096;

/// Membership, topology and replicated stores of one node.
#[derive(Debug)]
pub struct Gossip {
    pub(crate) identity: Arc<Identity>,
    pub(crate) id: PeerId,
    pub(crate) pool: Arc<Pool>,
    pub(crate) members: Members,
    pub(crate) extensions: Extensions,
    /// Local entries changed since the last signed manifest, and the size of their delta.
    pub(crate) unsigned: BTreeSet<Name>,
    pub(crate) unsigned_size: usize,
    /// At least one unsigned change must not be delayed.
    pub(crate) urgent: bool,
    /// When to sign the next manifest.
    pub(crate) sign_at: Option<Instant>,
    pub(crate) signed: Option<Instant>,
    pub(crate) links: BTreeMap<PeerId, Link>,
    /// Link slots in use.
    pub(crate) slots: LinkSet,
    /// Origins for which a neighbour has newer state.
    pub(crate) wants: BTreeMap<PeerId, Want>,
    pub(crate) pulls: Pulls,
    /// Total pulls issued.
    pub(crate) pull_sequence: u64,
    /// A link may have updates or requests to send at the next poll.
    pub(crate) needs_flush: bool,
    /// Flush rate limiter: the earliest next flush. Each flush adds [`FLUSH_INTERVAL`].
    flushes: Instant,
    /// The end of the overload backoff that follows a batch of updates.
    pub(crate) next_batch: Instant,
    pub(crate) lag: Lag,
    /// Frames waiting for the driver.
    queued: usize,
    /// Reusable encode buffer.
    encode_buffer: Vec<u8>,
    /// Chains of consecutive deltas to push, by member index. A chain is empty if it grew too long or the neighbours
    /// lack its base.
    pub(crate) fresh: BTreeMap<u32, Vec<Arc<[u8]>>>,
    /// Members with a new low-priority update.
    pub(crate) low_priority: BTreeSet<u32>,
    pub(crate) delta_cache: DeltaCache,
    /// When a replica last changed.
    pub(crate) installed: Instant,
    /// When a new member was last discovered.
    pub(crate) grown: Instant,
    pub(crate) routes: Option<Routes>,
    pub(crate) routes_stale: bool,
    pub(crate) clock: RunningClock,
    /// When all links send their heartbeats.
    pub(crate) beat: Instant,
    /// A lower bound on the earliest timer.
    pub(crate) due: Option<Instant>,
    pub(crate) signed_states: SignedHistory,
    /// The latest version of this node that peers have and this process did not sign.
    pub(crate) superseded: Option<Version>,
    /// The deadline for fetching that superseding state.
    pub(crate) recovery_deadline: Option<Instant>,
    /// The latest superseding state fetched so far.
    pub(crate) former: Option<Arc<Replica>>,
    events: VecDeque<Event>,
    changed: BTreeSet<(StoreId, PeerId)>,
    pub(crate) inbox: usize,
    pub(crate) early: Vec<EarlyMessage>,
    pub(crate) counters: Counters,
    pub(crate) signature_checks: u64,
    pub(crate) undecodable: AtomicU64,
    served: PeerId,
}

impl Gossip {
    /// Creates a mesh containing only this node. Publish persisted entries before the first link comes up: peers
    /// replace the previous incarnation's entries with the first state they receive.
    #[must_use]
    pub fn new(identity: Arc<Identity>, incarnation: Incarnation, now: Instant) -> Self {
        Self::sharing(identity, incarnation, now, Arc::default())
    }

    /// Like [`Gossip::new`], but shares replicas with other nodes in the same process.
    #[must_use]
    pub fn sharing(identity: Arc<Identity>, incarnation: Incarnation, now: Instant, pool: Arc<Pool>) -> Self {
        let id = identity.peer_id();
        let mut gossip = Self {
            id,
            pool,
            members: Members::new(id),
            extensions: Extensions::default(),
            unsigned: BTreeSet::new(),
            unsigned_size: 0,
            urgent: false,
            sign_at: None,
            signed: None,
            links: BTreeMap::new(),
            slots: LinkSet::default(),
            wants: BTreeMap::new(),
            pulls: Pulls::new(),
            pull_sequence: 0,
            needs_flush: false,
            flushes: full_flush_burst(now),
            next_batch: now,
            lag: Lag::default(),
            queued: 0,
            encode_buffer: Vec::new(),
            fresh: BTreeMap::new(),
            low_priority: BTreeSet::new(),
            delta_cache: DeltaCache::default(),
            installed: now,
            grown: now,
            routes: None,
            routes_stale: false,
            clock: RunningClock::new(now),
            beat: now,
            due: None,
            signed_states: SignedHistory::default(),
            superseded: None,
            recovery_deadline: None,
            former: None,
            events: VecDeque::new(),
            changed: BTreeSet::new(),
            inbox: 0,
            early: Vec::new(),
            counters: Counters::default(),
            signature_checks: 0,
            undecodable: AtomicU64::new(0),
            served: id,
            identity,
        };
        gossip.publish(incarnation, 0);
        gossip
    }

    /// Returns this node's ID.
    #[must_use]
    pub const fn peer_id(&self) -> PeerId {
        self.id
    }

    /// Returns this node's published incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.own_replica().incarnation()
    }

    /// Handles a frame received on the link to `from`.
    ///
    /// # Errors
    /// [`ReceiveError`] if all or part of the frame was rejected. The error is already counted; log it and keep the
    /// link.
    pub fn receive(&mut self, now: Instant, from: PeerId, frame: &[u8]) -> Result<(), ReceiveError> {
        self.observe(now);
        if !self.record_activity(now, from, now) {
            self.counters.unexpected += 1;
            return Ok(());
        }
        self.counters.frames_received += 1;
        self.counters.bytes_received += frame.len() as u64;
        let outcome = frame::decode(frame, MAX_FRAME)
            .map_err(ReceiveError::from)
            .and_then(|decoded| self.dispatch(now, from, decoded));
        self.deliver_early(now);
        self.settle(now);
        outcome.inspect_err(|misbehaved| self.count(misbehaved))
    }

    fn dispatch(&mut self, now: Instant, from: PeerId, decoded: Frame) -> Result<(), ReceiveError> {
        match decoded {
            Frame::Hello(hello) => return self.on_hello(now, from, &hello),
            Frame::Heartbeat(heartbeat) => self.on_heartbeat(now, from, heartbeat),
            Frame::AntiEntropy(anti_entropy) => self.on_anti_entropy(from, anti_entropy),
            Frame::Announce(summaries) => self.on_announce(from, &summaries),
            Frame::Request(origins) => self.on_request(from, &origins),
            Frame::Changes(changes) => return self.on_changes(now, from, changes),
            Frame::States(parts) => return self.on_states(now, from, parts),
            Frame::Message(message) => return self.on_message(now, from, message),
            Frame::Since(bases) => self.on_since(from, &bases),
            Frame::PulledDeltas(changes) => return self.on_pulled_deltas(now, from, changes),
        }
        Ok(())
    }

    fn on_hello(&mut self, now: Instant, from: PeerId, hello: &Hello) -> Result<(), ReceiveError> {
        if let Some(key) = self.members.public_key(from) {
            self.learn(now, from, key, hello.incarnation);
        }
        if let Some(link) = self.links.get_mut(&from) {
            link.hello_received = true;
            self.needs_flush = true;
        }
        match &hello.echo {
            Some(manifest) => self.on_own_manifest(from, manifest),
            None => Ok(()),
        }
    }

    pub(crate) fn count(&mut self, misbehaved: &ReceiveError) {
        let counter = match misbehaved {
            ReceiveError::Malformed(_) => &mut self.counters.malformed,
            ReceiveError::Forged(_) | ReceiveError::Altered(_) => &mut self.counters.forged,
            ReceiveError::TooLarge(_) | ReceiveError::TooManyMembers(_) => &mut self.counters.too_large,
        };
        *counter += 1;
        tracing::debug!(%misbehaved, "rejected a gossip frame");
    }

    /// Returns the next frame to send, serving links round-robin.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.flush();
        if self.queued == 0 {
            return None;
        }
        let after = (Bound::Excluded(self.served), Bound::Unbounded);
        let waiting = |(to, link): (&PeerId, &Link)| (link.queue.len() > 0).then_some(*to);
        let to = self.links.range(after).find_map(waiting).or_else(|| self.links.iter().find_map(waiting))?;
        let (frame, reliable) = self.links.get_mut(&to)?.queue.pop()?;
        self.queued -= 1;
        self.served = to;
        self.counters.frames_sent += 1;
        self.counters.bytes_sent += frame.len() as u64;
        Some(Transmit { to, frame, reliable })
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.flush();
        let event = self.events.pop_front();
        if matches!(event, Some(Event::Message { .. })) {
            self.inbox -= 1;
        }
        event.or_else(|| self.changed.pop_first().map(|(store, origin)| Event::Changed { store, origin }))
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push_back(event);
    }

    pub(crate) fn emit_changed(&mut self, stores: &[StoreId], origin: PeerId) {
        self.changed.extend(stores.iter().map(|store| (*store, origin)));
    }

    /// Returns all members except this node.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.members.others().filter_map(|(_, known)| member(known, known.health.as_ref()?))
    }

    /// Looks up a member other than this node.
    #[must_use]
    pub fn member(&self, peer: PeerId) -> Option<Member> {
        let known = self.members.get(self.members.find(peer)?)?;
        member(known, known.health.as_ref()?)
    }

    /// Returns this node's public key.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.identity.public_key()
    }

    /// Returns the number of replicas, including the local one.
    #[must_use]
    pub const fn origins(&self) -> usize {
        self.members.held()
    }

    /// Returns the incarnation and sequence number of an origin's replica.
    #[must_use]
    pub fn latest(&self, origin: PeerId) -> Option<(Incarnation, u64)> {
        let version = self.members.of(origin)?.version();
        Some((version.incarnation, version.sequence))
    }

    /// Returns the Merkle root of all replicas. It is equal on nodes that have converged.
    #[must_use]
    pub fn digest(&mut self) -> [u8; 16] {
        self.members.digest()
    }

    /// Returns the cumulative counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let undecodable = self.undecodable.load(std::sync::atomic::Ordering::Relaxed);
        Counters { undecodable, ..self.counters }
    }

    /// Returns how many signatures of manifests and messages were checked.
    #[must_use]
    pub const fn signature_checks(&self) -> u64 {
        self.signature_checks
    }

    pub(crate) fn own_replica(&self) -> &Replica {
        let own = self.members.get(SELF).and_then(|known| known.replica.as_ref());
        own.expect("the local replica is created at startup and never removed")
    }

    /// Queues a frame if a link to `to` exists.
    pub(crate) fn transmit(&mut self, to: PeerId, frame: &Frame) -> bool {
        let (frame, reliable) = (self.encode(frame), !matches!(frame, Frame::Heartbeat(_)));
        self.queue(to, |link| {
            link.load.add(frame.len());
            link.queue.push(frame, reliable)
        })
    }

    /// Queues a frame at the lowest priority.
    pub(crate) fn transmit_bulk(&mut self, to: PeerId, frame: &Frame) -> bool {
        let frame = self.encode(frame);
        self.queue(to, |link| {
            link.load.add(frame.len());
            link.queue.push_bulk(frame)
        })
    }

    /// Encodes into an exact-size allocation, because thousands of frames may be queued.
    fn encode(&mut self, frame: &Frame) -> Vec<u8> {
        let mut draft = std::mem::take(&mut self.encode_buffer);
        draft.clear();
        draft = frame::encode_onto(draft, frame);
        let encoded = draft.as_slice().to_vec();
        if draft.capacity() <= MAX_RETAINED_BUFFER {
            self.encode_buffer = draft;
        }
        encoded
    }

    fn queue(&mut self, to: PeerId, push: impl FnOnce(&mut Link) -> bool) -> bool {
        let Some(link) = self.links.get_mut(&to) else { return false };
        let queued = push(link);
        self.queued += usize::from(queued);
        self.counters.queue_full += u64::from(!queued);
        queued
    }

    /// Accounts for frames discarded with their link.
    pub(crate) const fn unqueue(&mut self, frames: usize) {
        self.queued -= frames;
    }

    /// Records the current time and extends peer timeouts by any local stall.
    pub(crate) fn observe(&mut self, now: Instant) {
        let stall = self.clock.observe(now, self.due);
        if stall > Duration::ZERO {
            self.links.values_mut().for_each(|link| link.discount_stall(stall));
            self.members.discount_stall(stall);
        }
    }

    /// Ensures that the timer fires no later than `at`.
    pub(crate) fn arm(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Updates reachability, member states and their timers after an input.
    pub(crate) fn settle(&mut self, now: Instant) {
        self.members.repair(now);
        let links = &self.links;
        let silent = |peer: PeerId| links.get(&peer).is_some_and(|link| !link.liveness.is_up());
        let events = self.members.update(now, silent);
        if !events.is_empty() {
            self.events.extend(events);
            self.members.timeout().into_iter().for_each(|at| self.arm(at));
        }
        self.members.reach.timeout().into_iter().for_each(|at| self.arm(at));
    }

    /// Returns the earliest time of the next flush, which may be in the past.
    pub(crate) fn next_flush(&self, now: Instant) -> Instant {
        self.flushes.max(full_flush_burst(now))
    }

    /// Sends the updates and pull requests accumulated since the last flush. Under sustained load, they are batched per
    /// [`FLUSH_INTERVAL`].
    fn flush(&mut self) {
        let now = self.clock.observed();
        self.review_copies(now);
        self.sign_due(now);
        self.poll_fetches(now);
        if !self.needs_flush {
            return;
        }
        let next_flush = self.next_flush(now);
        if next_flush > now {
            return self.arm(next_flush);
        }
        self.needs_flush = false;
        self.flushes = next_flush + FLUSH_INTERVAL;
        if now >= self.next_batch {
            self.flush_updates(now);
        } else {
            self.arm(self.next_batch);
        }
        self.flush_pulls(now);
    }
}

/// Returns the flush rate limiter's timestamp when its whole burst is available.
fn full_flush_burst(now: Instant) -> Instant {
    now.checked_sub(FLUSH_BURST * FLUSH_INTERVAL).unwrap_or(now)
}

fn member(known: &MemberEntry, health: &Health) -> Option<Member> {
    Some(Member {
        id: known.id,
        public_key: known.public_key()?,
        incarnation: health.incarnation,
        state: health.state,
        since: health.since,
    })
}
