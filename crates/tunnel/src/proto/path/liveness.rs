//! Dead peer detection.
//!
//! Unanswered probes are retried quickly, so a single loss is harmless. A peer is dead after [`DEAD_PEER_TIMEOUT`] without a
//! reply, and is probed until it recovers. Neither a slow path's round trip nor a stall of this node counts.

use std::time::{Duration, Instant};

/// The probe interval under traffic. Failover completes before TCP's third retransmission at 1.4 s.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The probe interval for a dead peer.
const DEAD_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for several probes.
pub(crate) const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// A timer that fires this late indicates a local stall.
const STALL: Duration = Duration::from_millis(200);

/// Liveness state of one peer.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The next check. `None` while not monitoring.
    at: Option<Instant>,
    /// Send time of the first unanswered probe.
    unanswered_since: Option<Instant>,
    /// Send time of the latest probe.
    latest: Option<Instant>,
    /// Local stall time since the first unanswered probe.
    stalled: Duration,
    /// The part of the wait for a reply that the path's round-trip time explains.
    slack: Duration,
    dead: bool,
}

impl Liveness {
    pub(crate) const fn at(&self) -> Option<Instant> {
        self.at
    }

    pub(crate) const fn is_dead(&self) -> bool {
        self.dead
    }

    /// Schedules an immediate probe, unless one is due soon.
    pub(crate) fn begin(&mut self, now: Instant) {
        if self.at.is_none_or(|at| at > now + PROBE_INTERVAL) {
            *self = Self { at: Some(now), dead: self.dead, slack: self.slack, ..Self::default() };
        }
    }

    /// Schedules an immediate probe.
    pub(crate) fn probe_now(&mut self, now: Instant) {
        (self.at, self.latest) = (Some(now), None);
    }

    /// The send time of the first unanswered probe and the time waited since.
    pub(crate) fn silence(&self, now: Instant) -> Option<(Instant, Duration)> {
        Some((self.unanswered_since?, self.waited(now)))
    }

    pub(crate) const fn set_slack(&mut self, slack: Duration) {
        self.slack = slack;
    }

    /// Whether the latest probe is the only unanswered one.
    pub(crate) fn is_first_probe(&self) -> bool {
        self.unanswered_since.is_none_or(|since| Some(since) == self.latest)
    }

    /// Marks the peer as alive.
    pub(crate) fn revive(&mut self) {
        (self.unanswered_since, self.stalled, self.dead) = (None, Duration::ZERO, false);
    }

    /// Stops monitoring.
    pub(crate) fn end(&mut self) {
        *self = Self { dead: self.dead, ..Self::default() };
    }

    /// Updates the state. `silent` is the time since the last reply.
    pub(crate) fn check_liveness(&mut self, silent: Duration, now: Instant) {
        let late = self.at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        if late >= STALL {
            self.stalled += late;
        }
        if self
            .unanswered_since
            .is_some_and(|unanswered_since| silent < now.saturating_duration_since(unanswered_since))
        {
            self.revive();
        }
        self.dead = self.waited(now) >= DEAD_PEER_TIMEOUT;
    }

    /// Schedules the next check and returns whether a probe is due: every `pace` normally, every `repeat` without a
    /// reply.
    pub(crate) fn poll_probe(&mut self, pace: Duration, repeat: Duration, now: Instant) -> bool {
        let interval = match self.unanswered_since {
            Some(_) if self.dead => DEAD_INTERVAL,
            Some(_) => repeat,
            None => pace,
        };
        let due = self.latest.map_or(now, |latest| latest + interval);
        if due > now {
            self.at = Some(due);
            return false;
        }
        self.unanswered_since.get_or_insert(now);
        self.latest = Some(now);
        let until_dead = DEAD_PEER_TIMEOUT.saturating_sub(self.waited(now));
        self.at = Some(now + if until_dead.is_zero() { DEAD_INTERVAL } else { until_dead.min(repeat) });
        true
    }

    /// Time spent waiting for a reply, excluding stalls and slack.
    fn waited(&self, now: Instant) -> Duration {
        let unanswered_since = self
            .unanswered_since
            .map_or(Duration::ZERO, |unanswered_since| now.saturating_duration_since(unanswered_since));
        unanswered_since.saturating_sub(self.stalled + self.slack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Duration = Duration::from_secs(15);
    const REPEAT: Duration = Duration::from_millis(250);

    /// Runs each check `late`, with the last reply at `heard`. Returns the probe count.
    fn watch_for(liveness: &mut Liveness, heard: Instant, late: Duration, until: Instant) -> u32 {
        let mut probe_count = 0;
        while let Some(now) = liveness.at().map(|at| at + late).filter(|now| *now <= until) {
            liveness.check_liveness(now.saturating_duration_since(heard), now);
            probe_count += u32::from(liveness.poll_probe(PACE, REPEAT, now));
        }
        probe_count
    }

    #[test]
    fn declares_peer_dead_after_two_seconds() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.begin(start);
        let almost = start + DEAD_PEER_TIMEOUT - Duration::from_millis(1);
        let probe_count = watch_for(&mut liveness, start, Duration::ZERO, almost);
        assert_eq!(probe_count, 8);
        assert!(!liveness.is_dead());
        assert_eq!(watch_for(&mut liveness, start, Duration::ZERO, start + DEAD_PEER_TIMEOUT + DEAD_INTERVAL * 3), 3);
        assert!(liveness.is_dead());
        println!("figure: {probe_count} probes lost before a peer is declared dead");
    }

    #[test]
    fn tolerates_one_loss_and_returns_to_keepalive_interval() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.begin(start);
        watch_for(&mut liveness, start, Duration::ZERO, start + REPEAT);
        let heard = start + REPEAT + Duration::from_millis(5);
        assert_eq!(watch_for(&mut liveness, heard, Duration::ZERO, start + PACE), 0);
        assert_eq!(
            watch_for(&mut liveness, heard, Duration::ZERO, start + PACE + REPEAT * 2),
            2,
            "then it is silent again"
        );
        assert!(!liveness.is_dead());
    }

    #[test]
    fn a_slow_round_trip_does_not_count() {
        let (mut liveness, start, slack) = (Liveness::default(), Instant::now(), Duration::from_secs(3));
        liveness.set_slack(slack);
        liveness.begin(start);
        watch_for(&mut liveness, start, Duration::ZERO, start + slack + DEAD_PEER_TIMEOUT - REPEAT);
        assert!(!liveness.is_dead());
        watch_for(&mut liveness, start, Duration::ZERO, start + slack + DEAD_PEER_TIMEOUT);
        assert!(liveness.is_dead());
    }

    #[test]
    fn local_stall_does_not_count() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.begin(start);
        watch_for(&mut liveness, start, Duration::ZERO, start);
        let woken = start + Duration::from_secs(60);
        liveness.check_liveness(woken - start, woken);
        assert!(!liveness.is_dead() && liveness.poll_probe(PACE, REPEAT, woken), "a probe is sent first");
        println!("figure: {} s local stall, 0 peers declared dead", (woken - start).as_secs());
        watch_for(&mut liveness, start, Duration::ZERO, woken + DEAD_PEER_TIMEOUT);
        assert!(liveness.is_dead());
        // A node that is always late still detects the failure.
        let (mut liveness, late) = (Liveness::default(), Duration::from_millis(400));
        liveness.begin(start);
        watch_for(&mut liveness, start, late, start + DEAD_PEER_TIMEOUT * 4);
        assert!(liveness.is_dead());
    }
}
