//! Validation and failure detection for VXLAN paths.
//!
//! A path is validating (rapid probes until enough consecutive replies arrive), up (periodic probes, faster after a
//! loss) or in exponential backoff (all candidates failed). A path that has failed needs more replies than a new one,
//! which damps flapping. Under traffic, failover precedes TCP's third retransmission, 1.4 s after the stall. An idle
//! path fails over within 2 s.
//!
//! Sans-I/O: call [`VxlanPaths::handle_timeout`] at [`VxlanPaths::poll_timeout`], then drain
//! [`VxlanPaths::poll_question`].

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use super::path_mtu::PathMtu;

pub use crate::compat::vxlan_paths::*;

/// Probe interval during validation.
const VALIDATION_INTERVAL: Duration = Duration::from_millis(100);
/// Probe interval of a healthy, idle path.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Traffic counters lag, so a new path counts as busy for this long.
const NEW_PATH_PERIOD: Duration = Duration::from_secs(10);
/// Probe interval under traffic: its minimum, and its growth per peer.
const BUSY_INTERVAL: Duration = Duration::from_millis(400);
const BUSY_INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
/// The probe timeout, unless two round trips take longer.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Timed-out probes whose replies are recognised: 8 s of retries.
const MAX_LATE: usize = 32;
/// Caps the timeout after a reply from a peer that was suspended.
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// A path is down after this much silence beyond the probe interval, which allows two retries. It grows with their timeout.
const DEAD_PATH_TIMEOUT: Duration = Duration::from_millis(650);
/// Losses among the last 32 probes at about 8% loss in each direction. Encrypted traffic can avoid such a path by
/// relay.
const LOSS_THRESHOLD: u32 = 5;
/// Consecutive replies that revalidate a lossy path. It passes by chance once in 20,000 attempts.
const REPLIES_AFTER_LOSS: u32 = 48;
/// Gossip detects a dead peer within this time. If the peer is still alive afterwards, the path is at fault.
const GOSSIP_DETECTION_TIME: Duration = Duration::from_secs(6);
/// How long to probe a candidate that does not reply.
const CANDIDATE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Consecutive replies that validate a path.
const REQUIRED_REPLIES: u32 = 3;
/// Each failure doubles the required replies, up to this many times.
const MAX_DOUBLINGS: u32 = 5;
/// Uptime after which a path's failure count is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Backoff after all candidates have failed. It doubles with each round.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The VXLAN paths of one node.
#[derive(Debug, Default)]
pub struct VxlanPaths {
    paths: BTreeMap<PeerId, VxlanPath>,
    probes: VecDeque<ProbeRequest>,
    suspects: VecDeque<PeerId>,
    changed: bool,
    /// Whether the paths carry traffic.
    busy: bool,
}

/// Evidence from other sources that a peer's daemon is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerLiveness {
    /// When the peer last sent on a control link or an encrypted path.
    pub heard: Option<Instant>,
    /// Whether gossip considers it alive.
    pub alive: bool,
    /// Whether a relay could carry encrypted traffic around a lossy path.
    pub has_detour: bool,
}

impl PeerLiveness {
    /// Whether the peer's daemon has been running since a probe was sent at `missed`, so that the path lost it.
    pub(crate) fn blames_path(&self, missed: Instant, now: Instant) -> bool {
        let is_known_alive = self.alive && now.saturating_duration_since(missed) >= GOSSIP_DETECTION_TIME;
        is_known_alive || self.heard.is_some_and(|heard| heard > missed + PROBE_TIMEOUT)
    }
}

/// A probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequest {
    /// The destination peer.
    pub to: PeerId,
    /// Echoed in the reply.
    pub token: u64,
    /// The pod packet size to test, in bytes.
    pub size: u32,
}

/// The status of the VXLAN path to one peer.
#[derive(Debug, Clone, PartialEq)]
pub struct VxlanStatus {
    /// The underlay address of the peer that is in use or being tried.
    pub remote: IpAddr,
    /// Whether the path is validated and may carry traffic.
    pub proven: bool,
    /// The path MTU.
    pub mtu: u32,
    /// Round-trip time of the latest probe.
    pub rtt: Option<Duration>,
    /// Fraction of recent probes that were lost.
    pub loss: f64,
    /// An explanation for the operator.
    pub reason: String,
}

#[derive(Debug)]
struct VxlanPath {
    candidates: Vec<IpAddr>,
    /// The pod MTU.
    mtu: u32,
    /// Index of the current candidate.
    chosen: usize,
    state: State,
    due: Instant,
    /// Probe intervals of a healthy path: while it is new, and afterwards.
    intervals: [Duration; 2],
    path_mtu: PathMtu,
    /// Token, send time and size of the outstanding probe.
    outstanding: Option<(u64, Instant, u32)>,
    /// Token and send time of the latest probes that timed out.
    late: VecDeque<(u64, Instant)>,
    /// Loss bitmap of the last 32 probes, the newest in the lowest bit.
    lost: u32,
    rtt: Option<Duration>,
    /// Failures since the path was last stable.
    failures: u32,
    /// Whether the path failed because of packet loss.
    is_lossy: bool,
    /// Consecutive rounds in which all candidates failed.
    rounds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Validating {
        since: Instant,
        replies: u32,
    },
    /// `missed` is the send time of the first unanswered probe since `heard`.
    Up {
        since: Instant,
        heard: Instant,
        missed: Option<Instant>,
    },
    Backoff,
}

impl VxlanPaths {
    /// Sets the pod MTU and the allowed peers with their candidate addresses, best first. `inherited` returns the
    /// address that the previous process left in use; such a path stays up while it is probed.
    pub fn configure(
        &mut self,
        wanted: BTreeMap<PeerId, Vec<IpAddr>>,
        mtu: u32,
        inherited: impl Fn(PeerId) -> Option<IpAddr>,
        now: Instant,
    ) {
        let before = self.paths.len();
        self.paths.retain(|peer, _| wanted.contains_key(peer));
        self.changed |= self.paths.len() != before;
        for (peer, candidates) in wanted {
            match self.paths.get_mut(&peer) {
                Some(path) if path.candidates == candidates && path.mtu == mtu => {}
                Some(path) => {
                    (path.mtu, path.path_mtu) = (mtu, PathMtu::new(mtu));
                    path.set_candidates(candidates, now);
                    self.changed = true;
                }
                None => {
                    self.paths.insert(peer, VxlanPath::new(candidates, inherited(peer), mtu, now));
                    self.changed = true;
                }
            }
        }
        self.update_intervals();
    }

    /// Sets whether the paths carry traffic, which shortens the probe interval.
    pub fn set_busy(&mut self, busy: bool) {
        if std::mem::replace(&mut self.busy, busy) != busy {
            self.update_intervals();
        }
    }

    fn update_intervals(&mut self) {
        let peers = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        let fast = BUSY_INTERVAL_PER_PEER.saturating_mul(peers).clamp(BUSY_INTERVAL, IDLE_INTERVAL);
        let intervals = [fast, if self.busy { fast } else { IDLE_INTERVAL }];
        self.paths.values_mut().for_each(|path| path.intervals = intervals);
    }

    /// Handles a probe reply.
    pub fn handle_answer(&mut self, peer: PeerId, token: u64, now: Instant) {
        if let Some(path) = self.paths.get_mut(&peer) {
            self.changed |= path.handle_answer(token, now);
        }
    }

    /// Runs expired timers. `random` must return unpredictable tokens.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        mut random: impl FnMut() -> u64,
        witness: impl Fn(PeerId) -> PeerLiveness,
    ) {
        for (peer, path) in self.paths.iter_mut().filter(|(_, path)| path.due <= now) {
            let (suspect, mtu_fell) = path.expire(now);
            self.suspects.extend(suspect.then_some(*peer));
            self.changed |= path.handle_timeout(now, || witness(*peer)) | mtu_fell;
            if path.probe_due(now) {
                let (token, size) = (random(), path.path_mtu.next_probe_size(now));
                path.outstanding = Some((token, now, size));
                self.probes.push_back(ProbeRequest { to: *peer, token, size });
            }
        }
    }

    /// When to call [`Self::handle_timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.paths.values().map(|path| path.due).min()
    }

    /// The next probe to send.
    pub fn poll_question(&mut self) -> Option<ProbeRequest> {
        self.probes.pop_front()
    }

    /// The next peer that missed a VXLAN probe and should be probed on another path.
    pub fn poll_doubt(&mut self) -> Option<PeerId> {
        self.suspects.pop_front()
    }

    /// Whether the desired kernel state has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Makes a probe of a working path due. Returns whether it will be sent.
    pub(crate) fn probe_now(&mut self, peer: PeerId, now: Instant) -> bool {
        let is_ready = |path: &&mut VxlanPath| matches!(path.state, State::Up { .. }) && path.outstanding.is_none();
        let Some(path) = self.paths.get_mut(&peer).filter(is_ready) else { return false };
        path.due = now;
        // An attempt to raise the MTU goes first, and may well be lost.
        !path.path_mtu.is_raise_due(now)
    }

    /// The send time and RTT of the last answered probe of a working path.
    pub(crate) fn last_probe(&self, peer: PeerId) -> Option<(Instant, Duration)> {
        let path = self.paths.get(&peer)?;
        let State::Up { heard, .. } = path.state else { return None };
        path.rtt.map(|rtt| (heard - rtt, rtt))
    }

    /// Whether the path is out of use because it lost too many packets.
    pub(crate) fn is_lossy(&self, peer: PeerId) -> bool {
        self.paths.get(&peer).is_some_and(|path| path.is_lossy && !matches!(path.state, State::Up { .. }))
    }

    /// The status of a peer's path; `None` if unencrypted traffic is not allowed.
    #[must_use]
    pub fn standing(&self, peer: PeerId) -> Option<VxlanStatus> {
        self.paths.get(&peer).and_then(VxlanPath::standing)
    }
}

impl VxlanPath {
    fn new(candidates: Vec<IpAddr>, inherited: Option<IpAddr>, mtu: u32, now: Instant) -> Self {
        let chosen = inherited.and_then(|remote| candidates.iter().position(|candidate| *candidate == remote));
        let state = match chosen {
            Some(_) => State::Up { since: now, heard: now, missed: None },
            None => State::Validating { since: now, replies: 0 },
        };
        let chosen = chosen.unwrap_or_default();
        Self {
            candidates,
            mtu,
            chosen,
            state,
            due: now,
            intervals: [IDLE_INTERVAL; 2],
            path_mtu: PathMtu::new(mtu),
            outstanding: None,
            late: VecDeque::new(),
            lost: 0,
            rtt: None,
            failures: 0,
            is_lossy: false,
            rounds: 0,
        }
    }

    /// Replaces the candidates, keeping the current one if it is still listed.
    fn set_candidates(&mut self, candidates: Vec<IpAddr>, now: Instant) {
        let in_use = self.candidates.get(self.chosen).copied();
        let kept = in_use.and_then(|remote| candidates.iter().position(|candidate| *candidate == remote));
        self.candidates = candidates;
        match kept {
            Some(kept) if self.state != State::Backoff => self.chosen = kept,
            _ => {
                self.rounds = 0;
                self.validate(0, now);
            }
        }
    }

    fn validate(&mut self, candidate: usize, now: Instant) {
        if self.chosen != candidate {
            self.path_mtu = PathMtu::new(self.mtu);
        }
        self.chosen = candidate;
        self.state = State::Validating { since: now, replies: 0 };
        self.outstanding = None;
        self.due = now;
    }

    /// The probe interval while the path is healthy.
    fn interval(&self, now: Instant) -> Duration {
        let [fast, later] = self.intervals;
        let is_new =
            matches!(self.state, State::Up { since, .. } if now.saturating_duration_since(since) < NEW_PATH_PERIOD);
        if is_new { fast } else { later }
    }

    fn probe_timeout(&self) -> Duration {
        (self.rtt.unwrap_or_default() * 2).clamp(PROBE_TIMEOUT, MAX_PROBE_TIMEOUT)
    }

    /// How long after the last reply the path is down.
    fn dead_after(&self, now: Instant) -> Duration {
        self.interval(now) + DEAD_PATH_TIMEOUT + (self.probe_timeout() - PROBE_TIMEOUT) * 3
    }

    /// Returns whether the desired kernel state changed.
    fn handle_answer(&mut self, token: u64, now: Instant) -> bool {
        let late = self.late.iter().position(|(late, _)| *late == token);
        if let Some((_, sent)) = late.and_then(|place| self.late.remove(place)) {
            // A late reply does not count as loss, and shows that the timeout is too short.
            self.lost &= self.lost.saturating_sub(1);
            self.rtt = Some(now.saturating_duration_since(sent));
        }
        let Some((_, sent, size)) = self.outstanding.take_if(|(outstanding, ..)| *outstanding == token) else {
            return false;
        };
        let dead_after = self.dead_after(now);
        self.rtt = Some(now.saturating_duration_since(sent));
        self.lost <<= 1;
        let mtu_rose = self.path_mtu.answered(size);
        let (mtu_uncertain, interval) = (self.path_mtu.is_uncertain(), self.interval(now));
        match &mut self.state {
            State::Backoff => false,
            State::Up { since, heard, missed } => {
                if now.saturating_duration_since(*heard) >= dead_after {
                    // The peer's daemon was down, so the losses say nothing about the path.
                    self.lost = 0;
                }
                (*heard, *missed) = (now, None);
                if now.saturating_duration_since(*since) >= STABLE_AFTER {
                    (self.failures, self.is_lossy) = (0, false);
                }
                self.due = if mtu_uncertain { now } else { sent + interval };
                mtu_rose
            }
            // A small probe succeeded. Check at once whether the large one exceeded the path MTU.
            State::Validating { .. } if mtu_uncertain => {
                self.due = now;
                false
            }
            State::Validating { replies, .. } => {
                *replies += 1;
                let required = if self.is_lossy {
                    REPLIES_AFTER_LOSS
                } else {
                    REQUIRED_REPLIES << self.failures.min(MAX_DOUBLINGS)
                };
                if *replies < required {
                    self.due = sent + VALIDATION_INTERVAL;
                    return false;
                }
                self.state = State::Up { since: now, heard: now, missed: None };
                (self.rounds, self.lost) = (0, 0);
                self.due = now + self.interval(now);
                true
            }
        }
    }

    /// Expires the outstanding probe. Returns whether an active path is suspect, and whether the kernel needs an
    /// update.
    fn expire(&mut self, now: Instant) -> (bool, bool) {
        let timeout = self.probe_timeout();
        let late = self.outstanding.take_if(|(_, sent, _)| now.saturating_duration_since(*sent) >= timeout);
        let Some((token, sent, size)) = late else { return (false, false) };
        if self.late.len() >= MAX_LATE {
            self.late.pop_front();
        }
        self.late.push_back((token, sent));
        if size > self.path_mtu.current {
            // A failed attempt to raise the MTU is not loss.
            return (false, false);
        }
        self.lost = self.lost << 1 | 1;
        let mtu_fell = self.path_mtu.missed(size, now);
        if mtu_fell {
            self.lost = 0;
        }
        match &mut self.state {
            State::Validating { .. } if self.is_lossy => {
                self.back_off(now);
                (false, true)
            }
            State::Validating { replies, .. } => {
                *replies = 0;
                (false, false)
            }
            State::Up { missed, .. } => {
                missed.get_or_insert(sent);
                (true, mtu_fell)
            }
            State::Backoff => (false, false),
        }
    }

    /// Returns whether the desired kernel state changed.
    fn handle_timeout(&mut self, now: Instant, witness: impl FnOnce() -> PeerLiveness) -> bool {
        match self.state {
            State::Up { heard, missed: Some(missed), .. }
                if now.saturating_duration_since(heard) >= self.dead_after(now) =>
            {
                let broken = witness().blames_path(missed, now);
                if broken {
                    self.failures += 1;
                    self.validate(self.chosen, now);
                }
                broken
            }
            State::Up { .. } if self.lost.count_ones() >= LOSS_THRESHOLD && witness().has_detour => {
                self.failures += 1;
                self.is_lossy = true;
                self.back_off(now);
                true
            }
            State::Validating { since, replies: 0 }
                if now.saturating_duration_since(since) >= CANDIDATE_TIMEOUT.max(self.probe_timeout() * 2) =>
            {
                self.next_candidate(now);
                true
            }
            State::Backoff if self.due <= now => {
                self.validate(0, now);
                true
            }
            State::Up { .. } | State::Validating { .. } | State::Backoff => false,
        }
    }

    fn next_candidate(&mut self, now: Instant) {
        if self.chosen + 1 < self.candidates.len() {
            return self.validate(self.chosen + 1, now);
        }
        self.back_off(now);
    }

    fn back_off(&mut self, now: Instant) {
        self.state = State::Backoff;
        self.outstanding = None;
        self.due = now + MIN_BACKOFF.saturating_mul(1 << self.rounds.min(6)).min(MAX_BACKOFF);
        self.rounds += 1;
    }

    /// Sets the next timer and returns whether to send a probe now.
    fn probe_due(&mut self, now: Instant) -> bool {
        if self.state == State::Backoff {
            return false;
        }
        let (probe_due, due) = match self.outstanding {
            Some((_, sent, _)) => (false, sent + self.probe_timeout()),
            None => (true, now + self.probe_timeout()),
        };
        self.due = match self.state {
            State::Up { heard, .. } if heard + self.dead_after(now) > now => due.min(heard + self.dead_after(now)),
            _ => due,
        };
        probe_due
    }

    fn standing(&self) -> Option<VxlanStatus> {
        let remote = *self.candidates.get(self.chosen)?;
        let reason = match self.state {
            State::Up { missed: Some(_), .. } => {
                "VXLAN probes are unanswered; the kernel keeps forwarding if only the peer's daemon is down".to_owned()
            }
            State::Up { .. } if self.path_mtu.current < self.mtu => {
                format!("both nodes allow unencrypted traffic; the VXLAN path MTU is {} bytes", self.path_mtu.current)
            }
            State::Up { .. } => "both nodes allow unencrypted traffic, and VXLAN probes succeed".to_owned(),
            _ if self.is_lossy => {
                format!("the VXLAN path to {remote} lost too many packets; waiting for it to recover")
            }
            State::Validating { .. } if self.failures > 0 => {
                format!("the VXLAN path to {remote} stopped responding and is being validated again")
            }
            State::Validating { .. } => format!("the VXLAN path to {remote} is being validated"),
            State::Backoff => format!(
                "no reply to VXLAN probes from {}; check that the VXLAN UDP port is open",
                self.candidates.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
            ),
        };
        Some(VxlanStatus {
            remote,
            proven: matches!(self.state, State::Up { .. }),
            mtu: self.path_mtu.current,
            rtt: self.rtt,
            loss: f64::from(self.lost.count_ones()) / 32.0,
            reason,
        })
    }
}

#[cfg(test)]
#[path = "paths_tests.rs"]
mod tests;
