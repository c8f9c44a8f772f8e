//! Link failure detection and RTT tracking.
//!
//! The end with the lower ID sends a heartbeat every second. The other end replies only with the transport's
//! acknowledgement, which proves liveness with fewer bytes and wakeups. It sends its own heartbeats when it stops
//! receiving them.

use std::time::{Duration, Instant};

use crate::limits::{
    HEARTBEAT, HEARTBEAT_SLACK, HEARTBEAT_TIMEOUT, LINK_IDLE_TIMEOUT, PROBE, RTT_CHANGE, RTT_CHANGE_PERCENT,
    RTT_INTERVAL, RTT_STEADY,
};

/// The extension of the idle timeout as a multiple of the grace period. Redialling costs far more than waiting.
const IDLE_GRACE_FACTOR: u32 = 3;

/// The round-trip time that the fixed timeouts cover.
const COVERED_RTT: Duration = Duration::from_millis(250);

/// Keeps a neighbour that delays its acknowledgements from postponing failure detection without end.
const MAX_SLACK: Duration = Duration::from_secs(8);

/// The heartbeat interval. Either end may extend it alone, because the other then sends heartbeats of its own.
pub(super) fn heartbeat_interval(grace: Duration) -> Duration {
    HEARTBEAT + grace / 2
}

/// An action that a liveness timer requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessAction {
    /// Send a heartbeat.
    Heartbeat,
    /// Send a heartbeat that requests a reply.
    Probe,
    /// The link went down.
    Down,
    /// The driver should close the link.
    Silent,
}

/// A link's failure detector. Local stalls do not count towards its timeouts.
#[derive(Debug)]
pub(crate) struct Liveness {
    last_received: Instant,
    next_heartbeat: Instant,
    next_probe: Instant,
    up: bool,
    silent: bool,
    /// This end suppresses its heartbeats while it receives the neighbour's.
    passive: bool,
    /// Extends intervals and timeouts while this node is overloaded.
    grace: Duration,
    /// Replaces `grace` at the next activity. Shortening it earlier could time out a link that was never probed.
    next_grace: Duration,
    /// Extends the timeouts of a slow link.
    slack: Duration,
}

impl Liveness {
    /// All links of a node share `next_heartbeat`, so that one wakeup serves them all.
    pub(crate) const fn new(now: Instant, next_heartbeat: Instant, passive: bool) -> Self {
        Self {
            last_received: now,
            next_heartbeat,
            next_probe: now,
            up: true,
            silent: false,
            passive,
            grace: Duration::ZERO,
            next_grace: Duration::ZERO,
            slack: Duration::ZERO,
        }
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.up
    }

    pub(crate) fn set_grace(&mut self, grace: Duration) {
        (self.grace, self.next_grace) = (self.grace.max(grace), grace);
    }

    /// Allows two round trips, which is what a reply takes if the first request is lost.
    pub(crate) fn set_rtt(&mut self, rtt: Duration) {
        self.slack = rtt.saturating_sub(COVERED_RTT).saturating_mul(2).min(MAX_SLACK);
    }

    pub(crate) const fn slack(&self) -> Duration {
        self.slack
    }

    /// Extends the timeouts by a local stall.
    pub(crate) fn discount_stall(&mut self, stall: Duration) {
        self.last_received += stall;
    }

    /// Records activity at or after `at`. Returns whether the link recovered.
    pub(crate) fn on_activity(&mut self, at: Instant) -> bool {
        self.last_received = self.last_received.max(at);
        (self.silent, self.grace) = (false, self.next_grace);
        !std::mem::replace(&mut self.up, true)
    }

    /// Records a received heartbeat. Returns whether the local one is suppressed.
    pub(crate) fn on_heartbeat(&mut self, now: Instant) -> bool {
        if self.passive {
            self.next_heartbeat = now + heartbeat_interval(self.grace) + HEARTBEAT_SLACK / 2;
        }
        self.passive
    }

    /// Returns the next due action. Call until it returns `None`.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<LivenessAction> {
        if self.up && now >= self.down_at() {
            self.up = false;
            Some(LivenessAction::Down)
        } else if !self.silent && now >= self.silent_at() {
            self.silent = true;
            Some(LivenessAction::Silent)
        } else if now >= self.next_heartbeat {
            self.next_heartbeat = now + heartbeat_interval(self.next_grace);
            Some(LivenessAction::Heartbeat)
        } else if self.probe_at().is_some_and(|at| now >= at) {
            self.next_probe = now + PROBE + self.grace / 4;
            Some(LivenessAction::Probe)
        } else {
            None
        }
    }

    pub(crate) fn timeout(&self) -> Instant {
        let down = self.up.then(|| self.down_at());
        let silent = (!self.silent).then(|| self.silent_at());
        [down, silent, self.probe_at()].into_iter().flatten().fold(self.next_heartbeat, Instant::min)
    }

    fn silent_at(&self) -> Instant {
        self.last_received + LINK_IDLE_TIMEOUT + self.grace * IDLE_GRACE_FACTOR + self.slack
    }

    fn down_at(&self) -> Instant {
        self.last_received + HEARTBEAT + HEARTBEAT_TIMEOUT + self.grace + self.slack
    }

    /// Probing ends when the driver has been told to close the link.
    fn probe_at(&self) -> Option<Instant> {
        let overdue = self.last_received + HEARTBEAT + HEARTBEAT_SLACK + self.grace + self.slack / 2;
        (!self.silent).then(|| self.next_probe.max(overdue))
    }
}

/// A link's published RTT, with hysteresis.
#[derive(Debug, Default)]
pub(crate) struct Rtt {
    published: Option<(Duration, Instant)>,
    moved_since: Option<Instant>,
}

impl Rtt {
    /// Returns the last published RTT.
    pub(crate) fn published(&self) -> Option<Duration> {
        self.published.map(|(rtt, _)| rtt)
    }

    /// Records a sample and returns whether to publish it.
    pub(crate) fn measure(&mut self, now: Instant, rtt: Duration) -> bool {
        let Some((published, at)) = self.published else {
            self.published = Some((rtt, now));
            return true;
        };
        let change = rtt.abs_diff(published);
        if change <= RTT_CHANGE || change * 100 <= published * RTT_CHANGE_PERCENT {
            self.moved_since = None;
            return false;
        }
        let moved_since = *self.moved_since.get_or_insert(now);
        let publish = now >= moved_since + RTT_STEADY && now >= at + RTT_INTERVAL;
        if publish {
            *self = Self { published: Some((rtt, now)), moved_since: None };
        }
        publish
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn beats(liveness: &mut Liveness, now: Instant) -> Vec<LivenessAction> {
        std::iter::from_fn(|| liveness.poll(now)).collect()
    }

    #[test]
    fn a_silent_link_is_probed_then_down_then_closed() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start, start, false);
        let mut seen = Vec::new();
        for step in 0..11_000 {
            seen.extend(beats(&mut liveness, start + step * MS).into_iter().map(|beat| (beat, step)));
        }
        let at = |wanted| seen.iter().filter(|(beat, _)| *beat == wanted).map(|(_, at)| *at).collect::<Vec<_>>();
        assert_eq!(at(LivenessAction::Heartbeat).len(), 11);
        assert_eq!(at(LivenessAction::Probe).iter().take(3).copied().collect::<Vec<_>>(), [1250, 1500, 1750]);
        assert_eq!((at(LivenessAction::Down), at(LivenessAction::Silent)), (vec![4000], vec![10_000]));
        assert!(liveness.on_activity(start + 11_000 * MS) && liveness.is_up());
    }

    #[test]
    fn a_grace_period_slows_heartbeats_and_lasts_until_the_next_activity() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start, start, false);
        liveness.set_grace(4000 * MS);
        assert_eq!(beats(&mut liveness, start), [LivenessAction::Heartbeat]);
        assert_eq!(liveness.timeout(), start + 3000 * MS);
        liveness.set_grace(Duration::ZERO);
        assert_eq!([liveness.down_at(), liveness.silent_at()], [start + 8000 * MS, start + 22_000 * MS]);
        liveness.on_activity(start);
        assert_eq!([liveness.down_at(), liveness.silent_at()], [start + 4000 * MS, start + 10_000 * MS]);
    }

    #[test]
    fn timeouts_follow_the_round_trip_time_up_to_a_limit() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start, start, false);
        let down_after = [200, 2250, 60_000, 1].map(|rtt| {
            liveness.set_rtt(rtt * MS);
            (liveness.down_at() - start).as_secs()
        });
        assert_eq!(down_after, [4, 8, 12, 4]);
    }

    #[test]
    fn only_one_end_sends_heartbeats() {
        let start = Instant::now();
        for apart in [0, 100, 499, 700, 999] {
            let mut ends = [Liveness::new(start, start, false), Liveness::new(start, start + apart * MS, true)];
            let mut sent = [0, 0];
            for now in (0..60_000).map(|step| start + step * MS) {
                for end in 0..2 {
                    while let Some(beat) = ends[end].poll(now) {
                        assert_eq!(beat, LivenessAction::Heartbeat, "no heartbeat is missed");
                        sent[end] += 1;
                        ends[1 - end].on_activity(now);
                        ends[1 - end].on_heartbeat(now);
                        ends[end].on_activity(now);
                    }
                }
            }
            assert!((59..=61).contains(&sent[0]) && sent[1] <= 1, "{apart}: {sent:?}");
        }
    }

    #[test]
    fn the_passive_end_sends_heartbeats_when_it_receives_none() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start, start, true);
        let sent = (0..60_000).flat_map(|step| beats(&mut liveness, start + step * MS));
        assert_eq!(sent.filter(|beat| *beat == LivenessAction::Heartbeat).count(), 60);
    }

    #[test]
    fn a_local_stall_does_not_time_out_the_link() {
        let start = Instant::now();
        let mut liveness = Liveness::new(start, start, false);
        liveness.discount_stall(20_000 * MS);
        assert_eq!(beats(&mut liveness, start + 20_500 * MS), [LivenessAction::Heartbeat]);
        assert!(liveness.is_up());
    }

    #[test]
    fn only_large_lasting_rtt_changes_are_published() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut rtt = Rtt::default();
        assert!(rtt.measure(start, 10 * MS));
        assert!(!rtt.measure(at(100), 15 * MS), "not by more than 5 ms");
        assert!(!rtt.measure(at(200), 20 * MS));
        assert!(!rtt.measure(at(220), 10 * MS), "back again");
        assert!(!rtt.measure(at(230), 20 * MS));
        assert!(rtt.measure(at(260), 20 * MS));
        assert!(!rtt.measure(at(261), 40 * MS));
        assert!(!rtt.measure(at(300), 40 * MS), "not within a minute");
        assert!(rtt.measure(at(321), 40 * MS));
        assert_eq!(rtt.published(), Some(40 * MS));
    }
}
