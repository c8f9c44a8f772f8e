//! The other meshes to which this one is connected, and which peers belong to them.
//!
//! Connected meshes share gossip and one further secret. A peer that proves only that secret is confined like a restricted
//! cluster's node, and everything that it publishes is [imported](super::import) with local names and addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ipnet::IpNet;
use meshwork_api::connection::Terms;
use meshwork_identity::authenticator::{Membership, verify_member};
use meshwork_identity::{KeyId, PublicKey, Secret, Secrets};
use meshwork_tunnel::Translation;
use meshwork_wire::PeerId;
use meshwork_wire::cluster::Authenticator;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use super::Mesh;

/// No cluster name contains a space.
const SCOPE_PREFIX: &str = "connection ";

/// Identifies one side of a connection. The other side's differs in the lowest bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SideId(u64);

impl SideId {
    pub(crate) fn new(first_secret: &Secret, terms: &Terms) -> Self {
        let shared = u128::from_be_bytes(first_secret.mesh_id()) as u64;
        Self(shared << 1 | u64::from(terms.local.mesh < terms.remote.mesh))
    }

    pub(crate) const fn opposite(self) -> Self {
        Self(self.0 ^ 1)
    }

    pub(crate) fn connection(self) -> String {
        format!("{:016x}", self.0 >> 1)
    }

    /// The name under which the connection's secret is kept among the cluster secrets.
    pub(crate) fn scope(self) -> String {
        format!("{SCOPE_PREFIX}{}", self.connection())
    }
}

/// Whether the name of a cluster secret is a [`SideId::scope`].
pub(crate) fn is_scope(name: &str) -> bool {
    name.starts_with(SCOPE_PREFIX)
}

/// A node without an entry is too old for connections.
pub(crate) struct Announcements;

impl Store for Announcements {
    const ID: StoreId = StoreId(61);
    const NAME: &'static str = "connections";
    type Key = ();
    type Value = Announcement;
}

/// The connections that a node has. Their terms and secrets are not in gossip.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// With the ranges that are routed to each, which a node blocks until it has the connection.
    pub(crate) active: BTreeMap<SideId, Vec<IpNet>>,
    /// With whether their ranges are released.
    pub(crate) removed: BTreeMap<SideId, bool>,
}

impl Announcement {
    pub(crate) fn is_empty(&self) -> bool {
        self.active.is_empty() && self.removed.is_empty()
    }
}

/// What the event loop needs of the stored connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Connected {
    pub(crate) active: Vec<(SideId, Terms)>,
    pub(crate) removed: BTreeMap<SideId, bool>,
    /// The ranges of those meshes and of recently disconnected ones. They do not overlap.
    pub(crate) ranges: Vec<IpNet>,
    /// Identities that only another mesh has revoked.
    pub(crate) revoked: BTreeSet<PeerId>,
}

impl Connected {
    pub(crate) fn was_ever_used(&self) -> bool {
        !self.active.is_empty() || !self.removed.is_empty()
    }

    pub(crate) fn knows(&self, id: SideId) -> bool {
        self.removed.contains_key(&id) || self.active.iter().any(|(known, _)| *known == id)
    }

    pub(crate) fn terms(&self) -> impl Iterator<Item = &Terms> {
        self.active.iter().map(|(_, terms)| terms)
    }

    pub(crate) fn by_scope(&self, scope: &str) -> Option<&(SideId, Terms)> {
        self.active.iter().find(|(id, _)| id.scope() == scope)
    }

    pub(crate) fn translations(&self) -> Vec<Translation> {
        let of = |terms: &Terms| {
            let aliases = terms.local.ranges.iter().filter(|it| it.has_alias());
            let pairs = aliases.flat_map(|local| terms.routed_ranges().map(move |remote| (local, remote)));
            let pairs = pairs.filter(|(local, remote)| local.range.max_prefix_len() == remote.max_prefix_len());
            Vec::from_iter(pairs.map(|(local, remote)| Translation::new(local.range, local.seen_as, remote)))
        };
        self.terms().flat_map(of).collect()
    }

    pub(super) fn announcement(&self) -> Announcement {
        Announcement {
            active: self.active.iter().map(|(id, terms)| (*id, terms.routed_ranges().collect())).collect(),
            removed: self.removed.clone(),
        }
    }
}

/// The secrets of a connection that a peer proves. They are valid for any cluster of the other mesh.
pub(super) fn proved_keys(
    secrets: &Secrets,
    id: SideId,
    (key, cluster, shown): (&PublicKey, &str, &[Authenticator]),
) -> Vec<KeyId> {
    let scope = id.scope();
    let candidates = secrets.iter().filter(|secret| secrets.limit(secret.key_id()) == Some(&scope));
    match Secrets::new(candidates.cloned().collect()).map(|only| verify_member(&only, key, cluster, shown)) {
        Ok(Membership::Member(keys)) => keys,
        _ => Vec::new(),
    }
}

impl Mesh {
    /// Takes full effect with the next [`Self::set_secrets`]. Returns the stored peers of the meshes that were disconnected.
    pub(crate) fn set_connected(&mut self, now: Instant, connected: Connected) -> Vec<PeerId> {
        if let Err(error) = self.replica.gossip.put::<Announcements>(now, &(), &connected.announcement()) {
            tracing::error!(%error, "failed to publish this node's connections to other meshes");
        }
        let ended = self.connected().active.iter().filter(|old| !connected.active.contains(old));
        let ranges = Vec::from_iter(ended.flat_map(|(_, terms)| terms.routed_ranges()));
        self.replica.trust.connected = connected;
        let forgotten = self.replica.remembered.extract_if(.., |_, known| ranges.contains(&known.range4.into()));
        forgotten.map(|(peer, _)| peer).collect()
    }

    pub(crate) fn connected(&self) -> &Connected {
        &self.trust().connected
    }

    /// The pod ranges of other clusters that this node routes.
    pub(crate) fn other_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.config().other_ranges.iter().chain(&self.connected().ranges).chain(self.edge_ranges()).copied()
    }

    pub(crate) fn is_overlay(&self, address: std::net::IpAddr) -> bool {
        self.replica.is_overlay(address)
    }

    pub(crate) fn is_in_other_mesh(&self, peer: PeerId) -> bool {
        let stored = self.remembered().get(&peer).map(|known| IpNet::V4(known.range4));
        self.trust().connection_of(peer).is_some()
            || self.is_unrelated(peer)
            || stored.is_some_and(|range| self.connected().ranges.iter().any(|it| it.contains(&range)))
    }

    /// The live nodes of a connected mesh.
    pub(crate) fn reachable_through(&self, id: SideId) -> impl Iterator<Item = PeerId> {
        self.reachable().map(|(peer, _)| peer).filter(move |peer| self.trust().connection_of(*peer) == Some(id))
    }

    /// The peers that have this node's ring and mesh secret, and so its connections.
    pub(crate) fn ring_peers(&self) -> impl Iterator<Item = PeerId> {
        let sharing = self.records().iter().filter(|(_, record)| record.ranges.v4 == self.config().range4);
        sharing
            .map(|(peer, _)| *peer)
            .filter(|peer| *peer != self.me() && self.is_active(*peer) && self.trust().has_mesh_secret(*peer))
    }

    /// Whether a peer is in gossip only because a connected mesh knows it, or was disconnected. It is no concern of the operator.
    pub(crate) fn is_unrelated(&self, peer: PeerId) -> bool {
        let is_stranger = self.trust().refusal(peer).is_some_and(|it| !it.is_misconfigured() && !it.is_uncertified());
        let has_connections = || self.gossip().get::<Announcements>(peer, &()).is_some_and(|it| !it.is_empty());
        let is_expected = || {
            let range =
                self.replica.gossip.get::<meshwork_wire::record::Peers>(peer, &()).map(|it| IpNet::V4(it.ranges.v4));
            !has_connections()
                && range.is_some_and(|range| self.config().other_ranges.iter().any(|it| it.contains(&range)))
        };
        is_stranger && (self.connected().was_ever_used() || has_connections()) && !is_expected()
    }
}
