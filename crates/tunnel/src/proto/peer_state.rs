//! Per-peer protocol state: sessions, handshake progress, paths and timers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_identity::KeyId;
use meshwork_wire::Incarnation;

use crate::config::{PathState, PathStatus, ProbeSample, TunnelPeer};
use crate::crypto::macs::Cookie;
use crate::crypto::noise::{Initiating, Sequence};
use crate::crypto::pair_secret::PairSecretId;
use crate::packet::segment::PADDED_TO;
use crate::proto::handshake::filter::COOKIE_AGE;
use crate::proto::handshake::key_exchange::KeyExchange;
use crate::proto::path::candidate::Candidate;
use crate::proto::path::liveness::{Liveness, PROBE_INTERVAL};
use crate::proto::path::loss::LossEstimator;
use crate::proto::path::mtu::MIN_MTU;
use crate::proto::path::ports::PortValidator;
use crate::proto::path::selection::{ActivePath, LOSS_THRESHOLD, PathSelector, ProbeReason};
use crate::proto::relay::circuits::PeerCircuits;
use crate::session::Session;
use crate::session::peer::{Endpoint, PathFeatures, Peer};
use crate::stream;

/// How long inherited prefixes outlast the first configuration of their peer. Its other blocks follow within a second.
pub(super) const PARTIAL_PREFIXES_GRACE: Duration = Duration::from_secs(3);

/// Queued packets are dropped after this long without a response.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// In a simultaneous open, an initiation younger than this may still be answered.
const SIMULTANEOUS_OPEN_WINDOW: Duration = Duration::from_secs(1);
/// Session age at which to rekey. The responder waits longer, so that only one side initiates.
const REKEY_AGE: Duration = Duration::from_secs(120);
const RESPONDER_REKEY_AGE: Duration = Duration::from_secs(135);
/// How long a session still decrypts after its secret is withdrawn. A peer with the next secret rekeys within this
/// time, without loss.
const WITHDRAWN_AGE: Duration = Duration::from_secs(1);

/// Maximum session lifetime, for forward secrecy.
const MAX_SESSION_AGE: Duration = Duration::from_secs(180);
/// How long a responder waits for the initiator to confirm a session.
const PENDING_AGE: Duration = Duration::from_secs(10);
/// A path is idle after this long without traffic.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a packet on another path counts as evidence of roaming.
const ROAMING_WINDOW: Duration = Duration::from_millis(500);
/// Maximum endpoints per initiation.
pub(super) const MAX_HANDSHAKE_ENDPOINTS: usize = 8;

/// A handshake in progress.
pub(super) struct Attempt {
    pub(super) noise: Initiating,
    pub(super) index: u32,
    /// The endpoints that the initiation was sent to.
    pub(super) endpoints: Vec<Endpoint>,
    /// The initiation. The responder ignores duplicates.
    pub(super) datagram: Vec<u8>,
    pub(super) began: Instant,
    pub(super) retry_at: Instant,
    /// The pair secret named in the initiation.
    pub(super) pair_secret: PairSecretId,
    /// Whether the initiation carries a cookie.
    pub(super) has_cookie: bool,
}

impl Attempt {
    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.began) < SIMULTANEOUS_OPEN_WINDOW
    }

    pub(super) fn went_to(&self, endpoint: Endpoint) -> bool {
        self.endpoints.iter().any(|target| target.is_same_path(&endpoint))
    }

    /// The endpoint to use after a response from `from`. A source that was not dialled may be spoofed and needs a probe
    /// first.
    pub(super) fn reached(&self, from: Endpoint) -> Endpoint {
        if self.went_to(from) { from } else { self.endpoints.first().copied().unwrap_or(from) }
    }

    fn failure(&self) -> String {
        let target: Vec<String> = self.endpoints.iter().map(|target| stream::describe(target.address)).collect();
        match target.is_empty() {
            true => "no known endpoint; waiting for the peer or a relay".to_owned(),
            false => format!("no handshake response from {}", target.join(", ")),
        }
    }
}

/// A cookie from the peer and the endpoint it is valid for.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedCookie {
    pub(super) cookie: Cookie,
    pub(super) to: Endpoint,
    pub(super) since: Instant,
}

/// A session that the initiator has not confirmed.
pub(super) struct Pending {
    pub(super) session: Arc<Session>,
    /// The destination of the response.
    pub(super) answered: Endpoint,
    pub(super) since: Instant,
}

impl Pending {
    /// The endpoint to use after a confirmation from `from`, which may be spoofed.
    pub(super) fn reached(&self, from: Endpoint) -> Endpoint {
        if self.answered.is_same_path(&from) { from } else { self.answered }
    }
}

/// The session before the previous one. The peer may have missed a rekey, or have packets in flight.
pub(super) struct RetiredSession {
    pub(super) session: Arc<Session>,
    pub(super) until: Instant,
}

/// Actions required by a liveness check.
pub(super) struct Step {
    pub(super) probe: bool,
    pub(super) attempt: bool,
}

/// The protocol state of one peer.
pub(super) struct PeerState {
    pub(super) peer: TunnelPeer,
    pub(super) shared: Arc<Peer>,
    pub(super) attempt: Option<Attempt>,
    pub(super) current: Option<Arc<Session>>,
    pub(super) pending: Option<Pending>,
    /// Still accepted, because the peer may not have switched yet.
    pub(super) previous: Option<Arc<Session>>,
    pub(super) retired: Option<RetiredSession>,
    pub(super) last_seen: Sequence,
    /// The active path.
    pub(super) endpoint: Option<Endpoint>,
    pub(super) candidates: PathSelector,
    pub(super) relaying: PeerCircuits,
    pub(super) loss_estimator: LossEstimator,
    /// The path on which the peer's packets arrive, and since when.
    pub(super) heard: Option<(Endpoint, Instant)>,
    /// Our reflexive address as the peer last reported it, and when.
    pub(super) reflexive_address: Option<(SocketAddr, Instant)>,
    /// When the peer last sent its reflexive addresses.
    pub(super) last_hole_punch: Option<Instant>,
    /// The time of the last reply on the active path.
    pub(super) answered: Option<Instant>,
    /// The peer supports fragments and extended probe replies.
    pub(super) supports_extensions: bool,
    pub(super) supports_lanes: bool,
    pub(super) ports: PortValidator,
    /// Our address on the active path, unless the path is relayed or this node is behind NAT.
    pub(super) untranslated_address: Option<SocketAddr>,
    pub(super) published_features: PathFeatures,
    in_use: bool,
    /// The sent byte count at the last full-sized liveness probe.
    sized_at: u64,
    /// Pod traffic was sent recently.
    pub(super) has_traffic: bool,
    /// The peer counts as active until then, even without traffic.
    pub(super) monitored_until: Option<Instant>,
    /// When to suspend the active path, if it is relayed and idle.
    pub(super) suspend_at: Option<Instant>,
    /// When it was last probed as a prospective relay hop.
    pub(super) tried_at: Option<Instant>,
    /// The path MTU last published to the workers.
    published_mtu: usize,
    pub(super) failures: u32,
    pub(super) wanted_since: Option<Instant>,
    pub(super) liveness: Liveness,
    pub(super) exchange: KeyExchange,
    pub(super) cookie: Option<CachedCookie>,
    pub(super) reason: String,
    /// Expiry of a peer inherited in a takeover and not yet configured.
    pub(super) inherited_until: Option<Instant>,
    /// Prefixes inherited in a takeover, and their expiry.
    pub(super) inherited_prefixes: Option<(Instant, Vec<IpNet>)>,
    /// The deadline registered in the timer queue.
    scheduled_deadline: Option<Instant>,
}

impl PeerState {
    pub(super) fn new(peer: TunnelPeer) -> Self {
        Self {
            shared: Arc::new(Peer::new(peer.id)),
            peer,
            attempt: None,
            current: None,
            pending: None,
            previous: None,
            retired: None,
            last_seen: (Incarnation(0), 0),
            endpoint: None,
            candidates: PathSelector::default(),
            relaying: PeerCircuits::default(),
            loss_estimator: LossEstimator::default(),
            heard: None,
            reflexive_address: None,
            last_hole_punch: None,
            answered: None,
            supports_extensions: false,
            supports_lanes: false,
            ports: PortValidator::default(),
            untranslated_address: None,
            published_features: PathFeatures::default(),
            in_use: false,
            sized_at: 0,
            has_traffic: false,
            monitored_until: None,
            suspend_at: None,
            tried_at: None,
            published_mtu: 0,
            failures: 0,
            wanted_since: None,
            liveness: Liveness::default(),
            exchange: KeyExchange::default(),
            cookie: None,
            reason: "no traffic yet".to_owned(),
            inherited_until: None,
            inherited_prefixes: None,
            scheduled_deadline: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let ages =
            [&self.current, &self.previous].into_iter().flatten().map(|session| session.created + MAX_SESSION_AGE);
        let pending = self.pending.iter().map(|pending| pending.since + PENDING_AGE);
        let retired = self.retired.iter().map(|retired| retired.until);
        let attempt = self.attempt.iter().map(|attempt| attempt.retry_at);
        let candidates =
            [self.candidates.deadline(), self.mtu_deadline(), self.relaying.deadline(), self.ports.deadline()];
        let asked = [self.liveness.at(), self.exchange.deadline(), self.inherited_until, self.suspend_at]
            .into_iter()
            .chain(candidates)
            .flatten();
        let inherited = self.inherited_prefixes.iter().map(|(until, _)| *until);
        ages.chain(inherited).chain(pending).chain(retired).chain(attempt).chain(asked).min()
    }

    /// Recomputes the deadline and returns the old and new values.
    pub(super) fn reschedule(&mut self) -> (Option<Instant>, Option<Instant>) {
        let deadline = self.deadline();
        (std::mem::replace(&mut self.scheduled_deadline, deadline), deadline)
    }

    pub(super) const fn scheduled_deadline(&self) -> Option<Instant> {
        self.scheduled_deadline
    }

    /// Keeps the inherited prefixes until new ones are known, because a peer's identity arrives first. The first
    /// known ones may be only those that this node has stored, so the others stay a little longer.
    pub(super) fn apply_inherited_prefixes(&mut self, peer: &mut TunnelPeer, now: Instant) {
        let is_configured = peer.prefixes.iter().any(|prefix| matches!(prefix, IpNet::V4(_)));
        if let Some((until, inherited)) = self.inherited_prefixes.as_mut().filter(|_| is_configured) {
            *until = (*until).min(now + PARTIAL_PREFIXES_GRACE);
            inherited.retain(|prefix| !peer.prefixes.contains(prefix));
        }
        self.inherited_prefixes.take_if(|(until, inherited)| now >= *until || is_configured && inherited.is_empty());
        peer.prefixes.extend(self.inherited_prefixes.iter().flat_map(|(_, prefixes)| prefixes.iter().copied()));
    }

    /// Whether to keep an unconfigured peer. After a takeover, peers are learned gradually.
    pub(super) fn is_inherited(&self, now: Instant) -> bool {
        self.inherited_until.is_some_and(|until| now < until)
    }

    /// A new incarnation may run an older version.
    pub(super) fn reset_capabilities(&mut self) {
        (self.supports_extensions, self.supports_lanes) = (false, false);
        self.ports.reset();
        self.candidates.reset_mtus();
    }

    /// Starts liveness monitoring, unless it is running.
    pub(super) fn start_monitoring(&mut self, now: Instant) {
        self.shared.watched.store(true, Relaxed);
        self.liveness.begin(now);
    }

    /// Runs a liveness check. Idle peers are probed every `keepalive`. `milliseconds` is `now` as a shared timestamp.
    pub(super) fn step(&mut self, milliseconds: u64, keepalive: Duration, now: Instant) -> Step {
        let Some(session) = &self.current else {
            self.shared.watched.store(false, Relaxed);
            self.liveness.end();
            return Step { probe: false, attempt: false };
        };
        let ago = |then: u64| Duration::from_millis(milliseconds.saturating_sub(then));
        let sent = self.shared.sent.load(Relaxed);
        self.has_traffic = sent > 0 && ago(sent) < IDLE_TIMEOUT;
        self.in_use = self.has_traffic || self.monitored_until.is_some_and(|until| now < until);
        let rekey_age = if session.initiator { REKEY_AGE } else { RESPONDER_REKEY_AGE };
        let stale = now.saturating_duration_since(session.created) >= rekey_age || session.needs_rekey();
        let silent = self.answered.map_or(Duration::MAX, |answered| now.saturating_duration_since(answered));
        self.liveness.set_slack(self.slack());
        self.liveness.check_liveness(silent, now);
        let dead = self.liveness.is_dead();
        if dead {
            let heard = self.shared.heard.load(Relaxed);
            let unanswered = self.liveness.silence(now).map_or(Duration::ZERO, |(_, waited)| waited);
            self.reason = match ago(heard) {
                heard if heard < unanswered / 2 => "the peer sends packets but does not answer probes".to_owned(),
                heard => format!("no packets received for {} s", heard.as_secs()),
            };
        }
        let probe = self.poll_probe(keepalive, now);
        Step { probe, attempt: dead || (stale && (self.in_use || self.peer.eager)) }
    }

    /// Whether a probe is due.
    fn poll_probe(&mut self, keepalive: Duration, now: Instant) -> bool {
        let pace = if self.in_use { PROBE_INTERVAL } else { keepalive };
        self.shared.watched.store(self.in_use, Relaxed);
        if self.in_use || self.peer.eager {
            // Under traffic, probes overlap, so that a failure shows sooner than a round trip after the last reply.
            let repeat = if self.in_use { self.repeat() } else { self.repeat() + self.slack() / 2 };
            return self.liveness.poll_probe(pace, repeat, now);
        }
        self.liveness.end();
        false
    }

    /// The condition of the active path.
    pub(super) fn in_use(&self, now: Instant) -> ActivePath {
        let repeat = self.repeat();
        let just_moved = |(_, at): &(Endpoint, Instant)| now.saturating_duration_since(*at) < ROAMING_WINDOW;
        let moved = self.heard.filter(just_moved).map(|(heard, _)| heard);
        let moved = moved.filter(|heard| self.endpoint.is_some_and(|endpoint| !endpoint.is_same_path(heard)));
        let doubt = if moved.is_some() { Duration::ZERO } else { repeat };
        let silence = self.liveness.silence(now).filter(|(_, waited)| *waited >= doubt);
        ActivePath { endpoint: self.endpoint, silence, loss: self.loss(now), moved, repeat, is_idle: !self.has_traffic }
    }

    /// The outbound loss ratio.
    fn loss(&self, now: Instant) -> f64 {
        let probed = || self.endpoint.and_then(|endpoint| self.candidates.get(endpoint)?.probes.confirmed_loss());
        // The loss may be an MTU problem, which discovery will soon show.
        if self.active_candidate().is_some_and(|candidate| candidate.mtu.is_in_doubt()) {
            return 0.0;
        }
        // Convert round-trip loss to one-way loss.
        self.loss_estimator
            .confirmed_loss(now)
            .or_else(|| probed().map(|loss| 1.0 - (1.0 - loss).sqrt()))
            .unwrap_or_default()
    }

    /// The reason to probe other paths.
    pub(super) fn need(&self, in_use: ActivePath) -> ProbeReason {
        if self.current.is_none() || !(self.in_use || self.peer.eager) {
            return ProbeReason::Nothing;
        }
        let is_silent = in_use.silence.is_some_and(|(_, waited)| waited >= in_use.repeat);
        let has_low_mtu = || self.active_candidate().is_some_and(|candidate| candidate.mtu.is_below_minimum());
        match in_use.endpoint {
            _ if self.liveness.is_dead() => ProbeReason::Nothing,
            None => ProbeReason::Failover,
            Some(_) if is_silent && self.in_use => ProbeReason::Failover,
            // No traffic is waiting. If the peer is dead, a handshake will search for it.
            Some(_) if is_silent => ProbeReason::Nothing,
            Some(endpoint) if endpoint.label.is_some() => ProbeReason::Direct,
            Some(endpoint) if endpoint.is_stream() => ProbeReason::Udp,
            Some(_) if in_use.loss >= LOSS_THRESHOLD || has_low_mtu() => ProbeReason::Better,
            Some(_) if self.in_use => ProbeReason::Compare,
            Some(_) => ProbeReason::Nothing,
        }
    }

    /// The largest packet to send unfragmented on the active path.
    pub(super) fn mtu(&self) -> usize {
        let Some(candidate) = self.active_candidate() else { return usize::MAX };
        match candidate.is_direct() && candidate.mtu.is_whole() {
            // Multicast is not limited by a route's MTU, so it exceeds the probed size after the host's MTU has changed.
            true if self.supports_extensions => candidate.mtu.fits().next_multiple_of(PADDED_TO),
            true => usize::MAX,
            false => candidate.mtu.fits(),
        }
    }

    /// Starts MTU discovery and returns the MTU to publish.
    pub(super) fn publish_mtu(&mut self, now: Instant) -> usize {
        if let Some(candidate) = self.endpoint.and_then(|endpoint| self.candidates.get_mut(endpoint)) {
            candidate.mtu.begin(self.supports_extensions, now);
        }
        self.published_mtu = self.mtu();
        self.published_mtu
    }

    /// Whether the published MTU is outdated.
    pub(super) fn mtu_changed(&self) -> bool {
        self.endpoint.is_some() && self.published_mtu != self.mtu()
    }

    pub(super) fn active_candidate(&self) -> Option<&Candidate> {
        self.candidates.get(self.endpoint?)
    }

    /// The path and size of a due MTU probe.
    pub(super) fn due_size(&mut self, now: Instant) -> Option<(Endpoint, usize)> {
        self.mtu_deadline().filter(|at| *at <= now)?;
        let endpoint = self.endpoint?;
        Some((endpoint, self.candidates.get_mut(endpoint)?.mtu.due(now)?))
    }

    /// The size of the next liveness probe. It is short after an unanswered probe, or if no large packet can have been
    /// sent since the last full-sized one.
    pub(super) fn watched_size(&mut self, now: Instant) -> usize {
        let is_first = self.liveness.is_first_probe();
        let sent = self.shared.traffic.sent_bytes.load(Relaxed);
        let may_be_large = sent.saturating_sub(self.sized_at) > MIN_MTU as u64;
        let in_use = self.endpoint.filter(|_| self.in_use && is_first && may_be_large);
        let candidate = in_use.and_then(|endpoint| self.candidates.get_mut(endpoint));
        let size = candidate.and_then(|candidate| candidate.mtu.watched(now)).unwrap_or_default();
        if size > 0 {
            self.sized_at = sent;
        }
        size
    }

    /// The MTU of an idle path is discovered only once.
    fn mtu_deadline(&self) -> Option<Instant> {
        let candidate = self.active_candidate().filter(|_| self.current.is_some() && !self.liveness.is_dead())?;
        let is_needed = self.in_use || (self.peer.eager && candidate.mtu.found().is_none());
        candidate.mtu.deadline().filter(|_| is_needed)
    }

    /// Makes `session` current and returns the session that this evicts.
    pub(super) fn advance(&mut self, session: Arc<Session>, now: Instant) -> Option<Arc<Session>> {
        let displaced = self.current.replace(session).and_then(|former| self.previous.replace(former))?;
        let retired = RetiredSession { session: displaced, until: now + PENDING_AGE };
        self.retired.replace(retired).map(|retired| retired.session)
    }

    /// Removes and returns all sessions.
    pub(super) fn close(&mut self) -> Vec<Arc<Session>> {
        let pending = self.pending.take().map(|pending| pending.session);
        let retired = self.retired.take().map(|retired| retired.session);
        [pending, self.current.take(), self.previous.take(), retired].into_iter().flatten().collect()
    }

    /// Removes sessions whose secret is withdrawn. The current one still decrypts packets in flight.
    pub(super) fn withdraw(&mut self, withdrawn: impl Fn(KeyId) -> bool, now: Instant) -> Vec<Arc<Session>> {
        let pending = self.pending.take_if(|pending| withdrawn(pending.session.key_id)).map(|pending| pending.session);
        let previous = self.previous.take_if(|session| withdrawn(session.key_id));
        let retired = match self.current.take_if(|session| withdrawn(session.key_id)) {
            Some(session) => self.retired.replace(RetiredSession { session, until: now + WITHDRAWN_AGE }),
            None => self.retired.take_if(|retired| withdrawn(retired.session.key_id)),
        };
        [pending, previous, retired.map(|retired| retired.session)].into_iter().flatten().collect()
    }

    /// Removes and returns expired sessions.
    pub(super) fn expired(&mut self, now: Instant) -> Vec<Arc<Session>> {
        let old = |session: &mut Arc<Session>| now.saturating_duration_since(session.created) >= MAX_SESSION_AGE;
        let waited = |pending: &mut Pending| now.saturating_duration_since(pending.since) >= PENDING_AGE;
        let pending = self.pending.take_if(waited).map(|pending| pending.session);
        let retired = self.retired.take_if(|retired| retired.until <= now).map(|retired| retired.session);
        [pending, retired, self.current.take_if(old), self.previous.take_if(old)].into_iter().flatten().collect()
    }

    /// The endpoints and cookie for the next initiation: the source of a recent cookie, else the working active path,
    /// else all candidates in rotating groups.
    pub(super) fn handshake_targets(&self, now: Instant) -> (Vec<Endpoint>, Option<Cookie>) {
        let fresh = |held: &CachedCookie| now.saturating_duration_since(held.since) < Duration::from_millis(COOKIE_AGE);
        // After a failure, alternate between the cookie's endpoint and all others.
        match self.cookie.filter(|held| fresh(held) && self.failures.is_multiple_of(2)) {
            Some(held) => (vec![held.to], Some(held.cookie)),
            None => (self.handshake_endpoints(), None),
        }
    }

    fn handshake_endpoints(&self) -> Vec<Endpoint> {
        let works = self.failures == 0 && self.current.is_some() && !self.liveness.is_dead();
        if let Some(endpoint) = self.endpoint.filter(|_| works) {
            return vec![endpoint];
        }
        let others = self.candidates.iter().map(|candidate| candidate.endpoint);
        let others = others.filter(|candidate| self.endpoint.is_none_or(|endpoint| !endpoint.is_same_path(candidate)));
        let all: Vec<Endpoint> = self.endpoint.into_iter().chain(others).collect();
        let groups = all.chunks(MAX_HANDSHAKE_ENDPOINTS);
        let group = self.failures as usize % groups.len().max(1);
        all.chunks(MAX_HANDSHAKE_ENDPOINTS).nth(group).unwrap_or_default().to_vec()
    }

    /// The status text for a handshake timeout.
    pub(super) fn failure(&self) -> String {
        let failure = self.attempt.as_ref().map(Attempt::failure).unwrap_or_default();
        match self.relaying.refused {
            Some(why) => format!("{failure}, and a relay {why}"),
            None => failure,
        }
    }

    /// Whether to stop retrying: no session is required and the queued packets have timed out.
    pub(super) fn gives_up(&self, now: Instant) -> bool {
        let waited = self.wanted_since.map_or(QUEUE_TIMEOUT, |since| now.saturating_duration_since(since));
        !self.peer.eager && self.liveness.at().is_none() && waited >= QUEUE_TIMEOUT
    }

    pub(super) fn status(&self, epoch: Instant, now: Instant) -> PathStatus {
        let traffic = &self.shared.traffic;
        let heard = Some(self.shared.heard.load(Relaxed)).filter(|milliseconds| *milliseconds > 0);
        let heard = heard.map(|milliseconds| epoch + Duration::from_millis(milliseconds));
        let state = match (&self.current, &self.attempt) {
            (_, None) if self.is_suspended() => PathState::Idle,
            (Some(_), _) if !self.liveness.is_dead() || self.may_be_queued(heard, now) => PathState::Established,
            (None, None) => PathState::Idle,
            _ => PathState::Handshaking,
        };
        let candidate = self.active_candidate();
        PathStatus {
            peer: self.peer.id,
            state,
            endpoint: self.shown_endpoint(),
            cipher: self.current.as_ref().map(|session| session.cipher.name()),
            via: candidate.map(|candidate| candidate.via.clone()).unwrap_or_default(),
            room: candidate.filter(|_| self.supports_extensions).and_then(|candidate| candidate.mtu.found()),
            rtt: candidate.and_then(|candidate| candidate.probes.rtt()),
            jitter: candidate.and_then(|candidate| candidate.probes.jitter()),
            loss: candidate.and_then(|candidate| {
                let report = self.loss_estimator.loss(now).filter(|_| self.liveness.silence(now).is_none());
                report.or_else(|| candidate.probes.loss())
            }),
            ways: self.candidates.status(),
            heard,
            handshake_age: self.current.as_ref().map(|session| now.saturating_duration_since(session.created)),
            sent_bytes: traffic.sent_bytes.load(Relaxed),
            sent_packets: traffic.sent_packets.load(Relaxed),
            received_bytes: traffic.received_bytes.load(Relaxed),
            received_packets: traffic.received_packets.load(Relaxed),
            reason: self.reason.clone(),
        }
    }

    pub(super) fn probe_sample(&self) -> Option<ProbeSample> {
        let candidate = self.active_candidate()?;
        let (sent, rtt) = candidate.probes.newest()?;
        let reflexive_address = self
            .reflexive_address
            .filter(|_| candidate.is_direct() && !candidate.endpoint.is_stream())
            .map(|(address, _)| address);
        Some(ProbeSample { sent, rtt, reflexive_address })
    }

    fn shown_endpoint(&self) -> Option<SocketAddr> {
        self.endpoint.or_else(|| self.handshake_endpoints().first().copied()).map(|endpoint| endpoint.address)
    }
}
