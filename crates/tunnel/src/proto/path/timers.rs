//! A peer's timeouts, which follow the round-trip time of its active path.
//!
//! Failure detection has fixed timeouts, which cover round trips of up to 400 ms. On a slower path, the rest of the round
//! trip is *slack*, which does not count as waiting.

use std::time::{Duration, Instant};

use crate::proto::path::liveness::DEAD_PEER_TIMEOUT;
use crate::proto::peer_state::{MAX_HANDSHAKE_ENDPOINTS, PeerState};

/// Bounds of the probe retry interval, which is twice the round-trip time.
const PROBE_RETRY_BOUNDS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];
/// Initial handshake timeout, unless the path is known to be slower.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// Caps the backoff of [`HANDSHAKE_TIMEOUT`] at 8 s.
const MAX_BACKOFF_EXPONENT: u32 = 4;
/// The longest queue, such as a modem's, that may have built up since the last round trip was measured.
const UNMEASURED_DELAY: Duration = Duration::from_secs(4);

impl PeerState {
    /// The probe retry interval.
    pub(crate) fn repeat(&self) -> Duration {
        let [least, most] = PROBE_RETRY_BOUNDS;
        let rtt = self.active_candidate().and_then(|candidate| candidate.probes.rtt());
        rtt.map_or(most / 2, |rtt| (rtt * 2).clamp(least, most))
    }

    pub(crate) fn expected_rtt(&self) -> Option<Duration> {
        self.active_candidate()?.probes.expected_rtt()
    }

    /// How much longer than a retry interval a reply may take.
    pub(crate) fn slack(&self) -> Duration {
        (self.expected_rtt().unwrap_or_default() * 5 / 4).saturating_sub(PROBE_RETRY_BOUNDS[1])
    }

    /// The handshake timeout, with exponential backoff per pass over all endpoints. A retry invalidates the response to
    /// the previous initiation, so it must not come within a round trip.
    pub(crate) fn handshake_backoff(&self) -> Duration {
        let rounds = self.failures / (self.candidates.iter().count().div_ceil(MAX_HANDSHAKE_ENDPOINTS).max(1) as u32);
        (HANDSHAKE_TIMEOUT * 2_u32.pow(rounds.min(MAX_BACKOFF_EXPONENT))).max(HANDSHAKE_TIMEOUT + self.slack())
    }

    /// Whether a queue can still explain why probes are unanswered. The search for another path is under way, but the
    /// peer is not reported as unreachable yet. Only pod traffic to a silent peer over a measured path cannot wait.
    pub(crate) fn may_be_queued(&self, heard: Option<Instant>, now: Instant) -> bool {
        let is_heard = heard.is_some_and(|heard| now.saturating_duration_since(heard) < DEAD_PEER_TIMEOUT / 2);
        let is_recent = |(_, waited)| waited < DEAD_PEER_TIMEOUT + UNMEASURED_DELAY;
        (is_heard || !self.has_traffic || self.expected_rtt().is_none())
            && self.liveness.silence(now).is_some_and(is_recent)
    }
}
