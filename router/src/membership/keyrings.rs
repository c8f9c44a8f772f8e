//! Connects the keyrings to gossip: publishes this node's status, and shows the peers'.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use meshwork_credentials::keychain::Enrollment;
use meshwork_credentials::status::{Peer, Presence, SecretStatus, SecretStatuses};
use meshwork_gossip::Member;
use meshwork_identity::authenticator::{Membership, verify_member};
use meshwork_identity::{PublicKey, Secret, Secrets};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::{Affiliations, Authenticator};
use meshwork_wire::record::Peers;
use tokio::sync::Notify;

use super::connected::Connected;
use super::{Mesh, OwnedStore, StoreWriter};

pub(crate) struct StatusPublisher;

impl OwnedStore for SecretStatuses {
    type Writer = StatusPublisher;
}

/// What the event loop takes from the keyrings.
pub(crate) struct KeyringUpdate {
    pub(crate) secrets: Secrets,
    pub(crate) enrollment: Enrollment,
    pub(crate) statuses: Vec<SecretStatus>,
    pub(crate) connected: Connected,
}

pub(crate) fn publish(now: Instant, mesh: &mut StoreWriter<'_, StatusPublisher>, statuses: Vec<SecretStatus>) {
    if let Err(error) = mesh.put::<SecretStatuses>(now, &(), &statuses) {
        tracing::error!(%error, "failed to publish the state of this node's secrets");
    }
}

/// How a peer shows which secrets it holds.
struct Evidence {
    key: PublicKey,
    cluster: String,
    shown: Vec<Authenticator>,
}

/// The peers that have changed since the task that rotates secrets last asked.
#[derive(Default)]
pub(crate) struct ChangedPeers {
    peers: BTreeSet<PeerId>,
    wake: Arc<Notify>,
}

impl ChangedPeers {
    pub(crate) fn insert(&mut self, peer: PeerId) {
        // Without that task, nothing would empty the set.
        if Arc::strong_count(&self.wake) > 1 {
            self.peers.insert(peer);
            self.wake.notify_one();
        }
    }

    /// Starts recording. The result is notified of each change.
    pub(crate) fn watch(&self) -> Arc<Notify> {
        Arc::clone(&self.wake)
    }

    /// A view of those peers alone, without neighbours.
    pub(crate) fn take(&mut self, mesh: &Mesh) -> PeerView {
        let changed = std::mem::take(&mut self.peers);
        let remembered = changed.iter().filter(|peer| mesh.remembered().contains_key(*peer));
        let members = changed.iter().filter_map(|peer| mesh.gossip().member(*peer));
        PeerView::of(mesh, members, remembered).with_forgotten(mesh, changed.iter().copied())
    }
}

/// A snapshot of some or all peers.
pub(crate) struct PeerView {
    pub(crate) peers: Vec<Peer>,
    /// The addresses of neighbours' control links.
    pub(crate) neighbours: BTreeMap<PeerId, SocketAddr>,
    pub(crate) endpoints: BTreeMap<PeerId, Vec<SocketAddr>>,
    evidence: BTreeMap<PeerId, Evidence>,
}

impl PeerView {
    pub(crate) fn new(mesh: &Mesh, neighbours: Vec<(PeerId, SocketAddr)>) -> Self {
        let all = Self::of(mesh, mesh.gossip().members(), mesh.remembered().keys());
        Self {
            neighbours: neighbours.into_iter().collect(),
            ..all.with_forgotten(mesh, mesh.removals().ever_removed())
        }
    }

    /// Adds the removed peers among `ids` that gossip has forgotten, so that they leave the keyrings too.
    fn with_forgotten(mut self, mesh: &Mesh, ids: impl Iterator<Item = PeerId>) -> Self {
        let is_known =
            |id: &PeerId| *id == mesh.me() || mesh.gossip().member(*id).is_some() || mesh.remembered().contains_key(id);
        let gone = ids.filter(|id| mesh.removals().was_ever_removed(*id) && !is_known(id));
        self.peers.extend(gone.map(|id| Peer { id, state: Presence::Removed, statuses: None }));
        self
    }

    fn of<'a>(
        mesh: &Mesh,
        members: impl Iterator<Item = Member>,
        remembered: impl Iterator<Item = &'a PeerId>,
    ) -> Self {
        let (gossip, mut peers, mut evidence, mut endpoints) =
            (mesh.gossip(), Vec::new(), BTreeMap::new(), BTreeMap::new());
        let is_out = |id| mesh.removals().contains(id) || mesh.trust().registry().revoked().contains(&id);
        let unless_removed = |id, state| if is_out(id) { Presence::Removed } else { state };
        for member in members
            .filter(|it| it.id != mesh.me() && !mesh.trust().refusal(it.id).is_some_and(|it| it.is_uncertified()))
        {
            let (id, Some((_, cluster))) = (member.id, mesh.claimed_names(member.id)) else { continue };
            let state = unless_removed(id, if mesh.is_alive(id) { Presence::Alive } else { Presence::Offline });
            peers.push(Peer { id, state, statuses: gossip.get::<SecretStatuses>(id, &()) });
            endpoints.extend(mesh.record(id).map(|record| (id, record.endpoints.clone())));
            let shown = gossip.get::<Affiliations>(id, &()).unwrap_or_default().vouchers;
            // A connected mesh has another name here than the one that it authenticates.
            let published = mesh.trust().connection_of(id).and_then(|_| gossip.get::<Peers>(id, &()));
            let cluster = published.map_or_else(|| cluster.to_owned(), |record| record.cluster);
            evidence.insert(id, Evidence { key: member.public_key, cluster, shown });
        }
        for id in remembered {
            peers.push(Peer { id: *id, state: unless_removed(*id, Presence::Remembered), statuses: None });
        }
        Self { peers, neighbours: BTreeMap::new(), endpoints, evidence }
    }

    /// Whether a peer's authenticators prove `secret`. A peer that is known only from disk proves nothing.
    pub(crate) fn proves(&self, peer: PeerId, secret: &Secret) -> bool {
        self.evidence.get(&peer).is_some_and(|Evidence { key, cluster, shown }| {
            let only = Secrets::new(vec![secret.clone()]).expect("one secret is a valid list");
            matches!(verify_member(&only, key, cluster, shown), Membership::Member(_))
        })
    }

    /// Whether a peer shows a secret that this node does not have.
    pub(crate) fn has_other_secret(&self, peer: PeerId, is_known: impl Fn([u8; 4]) -> bool) -> bool {
        matches!(self.evidence.get(&peer), Some(Evidence { shown, .. }) if shown.iter().any(|one| !is_known(one.key_id)))
    }
}
