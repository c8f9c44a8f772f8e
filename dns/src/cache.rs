//! The answer cache, bounded in entries and bytes, with second-chance (CLOCK) eviction.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_server::proto::op::ResponseCode;

use crate::answer::{Answer, Ttl};
use crate::zones::ZoneName;

/// Enough for the pods of one node, and small enough for a small machine.
const MAX_ENTRIES: usize = 32_768;

/// Total size limit.
const MAX_BYTES: usize = 24 << 20;

/// TTL caps for positive and negative answers.
const MAX_TTL: u32 = 86_400;
const MAX_NEGATIVE_TTL: u32 = 900;

/// Failures are cached to limit the load on a failing server (RFC 9520).
const FAILURE_TTL: u32 = 2;

/// How long after expiry a stale answer may be served (RFC 8767, 5), and the TTL it is served with.
const MAX_STALE_AGE: Duration = Duration::from_secs(86_400);
pub(crate) const STALE_TTL: u32 = 30;

/// An entry with this many hits is prefetched in the last 10% of its TTL.
const PREFETCH_HITS: u32 = 3;

/// Whether a cached answer may be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Serve it with this TTL.
    Fresh(Ttl),
    /// Serve it, and prefetch a replacement.
    Prefetch(Ttl),
    /// Serve it only if a new lookup fails or is slow.
    Stale(Ttl),
}

/// A cached answer and its metadata.
#[derive(Debug)]
pub(crate) struct CacheEntry {
    pub(crate) answer: Arc<Answer>,
    pub(crate) zone: ZoneName,
    made: Instant,
    lifetime: Duration,
    /// The zone generation, for an answer from local zones.
    generation: Option<u64>,
    hits: u32,
    /// The earliest time for another upstream query.
    refresh_after: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    slots: HashMap<Arc<[u8]>, CacheEntry>,
    order: VecDeque<Arc<[u8]>>,
    bytes: usize,
}

impl Cache {
    /// Looks up a cached answer.
    pub(crate) fn lookup(&mut self, key: &[u8], now: Instant, generation: u64) -> Option<(&CacheEntry, Freshness)> {
        let slot = self.slots.get_mut(key)?;
        slot.hits = slot.hits.saturating_add(1);
        let freshness = slot.freshness(now, generation)?;
        if matches!(freshness, Freshness::Prefetch(_)) {
            slot.refresh_after = now + slot.lifetime;
        }
        Some((slot, freshness))
    }

    /// Caches an answer. A failure does not replace a successful upstream answer.
    pub(crate) fn store(&mut self, key: &[u8], answer: &Arc<Answer>, zone: ZoneName, now: Instant, generation: u64) {
        if let Some(known) = self.slots.get_mut(key)
            && answer.is_failure()
            && !known.answer.is_failure()
            && known.generation.is_none()
        {
            known.refresh_after = now + Duration::from_secs(STALE_TTL.into());
            return;
        }
        let lifetime = match answer.code {
            _ if answer.is_failure() => FAILURE_TTL,
            ResponseCode::NoError if !answer.is_empty() => answer.ttl.unwrap_or(0).min(MAX_TTL),
            _ => answer.ttl.unwrap_or(0).min(MAX_NEGATIVE_TTL),
        };
        let slot = CacheEntry {
            answer: Arc::clone(answer),
            zone,
            made: now,
            lifetime: Duration::from_secs(lifetime.into()),
            generation: is_ours(answer, zone).then_some(generation),
            hits: 0,
            refresh_after: now,
        };
        let key: Arc<[u8]> = key.into();
        self.bytes += slot.size(&key);
        match self.slots.insert(Arc::clone(&key), slot) {
            Some(before) => self.bytes -= before.size(&key),
            None => self.order.push_back(key),
        }
        while self.slots.len() > MAX_ENTRIES || self.bytes > MAX_BYTES {
            self.evict_one();
        }
    }

    /// Evicts the oldest entry that has had no hit since the last sweep.
    fn evict_one(&mut self) {
        while let Some(key) = self.order.pop_front() {
            match self.slots.get_mut(&key) {
                Some(slot) if slot.hits > 0 => {
                    slot.hits = 0;
                    self.order.push_back(key);
                }
                _ => {
                    self.bytes -= self.slots.remove(&key).map_or(0, |slot| slot.size(&key));
                    return;
                }
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }
}

/// Whether an answer depends only on local zones. Forwarded CNAME targets and reverse lookups do not.
fn is_ours(answer: &Answer, zone: ZoneName) -> bool {
    answer.authoritative || answer.is_failure() && matches!(zone, ZoneName::Mesh | ZoneName::Cluster)
}

impl CacheEntry {
    fn freshness(&self, now: Instant, generation: u64) -> Option<Freshness> {
        let age = now.saturating_duration_since(self.made);
        if let Some(made) = self.generation {
            // Local answers are invalidated by any zone change, and are served with their full TTL.
            return (made == generation && age < self.lifetime).then_some(Freshness::Fresh(Ttl::Since(0)));
        }
        let since = Ttl::Since(age.as_secs() as u32);
        if age < self.lifetime {
            let is_ending = age >= self.lifetime * 9 / 10 && self.hits >= PREFETCH_HITS && now >= self.refresh_after;
            return Some(if is_ending { Freshness::Prefetch(since) } else { Freshness::Fresh(since) });
        }
        let is_uncacheable_denial = self.lifetime.is_zero() && self.answer.is_empty();
        if age > self.lifetime + MAX_STALE_AGE || self.answer.is_failure() || is_uncacheable_denial {
            return None;
        }
        let ttl = Ttl::Fixed(STALE_TTL);
        Some(if now < self.refresh_after { Freshness::Fresh(ttl) } else { Freshness::Stale(ttl) })
    }

    fn size(&self, key: &[u8]) -> usize {
        size_of::<Self>() + key.len() + self.answer.size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(code: ResponseCode, ttl: u32) -> Arc<Answer> {
        with_flags(0x80, code, ttl)
    }

    fn with_flags(flags: u8, code: ResponseCode, ttl: u32) -> Arc<Answer> {
        let mut message = vec![0, 0, flags, code.low(), 0, 0, 0, 1, 0, 0, 0, 0];
        message.extend([0, 0, 1, 0, 1]);
        message.extend(ttl.to_be_bytes());
        message.extend([0, 4, 192, 0, 2, 1]);
        Arc::new(Answer::read(&message, 0, 0).unwrap())
    }

    fn after(cache: &mut Cache, start: Instant, seconds: u64) -> Option<Freshness> {
        cache.lookup(b"a", start + Duration::from_secs(seconds), 1).map(|(_, freshness)| freshness)
    }

    #[test]
    fn upstream_answers_expire_are_prefetched_and_are_served_stale() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        cache.store(b"a", &answer(ResponseCode::NoError, 100), ZoneName::Upstream, start, 1);
        assert_eq!(after(&mut cache, start, 1), Some(Freshness::Fresh(Ttl::Since(1))));
        assert_eq!(after(&mut cache, start, 91), Some(Freshness::Fresh(Ttl::Since(91))), "the entry is rarely used");
        assert_eq!(after(&mut cache, start, 92), Some(Freshness::Prefetch(Ttl::Since(92))));
        assert_eq!(after(&mut cache, start, 93), Some(Freshness::Fresh(Ttl::Since(93))), "it is being renewed");
        assert_eq!(after(&mut cache, start, 300), Some(Freshness::Stale(Ttl::Fixed(STALE_TTL))));
        let failed = answer(ResponseCode::ServFail, 0);
        cache.store(b"a", &failed, ZoneName::Upstream, start + Duration::from_secs(300), 1);
        assert_eq!(
            after(&mut cache, start, 301),
            Some(Freshness::Fresh(Ttl::Fixed(STALE_TTL))),
            "upstream queries back off"
        );
        assert_eq!(after(&mut cache, start, 331), Some(Freshness::Stale(Ttl::Fixed(STALE_TTL))));
        assert_eq!(after(&mut cache, start, 100_000), None);
    }

    #[test]
    fn a_zone_change_invalidates_local_answers() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        cache.store(b"a", &with_flags(0x84, ResponseCode::NoError, 5), ZoneName::Mesh, now, 1);
        assert!(cache.lookup(b"a", now, 1).is_some() && cache.lookup(b"a", now, 2).is_none());
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_used_entries() {
        let (mut cache, now, answer) = (Cache::default(), Instant::now(), answer(ResponseCode::NoError, 100));
        for number in 0..MAX_ENTRIES as u32 * 2 {
            cache.store(&number.to_be_bytes(), &answer, ZoneName::Upstream, now, 1);
            assert!(cache.lookup(&[0; 4], now, 1).is_some());
        }
        assert_eq!((cache.slots.len(), cache.order.len()), (MAX_ENTRIES, MAX_ENTRIES));
        let bytes: usize = cache.slots.iter().map(|(key, slot)| slot.size(key)).sum();
        assert_eq!(cache.bytes, bytes);
    }
}
