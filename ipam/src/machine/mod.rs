//! [`Ipam`], which composes the sub-protocols and is the only code that mutates more than one of them.
//!
//! Each sub-protocol owns its volatile state, reads a `View` and appends to a [`Decision`]. Anything that concerns
//! another sub-protocol is a return value. Only [`Ipam::apply`] updates the snapshot.

/// Builds a `View`. Unlike a method, it borrows single fields, so one sub-protocol can be mutated meanwhile.
macro_rules! view {
    ($ipam:ident) => {
        &$crate::view::View {
            now: $ipam.now,
            started: $ipam.started,
            me: $ipam.me,
            config: &$ipam.config,
            mode: $ipam.mode,
            snapshot: &$ipam.snapshot,
            peers: &$ipam.peers,
            ring: &$ipam.ring,
            space: &$ipam.space,
            confirmed: $ipam.recovery.is_confirmed(),
            may_write: $ipam.recovery.may_write(),
            draining: $ipam.drain.is_active(),
            published_digest: $ipam.publisher.digest(),
        }
    };
}

mod dispatch;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

use crate::alloc::lease::{Lease, LeaseError};
use crate::alloc::leases::Leases;
use crate::alloc::pools::Pools;
use crate::alloc::prefix6::Prefixes6;
use crate::alloc::space::AddressSpace;
use crate::alloc::{Allocator, LeasePermit};
use crate::bootstrap::Bootstrap;
use crate::config::{Config, RestoreError, validate};
use crate::distrust::Distrust;
use crate::effect::{Decision, Effect};
use crate::message::Message;
use crate::ownership::witness::Witness;
use crate::ownership::writer::RecordWriter;
use crate::peers::Peers;
use crate::publish::Publisher;
use crate::recovery::claims::Claims;
use crate::recovery::{Recovery, RecoveryMode};
use crate::removal::Removals;
use crate::removal::automatic::AutoRemoval;
use crate::removal::unowned::Unowned;
use crate::ring::{Ownership, RingState};
use crate::snapshot::{Change, Snapshot};
use crate::status::{Diagnostics, Status};
use crate::transfer::Transfers;
use crate::transfer::donor::Donor;
use crate::transfer::drain::Drain;
use crate::transfer::request::Requester;
use crate::transfer::spread::Spread;
use crate::voters::{Admission, VoterRecord};

/// Delay before the next write after a failed commit.
const STORAGE_BACKOFF: Duration = Duration::from_secs(1);

/// One node's IPAM state machine.
#[derive(Debug)]
pub struct Ipam {
    // State that the sub-protocols read through a `View`.
    config: Config,
    mode: RecoveryMode,
    me: PeerId,
    started: Instant,
    now: Instant,
    snapshot: Snapshot,
    peers: Peers,
    ring: RingState,
    space: AddressSpace,

    // The sub-protocols.
    allocator: Allocator,
    bootstrap: Bootstrap,
    requester: Requester,
    donor: Donor,
    transfers: Transfers,
    drain: Drain,
    spread: Spread,
    writer: RecordWriter,
    witness: Witness,
    recovery: Recovery,
    claims: Claims,
    removals: Removals,
    auto_removal: AutoRemoval,
    unowned: Unowned,
    admission: Admission,
    publisher: Publisher,

    agenda: Agenda,
}

/// Work that is left for later decisions.
#[derive(Debug, Default)]
struct Agenda {
    /// Whether another decision is due immediately.
    due: bool,
    /// Whether the held blocks must be reconciled with the ring and with open transfers.
    reconcile: bool,
    /// The end of the backoff after a failed commit.
    storage_retry: Option<Instant>,
    /// Messages from this node to itself. A remover can be a witness of the peer that it removes.
    loopback: Vec<Message>,
    /// Loopback messages of the decision that is being committed.
    staged: Vec<Message>,
}

impl Ipam {
    /// Restores the state machine from its durable state.
    ///
    /// # Errors
    /// [`RestoreError`] if the configuration is invalid or contradicts that state.
    pub fn restore(config: Config, durable: Snapshot, now: Instant) -> Result<Self, RestoreError> {
        let config = Config { range4: config.range4.trunc(), range6: config.range6.trunc(), ..config };
        validate(&config, &durable)?;
        let me = config.identity.peer_id();
        let mut ipam = Self {
            me,
            mode: RecoveryMode::Strict,
            started: now,
            now,
            peers: Peers::new(me, now),
            ring: RingState::new(&config, durable.known_ring()),
            space: AddressSpace::new(&config, &durable),
            allocator: Allocator::default(),
            bootstrap: Bootstrap::new(me, durable.vote),
            requester: Requester::default(),
            donor: Donor::default(),
            transfers: Transfers::default(),
            drain: Drain::default(),
            spread: Spread::default(),
            writer: RecordWriter::default(),
            witness: Witness::default(),
            recovery: Recovery::new(&durable),
            claims: Claims::default(),
            removals: Removals::default(),
            auto_removal: AutoRemoval::default(),
            unowned: Unowned::default(),
            admission: Admission::default(),
            publisher: Publisher::new(),
            agenda: Agenda { reconcile: true, ..Agenda::default() },
            config,
            snapshot: durable,
        };
        ipam.rebuild();
        ipam.update_prefixes6(Prefixes6::new());
        ipam.update_removed();
        ipam.recovery.on_restore(view!(ipam));
        Ok(ipam)
    }

    /// Sets the IP families of new pods. Existing leases keep their addresses.
    pub fn set_pod_families(&mut self, families: crate::PodFamilies) {
        self.space.set_families(families);
    }

    /// Sets the recovery mode, which is [`RecoveryMode::Strict`] until then. Call it at startup.
    pub fn set_recovery_mode(&mut self, mode: RecoveryMode) {
        self.mode = mode;
    }

    /// Adds the peers that earlier incarnations knew, with their IPv4 ranges. They can be removed even if gossip has
    /// forgotten them. Call it at startup.
    pub fn remember_peers(&mut self, peers: impl IntoIterator<Item = (PeerId, Ipv4Net)>) {
        self.peers.remember(peers);
    }

    /// Restores the saved voter set, over which majorities are counted. Call it at startup.
    pub fn restore_voters(&mut self, records: impl IntoIterator<Item = (PeerId, VoterRecord)>) {
        self.peers.voter_table_mut().restore(records);
    }

    /// The voter records to store, or to delete if `None`. Save them soon, in one transaction, and then call
    /// [`Self::mark_voters_saved`] before the next input. No effect has to wait for that.
    pub fn unsaved_voters(&self) -> impl Iterator<Item = (PeerId, Option<VoterRecord>)> {
        self.peers.voter_table().unsaved()
    }

    /// Notes that [`Self::unsaved_voters`] are on disk.
    pub fn mark_voters_saved(&mut self) {
        self.peers.voter_table_mut().mark_saved();
    }

    /// Replaces the addresses that are leased only to requests that name them. They stay free, so any node can claim them.
    pub fn reserve(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.space.reserve(addresses);
    }

    /// Removes peers that a majority has been unable to reach for this long, and for at least [`crate::DEAD_AFTER`].
    /// Call it at startup.
    pub fn remove_dead_after(&mut self, timeout: Duration) {
        self.auto_removal.set_timeout(timeout);
    }

    /// Reserves pools for the requests that name them or one of their addresses. Existing leases are not affected.
    pub fn keep_apart(&mut self, pools: Pools) {
        self.space.set_pools(pools);
        self.rebuild();
    }

    /// Excludes addresses that are in use on this host from allocation, until the next restart or until a lease of them
    /// ends. Addresses of other nodes are ignored.
    pub fn avoid(&mut self, addresses: BTreeSet<IpAddr>) {
        self.space.avoid(addresses);
        self.rebuild();
    }

    /// Sets the peers that accept ring entries of any size. Once all members of the range do, a claim moves a single
    /// address. Until then it moves a block of the minimum size.
    pub fn set_small_block_peers(&mut self, peers: BTreeSet<PeerId>) {
        self.peers.set_accept_small_blocks(peers);
    }

    /// Sets the ephemeral nodes, including this one if it is, and the silence after which each is removed. They are never
    /// witnesses or voters. Call it before the [`crate::Input::Members`] that introduces such a node.
    pub fn set_ephemeral_nodes(&mut self, nodes: BTreeMap<PeerId, Duration>) {
        self.peers.set_ephemeral(nodes);
    }

    /// Sets the peers that are not believed, which must not include this node. Follow it with [`crate::Input::Members`].
    pub fn set_distrust(&mut self, distrust: Distrust) {
        self.claims.drop_distrusted(&distrust);
        self.ring.set_distrust(distrust);
        self.agenda.reconcile = true;
        self.rebuild();
    }

    /// Replaces the addresses that are never leased, whichever node owns them. Only a drain transfers them. Existing
    /// leases are not affected.
    pub fn withhold(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.space.withhold(addresses);
        self.rebuild();
    }

    /// Ends a drain, if there is one. Peers may be removing the node, so it confirms its blocks as it does after a restart.
    /// Follow it with [`crate::Input::Tick`].
    pub fn cancel_drain(&mut self) {
        if self.drain.cancel() {
            self.recovery.start(view!(self), 0);
            self.publisher.mark_dirty();
        }
    }

    /// Takes the addresses that the status reports as unowned. The decision has no changes if there are none.
    pub fn adopt_unowned(&mut self) -> Decision {
        let mut out = Decision::default();
        self.unowned.adopt(view!(self), &mut out);
        self.write_record(&mut out);
        out
    }

    /// The prefixes of all pools.
    pub fn pool_prefixes(&self) -> impl Iterator<Item = Ipv4Net> {
        self.space.pools().iter().map(|(_, prefix)| prefix)
    }

    /// The withheld addresses that this node owns and that nothing else uses.
    #[must_use]
    pub fn withheld(&self) -> BTreeSet<Ipv4Addr> {
        self.space.unused_withheld(&self.ring).filter(|address| !self.config.is_reserved(*address)).collect()
    }

    /// Applies a decision's changes after they have been committed.
    pub fn apply(&mut self, changes: &[Change]) {
        self.agenda.loopback.append(&mut self.agenda.staged);
        self.agenda.due |= !self.agenda.loopback.is_empty() || !changes.is_empty();
        let mut ballots_changed = false;
        for change in changes {
            self.space.on_change(&self.snapshot, &self.ring, change);
            self.recovery.on_change(change);
            match change {
                Change::PutVote(vote) => self.bootstrap.on_vote_stored(*vote),
                Change::PutDeed(local) => {
                    self.writer.on_record_stored(&self.snapshot, &self.removals.records(), local);
                    self.transfers.on_record_stored(local);
                    self.spread.schedule(view!(self));
                    self.publisher.mark_dirty();
                    ballots_changed = true;
                }
                Change::PutRemoval(..) | Change::DropRemoval(_) => {
                    self.publisher.mark_dirty();
                    ballots_changed = true;
                }
                Change::PutWard { .. } => ballots_changed = true,
                _ => {}
            }
        }
        self.snapshot.apply(changes);
        if changes.iter().any(Change::affects_blocks) {
            self.agenda.reconcile = true;
            self.publisher.mark_dirty();
            if let Some(id) = self.snapshot.held_ring().filter(|id| Some(*id) != self.ring.id()) {
                self.ring.switch(id);
            }
            self.rebuild();
        }
        if ballots_changed {
            self.update_removed();
        }
    }

    /// Discards a decision whose commit failed, and returns the effects to perform instead. Affected requests fail
    /// with `why`.
    pub fn abandon(&mut self, decision: &Decision, why: &str) -> Vec<Effect> {
        self.agenda.storage_retry = Some(self.now + STORAGE_BACKOFF);
        self.agenda.reconcile = true;
        self.agenda.due = false;
        self.agenda.staged.clear();
        self.writer.review_witnesses();
        self.recovery.on_commit_failed(&self.snapshot);
        self.removals.on_commit_failed();
        let instead = |effect: &Effect| match effect {
            Effect::Granted { token, .. } | Effect::Released { token, .. } => {
                Some(Effect::Refused { token: *token, error: LeaseError::Storage(why.to_owned()) })
            }
            // Only these depend on the failed changes.
            Effect::PublishPod(..)
            | Effect::WithdrawPod(_)
            | Effect::Send {
                message: Message::Recorded { .. } | Message::Testimony { .. } | Message::Agree { .. },
                ..
            } => None,
            _ => Some(effect.clone()),
        };
        decision.effects.iter().filter_map(instead).collect()
    }

    /// Whether recovery has confirmed the stored state, so that blocks may be transferred.
    #[must_use]
    pub fn is_proven(&self) -> bool {
        self.recovery.is_confirmed()
    }

    /// Whether the next incarnation may set [`Config::resumed`]. Peers remove a drained node soon after it stops.
    #[must_use]
    pub fn is_resumable(&self) -> bool {
        self.is_proven() && !self.drain.is_active()
    }

    /// The status as of the last input.
    #[must_use]
    pub fn status(&self) -> Status {
        let mut status = self.diagnostics().status(view!(self));
        for reason in self.auto_removal.stall_reason(view!(self)).into_iter().chain(self.unowned.warning().as_deref()) {
            status.reason = format!("{}; {reason}", status.reason);
        }
        status
    }

    /// Every owner's aggregated prefixes, for routing. Returns the same `Arc` until the ring changes.
    #[must_use]
    pub fn ownership(&self) -> Arc<Ownership> {
        self.ring.ownership()
    }

    /// Like [`Self::ownership`], for members of clusters with other ranges.
    #[must_use]
    pub fn ownership_abroad(&self) -> Arc<Ownership> {
        self.ring.other_ranges_ownership()
    }

    /// Every member's IPv6 prefix, for routing. Returns the same `Arc` until a prefix changes.
    #[must_use]
    pub fn prefixes6(&self) -> Arc<Prefixes6> {
        Arc::clone(self.space.prefixes6())
    }

    /// One owner's blocks. For this node they come from its stored state, regardless of gossip.
    #[must_use]
    pub fn parts_of(&self, peer: PeerId) -> Vec<Ipv4Net> {
        self.ring.blocks_of(peer).collect()
    }

    /// This node's leases.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.snapshot.leases.values()
    }

    /// This node's leases, indexed by name.
    #[must_use]
    pub fn leases_by_name(&self) -> &Leases {
        &self.snapshot.leases
    }

    /// Leases with an address that another node now owns. Their pods must be isolated and restarted.
    pub fn quarantined(&self) -> impl Iterator<Item = &Lease> {
        self.space.quarantined(&self.snapshot)
    }

    /// The addresses of a lease that this node no longer owns, with their owners if known.
    #[must_use]
    pub fn lost(&self, lease: &Lease) -> BTreeMap<IpAddr, Option<PeerId>> {
        self.space.lost(&self.ring, lease)
    }

    fn diagnostics(&self) -> Diagnostics<'_> {
        Diagnostics::new(&self.recovery, &self.bootstrap, &self.requester)
    }

    fn lease_permit(&self) -> LeasePermit {
        let new = self.recovery.may_lease(view!(self)) && !self.agenda.reconcile;
        LeasePermit { existing: new || !self.recovery.is_running(), new }
    }

    /// Recomputes everything that is derived from the snapshot.
    fn rebuild(&mut self) {
        self.ring.rebuild(&self.snapshot);
        let contested = self.claims.contested(view!(self));
        self.space.rebuild(&self.snapshot, &self.ring, contested);
    }

    fn update_prefixes6(&mut self, advertised: Prefixes6) {
        if self.space.update_prefixes6(advertised) {
            self.rebuild();
        }
    }

    fn update_removed(&mut self) {
        // Open transfers to a removed peer may now return to this node.
        self.agenda.reconcile |= self.peers.update_removed(&self.snapshot);
        self.admission.mark_stale();
        self.unowned.schedule(self.now);
        if self.claims.drop_removed(&self.peers) {
            self.rebuild();
        }
    }
}
