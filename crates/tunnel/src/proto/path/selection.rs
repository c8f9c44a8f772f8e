//! Path selection among a peer's direct and relayed candidates.
//!
//! The active path is monitored continuously. The others are probed:
//! - until one replies, if the active path is missing or unresponsive;
//! - with backoff, to replace a relay with a direct path;
//! - regularly, to replace a stream with a direct UDP path;
//! - if the active path is lossy or its MTU is too low;
//! - otherwise occasionally, to find a much faster path.
//!
//! Traffic moves only to a path that has just replied. To prevent flapping, a failed path needs a longer trial each
//! time, and a voluntary switch needs a large improvement. A UDP path that works is never left for a stream.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::config::CandidateStatus;
use crate::proto::path::candidate::{Candidate, LOSS_TRIAL_PROBES, cost};
use crate::relay::Label;
use crate::session::peer::Endpoint;

/// Maximum candidates besides those in the peer's record.
const MAX_LEARNT: usize = 12;
/// Lifetime of a trial result.
const TRIAL_LIFETIME: Duration = Duration::from_secs(2);
/// Probes per trial when comparing working paths.
const COMPARISON_PROBES: u32 = 3;
/// Delay before acting on a reply from another path.
const GRACE: Duration = Duration::from_millis(5);
/// During failover, paths that never replied are probed only every this many rounds.
const UNVALIDATED_ROUND_INTERVAL: u32 = 3;
/// Probes per reflexive address: one opens our NAT, and one passes the peer's.
const HOLE_PUNCH_PROBES: u32 = 2;
/// Consecutive unanswered probes that trigger failover.
const FAILOVER_PROBES: u32 = 3;
/// The cost ratio required for a voluntary switch.
const SWITCH_RATIO: f64 = 1.5;
/// A direct path may cost this much more than a relayed one, which also loads the relay.
const DIRECT_PREFERENCE: f64 = 1.2;
/// The loss ratio that triggers a search. Ordinary congestion loses less.
pub(crate) const LOSS_THRESHOLD: f64 = 0.04;
/// At this probe loss a path counts as broken until it replies again.
const BROKEN_LOSS: f64 = 0.7;
/// Minimum wait for the old path after the peer appears on a new one.
const MIN_ROAMING_TIMEOUT: Duration = Duration::from_millis(10);
/// Hold-down time for a lossy path and its backoff cap. Probes alone cannot show loss that occurs only under load.
const HOLD_DOWN: Duration = Duration::from_secs(5);
const MAX_BACKOFF_EXPONENT: u32 = 6;
/// Time on one path after which the backoff is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Minimum time between voluntary switches, doubled after each switch.
const MIN_SWITCH_INTERVAL: Duration = Duration::from_millis(500);

/// The reason to probe inactive paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeReason {
    /// No probing is needed.
    Nothing,
    /// Look for a much faster path.
    Compare,
    /// Replace a relay with a direct path.
    Direct,
    /// Replace a stream with a direct UDP path.
    Udp,
    /// The active path is lossy or its MTU is too low.
    Better,
    /// The active path is missing or unresponsive.
    Failover,
}

impl ProbeReason {
    /// The delay after `count` rounds.
    fn backoff(self, count: u32, in_use: ActivePath) -> Option<Duration> {
        let seconds = |steps: &[u64]| steps.get(count as usize).or(steps.last()).copied().map(Duration::from_secs);
        match self {
            Self::Nothing => None,
            Self::Compare => seconds(&[60]),
            // An idle relay circuit is almost free.
            Self::Direct if in_use.is_idle => seconds(&[1, 2, 5, 3600]),
            Self::Direct => seconds(&[1, 2, 5, 10, 30, 60]),
            Self::Udp => seconds(&[1, 2, 5]),
            Self::Better => seconds(&[2, 5, 15, 60]),
            // Back off, because the peer may be overloaded.
            Self::Failover => Some(in_use.repeat * 2_u32.pow(count.min(4))),
        }
    }
}

/// The condition of the active path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActivePath {
    pub(crate) endpoint: Option<Endpoint>,
    /// The send time of the first unanswered probe and the time waited since, beyond a slow path's round trip.
    pub(crate) silence: Option<(Instant, Duration)>,
    /// The loss ratio.
    pub(crate) loss: f64,
    /// Another path on which the peer's packets have just arrived.
    pub(crate) moved: Option<Endpoint>,
    /// The probe retry interval.
    pub(crate) repeat: Duration,
    /// There was no recent traffic.
    pub(crate) is_idle: bool,
}

/// The result of path selection.
#[derive(Debug, PartialEq)]
pub(crate) enum Choice {
    Stay,
    /// Re-evaluate at this time.
    Wait(Instant),
    /// Switch to this path, for this reason.
    Take(Endpoint, String),
}

/// A peer's candidate paths and selection state.
#[derive(Debug)]
pub(crate) struct PathSelector {
    list: Vec<Candidate>,
    need: ProbeReason,
    rounds: u32,
    next_round: Option<Instant>,
    check_at: Option<Instant>,
    /// The active path and when it was selected.
    used: Option<Endpoint>,
    taken: Option<Instant>,
    /// Switches since a path was last stable.
    moves: u32,
}

impl Default for PathSelector {
    fn default() -> Self {
        Self {
            list: Vec::new(),
            need: ProbeReason::Nothing,
            rounds: 0,
            next_round: None,
            check_at: None,
            used: None,
            taken: None,
            moves: 0,
        }
    }
}

impl PathSelector {
    /// Sets the endpoints from the peer's record. `device_mtu` is the device MTU.
    pub(crate) fn update(
        &mut self,
        addresses: &[SocketAddr],
        in_use: Option<Endpoint>,
        device_mtu: usize,
        now: Instant,
    ) {
        self.list.iter_mut().for_each(|candidate| candidate.advertised = false);
        for address in addresses {
            let endpoint = Endpoint { address: *address, source: None, label: None };
            self.learn(endpoint, Vec::new(), device_mtu, now).advertised = true;
        }
        let is_in_use = |candidate: &Candidate| in_use.is_some_and(|in_use| in_use.is_same_path(&candidate.endpoint));
        self.list.retain(|candidate| {
            let is_validated = candidate.probes.rtt().is_some() && !candidate.endpoint.is_stream();
            candidate.advertised || !candidate.is_direct() || is_validated || is_in_use(candidate)
        });
    }

    /// Finds or adds a candidate. At the limit, evicts the oldest one that is not in the peer's record.
    pub(crate) fn learn(
        &mut self,
        endpoint: Endpoint,
        via: Vec<PeerId>,
        device_mtu: usize,
        now: Instant,
    ) -> &mut Candidate {
        let place = self.list.iter().position(|candidate| candidate.endpoint.is_same_path(&endpoint));
        let place = place.unwrap_or_else(|| {
            let learnt = || self.list.iter().enumerate().filter(|(_, candidate)| !candidate.advertised);
            if learnt().count() >= MAX_LEARNT {
                // Evict unvalidated candidates first, and never the active path.
                let others = learnt()
                    .filter(|(_, candidate)| !self.used.is_some_and(|used| used.is_same_path(&candidate.endpoint)));
                let oldest = others
                    .min_by_key(|(_, candidate)| (candidate.probes.rtt().is_some(), candidate.learnt))
                    .map(|(place, _)| place);
                oldest.into_iter().for_each(|place| drop(self.list.remove(place)));
            }
            self.list.push(Candidate::new(endpoint, device_mtu, now));
            self.list.len() - 1
        });
        let candidate = &mut self.list[place];
        candidate.learnt = now;
        if !via.is_empty() {
            candidate.via = via;
        }
        candidate.endpoint.source = endpoint.source.or(candidate.endpoint.source);
        candidate
    }

    /// Updates the path to a circuit's first relay, or removes the circuit if `None`.
    pub(crate) fn move_label(&mut self, label: Label, hop: Option<Endpoint>) {
        match hop {
            None => self.list.retain(|candidate| candidate.endpoint.label != Some(label)),
            Some(hop) => {
                let candidates = self.list.iter_mut().map(|candidate| &mut candidate.endpoint).chain(&mut self.used);
                candidates
                    .filter(|candidate| candidate.label == Some(label))
                    .for_each(|candidate| *candidate = Endpoint { label: Some(label), ..hop });
            }
        }
    }

    /// The fastest validated direct path that is not broken.
    pub(crate) fn direct(&self) -> Option<Endpoint> {
        let loses = |candidate: &Candidate| {
            candidate.probes.loss().is_some_and(|loss| loss >= BROKEN_LOSS) && !candidate.probes.answers()
        };
        let works = |candidate: &&Candidate| candidate.is_direct() && !loses(candidate);
        // A stream exists because UDP has failed, so a UDP path must have answered its latest probe to be preferred.
        let has_stream = self.list.iter().any(|candidate| candidate.endpoint.is_direct_stream());
        let rank = |candidate: &&Candidate| {
            (has_stream && !candidate.probes.answers(), candidate.endpoint.is_stream(), candidate.probes.rtt())
        };
        let answered = self.list.iter().filter(works).filter(|candidate| candidate.probes.rtt().is_some());
        answered.min_by_key(rank).map(|candidate| candidate.endpoint)
    }

    pub(crate) fn get(&self, endpoint: Endpoint) -> Option<&Candidate> {
        self.list.iter().find(|candidate| candidate.endpoint.is_same_path(&endpoint))
    }

    pub(crate) fn get_mut(&mut self, endpoint: Endpoint) -> Option<&mut Candidate> {
        self.list.iter_mut().find(|candidate| candidate.endpoint.is_same_path(&endpoint))
    }

    /// The status of each candidate. Of circuits through the same relays, only the fastest is listed.
    pub(crate) fn status(&self) -> Vec<CandidateStatus> {
        let mut all: Vec<CandidateStatus> = Vec::new();
        for candidate in self.list.iter().map(Candidate::status) {
            match all.iter_mut().find(|known| !candidate.via.is_empty() && known.via == candidate.via) {
                Some(known) if candidate.rtt.is_some() && known.rtt.is_none_or(|rtt| candidate.rtt < Some(rtt)) => {
                    *known = candidate;
                }
                Some(_) => {}
                None => all.push(candidate),
            }
        }
        all
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Candidate> {
        self.list.iter()
    }

    /// Passes a probe reply to its candidate and returns that candidate.
    pub(crate) fn handle_probe_reply(&mut self, token: u64, now: Instant) -> Option<&Candidate> {
        for candidate in &mut self.list {
            if let Some(open) = candidate.probes.handle_probe_reply(token, now) {
                candidate.answered(open, now);
                return Some(candidate);
            }
        }
        None
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let candidates = self.list.iter().filter_map(Candidate::deadline);
        candidates.chain(self.next_round).chain(self.check_at).min()
    }

    /// Expires probes and starts due trials. Returns the round number if a round starts.
    pub(crate) fn plan(&mut self, need: ProbeReason, in_use: ActivePath, now: Instant) -> Option<u32> {
        self.list.iter_mut().for_each(|candidate| candidate.expire(now));
        self.check_at = self.check_at.filter(|at| *at > now);
        if need != self.need {
            (self.need, self.rounds) = (need, 0);
            self.next_round = (need != ProbeReason::Nothing).then_some(now);
        }
        if self.next_round.is_none_or(|at| at > now) {
            return None;
        }
        let is_later = !self.rounds.is_multiple_of(UNVALIDATED_ROUND_INTERVAL);
        let rests = |candidate: &Candidate| match need {
            ProbeReason::Failover => is_later && candidate.probes.rtt().is_none(),
            ProbeReason::Udp if !candidate.is_direct() => true,
            _ => candidate.hold_down_until.is_some_and(|until| until > now),
        };
        let has_alternative = self.list.iter().any(|candidate| !in_use.is_on(candidate) && !rests(candidate));
        // A comparison probes the active path too. Its only earlier sample may have waited for a CPU.
        let is_probed = |candidate: &&mut Candidate| match in_use.is_on(candidate) {
            true => need == ProbeReason::Compare && has_alternative,
            false => !rests(candidate),
        };
        for candidate in self.list.iter_mut().filter(is_probed) {
            let probe_count = match need {
                ProbeReason::Failover => 1,
                ProbeReason::Direct | ProbeReason::Udp if candidate.is_direct() => candidate.validation_probes(),
                ProbeReason::Better => LOSS_TRIAL_PROBES,
                _ => COMPARISON_PROBES.max(if candidate.loses { LOSS_TRIAL_PROBES } else { 0 }),
            };
            if need == ProbeReason::Failover {
                candidate.end_trial();
            }
            candidate.start_trial(probe_count, now);
        }
        self.next_round = need.backoff(self.rounds, in_use).map(|backoff| now + backoff);
        self.rounds = self.rounds.saturating_add(1);
        Some(self.rounds - 1)
    }

    /// Resets the backoff and starts the next round immediately.
    pub(crate) fn probe_now(&mut self, now: Instant) {
        self.rounds = 0;
        self.next_round = self.next_round.map(|_| now);
    }

    /// The paths with a trial probe due.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Endpoint> {
        self.list.iter_mut().filter_map(|candidate| candidate.is_due(now).then_some(candidate.endpoint)).collect()
    }

    /// Decides whether to switch paths.
    pub(crate) fn choose(&mut self, in_use: ActivePath, now: Instant) -> Choice {
        let choice = match (in_use.endpoint, in_use.silence) {
            (None, _) => self.fail_over(in_use, now, Duration::MAX, now),
            (Some(_), Some((since, waited))) => self.fail_over(in_use, since, waited, now),
            (Some(endpoint), None) => self.improve(endpoint, in_use, now),
        };
        self.check_at = if let Choice::Wait(until) = choice { Some(until) } else { None };
        choice
    }

    fn fail_over(&self, in_use: ActivePath, since: Instant, waited: Duration, now: Instant) -> Choice {
        let answers = |candidate: &&Candidate| match in_use.endpoint {
            None => candidate.probes.answered_for(now).is_some_and(|age| age <= TRIAL_LIFETIME),
            Some(_) => !in_use.is_on(candidate) && candidate.probes.has_answered(since),
        };
        let price = |candidate: &Candidate| {
            cost(candidate.probes.rtt(), 0.0)
                * self.load_factor(candidate)
                * if candidate.is_direct() { 1.0 } else { SWITCH_RATIO }
        };
        let best = self.list.iter().filter(answers).min_by(|one, other| {
            one.endpoint.is_stream().cmp(&other.endpoint.is_stream()).then(price(one).total_cmp(&price(other)))
        });
        let Some(best) = best else { return Choice::Stay };
        let is_there = in_use.moved.is_some_and(|moved| moved.is_same_path(&best.endpoint));
        let former = in_use.endpoint.and_then(|endpoint| self.get(endpoint));
        let slower = best.probes.rtt().max(former.and_then(|former| former.probes.rtt()));
        // A peer that left a direct path for a relay has not roamed, so one lost probe must not decide.
        let has_roamed = is_there && (best.is_direct() || former.is_none_or(|former| !former.is_direct()));
        let timeout = match has_roamed {
            true => (slower.unwrap_or_default() * 2).max(MIN_ROAMING_TIMEOUT),
            false => in_use.repeat * FAILOVER_PROBES,
        };
        // After a local stall, the active path's reply may be next in the queue.
        let held = best.probes.answered_for(now).filter(|_| in_use.endpoint.is_some());
        let grace = held.map_or(Duration::ZERO, |held| GRACE.saturating_sub(held));
        let timeout = if grace.is_zero() { timeout } else { timeout.max(waited.saturating_add(grace)) };
        if waited < timeout {
            return Choice::Wait(now + (timeout - waited));
        }
        let reason = match former {
            Some(former) => format!("{} stopped responding; switched to {}", former.name(), best.name()),
            None => format!("{} is reachable", best.name()),
        };
        Choice::Take(best.endpoint, reason)
    }

    /// The cost factor for relay load, from 1 (idle) to 2 (saturated).
    fn load_factor(&self, candidate: &Candidate) -> f64 {
        // Circuits opened by the peer report no load, so use ours through the same relays.
        let same = self.list.iter().filter(|known| !candidate.via.is_empty() && known.via == candidate.via);
        1.0 + f64::from(same.map(|known| known.load).max().unwrap_or_default()) / 100.0
    }

    fn improve(&self, endpoint: Endpoint, in_use: ActivePath, now: Instant) -> Choice {
        let stay = MIN_SWITCH_INTERVAL * 2_u32.pow(self.moves.min(MAX_BACKOFF_EXPONENT));
        let is_new = self.taken.is_some_and(|taken| now.saturating_duration_since(taken) < stay);
        let Some(present) = self.get(endpoint).filter(|_| !is_new) else { return Choice::Stay };
        let mtu_penalty = if present.mtu.is_below_minimum() { 2.0 } else { 1.0 };
        // A path that includes all the current relays cannot be better.
        let passes = |candidate: &Candidate| present.via.iter().all(|relay| candidate.via.contains(relay));
        let is_other = |candidate: &&Candidate| {
            !in_use.is_on(candidate) && (candidate.is_direct() || present.is_direct() || !passes(candidate))
        };
        // A stream to the peer gives way only to a direct path, because a relay would probably use a stream too.
        let is_eligible = |candidate: &&Candidate| match present.endpoint.is_stream() {
            true => candidate.is_direct() || !present.is_direct(),
            false => !candidate.endpoint.is_stream(),
        };
        let tried = self.list.iter().filter(is_other).filter(is_eligible);
        let tried = tried.filter(|candidate| !candidate.mtu.is_below_minimum());
        let fresh = tried.filter_map(|candidate| {
            let verdict =
                candidate.verdict.filter(|verdict| now.saturating_duration_since(verdict.at) < TRIAL_LIFETIME)?;
            Some((
                candidate,
                candidate.tried_cost(verdict)? * self.load_factor(candidate),
                candidate.tried_rtt(verdict)?,
            ))
        });
        // Whatever its round-trip time, since a stream adds head-of-line blocking.
        let restores_udp = |candidate: &Candidate| {
            let is_lossless = candidate.verdict.is_some_and(|verdict| verdict.is_lossless());
            endpoint.is_stream() && candidate.is_direct() && !candidate.endpoint.is_stream() && is_lossless
        };
        let best =
            fresh.min_by(|one, other| restores_udp(other.0).cmp(&restores_udp(one.0)).then(one.1.total_cmp(&other.1)));
        let Some((best, found, rtt)) = best else { return Choice::Stay };
        if restores_udp(best) {
            return Choice::Take(best.endpoint, format!("{} is now reachable over UDP", best.name()));
        }
        // Lower loss is ordinary congestion. So is any loss at a full queue that the other path passes too, such as the
        // uplink's, where short probes are dropped less often than data.
        let shares_queue = [present.probes.expected_rtt().unwrap_or_default(), rtt].map(|rtt| present.is_queued(rtt));
        let is_lossy = in_use.loss >= LOSS_THRESHOLD && shares_queue != [true; 2];
        let price = cost(present.probes.min_rtt(), if is_lossy { in_use.loss } else { 0.0 }) * mtu_penalty;
        let avoids_relay = best.is_direct() && !present.is_direct();
        let bound = if avoids_relay { price * DIRECT_PREFERENCE } else { price / SWITCH_RATIO };
        if found >= bound {
            return Choice::Stay;
        }
        let reason = if avoids_relay {
            format!("{} is now reachable without a relay", best.name())
        } else if present.mtu.is_below_minimum() {
            format!("the path MTU to {} is below 1,280 bytes; switched to {}", present.name(), best.name())
        } else if is_lossy {
            format!("{} loses {:.0}% of packets; switched to {}", present.name(), in_use.loss * 100.0, best.name())
        } else {
            let [slow, fast] =
                [present.probes.min_rtt().unwrap_or_default(), rtt].map(|rtt| rtt.as_secs_f64() * 1000.0);
            format!("RTT via {} is {slow:.1} ms; switched to {} ({fast:.1} ms)", present.name(), best.name())
        };
        Choice::Take(best.endpoint, reason)
    }

    /// Records a switch from `former` to `endpoint`.
    pub(crate) fn take(&mut self, endpoint: Endpoint, former: ActivePath, now: Instant) {
        let steady = self.taken.is_some_and(|taken| now.saturating_duration_since(taken) >= STABLE_AFTER);
        let (fell, lost) = (former.silence.is_some(), former.silence.is_none() && former.loss >= LOSS_THRESHOLD);
        if let Some(candidate) = former.endpoint.and_then(|former| self.get_mut(former)) {
            candidate.failures = if steady { 0 } else { candidate.failures } + u32::from(fell || lost);
            candidate.loses = lost || (candidate.loses && !steady);
            candidate.hold_down_until =
                lost.then(|| now + HOLD_DOWN * 2_u32.pow(candidate.failures.min(MAX_BACKOFF_EXPONENT)));
            candidate.mtu.end();
        }
        self.moves = if steady { 0 } else { self.moves + u32::from(former.endpoint.is_some()) };
        (self.used, self.taken) = (Some(endpoint), Some(now));
        if let Some(candidate) = self.get_mut(endpoint) {
            candidate.verdict = None;
            candidate.end_trial();
            candidate.probes.forget_outcomes();
        }
    }

    /// Resets MTU discovery on all candidates.
    pub(crate) fn reset_mtus(&mut self) {
        self.list.iter_mut().for_each(|candidate| candidate.mtu.forget());
    }

    /// Whether the active path answered a probe sent after it was selected.
    pub(crate) fn has_answered_since_taken(&self, in_use: Endpoint) -> bool {
        self.taken.is_some_and(|taken| self.get(in_use).is_some_and(|candidate| candidate.probes.has_answered(taken)))
    }

    /// Starts trials on all direct paths.
    pub(crate) fn probe_direct(&mut self, now: Instant) {
        let direct = self.list.iter_mut().filter(|candidate| candidate.is_direct());
        // An unverified address may belong to a third party, so it gets few probes.
        let probe_count = |candidate: &Candidate| {
            if candidate.advertised || candidate.probes.rtt().is_some() {
                candidate.validation_probes()
            } else {
                HOLE_PUNCH_PROBES
            }
        };
        direct.for_each(|candidate| candidate.start_trial(probe_count(candidate), now));
    }
}

impl ActivePath {
    fn is_on(&self, candidate: &Candidate) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.is_same_path(&candidate.endpoint))
    }
}

#[cfg(test)]
mod tests;
