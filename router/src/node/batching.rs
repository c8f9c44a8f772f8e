//! Batches the reaction to other nodes' changes.
//!
//! Some passes, such as the comparison of routes, visit every peer, and a larger mesh also changes more often. Running
//! them once per window bounds their rate, whatever the number of changes.

use std::time::{Duration, Instant};

use crate::support::throttle::Throttle;

/// Up to this many nodes, every change takes effect at once.
const MAX_UNBATCHED_NODES: usize = 32;

const WINDOW_PER_NODE: Duration = Duration::from_millis(5);

/// A new block passes two windows, the allocator's and the datapath's, and must be routed within a second.
const MAX_WINDOW: Duration = Duration::from_millis(400);

/// How long changes are collected in a mesh of `nodes`, given gossip's overload backoff.
pub(super) fn window(nodes: usize, backoff: Duration) -> Duration {
    let excess = u32::try_from(nodes.saturating_sub(MAX_UNBATCHED_NODES)).unwrap_or(u32::MAX);
    WINDOW_PER_NODE.saturating_mul(excess).min(MAX_WINDOW).max(backoff)
}

/// How long changes are collected although the allocator is waiting for them.
pub(super) fn urgent_window(backoff: Duration) -> Duration {
    backoff / 4
}

/// When the allocator and the datapath are next updated.
pub(super) struct Pacing {
    /// Limits the CPU share of both passes.
    pub(super) throttle: Throttle,
    pub(super) allocator: Batch,
    pub(super) datapath: Batch,
    /// The datapath waits for neither its batch nor the throttle, unless the node is overloaded.
    pub(super) is_urgent: bool,
}

impl Pacing {
    pub(super) fn new(now: Instant) -> Self {
        Self { throttle: Throttle::new(now), allocator: Batch::default(), datapath: Batch::default(), is_urgent: false }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let due = self.allocator.poll_timeout().into_iter().chain(self.datapath.poll_timeout()).min();
        due.map(|at| at.max(self.throttle.ready_at()))
    }
}

/// The deadline of one kind of pass. Further changes do not postpone it.
#[derive(Debug, Default)]
pub(super) struct Batch {
    due: Option<Instant>,
}

impl Batch {
    /// Requests a pass at `at` or earlier.
    pub(super) fn schedule(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether to run the pass now.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        self.due.take_if(|due| *due <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes for 1,000 changes in 10 s.
    fn passes(nodes: usize, backoff: Duration) -> usize {
        let (start, mut batch) = (Instant::now(), Batch::default());
        let is_pass = |step: &u32| {
            let now = start + *step * Duration::from_millis(10);
            batch.schedule(now + window(nodes, backoff));
            batch.take_due(now)
        };
        (0..1000).filter(is_pass).count()
    }

    #[test]
    fn a_small_mesh_reacts_at_once_and_a_large_or_overloaded_one_in_batches() {
        assert_eq!([32, 100, 1000].map(|nodes| passes(nodes, Duration::ZERO)), [1000, 28, 24]);
        assert_eq!(passes(100, Duration::from_secs(1)), 9);
    }
}
