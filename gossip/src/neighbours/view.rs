//! The input to neighbour selection: members, their degrees and the hash rings.
//!
//! A **ring** is a circular ordering of all members by a hash of their IDs. There are [`MAX_RINGS`], each with a
//! different hash. The neighbours on a few rings form a random regular graph (C. Law, K.-Y. Siu, "Distributed
//! construction of random expander networks", 2003). All nodes compute the same rings, so both ends select a link
//! without coordination, regardless of join order.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::Duration;

use meshwork_wire::PeerId;

use crate::MemberState;
use crate::gossip::Gossip;
use crate::limits::{MAX_LINKS, MAX_RINGS, MIN_LINKS};
use crate::membership::SELF;
use crate::store::replica::{links_in, peers_in};

/// What neighbour selection knows about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberInfo {
    /// Whether the member is reachable through the mesh.
    pub reachable: bool,
    /// Number of links it advertises.
    pub degree: usize,
    /// Hash of its cluster name.
    pub cluster: u64,
}

/// A snapshot of all members, which may include this node.
#[derive(Debug, Default)]
pub struct View {
    /// Sorted by ID.
    members: Vec<(PeerId, MemberInfo)>,
    reachable: usize,
    rings: [OnceCell<Vec<Position>>; MAX_RINGS],
    /// The RTTs that members advertise for their links. Only those of this node's neighbours are read.
    link_rtts: BTreeMap<PeerId, Vec<(PeerId, Duration)>>,
}

/// A member's position on a ring.
type Position = (u64, PeerId);

impl View {
    /// Creates a view of `members`.
    #[must_use]
    pub fn new(members: BTreeMap<PeerId, MemberInfo>) -> Self {
        Self::of(members.into_iter().collect())
    }

    /// Creates a view of members already sorted by ID.
    fn of(members: Vec<(PeerId, MemberInfo)>) -> Self {
        let reachable = members.iter().filter(|(_, known)| known.reachable).count();
        Self { members, reachable, ..Self::default() }
    }

    /// Adds the RTTs that members advertise for their links.
    #[must_use]
    pub fn with_link_rtts(self, link_rtts: BTreeMap<PeerId, Vec<(PeerId, Duration)>>) -> Self {
        Self { link_rtts, ..self }
    }

    /// Returns the remote end and the RTT of each of a member's links.
    pub(super) fn link_rtts(&self, peer: PeerId) -> &[(PeerId, Duration)] {
        self.link_rtts.get(&peer).map_or(&[], Vec::as_slice)
    }

    /// Removes the members for which `gone` is true.
    #[must_use]
    pub fn without(self, gone: impl Fn(PeerId) -> bool) -> Self {
        match self.members.iter().any(|(peer, _)| gone(*peer)) {
            true => Self::of(self.members.into_iter().filter(|(peer, _)| !gone(*peer)).collect())
                .with_link_rtts(self.link_rtts),
            false => self,
        }
    }

    /// Looks up a member.
    #[must_use]
    pub fn member(&self, peer: PeerId) -> Option<MemberInfo> {
        let place = self.members.binary_search_by_key(&peer, |(peer, _)| *peer).ok()?;
        self.members.get(place).map(|(_, known)| *known)
    }

    /// Returns all members, in ID order.
    pub(super) fn members(&self) -> impl Iterator<Item = (PeerId, MemberInfo)> {
        self.members.iter().copied()
    }

    /// Returns all members except `me`.
    pub fn others(&self, me: PeerId) -> impl Iterator<Item = (PeerId, MemberInfo)> {
        self.members.iter().copied().filter(move |(peer, _)| *peer != me)
    }

    /// Counts the reachable members other than `me`.
    pub(super) fn reachable_but(&self, me: PeerId) -> usize {
        self.reachable - usize::from(self.member(me).is_some_and(|known| known.reachable))
    }

    /// Iterates over a ring in either direction, starting after `me`.
    pub(super) fn walk(&self, me: PeerId, ring: usize, forwards: bool) -> impl Iterator<Item = (PeerId, MemberInfo)> {
        let places = self.ring(ring);
        let (mine, count) = (place(me, ring), places.len());
        let start = places.partition_point(|place| *place < mine);
        (0..count).filter_map(move |step| {
            let index = if forwards { start + step } else { start + 2 * count - 1 - step };
            let (_, peer) = *places.get(index % count)?;
            (peer != me).then(|| self.member(peer).map(|known| (peer, known)))?
        })
    }

    fn ring(&self, ring: usize) -> &[Position] {
        let Some(cell) = self.rings.get(ring) else { return &[] };
        cell.get_or_init(|| {
            let mut places: Vec<Position> = self.members.iter().map(|(peer, _)| place(*peer, ring)).collect();
            places.sort_unstable();
            places
        })
    }
}

/// Mixes an ID with the ring index using the SplitMix64 finalizer. IDs are already hashes, so this suffices.
pub(super) fn place(peer: PeerId, ring: usize) -> Position {
    let id = u128::from_be_bytes(peer.0);
    let halves = [(id >> 64) as u64, id as u64, ring as u64];
    let mixed = halves.into_iter().fold(0_u64, |mixed, half| {
        let mixed = (mixed ^ half).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    });
    (mixed, peer)
}

impl Gossip {
    /// Returns the current input for neighbour selection.
    #[must_use]
    pub fn view(&self) -> View {
        let known = |number: u32| {
            let known = self.members.get(number)?;
            let reachable = number == SELF || known.health?.state == MemberState::Alive;
            let (degree, cluster) =
                known.replica.as_ref().map_or((0, 0), |replica| (replica.degree as usize, replica.cluster));
            Some((known.id, MemberInfo { reachable, degree, cluster }))
        };
        let link_rtts = self.links.keys().map(|peer| (*peer, self.advertised_rtts(*peer).collect()));
        View::of(self.members.all().filter_map(known).collect()).with_link_rtts(link_rtts.collect())
    }

    fn advertised_rtts(&self, peer: PeerId) -> impl Iterator<Item = (PeerId, Duration)> {
        let links = self.members.of(peer).into_iter().flat_map(|replica| links_in(&replica.block));
        links.filter_map(|(far, record)| Some((far, Duration::from_micros(record.rtt_us?.into()))))
    }

    /// Returns whether a peer is over its connection limit and stays reachable without the direct link. Only then may a
    /// configured link be pruned; one that could be a bridge is always kept.
    #[must_use]
    pub fn is_overrun(&self, peer: PeerId) -> bool {
        let degree = self.members.of(peer).map_or(0, |replica| replica.degree as usize);
        degree > MAX_LINKS && self.can_spare(peer)
    }

    /// Returns whether a peer is reachable through several members without the direct link. For an inter-cluster link,
    /// both clusters must also have several other external links.
    #[must_use]
    pub fn can_spare(&self, peer: PeerId) -> bool {
        let cluster = |peer| self.members.of(peer).map(|replica| replica.cluster);
        let (ours, theirs) = (cluster(self.id), cluster(peer));
        let has_paths =
            || self.members.find(peer).is_some_and(|number| self.members.has_paths_around(number, MIN_LINKS));
        let is_tied = |cluster: Option<u64>| self.external_links(cluster, peer).take(MIN_LINKS).count() == MIN_LINKS;
        has_paths() && (ours == theirs || is_tied(ours) && is_tied(theirs))
    }

    /// Returns a cluster's external links, except the one between this node and `peer`.
    fn external_links(&self, cluster: Option<u64>, peer: PeerId) -> impl Iterator<Item = (PeerId, PeerId)> {
        let there = |far: PeerId| self.reaches(far) || far == self.id;
        let within = move |far: PeerId| self.members.of(far).map(|replica| replica.cluster) == cluster;
        let ends = self.members.all().filter_map(|number| Some(self.members.get(number)?.id));
        let links = ends.filter(move |near| there(*near) && within(*near)).flat_map(move |near| {
            let links = self.members.of(near).into_iter().flat_map(|replica| peers_in(&replica.block));
            links.map(move |far| (near, far))
        });
        let own = [(self.id, peer), (peer, self.id)];
        links.filter(move |link| there(link.1) && !within(link.1) && !own.contains(link))
    }

    /// Returns whether a peer is reachable through the mesh.
    #[must_use]
    pub fn reaches(&self, peer: PeerId) -> bool {
        self.members.find(peer).is_some_and(|number| self.members.is_reachable(number))
    }

    /// Returns the RTTs to neighbours, and upper bounds for members two hops away.
    #[must_use]
    pub fn trips(&self) -> BTreeMap<PeerId, Duration> {
        let mut trips = BTreeMap::new();
        let mut note = |peer: PeerId, rtt: Duration| {
            let known = trips.entry(peer).or_insert(rtt);
            *known = rtt.min(*known);
        };
        let near = self.links.iter().filter_map(|(peer, link)| Some((*peer, link.rtt.published()?)));
        let near: Vec<(PeerId, Duration)> = near.collect();
        for (peer, rtt) in &near {
            self.advertised_rtts(*peer).for_each(|(far, more)| note(far, *rtt + more));
        }
        // A direct measurement wins even if a detour is advertised as shorter.
        trips.extend(near);
        trips.remove(&self.id);
        trips
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> PeerId {
        PeerId([number; 16])
    }

    fn view(count: u8) -> View {
        let known = MemberInfo { reachable: true, degree: 0, cluster: 0 };
        View::new((0..count).map(|number| (id(number), known)).collect())
    }

    #[test]
    fn ring_traversal_visits_each_peer_once_in_either_direction() {
        let view = view(9);
        for ring in 0..MAX_RINGS {
            let walk = |forwards| view.walk(id(3), ring, forwards).map(|(peer, _)| peer).collect::<Vec<_>>();
            let (mut ahead, back) = (walk(true), walk(false));
            assert_eq!(ahead.len(), 8);
            ahead.reverse();
            assert_eq!(ahead, back);
        }
    }

    #[test]
    fn ring_adjacency_is_symmetric() {
        let view = view(20);
        for number in 0..20 {
            let next = view.walk(id(number), 1, true).next().expect("others").0;
            assert_eq!(view.walk(next, 1, false).next().map(|(peer, _)| peer), Some(id(number)));
        }
    }

    #[test]
    fn a_non_member_has_a_ring_position() {
        assert_eq!(view(5).walk(id(99), 0, true).count(), 5);
        assert_eq!(view(0).walk(id(99), 0, true).count(), 0);
        assert_eq!(view(5).walk(id(1), MAX_RINGS, true).count(), 0);
    }
}
