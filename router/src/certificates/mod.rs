//! The event loop's part in a locked mesh: it replicates the registry, and signs with this node's identity.
//!
//! `membership` and `access` enforce certificates, and `credentials` saves them.

pub(crate) mod report;
mod signing;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_credentials::trust::{Changes, Replication, Source};
use meshwork_identity::Identity;
use meshwork_wire::PeerId;
use tokio::sync::Notify;

use crate::datapath::prefixes::subtract_all;
use crate::membership::certified::{TrustState, TrustStates};
use crate::membership::{Access, Mesh, OwnedStore};
use crate::peering::links::Links;
use crate::support::random;

/// The topic of gossip messages.
pub(crate) const TRUST_TOPIC: u16 = 4;
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// One review in this many also asks a peer that seems current, which repairs a lost notice.
const REVIEWS_PER_SAMPLE: u64 = 30;

impl OwnedStore for TrustStates {
    type Writer = Certificates;
}

pub(crate) struct Certificates {
    identity: Arc<Identity>,
    replication: Replication,
    /// The peers whose entry may differ from what this node expects.
    differing: BTreeSet<PeerId>,
    /// Neighbours whose gossip has arrived, but not yet the certificates by which it counts.
    synced: BTreeSet<PeerId>,
    review_at: Instant,
    /// When the neighbours must hear of a change at the latest.
    notify_by: Option<Instant>,
    unsaved: Arc<Notify>,
}

impl Certificates {
    pub(crate) fn new(now: Instant, mesh: &mut Mesh, identity: Arc<Identity>) -> Self {
        publish(now, mesh);
        let (replication, (differing, synced, unsaved)) =
            (Replication::new(mesh.trust().registry(), random::number()), Default::default());
        Self { identity, replication, differing, synced, review_at: now, notify_by: None, unsaved }
    }

    /// Notified when the registry has to be saved.
    pub(crate) fn watch(&self) -> Arc<Notify> {
        Arc::clone(&self.unsaved)
    }

    pub(crate) fn peer_changed(&mut self, peer: PeerId) {
        self.differing.insert(peer);
    }

    /// A neighbour has sent all of its gossip. [`Self::take_synced`] returns it once that can be judged.
    pub(crate) fn peer_synced(&mut self, mesh: &Mesh, peer: PeerId) {
        self.synced.insert(peer);
        if state_of(mesh, peer).is_some() && !mesh.is_in_other_mesh(peer) {
            self.replication.notify(peer);
        }
    }

    /// Returns the neighbours whose first exchange is complete. The allocator would otherwise take a mesh of nodes whose
    /// certificates are still on their way for an empty one.
    pub(crate) fn take_synced(&mut self, mesh: &Mesh) -> Vec<PeerId> {
        let is_complete = |peer: &PeerId| {
            let is_source = mesh.trust().enforces() && state_of(mesh, *peer).is_some() && !mesh.is_in_other_mesh(*peer);
            !mesh.trust().refuses(*peer) && (!is_source || self.replication.has_read(*peer))
        };
        self.synced.extract_if(.., is_complete).collect()
    }

    /// A neighbour is heard even without a certificate, because it may be this node that lacks the document.
    pub(crate) fn handle_message(
        &mut self,
        now: Instant,
        mesh: &mut Mesh,
        links: &Links,
        from: PeerId,
        payload: &[u8],
    ) {
        let is_known = links.contains(from) || mesh.gossip().grants(from, Access::Member);
        if is_known
            && !mesh.is_in_other_mesh(from)
            && !mesh.trust().is_revoked_identity(from)
            && mesh.claimed_names(from).is_some()
        {
            let source = if mesh.gossip().grants(from, Access::MeshSecret) { Source::Member } else { Source::Stranger };
            self.replication.receive(now, mesh.registry_mut(), (from, source), payload);
        }
    }

    /// Sends what is due, and returns the changes that the other components have yet to see.
    pub(crate) fn update(&mut self, now: Instant, mesh: &mut Mesh, links: &Links) -> Option<Changes> {
        let (changes, grace) = (mesh.registry_mut().take_changes(), mesh.gossip().backoff() * 2);
        self.replication.set_grace(grace);
        if let Some(changes) = &changes {
            publish(now, mesh);
            self.unsaved.notify_one();
            self.differing.extend(&changes.subjects);
            // One notice can cover several pages of certificates.
            let delay = if changes.root || changes.revocations { Duration::ZERO } else { REVIEW_INTERVAL + grace };
            self.notify_by = Some(self.notify_by.map_or(now + delay, |by| by.min(now + delay)));
        }
        if self.notify_by.take_if(|by| now >= *by || !self.replication.is_reading(now)).is_some() {
            links.peers().filter(|peer| !mesh.is_in_other_mesh(*peer)).for_each(|peer| self.replication.notify(peer));
        }
        if now >= self.review_at {
            self.review_at = now + REVIEW_INTERVAL + grace;
            self.review(mesh, links);
        }
        for (peer, message) in self.replication.poll(now, mesh.trust().registry()) {
            mesh.writer::<Self>().send(now, peer, TRUST_TOPIC, message);
        }
        changes
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.replication.poll_timeout(now)
    }

    /// Reaches past neighbours that do not pass documents on, such as older releases and connected meshes.
    fn review(&mut self, mesh: &Mesh, links: &Links) {
        let (registry, own) = (mesh.trust().registry(), state_of(mesh, mesh.me()));
        let is_usable = |peer| {
            let is_known = links.contains(peer) || mesh.gossip().grants(peer, Access::Member);
            is_known && mesh.is_alive(peer) && !mesh.is_in_other_mesh(peer)
        };
        let expected = |peer| own.map(|own| TrustState { certificate: registry.certificate_id(peer), ..own });
        self.replication.retain(is_usable);
        self.synced.retain(|peer| links.contains(*peer));
        self.differing.retain(|peer| {
            is_usable(*peer) && mesh.gossip().get::<TrustStates>(*peer, &()).is_some_and(|it| it != expected(*peer))
        });
        let mut peers = Vec::from_iter((&self.differing | &self.synced).into_iter().filter(|peer| is_usable(*peer)));
        if own.is_some() && random::number().is_multiple_of(REVIEWS_PER_SAMPLE) {
            peers = mesh.reachable().map(|(peer, _)| peer).filter(|peer| is_usable(*peer)).collect();
        }
        if let Some(peer) = peers.get(random::number() as usize % peers.len().max(1)) {
            self.replication.notify(*peer);
        }
    }
}

/// The parts of the edge range that no setting routes. It hides other uses of those addresses, so it waits for the first host.
pub(crate) fn edge_ranges(mesh: &Mesh) -> Vec<IpNet> {
    let registry = mesh.trust().registry();
    let routed = [mesh.config().overlay_ranges(), mesh.connected().ranges.clone()].concat();
    subtract_all(registry.root().filter(|_| registry.has_edge_hosts()).map(|root| root.edge_range.into()), &routed)
}

fn state_of(mesh: &Mesh, node: PeerId) -> Option<TrustState> {
    mesh.gossip().get::<TrustStates>(node, &()).flatten()
}

fn publish(now: Instant, mesh: &mut Mesh) {
    let registry = mesh.trust().registry();
    let (authority, certificate) = (registry.authority_digest(), registry.certificate_id(mesh.me()));
    let state = registry.root_id().map(|root| TrustState { root, authority, certificate });
    if let Err(error) = mesh.writer::<Certificates>().put::<TrustStates>(now, &(), &state) {
        tracing::error!(%error, "failed to publish this node's root");
    }
}
