//! Answers containers' DNS queries in front of Docker's embedded server, which knows only the containers of its own host.
//!
//! On a user-defined network, Docker points every container at 127.0.0.11, whatever its DNS options. The driver listens in the
//! container's namespace and [`redirect`]s those queries to itself. It [`answer`]s for the names in the container's [`scope`],
//! and passes all others to Docker unchanged. This module keeps one resolver running for each connected container.

mod answer;
mod redirect;
mod scope;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_sys::netns::NetNs;
use tokio::runtime::Handle;

use self::answer::{MeshDns, Responder};
use self::redirect::LISTENER;
use crate::driver::lock;
use crate::error::{Error, Result};
use crate::state::Store;
use crate::task::Task;

/// Above the ephemeral range. It is fixed so that a client's retry reaches a restarted driver.
const PORT: u16 = 61053;

/// After creating the namespace, Docker runs about ten `iptables` commands before it starts the container's process.
const NETNS_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// After this time, reconciliation takes over.
const NETNS_TIMEOUT: Duration = Duration::from_secs(30);

/// Each container has its own lock, so that those that start together do not wait for each other.
type Slot = Arc<Mutex<Option<[Task; 2]>>>;

pub(crate) struct Resolvers {
    runtime: Handle,
    store: Arc<Store>,
    mesh_dns: Arc<Mutex<Option<Arc<MeshDns>>>>,
    /// By the path of the namespace, which Docker does not reuse.
    slots: Mutex<BTreeMap<String, Slot>>,
}

impl Resolvers {
    pub(crate) fn new(runtime: Handle, store: Arc<Store>) -> Self {
        Self { runtime, store, mesh_dns: Arc::default(), slots: Mutex::default() }
    }

    /// Follows the DNS settings of `meshd`.
    pub(crate) fn configure(&self, status: &Status) {
        *lock(&self.mesh_dns) = MeshDns::of(status).map(Arc::new);
    }

    /// Starts a container's resolver. Before Docker 28, the namespace of a new container appears only after the driver's last
    /// call, so a thread waits for it. Reconciliation retries and reports a failure.
    pub(crate) fn start(self: &Arc<Self>, path: &str) -> Result<()> {
        if !matches!(self.update(path), Ok(false)) {
            return Ok(());
        }
        let (resolvers, path, deadline) = (Arc::clone(self), path.to_owned(), Instant::now() + NETNS_TIMEOUT);
        let poll = move || {
            while matches!(resolvers.update(&path), Ok(false)) && Instant::now() < deadline {
                thread::sleep(NETNS_POLL_INTERVAL);
            }
        };
        thread::Builder::new().name("resolver".to_owned()).spawn(poll).map(drop).map_err(Error::io("start a thread"))
    }

    /// The namespaces that have or need a resolver.
    pub(crate) fn namespaces(&self) -> BTreeSet<String> {
        let mut slots = lock(&self.slots);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || lock(slot).is_some());
        self.store.read(|state| {
            let joined = state.endpoints.values().filter_map(|endpoint| Some(&endpoint.joined.as_ref()?.netns));
            joined.chain(slots.keys()).cloned().collect()
        })
    }

    /// Starts or stops a namespace's resolver. Returns false if it needs one but does not exist.
    pub(crate) fn update(&self, path: &str) -> Result<bool> {
        let slot = Arc::clone(lock(&self.slots).entry(path.to_owned()).or_default());
        let mut tasks = lock(&slot);
        let is_wanted = self.store.read(|state| state.endpoints_in(path).next().is_some());
        let Ok(netns) = NetNs::open(path) else {
            // The sockets would keep a removed namespace alive.
            *tasks = None;
            return Ok(!is_wanted);
        };
        if is_wanted && tasks.is_none() {
            let own = netns.try_clone()?;
            *tasks = Some(netns.run(|| self.listen(path, own))??);
        } else if !is_wanted && tasks.is_some() {
            netns.run(redirect::remove)?.map_err(Error::Nat)?;
            *tasks = None;
        }
        Ok(true)
    }

    /// Runs in the container's namespace.
    fn listen(&self, path: &str, netns: NetNs) -> Result<[Task; 2]> {
        let responder = Responder::new(path, netns, Arc::clone(&self.store), Arc::clone(&self.mesh_dns));
        let bind = || {
            let addresses = [PORT, 0].map(|port| std::net::SocketAddr::from((LISTENER, port)));
            let (udp, tcp) = (UdpSocket::bind(&addresses[..])?, TcpListener::bind(&addresses[..])?);
            let ports = (udp.local_addr()?.port(), tcp.local_addr()?.port());
            Ok((ports, transport::serve(&self.runtime, udp, tcp, responder)?))
        };
        let ((udp_port, tcp_port), tasks) = bind().map_err(Error::io("listen for the container's DNS queries"))?;
        redirect::install(udp_port, tcp_port).map_err(Error::Nat)?;
        Ok(tasks)
    }
}
