//! Backoff under local overload, in the manner of Lifeguard's local health awareness (Dadgar et al., 2018).
//!
//! The driver reports how late its timers fire. A node that lags sends fewer and larger batches, because the cost of
//! gossip is mostly per datagram. It also waits longer before it blames a peer for silence.

use std::time::Duration;

use crate::gossip::Gossip;

/// Timers are this late on a host with spare CPU too.
const NORMAL_LAG: Duration = Duration::from_millis(5);

/// Lag up to which timeouts are unchanged, because their margins cover it.
const TOLERATED_LAG: Duration = Duration::from_millis(100);

/// The reciprocal weight of a sample in the moving average.
const SMOOTHING: u32 = 8;

/// Caps a sample, so that a single stall extends no timeout. The clock already discounts stalls.
const MAX_SAMPLE: Duration = TOLERATED_LAG.saturating_mul(SMOOTHING);

/// Backoff and grace period as multiples of the lag.
const BACKOFF_FACTOR: u32 = 100;
const GRACE_FACTOR: u32 = 20;

const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// A link must still go down before its idle timeout closes it.
const MAX_GRACE: Duration = Duration::from_secs(5);

/// An exponentially weighted moving average of the event loop's lag.
#[derive(Debug, Default)]
pub(crate) struct Lag(Duration);

impl Lag {
    fn record(&mut self, late: Duration) {
        self.0 = (self.0 * (SMOOTHING - 1) + late.min(MAX_SAMPLE)) / SMOOTHING;
    }

    fn backoff(&self) -> Duration {
        (self.0.saturating_sub(NORMAL_LAG) * BACKOFF_FACTOR).min(MAX_BACKOFF)
    }

    /// The extension of heartbeat and pull timeouts.
    pub(crate) fn grace(&self) -> Duration {
        (self.0.saturating_sub(TOLERATED_LAG) * GRACE_FACTOR).min(MAX_GRACE)
    }
}

impl Gossip {
    /// Records how late one of the driver's timers fired. Report punctual timers too, since they end the backoff.
    pub fn record_lag(&mut self, late: Duration) {
        self.lag.record(late);
        let grace = self.lag.grace();
        self.links.values_mut().for_each(|link| link.liveness.set_grace(grace));
    }

    /// Returns the smoothed lag of the driver's timers.
    #[must_use]
    pub const fn lag(&self) -> Duration {
        self.lag.0
    }

    /// Returns the pause between batches of updates. It is zero without overload, and in a mesh so small that gossip
    /// cannot be the cause.
    #[must_use]
    pub fn backoff(&self) -> Duration {
        if self.members_beyond_eager() == 0 { Duration::ZERO } else { self.lag.backoff() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_lag_extends_timeouts_and_punctual_timers_end_it() {
        let mut lag = Lag::default();
        lag.record(Duration::from_secs(60));
        assert_eq!(lag.grace(), Duration::ZERO);
        (0..10).for_each(|_| lag.record(Duration::from_secs(1)));
        assert_eq!((lag.backoff(), lag.grace()), (MAX_BACKOFF, MAX_GRACE));
        (0..40).for_each(|_| lag.record(Duration::from_millis(1)));
        assert_eq!((lag.backoff(), lag.grace()), (Duration::ZERO, Duration::ZERO));
    }
}
