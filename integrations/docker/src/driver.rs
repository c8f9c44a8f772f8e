//! What the plugin's calls and its reconciliation share.

use std::collections::VecDeque;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use tokio::runtime::Handle;

use crate::addresses::Released;
use crate::engine::Engine;
use crate::heartbeat::Heartbeat;
use crate::ipv6::Turn;
use crate::ports::Ports;
use crate::resolver::Resolvers;
use crate::state::Store;

/// Longer than dockerd takes to record that a container failed to start.
const FAILED_START_WINDOW: Duration = Duration::from_secs(30);

pub(crate) struct Driver {
    pub(crate) mesh: Client,
    pub(crate) engine: Engine,
    pub(crate) store: Arc<Store>,
    pub(crate) resolvers: Arc<Resolvers>,
    pub(crate) ports: Ports,
    pub(crate) ipv6_turn: Turn,
    pub(crate) heartbeat: Heartbeat,
    /// Held while the name of a new network is searched for.
    pub(crate) searching: Mutex<()>,
    /// Held while leasing, because an address is briefly free when its reservation becomes a container's lease.
    pub(crate) leasing: Mutex<()>,
    /// Held while a network is replaced.
    pub(crate) replacing: Mutex<()>,
    /// The addresses of stopped containers, newest first.
    pub(crate) released: Mutex<VecDeque<Released>>,
    /// When a call last failed because the node was not ready.
    failed_start: Mutex<Option<Instant>>,
    wake: SyncSender<()>,
}

impl Driver {
    pub(crate) fn new(mesh: Client, engine: Engine, store: Store, wake: SyncSender<()>) -> Self {
        let (store, runtime) = (Arc::new(store), Handle::current());
        let (resolvers, ports) = (Arc::new(Resolvers::new(runtime.clone(), Arc::clone(&store))), Ports::new(runtime));
        let (ipv6_turn, heartbeat, searching, leasing, replacing, released, failed_start) = Default::default();
        Self {
            mesh,
            engine,
            store,
            resolvers,
            ports,
            ipv6_turn,
            heartbeat,
            searching,
            leasing,
            replacing,
            released,
            failed_start,
            wake,
        }
    }

    pub(crate) fn note_failed_start(&self) {
        *lock(&self.failed_start) = Some(Instant::now());
    }

    pub(crate) fn has_recent_failed_start(&self) -> bool {
        lock(&self.failed_start).is_some_and(|at| at.elapsed() < FAILED_START_WINDOW)
    }

    /// Requests a reconciliation pass.
    pub(crate) fn wake(&self) {
        // A full queue means that one is already requested.
        let _ = self.wake.try_send(());
    }
}

/// A panic ends the process, so poisoning needs no handling.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
