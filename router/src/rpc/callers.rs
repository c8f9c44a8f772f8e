//! Limits for each calling node: request rate (token bucket), concurrency, replay and log lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::message::Sequence;

pub(super) const BURST: f64 = 100.0;
const REQUESTS_PER_SECOND: f64 = 50.0;

/// A response of this size costs as much as a request. It keeps one caller below a control link's sustained rate.
const BYTES_PER_REQUEST: f64 = 4096.0;

/// Calls in progress.
pub(super) const MAX_CONCURRENT: usize = 64;

/// A request may be overtaken by this many later ones, which happens only when its route changes.
const REORDERING: usize = 32;

pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct CallerLimits {
    tokens: f64,
    updated: Instant,
    running: usize,
    /// The highest sequence numbers seen.
    seen: BTreeSet<Sequence>,
    /// When each method was last logged as served or as refused. The names come from `access`, which bounds their number.
    logged: BTreeMap<(&'static str, bool), Instant>,
}

impl CallerLimits {
    pub(super) const fn new(now: Instant) -> Self {
        Self { tokens: BURST, updated: now, running: 0, seen: BTreeSet::new(), logged: BTreeMap::new() }
    }

    /// Charges for a request. Returns whether it is within the limits.
    pub(super) fn admit(&mut self, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.updated).as_secs_f64();
        (self.tokens, self.updated) = ((self.tokens + elapsed * REQUESTS_PER_SECOND).min(BURST), now);
        let is_admitted = self.tokens >= 1.0 && self.running < MAX_CONCURRENT;
        if is_admitted {
            self.tokens -= 1.0;
        }
        is_admitted
    }

    /// Records a request. Returns `false` if it may be a replay.
    pub(super) fn is_new(&mut self, sequence: Sequence) -> bool {
        let is_too_old = self.seen.len() >= REORDERING && self.seen.first().is_some_and(|oldest| sequence < *oldest);
        if is_too_old || !self.seen.insert(sequence) {
            return false;
        }
        if self.seen.len() > REORDERING {
            self.seen.pop_first();
        }
        true
    }

    /// Returns `true` once per [`LOG_INTERVAL`] for each method and outcome.
    pub(super) fn should_log(&mut self, now: Instant, method: &'static str, is_served: bool) -> bool {
        let is_due = self.logged.get(&(method, is_served)).is_none_or(|last| now >= *last + LOG_INTERVAL);
        if is_due {
            self.logged.insert((method, is_served), now);
        }
        is_due
    }

    pub(super) const fn begin(&mut self) {
        self.running += 1;
    }

    pub(super) fn end(&mut self, response_bytes: usize) {
        self.running = self.running.saturating_sub(1);
        self.tokens -= response_bytes as f64 / BYTES_PER_REQUEST;
    }
}
