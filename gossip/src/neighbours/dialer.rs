//! Sans-I/O scheduling of connection attempts.
//!
//! A target is either a configured address, in the driver's representation `T`, or a member's endpoint learned from
//! gossip. Each is dialled immediately and then with exponential backoff and jitter, so that nodes that restart
//! together do not dial in lockstep. A target is idle while a link to its peer is up.
//!
//! A redirect from a full node is not a failure. Configured targets are retried much later, and members are left to
//! neighbour selection. A node that is partitioned from the full node dials each member listed in the redirect once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

/// Initial backoff: long enough for a daemon to restart.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);

/// Maximum backoff. Bounds the time to find a recovered peer, which usually dials first anyway.
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// Maximum backoff for a node without links. Nodes rejected during a mass start delay convergence for all.
const MAX_BACKOFF_ISOLATED: Duration = Duration::from_secs(1);

/// Maximum backoff of a confined node that has a link. It applies after [`OUTAGE_FAILURES`], so that an absent hub does
/// not cost each of its sites more than their heartbeats.
const MAX_BACKOFF_CONFINED: Duration = Duration::from_secs(240);

/// Consecutive failures that take over two minutes, which is longer than a reboot.
const OUTAGE_FAILURES: u32 = 12;

/// Shorter-lived links count as failed attempts. This avoids a tight loop with a peer that accepts and then
/// disconnects, such as a duplicate identity.
const MIN_LINK_LIFETIME: Duration = Duration::from_secs(5);

/// Limit on concurrent dials, so that fabricated members cannot make this node flood third-party addresses.
const MAX_CONCURRENT_DIALS: usize = 32;

/// Initial and maximum backoff after a redirect.
const REDIRECT_BACKOFF: Duration = Duration::from_secs(30);
const MAX_REDIRECT_BACKOFF: Duration = Duration::from_secs(300);

/// Initial redirect backoff while partitioned from the target: enough to try the listed members.
const REDIRECT_BACKOFF_PARTITIONED: Duration = Duration::from_secs(2);

/// Burst size of the rate limit on following redirects, which malicious members could aim at any address.
const REDIRECT_BURST: u32 = 12;

/// Refill interval of that rate limit. It suffices in a mass join, where nodes are full only briefly.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(1);

/// How long repeated redirects to the same member are ignored.
const REDIRECT_DEDUP_WINDOW: Duration = Duration::from_secs(60);

/// Identifies a dial target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetKey<T> {
    /// A configured address, resolved on each attempt.
    Named(T),
    /// An advertised endpoint. The key includes the member, because a member can advertise another's address.
    Endpoint(PeerId, SocketAddr),
}

impl<T> TargetKey<T> {
    /// Returns the member that advertised this endpoint.
    #[must_use]
    pub const fn member(&self) -> Option<PeerId> {
        match self {
            Self::Named(_) => None,
            Self::Endpoint(member, _) => Some(*member),
        }
    }
}

impl<T: fmt::Display> fmt::Display for TargetKey<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(target) => target.fmt(f),
            Self::Endpoint(_, address) => address.fmt(f),
        }
    }
}

/// The state of a dial target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetState {
    /// An attempt is in progress.
    Dialling,
    /// Waiting until the next attempt.
    Waiting(Instant),
    /// The target redirected this node and is retried at this time.
    Elsewhere(Instant),
    /// The target is this peer, and a link to it is up.
    Linked(PeerId),
    /// The target is the local node and is never retried.
    Ourselves,
}

/// A dial target as reported in status output.
#[derive(Debug, Clone)]
pub struct TargetStatus<T> {
    /// The target.
    pub key: TargetKey<T>,
    /// Its state.
    pub state: TargetState,
    /// When it entered this state.
    pub since: Instant,
    /// The last error, or empty.
    pub reason: String,
}

#[derive(Debug)]
struct Schedule {
    state: TargetState,
    since: Instant,
    failures: u32,
    reason: String,
    /// Number of consecutive redirects.
    redirects: u32,
    leads_to: Option<PeerId>,
    origin: Origin,
}

/// Why a target exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// It is configured, or its member is selected.
    Wanted,
    /// A redirect listed it. It is dialled once.
    Redirect,
    /// Its member's selection ended while another endpoint was being dialled. It is dialled once, or the member's later
    /// endpoints would never be.
    Leftover,
}

/// A target to dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Due<T> {
    /// The target.
    pub key: TargetKey<T>,
    /// The target has redirected this node before.
    pub insists: bool,
}

/// Every target and its schedule.
#[derive(Debug)]
pub struct Dialer<T> {
    targets: BTreeMap<TargetKey<T>, Schedule>,
    /// When each member was dialled because of a redirect.
    from_redirect: BTreeMap<PeerId, Instant>,
    /// Redirect rate limiter: the time at which the whole burst is available again.
    redirect_refill_at: Option<Instant>,
    is_confined: bool,
}

impl<T> Default for Dialer<T> {
    fn default() -> Self {
        Self { targets: BTreeMap::new(), from_redirect: BTreeMap::new(), redirect_refill_at: None, is_confined: false }
    }
}

impl<T: Clone + Ord> Dialer<T> {
    /// Adds a configured target. An existing one is retried immediately.
    pub fn connect(&mut self, now: Instant, target: T) {
        let schedule = self.targets.entry(TargetKey::Named(target)).or_insert_with(|| Schedule::new(now));
        if let TargetState::Waiting(_) | TargetState::Elsewhere(_) = schedule.state {
            let redirects = schedule.redirects;
            *schedule = Schedule { redirects, ..Schedule::new(now) };
        }
    }

    /// Removes a configured target. Returns whether it existed.
    pub fn forget(&mut self, target: &T) -> bool {
        self.targets.remove(&TargetKey::Named(target.clone())).is_some()
    }

    /// Replaces the discovered targets. `wanted` gives each member's earliest dial time and endpoints.
    pub fn discover(&mut self, wanted: &BTreeMap<PeerId, (Instant, Vec<SocketAddr>)>) {
        let endpoints: BTreeMap<TargetKey<T>, Instant> = wanted
            .iter()
            .flat_map(|(peer, (at, advertised))| {
                advertised.iter().map(|address| (TargetKey::Endpoint(*peer, *address), *at))
            })
            .collect();
        let (busy, untried) = (self.members_being_dialled(), self.members_with(Schedule::is_untried));
        self.targets.retain(|key, schedule| {
            let Some(peer) = key.member().filter(|_| schedule.origin == Origin::Wanted) else { return true };
            if wanted.contains_key(&peer) {
                return endpoints.contains_key(key);
            }
            schedule.origin = Origin::Leftover;
            let is_open = schedule.is_untried() || schedule.state == TargetState::Dialling;
            is_open && busy.contains(&peer) && untried.contains(&peer)
        });
        for (key, at) in endpoints {
            self.targets.entry(key).or_insert_with(|| Schedule::new(at)).origin = Origin::Wanted;
        }
    }

    /// Sets [whether this node is confined](super::LinkManager::is_confined). Targets that have failed for minutes are
    /// then dialled less often while it has a link.
    pub const fn set_confined(&mut self, is_confined: bool) {
        self.is_confined = is_confined;
    }

    /// Resets the backoff of a member that is reachable again.
    pub fn revive(&mut self, at: Instant, peer: PeerId) {
        for (key, schedule) in &mut self.targets {
            if let (Some(member), TargetState::Waiting(_)) = (key.member(), &schedule.state)
                && member == peer
            {
                schedule.failures = 0;
                schedule.enter(at, TargetState::Waiting(at));
            }
        }
    }

    /// Follows a redirect by dialling each listed member once, subject to a rate limit.
    pub fn refer(&mut self, now: Instant, members: Vec<(PeerId, Vec<SocketAddr>)>) {
        self.from_redirect.retain(|_, at| now.saturating_duration_since(*at) < REDIRECT_DEDUP_WINDOW);
        for (peer, endpoints) in members {
            let until = self.redirect_refill_at.map_or(now, |until| until.max(now)) + REDIRECT_INTERVAL;
            if until > now + REDIRECT_INTERVAL * REDIRECT_BURST || self.from_redirect.contains_key(&peer) {
                continue;
            }
            self.redirect_refill_at = Some(until);
            self.from_redirect.insert(peer, now);
            for endpoint in endpoints {
                let key = TargetKey::Endpoint(peer, endpoint);
                self.targets.entry(key).or_insert_with(|| Schedule { origin: Origin::Redirect, ..Schedule::new(now) });
            }
        }
    }

    /// Records a redirect. `partitioned` means that this node is partitioned from the target. `jitter` is random in 0
    /// to 1.
    pub fn elsewhere(
        &mut self,
        now: Instant,
        key: &TargetKey<T>,
        by: PeerId,
        reason: &str,
        partitioned: bool,
        jitter: f64,
    ) {
        // The member has answered, so its other endpoints need no test.
        self.targets.retain(|other, schedule| schedule.origin != Origin::Leftover || other.member() != Some(by));
        if self.remove_one_shot_target(key) {
            return;
        }
        let Some(schedule) = self.targets.get_mut(key).filter(|schedule| schedule.state == TargetState::Dialling)
        else {
            return;
        };
        let (first, max) = if partitioned {
            (REDIRECT_BACKOFF_PARTITIONED, REDIRECT_BACKOFF)
        } else {
            (REDIRECT_BACKOFF, MAX_REDIRECT_BACKOFF)
        };
        let pause =
            first.saturating_mul(1 << schedule.redirects.min(16)).min(max).mul_f64(0.5 + jitter.clamp(0.0, 1.0));
        schedule.redirects = schedule.redirects.saturating_add(1);
        schedule.leads_to = Some(by);
        reason.clone_into(&mut schedule.reason);
        schedule.enter(now, TargetState::Elsewhere(now + pause));
    }

    /// Removes a target that is dialled only once. Returns whether it was one.
    fn remove_one_shot_target(&mut self, key: &TargetKey<T>) -> bool {
        let is_one_shot = self.targets.get(key).is_some_and(|schedule| schedule.origin != Origin::Wanted);
        if is_one_shot {
            self.targets.remove(key);
        }
        is_one_shot
    }

    /// Returns a target's state.
    #[must_use]
    pub fn state(&self, key: &TargetKey<T>) -> Option<&TargetState> {
        Some(&self.targets.get(key)?.state)
    }

    /// Returns the peer that last responded at a target.
    #[must_use]
    pub fn leads_to(&self, key: &TargetKey<T>) -> Option<PeerId> {
        self.targets.get(key)?.leads_to
    }

    /// Records that the link to an overloaded peer was pruned. Configured targets back off as after a redirect.
    /// `jitter` is random in 0 to 1.
    pub fn given_up(&mut self, now: Instant, peer: PeerId, jitter: f64) {
        let named = self.targets.iter_mut().filter(|(key, _)| key.member().is_none()).map(|(_, schedule)| schedule);
        for schedule in named.filter(|schedule| schedule.state == TargetState::Linked(peer)) {
            schedule.leads_to = Some(peer);
            schedule.redirects = schedule.redirects.saturating_add(1);
            schedule
                .enter(now, TargetState::Elsewhere(now + MAX_REDIRECT_BACKOFF.mul_f64(0.5 + jitter.clamp(0.0, 1.0))));
        }
    }

    /// Returns whether a configured target leads to `peer`.
    #[must_use]
    pub fn names(&self, peer: PeerId) -> bool {
        let names =
            |(key, schedule): (&TargetKey<T>, &Schedule)| key.member().is_none() && schedule.leads_to == Some(peer);
        self.targets.iter().any(names)
    }

    /// Records a new link, and stops dialling its target and the peer's other endpoints.
    pub fn linked(&mut self, now: Instant, key: Option<&TargetKey<T>>, peer: PeerId) {
        self.targets.retain(|candidate, schedule| match schedule.origin {
            Origin::Wanted => true,
            // Gossip now provides the members, so redirect targets are obsolete.
            Origin::Redirect => Some(candidate) == key,
            Origin::Leftover => candidate.member() != Some(peer) && Some(candidate) != key,
        });
        for (candidate, schedule) in &mut self.targets {
            let redirected = matches!(schedule.state, TargetState::Elsewhere(_)) && schedule.leads_to == Some(peer);
            if Some(candidate) == key || candidate.member() == Some(peer) || redirected {
                schedule.enter(now, TargetState::Linked(peer));
                schedule.leads_to = Some(peer);
                schedule.redirects = 0;
                schedule.reason.clear();
            }
        }
    }

    /// Records the loss of the last link to a peer. Its targets are retried immediately, or with backoff if the link
    /// was short-lived. `jitter` is random in 0 to 1.
    pub fn unlinked(&mut self, now: Instant, peer: PeerId, reason: &str, jitter: f64) {
        for schedule in self.targets.values_mut().filter(|schedule| schedule.state == TargetState::Linked(peer)) {
            if now.saturating_duration_since(schedule.since) >= MIN_LINK_LIFETIME {
                schedule.failures = 0;
                schedule.reason = reason.to_owned();
                schedule.enter(now, TargetState::Waiting(now));
            } else {
                schedule.back_off(now, reason, MAX_BACKOFF, jitter);
            }
        }
    }

    /// Records the loss of all links. Targets that redirected this node or have long failed are retried immediately.
    pub fn forsaken(&mut self, now: Instant) {
        let is_postponed = |schedule: &&mut Schedule| match schedule.state {
            TargetState::Elsewhere(_) => true,
            TargetState::Waiting(_) => schedule.failures > OUTAGE_FAILURES,
            _ => false,
        };
        for schedule in self.targets.values_mut().filter(is_postponed) {
            schedule.enter(now, TargetState::Waiting(now));
        }
    }

    /// Records a failed attempt and returns whether the reason changed. `alone` means that this node has no links.
    /// `jitter` is random in 0 to 1.
    pub fn failed(&mut self, now: Instant, key: &TargetKey<T>, reason: &str, alone: bool, jitter: f64) -> bool {
        if self.remove_one_shot_target(key) {
            return false;
        }
        let Some(schedule) = self.targets.get_mut(key) else { return false };
        if schedule.state != TargetState::Dialling {
            return false;
        }
        let new = schedule.reason != reason;
        let max = match self.is_confined && schedule.failures >= OUTAGE_FAILURES {
            _ if alone => MAX_BACKOFF_ISOLATED,
            true => MAX_BACKOFF_CONFINED,
            false => MAX_BACKOFF,
        };
        schedule.back_off(now, reason, max, jitter);
        new
    }

    /// Records that a target is the local node.
    pub fn ourselves(&mut self, now: Instant, key: &TargetKey<T>) {
        if let Some(schedule) = self.targets.get_mut(key) {
            schedule.enter(now, TargetState::Ourselves);
        }
    }

    /// Returns the due targets, at most one per member, and marks them as dialling. `linked` reports existing links.
    pub fn due(&mut self, now: Instant, linked: impl Fn(PeerId) -> bool) -> Vec<Due<T>> {
        let mut due = Vec::new();
        if !self.targets.values().any(|schedule| schedule.waits_until().is_some_and(|at| at <= now)) {
            return due;
        }
        let mut busy = self.members_being_dialled();
        for key in self.waiting_until(now) {
            let Some(schedule) = self.targets.get_mut(&key) else { continue };
            match key.member() {
                Some(peer) if linked(peer) => schedule.enter(now, TargetState::Linked(peer)),
                Some(peer) if busy.len() >= MAX_CONCURRENT_DIALS || !busy.insert(peer) => {}
                _ => {
                    schedule.enter(now, TargetState::Dialling);
                    due.push(Due { key, insists: schedule.redirects > 0 });
                }
            }
        }
        due
    }

    /// Returns the due targets, oldest first, so that none starves.
    fn waiting_until(&self, now: Instant) -> Vec<TargetKey<T>> {
        let waiting = self.targets.iter().filter_map(|(key, schedule)| {
            let at = schedule.waits_until().filter(|at| *at <= now)?;
            Some((at, key))
        });
        let sorted: BTreeSet<_> = waiting.collect();
        sorted.into_iter().map(|(_, key)| key.clone()).collect()
    }

    /// When the next attempt is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let busy = self.members_being_dialled();
        let waits = self.targets.iter().filter_map(|(key, schedule)| match (&schedule.state, key.member()) {
            (TargetState::Waiting(_) | TargetState::Elsewhere(_), Some(peer))
                if busy.len() >= MAX_CONCURRENT_DIALS || busy.contains(&peer) =>
            {
                None
            }
            (TargetState::Waiting(at) | TargetState::Elsewhere(at), _) => Some(*at),
            _ => None,
        });
        waits.min()
    }

    fn members_being_dialled(&self) -> BTreeSet<PeerId> {
        self.members_with(|schedule| schedule.state == TargetState::Dialling)
    }

    fn members_with(&self, condition: impl Fn(&Schedule) -> bool) -> BTreeSet<PeerId> {
        self.targets.iter().filter(|(_, schedule)| condition(schedule)).filter_map(|(key, _)| key.member()).collect()
    }

    /// Returns the status of every target.
    pub fn status(&self) -> impl Iterator<Item = TargetStatus<T>> {
        self.targets.iter().map(|(key, schedule)| TargetStatus {
            key: key.clone(),
            state: schedule.state.clone(),
            since: schedule.since,
            reason: schedule.reason.clone(),
        })
    }
}

impl Schedule {
    fn new(now: Instant) -> Self {
        Self {
            state: TargetState::Waiting(now),
            since: now,
            failures: 0,
            reason: String::new(),
            redirects: 0,
            leads_to: None,
            origin: Origin::Wanted,
        }
    }

    const fn is_untried(&self) -> bool {
        matches!(self.state, TargetState::Waiting(_)) && self.failures == 0 && self.leads_to.is_none()
    }

    const fn waits_until(&self) -> Option<Instant> {
        match self.state {
            TargetState::Waiting(at) | TargetState::Elsewhere(at) => Some(at),
            _ => None,
        }
    }

    fn back_off(&mut self, now: Instant, reason: &str, max: Duration, jitter: f64) {
        let backoff = INITIAL_BACKOFF.saturating_mul(1 << self.failures.min(16)).min(max);
        let wait = backoff.mul_f64(0.5 + jitter.clamp(0.0, 1.0));
        self.failures = self.failures.saturating_add(1);
        reason.clone_into(&mut self.reason);
        self.enter(now, TargetState::Waiting(now + wait));
    }

    fn enter(&mut self, now: Instant, state: TargetState) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }
}

#[cfg(test)]
mod tests;
