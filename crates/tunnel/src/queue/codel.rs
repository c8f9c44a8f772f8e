//! The CoDel control law (RFC 8289): signals congestion at a rising rate while a queue stays too long.

use std::time::{Duration, Instant};

/// The acceptable standing delay.
pub(super) const TARGET: Duration = Duration::from_millis(5);
/// How long a burst may exceed the target: a worst-case round trip.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// The state of one flow.
#[derive(Debug, Default)]
pub(super) struct Codel {
    /// When the queue will have been too long for an interval.
    persistent_at: Option<Instant>,
    signal_at: Option<Instant>,
    is_signalling: bool,
    count: u32,
    initial_count: u32,
}

impl Codel {
    /// Whether to mark or drop the packet that leaves the queue now.
    pub(super) fn should_signal(&mut self, is_too_long: bool, now: Instant) -> bool {
        if !is_too_long {
            (self.persistent_at, self.is_signalling) = (None, false);
            return false;
        }
        if now < *self.persistent_at.get_or_insert(now + INTERVAL) {
            return false;
        }
        let from = match self.signal_at {
            Some(at) if self.is_signalling && now < at => return false,
            Some(at) if self.is_signalling => {
                self.count = self.count.saturating_add(1);
                at
            }
            last => {
                // Resume at the rate that last controlled the queue (section 5.5).
                let is_recent = last.is_some_and(|at| now < at + INTERVAL * 16);
                self.count = if is_recent { (self.count - self.initial_count).max(1) } else { 1 };
                (self.initial_count, self.is_signalling) = (self.count, true);
                now
            }
        };
        self.signal_at = Some(from + INTERVAL.div_f64(f64::from(self.count).sqrt()));
        true
    }
}
