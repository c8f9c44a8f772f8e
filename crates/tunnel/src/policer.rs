//! A byte rate limiter (GCRA; ITU-T I.371, annex A) with early drop, so that TCP slows down before it loses a whole
//! window and times out.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Burst tolerance in nanoseconds, which absorbs TCP slow start. With a quarter of this, TCP reached a fifth of its
/// rate.
const BURST: u64 = 200_000_000;

/// The rate limit of one sender.
#[derive(Debug)]
pub(crate) struct Policer {
    bytes_per_second: AtomicU64,
    /// The theoretical arrival time, in nanoseconds.
    used_until: AtomicU64,
    carried: AtomicU64,
    /// Accumulates backlog. Each [`BURST`] of it causes one early drop.
    due: AtomicU64,
}

impl Policer {
    pub(crate) const fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: AtomicU64::new(bytes_per_second),
            used_until: AtomicU64::new(0),
            carried: AtomicU64::new(0),
            due: AtomicU64::new(0),
        }
    }

    /// Changes the rate.
    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Relaxed);
    }

    /// Total bytes admitted.
    pub(crate) fn carried(&self) -> u64 {
        self.carried.load(Relaxed)
    }

    /// Polices a batch of `bytes`. Meant for one thread: of concurrent calls, only one may be charged.
    pub(crate) fn check(&self, bytes: usize, nanoseconds: u64) -> Allowed {
        let rate = self.bytes_per_second.load(Relaxed).max(1);
        let used = self.used_until.load(Relaxed).max(nanoseconds);
        let ahead = used - nanoseconds;
        if ahead > BURST {
            return Allowed::Nothing;
        }
        let cost = u128::from(bytes as u64) * 1_000_000_000 / u128::from(rate);
        self.used_until.store(used.saturating_add(u64::try_from(cost).unwrap_or(u64::MAX)), Relaxed);
        self.carried.fetch_add(bytes as u64, Relaxed);
        let due = self.due.load(Relaxed) + ahead;
        self.due.store(due % BURST, Relaxed);
        if due < BURST { Allowed::All } else { Allowed::AllButOne }
    }

    /// Polices without early drop, for traffic that has no congestion control.
    pub(crate) fn admits(&self, bytes: usize, nanoseconds: u64) -> bool {
        self.check(bytes, nanoseconds) != Allowed::Nothing
    }
}

/// The part of a batch that may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allowed {
    All,
    /// Drop the first packet, because the sender is nearing its limit.
    AllButOne,
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_rate_and_allows_burst() {
        let policer = Policer::new(1_000_000);
        let allowed = |from: u64| (0..10_000).filter(|step| policer.admits(1_000, from + step * 100_000)).count();
        // One second at ten times the rate.
        let passed = allowed(0);
        assert!((1_000..1_210).contains(&passed), "{passed}");
        policer.set(10_000_000);
        assert_eq!(allowed(2_000_000_000), 10_000);
        assert_eq!(policer.carried(), (passed as u64 + 10_000) * 1_000);
    }

    #[test]
    fn drops_early_before_the_limit() {
        let policer = Policer::new(1_000_000);
        // Twice the rate.
        let judged: Vec<Allowed> = (0..1_000).map(|step| policer.check(1_000, step * 500_000)).collect();
        let first = |allowed| judged.iter().position(|judged| *judged == allowed).expect("it happens");
        let (one, all) = (first(Allowed::AllButOne), first(Allowed::Nothing));
        assert!(one < all / 4, "{one} {all}");
        let single = judged.iter().take(all).filter(|judged| **judged == Allowed::AllButOne).count();
        assert!((all / 4..all * 3 / 4).contains(&single), "half of the last ones: {single} of {all}");
    }
}
