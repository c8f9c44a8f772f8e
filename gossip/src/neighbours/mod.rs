//! Sans-I/O neighbour selection: decides which members this node links to.
//!
//! Up to [`FULL_MESH`] peers form a full mesh. In a larger mesh, a node links to its neighbours on a few [hash
//! rings](view) and to up to [`NEAR_LINKS`] low-RTT members. The result is a random graph with about eight links per
//! node (ten at 5,000 nodes) that has a small diameter and stays connected after losing a third of its nodes. Rings
//! depend only on membership, so join order and past partitions do not affect the graph. When a member fails, its ring
//! neighbours link to each other.
//!
//! With several clusters, this applies within each, and [gateways](clusters) connect them. A node that cannot link to most
//! members stops dialling them and looks for [hubs](history).
//!
//! [`LinkManager`] reports changes with [`Neighbours::changed`] and calls [`Neighbours::review`] at
//! [`Neighbours::poll_timeout`]. [`Neighbours::chosen`] lists the members to dial and [`Neighbours::give_up`] the links
//! to close. [`Dialer`] schedules the attempts, and the driver performs the I/O.
//!
//! Invariants:
//! - A member is skipped only while it is full, or after linking to it failed.
//! - Only the initiator prunes a link, one at a time, and only if both ends keep enough links. A configured link is
//!   pruned only if the other end is over its limit and stays reachable. In a stable mesh, pruning terminates and the
//!   links stop changing.
//! - Unreachable members are dialled by their ring neighbours, or by their former neighbours if those are confined, so partitions heal.

mod admission;
mod clusters;
mod dialer;
mod growth;
mod history;
mod manager;
mod proximity;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_wire::PeerId;

pub use crate::compat::neighbours::*;
pub use admission::{Admission, ConnectionRequest, Occupancy};
pub use dialer::{Dialer, Due, TargetKey, TargetState, TargetStatus};
pub use manager::{LinkInfo, LinkManager};
pub use view::{MemberInfo, View};

use growth::Growth;
use history::{DialHistory, is_hub};
use proximity::{RttSpread, any, farthest, is_outlier, near_one, nearer, promising, tolerance};

use crate::limits::{
    BUSY_DEGREE, FAST_PRUNE_DELAY, FULL_MESH, FULL_MESH_AGAIN, FULL_MESH_SETUP_TIMEOUT, GATEWAY_RINGS, HUB_DEGREE,
    LAZY_RESELECT_DELAY, LINK_SETUP_TIMEOUT, MAX_EXPLORED, MAX_LINKS, MAX_RINGS, MAX_SKIP_DOUBLINGS,
    MAX_UNREACHABLE_DIALS, MIN_LINKS, MIN_RINGS, NEAR_LINKS, NEARER_INTERVAL, PRUNE_DELAY, RESELECT_DELAY,
    RING_GROWTH_LOG2, SECOND_DIAL_DELAY, SKIP_DURATION, STABLE_SIZE_PERIOD,
};

/// An established link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalLink {
    /// This node dialled it.
    pub dialled: bool,
    /// The link is configured at either end.
    pub kept: bool,
}

/// This node's links and RTT estimates.
#[derive(Debug, Default)]
pub struct LocalLinks {
    /// Established links.
    pub links: BTreeMap<PeerId, LocalLink>,
    /// Known RTTs, including estimates for members without a link.
    pub trips: BTreeMap<PeerId, Duration>,
}

/// A source of random numbers.
pub type Random<'a> = &'a mut dyn FnMut() -> u64;

/// The neighbour selection state machine.
#[derive(Debug)]
pub struct Neighbours {
    me: PeerId,
    /// The mesh is too large for a full mesh.
    sparse: bool,
    rings: usize,
    chosen: BTreeMap<PeerId, Chosen>,
    /// Selected non-ring members that are not linked yet.
    more: BTreeSet<PeerId>,
    skipped: BTreeMap<PeerId, Instant>,
    /// When each surplus link became surplus.
    surplus: BTreeMap<PeerId, Instant>,
    growth: Growth,
    history: DialHistory,
    /// The members tried in search of a low RTT, at most [`MAX_EXPLORED`].
    explored: BTreeSet<PeerId>,
    review_at: Option<Instant>,
    nearer_at: Instant,
    prune_at: Instant,
    prune_delay: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Chosen {
    dial_at: Instant,
    /// Since when the link has been missing, if the attempt can time out.
    missing_since: Option<Instant>,
}

impl Neighbours {
    /// Creates the state for a node that knows no peers.
    #[must_use]
    pub fn new(me: PeerId, now: Instant) -> Self {
        Self {
            me,
            sparse: false,
            rings: MIN_RINGS,
            chosen: BTreeMap::new(),
            more: BTreeSet::new(),
            skipped: BTreeMap::new(),
            surplus: BTreeMap::new(),
            growth: Growth::default(),
            history: DialHistory::new(now),
            explored: BTreeSet::new(),
            review_at: None,
            nearer_at: now + NEARER_INTERVAL,
            prune_at: now,
            prune_delay: PRUNE_DELAY,
        }
    }

    /// Schedules a review after members or links changed. `links` is the current link count. `synced` means that an
    /// initial sync completed, so a mesh that looks small really is.
    pub fn changed(&mut self, now: Instant, random: Random<'_>, links: usize, synced: bool) {
        let pause = if links == 0 || (synced && !self.sparse) {
            Duration::ZERO
        } else if !self.sparse {
            // During its first sync, a large mesh looks like a small one whose members should all be dialled.
            STABLE_SIZE_PERIOD + jitter(RESELECT_DELAY, random())
        } else if links < self.enough() && !self.growth.holds_back(now, links) {
            jitter(RESELECT_DELAY, random())
        } else {
            LAZY_RESELECT_DELAY / 2 + jitter(LAZY_RESELECT_DELAY / 2, random())
        };
        self.review_at = Some(self.review_at.map_or(now + pause, |known| known.min(now + pause)));
    }

    /// Records that `peer` redirected this node.
    pub fn refused(&mut self, now: Instant, random: Random<'_>, peer: PeerId, links: usize) {
        if self.sparse {
            self.skip(now, random, peer, 0);
            self.changed(now, random, links, false);
        }
    }

    /// Makes a member that never answered eligible again. Returns whether there was such a member.
    pub(super) fn retry(&mut self, peer: PeerId) -> bool {
        let was_silent = self.history.forget(peer);
        if was_silent {
            self.skipped.remove(&peer);
        }
        was_silent
    }

    /// When to call [`Self::review`].
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let missing = self.chosen.values().filter_map(|choice| choice.missing_since).min();
        let missing = missing.map(|since| since + self.setup_timeout());
        let again = self.skipped.values().min().copied();
        let give_up = self.surplus.values().min().map(|since| self.prune_at.max(*since + self.prune_delay));
        [self.review_at, missing, again, give_up].into_iter().flatten().fold(self.nearer_at, Instant::min)
    }

    /// Reselects neighbours. Returns whether the selection changed.
    pub fn review(&mut self, now: Instant, random: Random<'_>, view: &View, own: &LocalLinks) -> bool {
        self.review_at = None;
        self.skipped.retain(|_, until| *until > now);
        self.measure(now, view);
        self.history.update(now, view, own);
        self.skip_timed_out(now, random, view, own);
        if self.history.count_uplinks(view, own) {
            // Members that redirected this node would now admit it.
            self.skipped.retain(|peer, _| self.history.is_silent(*peer));
        }
        // A site that is a cluster of its own would otherwise try every other site as a gateway.
        let seeks_gateways = !self.history.is_exhausted() || own.links.len() > MIN_LINKS;
        let is_skipped = |peer: PeerId| seeks_gateways && self.is_skipped(peer) && !own.links.contains_key(&peer);
        let by_cluster = if self.sparse { view.by_cluster(self.me, is_skipped) } else { None };
        let home = by_cluster.as_ref().map_or(view, |by_cluster| &by_cluster.home);
        let (mut picks, mut lost) =
            if self.sparse { self.on_rings(home, own, self.rings) } else { self.full_mesh(view) };
        if let Some(remote) = by_cluster.as_ref().and_then(|by_cluster| by_cluster.remote.as_ref()) {
            picks.extend(self.on_rings(remote, own, GATEWAY_RINGS).0);
        }
        if by_cluster.as_ref().is_some_and(|by_cluster| by_cluster.is_partitioned) {
            lost.extend(self.on_rings(view, own, self.rings).1);
        }
        if self.history.is_confined() {
            lost = self.history.lost(self.me, view, own);
        }
        if self.sparse && own.links.len() >= MAX_LINKS {
            // This node is full, typically as a popular seed, and its ring neighbours skip it too.
            picks.retain(|peer| own.links.contains_key(peer));
        }
        let growing = self.sparse && self.growth.is_growing(now);
        if growing {
            let dialled = self.still_dialled(view, own);
            self.growth.thin(&mut picks, &dialled, own);
            let random = jitter(RESELECT_DELAY, random());
            self.review_at = self.growth.stable_at().map(|at| at + random);
        }
        let looks_nearer = now >= self.nearer_at;
        if looks_nearer {
            self.nearer_at = now + NEARER_INTERVAL / 2 + jitter(NEARER_INTERVAL, random());
        }
        if self.history.is_exhausted() {
            self.more.clear();
        } else if self.sparse && !growing {
            self.choose_more(looks_nearer, random, view, home, own, &picks);
            if by_cluster.is_some() {
                self.add_remote_fallbacks(random, view, own, &picks);
            }
        }
        self.note_surplus(now, view, home, own, &picks);
        let mut wanted: BTreeSet<PeerId> = picks.union(&lost).chain(&self.more).copied().collect();
        let is_excluded = |peer| peer == self.me || wanted.contains(&peer) || self.skipped.contains_key(&peer);
        self.history.plan_trial((now, random), view, own, is_excluded);
        wanted.extend(self.history.trial());
        self.choose(now, random, view, own, wanted)
    }

    /// Returns the selected members and the earliest time to dial each.
    pub fn chosen(&self) -> impl Iterator<Item = (PeerId, Instant)> {
        self.chosen.iter().map(|(peer, choice)| (*peer, choice.dial_at))
    }

    /// Returns the target link count in a sparse mesh.
    #[must_use]
    pub const fn enough(&self) -> usize {
        2 * self.rings + NEAR_LINKS
    }

    /// Returns whether the mesh is too large for a full mesh.
    #[must_use]
    pub const fn is_sparse(&self) -> bool {
        self.sparse
    }

    /// Returns a surplus link to close. Call this after each review.
    pub fn give_up(&mut self, now: Instant, random: Random<'_>, own: &LocalLinks) -> Option<PeerId> {
        let pause = self.prune_delay;
        if now < self.prune_at {
            return None;
        }
        let due = |(peer, since): (&PeerId, &Instant)| (now >= *since + pause).then_some(*peer);
        let due: Vec<PeerId> = self.surplus.iter().filter_map(due).collect();
        let peer = farthest(&due, own, random)?;
        self.surplus.remove(&peer);
        self.prune_at = now + pause / 2 + jitter(pause, random());
        Some(peer)
    }

    /// Derives the topology and ring count from the mesh size, with hysteresis.
    fn measure(&mut self, now: Instant, view: &View) {
        let others = view.reachable_but(self.me);
        self.growth.note(now, others);
        self.sparse = others > if self.sparse { FULL_MESH_AGAIN } else { FULL_MESH };
        let rings = |others: usize| (others.max(1).ilog2() / RING_GROWTH_LOG2) as usize;
        let (lower, upper) = (rings(others), rings(others + others / 8));
        self.rings = self.rings.clamp(lower, lower.max(upper)).clamp(MIN_RINGS, MAX_RINGS);
    }

    /// Skips the selected members that were not linked in time.
    fn skip_timed_out(&mut self, now: Instant, random: Random<'_>, view: &View, own: &LocalLinks) {
        let mut chosen = std::mem::take(&mut self.chosen);
        for (peer, choice) in &mut chosen {
            let since = choice.missing_since.unwrap_or(now.max(choice.dial_at));
            choice.missing_since = self.can_time_out(*peer, view, own).then_some(since);
            if choice.missing_since.is_some_and(|since| now >= since + self.setup_timeout()) {
                let failures = self.history.unanswered(now, random, *peer);
                self.skip(now, random, *peer, failures);
                choice.missing_since = None;
            }
        }
        self.chosen = chosen;
    }

    /// Unreachable members are dialled until they answer, and so are former neighbours in a full mesh.
    fn can_time_out(&self, peer: PeerId, view: &View, own: &LocalLinks) -> bool {
        let is_reachable = view.member(peer).is_some_and(|known| known.reachable);
        let is_optional = is_reachable && (self.sparse || !self.history.has_linked(peer));
        !own.links.contains_key(&peer) && (is_optional || self.history.trial() == Some(peer))
    }

    const fn setup_timeout(&self) -> Duration {
        if self.sparse { LINK_SETUP_TIMEOUT } else { FULL_MESH_SETUP_TIMEOUT }
    }

    /// Skips a member, for twice as long after each of its earlier `failures`.
    fn skip(&mut self, now: Instant, random: Random<'_>, peer: PeerId, failures: u32) {
        let duration = SKIP_DURATION * (1 << failures.min(MAX_SKIP_DOUBLINGS));
        self.skipped.insert(peer, now + duration / 2 + jitter(duration, random()));
        self.more.remove(&peer);
        self.history.end_trial(peer);
    }

    fn is_skipped(&self, peer: PeerId) -> bool {
        self.skipped.contains_key(&peer) || self.history.is_shelved(peer)
    }

    /// Returns the reachable peers that may answer, and up to [`MAX_UNREACHABLE_DIALS`] unreachable ones.
    fn full_mesh(&self, view: &View) -> (BTreeSet<PeerId>, BTreeSet<PeerId>) {
        let reachable = view.others(self.me).filter(|(_, known)| known.reachable).map(|(peer, _)| peer);
        let picks = reachable.filter(|peer| self.history.has_linked(*peer) || !self.is_skipped(*peer));
        let lost = view.walk(self.me, 0, true).filter(|(_, known)| !known.reachable).map(|(peer, _)| peer);
        (picks.collect(), lost.take(MAX_UNREACHABLE_DIALS).collect())
    }

    /// Returns the previously selected members that are still eligible.
    fn still_dialled(&self, view: &View, own: &LocalLinks) -> BTreeSet<PeerId> {
        let open =
            |peer: &PeerId| view.member(*peer).is_some_and(|known| self.is_eligible(*peer, known, own, MAX_LINKS));
        self.chosen.keys().copied().filter(open).collect()
    }

    fn is_eligible(&self, peer: PeerId, known: MemberInfo, own: &LocalLinks, max: usize) -> bool {
        let free = known.degree < max && !self.is_skipped(peer);
        known.reachable && (own.links.contains_key(&peer) || free)
    }

    /// Returns the nearest eligible member in each direction of each ring, and the unreachable ones skipped. Once the
    /// search is exhausted, only adjacent members count. They still give every newcomer a few links if it accepts any.
    fn on_rings(&self, view: &View, own: &LocalLinks, rings: usize) -> (BTreeSet<PeerId>, BTreeSet<PeerId>) {
        let (mut picks, mut lost) = (BTreeSet::new(), BTreeSet::new());
        let is_exhausted = self.history.is_exhausted();
        let is_eligible = |(peer, known): &(PeerId, MemberInfo)| self.is_eligible(*peer, *known, own, MAX_LINKS);
        for ring in 0..MAX_RINGS {
            if ring >= rings && (picks.len() >= 2 * rings || is_exhausted) {
                break;
            }
            for forwards in [true, false] {
                let mut walk = view.walk(self.me, ring, forwards);
                let pick = walk.find(|(peer, known)| {
                    if !known.reachable && ring < rings && lost.len() < MAX_UNREACHABLE_DIALS {
                        lost.insert(*peer);
                    }
                    known.reachable && (is_exhausted || is_eligible(&(*peer, *known)))
                });
                picks.extend(pick.filter(is_eligible).map(|(peer, _)| peer));
            }
        }
        (picks, lost)
    }

    /// Adds members up to the target link count, and periodically tries one with a lower RTT.
    fn choose_more(
        &mut self,
        looks_nearer: bool,
        random: Random<'_>,
        view: &View,
        home: &View,
        own: &LocalLinks,
        picks: &BTreeSet<PeerId>,
    ) {
        let mut more = std::mem::take(&mut self.more);
        let open = |peer: PeerId| view.member(peer).is_some_and(|known| self.is_eligible(peer, known, own, MAX_LINKS));
        more.retain(|peer| open(*peer) && !picks.contains(peer) && !own.links.contains_key(peer));
        let sure: BTreeSet<PeerId> = own.links.keys().chain(picks).copied().collect();
        while sure.len() + more.len() > self.enough() + 1 && more.pop_first().is_some() {}
        // Add the nearer link first. The one it replaces is pruned later.
        let lags = looks_nearer && RttSpread::of(own, home).is_some_and(|spread| is_outlier(spread.near, own, view));
        // An outlier needs more room, because it cannot close the links that others dialled.
        let room = if lags { 2 * NEAR_LINKS } else { usize::from(looks_nearer) * NEAR_LINKS };
        if sure.len() + more.len() < self.enough() + room {
            let mut candidates = self.candidates(home, own, |peer| sure.contains(&peer) || more.contains(&peer));
            if looks_nearer {
                more.extend(
                    nearer(&candidates, own, home).or_else(|| self.explore(&candidates, own, view, home, random)),
                );
            }
            while sure.len() + more.len() < self.enough() {
                let Some(chosen) = near_one(&candidates, own, random) else { break };
                candidates.retain(|peer| *peer != chosen);
                more.insert(chosen);
            }
        }
        self.more = more;
    }

    /// Falls back to other clusters when too few local members can be linked, for example behind NAT.
    fn add_remote_fallbacks(&mut self, random: Random<'_>, view: &View, own: &LocalLinks, picks: &BTreeSet<PeerId>) {
        let sure: BTreeSet<PeerId> = own.links.keys().chain(picks).chain(&self.more).copied().collect();
        let mut candidates = self.candidates(view, own, |peer| sure.contains(&peer));
        for _ in sure.len()..MIN_LINKS {
            let Some(chosen) = any(&candidates, random) else { break };
            candidates.retain(|peer| *peer != chosen);
            self.more.insert(chosen);
        }
    }

    /// Tries a member that may be near, if none is known to be and the current links leave reason to expect one.
    fn explore(
        &mut self,
        candidates: &[PeerId],
        own: &LocalLinks,
        view: &View,
        home: &View,
        random: Random<'_>,
    ) -> Option<PeerId> {
        let spread = RttSpread::of(own, home)?;
        let has_only_far_links = spread.has_distances() && !spread.is_near(spread.near);
        if self.explored.len() >= MAX_EXPLORED || !(has_only_far_links || is_outlier(spread.near, own, view)) {
            return None;
        }
        let untried: Vec<PeerId> = candidates.iter().copied().filter(|peer| !self.explored.contains(peer)).collect();
        let peer = promising(&untried, spread.near, own, view, random)?;
        self.explored.insert(peer);
        Some(peer)
    }

    /// Returns eligible members. Nearly full ones are included only if there are no others.
    fn candidates(&self, view: &View, own: &LocalLinks, taken: impl Fn(PeerId) -> bool) -> Vec<PeerId> {
        let of = |max: usize| -> Vec<PeerId> {
            let open =
                |(peer, known): &(PeerId, MemberInfo)| self.is_eligible(*peer, *known, own, max) && !taken(*peer);
            view.others(self.me).filter(open).map(|(peer, _)| peer).collect()
        };
        let available = of(BUSY_DEGREE);
        if available.is_empty() { of(MAX_LINKS) } else { available }
    }

    /// Marks links as surplus. A link qualifies if its remote end is above the target degree. A high-RTT link also
    /// qualifies at the target: the remote end then picks a nearer one, so the process terminates. Links to members
    /// over the connection limit are replaced. Links outside `home` are surplus unless they are gateway links or there
    /// are too few intra-cluster links.
    fn note_surplus(&mut self, now: Instant, view: &View, home: &View, own: &LocalLinks, picks: &BTreeSet<PeerId>) {
        let (enough, spread) = (self.enough(), RttSpread::of(own, home));
        let measured = |peer: &PeerId| spread.zip(own.trips.get(peer).copied());
        let near =
            |peer: &PeerId| measured(peer).is_some_and(|(spread, rtt)| rtt <= spread.near && spread.is_near(rtt));
        let far =
            |peer: &PeerId| measured(peer).is_some_and(|(spread, rtt)| spread.near + tolerance(spread.near) < rtt);
        let spare = |peer: &PeerId| {
            view.member(*peer).is_some_and(|known| known.degree + usize::from(far(peer)) > enough) && !near(peer)
        };
        let at_home = own.links.keys().filter(|peer| home.member(**peer).is_some()).count();
        let remote =
            |peer: &PeerId| at_home >= MIN_LINKS && view.member(*peer).is_some() && home.member(*peer).is_none();
        let has_more_than = |peer: &PeerId, links| view.member(*peer).is_some_and(|known| known.degree > links);
        let overrun = |peer: &PeerId| has_more_than(peer, MAX_LINKS);
        // A confined node could not replace a link to a hub, and neither could another hub.
        let is_uplink = |peer: &PeerId| {
            self.history.is_confined() && overrun(peer) || is_hub(own) && has_more_than(peer, HUB_DEGREE)
        };
        let needed = |peer: &PeerId, link: &LocalLink| {
            !link.dialled || link.kept || picks.contains(peer) || is_uplink(peer) || !(spare(peer) || remote(peer))
        };
        let crowded = own.links.len() + NEAR_LINKS >= MAX_LINKS;
        self.prune_delay = if crowded { FAST_PRUNE_DELAY } else { PRUNE_DELAY };
        let too_many = own.links.len() > enough;
        let may_prune = self.sparse && own.links.len() > MIN_LINKS;
        let surplus = own
            .links
            .iter()
            .filter(|(peer, link)| may_prune && (too_many || overrun(peer) || remote(peer)) && !needed(peer, link));
        self.surplus = surplus.map(|(peer, _)| (*peer, self.surplus.get(peer).copied().unwrap_or(now))).collect();
    }

    fn choose(
        &mut self,
        now: Instant,
        random: Random<'_>,
        view: &View,
        own: &LocalLinks,
        wanted: BTreeSet<PeerId>,
    ) -> bool {
        let before = self.chosen.len();
        self.chosen.retain(|peer, _| wanted.contains(peer));
        let mut changed = self.chosen.len() != before;
        for peer in wanted {
            if self.chosen.contains_key(&peer) {
                continue;
            }
            let dial_at = now + self.dial_delay(peer, own, random);
            let missing_since = self.can_time_out(peer, view, own).then_some(dial_at);
            self.chosen.insert(peer, Chosen { dial_at, missing_since });
            changed = true;
        }
        changed
    }

    /// Returns the delay before dialling: zero in a small mesh or without any link.
    fn dial_delay(&self, peer: PeerId, own: &LocalLinks, random: Random<'_>) -> Duration {
        if !self.sparse || own.links.is_empty() {
            return Duration::ZERO;
        }
        let second = if self.me < peer || self.more.contains(&peer) { Duration::ZERO } else { SECOND_DIAL_DELAY };
        second + jitter(RESELECT_DELAY, random())
    }
}

/// Returns a random fraction of `whole`.
fn jitter(whole: Duration, random: u64) -> Duration {
    whole.mul_f64((random >> 11) as f64 / (1_u64 << 53) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_selects_neighbours_after_its_first_sync_or_a_timeout() {
        let now = Instant::now();
        let mut neighbours = Neighbours::new(PeerId([1; 16]), now);
        neighbours.changed(now, &mut || 0, 1, false);
        assert_eq!(neighbours.poll_timeout(), now + STABLE_SIZE_PERIOD);
        neighbours.changed(now, &mut || 0, 1, true);
        assert_eq!(neighbours.poll_timeout(), now);
    }
}
