//! Which members this node could link to, and which never answered.
//!
//! An unanswered dial costs about 15 KB, as much as 90 s of heartbeats. A site that can only dial out, among others like
//! it, must therefore stop dialling them. Such a node is **confined**. It makes only **trials**: single attempts from a
//! budget, at the members that have the most links, since those evidently accept some.
//!
//! Invariants:
//! - A member that was linked once never counts as silent, and is dialled whenever it becomes unreachable.
//! - A node without links has no budget to keep.
//! - Both tables hold only members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_wire::PeerId;

use super::proximity::any;
use super::{LocalLinks, MemberInfo, Random, View, jitter};
use crate::limits::{
    HUB_DEGREE, MAX_LINKS, MAX_UNREACHABLE_DIALS, MIN_HUB_LINKS, MIN_LINKS, SEARCH_FAILURES, TRIAL_BURST,
    TRIAL_INTERVAL,
};

/// One silent member is no evidence about the others.
const MIN_SILENT: usize = 2;

#[derive(Debug)]
pub(super) struct DialHistory {
    /// Members that had a link to this node.
    linked: BTreeSet<PeerId>,
    /// Members that never had one, with their unanswered attempts.
    silent: BTreeMap<PeerId, u32>,
    trial: Option<PeerId>,
    /// When the whole budget of trials is available again.
    refill_at: Instant,
    /// While this node looks for links by trials, the number of useful ones that it has.
    uplinks: Option<usize>,
}

impl DialHistory {
    pub(super) const fn new(now: Instant) -> Self {
        Self { linked: BTreeSet::new(), silent: BTreeMap::new(), trial: None, refill_at: now, uplinks: None }
    }

    /// Records the current links. A silent member that answers shows that the network has changed, so the others are
    /// forgotten too.
    pub(super) fn update(&mut self, now: Instant, view: &View, own: &LocalLinks) {
        if own.links.keys().any(|peer| self.silent.contains_key(peer)) {
            self.silent.clear();
        }
        if self.trial.take_if(|peer| own.links.contains_key(peer)).is_some() {
            self.refill_at = self.refill_at.checked_sub(TRIAL_INTERVAL).unwrap_or(now);
        }
        self.linked.extend(own.links.keys());
        self.linked.retain(|peer| view.member(*peer).is_some());
        self.silent.retain(|peer, _| view.member(*peer).is_some());
    }

    /// Records an unanswered attempt. Returns how many there were before, if the member never had a link.
    pub(super) fn unanswered(&mut self, now: Instant, random: Random<'_>, peer: PeerId) -> u32 {
        self.refill_at = self.refill_at.max(now + TRIAL_INTERVAL / 2 + jitter(TRIAL_INTERVAL, random()));
        if self.linked.contains(&peer) {
            return 0;
        }
        let failures = self.silent.entry(peer).or_default();
        std::mem::replace(failures, failures.saturating_add(1))
    }

    /// Returns whether the member was silent.
    pub(super) fn forget(&mut self, peer: PeerId) -> bool {
        self.silent.remove(&peer).is_some()
    }

    pub(super) fn is_silent(&self, peer: PeerId) -> bool {
        self.silent.contains_key(&peer)
    }

    pub(super) fn has_linked(&self, peer: PeerId) -> bool {
        self.linked.contains(&peer)
    }

    /// Returns whether at least half of the members tried never answered.
    pub(super) fn is_confined(&self) -> bool {
        self.silent.len() >= self.linked.len().max(MIN_SILENT)
    }

    /// Returns whether so few members answered that searching the rings for more is futile.
    pub(super) fn is_exhausted(&self) -> bool {
        self.silent.len() > 2 * self.linked.len() + SEARCH_FAILURES
    }

    /// Returns whether only a trial may dial this member.
    pub(super) fn is_shelved(&self, peer: PeerId) -> bool {
        self.is_confined() && self.is_silent(peer)
    }

    /// Counts the links that this node dialled, or a hub's links to other hubs, which spare its sites from connecting
    /// them. Returns whether it has just come to need a hub.
    pub(super) fn count_uplinks(&mut self, view: &View, own: &LocalLinks) -> bool {
        let leads_to_hub = |peer: PeerId| view.member(peer).is_some_and(|known| known.degree > HUB_DEGREE);
        let uplinks =
            own.links.iter().filter(|(peer, link)| if is_hub(own) { leads_to_hub(**peer) } else { link.dialled });
        let needed_hub = self.needs_hub();
        self.uplinks = (is_hub(own) || self.is_exhausted()).then(|| uplinks.count());
        self.needs_hub() && !needed_hub
    }

    /// Returns whether this node may ask a full member for a link.
    pub(super) fn needs_hub(&self) -> bool {
        self.uplinks.is_some_and(|links| links < MIN_HUB_LINKS)
    }

    pub(super) const fn trial(&self) -> Option<PeerId> {
        self.trial
    }

    pub(super) fn end_trial(&mut self, peer: PeerId) {
        self.trial.take_if(|trial| *trial == peer);
    }

    /// Returns the unreachable members that a confined node dials: its former neighbours, or any if it has no link.
    pub(super) fn lost(&self, me: PeerId, view: &View, own: &LocalLinks) -> BTreeSet<PeerId> {
        let is_lost =
            |(peer, known): &(PeerId, MemberInfo)| !known.reachable && (own.links.is_empty() || self.has_linked(*peer));
        let mut lost: Vec<_> = view.walk(me, 0, true).filter(is_lost).collect();
        lost.sort_by_key(|(peer, known)| Reverse((self.has_linked(*peer), self.promise(*peer, *known))));
        lost.into_iter().take(MAX_UNREACHABLE_DIALS).map(|(peer, _)| peer).collect()
    }

    /// Starts a trial if one is due. `is_excluded` covers this node and the members that are selected or skipped.
    pub(super) fn plan_trial(
        &mut self,
        (now, random): (Instant, Random<'_>),
        view: &View,
        own: &LocalLinks,
        is_excluded: impl Fn(PeerId) -> bool,
    ) {
        self.trial = self.trial.filter(|peer| view.member(*peer).is_some());
        let is_urgent =
            self.uplinks.is_some_and(|links| links < MIN_LINKS) && self.refill_at <= now + TRIAL_INTERVAL * TRIAL_BURST;
        let is_routine = self.is_confined() && self.refill_at <= now;
        if self.trial.is_some() || own.links.is_empty() || !(is_urgent || is_routine) {
            return;
        }
        let candidates = view.members().filter(|(peer, known)| {
            let has_room = known.degree < MAX_LINKS || self.needs_hub();
            let is_promising = self.promise(*peer, *known) > MIN_LINKS && (!is_hub(own) || known.degree > HUB_DEGREE);
            has_room && (is_routine || is_promising) && !own.links.contains_key(peer) && !is_excluded(*peer)
        });
        let ranked: Vec<_> = candidates.map(|(peer, known)| (peer, self.promise(peer, known))).collect();
        let best = ranked.iter().map(|(_, promise)| *promise).max();
        let best: Vec<_> = ranked.iter().filter(|(_, promise)| Some(*promise) == best).map(|(peer, _)| *peer).collect();
        self.trial = any(&best, random);
        if self.trial.is_some() {
            self.refill_at = self.refill_at.max(now) + TRIAL_INTERVAL;
        }
    }

    /// Rates a member by its links, halved for each unanswered attempt. Hubs tie, so that they share the sites.
    fn promise(&self, peer: PeerId, known: MemberInfo) -> usize {
        let failures = self.silent.get(&peer).copied().unwrap_or(0);
        known.degree.min(MAX_LINKS + 1).checked_shr(failures).unwrap_or(0)
    }
}

pub(super) fn is_hub(own: &LocalLinks) -> bool {
    own.links.len() > HUB_DEGREE
}
