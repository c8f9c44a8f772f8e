//! The eBPF flow cache: forwards the packets of busy connections as routing and nftables last did.
//!
//! - [`programs`]: the probe, and loading `bpf/flow_cache.o`
//! - [`links`]: which interfaces carry the programs
//! - [`connections`]: which connections are cached, and their conntrack entries
//! - [`worker`]: the thread that maintains both
//!
//! All kernel objects belong to file descriptors, so the cache disappears with its process and packets are routed again.

mod connections;
mod layout;
mod links;
mod programs;
mod worker;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use ipnet::IpNet;
use meshwork_sys::wake::Wake;

use crate::connections::Connections;

/// The purpose of one of the overlay's interfaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The host end of a pod's link.
    Pod,
    /// The TUN device or a VXLAN device.
    Overlay,
}

/// The state of the cache.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Statistics {
    /// Why the cache does not work, with the remedy.
    pub failure: Option<String>,
    /// Interfaces that carry the programs.
    pub interfaces: usize,
    /// Cached connections.
    pub connections: usize,
    /// Packets forwarded. A GSO batch counts as one.
    pub packets: u64,
    /// Bytes forwarded between mesh addresses to an underlay interface.
    pub native_sent_bytes: u64,
    /// The same from an underlay interface.
    pub native_received_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("this kernel has no tcx hooks; use Linux 6.6 or later")]
    OldKernel,
    #[error("real-time kernels are not supported")]
    RealTime,
    #[error("meshd may not use eBPF; grant it CAP_BPF and the bpf system call")]
    NotPermitted,
    #[error("failed to {0}: {1}")]
    Ebpf(&'static str, String),
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
}

impl Error {
    /// Keeps the innermost cause, because the outer ones can hold the verifier's whole log.
    fn ebpf(operation: &'static str, error: &dyn std::error::Error) -> Self {
        tracing::debug!(%error, "failed to {operation}");
        let cause = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
        Self::Ebpf(operation, cause.to_string())
    }
}

type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Default)]
struct Mesh {
    ranges: Vec<IpNet>,
    is_native: bool,
}

struct Shared {
    stop: Wake,
    mesh: Mutex<Mesh>,
    /// Present once the programs are loaded.
    connections: Mutex<Option<Connections>>,
    statistics: Mutex<Statistics>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The flow cache of one network namespace.
pub struct FlowCache {
    shared: Arc<Shared>,
}

impl FlowCache {
    /// Starts the cache in the caller's namespace. `role` recognises interfaces by name. If the kernel cannot run the cache,
    /// [`Statistics::failure`] says why.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(role: fn(&str) -> Option<Role>) -> std::io::Result<Self> {
        let failure = programs::probe().err().map(|error| error.to_string());
        let shared = Arc::new(Shared {
            stop: Wake::new()?,
            mesh: Mutex::default(),
            connections: Mutex::default(),
            statistics: Mutex::new(Statistics { failure: failure.clone(), ..Statistics::default() }),
        });
        if let Some(reason) = failure {
            tracing::info!(reason, "forwarding without the flow cache");
            return Ok(Self { shared });
        }
        let for_thread = Arc::clone(&shared);
        thread::Builder::new().name("flow-cache".into()).spawn(move || worker::run(&for_thread, role))?;
        Ok(Self { shared })
    }

    /// Sets the mesh's address ranges, and whether the underlay routes them. The next packet of every flow is routed, so
    /// changes that the caller has made to routes and firewall are in force when this returns.
    pub fn update(&self, ranges: Vec<IpNet>, is_native: bool) {
        *lock(&self.shared.mesh) = Mesh { ranges, is_native };
        if let Some(connections) = lock(&self.shared.connections).as_mut() {
            connections.revoke_permits();
        }
    }

    /// The bytes from the initiator and from the responder that the counters of a conntrack entry have missed.
    #[must_use]
    pub fn bytes(&self, conntrack_id: u32) -> [u64; 2] {
        lock(&self.shared.connections).as_ref().map(|all| all.bytes(conntrack_id)).unwrap_or_default()
    }

    /// The state as of the last half second.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        lock(&self.shared.statistics).clone()
    }

    /// Returns all connections to conntrack. The programs detach in the background, which can take seconds.
    pub fn stop(&self) {
        self.shared.stop.ring();
        *lock(&self.shared.connections) = None;
    }
}

impl Drop for FlowCache {
    fn drop(&mut self) {
        self.stop();
    }
}
