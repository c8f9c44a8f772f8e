//! A candidate path, direct or relayed, and its probe trials.

use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::config::CandidateStatus;
use crate::proto::path::mtu::MtuDiscovery;
use crate::proto::path::probes::{PendingProbe, Probes};
use crate::session::peer::Endpoint;
use crate::stream;

/// Probe spacing in a trial, which avoids bursts that queues would drop.
const TRIAL_INTERVAL: Duration = Duration::from_millis(20);
/// A trial ends after this many losses without any reply.
const MAX_TRIAL_LOSSES: u32 = 3;
/// Probes needed to validate a path, doubled per failure up to the cap.
const VALIDATION_PROBES: u32 = 3;
const MAX_BACKOFF_EXPONENT: u32 = 3;
/// Probes needed to measure loss.
pub(crate) const LOSS_TRIAL_PROBES: u32 = 24;
/// Maximum loss for returning to a path abandoned as lossy. Its trial is twice as long, so that it does not pass by
/// chance.
const MAX_RECOVERED_LOSS: f64 = 0.02;

/// A delay from this length is taken for a queue at a bottleneck, instead of jitter.
const STANDING_QUEUE: Duration = Duration::from_millis(100);

/// A series of probes in progress.
#[derive(Debug)]
struct Trial {
    next: Instant,
    left: u32,
    open: u32,
    answered: u32,
    lost: u32,
    min_rtt: Option<Duration>,
}

/// Above this loss of short probes, a lost MTU probe may be ordinary loss.
const MTU_LOSS_THRESHOLD: f64 = 0.05;

/// The result of a trial.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrialResult {
    pub(crate) at: Instant,
    asked: u32,
    lost: u32,
    /// The fastest reply of this trial.
    pub(crate) min_rtt: Option<Duration>,
}

impl TrialResult {
    pub(crate) const fn is_lossless(self) -> bool {
        self.lost == 0
    }
}

/// A candidate path to a peer.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) endpoint: Endpoint,
    /// The relays on the path, nearest first.
    pub(crate) via: Vec<PeerId>,
    /// The busiest relay's load in percent, or 0 if unknown.
    pub(crate) load: u8,
    /// The peer's record lists this endpoint.
    pub(crate) advertised: bool,
    pub(crate) learnt: Instant,
    pub(crate) probes: Probes,
    pub(crate) mtu: MtuDiscovery,
    trial: Option<Trial>,
    pub(crate) verdict: Option<TrialResult>,
    /// Failures while active, since it was last stable.
    pub(crate) failures: u32,
    /// It was abandoned because of loss.
    pub(crate) loses: bool,
    /// Hold-down timer: until then it is probed only for failover.
    pub(crate) hold_down_until: Option<Instant>,
}

impl Candidate {
    /// `device_mtu` is the device MTU.
    pub(crate) fn new(endpoint: Endpoint, device_mtu: usize, now: Instant) -> Self {
        Self {
            endpoint,
            via: Vec::new(),
            load: 0,
            advertised: false,
            learnt: now,
            probes: Probes::default(),
            mtu: MtuDiscovery::new(device_mtu),
            trial: None,
            verdict: None,
            failures: 0,
            loses: false,
            hold_down_until: None,
        }
    }

    pub(crate) const fn is_direct(&self) -> bool {
        self.endpoint.label.is_none()
    }

    /// Probes needed before this path can replace a relay.
    pub(crate) fn validation_probes(&self) -> u32 {
        if self.loses { LOSS_TRIAL_PROBES * 2 } else { VALIDATION_PROBES << self.failures.min(MAX_BACKOFF_EXPONENT) }
    }

    /// Starts a trial unless one is running.
    pub(crate) fn start_trial(&mut self, probe_count: u32, now: Instant) {
        let trial = || Trial { next: now, left: probe_count, open: 0, answered: 0, lost: 0, min_rtt: None };
        self.trial.get_or_insert_with(trial);
    }

    pub(crate) fn end_trial(&mut self) {
        self.trial = None;
    }

    /// Returns whether a trial probe is due, and counts it as sent.
    pub(crate) fn is_due(&mut self, now: Instant) -> bool {
        let Some(trial) = self.trial.as_mut().filter(|trial| trial.left > 0 && trial.next <= now) else { return false };
        (trial.left, trial.open, trial.next) = (trial.left - 1, trial.open + 1, now + TRIAL_INTERVAL);
        true
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let trial = self.trial.as_ref().filter(|trial| trial.left > 0).map(|trial| trial.next);
        [trial, self.probes.deadline()].into_iter().flatten().min()
    }

    /// Records a probe reply.
    pub(crate) fn answered(&mut self, open: PendingProbe, now: Instant) {
        match open {
            PendingProbe { is_late: true, .. } => {}
            PendingProbe { length: 0, sent, .. } => self.count(Some(now.saturating_duration_since(sent)), now),
            PendingProbe { length, .. } => self.mtu.answered(length, now),
        }
    }

    /// Processes timed-out probes.
    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some(lost) = self.probes.expire(now) {
            if lost.length == 0 {
                self.count(None, now);
            } else if self.probes.has_answered(lost.sent) {
                let lossy = self.probes.loss().is_some_and(|loss| loss >= MTU_LOSS_THRESHOLD);
                self.mtu.missed(lost.length, lossy, now);
            } else {
                self.mtu.unknown(now);
            }
        }
    }

    /// Counts a probe of the trial. It has no `rtt` if it was lost.
    fn count(&mut self, rtt: Option<Duration>, now: Instant) {
        let Some(trial) = &mut self.trial else { return };
        trial.open = trial.open.saturating_sub(1);
        trial.lost += u32::from(rtt.is_none());
        trial.answered += u32::from(rtt.is_some());
        trial.min_rtt = trial.min_rtt.into_iter().chain(rtt).min();
        let hopeless = trial.answered == 0 && trial.lost >= MAX_TRIAL_LOSSES;
        if hopeless || trial.left + trial.open == 0 {
            let asked = trial.answered + trial.lost;
            let verdict = TrialResult { at: now, asked, lost: trial.lost, min_rtt: trial.min_rtt };
            (self.verdict, self.trial) = (Some(verdict), None);
            if verdict.lost < verdict.asked && !self.is_enough(verdict) {
                self.start_trial(self.validation_probes(), now);
            }
        }
    }

    /// Whether a trial was long enough. Roaming and hole punching send only one or two probes.
    fn is_enough(&self, verdict: TrialResult) -> bool {
        verdict.asked >= self.validation_probes().min(LOSS_TRIAL_PROBES)
    }

    /// The path's cost according to a trial, or `None` if it is not eligible.
    pub(crate) fn tried_cost(&self, verdict: TrialResult) -> Option<f64> {
        let share = f64::from(verdict.lost) / f64::from(verdict.asked.max(1));
        // Convert round-trip loss to one-way loss.
        let loss = 1.0 - (1.0 - share).sqrt();
        let is_valid =
            self.is_enough(verdict) && verdict.lost < verdict.asked && (!self.loses || loss < MAX_RECOVERED_LOSS);
        is_valid.then(|| cost(self.tried_rtt(verdict), loss))
    }

    /// The round-trip time to compare with other paths. Earlier samples hide scheduling delays, but would also hide a
    /// queue that has built up since.
    pub(crate) fn tried_rtt(&self, verdict: TrialResult) -> Option<Duration> {
        verdict.min_rtt.filter(|rtt| self.is_queued(*rtt)).or(self.probes.min_rtt())
    }

    /// Whether a round trip of `rtt` means a standing queue on this path.
    pub(crate) fn is_queued(&self, rtt: Duration) -> bool {
        self.probes.queueing(rtt) >= STANDING_QUEUE
    }

    pub(crate) fn status(&self) -> CandidateStatus {
        CandidateStatus {
            endpoint: self.endpoint.address,
            via: self.via.clone(),
            rtt: self.probes.rtt().filter(|_| self.probes.loss().is_none_or(|loss| loss < 1.0)),
            answered: self.probes.answered_at(),
            loss: self.probes.loss(),
        }
    }

    /// The path's name in status text.
    pub(crate) fn name(&self) -> String {
        match &self.via[..] {
            [] if self.is_direct() => stream::describe(self.endpoint.address),
            [] => format!("relay {}", stream::describe(self.endpoint.address)),
            relays => format!("relay {}", relays.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
        }
    }
}

/// Path cost: RTT in milliseconds, weighted so that 5% loss doubles it. On long paths TCP suffers even more from loss
/// (Mathis et al., 1997).
pub(crate) fn cost(rtt: Option<Duration>, loss: f64) -> f64 {
    (rtt.unwrap_or_default().as_secs_f64() * 1000.0 + 5.0) * (1.0 + 20.0 * loss)
}
