//! The subscriptions that this node publishes, within a share of its gossip quota.
//!
//! Joins are published at once and leaves after a delay, so a program that joins and leaves in a loop causes about three
//! updates a second.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_api::quota::fair_order;
use meshwork_multicast::Interest;
use meshwork_wire::record::GroupRecord;

use crate::membership::Mesh;

/// How long a leave is delayed. Streams must stop within a second.
const LEAVE_DELAY: Duration = Duration::from_millis(300);
/// Bytes for all groups: an eighth of the gossip quota, or about 300 groups.
const QUOTA: usize = 8 << 10;
/// What remains of it on a node whose other entries are at their limits.
const MIN_QUOTA: usize = 1 << 10;

/// Groups grow up to this size of the node's base map, which leaves room for the ring.
const GROWTH_LIMIT: usize = meshwork_gossip::limits::MAX_ORIGIN / 16 * 15;
/// Bytes per group and per listed source.
const GROUP: usize = 24;
const SOURCE: usize = 17;
/// A subscription with more sources is published as any-source.
const MAX_SOURCES: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Published {
    groups: BTreeMap<IpAddr, Interest>,
    /// When each delayed leave is due.
    leave_at: BTreeMap<IpAddr, Instant>,
}

impl Published {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.leave_at.values().min().copied()
    }

    /// The bytes that the groups may take.
    pub(super) fn room(&self, mesh: &Mesh) -> usize {
        let used: usize = self.groups.values().map(cost).sum();
        (used + GROWTH_LIMIT.saturating_sub(mesh.gossip().own_bytes())).clamp(MIN_QUOTA, QUOTA)
    }

    /// Returns the entries to publish, with `None` for those to withdraw.
    pub(super) fn update(
        &mut self,
        wanted: &BTreeMap<IpAddr, Interest>,
        now: Instant,
    ) -> Vec<(IpAddr, Option<Interest>)> {
        let groups: BTreeSet<IpAddr> = self.groups.keys().chain(wanted.keys()).copied().collect();
        let mut changes = Vec::new();
        for group in groups {
            let (known, desired) = (self.groups.get(&group).cloned(), wanted.get(&group).cloned());
            let all = known.clone().into_iter().chain(desired.clone()).reduce(Interest::or);
            let mut is_due = || *self.leave_at.entry(group).or_insert(now + LEAVE_DELAY) <= now;
            let published = if all == desired || is_due() {
                self.leave_at.remove(&group);
                desired
            } else {
                all
            };
            if published != known {
                match published.clone() {
                    Some(interest) => drop(self.groups.insert(group, interest)),
                    None => drop(self.groups.remove(&group)),
                }
                changes.push((group, published));
            }
        }
        changes
    }
}

/// Selects the groups that fit in `room`, round-robin over the namespaces and over the pods' links in each.
pub(super) fn within_quota<'a>(
    wanted: &BTreeMap<IpAddr, BTreeMap<u32, Interest>>,
    mut room: usize,
    namespace_of: impl Fn(u32) -> &'a str,
) -> BTreeMap<IpAddr, Interest> {
    let mut ranks = BTreeMap::<u32, usize>::new();
    let mut by_rank = Vec::with_capacity(wanted.len());
    for (group, links) in wanted {
        let Some(interest) = links.values().cloned().reduce(Interest::or) else { continue };
        let interest = if source_count(&interest) > MAX_SOURCES { Interest::All } else { interest };
        let mut by_namespace = BTreeMap::<&str, usize>::new();
        for link in links.keys() {
            let rank = ranks.entry(*link).or_default();
            *rank += 1;
            let best = by_namespace.entry(namespace_of(*link)).or_insert(*rank);
            *best = (*best).min(*rank);
        }
        by_rank.extend(by_namespace.into_iter().map(|(namespace, rank)| (rank, namespace, *group, interest.clone())));
    }
    by_rank.sort_by_key(|(rank, ..)| *rank);
    let mut selected = BTreeMap::new();
    // Several namespaces may want a group, which takes its room only once.
    for (.., group, interest) in fair_order(by_rank, |(_, namespace, _, interest)| (*namespace, cost(interest))) {
        let bytes = cost(&interest);
        if bytes <= room && selected.insert(group, interest).is_none() {
            room -= bytes;
        }
    }
    selected
}

fn cost(interest: &Interest) -> usize {
    GROUP + SOURCE * source_count(interest)
}

fn source_count(interest: &Interest) -> usize {
    if let Interest::From(sources) = interest { sources.len() } else { 0 }
}

pub(super) fn record(interest: &Interest) -> GroupRecord {
    let sources = if let Interest::From(sources) = interest { sources.clone() } else { BTreeSet::new() };
    GroupRecord { sources }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(239, 1, 2, 3));

    fn from(senders: &[u8]) -> Interest {
        Interest::From(senders.iter().map(|sender| IpAddr::from([10, 32, 0, *sender])).collect())
    }

    #[test]
    fn the_group_quota_is_shared_equally_between_pods() {
        let mut wanted = BTreeMap::<IpAddr, BTreeMap<u32, Interest>>::new();
        let mut join = |link: u32, group: u32, interest: Interest| {
            wanted.entry(IpAddr::from(group.to_be_bytes())).or_default().insert(link, interest);
        };
        (0..5000).for_each(|number| join(1, 0xef00_0000 + number, from(&[1, 2, 3])));
        (0..10).for_each(|number| join(2, 0xefff_0000 + number, from(&[1, 2])));
        let published = within_quota(&wanted, QUOTA, |_| "");
        assert!((250..=QUOTA / GROUP).contains(&published.len()), "{}", published.len());
        assert_eq!(published.range(IpAddr::from([239, 255, 0, 0])..).count(), 10);
        assert_eq!(published.values().filter(|interest| **interest == Interest::All).count(), published.len() - 10);
    }

    #[test]
    fn a_namespace_with_many_pods_does_not_displace_anothers_groups() {
        let joins =
            (0..=100_u32).flat_map(|link| (0..100).map(move |number| (link, 0xef00_0000 + link * 256 + number)));
        let wanted = joins.map(|(link, group)| (IpAddr::from(group.to_be_bytes()), [(link, Interest::All)].into()));
        let published = within_quota(&wanted.collect(), QUOTA, |link| if link == 100 { "shop" } else { "greedy" });
        assert_eq!((published.range(IpAddr::from([239, 0, 100, 0])..).count(), published.len()), (100, QUOTA / GROUP));
    }

    #[test]
    fn joins_are_published_at_once_and_leaves_after_a_delay() {
        let (now, mut published) = (Instant::now(), Published::default());
        let wants = |interest: Option<Interest>| interest.into_iter().map(|interest| (ONE, interest)).collect();
        assert_eq!(published.update(&wants(Some(from(&[1]))), now), [(ONE, Some(from(&[1])))]);
        assert_eq!(published.update(&wants(Some(from(&[2]))), now), [(ONE, Some(from(&[1, 2])))]);
        for _ in 0..100 {
            assert!(published.update(&wants(None), now).is_empty());
            assert!(published.update(&wants(Some(from(&[2]))), now).is_empty());
        }
        let later = published.poll_timeout().expect("a pending leave");
        assert_eq!(later, now + LEAVE_DELAY);
        assert_eq!(published.update(&wants(Some(from(&[2]))), later), [(ONE, Some(from(&[2])))]);
        assert!(published.update(&wants(None), later).is_empty());
        assert_eq!(published.update(&wants(None), later + LEAVE_DELAY), [(ONE, None)]);
        assert_eq!(published.poll_timeout(), None);
    }
}
