//! Decides which peers to dial and which connection requests to accept, with gossip's neighbour selection and dialer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};
use meshwork_gossip::Event;
use meshwork_gossip::limits::{EAGER_MESH_SIZE, MAX_HUB_LINKS, MIN_LINKS};
use meshwork_gossip::neighbours::{ConnectionRequest, LinkInfo, LinkManager, LocalLink, LocalLinks};
use meshwork_wire::PeerId;

use super::control::dialer::{Dialer, Due, TargetKey};
use super::control::{Answer, Direction, LinkError, LinkRequest, MAX_REDIRECT_ENDPOINTS, Redirect};
use super::links::Links;
use super::rediscovery::Rediscovery;
use super::worked::WorkedAddresses;
use crate::membership::Mesh;
use crate::membership::names::with_nicknames;
use crate::observe::log::truncated;
use crate::support::random::{self, jitter};

/// How long after an overload reviews resume, as a multiple of gossip's backoff.
const REVIEW_BACKOFF_FACTOR: u32 = 3;

/// The longest pause between reviews, in the same unit.
const MAX_REVIEW_BACKOFF_FACTOR: u32 = 30;

/// The peers of a redirect are dialled this far apart until one accepts, as in Happy Eyeballs (RFC 8305).
const REDIRECT_STAGGER: Duration = Duration::from_millis(750);

pub(super) struct Neighbours {
    pub(super) dialer: Dialer,
    choice: LinkManager,
    rediscovery: Rediscovery,
    pub(super) worked: WorkedAddresses,
    /// Never dialled, even if a peer advertises the same address.
    own_endpoints: Vec<SocketAddr>,
    redirects: u64,
    /// Configured targets that redirected this node while it was partitioned from them, with the reason.
    early_retries: BTreeMap<TargetKey, String>,
    reviewed_at: Instant,
    /// Postpones reviews under overload.
    review_after: Instant,
}

impl Neighbours {
    pub(super) fn new(now: Instant, mesh: &Mesh) -> Self {
        Self {
            dialer: Dialer::default(),
            choice: LinkManager::new(mesh.me(), now),
            rediscovery: Rediscovery::new(now),
            worked: WorkedAddresses::load(mesh),
            own_endpoints: Vec::new(),
            redirects: 0,
            early_retries: BTreeMap::new(),
            reviewed_at: now,
            review_after: now,
        }
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        let review = self.choice.poll_timeout().max(self.review_after).min(self.rediscovery.poll_timeout());
        self.dialer.poll_timeout().map_or(review, |dial| dial.min(review))
    }

    /// How many connection requests were redirected.
    pub(super) fn redirects(&self) -> u64 {
        self.redirects
    }

    pub(super) fn set_own_endpoints(&mut self, endpoints: Vec<SocketAddr>) {
        self.own_endpoints = endpoints;
    }

    pub(super) fn handle_gossip_event(&mut self, now: Instant, links: &Links, event: &Event) {
        let revived = self.choice.heed(now, &mut random::number, event, links.len(), |peer| links.contains(peer));
        if let Some((peer, delay)) = revived {
            self.dialer.revive(now + delay, peer);
        }
    }

    /// Dials a peer that never answered again, if it is selected.
    pub(super) fn retry(&mut self, now: Instant, links: &Links, peer: PeerId) {
        self.choice.retry(now, &mut random::number, peer, links.len());
    }

    /// Why nodes that can reach no other member are being refused.
    pub(super) fn capacity_fault(&self, now: Instant, links: &Links) -> Option<Fault> {
        let count = links.len();
        let (limit, alternative) = match count < MAX_HUB_LINKS {
            true => (
                "its gossip state has no room to publish more",
                "move floating addresses, multicast receivers or advertised routes to other nodes, or ",
            ),
            false => ("that is the limit", ""),
        };
        self.choice.is_refusing(now).then(|| {
            let cause = format!(
                "refusing nodes that can reach no other member: this node has {count} control links and {limit}"
            );
            Fault::new(code::HUB_FULL, cause).with_remedy(format!(
                "{alternative}give those nodes another reachable member with `meshctl peer connect`"
            ))
        })
    }

    /// Returns whether the peer was accepted above the connection limit.
    pub(super) fn peer_connected(&mut self, peer: PeerId) -> bool {
        self.choice.came(peer)
    }

    pub(super) fn schedule_review(&mut self, now: Instant, links: &Links) {
        self.choice.changed(now, &mut random::number, links.len());
    }

    /// Reviews the selection if that is due. Returns a peer whose link neither end needs.
    pub(super) fn review(&mut self, now: Instant, mesh: &Mesh, links: &Links) -> Option<PeerId> {
        if self.rediscovery.rotate(now, mesh) {
            self.discover(now, mesh);
        }
        // An overloaded node that is connected keeps its links, since each new one costs a handshake and a sync.
        let backoff = mesh.gossip().backoff();
        let resume =
            (now + backoff * REVIEW_BACKOFF_FACTOR).min(self.reviewed_at + backoff * MAX_REVIEW_BACKOFF_FACTOR);
        self.review_after = if links.len() >= MIN_LINKS { self.review_after.max(resume) } else { now };
        if now < self.choice.poll_timeout().max(self.review_after) {
            return None;
        }
        self.reviewed_at = now;
        let gossip = mesh.gossip();
        let (view, live) = (gossip.view().without(|peer| !mesh.is_active(peer)), gossip.live_links());
        let links = links.iter().filter(|(peer, _)| live.contains(peer)).map(|(peer, link)| {
            let dialled = link.sender.direction == Direction::Outbound;
            let is_configured = link.sender.caller.named || self.dialer.names(peer);
            (peer, LocalLink { dialled, kept: is_configured && !gossip.is_overrun(peer) })
        });
        let own = LocalLinks { links: links.collect(), trips: gossip.trips() };
        if self.choice.review(now, &mut random::number, &view, &own) {
            self.discover(now, mesh);
        }
        if !mesh.config().discovery {
            return None;
        }
        self.dialer.set_confined(self.choice.is_confined());
        let surplus = self.choice.give_up(now, &mut random::number, &own, |peer| gossip.can_spare(peer))?;
        self.dialer.given_up(now, surplus, jitter());
        Some(surplus)
    }

    /// Gives the dialer the endpoints of the selected peers.
    pub(super) fn discover(&mut self, now: Instant, mesh: &Mesh) {
        if mesh.config().discovery {
            let known = |peer, advertised: &[SocketAddr]| self.without_own(&self.worked.with(peer, advertised));
            let endpoints = |peer| Some(known(peer, &mesh.record(peer)?.endpoints));
            let wanted = self.choice.chosen().filter_map(|(peer, at)| Some((peer, (at.max(now), endpoints(peer)?))));
            let stored = self.rediscovery.targets(mesh).map(|(peer, stored)| (peer, (now, known(peer, stored))));
            let wanted = wanted.chain(stored).collect();
            self.dialer.discover(&wanted);
        }
    }

    fn without_own(&self, endpoints: &[SocketAddr]) -> Vec<SocketAddr> {
        endpoints.iter().copied().filter(|endpoint| !self.own_endpoints.contains(endpoint)).collect()
    }

    /// The targets to dial now, each with the priority that this node requests.
    pub(super) fn poll_dials(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        links: &Links,
    ) -> Vec<(TargetKey, ConnectionRequest)> {
        let mut due = self.dialer.due(now, |peer| links.contains(peer));
        due.retain(|due| !self.postpone_retry(now, mesh, links, &due.key));
        let with_priority = |Due { key, insists }| {
            // A peer that is reachable anyway need not exceed its connection limit for this node.
            let is_reachable = self.dialer.leads_to(&key).is_some_and(|peer| mesh.gossip().reaches(peer));
            let caller =
                ConnectionRequest { named: key.member().is_none() && !is_reachable, alone: links.is_empty(), insists };
            (key, self.choice.request(caller))
        };
        due.into_iter().map(with_priority).collect()
    }

    /// Postpones the early retry of a full target if its redirect has led into the mesh. In a mass start, the handshakes
    /// of these retries would starve the bootstrap node.
    fn postpone_retry(&mut self, now: Instant, mesh: &Mesh, links: &Links, key: &TargetKey) -> bool {
        let Some((reason, peer)) = self.early_retries.remove(key).zip(self.dialer.leads_to(key)) else { return false };
        let is_reached = mesh.gossip().reaches(peer);
        // A small mesh has too few retries to matter.
        if self.choice.is_apart(links.len(), is_reached) || is_reached && mesh.records().len() <= EAGER_MESH_SIZE {
            return false;
        }
        self.dialer.elsewhere(now, key, peer, &reason, !is_reached, jitter());
        if !is_reached {
            // The first sync is still running.
            self.early_retries.insert(key.clone(), reason);
        }
        true
    }

    /// Backs off from a target, or follows its redirect.
    pub(super) fn dial_failed(&mut self, now: Instant, mesh: &Mesh, links: &Links, key: &TargetKey, error: &LinkError) {
        let (target, reason) = (truncated(&key.to_string()), with_nicknames(mesh, &error.to_string()));
        if let LinkError::Elsewhere { by, referral } = error {
            let is_partitioned = self.choice.is_apart(links.len(), mesh.gossip().reaches(*by));
            tracing::info!(%target, reason, "redirected to other peers");
            self.dialer.elsewhere(now, key, *by, &reason, is_partitioned, jitter());
            if is_partitioned && key.member().is_none() {
                self.early_retries.insert(key.clone(), reason.clone());
            }
            self.choice.refused(now, &mut random::number, *by, links.len());
            // A node in the target's partition already knows the other peers.
            if is_partitioned && mesh.config().discovery {
                let others = referral.0.iter().filter(|(peer, _)| *peer != mesh.me());
                for (turn, (peer, endpoints)) in (0..).zip(others) {
                    self.dialer.refer(now + REDIRECT_STAGGER * turn, vec![(*peer, self.without_own(endpoints))]);
                }
            }
            mesh.events().record(EventKind::SentElsewhere { target: target.clone(), by: *by }, &target, &reason);
        } else if self.dialer.failed(now + mesh.gossip().backoff(), key, &reason, links.is_empty(), jitter()) {
            tracing::warn!(%target, reason, "failed to connect; retrying");
            mesh.events().record(EventKind::DialFailed { target: target.clone() }, &target, &reason);
        } else {
            tracing::debug!(%target, reason, "failed to connect again for the same reason");
        }
    }

    /// Accepts or redirects a connection request.
    pub(super) fn handle_request(&mut self, now: Instant, mesh: &Mesh, links: &Links, request: LinkRequest) {
        let LinkRequest { peer, address, caller, reply } = request;
        let is_wanted = links.contains(peer) || self.dialer.names(peer);
        let held = links.iter().map(|(peer, link)| LinkInfo {
            peer,
            ours: self.dialer.names(peer),
            inbound: link.sender.direction == Direction::Inbound,
            named: link.sender.caller.named,
            alone: link.over_limit,
        });
        self.choice.set_capacity(mesh.gossip().link_capacity());
        let answer = if self.choice.knock(now, peer, caller, is_wanted, &held.collect::<Vec<_>>()) {
            Answer::Welcome
        } else {
            tracing::debug!(peer = mesh.label(peer), %address, "connection limit reached; redirected a peer");
            self.redirects += 1;
            Answer::Elsewhere(redirect(mesh, peer, address))
        };
        // The connection may have closed.
        let _ = reply.send(answer);
    }
}

/// Picks a few peers with spare capacity. Endpoints in the initiator's address family come first.
fn redirect(mesh: &Mesh, initiator: PeerId, address: SocketAddr) -> Redirect {
    let endpoints = |peer: PeerId| {
        let mut endpoints = mesh.record(peer)?.endpoints.clone();
        endpoints.sort_by_key(|endpoint| endpoint.is_ipv4() != address.is_ipv4());
        endpoints.truncate(MAX_REDIRECT_ENDPOINTS);
        (!endpoints.is_empty()).then_some(endpoints)
    };
    Redirect(mesh.gossip().view().refer(mesh.me(), initiator, &mut random::number, endpoints))
}

#[cfg(test)]
mod tests {
    use meshwork_wire::record::{GroupRecord, Groups};

    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn a_hub_without_room_to_publish_a_link_refuses_and_reports_it() {
        let site = |byte| LinkInfo { peer: PeerId([byte; 16]), ours: false, inbound: true, named: true, alone: true };
        let (held, retry) =
            (Vec::from_iter((0..100).map(site)), ConnectionRequest { named: true, alone: true, insists: true });
        for (groups, has_room) in [(0_u32, true), (2400, false)] {
            let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
            for group in 0..groups {
                mesh.gossip_mut().put::<Groups>(now, &group.to_be_bytes().into(), &GroupRecord::default()).unwrap();
            }
            let mut hub = Neighbours::new(now, &mesh);
            hub.choice.set_capacity(mesh.gossip().link_capacity());
            assert_eq!(hub.choice.knock(now, PeerId([200; 16]), retry, false, &held), has_room);
            let fault = hub.capacity_fault(now, &Links::default());
            assert_eq!(fault.is_some_and(|fault| fault.cause.contains("no room to publish")), !has_room);
        }
    }
}
