//! The allocator thread, which owns the leases, the ring and the database.
//!
//! [`worker`] runs the state machine of `meshwork_ipam`: it decides, commits, applies, and only then releases the
//! effects. Every reply is therefore durable, and a slow disk delays leases but not heartbeats. [`Allocator`] is the
//! thread's handle.

mod handover;
mod liveness;
mod pools;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ipnet::Ipv4Net;
use meshwork_ipam::{
    Effect, Input, Ipam, Lease, LeaseError, LeaseRequest, Leases, LeaveError, Ownership, Prefixes6, RemovalError,
    Status,
};
use meshwork_state::{NodeState, StateError};
use meshwork_wire::record::PodKey;
use meshwork_wire::{Incarnation, PeerId};
use tokio::sync::{mpsc, oneshot};

pub use handover::Lent;
pub use liveness::LivenessMarker;
#[doc(hidden)]
pub use liveness::{sign_again, some_sign};
use pools::LeasePools;
pub(crate) use pools::{LocalPool, LocalPools, PoolTable};
use worker::{Request, Worker};

pub use crate::store::StoreError;
use crate::store::{Store, WriteResult};

/// The queue's capacity. When it is full, inputs from gossip are retried and leases are refused.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// An output of the allocator for the event loop.
#[derive(Debug)]
pub enum AddressEvent {
    /// All restored state has been emitted, so links may be opened.
    Begun,
    /// Something to send or publish. Replies go directly to their callers.
    Effect(Effect),
    /// [`Allocator::view`] has changed.
    ViewChanged {
        /// The leases that were added, changed or released.
        leases: Vec<PodKey>,
    },
    /// The state that peers held for this incarnation is now on disk.
    CaughtUp(Incarnation),
    /// Leasing has resumed with this incarnation, which is higher than any that peers know.
    Above(Incarnation),
    /// The state of the database is unknown. Leasing needs a restart.
    Lost(StateError),
}

/// A snapshot of ownership and leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The allocator's status.
    pub status: Status,
    /// Address blocks by owner.
    pub ownership: Arc<Ownership>,
    /// The blocks of clusters with other ranges, by owner.
    pub abroad: Arc<Ownership>,
    /// The IPv6 prefix of each member.
    pub prefixes6: Arc<Prefixes6>,
    /// Local leases, including the node's own.
    pub leases: Leases,
    /// The addresses of local leases that now belong to other nodes, with those nodes.
    pub quarantined: BTreeMap<PodKey, BTreeMap<IpAddr, Option<PeerId>>>,
}

impl View {
    /// The addresses of a lease that are not quarantined.
    pub fn usable(&self, lease: &Lease) -> Vec<IpAddr> {
        let lost = self.quarantined.get(&lease.name);
        let is_ours = |address: &IpAddr| lost.is_none_or(|lost| !lost.contains_key(address));
        lease.pod.addresses.iter().copied().filter(is_ours).collect()
    }

    /// The first quarantined address of a lease, and its owner.
    #[must_use]
    pub fn lost(&self, lease: &PodKey) -> Option<(IpAddr, PeerId)> {
        let lost = self.quarantined.get(lease)?;
        lost.iter().find_map(|(address, owner)| Some((*address, (*owner)?)))
    }
}

/// The allocator's answer to [`Allocator::withhold`]. A change is announced like one of the [`View`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Withheld {
    /// The number of the latest request.
    pub(crate) request: u64,
    /// Its addresses that this node owns and has not leased.
    pub(crate) unused: BTreeSet<Ipv4Addr>,
    /// The prefixes of all pools.
    pub(crate) pools: Vec<Ipv4Net>,
}

/// A handle to the thread.
#[derive(Clone)]
pub struct Allocator {
    requests: SyncSender<Request>,
    view: Arc<ArcSwap<View>>,
    withheld: Arc<ArcSwap<Withheld>>,
    local_pools: Arc<ArcSwap<LocalPools>>,
    store: Store,
}

impl Allocator {
    /// Starts the thread. The first input it sees is [`Input::Started`].
    ///
    /// # Errors
    /// If the thread cannot be created, or the pools of leases cannot be read.
    pub fn start(
        mut ipam: Ipam,
        state: NodeState,
        liveness: LivenessMarker,
        events: mpsc::UnboundedSender<AddressEvent>,
    ) -> std::io::Result<Self> {
        let (requests, receiver) = std::sync::mpsc::sync_channel(MAX_QUEUED_REQUESTS);
        let writes = requests.clone();
        let store = Store::new(
            &state,
            Arc::new(move |update, reply| writes.try_send(Request::Write { update, reply }).is_ok()),
        );
        let view = Arc::new(ArcSwap::from_pointee(worker::view(&ipam)));
        ipam.remember_peers(store.restored().peers.iter().map(|(id, known)| (*id, known.range4)));
        match state.voters() {
            Ok(voters) => ipam.restore_voters(voters),
            Err(error) => tracing::error!(%error, "failed to read the IPAM voters; counting the block owners instead"),
        }
        // Without these rows, running pods would lose their isolation.
        let pools = LeasePools::new(state.lease_pools().map_err(std::io::Error::other)?, ipam.leases_by_name());
        let local_pools = Arc::new(ArcSwap::from_pointee(pools.snapshot(ipam.leases_by_name())));
        let worker = Worker::new(ipam, state, liveness, events, Arc::clone(&view), (pools, Arc::clone(&local_pools)));
        let withheld = worker.shared_withheld();
        std::thread::Builder::new().name("allocator".into()).spawn(move || worker.run(&receiver))?;
        Ok(Self { requests, view, withheld, local_pools, store })
    }

    /// The current snapshot.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// The isolated pools and their leases. A lease is included before it is returned or appears in [`Self::view`].
    pub(crate) fn local_pools(&self) -> Arc<LocalPools> {
        self.local_pools.load_full()
    }

    /// Replaces the pools for later requests, and stores their `catalog`. Returns `None` if the queue is full.
    pub(crate) fn set_pools(&self, table: PoolTable, catalog: Option<Vec<u8>>) -> Option<WriteResult> {
        let (reply, result) = oneshot::channel();
        self.requests.try_send(Request::Pools { table, catalog, reply }).ok().map(|()| result)
    }

    /// Queues an input. Returns false if the queue is full.
    pub fn input(&self, input: Input) -> bool {
        self.requests.try_send(Request::Input(input)).is_ok()
    }

    /// Queues this node's newer state, recovered from peers. Returns false if the queue is full.
    pub fn catch_up(&self, incarnation: Incarnation, former: Input) -> bool {
        self.requests.try_send(Request::CatchUp { incarnation, former }).is_ok()
    }

    /// Continues with an incarnation above a copy's. Returns false if the queue is full.
    pub fn go_on_above(&self, copied: Incarnation) -> bool {
        self.requests.try_send(Request::Above(Incarnation(copied.0.saturating_add(1)))).is_ok()
    }

    /// Sets the peers that accept ring entries of any size. Returns false if the queue is full.
    pub(crate) fn set_small_block_peers(&self, peers: BTreeSet<PeerId>) -> bool {
        self.requests.try_send(Request::SmallBlockPeers(peers)).is_ok()
    }

    /// Sets the peers that are not believed. Returns false if the queue is full.
    pub(crate) fn set_distrust(&self, distrust: meshwork_ipam::Distrust) -> bool {
        self.requests.try_send(Request::Distrust(distrust)).is_ok()
    }

    /// Sets and stores the ephemeral nodes with their timeouts in seconds. Returns false if the queue is full.
    pub(crate) fn set_ephemeral_nodes(&self, nodes: BTreeMap<PeerId, u32>) -> bool {
        self.requests.try_send(Request::EphemeralNodes(nodes)).is_ok()
    }

    /// Replaces the addresses that must not be leased. Returns false if the queue is full.
    pub(crate) fn withhold(&self, number: u64, addresses: BTreeSet<Ipv4Addr>) -> bool {
        self.requests.try_send(Request::Withhold(number, addresses)).is_ok()
    }

    pub(crate) fn withheld(&self) -> Arc<Withheld> {
        self.withheld.load_full()
    }

    /// Leases an address, waiting up to the timeout for free space or a ring.
    ///
    /// # Errors
    /// [`LeaseError`] names what timed out or why the request is invalid.
    pub async fn lease(&self, request: LeaseRequest, timeout: Duration) -> Result<Lease, LeaseError> {
        let (reply, answer) = oneshot::channel();
        let deadline = Instant::now() + timeout;
        self.request(Request::Lease { request, deadline, reply })?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }

    /// Replaces the addresses that are leased only on request.
    pub(crate) fn reserve(&self, addresses: BTreeSet<Ipv4Addr>) -> Result<(), LeaseError> {
        self.request(Request::Reserve(addresses))
    }

    /// Releases one or all interfaces of a sandbox and returns their leases.
    ///
    /// # Errors
    /// When the change could not be recorded.
    pub async fn release(&self, sandbox: String, interface: Option<String>) -> Result<Vec<Lease>, LeaseError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::Release { sandbox, interface, reply })?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }

    /// Releases and returns a lease, unless it has changed.
    ///
    /// # Errors
    /// When the change could not be recorded.
    pub async fn release_unchanged(&self, lease: Lease) -> Result<Vec<Lease>, LeaseError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::ReleaseUnchanged { lease, reply })?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }

    /// Removes a dead peer, takes over its blocks and returns their size. Waits up to the timeout for a quorum of its
    /// witnesses; the removal continues afterwards.
    ///
    /// # Errors
    /// [`RemovalError`] names the obstacle or the missing peers.
    pub async fn remove(&self, peer: PeerId, force: bool, timeout: Duration) -> Result<u64, RemovalError> {
        let (reply, answer) = oneshot::channel();
        let deadline = Instant::now() + timeout;
        let not_ready = |error: LeaseError| RemovalError::NotReady(error.to_string());
        self.request(Request::Remove { peer, force, deadline, reply }).map_err(not_ready)?;
        answer.await.unwrap_or_else(|_| Err(not_ready(gone())))
    }

    /// Stops leasing and transfers all blocks as their pods end. The drain continues after the timeout.
    ///
    /// # Errors
    /// [`LeaveError`] says what is left and why.
    pub async fn leave(&self, timeout: Duration) -> Result<(), LeaveError> {
        let (reply, answer) = oneshot::channel();
        let deadline = Instant::now() + timeout;
        let left = |error: LeaseError| LeaveError { addresses: self.view().status.owned, reason: error.to_string() };
        self.request(Request::Leave { deadline, reply }).map_err(left)?;
        answer.await.unwrap_or_else(|_| Err(left(gone())))
    }

    /// Takes the addresses that the status reports as unowned. Returns whether it took any.
    pub(crate) async fn adopt_unowned(&self) -> Result<bool, LeaseError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::AdoptUnowned { reply })?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }

    /// Queues the end of a drain. Returns false if the queue is full.
    pub(crate) fn cancel_drain(&self) -> bool {
        self.requests.try_send(Request::CancelDrain).is_ok()
    }

    fn request(&self, request: Request) -> Result<(), LeaseError> {
        self.requests.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => LeaseError::Storage("the allocator is busy; try again".into()),
            TrySendError::Disconnected(_) => gone(),
        })
    }

    /// The other state in this thread's database.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }
}

fn gone() -> LeaseError {
    LeaseError::Storage("the daemon is shutting down".into())
}
