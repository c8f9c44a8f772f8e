//! Limits block requests under overload.
//!
//! The allocator asks another donor after a second without a reply. If donors are merely slow, all of them transfer a
//! block in the end, and every node has to process each transfer. Dropping a request is safe: messages are best effort.

use std::time::{Duration, Instant};

/// How long to wait for a reply, as a multiple of gossip's overload backoff.
const BACKOFF_FACTOR: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct RequestLimiter {
    unanswered_since: Option<Instant>,
}

impl RequestLimiter {
    /// Returns whether to send a request.
    pub(super) fn admit(&mut self, now: Instant, backoff: Duration) -> bool {
        let is_admitted = self.unanswered_since.is_none_or(|sent| now >= sent + backoff * BACKOFF_FACTOR);
        if is_admitted {
            self.unanswered_since = Some(now);
        }
        is_admitted
    }

    pub(super) fn answered(&mut self) {
        self.unanswered_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unanswered_request_under_overload_holds_back_the_next() {
        let (now, second, mut limiter) = (Instant::now(), Duration::from_secs(1), RequestLimiter::default());
        assert!(limiter.admit(now, second) && limiter.admit(now, Duration::ZERO));
        assert!(!limiter.admit(now + 4 * second, second) && limiter.admit(now + 5 * second, second));
        limiter.answered();
        assert!(limiter.admit(now + 5 * second, second));
    }
}
