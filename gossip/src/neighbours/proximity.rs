//! RTT-based selection of nearby members.

use std::collections::BTreeMap;
use std::time::Duration;

use meshwork_wire::PeerId;

use super::{LocalLinks, Random, View};
use crate::limits::{NEAR_LINKS, RTT_CHANGE, RTT_CHANGE_PERCENT};

/// How many times slower than its neighbours' near links a node's may be. Smaller differences occur within one region.
const OUTLIER_FACTOR: u32 = 4;

/// Returns the margin within which RTTs count as equal.
pub(super) fn tolerance(rtt: Duration) -> Duration {
    rtt * RTT_CHANGE_PERCENT / 100 + RTT_CHANGE
}

/// Picks a random candidate among those with the lowest RTT, or any if no RTT is known.
pub(super) fn near_one(candidates: &[PeerId], own: &LocalLinks, random: Random<'_>) -> Option<PeerId> {
    let rtt = |peer: &PeerId| own.trips.get(peer).copied();
    let Some(nearest) = candidates.iter().filter_map(rtt).min() else { return any(candidates, random) };
    let reach = nearest + tolerance(nearest);
    let near = candidates.iter().filter(|peer| rtt(peer).is_some_and(|rtt| rtt <= reach));
    any(&near.copied().collect::<Vec<_>>(), random)
}

/// The RTT distribution of a node's intra-cluster links.
#[derive(Debug, Clone, Copy)]
pub(super) struct RttSpread {
    min: Duration,
    /// The highest RTT among the [`NEAR_LINKS`] nearest links.
    pub(super) near: Duration,
    median: Duration,
    max: Duration,
}

impl RttSpread {
    pub(super) fn of(own: &LocalLinks, home: &View) -> Option<Self> {
        let known = own.links.keys().filter(|peer| home.member(**peer).is_some());
        let mut trips: Vec<Duration> = known.filter_map(|peer| own.trips.get(peer).copied()).collect();
        trips.sort_unstable();
        let (min, near) = (*trips.first()?, *trips.get(NEAR_LINKS - 1)?);
        Some(Self { min, near, median: *trips.get(trips.len() / 2)?, max: *trips.last()? })
    }

    pub(super) fn has_distances(self) -> bool {
        self.min + tolerance(self.min) < self.max
    }

    /// Returns whether an RTT is significantly below the median.
    pub(super) fn is_near(self, rtt: Duration) -> bool {
        rtt + tolerance(rtt) < self.median
    }
}

/// Returns a candidate that is significantly nearer than the current near links.
pub(super) fn nearer(candidates: &[PeerId], own: &LocalLinks, home: &View) -> Option<PeerId> {
    let near = RttSpread::of(own, home)?.near;
    let rtt = |peer: &PeerId| own.trips.get(peer).map(|rtt| (*rtt, *peer));
    let (rtt, best) = candidates.iter().filter_map(rtt).min()?;
    (rtt + tolerance(rtt) < near).then_some(best)
}

/// Returns whether most neighbours have far nearer links than `near`. This reveals a site that no link reaches yet, even
/// if the node's own links suggest that the next site is as near as it gets.
pub(super) fn is_outlier(near: Duration, own: &LocalLinks, view: &View) -> bool {
    let is_better_off = |peer: &&PeerId| {
        let faster = view.link_rtts(**peer).iter().filter(|(_, rtt)| (*rtt + RTT_CHANGE) * OUTLIER_FACTOR < near);
        faster.count() >= NEAR_LINKS
    };
    2 * own.links.keys().filter(is_better_off).count() >= own.links.len()
}

/// Picks a candidate that may be significantly nearer than `near`, by triangulation: a member that is as far from a
/// neighbour as this node is may be at this node's site. The difference of the two RTTs is a lower bound.
pub(super) fn promising(
    candidates: &[PeerId],
    near: Duration,
    own: &LocalLinks,
    view: &View,
    random: Random<'_>,
) -> Option<PeerId> {
    let mut bounds = BTreeMap::<PeerId, Duration>::new();
    for (neighbour, rtt) in own.links.keys().filter_map(|peer| Some((*peer, *own.trips.get(peer)?))) {
        for (peer, onward) in view.link_rtts(neighbour) {
            let bound = bounds.entry(*peer).or_default();
            *bound = rtt.abs_diff(*onward).max(*bound);
        }
    }
    let bounded = candidates.iter().filter_map(|peer| Some((*peer, *bounds.get(peer)?)));
    let bounded: Vec<_> = bounded.filter(|(_, bound)| *bound + tolerance(*bound) < near).collect();
    let lowest = bounded.iter().map(|(_, bound)| *bound).min()?;
    let best = bounded.iter().filter(|(_, bound)| *bound <= lowest + tolerance(lowest));
    any(&best.map(|(peer, _)| *peer).collect::<Vec<_>>(), random)
}

/// Picks a random peer among those with the highest RTT. Unknown RTTs count as highest.
pub(super) fn farthest(of: &[PeerId], own: &LocalLinks, random: Random<'_>) -> Option<PeerId> {
    let rtt = |peer: &PeerId| own.trips.get(peer).copied();
    let known: Option<Vec<Duration>> = of.iter().map(rtt).collect();
    let max = known.and_then(|trips| trips.into_iter().max());
    let far = of.iter().filter(|peer| match (rtt(peer), max) {
        (Some(rtt), Some(max)) => rtt + tolerance(rtt) >= max,
        (known, _) => known.is_none(),
    });
    any(&far.copied().collect::<Vec<_>>(), random)
}

/// Picks a random peer.
pub(super) fn any(of: &[PeerId], random: Random<'_>) -> Option<PeerId> {
    of.get((random() % of.len().max(1) as u64) as usize).copied()
}
