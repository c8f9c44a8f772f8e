//! The mesh as this node sees it: the gossip replica, the peers' records, and which peers are trusted or removed.
//!
//! Other components read it through `&Mesh`. Those that publish get a [`StoreWriter`] for their own stores.

pub(crate) mod bindings;
pub(crate) mod certified;
pub(crate) mod clusters;
pub(crate) mod connected;
mod external;
pub(crate) mod faults;
mod import;
pub(crate) mod keyrings;
pub(crate) mod names;
mod removals;
mod replica;
pub(crate) mod report;
pub(crate) mod roster;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;
mod trust;
mod unnamed;
mod writer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::event::EventKind;
use meshwork_api::model::{PeerName, PeerState};
use meshwork_credentials::keychain::Enrollment;
use meshwork_gossip::{Gossip, Member, MemberState, Standing};
use meshwork_identity::Secrets;
use meshwork_ipam::{Distrust, node_prefix6};
use meshwork_state::KnownPeer;
use meshwork_wire::PeerId;
use meshwork_wire::cluster::{Affiliations, RevocationRecord};
use meshwork_wire::record::{Encryption, PeerRecord, Peers};

pub(crate) use self::certified::Privilege;
pub(crate) use self::import::Importer;
use self::removals::Removals;
pub(crate) use self::replica::{Access, Confinement, Guarded, Replica};
pub(crate) use self::trust::Trust;
use self::unnamed::{PeerEvent, UnnamedEvents};
pub(crate) use self::writer::{LinkDriver, OwnedStore, StoreWriter};
use crate::config::{Config, MAX_TRUSTED_SUBNETS};
use crate::observe::log::EventLog;

/// Maximum addresses used per peer. Without a limit, one peer could make all others dial thousands.
pub(crate) const MAX_ENDPOINTS: usize = 16;

/// How long a starting node waits for [`Mesh::is_synced`] before it treats what it has as complete.
pub(crate) const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Mesh {
    replica: Replica,
    events: EventLog,
    /// Locked because events are recorded through `&Mesh`.
    unnamed: Mutex<UnnamedEvents>,
    removals: Removals,
    /// A neighbour has sent everything it had.
    has_synced: bool,
}

/// Inputs. Only the event loop holds `&mut Mesh`.
impl Mesh {
    pub(crate) fn new(now: Instant, config: Arc<Config>, mut gossip: Gossip, trust: Trust, events: EventLog) -> Self {
        gossip.enable_extensions(now).expect("a new map has room for its first entry");
        let (unnamed, records, remembered, removals) = Default::default();
        let replica = Replica { config, gossip, records, remembered, trust, external: BTreeMap::new(), siblings: None };
        Self { replica, events, unnamed, removals, has_synced: false }
    }

    pub(crate) fn remember(&mut self, peers: BTreeMap<PeerId, KnownPeer>) {
        self.replica.remembered = peers;
    }

    pub(crate) fn writer<C>(&mut self) -> StoreWriter<'_, C> {
        StoreWriter::new(self)
    }

    pub(crate) fn link_driver(&mut self) -> LinkDriver<'_> {
        LinkDriver(self)
    }

    pub(crate) fn gossip_mut(&mut self) -> &mut Gossip {
        &mut self.replica.gossip
    }

    /// Rereads a peer's record and authenticates it. Returns whether the peer's admission changed, or what it may write about.
    pub(crate) fn reload_record(&mut self, peer: PeerId) -> bool {
        let admission = |Replica { trust, records, .. }: &Replica| {
            let restricted = records.get(&peer).filter(|_| trust.confined_to(peer).is_some() || trust.enforces());
            (
                trust.refuses(peer),
                trust.excludes(peer),
                restricted.map(|record| (record.cluster.clone(), record.ranges)),
            )
        };
        let before = admission(&self.replica);
        let record = self.replica.gossip.get::<Peers>(peer, &());
        let range = self.record(peer).map(|it| it.ranges.v4).or(self.remembered().get(&peer).map(|it| it.range4));
        // The record of a connected mesh's former node must not be read without translation.
        let was_member = range.is_some_and(|range| range == self.config().range4 || !self.connected().was_ever_used());
        if record.is_some() {
            self.replica.remembered.remove(&peer);
        } else if peer != self.me() && self.replica.gossip.latest(peer).is_some() {
            // A peer's entries arrive together, so its record is not merely late.
            self.replica.trust.refuse_without_record(peer);
        } else if self.replica.gossip.member(peer).is_none() {
            self.replica.trust.forget(peer);
        }
        match record
            .filter(|record| self.replica.trust.admit(&self.replica.gossip, &self.events, peer, record, was_member))
        {
            Some(mut record) => {
                record.endpoints.truncate(MAX_ENDPOINTS);
                record.endpoints.retain(|endpoint| !meshwork_tunnel::is_stream_address(*endpoint));
                if let Some(importer) = self.replica.importer(peer) {
                    importer.record(&mut record);
                    record.endpoints.retain(|endpoint| !self.is_overlay(endpoint.ip()));
                }
                record.clear.addresses.truncate(MAX_ENDPOINTS);
                record.clear.trusted.truncate(MAX_TRUSTED_SUBNETS);
                if self.trust().confined_to(peer).is_some() || self.trust().limits_of(peer).is_some() {
                    confine(peer, &mut record, &self.replica.config);
                }
                if self.trust().is_limited(peer) {
                    record.node_uid.clear();
                }
                // Only the tunnel proves which node has sent a packet.
                if peer != self.me() && !self.replica.has_privilege(peer, Privilege::BothUnlimited) {
                    record.encryption = Encryption::Required;
                }
                self.replica.records.insert(peer, record)
            }
            None => self.replica.records.remove(&peer),
        };
        self.release_events(peer);
        self.review_extension(peer);
        admission(&self.replica) != before
    }

    /// Keeps former members from taking memory, and from counting as readers of an older release.
    fn review_extension(&mut self, peer: PeerId) {
        let standing = match (self.is_active(peer), self.is_trusted(peer)) {
            (false, _) => Standing::Ignored,
            (true, false) => Standing::Restricted,
            (true, true) => Standing::Trusted,
        };
        self.replica.gossip.set_standing(peer, standing);
    }

    /// Records the events of peers whose record is overdue.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let overdue = || self.unnamed().oldest().filter(|(_, deadline)| now >= *deadline);
        std::iter::from_fn(overdue).for_each(|(peer, _)| self.release_events(peer));
    }

    pub(crate) fn publish_record(&mut self, now: Instant, record: &PeerRecord) {
        self.replica.trust.publish(now, &mut self.replica.gossip, &self.replica.config);
        if let Err(error) = self.replica.gossip.put::<Peers>(now, &(), record) {
            tracing::error!(%error, "failed to publish this node's record");
        }
        self.reload_record(self.me());
    }

    /// Replaces the secrets and authenticates every peer again. Returns the peers whose admission changed.
    pub(crate) fn set_secrets(&mut self, now: Instant, secrets: Secrets) -> Vec<PeerId> {
        self.replica.trust.set_secrets(secrets);
        self.replica.trust.publish(now, &mut self.replica.gossip, &self.replica.config);
        self.reload_records()
    }

    fn reload_records(&mut self) -> Vec<PeerId> {
        let mut peers: Vec<PeerId> = self.replica.gossip.members().map(|member| member.id).collect();
        peers.retain(|peer| self.reload_record(*peer));
        peers
    }

    /// Returns the newly revoked identities. Takes full effect with the next [`Self::set_secrets`].
    pub(crate) fn set_enrollment(&mut self, enrollment: Enrollment) -> Vec<PeerId> {
        self.replica.trust.set_enrollment(enrollment);
        self.update_revoked()
    }

    /// The same after a change of the registry.
    pub(crate) fn update_revoked(&mut self) -> Vec<PeerId> {
        let revoked = self.replica.trust.update_revoked(self.me());
        for peer in revoked.iter().copied().filter(|peer| !self.nickname(*peer).is_empty()) {
            tracing::warn!(peer = self.label(peer), "peer revoked");
            self.peer_event(
                peer,
                EventKind::MemberRefused { peer },
                "its identity was revoked by `meshctl peer revoke`",
            );
        }
        revoked
    }

    /// A member refused this node's identity.
    pub(crate) fn set_revoked_by(&mut self, peer: PeerId) {
        self.replica.trust.set_revoked_by(peer);
    }

    /// Revokes or readmits a cluster. Takes effect with the next [`Self::set_secrets`].
    pub(crate) fn set_revocation(&mut self, cluster: &str, record: RevocationRecord, reason: &str) {
        tracing::warn!(cluster, revoked = record.is_cut, reason, "cluster revocation changed");
        let kind = match record.is_cut {
            true => EventKind::ClusterCutOff { cluster: cluster.to_owned() },
            false => EventKind::ClusterAdmitted { cluster: cluster.to_owned() },
        };
        self.events.record(kind, cluster, reason);
        self.replica.trust.set_revocation(cluster, record);
    }

    /// A peer rejected this node because its cluster is revoked, or accepted it again.
    pub(crate) fn set_own_cluster_revoked(&mut self, revoked: bool) {
        self.replica.trust.set_own_cluster_revoked(revoked);
    }

    pub(crate) fn neighbour_synced(&mut self) {
        self.has_synced = true;
    }

    /// The removal records that `origin` publishes have changed.
    pub(crate) fn removals_changed(&mut self, origin: PeerId) {
        self.removals.reload(&self.replica.gossip, origin);
    }

    /// Determines which peers are removed. Returns those that were removed or have returned since the last call.
    pub(crate) fn update_removed(&mut self) -> Vec<PeerId> {
        let changed = self.removals.update(&self.replica);
        changed.iter().for_each(|peer| self.review_extension(*peer));
        for (peer, by) in changed.iter().filter_map(|peer| Some((*peer, self.removals.remover(*peer)?))) {
            let reason = format!("{} took over its address blocks", self.label(by));
            self.peer_event(peer, EventKind::MemberRemoved { peer, by }, &reason);
        }
        changed
    }
}

/// Removes from the record of a confined node what would affect other clusters.
fn confine(peer: PeerId, record: &mut PeerRecord, config: &Config) {
    // A range that overlaps the local one would keep new nodes out of the ring.
    let (theirs, ours) = (record.ranges.v6, config.range6);
    if record.ranges.v4 != config.range4 && (theirs.contains(&ours) || ours.contains(&theirs)) {
        record.ranges.v6 = ours;
    }
    let ranges = [IpNet::V4(record.ranges.v4), node_prefix6(record.ranges.v6, peer).into()];
    record.overlay.retain(|address| ranges.iter().any(|range| range.contains(address)));
    // The sidecar removes peers by this UID, which another cluster could copy.
    if record.cluster != config.cluster {
        record.node_uid.clear();
    }
}

/// Queries.
impl Mesh {
    pub(crate) fn me(&self) -> PeerId {
        self.replica.gossip.peer_id()
    }

    pub(crate) fn config(&self) -> &Config {
        &self.replica.config
    }

    pub(crate) fn gossip(&self) -> &Replica {
        &self.replica
    }

    pub(crate) fn trust(&self) -> &Trust {
        &self.replica.trust
    }

    pub(crate) fn removals(&self) -> &Removals {
        &self.removals
    }

    pub(crate) fn remembered(&self) -> &BTreeMap<PeerId, KnownPeer> {
        &self.replica.remembered
    }

    pub(crate) fn records(&self) -> &BTreeMap<PeerId, PeerRecord> {
        &self.replica.records
    }

    pub(crate) fn record(&self, peer: PeerId) -> Option<&PeerRecord> {
        self.replica.records.get(&peer)
    }

    /// Whether a peer is neither removed nor excluded, and so may be dialled and routed to. It may be unreachable.
    pub(crate) fn is_active(&self, peer: PeerId) -> bool {
        !self.removals.contains(peer) && !self.replica.trust.excludes(peer)
    }

    pub(crate) fn active(&self) -> impl Iterator<Item = Member> {
        self.replica.gossip.members().filter(|member| self.is_active(member.id))
    }

    /// Active peers that are alive, with their records.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = (PeerId, &PeerRecord)> {
        let alive = self.active().filter(|member| member.state == MemberState::Alive);
        alive.filter_map(|member| Some((member.id, self.record(member.id)?)))
    }

    pub(crate) fn is_alive(&self, peer: PeerId) -> bool {
        self.replica.gossip.member(peer).is_some_and(|member| member.state == MemberState::Alive)
    }

    pub(crate) fn is_dead_or_unknown(&self, peer: PeerId) -> bool {
        self.replica.gossip.member(peer).is_none_or(|member| member.state == MemberState::Dead)
    }

    /// Whether a peer is both removed and dead. Its gossip entries outlive its pods.
    pub(crate) fn is_gone(&self, peer: PeerId) -> bool {
        self.removals.contains(peer) && self.is_dead_or_unknown(peer)
    }

    /// Whether there are live peers, and the state of each has arrived.
    pub(crate) fn is_synced(&self) -> bool {
        let mut alive = self.replica.gossip.members().filter(|member| member.state == MemberState::Alive).peekable();
        self.has_synced && alive.peek().is_some() && alive.all(|member| self.replica.gossip.is_loaded(member.id))
    }

    /// The members that may return and run a release without gossip extensions.
    pub(crate) fn older_peers(&self) -> impl Iterator<Item = PeerId> {
        self.replica.gossip.older_peers().iter().copied()
    }

    /// A peer's state in the API.
    pub(crate) fn state_of(&self, member: &Member) -> PeerState {
        match member.state {
            _ if self.removals.contains(member.id) => PeerState::Removed,
            MemberState::Alive => PeerState::Alive,
            MemberState::Suspect => PeerState::Suspect,
            MemberState::Dead => PeerState::Dead,
        }
    }

    /// The pod ranges of this node's cluster.
    pub(crate) fn pod_ranges(&self) -> [IpNet; 2] {
        [self.replica.config.range4.into(), self.replica.config.range6.into()]
    }

    /// Empty until the peer's record arrives, shortly after its first link.
    pub(crate) fn nickname(&self, peer: PeerId) -> String {
        if peer == self.me() {
            return self.replica.config.nickname.clone();
        }
        let stored = || self.replica.remembered.get(&peer).map(|known| &known.nickname);
        self.record(peer).map(|record| &record.nickname).or_else(stored).cloned().unwrap_or_default()
    }

    pub(crate) fn nickname_or_id(&self, peer: PeerId) -> String {
        Some(self.nickname(peer)).filter(|nickname| !nickname.is_empty()).unwrap_or_else(|| peer.short())
    }

    pub(crate) fn peer_name(&self, id: PeerId) -> PeerName {
        PeerName { id, nickname: self.nickname(id) }
    }

    /// A peer as tables print it: `4b29029f(h3)`.
    pub(crate) fn label(&self, peer: PeerId) -> String {
        names::label(peer, &self.nickname(peer))
    }

    pub(crate) fn events(&self) -> &EventLog {
        &self.events
    }

    /// Records an event about a peer. A new peer's events wait for its nickname.
    pub(crate) fn peer_event(&self, peer: PeerId, kind: EventKind, reason: &str) {
        let event = PeerEvent { at: Instant::now(), peer, kind, reason: reason.to_owned() };
        let is_new = self.nickname(peer).is_empty() && !self.replica.trust.refuses(peer);
        if let Some(event) = if is_new { self.unnamed().hold(event) } else { Some(event) } {
            self.events.record(event.kind, &self.label(peer), reason);
        }
    }

    fn release_events(&self, peer: PeerId) {
        for PeerEvent { kind, reason, .. } in self.unnamed().take_of(peer) {
            self.events.record(kind, &self.label(peer), &reason);
        }
    }

    fn unnamed(&self) -> MutexGuard<'_, UnnamedEvents> {
        self.unnamed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.replica
            .gossip
            .poll_timeout()
            .into_iter()
            .chain(self.unnamed().oldest().map(|(_, deadline)| deadline))
            .min()
    }

    /// Records an event about this node.
    pub(crate) fn own_event(&self, kind: EventKind, reason: &str) {
        self.events.record(kind, &self.replica.config.nickname, reason);
    }

    /// A node's cluster name, or an empty string. Nodes with this cluster's UID get the local name, so that they stay one
    /// cluster during a rolling rename. The UID is not authenticated, so it is ignored for holders of a cluster secret.
    pub(crate) fn cluster_of(&self, node: PeerId) -> &str {
        self.replica.cluster_of(node)
    }

    pub(crate) fn is_in_other_cluster(&self, node: PeerId) -> bool {
        self.cluster_of(node) != self.replica.config.cluster
    }

    /// Whether a node may inspect and use this node's pods: it holds a mesh secret or belongs to this cluster.
    pub(crate) fn is_trusted(&self, node: PeerId) -> bool {
        self.replica.grants(node, Access::Trusted)
    }

    /// The peers that the allocator must not believe.
    pub(crate) fn distrust(&self) -> Distrust {
        let trust = &self.replica.trust;
        let unproven = || trust.unproven().filter(|peer| *peer != self.me());
        let in_revoked_cluster = unproven().filter(|peer| self.replica.is_revoked(*peer));
        let identities = trust.revoked_identities().iter().copied().filter(|peer| *peer != self.me());
        Distrust::new(identities.chain(in_revoked_cluster).collect(), unproven(), trust.revocation_count())
    }

    fn cluster_uid_of(&self, peer: PeerId) -> Option<String> {
        self.replica.cluster_uid_of(peer)
    }

    fn service_ranges_of(&self, peer: PeerId) -> Vec<IpNet> {
        self.replica.gossip.get::<Affiliations>(peer, &()).map(|affiliation| affiliation.services).unwrap_or_default()
    }

    /// The nickname and cluster that a peer claims, even if it is refused.
    pub(crate) fn claimed_names(&self, peer: PeerId) -> Option<(&str, &str)> {
        let refused = self.replica.trust.refusal(peer).map(|refusal| (&*refusal.nickname, &*refusal.cluster));
        refused.or_else(|| self.record(peer).map(|record| (&*record.nickname, &*record.cluster)))
    }
}
