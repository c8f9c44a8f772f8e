//! Per-peer rate limiting of received control traffic (token bucket).
//!
//! A few hundred bytes of gossip can cost a signature verification, and one event loop serves all links. When a peer's
//! bucket is empty, reading pauses and QUIC flow control slows the sender. Buckets outlive links, so reconnecting does
//! not refill them. Datagrams, which carry heartbeats, have a small separate bucket.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use meshwork_gossip::limits::MAX_HUB_LINKS;
use meshwork_wire::PeerId;

/// Burst size in bytes. A joining node receives the records of thousands of peers over a few links.
const BURST: f64 = 4.0 * 1024.0 * 1024.0;

/// Sustained rate: 100 times a link's traffic in a large, busy mesh, and under 10% of a core even if all is forged.
const BYTES_PER_SECOND: f64 = 256.0 * 1024.0;

/// Datagram burst size: a few hundred heartbeats.
const DATAGRAM_BURST: f64 = 32.0 * 1024.0;

/// Sustained datagram rate. Heartbeats and probes take about 100 bytes each.
const DATAGRAM_BYTES_PER_SECOND: f64 = 8.0 * 1024.0;

/// Fixed cost of a frame, in bytes.
const FRAME_COST: usize = 64;

/// Exceeds the connection limit, so that a reconnecting peer's bucket is not evicted.
const MAX_BUCKETS: usize = MAX_HUB_LINKS + 256;

/// A token bucket, in bytes.
#[derive(Debug)]
pub(super) struct RateLimiter {
    burst: f64,
    rate: f64,
    tokens: f64,
    updated: Instant,
}

impl RateLimiter {
    const fn new(now: Instant) -> Self {
        Self { burst: BURST, rate: BYTES_PER_SECOND, tokens: BURST, updated: now }
    }

    pub(super) const fn for_datagrams(now: Instant) -> Self {
        Self { burst: DATAGRAM_BURST, rate: DATAGRAM_BYTES_PER_SECOND, tokens: DATAGRAM_BURST, updated: now }
    }

    /// Charges for a received frame and returns how long to pause reading.
    pub(super) fn charge(&mut self, now: Instant, bytes: usize) -> Duration {
        self.tokens = self.tokens_at(now) - (bytes + FRAME_COST) as f64;
        self.updated = self.updated.max(now);
        Duration::from_secs_f64((-self.tokens).max(0.0) / self.rate)
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        let grown = now.saturating_duration_since(self.updated).as_secs_f64() * self.rate;
        (self.tokens + grown).min(self.burst)
    }
}

/// The buckets of currently and recently connected peers.
#[derive(Debug, Default)]
pub(super) struct RateLimiters(BTreeMap<PeerId, Arc<Mutex<RateLimiter>>>);

impl RateLimiters {
    /// The bucket shared by all links of a peer.
    pub(super) fn of(&mut self, peer: PeerId, now: Instant) -> Arc<Mutex<RateLimiter>> {
        if !self.0.contains_key(&peer) && self.0.len() >= MAX_BUCKETS {
            self.evict_one(now);
        }
        Arc::clone(self.0.entry(peer).or_insert_with(|| Arc::new(Mutex::new(RateLimiter::new(now)))))
    }

    /// Evicts the fullest bucket among disconnected peers.
    fn evict_one(&mut self, now: Instant) {
        let tokens =
            |limiter: &Mutex<RateLimiter>| limiter.lock().unwrap_or_else(PoisonError::into_inner).tokens_at(now);
        let unlinked = self.0.iter().filter(|(_, limiter)| Arc::strong_count(limiter) == 1);
        let fullest = unlinked.max_by(|one, other| tokens(one.1).total_cmp(&tokens(other.1))).map(|(peer, _)| *peer);
        if let Some(peer) = fullest {
            self.0.remove(&peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_at_once_and_a_flood_at_its_rate() {
        let start = Instant::now();
        let (mut now, mut limiter, mut taken) = (start, RateLimiter::new(start), 0usize);
        let mut at_once = 0;
        while now < start + Duration::from_secs(60) {
            let wait = limiter.charge(now, 1000);
            at_once += usize::from(wait.is_zero() && now == start);
            taken += 1064;
            now += wait;
        }
        assert!((3900..4000).contains(&at_once), "{at_once}");
        let most = (BURST + 60.0 * BYTES_PER_SECOND) as usize + 2000;
        assert!((most - 4000..=most).contains(&taken), "{taken}");
    }

    #[test]
    fn the_bucket_refills_up_to_the_burst_size() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(start);
        assert!(!limiter.charge(start, BURST as usize).is_zero());
        let later = start + Duration::from_secs(3600);
        assert!(limiter.charge(later, BURST as usize - FRAME_COST).is_zero());
        assert!(!limiter.charge(later, 1).is_zero());
    }

    #[test]
    fn buckets_survive_reconnects_and_are_bounded_in_number() {
        let (start, mut limiters) = (Instant::now(), RateLimiters::default());
        let peer = |number: usize| PeerId((number as u128).to_be_bytes());
        let spend = |limiter: Arc<Mutex<RateLimiter>>, bytes| limiter.lock().expect("whole").charge(start, bytes);
        assert!(spend(limiters.of(peer(0), start), BURST as usize - FRAME_COST).is_zero());
        assert!(!spend(limiters.of(peer(0), start), 1).is_zero(), "the same bucket");
        for number in 1..2 * MAX_BUCKETS {
            assert!(spend(limiters.of(peer(number), start), 1000).is_zero(), "another peer's bucket");
        }
        assert_eq!(limiters.0.len(), MAX_BUCKETS);
        assert!(!spend(limiters.of(peer(0), start), 1).is_zero(), "the emptiest bucket is not evicted");
        let linked: Vec<_> = (0..2 * MAX_BUCKETS).map(|number| limiters.of(peer(number), start)).collect();
        assert_eq!(Arc::strong_count(&linked[0]), 2, "a connected peer keeps its bucket");
    }

    #[test]
    fn datagrams_have_a_separate_limit() {
        let start = Instant::now();
        let mut limiter = RateLimiter::for_datagrams(start);
        let at = |step: u32| start + step * Duration::from_millis(250);
        assert!((0..600).all(|step| limiter.charge(at(step), 40).is_zero()), "heartbeats and probes pass");
        let flood = (0..1000).map(|_| limiter.charge(at(600), 1000)).max();
        assert!(flood.is_some_and(|wait| wait > Duration::from_secs(60)), "{flood:?}");
    }
}
