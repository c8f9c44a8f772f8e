//! The handle of the threads that reconcile the kernel with the desired state.
//!
//! Requests carry the complete desired state, and the latest wins. Queued requests are applied as one batch, because
//! every nftables transaction waits for an RCU grace period. Deleting a link takes even longer, so it runs outside the
//! worker thread.
//!
//! A second thread watches for external changes. Kernel errors are logged once, shown in `status` and retried. Repairs
//! and errors are also queued as [`KernelEvent`] for the node's event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use meshwork_sys::netlink::{Changes, Netlink, Traffic, Watch};
use meshwork_sys::wake::Wake;
use meshwork_wire::PeerId;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;

use super::desired::{Desired, Features};
use super::filters::{Counters, Filters};
use super::flow_cache::FlowCache;
use super::perimeter::Perimeter;
use super::vxlan::VxlanDevices;
use super::watcher::Watcher;
use super::worker::Worker;
use super::{guard, is_pod_link, services};

pub use crate::compat::kernel_driver::*;

/// Why a request to the kernel worker failed.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// The host end of the pod's link is missing.
    #[error("link {0} does not exist; create it before confirming the lease")]
    NoLink(String),
    /// The kernel rejected a change.
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
    /// The worker has stopped.
    #[error("the daemon is shutting down")]
    Stopped,
}

type Reply = oneshot::Sender<Result<(), KernelError>>;

/// A request to the worker.
pub(super) enum Request {
    Submit(Desired),
    Install { desired: Desired, pod_link: Option<String>, reply: Reply },
    Changed(Changes),
    ProtectPolicy(bool),
    Stop,
}

/// The worker's latest view of the kernel.
#[derive(Debug, Clone, Default)]
pub struct KernelHealth {
    /// Whether the latest desired state is fully installed.
    pub in_place: bool,
    /// Whether it is installed except for individual routes, which usually conflict with foreign ones.
    pub usable: bool,
    /// The current kernel error, if any.
    pub error: Option<String>,
    /// How often external changes have been repaired.
    pub repairs: u64,
    /// Overlay packets dropped to prevent unencrypted transit.
    pub clear_blocked: u64,
    /// Pod packets dropped for a spoofed source address.
    pub pod_wrong_source: u64,
    /// VXLAN packets dropped for a disallowed source or destination.
    pub clear_refused: u64,
    /// Overlay packets rejected because the host is hidden.
    pub hidden: u64,
    /// The existing VXLAN devices.
    pub clear_links: VxlanDevices,
    /// Peers routed over VXLAN, with their underlay addresses.
    pub in_clear: BTreeMap<PeerId, IpAddr>,
    /// Inherited VXLAN paths whose peers are not known yet, by MAC address.
    pub left_in_clear: BTreeMap<[u8; 6], IpAddr>,
    /// Byte counters of the VXLAN devices.
    pub clear_traffic: Traffic,
}

/// An event reported by the worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelEvent {
    /// These objects were restored after an external change.
    Repaired(Vec<String>),
    /// The kernel rejected a change with this error.
    Refused(String),
}

pub(super) type EventQueue = Arc<Mutex<Vec<KernelEvent>>>;

/// Handle of the worker and watcher threads.
pub struct KernelDriver {
    requests: Sender<Request>,
    features: Mutex<Features>,
    health: Arc<Mutex<KernelHealth>>,
    events: EventQueue,
    counters: Arc<Mutex<Counters>>,
    flow_cache: FlowCache,
    changed: Arc<Notify>,
    shutdown: Arc<Wake>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl KernelDriver {
    /// Starts the threads in the caller's network namespace. `held` lists the previous process's DNS addresses on `lo`.
    pub(crate) fn start_with(
        netlink: Netlink,
        held: &BTreeSet<IpAddr>,
        perimeter: Perimeter,
        manage_host_firewall: bool,
        flow_cache: FlowCache,
    ) -> meshwork_sys::Result<Self> {
        let filters = Filters::start(perimeter, manage_host_firewall, &netlink)?;
        let counters = filters.counters();
        let refused = |source| meshwork_sys::Error::refused("start a thread", source);
        let (requests, receiver) = mpsc::channel();
        let (health, events) = (Arc::new(Mutex::new(KernelHealth::default())), EventQueue::default());
        let (changed, shutdown) = (Arc::new(Notify::new()), Arc::new(Wake::new().map_err(refused)?));
        let watch = Watch::start(&[guard::TABLE_NAME, services::TABLE_NAME], &netlink)?;
        let worker = Worker::new(netlink, held, Arc::clone(&health), Arc::clone(&events), filters, flow_cache.clone());
        let worker = thread::Builder::new().name("kernel".into()).spawn(move || worker.run(&receiver));
        let watcher = Watcher {
            watch,
            shutdown: Arc::clone(&shutdown),
            changed: Arc::clone(&changed),
            requests: requests.clone(),
        };
        let watcher = thread::Builder::new().name("kernel-watch".into()).spawn(move || watcher.run());
        let threads = Mutex::new(vec![worker.map_err(refused)?, watcher.map_err(refused)?]);
        Ok(Self {
            requests,
            features: Mutex::default(),
            health,
            events,
            counters,
            flow_cache,
            changed,
            shutdown,
            threads,
        })
    }

    /// Resolves after any change to links, addresses or routes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Queues a desired state, superseding earlier ones. The worker may defer it to save CPU time.
    pub(crate) fn submit(&self, desired: Desired) {
        self.request(Request::Submit(desired));
    }

    /// Queues a desired state immediately. The future only waits until it is installed, and also fails if `pod_link` is
    /// missing or its routes were rejected.
    pub(crate) fn install(
        &self,
        desired: Desired,
        pod_link: Option<String>,
    ) -> impl Future<Output = Result<(), KernelError>> + use<> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::Install { desired, pod_link, reply });
        async { answer.await.unwrap_or(Err(KernelError::Stopped)) }
    }

    /// The features of the latest desired state, from which the next one takes those that have not changed.
    pub(crate) fn features(&self) -> Features {
        self.features.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Deletes a pod's link, and with it the host routes. Idempotent.
    ///
    /// # Errors
    /// A kernel request failed.
    pub async fn remove_link(&self, link: String) -> Result<(), KernelError> {
        if !is_pod_link(&link) {
            return Ok(());
        }
        let removed = spawn_blocking(move || Netlink::connect()?.delete_link(&link)).await;
        Ok(removed.map_err(|_| KernelError::Stopped)??)
    }

    /// The existing VXLAN devices.
    #[must_use]
    pub fn clear_links(&self) -> VxlanDevices {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clear_links
    }

    /// Bytes sent by the VXLAN devices, as of the last reconciliation.
    #[must_use]
    pub fn clear_sent_bytes(&self) -> u64 {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clear_traffic.sent_bytes
    }

    /// The worker's latest view of the kernel.
    #[must_use]
    pub fn health(&self) -> KernelHealth {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets whether network policy must stay closed when the nftables ruleset is flushed.
    pub(crate) fn protect_policy(&self, wanted: bool) {
        self.request(Request::ProtectPolicy(wanted));
    }

    /// Packets dropped between the overlay and the host's other networks, by reason.
    pub(crate) fn perimeter_drops(&self) -> BTreeMap<&'static str, u64> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner).drops.clone()
    }

    /// Whether pods keep sending to unreachable peers without getting a reply.
    pub(crate) fn has_unanswered_traffic(&self, now: Instant) -> bool {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner).unanswered.is_present(now)
    }

    /// Set while the host drops connections that it would route without NAT.
    pub(crate) fn transit_warning(&self, now: Instant) -> Option<String> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner).transit.warning(now)
    }

    pub(crate) const fn flow_cache(&self) -> &FlowCache {
        &self.flow_cache
    }

    /// Drains the queued events.
    pub(crate) fn take_events(&self) -> Vec<KernelEvent> {
        std::mem::take(&mut *self.events.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Stops the threads and the flow cache, and leaves all other kernel objects in place.
    pub fn stop(&self) {
        self.flow_cache.stop();
        self.shutdown.ring();
        self.request(Request::Stop);
        let threads = std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a kernel reconciliation thread panicked");
            }
        }
    }

    /// If the worker has stopped, dropping the reply channel notifies the caller.
    fn request(&self, request: Request) {
        if let Request::Submit(desired) | Request::Install { desired, .. } = &request {
            *self.features.lock().unwrap_or_else(PoisonError::into_inner) = desired.features.clone();
        }
        let _ = self.requests.send(request);
    }
}
