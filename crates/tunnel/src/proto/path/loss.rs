//! Measures one-way loss on real traffic. Each probe reply reports the packets received and the highest counter, which
//! gives the packets sent.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::proto::path::probes::ProbeReport;

/// Minimum sample size, enough to distinguish 10% loss from 1%.
const MIN_PACKETS: u64 = 50;
/// From this sample size on, missing packets may be queued on lanes that the probe has overtaken.
const BUSY_PACKETS: u64 = 1000;
/// A larger gap is the counter jump of a takeover, not loss.
const MAX_PACKETS: u64 = 1 << 19;
/// Maximum excluded probes to track.
const MAX_EXCLUDED: usize = 256;
/// Sample lifetime, long enough for a slow flow to produce the next sample.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(10);

/// Estimates the outbound loss to a peer.
#[derive(Debug, Default)]
pub(crate) struct LossEstimator {
    session: u32,
    received: u64,
    next: u64,
    /// The last two samples and the time of the latest.
    samples: [Option<f64>; 2],
    at: Option<Instant>,
    /// The packets sent in the latest sample.
    size: u64,
    /// Token and counter of MTU probes and probes on other paths, whose loss does not count.
    excluded: VecDeque<(u64, u64)>,
}

impl LossEstimator {
    /// Excludes a probe from the loss estimate.
    pub(crate) fn exclude_probe(&mut self, token: u64, number: u64) {
        if self.excluded.len() >= MAX_EXCLUDED {
            self.excluded.pop_front();
        }
        self.excluded.push_back((token, number));
    }

    /// Counts an excluded probe normally once it is answered.
    pub(crate) fn record_reply(&mut self, token: u64) {
        self.excluded.retain(|(excluded, _)| *excluded != token);
    }

    /// Records the peer's receive counters for `session`.
    pub(crate) fn update(&mut self, session: u32, report: ProbeReport, now: Instant) {
        let excluded = self.excluded.iter().filter(|(_, number)| (self.next..report.next).contains(number)).count();
        let sent = report.next.saturating_sub(self.next).saturating_sub(excluded as u64);
        let goes_on = session == self.session && report.next >= self.next && report.received >= self.received;
        if goes_on && sent < MIN_PACKETS {
            return;
        }
        if goes_on && sent < MAX_PACKETS {
            let lost = 1.0 - ((report.received - self.received) as f64 / sent as f64).min(1.0);
            // A surplus shows that packets missing from the previous sample were only late.
            let late = (report.received - self.received).saturating_sub(sent) as f64 / self.size.max(1) as f64;
            let former = self.samples[1].filter(|_| self.is_fresh(now)).map(|lost| (lost - late).max(0.0));
            (self.samples, self.size) = ([former, Some(lost)], sent);
            self.at = Some(now);
        }
        (self.session, self.received, self.next) = (session, report.received, report.next);
        self.excluded.retain(|(_, number)| *number >= report.next);
    }

    /// Discards the samples after a path change.
    pub(crate) fn reset(&mut self) {
        let excluded = std::mem::take(&mut self.excluded);
        *self = Self { excluded, ..Self::default() };
    }

    /// The loss ratio, if there was enough recent traffic.
    pub(crate) fn loss(&self, now: Instant) -> Option<f64> {
        let [former, latest] = self.samples.map(|sample| sample.filter(|_| self.is_fresh(now)));
        latest.map(|latest| former.map_or(latest, |former| (former + latest) / 2.0))
    }

    /// Like [`Self::loss`], but requires two samples, so that one burst cannot cause a path change.
    pub(crate) fn confirmed_loss(&self, now: Instant) -> Option<f64> {
        let (loss, former) = self.loss(now).zip(self.samples[0])?;
        Some(if self.size >= BUSY_PACKETS { loss.min(former) } else { loss })
    }

    fn is_fresh(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now.saturating_duration_since(at) < SAMPLE_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_loss_and_ignores_counter_gap() {
        let (mut loss_estimator, now) = (LossEstimator::default(), Instant::now());
        let update = |loss_estimator: &mut LossEstimator, received, next| {
            loss_estimator.update(7, ProbeReport { received, next, ..ProbeReport::default() }, now);
            loss_estimator.loss(now).map(|loss| (loss * 1000.0).round() as u32)
        };
        assert_eq!(update(&mut loss_estimator, 0, 0), None);
        assert_eq!(update(&mut loss_estimator, 9, 10), None, "too few");
        assert_eq!(update(&mut loss_estimator, 180, 200), Some(100));
        assert_eq!(loss_estimator.confirmed_loss(now), None, "one burst");
        assert_eq!(update(&mut loss_estimator, 340, 400), Some(150));
        assert_eq!(update(&mut loss_estimator, 341, 401 + (1 << 20)), Some(150));
        assert_eq!(update(&mut loss_estimator, 541, 601 + (1 << 20)), Some(100));
        assert_eq!(loss_estimator.confirmed_loss(now), loss_estimator.loss(now));
        assert_eq!(loss_estimator.loss(now + SAMPLE_LIFETIME), None);
    }

    #[test]
    fn excludes_probes_on_other_paths() {
        let (mut loss_estimator, now) = (LossEstimator::default(), Instant::now());
        let report = |received, next| ProbeReport { received, next, ..ProbeReport::default() };
        loss_estimator.update(7, report(0, 0), now);
        (10..30).for_each(|number| loss_estimator.exclude_probe(number + 1000, number));
        (10..20).for_each(|number| loss_estimator.record_reply(number + 1000));
        loss_estimator.update(7, report(90, 100), now);
        assert_eq!(loss_estimator.loss(now), Some(0.0));
    }

    #[test]
    fn backlog_on_other_lanes_is_not_loss() {
        let (mut estimator, now) = (LossEstimator::default(), Instant::now());
        let reports = [(0, 0), (1000, 1000), (1750, 2000), (3000, 3000), (3750, 4000), (4500, 5000)];
        let confirmed = reports.map(|(received, next)| {
            estimator.update(7, ProbeReport { received, next, ..ProbeReport::default() }, now);
            estimator.confirmed_loss(now)
        });
        assert_eq!(confirmed, [None, None, Some(0.0), Some(0.0), Some(0.0), Some(0.25)]);
    }
}
