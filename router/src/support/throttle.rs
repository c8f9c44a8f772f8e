//! A CPU throttle (token bucket) for work that follows changes in the mesh.
//!
//! A larger mesh changes more often, and each change costs more. Each piece of work is paid for with a pause. An idle
//! node builds up credit, so a start, a failure or a short burst is handled at once, and only sustained churn is rate
//! limited.

use std::time::{Duration, Instant};

/// The pause as a multiple of the work: 1% of a core in the long run.
const PAUSE_FACTOR: u32 = 99;

/// The maximum credit, which pays for 0.3 s of work.
const MAX_CREDIT: Duration = Duration::from_secs(30);

/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// When the next piece of work may begin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Throttle {
    paid: Instant,
}

impl Throttle {
    /// Starts with full credit, because a new process has much to do.
    #[must_use]
    pub(crate) fn new(now: Instant) -> Self {
        Self { paid: full_credit(now) }
    }

    /// Charges a piece of work.
    pub(crate) fn charge(&mut self, begun: Instant, ended: Instant) {
        let paid = self.paid.max(full_credit(ended)) + (ended - begun) * PAUSE_FACTOR;
        self.paid = paid.min(ended + MAX_PAUSE);
    }

    /// When the next piece of work may start; possibly in the past.
    #[must_use]
    pub(crate) const fn ready_at(&self) -> Instant {
        self.paid
    }
}

fn full_credit(now: Instant) -> Instant {
    now.checked_sub(MAX_CREDIT).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: Duration = Duration::from_millis(10);

    #[test]
    fn small_bursts_run_at_once_and_floods_use_one_percent_of_a_core() {
        let start = Instant::now();
        let (mut now, mut throttle) = (start, Throttle::new(start));
        let (mut pieces, mut at_once) = (0, 0);
        let end = now + Duration::from_secs(60);
        while now < end {
            at_once += u32::from(pieces == at_once && throttle.ready_at() <= now);
            now = now.max(throttle.ready_at()) + PIECE;
            throttle.charge(now - PIECE, now);
            pieces += 1;
        }
        assert!((28..36).contains(&at_once), "{at_once}");
        assert!((85..95).contains(&pieces), "{pieces} of 10 ms in a minute");
    }

    #[test]
    fn the_delay_is_capped() {
        let now = Instant::now();
        let mut throttle = Throttle::new(now);
        throttle.charge(now, now + Duration::from_secs(3));
        assert_eq!(throttle.ready_at(), now + Duration::from_secs(3) + MAX_PAUSE);
    }
}
