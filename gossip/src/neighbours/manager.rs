//! Combines neighbour selection with admission of inbound connections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::record::{Peers, Store};
use meshwork_wire::{MemberState, PeerId};

use super::{Admission, ConnectionRequest, LocalLinks, Neighbours, Occupancy, Random, View, jitter};
use crate::event::Event;
use crate::limits::{BUSY_DEGREE, MAX_HUB_LINKS, MAX_MEMBERS, MAX_REDIRECT_PEERS};

/// How long a slot stays reserved for an admitted initiator to complete its handshake.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Jitter that spreads out dials to members that recover together.
const RECOVERY_JITTER: Duration = Duration::from_secs(1);

/// How long a redirected initiator is remembered: past its first retry, which follows within 3 s unless it is overloaded.
const REDIRECT_MEMORY: Duration = Duration::from_secs(15);

/// How long a refusal at the capacity is reported. A node without other links retries at least every 45 s.
const REFUSAL_MEMORY: Duration = Duration::from_secs(60);

/// Neighbour selection and the slots reserved for inbound connections.
#[derive(Debug)]
pub struct LinkManager {
    neighbours: Neighbours,
    expected: BTreeMap<PeerId, Reservation>,
    /// An initial sync has completed, so the mesh is known.
    synced: bool,
    /// Initiators that were redirected once, and when they are forgotten.
    held_back: BTreeMap<PeerId, Instant>,
    /// The limit on links of all kinds.
    capacity: usize,
    /// When an initiator without an alternative was last refused.
    refused_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Reservation {
    until: Instant,
    named: bool,
    admission: Admission,
}

/// A link as counted towards the connection limit.
#[derive(Debug, Clone, Copy)]
pub struct LinkInfo {
    /// The remote end.
    pub peer: PeerId,
    /// The link is configured on this node.
    pub ours: bool,
    /// The remote end dialled it.
    pub inbound: bool,
    /// The link is configured on the initiator.
    pub named: bool,
    /// The initiator was admitted because it had no other link.
    pub alone: bool,
}

impl LinkManager {
    /// Creates the state for a node that knows no peers.
    #[must_use]
    pub fn new(me: PeerId, now: Instant) -> Self {
        Self {
            neighbours: Neighbours::new(me, now),
            expected: BTreeMap::new(),
            synced: false,
            held_back: BTreeMap::new(),
            capacity: MAX_HUB_LINKS,
            refused_at: None,
        }
    }

    /// When to call [`Self::review`].
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        self.neighbours.poll_timeout()
    }

    /// Returns the selected members and the earliest time to dial each.
    pub fn chosen(&self) -> impl Iterator<Item = (PeerId, Instant)> {
        self.neighbours.chosen()
    }

    /// Handles a gossip event, given the current link count. If an unlinked member recovered, returns it with the delay
    /// after which to retry dialling it.
    pub fn heed(
        &mut self,
        now: Instant,
        random: Random<'_>,
        event: &Event,
        links: usize,
        linked: impl Fn(PeerId) -> bool,
    ) -> Option<(PeerId, Duration)> {
        let mut revived = None;
        match event {
            Event::Member { peer, state: MemberState::Alive, .. } if !linked(*peer) => {
                let sparse = self.neighbours.is_sparse();
                let pause = if sparse { jitter(RECOVERY_JITTER, random()) } else { Duration::ZERO };
                revived = Some((*peer, pause));
            }
            Event::Member { .. } | Event::LinkDown { .. } => {}
            Event::Synced { .. } => self.synced = true,
            Event::Restarted { peer, .. } | Event::Changed { store: Peers::ID, origin: peer } => {
                self.retry(now, random, *peer, links);
                return None;
            }
            _ => return None,
        }
        self.changed(now, random, links);
        revived
    }

    /// Makes a member that never answered eligible again, because its endpoints changed or other traffic reached it.
    pub fn retry(&mut self, now: Instant, random: Random<'_>, peer: PeerId, links: usize) {
        if self.neighbours.retry(peer) {
            self.changed(now, random, links);
        }
    }

    /// Returns whether most members that this node tried never answered. See [`Dialer::set_confined`](super::Dialer::set_confined).
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.neighbours.history.is_confined()
    }

    /// Completes a connection request. A node that has too few links and finds no member with room asks as one that has
    /// no link and was redirected before.
    #[must_use]
    pub fn request(&self, request: ConnectionRequest) -> ConnectionRequest {
        match self.neighbours.history.needs_hub() {
            true => ConnectionRequest { alone: true, insists: true, ..request },
            false => request,
        }
    }

    /// Sets the limit on links for [`Self::knock`], from [`Gossip::link_capacity`](crate::Gossip::link_capacity).
    pub const fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
    }

    /// Returns whether this node is at its capacity and has lately refused a node that had no alternative.
    #[must_use]
    pub fn is_refusing(&self, now: Instant) -> bool {
        self.refused_at.is_some_and(|at| now < at + REFUSAL_MEMORY)
    }

    /// Schedules a review after members or links changed, given the current link count.
    pub fn changed(&mut self, now: Instant, random: Random<'_>, links: usize) {
        self.synced &= links > 0;
        self.neighbours.changed(now, random, links, self.synced);
    }

    /// Returns whether this node is partitioned from a member that redirected it: it has no link, or has synced and
    /// still has no path there. If so, it should follow the redirect.
    #[must_use]
    pub fn is_apart(&self, links: usize, reaches: bool) -> bool {
        links == 0 || self.synced && !reaches
    }

    /// Records that `peer` redirected this node.
    pub fn refused(&mut self, now: Instant, random: Random<'_>, peer: PeerId, links: usize) {
        self.neighbours.refused(now, random, peer, links);
    }

    /// Reselects neighbours. Returns whether the selection changed.
    pub fn review(&mut self, now: Instant, random: Random<'_>, view: &View, own: &LocalLinks) -> bool {
        self.neighbours.review(now, random, view, own)
    }

    /// Returns a surplus link to close. Call this after each review. `can_spare` reports whether a peer stays reachable
    /// without its link.
    pub fn give_up(
        &mut self,
        now: Instant,
        random: Random<'_>,
        own: &LocalLinks,
        can_spare: impl Fn(PeerId) -> bool,
    ) -> Option<PeerId> {
        self.neighbours.give_up(now, random, own).filter(|peer| can_spare(*peer))
    }

    /// Decides whether to admit a connection request. `wanted` means that a link to the peer exists or is configured
    /// locally.
    pub fn knock(
        &mut self,
        now: Instant,
        peer: PeerId,
        initiator: ConnectionRequest,
        wanted: bool,
        links: &[LinkInfo],
    ) -> bool {
        self.expected.retain(|_, expected| expected.until > now);
        let admission = if wanted { Some(Admission::Room) } else { self.admits(now, peer, initiator, links) };
        let expected = admission.map(|admission| Reservation {
            until: now + RESERVATION_TIMEOUT,
            named: initiator.named,
            admission,
        });
        self.expected.extend(expected.map(|expected| (peer, expected)));
        admission.is_some()
    }

    /// Admits an initiator within the quotas, or above them if two redirects have not given it another way into the mesh.
    fn admits(
        &mut self,
        now: Instant,
        peer: PeerId,
        initiator: ConnectionRequest,
        links: &[LinkInfo],
    ) -> Option<Admission> {
        let occupancy = self.occupancy(links);
        if let Some(admission) = occupancy.admits(initiator) {
            return Some(admission);
        }
        self.held_back.retain(|_, until| *until > now);
        if !initiator.insists && self.held_back.len() < MAX_MEMBERS {
            self.held_back.insert(peer, now + REDIRECT_MEMORY);
        }
        // In a mass start the first redirect can name no member yet, so the first retry is redirected too.
        if !initiator.insists || self.held_back.remove(&peer).is_some() || !(initiator.alone || initiator.named) {
            return None;
        }
        let has_room = occupancy.links < self.capacity;
        self.refused_at = (!has_room).then_some(now);
        has_room.then_some(Admission::Alone)
    }

    /// Releases a peer's reservation once its link is up. Returns whether it was admitted for having no other link.
    pub fn came(&mut self, peer: PeerId) -> bool {
        self.expected.remove(&peer).is_some_and(|expected| expected.admission == Admission::Alone)
    }

    /// Counts established links and reservations.
    fn occupancy(&self, links: &[LinkInfo]) -> Occupancy {
        let mut occupancy = Occupancy { links: links.len(), ..Occupancy::default() };
        for link in links.iter().filter(|link| !link.ours) {
            occupancy.named += usize::from(link.inbound && link.named);
            occupancy.alone += usize::from(link.alone);
        }
        let here = |peer: &PeerId| links.iter().any(|link| link.peer == *peer);
        for expected in self.expected.iter().filter(|(peer, _)| !here(peer)).map(|(_, expected)| expected) {
            occupancy.links += 1;
            occupancy.named += usize::from(expected.named);
            occupancy.alone += usize::from(expected.admission == Admission::Alone);
        }
        occupancy
    }
}

impl View {
    /// Picks members with spare capacity for a redirect. `place` looks up a member's endpoints; members without any are
    /// omitted.
    pub fn refer<E>(
        &self,
        me: PeerId,
        initiator: PeerId,
        random: Random<'_>,
        place: impl Fn(PeerId) -> Option<E>,
    ) -> Vec<(PeerId, E)> {
        let available =
            self.others(me).filter(|(peer, known)| known.reachable && known.degree < BUSY_DEGREE && *peer != initiator);
        let mut available: Vec<PeerId> = available.map(|(peer, _)| peer).collect();
        let mut named = Vec::new();
        while named.len() < MAX_REDIRECT_PEERS && !available.is_empty() {
            let peer = available.swap_remove((random() % available.len() as u64) as usize);
            named.extend(place(peer).map(|place| (peer, place)));
        }
        named
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ConnectionRequest = ConnectionRequest { named: true, alone: true, insists: false };
    const RETRY: ConnectionRequest = ConnectionRequest { insists: true, ..FIRST };

    fn peer(number: usize) -> PeerId {
        PeerId((number as u128).to_be_bytes())
    }

    fn sites(count: usize) -> Vec<LinkInfo> {
        let site = |number| LinkInfo { peer: peer(number), ours: false, inbound: true, named: true, alone: true };
        (0..count).map(site).collect()
    }

    #[test]
    fn a_redirected_node_is_admitted_above_the_quotas_at_its_second_retry() {
        let now = Instant::now();
        let (mut hub, links) = (LinkManager::new(peer(5000), now), sites(100));
        assert!(!hub.knock(now, peer(2000), FIRST, false, &links));
        assert!(!hub.knock(now, peer(2000), RETRY, false, &links));
        let connected = ConnectionRequest { named: false, alone: false, insists: true };
        assert!(!hub.knock(now, peer(2000), connected, false, &links));
        assert!(hub.knock(now, peer(2000), RETRY, false, &links));
        assert!(!hub.is_refusing(now), "a redirect is no refusal");
    }

    #[test]
    fn a_hub_at_its_limit_refuses_and_reports_it() {
        let now = Instant::now();
        let (mut hub, links) = (LinkManager::new(peer(5000), now), sites(MAX_HUB_LINKS - 1));
        assert!(hub.knock(now, peer(2000), RETRY, false, &links) && !hub.is_refusing(now));
        assert!(!hub.knock(now, peer(2001), RETRY, false, &links), "the last slot is reserved");
        assert!(hub.is_refusing(now) && !hub.is_refusing(now + REFUSAL_MEMORY));
    }
}
