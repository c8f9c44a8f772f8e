//! Schedules TCP connection attempts, with backoff. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

use crate::config::Target;

/// How long UDP has to answer before TCP is tried.
pub(crate) const UDP_HEAD_START: Duration = Duration::from_millis(1500);

/// One active relay and one standby.
const TARGET_RELAYS: usize = 2;
/// Outbound connections and attempts together.
const MAX_OUTBOUND: usize = 32;

/// Short, because a listener is back at once after a takeover.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const MAX_BACKOFF_ISOLATED: Duration = Duration::from_secs(3);
/// After UDP has worked, unless it is known to have failed again or this node loses all links.
const RELEASED_PAUSE: Duration = Duration::from_secs(600);
/// A connection that ends sooner counts as a failed attempt.
const MIN_LIFETIME: Duration = Duration::from_secs(5);

/// What to connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// A configured peer address.
    Target(Target),
    /// A member that advertises a listener.
    Member(PeerId),
}

impl Key {
    pub(super) const fn member(&self) -> Option<PeerId> {
        match self {
            Self::Target(_) => None,
            Self::Member(peer) => Some(*peer),
        }
    }
}

/// Why a connection is wanted, least urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// It could serve as a relay.
    Standby,
    /// UDP is being tried and has not answered.
    Unanswered,
    /// UDP is known to have failed.
    Failed,
}

#[derive(Debug)]
pub(super) struct Attempt {
    need: Need,
    pub(super) since: Instant,
    /// `None` while it is being dialled.
    pub(super) next: Option<Instant>,
    failures: u32,
    connected_at: Option<Instant>,
    pub(super) leads_to: Option<PeerId>,
    /// The last error, if it is worth showing.
    pub(super) error: Option<String>,
}

impl Attempt {
    fn back_off(&mut self, now: Instant, is_isolated: bool, jitter: f64) {
        let max = if is_isolated { MAX_BACKOFF_ISOLATED } else { MAX_BACKOFF };
        let pause = INITIAL_BACKOFF.saturating_mul(1 << self.failures.min(16)).min(max);
        (self.next, self.failures) = (Some(now + pause.mul_f64(0.5 + jitter / 2.0)), self.failures.saturating_add(1));
    }
}

#[derive(Default)]
pub(super) struct Planner {
    attempts: BTreeMap<Key, Attempt>,
    is_isolated: bool,
}

impl Planner {
    /// Returns the keys to dial now. `connected` has the peers of outbound connections. An attempt that is not `wanted` is
    /// forgotten, unless it leads to a connected peer or one that `is_used`.
    pub(super) fn plan(
        &mut self,
        now: Instant,
        wanted: BTreeMap<Key, Need>,
        (connected, is_isolated): (&BTreeSet<PeerId>, bool),
        is_used: impl Fn(PeerId) -> bool,
        mut jitter: impl FnMut() -> f64,
    ) -> Vec<Key> {
        let became_isolated = !std::mem::replace(&mut self.is_isolated, is_isolated) && is_isolated;
        self.attempts.retain(|key, attempt| {
            let is_kept = attempt.leads_to.is_some_and(|peer| connected.contains(&peer) || is_used(peer));
            is_kept || attempt.next.is_none() || wanted.contains_key(key)
        });
        for (key, need) in wanted {
            let attempt = self.attempts.entry(key).or_insert_with(|| {
                // The jitter also spreads the nodes of a site over the listeners.
                let next = Some(now + UDP_HEAD_START + INITIAL_BACKOFF.mul_f64(jitter()));
                Attempt {
                    need: Need::Standby,
                    since: now,
                    next,
                    failures: 0,
                    connected_at: None,
                    leads_to: None,
                    error: None,
                }
            });
            let is_urgent = need == Need::Failed && attempt.need != Need::Failed;
            if is_urgent || became_isolated && (attempt.failures > 0 || attempt.leads_to.is_some()) {
                (attempt.next, attempt.failures) = (attempt.next.map(|_| now), 0);
            }
            attempt.need = need;
        }
        let mut due = Vec::new();
        for (key, attempt) in self.attempts.iter_mut().filter(|(_, attempt)| attempt.next.is_some()) {
            if key.member().or(attempt.leads_to).is_some_and(|peer| connected.contains(&peer)) {
                attempt.connected_at.get_or_insert(now);
                attempt.error = None;
                continue;
            }
            match attempt.connected_at.take() {
                Some(since) if now < since + MIN_LIFETIME => attempt.back_off(now, is_isolated, jitter()),
                Some(_) => attempt.failures = 0,
                None => {}
            }
            due.extend(attempt.next.filter(|next| *next <= now).map(|next| (attempt.need, next, key.clone())));
        }
        due.sort_by_key(|(need, next, _)| (std::cmp::Reverse(*need), *next));
        let dialling = || self.attempts.values().filter(|attempt| attempt.next.is_none());
        let mut total = connected.len() + dialling().count();
        let mut relays = connected.len() + dialling().filter(|attempt| attempt.need == Need::Standby).count();
        due.retain(|(need, _, key)| {
            let has_room = total < MAX_OUTBOUND && (*need != Need::Standby || relays < TARGET_RELAYS);
            if let Some(attempt) = self.attempts.get_mut(key).filter(|_| has_room) {
                (attempt.next, total, relays) = (None, total + 1, relays + usize::from(*need == Need::Standby));
            }
            has_room
        });
        due.into_iter().map(|(_, _, key)| key).collect()
    }

    pub(super) fn succeeded(&mut self, now: Instant, key: &Key, peer: PeerId) {
        if let Some(attempt) = self.attempts.get_mut(key) {
            (attempt.next, attempt.connected_at) = (Some(now), Some(now));
            (attempt.leads_to, attempt.error) = (Some(peer), None);
        }
    }

    /// Returns whether the error is new.
    pub(super) fn failed(&mut self, now: Instant, key: &Key, error: Option<String>, jitter: f64) -> bool {
        let Some(attempt) = self.attempts.get_mut(key) else { return false };
        attempt.back_off(now, self.is_isolated, jitter);
        std::mem::replace(&mut attempt.error, error) != attempt.error
    }

    /// The connection to `peer` is being closed as unneeded, so its attempts must not restore it soon.
    pub(super) fn released(&mut self, now: Instant, peer: PeerId) {
        for attempt in self.attempts.values_mut().filter(|attempt| attempt.leads_to == Some(peer)) {
            (attempt.next, attempt.need) = (attempt.next.map(|_| now + RELEASED_PAUSE), Need::Standby);
        }
    }

    /// The next attempt after `now`. Those that wait for room are reconsidered with every other change.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.attempts.values().filter_map(|attempt| attempt.next).filter(|next| *next > now).min()
    }

    pub(super) fn attempts(&self) -> impl Iterator<Item = (&Key, &Attempt)> {
        self.attempts.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8) -> PeerId {
        PeerId([number; 16])
    }

    fn plan(planner: &mut Planner, now: Instant, wanted: &[(u8, Need)], connected: &[u8]) -> Vec<Key> {
        let wanted = wanted.iter().map(|(number, need)| (Key::Member(peer(*number)), *need)).collect();
        planner.plan(now, wanted, (&connected.iter().copied().map(peer).collect(), false), |_| true, || 0.0)
    }

    #[test]
    fn udp_has_a_head_start_unless_it_is_known_to_have_failed() {
        let (now, mut planner) = (Instant::now(), Planner::default());
        let wanted = [(1, Need::Unanswered), (2, Need::Failed)];
        assert_eq!(plan(&mut planner, now, &wanted, &[]), [Key::Member(peer(2))]);
        assert_eq!(planner.poll_timeout(now), Some(now + UDP_HEAD_START));
        assert_eq!(plan(&mut planner, now + UDP_HEAD_START, &wanted, &[]), [Key::Member(peer(1))]);
    }

    #[test]
    fn standby_relays_take_turns_and_all_attempts_are_bounded() {
        let (start, mut planner) = (Instant::now(), Planner::default());
        let (wanted, now) = ([1, 2, 3].map(|number| (number, Need::Standby)), start + UDP_HEAD_START);
        plan(&mut planner, start, &wanted, &[]);
        let first = plan(&mut planner, now, &wanted, &[]);
        assert_eq!(first.len(), TARGET_RELAYS);
        planner.failed(now, &first[0], None, 0.0);
        assert_eq!(plan(&mut planner, now + MAX_BACKOFF, &wanted, &[]), [Key::Member(peer(3))]);
        let many: Vec<_> = (10..200).map(|number| (number, Need::Failed)).collect();
        assert_eq!(plan(&mut planner, now, &many, &[]).len(), MAX_OUTBOUND - TARGET_RELAYS);
    }

    #[test]
    fn a_lost_connection_is_replaced_at_once_unless_it_was_short_lived() {
        for (lifetime, dials) in [(MIN_LIFETIME, 1), (Duration::ZERO, 0)] {
            let (now, mut planner) = (Instant::now(), Planner::default());
            let key = plan(&mut planner, now, &[(1, Need::Failed)], &[]).remove(0);
            planner.succeeded(now, &key, peer(1));
            assert!(plan(&mut planner, now, &[], &[1]).is_empty());
            assert_eq!(plan(&mut planner, now + lifetime, &[], &[]).len(), dials);
        }
    }
}
