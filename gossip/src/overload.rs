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

/// Caps a sample at this multiple of the average plus the normal lag (winsorising), so that a single stall causes no
/// backoff. The clock already discounts stalls.
const MAX_SAMPLE_FACTOR: u32 = 4;

/// Bounds the time that the average takes to decay.
const MAX_SAMPLE: Duration = Duration::from_millis(800);

/// Backoff and grace period as multiples of the lag.
const BACKOFF_FACTOR: u32 = 400;
const GRACE_FACTOR: u32 = 20;

/// The limit of the backoff grows with the mesh, as the number of updates does.
const BACKOFF_LIMIT_PER_MEMBER: Duration = Duration::from_millis(20);
const MIN_BACKOFF_LIMIT: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// From this backoff, updates are only announced: most pushed deltas would be duplicates or already superseded.
const LAZY_BACKOFF: Duration = Duration::from_millis(200);

/// The least grace period as a multiple of the backoff. Peers are likely to share the cause of the overload.
const GRACE_PER_BACKOFF: u32 = 3;

/// A link must still go down before its idle timeout closes it.
const MAX_GRACE: Duration = Duration::from_secs(5);

/// An exponentially weighted moving average of the event loop's lag.
#[derive(Debug, Default)]
pub(crate) struct Lag(Duration);

impl Lag {
    fn record(&mut self, late: Duration) {
        let limit = ((self.0 + NORMAL_LAG) * MAX_SAMPLE_FACTOR).min(MAX_SAMPLE);
        self.0 = (self.0 * (SMOOTHING - 1) + late.min(limit)) / SMOOTHING;
    }

    fn backoff(&self) -> Duration {
        (self.0.saturating_sub(NORMAL_LAG) * BACKOFF_FACTOR).min(MAX_BACKOFF)
    }

    fn grace(&self) -> Duration {
        (self.0.saturating_sub(TOLERATED_LAG) * GRACE_FACTOR).min(MAX_GRACE)
    }
}

impl Gossip {
    /// Records how late one of the driver's timers fired. Report punctual timers too, since they end the backoff.
    pub fn record_lag(&mut self, late: Duration) {
        self.lag.record(late);
        let grace = self.grace();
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
        match self.members_beyond_eager() {
            0 => Duration::ZERO,
            members => self.lag.backoff().min((BACKOFF_LIMIT_PER_MEMBER * members).max(MIN_BACKOFF_LIMIT)),
        }
    }

    /// The extension of heartbeat and pull timeouts.
    pub(crate) fn grace(&self) -> Duration {
        self.lag.grace().max(self.backoff() * GRACE_PER_BACKOFF).min(MAX_GRACE)
    }

    /// Whether deltas may be pushed.
    pub(crate) fn is_eager(&self) -> bool {
        self.backoff() < LAZY_BACKOFF
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_lag_extends_timeouts_and_punctual_timers_end_it() {
        let mut lag = Lag::default();
        lag.record(Duration::from_secs(60));
        assert_eq!((lag.backoff(), lag.grace()), (Duration::ZERO, Duration::ZERO));
        (0..20).for_each(|_| lag.record(Duration::from_secs(1)));
        assert_eq!((lag.backoff(), lag.grace()), (MAX_BACKOFF, MAX_GRACE));
        (0..50).for_each(|_| lag.record(Duration::from_millis(1)));
        assert_eq!((lag.backoff(), lag.grace()), (Duration::ZERO, Duration::ZERO));
    }
}
