//! The time limit of one trace, and the timeouts within it. All of them allow for the path's round-trip time.

use std::time::{Duration, Instant};

use meshwork_api::trace::{DEFAULT_TIMEOUT_S, MAX_EXTENDED_TIMEOUT_S};

/// The nominal limit is divided by these for the wait for a reply, for a request to a node, for DNS and for measuring loss.
const REPLY_SHARE: u32 = 12;
const CALL_SHARE: u32 = 5;
const DNS_SHARE: u32 = 3;
const LOSS_SHARE: u32 = 3;

/// The round trips of a trace from another node's pod, in which each probe is repeated.
const MAX_ROUND_TRIPS: u32 = 28;

const MAX_EXTENDED: Duration = Duration::from_secs(MAX_EXTENDED_TIMEOUT_S as u64);

pub(super) struct Timing {
    started: Instant,
    nominal: Duration,
    /// The nominal limit and its extensions.
    limit: Duration,
    /// The operator has set the limit, so it is never extended.
    is_fixed: bool,
    rtt: Duration,
}

impl Timing {
    pub(super) fn new(seconds: Option<u32>) -> Self {
        let nominal = Duration::from_secs(seconds.unwrap_or(DEFAULT_TIMEOUT_S).into());
        Self { started: Instant::now(), nominal, limit: nominal, is_fixed: seconds.is_some(), rtt: Duration::ZERO }
    }

    /// Takes note of a path that the trace depends on.
    pub(super) fn allow_for(&mut self, rtt: Duration) {
        self.rtt = self.rtt.max(rtt.min(MAX_EXTENDED));
        self.extend_to(self.nominal + self.rtt * MAX_ROUND_TRIPS);
    }

    /// On a lossy path, the requests for the first probe can use up the limit. Two measurements may follow, of two
    /// samples each.
    pub(super) fn allow_for_loss(&mut self) {
        self.extend_to(self.started.elapsed() + self.nominal + self.reply() * 4);
    }

    fn extend_to(&mut self, limit: Duration) {
        if !self.is_fixed {
            self.limit = self.limit.max(limit).min(MAX_EXTENDED);
        }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// How long a session may be needed, if the limit is yet to be extended.
    pub(super) fn lifetime(&self) -> Duration {
        if self.is_fixed { self.remaining() } else { MAX_EXTENDED }
    }

    /// A handshake may precede the probe, so this covers two round trips.
    pub(super) fn reply(&self) -> Duration {
        self.nominal / REPLY_SHARE + self.rtt * 2
    }

    pub(super) fn dns(&self) -> Duration {
        self.nominal / DNS_SHARE + self.rtt
    }

    /// For a request that is itself expected to take `wait`.
    pub(super) fn call(&self, wait: Duration) -> Duration {
        (wait + self.nominal / CALL_SHARE + self.rtt * 2).min(self.remaining())
    }

    /// For a request that may take any time. It leaves enough of a fixed limit to measure loss.
    pub(super) fn slow_call(&self) -> Duration {
        let reserved = if self.is_fixed { self.nominal / LOSS_SHARE } else { Duration::ZERO };
        self.remaining().saturating_sub(reserved).max(self.call(Duration::ZERO))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_limit_grows_with_the_round_trip_time() {
        let rtt = Duration::from_secs(4);
        let [mut default, mut fixed] = [None, Some(9)].map(Timing::new);
        [&mut default, &mut fixed].into_iter().for_each(|timing| timing.allow_for(rtt));
        assert!(default.remaining() > rtt * 20 && default.remaining() <= MAX_EXTENDED);
        assert!(default.reply() > rtt && default.call(Duration::ZERO) > rtt);
        assert!(fixed.call(fixed.reply()) <= Duration::from_secs(9));
    }
}
