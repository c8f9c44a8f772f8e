//! Per-link state: the send queue, rate limits, pending updates and pending pulls.

pub(crate) mod activity;
mod lifecycle;
mod liveness;
mod slots;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::frames::Manifest;
use crate::limits::{
    ANTI_ENTROPY_INTERVAL, DATAGRAM_OVERHEAD, EAGER_BYTES_PER_SECOND, HEARTBEAT, MAX_MEMBERS, MAX_QUEUE,
    NEW_MEMBERS_BURST, NEW_MEMBERS_PER_SECOND,
};
use crate::link::liveness::{Liveness, Rtt};
pub(crate) use crate::link::slots::{LinkSet, Slot};

/// Caps the load estimate, so that pushing resumes one second after any burst.
const MAX_LOAD: u64 = 2 * EAGER_BYTES_PER_SECOND;

/// The state of a link, from when the driver adds it until the driver removes it.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) slot: Slot,
    /// The neighbour's hello, with its version of this node, has arrived.
    pub(crate) hello_received: bool,
    pub(crate) queue: Queue,
    pub(crate) liveness: Liveness,
    pub(crate) rtt: Rtt,
    pub(crate) newcomers: OriginRateLimiter,
    /// A separate rate limit for new origins to which a member advertises a link.
    pub(crate) expected: OriginRateLimiter,
    pub(crate) load: Load,
    /// Indices of members whose state must be sent to the neighbour.
    pub(crate) push_queue: Vec<u32>,
    /// Indices of members waiting to be announced.
    pub(crate) announce: Vec<u32>,
    /// Time of the last announcement.
    pub(crate) announced: Option<Instant>,
    /// Time of the next announcement, if one is pending.
    pub(crate) announce_at: Option<Instant>,
    /// Origins waiting to be pulled from the neighbour.
    pub(crate) pull_queue: VecDeque<PeerId>,
    /// Unknown origins deferred by the rate limit because no other link confirms them.
    pub(crate) unconfirmed: VecDeque<PeerId>,
    /// Number of origins for which the neighbour announced newer state.
    pub(crate) wants: usize,
    /// Bytes requested but not yet received.
    pub(crate) pull_bytes: usize,
    /// When the neighbour last served a pull.
    pub(crate) progress: Instant,
    /// The snapshot being reassembled.
    pub(crate) partial: Option<Partial>,
    pub(crate) anti_entropy: AntiEntropyState,
}

/// A partly received snapshot.
#[derive(Debug)]
pub(crate) struct Partial {
    pub(crate) manifest: Manifest,
    pub(crate) parts: u16,
    pub(crate) next: u16,
    pub(crate) bytes: Vec<u8>,
}

impl Link {
    pub(crate) fn new(now: Instant, slot: Slot, liveness: Liveness) -> Self {
        Self {
            slot,
            hello_received: false,
            queue: Queue::default(),
            liveness,
            rtt: Rtt::default(),
            newcomers: OriginRateLimiter { tokens: NEW_MEMBERS_BURST, counted: now },
            expected: OriginRateLimiter { tokens: NEW_MEMBERS_BURST, counted: now },
            load: Load { bytes: 0, counted: now },
            push_queue: Vec::new(),
            announce: Vec::new(),
            announced: None,
            announce_at: None,
            pull_queue: VecDeque::new(),
            unconfirmed: VecDeque::new(),
            wants: 0,
            pull_bytes: 0,
            progress: now,
            partial: None,
            anti_entropy: AntiEntropyState::default(),
        }
    }

    /// Queues a pull of `origin`. Returns false at the limit.
    pub(crate) fn want(&mut self, origin: PeerId) -> bool {
        let room = self.wants < MAX_MEMBERS;
        if room {
            self.wants += 1;
            self.pull_queue.push_back(origin);
        }
        room
    }
}

/// Anti-entropy progress with one neighbour.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropyState {
    /// The locally initiated exchange, then the remotely initiated one.
    pub(crate) rounds: [Round; 2],
    /// An exchange has completed since the link came up.
    pub(crate) complete: bool,
    /// The driver has been notified that the link is synced.
    pub(crate) synced: bool,
    began: Option<Instant>,
    /// Consecutive digest mismatches. The neighbour may send heartbeats only on a mismatch, so a gap resets the count.
    mismatches: u32,
    disagreed: Option<Instant>,
}

/// Whether any items were received or sent in the current round.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Round {
    pub(crate) received: bool,
    pub(crate) sent: bool,
}

impl AntiEntropyState {
    pub(crate) fn begin(&mut self, now: Instant) {
        self.began = Some(now);
        self.mismatches = 0;
        self.rounds = [Round::default(), self.rounds[1]];
    }

    /// Records whether a heartbeat's digest matched, and returns whether to start anti-entropy. One mismatch is
    /// probably an update in flight, so two are required, or five if not `settled`.
    pub(crate) fn compare(&mut self, now: Instant, agrees: bool, settled: bool) -> bool {
        let in_a_row = self.disagreed.is_some_and(|last| now.saturating_duration_since(last) < 3 * HEARTBEAT);
        self.disagreed = (!agrees).then_some(now);
        self.mismatches = match (agrees, in_a_row) {
            (true, _) => 0,
            (false, true) => self.mismatches + 1,
            (false, false) => 1,
        };
        self.complete |= agrees;
        let lately = self.began.is_some_and(|began| now.saturating_duration_since(began) < ANTI_ENTROPY_INTERVAL);
        self.mismatches >= if settled { 2 } else { 5 } && !lately
    }
}

/// Frames waiting for the driver. Bulk frames are sent after all others.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    urgent: VecDeque<(Vec<u8>, bool)>,
    bulk: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Queue {
    fn reserve(&mut self, length: usize) -> bool {
        let fits = self.bytes + length <= MAX_QUEUE;
        self.bytes += if fits { length } else { 0 };
        fits
    }

    /// Returns false if the queue is full.
    pub(crate) fn push(&mut self, frame: Vec<u8>, reliable: bool) -> bool {
        let fits = self.reserve(frame.len());
        if fits {
            self.urgent.push_back((frame, reliable));
        }
        fits
    }

    pub(crate) fn push_bulk(&mut self, frame: Vec<u8>) -> bool {
        let fits = self.reserve(frame.len());
        if fits {
            self.bulk.push_back(frame);
        }
        fits
    }

    pub(crate) fn pop(&mut self) -> Option<(Vec<u8>, bool)> {
        let next = self.urgent.pop_front().or_else(|| Some((self.bulk.pop_front()?, true)))?;
        self.bytes -= next.0.len();
        Some(next)
    }

    pub(crate) fn len(&self) -> usize {
        self.urgent.len() + self.bulk.len()
    }
}

/// Leaky-bucket estimate of a link's recent traffic.
#[derive(Debug)]
pub(crate) struct Load {
    bytes: u64,
    counted: Instant,
}

impl Load {
    pub(crate) const fn add(&mut self, length: usize) {
        let bytes = self.bytes + length as u64 + DATAGRAM_OVERHEAD;
        self.bytes = if bytes < MAX_LOAD { bytes } else { MAX_LOAD };
    }

    /// Returns whether the load is low enough to push deltas instead of announcing them.
    pub(crate) fn is_light(&mut self, now: Instant) -> bool {
        let passed = now.saturating_duration_since(self.counted);
        let gone = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX).saturating_mul(EAGER_BYTES_PER_SECOND) / 1000;
        if gone > 0 {
            self.counted = now;
            self.bytes = self.bytes.saturating_sub(gone);
        }
        self.bytes < EAGER_BYTES_PER_SECOND
    }
}

/// Token bucket that rate-limits the new origins a neighbour introduces.
#[derive(Debug)]
pub(crate) struct OriginRateLimiter {
    tokens: u32,
    counted: Instant,
}

impl OriginRateLimiter {
    pub(crate) fn admit(&mut self, now: Instant) -> bool {
        let seconds = now.saturating_duration_since(self.counted).as_secs();
        if seconds > 0 {
            self.counted += Duration::from_secs(seconds);
            let grown = seconds.saturating_mul(NEW_MEMBERS_PER_SECOND.into()).saturating_add(self.tokens.into());
            self.tokens = u32::try_from(grown).unwrap_or(u32::MAX).min(NEW_MEMBERS_BURST);
        }
        let admitted = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn distant_mismatches_do_not_start_anti_entropy() {
        let (start, mut anti_entropy) = (Instant::now(), AntiEntropyState::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(!anti_entropy.compare(at(0), false, true));
        assert!(!anti_entropy.compare(at(3600), false, true), "the first mismatch is an hour old");
        assert!(anti_entropy.compare(at(3601), false, true));
        assert!(!anti_entropy.compare(at(3602), true, true) && !anti_entropy.compare(at(3603), false, true));
    }

    #[test]
    fn new_origins_are_rate_limited_after_a_burst() {
        let start = Instant::now();
        let mut newcomers = OriginRateLimiter { tokens: NEW_MEMBERS_BURST, counted: start };
        let mut admitted = |now| std::iter::repeat_with(|| newcomers.admit(now)).take_while(|&yes| yes).count();
        assert_eq!(admitted(start), NEW_MEMBERS_BURST as usize);
        assert_eq!(admitted(start + 1500 * MS), NEW_MEMBERS_PER_SECOND as usize);
        assert_eq!(admitted(start + 2000 * MS), NEW_MEMBERS_PER_SECOND as usize);
    }

    #[test]
    fn a_full_queue_refuses_and_recovers() {
        let mut queue = Queue::default();
        assert!(queue.push_bulk(vec![0; MAX_QUEUE]));
        assert!(!queue.push(vec![0; 1], true));
        assert!(queue.pop().is_some() && queue.push(vec![0; 1], true));
    }

    #[test]
    fn bulk_frames_are_sent_last() {
        let mut queue = Queue::default();
        assert!(queue.push_bulk(vec![1]) && queue.push(vec![2], true) && queue.push(vec![3], false));
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|(frame, _)| frame[0]).collect();
        assert_eq!((order, queue.len()), (vec![2, 3, 1], 0));
    }

    #[test]
    fn pushing_resumes_a_second_after_a_burst() {
        let start = Instant::now();
        let mut load = Load { bytes: 0, counted: start };
        assert!(load.is_light(start));
        load.add(EAGER_BYTES_PER_SECOND as usize);
        assert!(!load.is_light(start));
        assert!(load.is_light(start + 100 * MS));
        load.add(40 * EAGER_BYTES_PER_SECOND as usize);
        assert!(!load.is_light(start + 1000 * MS));
        assert!(load.is_light(start + 1200 * MS));
    }
}
