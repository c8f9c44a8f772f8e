//! The event log and the node's health.
//!
//! Components record an event when they learn of it. State that other threads own is sampled on a [`Schedule`] and
//! compared with the previous sample, so a change that is undone between two samples leaves no event.

pub mod events;
pub(crate) mod health;
pub(crate) mod leases;
pub(crate) mod log;
pub(crate) mod work;

use std::time::{Duration, Instant};

/// Minimum time between samples of paths and health. Failover takes up to 2 s, and a sample reads every peer's record.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Watchers wait for the next sample, and one delayed sample says nothing about the cost of the next.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a sample, as a multiple of its duration. Otherwise sampling would dominate in a large mesh.
const SAMPLE_PAUSE_FACTOR: u32 = 9_999;

/// The factor while the node is not ready, so that a slow first sample does not postpone the `ready` event.
const NOT_READY_PAUSE_FACTOR: u32 = 99;

/// Time between polls of the tunnel's queue of path changes, which is cheap.
const PATH_CHANGE_INTERVAL: Duration = Duration::from_millis(100);

/// When to sample next.
pub(crate) struct Schedule {
    sample_at: Instant,
    path_changes_at: Instant,
}

impl Schedule {
    pub(crate) fn new(now: Instant) -> Self {
        Self { sample_at: now, path_changes_at: now }
    }

    pub(crate) fn poll_timeout(&self) -> Instant {
        self.sample_at
    }

    /// Whether to poll for path changes now.
    pub(crate) fn poll_path_changes(&mut self, now: Instant) -> bool {
        let is_due = now >= self.path_changes_at;
        if is_due {
            self.path_changes_at = now + PATH_CHANGE_INTERVAL;
        }
        is_due
    }

    pub(crate) fn sampled(&mut self, now: Instant, took: Duration, ready: bool) {
        let factor = if ready { SAMPLE_PAUSE_FACTOR } else { NOT_READY_PAUSE_FACTOR };
        self.sample_at = now + (took * factor).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL);
    }
}

/// Formats items as a space-separated list.
pub(crate) fn spaced(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

/// Formats a count with its noun: `1 pod`, `2 pods`.
pub(crate) fn counted(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Seconds from `since` to `now`, or zero.
pub(crate) fn age(now: Instant, since: Instant) -> f64 {
    now.saturating_duration_since(since).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sample_postpones_the_next_only_on_a_ready_node() {
        let now = Instant::now();
        let mut schedule = Schedule::new(now);
        for (ready, pause) in [(false, MIN_SAMPLE_INTERVAL), (true, MAX_SAMPLE_INTERVAL)] {
            schedule.sampled(now, Duration::from_millis(5), ready);
            assert_eq!(schedule.poll_timeout(), now + pause);
        }
    }
}
