//! Peer authentication and cluster revocation.
//!
//! A mesh secret admits a peer to any cluster; a cluster secret admits it to that cluster only. Each peer publishes
//! authenticators (HMACs) over its key and cluster name ([`meshwork_identity::authenticator`]). They are verified on every
//! change, regardless of which node relayed them.
//!
//! Invariants:
//! - A peer's entries are used only while its authenticators verify.
//! - The holder of a cluster secret can neither claim another cluster nor revoke any, and declares only ranges
//!   to which its cluster is [bound](super::bindings).
//! - Every node that learns of a revocation stores, enforces and republishes it. The higher revision wins.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ipnet::IpNet;
use meshwork_api::connection::Terms;
use meshwork_api::event::EventKind;
use meshwork_credentials::keychain::{Enrollment, Entitlement};
use meshwork_credentials::trust::Registry;
use meshwork_gossip::Gossip;
use meshwork_identity::authenticator::{self, Membership};
use meshwork_identity::{KeyId, Secrets};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::{AffiliationRecord, Affiliations, RevocationRecord, Revocations};
use meshwork_wire::record::PeerRecord;

use super::bindings::Bindings;
use super::connected::{Announcements, Connected, SideId, is_scope, proved_keys};
use super::names::label;
use crate::config::Config;
use crate::observe::log::EventLog;

/// The gossip bytes for revocations of clusters whose secret this node lacks. Every node republishes all of them.
const MAX_REVOCATION_BYTES: usize = 8 << 10;
const BYTES_BESIDE_NAME: usize = 100;

/// The highest revision that is accepted from a peer rises by this much with each revoked identity, so that revoking the author
/// of the highest makes room for a higher one.
const REVISION_STRIDE: u64 = 1 << 32;

pub(crate) struct Trust {
    secrets: Secrets,
    pub(super) bindings: Bindings,
    pub(super) connected: Connected,
    pub(super) registry: Registry,
    /// The parts of the edge range that this node routes.
    pub(super) edge_ranges: Vec<IpNet>,
    /// The identities that the keyrings or the registry revoke.
    revoked: BTreeSet<PeerId>,
    /// The admitted nodes of connected meshes.
    connections: BTreeMap<PeerId, SideId>,
    revocations: BTreeMap<String, RevocationRecord>,
    /// Peers that prove no secret for the cluster that they claim. Their entries are ignored.
    refused: BTreeMap<PeerId, Refusal>,
    /// Peers that publish entries, but no record to authenticate. Their entries are ignored too.
    without_record: BTreeSet<PeerId>,
    /// Peers of revoked clusters, and former members without an accepted secret. Their records are still read.
    revoked_peers: BTreeSet<PeerId>,
    /// Peers that hold cluster secrets only.
    cluster_keys: BTreeMap<PeerId, Vec<KeyId>>,
    /// The cluster of those peers and of revoked ones. It outlasts their proof, which they could withdraw to escape.
    confined_to: BTreeMap<PeerId, String>,
    /// A peer rejected this node as revoked, and no other cluster has accepted it since.
    own_cluster_revoked: bool,
    enrollment: Enrollment,
    /// The member that says that this node's identity is revoked.
    revoked_by: Option<PeerId>,
}

/// What a refused peer claims.
pub(crate) struct Refusal {
    pub(super) nickname: String,
    pub(super) cluster: String,
    standing: Membership,
    /// A range that it declares and that its cluster may not use, and those that it may.
    forbidden_range: Option<(IpNet, String)>,
    /// Why its certificate does not admit it.
    mismatch: Option<String>,
}

impl Refusal {
    /// Whether the peer holds the secret of one cluster and claims another.
    pub(crate) fn is_wrong_cluster(&self) -> bool {
        matches!(self.standing, Membership::OfAnother(_))
    }

    /// Whether the peer holds an accepted secret, and so is refused for its settings.
    pub(super) fn is_misconfigured(&self) -> bool {
        self.mismatch.is_none() && matches!(self.standing, Membership::OfAnother(_) | Membership::Member(_))
    }

    /// Whether the peer holds an accepted secret, but no matching certificate.
    pub(crate) fn is_uncertified(&self) -> bool {
        self.mismatch.is_some() && matches!(self.standing, Membership::Member(_))
    }

    /// The cluster whose secret the peer holds, or else the one that it claims.
    pub(super) fn actual_cluster(&self) -> &str {
        if let Membership::OfAnother(actual) = &self.standing { actual } else { &self.cluster }
    }

    pub(crate) fn reason(&self) -> String {
        let claimed = &self.cluster;
        match (&self.standing, &self.forbidden_range) {
            (Membership::Member(_), _) if let Some(mismatch) = &self.mismatch => {
                format!("{mismatch}; see `meshctl trust status`")
            }
            (_, Some((range, bound))) => format!(
                "its range {range} is not among those of cluster {claimed} ({bound}); correct its --ipam-range, or, if the \
                 cluster is meant to use it, list all its ranges with --cluster-range {claimed}=CIDR on every node outside it"
            ),
            (Membership::OfAnother(actual), _) => format!(
                "it has the secret of cluster {actual} but claims to be in cluster {claimed}; start it with --cluster \
                 {actual}, or give it the secret of its own cluster"
            ),
            _ => format!("it has no secret that this node accepts for cluster {claimed}"),
        }
    }
}

impl Trust {
    pub(crate) fn new(secrets: Secrets, revocations: BTreeMap<String, RevocationRecord>) -> Self {
        let (refused, without_record, revoked_peers, cluster_keys, enrollment, revoked_by) = Default::default();
        Self {
            secrets,
            bindings: Bindings::default(),
            connected: Connected::default(),
            registry: Registry::default(),
            edge_ranges: Vec::new(),
            revoked: BTreeSet::new(),
            connections: BTreeMap::new(),
            revocations,
            refused,
            without_record,
            revoked_peers,
            cluster_keys,
            confined_to: BTreeMap::new(),
            own_cluster_revoked: false,
            enrollment,
            revoked_by,
        }
    }

    pub(crate) fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The peers in gossip that are excluded.
    pub(super) fn unproven(&self) -> impl Iterator<Item = PeerId> {
        self.refused.keys().chain(&self.without_record).chain(&self.revoked_peers).copied()
    }

    /// The number of identities and clusters that were ever revoked.
    pub(super) fn revocation_count(&self) -> usize {
        self.revoked.len() + self.revocations.len()
    }

    /// Whether a rotated keyring lists a peer as a holder of the mesh secret.
    pub(super) fn is_mesh_entitled(&self, peer: PeerId) -> bool {
        self.entitlement(peer).is_some_and(|own| own.cluster.is_none())
    }

    /// Whether a peer must get no traffic.
    pub(crate) fn excludes(&self, peer: PeerId) -> bool {
        self.refuses(peer) || self.revoked_peers.contains(&peer) || self.is_revoked_identity(peer)
    }

    pub(crate) fn revoked_identities(&self) -> &BTreeSet<PeerId> {
        &self.revoked
    }

    pub(crate) fn is_revoked_identity(&self, peer: PeerId) -> bool {
        self.revoked.contains(&peer)
    }

    /// Whether a peer is admitted and entitled to a rotated secret.
    pub(crate) fn is_enrolled(&self, peer: PeerId) -> bool {
        self.entitlement(peer).is_some_and(|own| self.secrets.by_key_id(own.key_id).is_some()) && !self.excludes(peer)
    }

    fn entitlement(&self, peer: PeerId) -> Option<&Entitlement> {
        self.enrollment.members.get(&peer).filter(|own| own.matches(&self.secrets))
    }

    pub(super) fn revoked_by(&self) -> Option<PeerId> {
        self.revoked_by
    }

    pub(super) fn set_revoked_by(&mut self, peer: PeerId) {
        self.revoked_by = Some(peer);
    }

    pub(super) fn set_enrollment(&mut self, enrollment: Enrollment) {
        self.enrollment = enrollment;
    }

    /// Returns the newly revoked identities.
    pub(super) fn update_revoked(&mut self, me: PeerId) -> Vec<PeerId> {
        let all = self.registry.revoked().iter().filter(|peer| **peer != me).chain(&self.enrollment.revoked);
        let before = std::mem::replace(&mut self.revoked, all.copied().collect());
        self.revoked.difference(&before).copied().collect()
    }

    /// Whether a peer's entries and messages must be ignored.
    pub(crate) fn refuses(&self, peer: PeerId) -> bool {
        self.refused.contains_key(&peer) || self.without_record.contains(&peer)
    }

    pub(crate) fn refusal(&self, peer: PeerId) -> Option<&Refusal> {
        self.refused.get(&peer)
    }

    /// The cluster secrets to use with a peer; empty if it holds a mesh secret.
    pub(crate) fn cluster_keys(&self, peer: PeerId) -> &[KeyId] {
        self.cluster_keys.get(&peer).map(Vec::as_slice).unwrap_or_default()
    }

    /// The only cluster about which a peer may write.
    pub(super) fn confined_to(&self, peer: PeerId) -> Option<&str> {
        self.confined_to.get(&peer).map(String::as_str)
    }

    pub(crate) fn is_revoked(&self, cluster: &str) -> bool {
        self.revocations.get(cluster).is_some_and(|known| known.is_cut)
    }

    /// Whether a revocation record from a peer is new, within the limits and authentic.
    pub(crate) fn accepts_revocation(&self, cluster: &str, record: &RevocationRecord) -> bool {
        let is_new = match self.revocations.get(cluster) {
            Some(known) => (known.revision, known.is_cut) < (record.revision, record.is_cut),
            None if self.has_secret_for(cluster) => true,
            None => {
                let names = self.revocations.keys().map(String::as_str).chain([cluster]);
                names.map(|name| name.len() + BYTES_BESIDE_NAME).sum::<usize>() <= MAX_REVOCATION_BYTES
            }
        };
        let ceiling = REVISION_STRIDE * (self.revoked.len() as u64 + 1);
        is_new && record.revision <= ceiling && authenticator::verify_revocation(&self.secrets, cluster, record)
    }

    /// Creates the next revocation record for a cluster.
    pub(crate) fn next_revocation(&self, cluster: &str, revoked: bool) -> RevocationRecord {
        let revision = self.revocations.get(cluster).map_or(1, |known| known.revision + 1);
        authenticator::sign_revocation(&self.secrets, cluster, revision, revoked)
    }

    pub(crate) fn has_mesh_secret(&self, peer: PeerId) -> bool {
        !self.excludes(peer) && !self.cluster_keys.contains_key(&peer)
    }

    pub(super) fn has_secret_for(&self, cluster: &str) -> bool {
        self.secrets.clusters().any(|known| known == cluster)
    }

    /// The names in `--cluster-secret`.
    pub(super) fn restricted_clusters(&self) -> impl Iterator<Item = &str> {
        self.secrets.clusters().filter(|name| !is_scope(name))
    }

    pub(crate) fn connection_of(&self, peer: PeerId) -> Option<SideId> {
        self.connections.get(&peer).copied()
    }

    pub(super) fn terms_of(&self, peer: PeerId) -> Option<&Terms> {
        let id = self.connection_of(peer)?;
        self.connected.active.iter().find(|(known, _)| *known == id).map(|(_, terms)| terms)
    }

    /// Clusters with a secret or a revocation record.
    pub(super) fn clusters(&self) -> impl Iterator<Item = &str> {
        self.restricted_clusters().chain(self.revocations.keys().map(String::as_str))
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = (&PeerId, &Refusal)> {
        self.refused.iter()
    }

    /// Peers that have no accepted secret.
    pub(super) fn without_secret(&self) -> impl Iterator<Item = PeerId> {
        let strangers =
            self.refused.iter().filter(|(_, it)| it.standing == Membership::Stranger && it.mismatch.is_none());
        strangers
            .map(|(peer, _)| peer)
            .chain(&self.revoked_peers)
            .copied()
            .filter(|peer| !self.is_revoked_identity(*peer) && !self.is_limited(*peer))
    }

    pub(super) fn is_own_cluster_revoked(&self) -> bool {
        self.own_cluster_revoked
    }

    pub(super) fn set_own_cluster_revoked(&mut self, revoked: bool) {
        self.own_cluster_revoked = revoked;
    }

    pub(super) fn set_secrets(&mut self, secrets: Secrets) {
        self.secrets = secrets.cutting(|cluster| self.is_revoked(cluster));
    }

    pub(super) fn set_revocation(&mut self, cluster: &str, record: RevocationRecord) {
        self.revocations.insert(cluster.to_owned(), record);
    }

    /// Publishes this node's authenticators and all revocations.
    pub(super) fn publish(&self, now: Instant, gossip: &mut Gossip, config: &Config) {
        let affiliation = AffiliationRecord {
            uid: config.cluster_uid.clone(),
            services: config.service_ranges.clone(),
            vouchers: authenticator::sign_member(&self.secrets, &gossip.public_key(), &config.cluster),
        };
        let mut published = gossip.put::<Affiliations>(now, &(), &affiliation);
        for (cluster, known) in &self.revocations {
            let record = authenticator::sign_revocation(&self.secrets, cluster, known.revision, known.is_cut);
            published = published.and(gossip.put::<Revocations>(now, cluster, &record));
        }
        if let Err(error) = published {
            tracing::error!(%error, "failed to publish cluster membership or revocations");
        }
    }

    pub(super) fn refuse_without_record(&mut self, peer: PeerId) {
        self.without_record.insert(peer);
    }

    /// Drops what is known about a peer that has left gossip.
    pub(super) fn forget(&mut self, peer: PeerId) {
        self.confined_to.remove(&peer);
        self.reset_standing(peer);
    }

    fn reset_standing(&mut self, peer: PeerId) -> Option<Refusal> {
        self.without_record.remove(&peer);
        self.cluster_keys.remove(&peer);
        self.connections.remove(&peer);
        self.revoked_peers.remove(&peer);
        self.refused.remove(&peer)
    }

    /// Authenticates a peer, which this node has admitted before if `was_member`. Returns whether its record may be used.
    pub(super) fn admit(
        &mut self,
        gossip: &Gossip,
        events: &EventLog,
        peer: PeerId,
        record: &PeerRecord,
        was_member: bool,
    ) -> bool {
        let before = self.reset_standing(peer);
        let standing = match self.standing(gossip, peer, &record.cluster) {
            Membership::CutOff if self.is_of_other_mesh(gossip, peer) => Membership::Stranger,
            Membership::Stranger if let Some((id, keys)) = self.prove_connection(gossip, peer, &record.cluster) => {
                self.confined_to.insert(peer, id.scope());
                self.cluster_keys.insert(peer, keys);
                self.connections.insert(peer, id);
                return true;
            }
            standing => standing,
        };
        let is_restricted = match &standing {
            Membership::Member(keys) => !keys.is_empty() && keys.iter().all(|key| self.secrets.limit(*key).is_some()),
            Membership::CutOff => true,
            Membership::OfAnother(_) | Membership::Stranger => false,
        };
        match &standing {
            Membership::Member(_) if is_restricted => drop(self.confined_to.insert(peer, record.cluster.clone())),
            Membership::Member(_) => drop(self.confined_to.remove(&peer)),
            Membership::CutOff => _ = self.confined_to.entry(peer).or_insert_with(|| record.cluster.clone()),
            Membership::OfAnother(_) | Membership::Stranger => {}
        }
        let mut ranges = record.ranges.of_each_family().into_iter();
        let cluster = self.confined_to(peer).unwrap_or_default();
        // An edge host of a restricted cluster is outside the ranges to which that is bound.
        let is_certified = |range| self.registry.claims(peer).and_then(|it| self.registry.own_range(it)) == Some(range);
        let forbidden_range =
            ranges.find(|range| is_restricted && !self.bindings.permits(cluster, *range) && !is_certified(*range));
        let forbidden_range = forbidden_range.map(|range| (range, self.bindings.describe(cluster)));
        let needs_certificate = self.enforces() && peer != gossip.peer_id() && !self.is_revoked_identity(peer);
        let mismatch = needs_certificate.then(|| self.mismatch(peer, record)).flatten();
        let is_within = forbidden_range.is_none() && mismatch.is_none();
        match standing {
            Membership::Member(keys) if is_within => {
                if is_restricted {
                    self.cluster_keys.insert(peer, keys);
                }
            }
            Membership::CutOff if is_within => drop(self.revoked_peers.insert(peer)),
            // The peer missed a secret rotation or was excluded by it. Its blocks can still be taken over.
            Membership::Stranger if was_member && is_within && self.restricted_clusters().next().is_none() => {
                self.revoked_peers.insert(peer);
            }
            standing => {
                let (nickname, cluster) = (record.nickname.clone(), record.cluster.clone());
                let refusal = Refusal { nickname, cluster, standing, forbidden_range, mismatch };
                // Connected meshes relay the nodes of their other connections.
                let is_expected = self.connected.was_ever_used() && !refusal.is_misconfigured();
                // A certificate often arrives shortly after its node's record.
                if !is_expected
                    && refusal.mismatch.is_none()
                    && before.is_none_or(|before| before.standing != refusal.standing)
                {
                    let (name, reason) = (label(peer, &record.nickname), refusal.reason());
                    tracing::warn!(peer = name, reason, "peer refused");
                    events.record(EventKind::MemberRefused { peer }, &name, &reason);
                }
                self.refused.insert(peer, refusal);
                return false;
            }
        }
        true
    }

    /// The connections of which a peer claims to be on the other side.
    fn claimed_connections(&self, gossip: &Gossip, peer: PeerId) -> impl Iterator<Item = SideId> {
        let announced = gossip.get::<Announcements>(peer, &()).unwrap_or_default().active;
        let own = self.connected.active.iter().map(|(id, _)| id).chain(self.connected.removed.keys());
        own.copied().filter(move |id| announced.contains_key(&id.opposite()))
    }

    fn is_of_other_mesh(&self, gossip: &Gossip, peer: PeerId) -> bool {
        self.connected.revoked.contains(&peer)
            || self.confined_to(peer).is_some_and(is_scope)
            || self.claimed_connections(gossip, peer).next().is_some()
    }

    fn prove_connection(&self, gossip: &Gossip, peer: PeerId, cluster: &str) -> Option<(SideId, Vec<KeyId>)> {
        let (key, shown) = (gossip.member(peer)?.public_key, gossip.get::<Affiliations>(peer, &())?.vouchers);
        self.claimed_connections(gossip, peer).find_map(|id| {
            let mut keys = proved_keys(&self.secrets, id, (&key, cluster, &shown));
            let entitled = self.entitlement(peer).filter(|own| keys.is_empty() && own.cluster == Some(id.scope()));
            keys.extend(entitled.map(|own| own.key_id));
            (!keys.is_empty()).then_some((id, keys))
        })
    }

    /// A member that has missed a rotation stays a member, so that it is still dialled and keeps its addresses. It can open no link or
    /// session until it has caught up.
    fn standing(&self, gossip: &Gossip, peer: PeerId, cluster: &str) -> Membership {
        if self.is_revoked_identity(peer) {
            return Membership::CutOff;
        }
        if is_scope(cluster) {
            return Membership::Stranger;
        }
        let entitled = self.entitlement(peer).filter(|own| own.cluster.as_ref().is_none_or(|limit| limit == cluster));
        let entitled = entitled.map(|own| own.key_id);
        match (self.verify(gossip, peer, cluster), entitled) {
            (Membership::Stranger, Some(key_id)) if self.secrets.by_key_id(key_id).is_some() => {
                Membership::Member(vec![key_id])
            }
            (Membership::Stranger, Some(_)) => Membership::CutOff,
            (standing, _) => standing,
        }
    }

    fn verify(&self, gossip: &Gossip, peer: PeerId, cluster: &str) -> Membership {
        let Some(member) = gossip.member(peer) else { return Membership::Member(Vec::new()) };
        match gossip.get::<Affiliations>(peer, &()) {
            Some(affiliation) => {
                match authenticator::verify_member(&self.secrets, &member.public_key, cluster, &affiliation.vouchers) {
                    Membership::OfAnother(name) if is_scope(&name) => Membership::Stranger,
                    standing => standing,
                }
            }
            None => Membership::Stranger,
        }
    }
}
