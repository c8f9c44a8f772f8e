//! What certificates mean for the standing of peers. `certificates` replicates them, and `access` applies them to entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::IpNet;
use meshwork_api::trust::{Claims, Role, TrustMode};
use meshwork_credentials::trust::{Digest, Registry};
use meshwork_wire::PeerId;
use meshwork_wire::record::{PeerRecord, Peers, Store, StoreId};
use serde::{Deserialize, Serialize};

use super::{Confinement, Guarded, Mesh, Replica, Trust};

/// What each node's registry holds; `None` in an open mesh. A node without an entry is too old for certificates.
pub(crate) struct TrustStates;

impl Store for TrustStates {
    const ID: StoreId = StoreId(62);
    const NAME: &'static str = "trust";
    type Key = ();
    type Value = Option<TrustState>;
}

/// It omits other nodes' certificates, or every join would change every node's entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrustState {
    pub(crate) root: Digest,
    /// Covers the root and the revocations.
    pub(crate) authority: Digest,
    pub(crate) certificate: Option<Digest>,
}

/// What a writer needs in a mesh that enforces certificates, beside its [`super::Access`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Privilege {
    Administrator,
    Role(Role),
    /// It shares this node's range and is not limited.
    SameRange,
    /// Neither it nor this node is [limited](Trust::is_limited). Both ends must agree on features that bypass pod addresses.
    BothUnlimited,
}

impl Trust {
    pub(crate) const fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn enforces(&self) -> bool {
        self.registry.mode() == TrustMode::Enforce
    }

    /// The certificate that confines a peer. An administrator could replace its own, so none does.
    pub(crate) fn limits_of(&self, peer: PeerId) -> Option<&Claims> {
        self.registry.claims(peer).filter(|_| self.enforces() && !self.registry.is_administrator(peer))
    }

    /// Whether a node is confined to some namespaces or to a range of its own.
    pub(crate) fn is_limited(&self, peer: PeerId) -> bool {
        self.enforces() && self.would_limit(peer)
    }

    /// The same, whether or not certificates are enforced.
    pub(crate) fn would_limit(&self, peer: PeerId) -> bool {
        let claims = self.registry.claims(peer).filter(|_| !self.registry.is_administrator(peer));
        claims.is_some_and(|it| !it.namespaces.is_empty() || self.registry.own_range(it).is_some())
    }

    /// The identities that may link to this node, apart from connected meshes. `None` unless certificates are enforced.
    pub(crate) fn certified(&self) -> Option<Arc<BTreeSet<PeerId>>> {
        self.enforces().then(|| Arc::new(self.registry.certified().map(|(peer, _)| peer).collect()))
    }

    /// Why enforcement refuses a node with this record.
    pub(crate) fn mismatch(&self, peer: PeerId, record: &PeerRecord) -> Option<String> {
        let Some(claims) = self.registry.claims(peer) else { return Some("it has no certificate".to_owned()) };
        let range = record.ranges.of_each_family().into_iter().find(|range| !claims.has_range(*range));
        if record.nickname != claims.name {
            Some(format!("its certificate is for the name {}", claims.name))
        } else if record.cluster != claims.cluster {
            Some(format!("its certificate is for the cluster {}", claims.cluster))
        } else {
            Some(format!("its certificate does not cover its range {}", range?))
        }
    }
}

impl Replica {
    pub(crate) fn has_privilege(&self, peer: PeerId, privilege: Privilege) -> bool {
        match privilege {
            _ if !self.trust.enforces() => true,
            Privilege::Administrator => self.trust.registry.is_administrator(peer),
            Privilege::Role(role) => self.trust.registry.has_role(peer, role),
            Privilege::SameRange => {
                !self.trust.is_limited(peer)
                    && self.records.get(&peer).is_some_and(|it| it.ranges.v4 == self.config.range4)
            }
            Privilege::BothUnlimited => !self.trust.is_limited(peer) && !self.trust.is_limited(self.peer_id()),
        }
    }

    /// Whether a node publishes a matching entry, even if that does not count.
    pub(crate) fn publishes<S: Guarded>(&self, node: PeerId, is_match: impl Fn(S::Value) -> bool) -> bool {
        self.gossip.entries_of::<S>(node).any(|(_, value)| is_match(value))
    }

    /// Whether other nodes would accept this entry from this node.
    pub(crate) fn may_publish<S: Guarded>(&self, key: &S::Key, value: &S::Value) -> bool {
        let writer = self.peer_id();
        self.trust.limits_of(writer).zip(self.records.get(&writer)).is_none_or(|(claims, record)| {
            S::is_within(&Confinement { replica: self, writer, record, claims: Some(claims) }, key, value)
        })
    }

    /// Counts a node's entries that exceed its certificate, whether or not that is enforced.
    pub(crate) fn count_excess<S: Guarded>(&self, writer: PeerId) -> usize {
        let claims = self.trust.registry.claims(writer).filter(|_| !self.trust.registry.is_administrator(writer));
        let Some(record) = self.records.get(&writer).filter(|_| claims.is_some()) else { return 0 };
        let confinement = Confinement { replica: self, writer, record, claims };
        self.gossip.entries_of::<S>(writer).filter(|(key, value)| !S::is_within(&confinement, key, value)).count()
    }

    /// Whether a certified node may remove a peer: one of its range, one that it has certified, or a revoked one.
    pub(crate) fn may_remove(&self, remover: PeerId, peer: PeerId) -> bool {
        let Some(range) = self.records.get(&remover).map(|record| record.ranges.v4) else { return false };
        let known = self.records.get(&peer).map(|it| it.ranges.v4).or(self.remembered.get(&peer).map(|it| it.range4));
        let certificate = self.trust.registry.certificate(peer);
        let shares_range = match (known, certificate) {
            (Some(known), _) => known == range,
            (None, Some((it, _))) => it.claims.ranges.contains(&IpNet::V4(range)),
            // Only the ring may still know of it.
            (None, None) => range == self.config.range4,
        };
        let is_outsider =
            known.is_some_and(|known| self.trust.edge_ranges.iter().any(|it| it.contains(&IpNet::V4(known))));
        shares_range
            || certificate.is_some_and(|(_, signer)| signer == remover)
            || is_outsider && self.trust.is_revoked_identity(peer)
    }
}

impl Mesh {
    /// The event loop must then apply [`Registry::take_changes`].
    pub(crate) const fn registry_mut(&mut self) -> &mut Registry {
        &mut self.replica.trust.registry
    }

    /// Returns whether they changed.
    pub(crate) fn set_edge_ranges(&mut self, ranges: Vec<IpNet>) -> bool {
        std::mem::replace(&mut self.replica.trust.edge_ranges, ranges) != self.replica.trust.edge_ranges
    }

    pub(crate) fn edge_ranges(&self) -> &[IpNet] {
        &self.replica.trust.edge_ranges
    }

    /// The nodes that hold a secret of this mesh, with what they claim. It includes this one, and those without a certificate.
    pub(crate) fn own_nodes(&self) -> impl Iterator<Item = (PeerId, PeerRecord)> {
        let is_own = move |peer: &PeerId| {
            let is_member = self.is_active(*peer) || self.trust().refusal(*peer).is_some_and(|it| it.is_uncertified());
            is_member && !self.removals().contains(*peer) && self.trust().connection_of(*peer).is_none()
        };
        let nodes = [self.me()].into_iter().chain(self.gossip().members().map(|member| member.id).filter(is_own));
        nodes.filter_map(|node| Some((node, self.gossip().get::<Peers>(node, &())?)))
    }
}
