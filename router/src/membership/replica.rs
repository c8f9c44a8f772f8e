//! The gossip replica together with the standing of its writers. Peers' entries can be read only through their store's rule.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use ipnet::IpNet;
use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::trust::Claims;
use meshwork_gossip::Gossip;
use meshwork_ipam::node_prefix6;
use meshwork_state::KnownPeer;
use meshwork_wire::PeerId;
use meshwork_wire::cluster::Affiliations;
use meshwork_wire::record::{PeerRecord, Store};

use super::{Importer, Privilege, Trust};
use crate::config::Config;

/// Which peers may write a store, send a message or call a method. Each level is narrower than [`Self::Known`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Any identity in gossip, because the value authenticates itself or is needed to admit its writer.
    Anyone,
    /// Members, and former ones whose address blocks have yet to be reclaimed.
    Known,
    /// Any admitted member.
    Member,
    /// Holders of a mesh secret, and members that share this node's IPv4 range.
    SameRange,
    /// Holders of a mesh secret, and members of this node's cluster, unless a certificate limits them.
    Trusted,
    /// Holders of a mesh secret.
    MeshSecret,
}

/// A store's row in the table of `access`.
pub(crate) trait Guarded: Store {
    const WRITERS: Access;
    const PRIVILEGE: Option<Privilege>;

    /// Whether a confined node may write this entry.
    fn is_within(writer: &Confinement<'_>, key: &Self::Key, value: &Self::Value) -> bool;

    /// Rewrites an entry of a connected mesh, or returns `None` to ignore it.
    fn import(importer: &Importer<'_>, key: &mut Self::Key, value: &mut Self::Value) -> Option<()>;
}

/// The addresses and peers about which the holder of a cluster secret or of a certificate may write.
pub(crate) struct Confinement<'a> {
    pub(super) replica: &'a Replica,
    pub(super) writer: PeerId,
    pub(super) claims: Option<&'a Claims>,
    /// Its ranges are among those to which its cluster is bound, or it would have been refused.
    pub(super) record: &'a PeerRecord,
}

impl Confinement<'_> {
    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        name == TEST_NAMESPACE || self.claims.is_none_or(|claims| claims.has_namespace(name))
    }

    pub(crate) fn has_all_namespaces(&self) -> bool {
        self.claims.is_none_or(|claims| claims.namespaces.is_empty())
    }

    /// Whether a name below the mesh domain is in one of its namespaces. A single label is in `default`.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let namespace = name.trim_end_matches('.').rsplit_once('.').map_or("", |(_, namespace)| namespace);
        // Names below `node` come from certificates.
        self.has_namespace(namespace) && (self.claims.is_none() || !namespace.eq_ignore_ascii_case("node"))
    }

    pub(crate) fn may_route(&self, prefixes: &[IpNet]) -> bool {
        self.claims.is_none_or(|claims| prefixes.iter().all(|prefix| claims.has_route(*prefix)))
    }

    pub(crate) fn shares_range(&self) -> bool {
        self.record.ranges.v4 == self.replica.config.range4
    }

    /// Whether addresses are the cluster's. An IPv4 range that merely overlaps the local one gives no part of it, and an IPv6
    /// range, which clusters usually share, gives only the prefixes of the cluster's nodes.
    pub(crate) fn owns(&self, addresses: impl Into<IpNet>) -> bool {
        match addresses.into() {
            IpNet::V4(addresses) => {
                let local = self.replica.config.range4;
                let is_local = local.contains(&addresses) || addresses.contains(&local);
                (!is_local || self.shares_range()) && self.record.ranges.v4.contains(&addresses)
            }
            IpNet::V6(addresses) => {
                let members = self.replica.records.keys().copied().filter(|peer| self.includes(*peer));
                let mut nodes = std::iter::once(self.writer).chain(members);
                nodes.any(|node| node_prefix6(self.record.ranges.v6, node).contains(&addresses))
            }
        }
    }

    /// Whether an address is the cluster's, or outside the mesh.
    pub(crate) fn may_name(&self, address: IpAddr) -> bool {
        let mut external =
            self.replica.trust.terms_of(self.writer).into_iter().flat_map(|it| &it.remote.external_ranges);
        self.owns(address) || external.any(|range| range.contains(&address)) || !self.replica.is_overlay(address)
    }

    /// Whether the writer may speak for a peer.
    pub(crate) fn includes(&self, peer: PeerId) -> bool {
        (self.claims.is_none() || self.replica.may_remove(self.writer, peer))
            && (self.replica.trust.confined_to(self.writer).is_none() || self.is_in_cluster(peer))
    }

    /// Whether a peer is in the cluster and has nothing but its secret.
    fn is_in_cluster(&self, peer: PeerId) -> bool {
        let Replica { records, remembered, trust, .. } = self.replica;
        let is_own = |cluster: &String| *cluster == self.record.cluster;
        match records.get(&peer) {
            Some(_) if let Some(id) = trust.connection_of(self.writer) => trust.connection_of(peer) == Some(id),
            Some(record) => is_own(&record.cluster) && !trust.has_mesh_secret(peer),
            None => remembered.get(&peer).is_some_and(|known| is_own(&known.cluster)) && !trust.is_mesh_entitled(peer),
        }
    }
}

/// Dereferences to [`Gossip`] for everything but peers' entries.
pub(crate) struct Replica {
    pub(super) config: Arc<Config>,
    pub(super) gossip: Gossip,
    /// Cache of the decoded records of admitted peers and of this node.
    pub(super) records: BTreeMap<PeerId, PeerRecord>,
    /// Peers that are known only from disk, because gossip has had no record of them since startup.
    pub(super) remembered: BTreeMap<PeerId, KnownPeer>,
    pub(super) trust: Trust,
    /// The same as `external` for the nodes of this cluster; `None` unless this node is in add-on mode.
    pub(super) siblings: Option<BTreeMap<PeerId, BTreeMap<IpAddr, IpAddr>>>,
    /// See [`Importer::external`].
    pub(super) external: BTreeMap<PeerId, BTreeMap<IpAddr, IpAddr>>,
}

impl Replica {
    pub(crate) fn get<S: Guarded>(&self, origin: PeerId, key: &S::Key) -> Option<S::Value> {
        Some(self.admit::<S>(origin, key.clone(), self.gossip.get::<S>(origin, key)?)?.1)
    }

    pub(crate) fn entries_of<S: Guarded>(&self, origin: PeerId) -> impl Iterator<Item = (S::Key, S::Value)> {
        self.gossip.entries_of::<S>(origin).filter_map(move |(key, value)| self.admit::<S>(origin, key, value))
    }

    pub(crate) fn entries<S: Guarded>(&self) -> impl Iterator<Item = (PeerId, S::Key, S::Value)> {
        self.gossip.entries::<S>().filter_map(|(origin, key, value)| {
            self.admit::<S>(origin, key, value).map(|(key, value)| (origin, key, value))
        })
    }

    fn admit<S: Guarded>(&self, origin: PeerId, mut key: S::Key, mut value: S::Value) -> Option<(S::Key, S::Value)> {
        if let Some(importer) = self.importer(origin) {
            S::import(&importer, &mut key, &mut value)?;
        }
        self.permits::<S>(origin, &key, &value).then_some((key, value))
    }

    pub(super) fn importer(&self, writer: PeerId) -> Option<Importer<'_>> {
        Some(Importer { terms: self.trust.terms_of(writer)?, writer, external: self.external.get(&writer) })
    }

    pub(super) fn is_overlay(&self, address: IpAddr) -> bool {
        self.config
            .overlay_ranges()
            .iter()
            .chain(&self.trust.connected.ranges)
            .chain(&self.trust.edge_ranges)
            .any(|range| range.contains(&address))
    }

    pub(super) fn permits<S: Guarded>(&self, origin: PeerId, key: &S::Key, value: &S::Value) -> bool {
        self.allows(origin, S::WRITERS, S::PRIVILEGE)
            && self.confinement(origin).is_none_or(|it| S::is_within(&it, key, value))
    }

    /// Whether a row of the table admits a writer or caller.
    pub(crate) fn allows(&self, peer: PeerId, access: Access, privilege: Option<Privilege>) -> bool {
        match privilege.filter(|_| self.trust.enforces() && peer != self.peer_id()) {
            // An administrator's explicit choice outweighs the other limits of a certificate.
            Some(role @ Privilege::Role(_)) if self.trust.is_limited(peer) => {
                self.grants(peer, Access::MeshSecret) && self.has_privilege(peer, role)
            }
            privilege => self.grants(peer, access) && privilege.is_none_or(|it| self.has_privilege(peer, it)),
        }
    }

    pub(crate) fn grants(&self, peer: PeerId, access: Access) -> bool {
        let is_known = || self.records.contains_key(&peer);
        let is_member = || is_known() && !self.trust.excludes(peer);
        match access {
            _ if peer == self.gossip.peer_id() => true,
            Access::Anyone => true,
            Access::Known => is_known(),
            Access::Member => is_member(),
            Access::SameRange => is_member() && self.confinement(peer).is_none_or(|it| it.shares_range()),
            Access::Trusted => {
                is_member()
                    && !self.trust.is_limited(peer)
                    && (self.trust.has_mesh_secret(peer) || self.cluster_of(peer) == self.config.cluster)
            }
            Access::MeshSecret => is_member() && self.trust.has_mesh_secret(peer),
        }
    }

    /// `None` unless the peer is admitted by a cluster secret alone or by a certificate, or is revoked.
    pub(crate) fn confinement(&self, peer: PeerId) -> Option<Confinement<'_>> {
        let claims = self.trust.limits_of(peer).filter(|_| peer != self.peer_id());
        if claims.is_none() {
            self.trust.confined_to(peer)?;
        }
        Some(Confinement { replica: self, writer: peer, claims, record: self.records.get(&peer)? })
    }

    /// Whether the operator has revoked a peer or its cluster. A peer cannot avoid that by getting itself refused.
    pub(super) fn is_revoked(&self, peer: PeerId) -> bool {
        let is_in_revoked_cluster = || {
            let refused = self.trust.refusal(peer).map(|refusal| refusal.actual_cluster());
            let claimed = refused.or_else(|| self.records.get(&peer).map(|record| &*record.cluster));
            let cluster = self.trust.confined_to(peer).or(claimed);
            cluster.is_some_and(|cluster| self.trust.is_revoked(cluster))
        };
        self.trust.is_revoked_identity(peer) || self.trust.excludes(peer) && is_in_revoked_cluster()
    }

    pub(super) fn cluster_of(&self, node: PeerId) -> &str {
        let has_own_uid = || self.cluster_uid_of(node).is_some_and(|uid| uid == self.config.cluster_uid);
        if node == self.gossip.peer_id() || self.confinement(node).is_none() && has_own_uid() {
            return &self.config.cluster;
        }
        self.records.get(&node).map_or("", |record| &record.cluster)
    }

    pub(super) fn cluster_uid_of(&self, peer: PeerId) -> Option<String> {
        Some(self.gossip.get::<Affiliations>(peer, &())?.uid).filter(|uid| !uid.is_empty())
    }
}

impl Deref for Replica {
    type Target = Gossip;

    fn deref(&self) -> &Gossip {
        &self.gossip
    }
}
