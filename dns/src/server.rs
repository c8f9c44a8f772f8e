//! The DNS server's public handle and its thread.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::Instant;

use hickory_server::proto::op::{Message, Query, ResponseCode};
use hickory_server::proto::rr::{Record, RecordType};
use ipnet::IpNet;
use meshwork_api::fault::{Fault, code, texts};
use meshwork_api::quota::Overflow;
use meshwork_kubernetes::{DiskCache, Mirror, Monitor};
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::config::{Cluster, Config};
use crate::handler::Handler;
use crate::kubernetes::{self, Feed};
use crate::listen::{self, ListenerStatus};
use crate::metrics::MetricsSnapshot;
use crate::name::{BadName, WireName, wire_of};
use crate::responder::{ClientTransport, Outcome, Responder};
use crate::takeover::{self, ClusterDns};
use crate::upstream::Forwarder;
use crate::zones::ZoneStore;

/// The cache of the cluster zone, within the state directory.
pub(crate) const CACHE_DIRECTORY: &str = "dns-cache";

/// Who watches the cluster.
pub(crate) enum Watcher {
    ServerThread { cache: Option<PathBuf> },
    Caller,
}

/// The running name server.
pub struct Dns {
    book: Arc<ZoneStore>,
    responder: Arc<Responder>,
    config: Config,
    listener_status: ListenerStatus,
    cluster: watch::Receiver<ClusterDns>,
    feed: Feed,
    runtime: Handle,
}

/// The DNS server's status.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The active listen addresses.
    pub listen: Vec<SocketAddr>,
    /// The upstream servers.
    pub upstream: Vec<String>,
    /// Problems that need an operator's attention.
    pub faults: Vec<String>,
    /// The cluster DNS addresses, and whether this node serves them.
    pub cluster: ClusterDns,
    /// The number of cache entries.
    pub remembered: usize,
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq)]
pub struct Lookup {
    /// The response code, such as `NOERROR` or `NXDOMAIN`.
    pub code: String,
    /// The answer records in order, including CNAMEs.
    pub answers: Vec<AnswerRecord>,
}

/// One record of an answer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnswerRecord {
    /// The owner name.
    pub name: String,
    /// Its type.
    pub kind: String,
    /// TTL in seconds.
    pub ttl_s: u32,
    /// The record data.
    pub data: String,
}

/// An invalid lookup request.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] BadName),
    /// The record type is unknown.
    #[error("unknown record type {0:?}; use a type such as A, AAAA, CNAME, SRV, TXT, PTR or MX")]
    Kind(String),
}

impl Dns {
    /// Starts the server thread in the caller's network namespace. `held` lists addresses that a previous daemon assigned to
    /// the host. Cluster DNS addresses among them are served until the cluster state is loaded.
    ///
    /// # Errors
    /// The thread cannot be started. Bind failures are retried, and reported by [`Dns::status`].
    pub fn start(config: Config, held: &BTreeSet<IpAddr>) -> io::Result<Self> {
        Self::spawn(config, held, Watcher::ServerThread { cache: None }, &[])
    }

    /// Starts a server whose caller runs [`Self::cluster_mirror`]. It also serves the mesh zone under each of `aliases`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_unwatched(config: Config, held: &BTreeSet<IpAddr>, aliases: &[WireName]) -> io::Result<Self> {
        Self::spawn(config, held, Watcher::Caller, aliases)
    }

    /// The watches that fill the cluster zone and cache it in `state_dir`. `None` outside Kubernetes.
    pub async fn cluster_mirror(&self, state_dir: &Path) -> Option<Mirror<'_>> {
        let server = &self.config.cluster.as_ref()?.server;
        Some(kubernetes::mirror(server, &self.feed, Some(state_dir.join(CACHE_DIRECTORY))).await)
    }

    /// Removes the cached cluster zone.
    pub fn purge_cache(state_dir: &Path) {
        DiskCache::purge(&state_dir.join(CACHE_DIRECTORY));
    }

    pub(crate) fn spawn(
        config: Config,
        held: &BTreeSet<IpAddr>,
        watcher: Watcher,
        aliases: &[WireName],
    ) -> io::Result<Self> {
        let servers: Vec<IpAddr> = config.listen.iter().map(SocketAddr::ip).collect();
        let taken = held.iter().copied().filter(|address| config.cluster.is_some() && !servers.contains(address));
        let taken = ClusterDns::taken(taken.collect());
        let cluster_domain = config.cluster.as_ref().map(|cluster| cluster.domain.clone());
        let book = Arc::new(ZoneStore::new(config.domain.clone(), cluster_domain, config.ranges.clone(), servers));
        book.change(|zones| zones.aliases = aliases.to_vec());
        let forwarder = Arc::new(Forwarder::new(config.upstreams.clone(), config.resolv_conf.clone()));
        let handler = Handler { book: Arc::clone(&book), forwarder };
        let responder = Arc::new(Responder::new(handler));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (decide, cluster) = watch::channel(taken);
        let monitor = config.cluster.as_ref().map(|cluster| Monitor::new(&cluster.server)).unwrap_or_default();
        let dns = Self {
            feed: Feed { book: Arc::clone(&book), changed: Arc::default(), monitor },
            book,
            responder,
            listener_status: ListenerStatus::default(),
            cluster,
            runtime: runtime.handle().clone(),
            config,
        };
        dns.allow(&[]);
        let (responder, listener_status, config) =
            (Arc::clone(&dns.responder), Arc::clone(&dns.listener_status), dns.config.clone());
        let feed = dns.feed.clone();
        thread::Builder::new()
            .name("dns".to_owned())
            .spawn(move || runtime.block_on(run(&responder, &listener_status, &config, &decide, &feed, watcher)))?;
        Ok(dns)
    }

    /// The zones.
    #[must_use]
    pub fn book(&self) -> &ZoneStore {
        &self.book
    }

    /// The mesh's DNS domain.
    #[must_use]
    pub const fn domain(&self) -> &WireName {
        &self.config.domain
    }

    /// Further domains under which the mesh zone is served.
    #[must_use]
    pub fn aliases(&self) -> Vec<WireName> {
        self.book.read(|zones| zones.aliases.clone())
    }

    /// Rewrites a name under one of the [`Self::aliases`] to the mesh's domain. Other text is returned unchanged.
    #[must_use]
    pub fn without_alias(&self, text: &str) -> String {
        let rewritten = WireName::parse(text).ok().and_then(|name| {
            let within = self.book.read(|zones| zones.in_alias(name.as_bytes()).map(|(_, within)| within))?;
            WireName::of(crate::name::labels(within)).below(self.domain())
        });
        rewritten.map_or_else(|| text.to_owned(), |name| name.to_string())
    }

    /// The domain of the cluster zone, on Kubernetes.
    #[must_use]
    pub fn cluster_domain(&self) -> Option<&WireName> {
        self.config.cluster.as_ref().map(|cluster| &cluster.domain)
    }

    /// Allows queries from `host`, pods and the configured clients. The listen addresses are included, because local queries
    /// use them as their source.
    pub fn allow(&self, host: &[IpAddr]) {
        let Config { ranges, allowed, .. } = &self.config;
        let servers = self.addresses().into_iter().map(|server| server.ip());
        let own = host.iter().copied().chain(servers).map(IpNet::from);
        self.responder.access.allow(own.chain(ranges.iter().copied()).chain(allowed.iter().copied()).collect());
    }

    /// Sets the clients that may query only the local zones. Their other queries are refused instead of forwarded.
    pub fn set_local_only(&self, clients: BTreeSet<IpAddr>) {
        self.responder.access.set_local_only(clients);
    }

    /// Sets the local pods, each by an address, its namespace and its name. Namespaces share the concurrency limits.
    pub fn set_pods<'a>(&self, pods: impl Iterator<Item = (IpAddr, &'a str, &'a str)>) {
        self.responder.tenants.set(pods);
    }

    /// The pods that were refused in the last minute because their namespace had used up its share.
    #[must_use]
    pub fn overflows(&self) -> Vec<Overflow> {
        self.responder.tenants.overflows()
    }

    /// The desired listen addresses, including the cluster DNS address if this node serves it.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.config.listen.iter().copied().chain(self.cluster.borrow().listen()).collect()
    }

    /// The resolvers to configure in pods. Excludes loopback, and the cluster DNS address, which may move to another server.
    #[must_use]
    pub fn for_pods(&self) -> Vec<SocketAddr> {
        let is_for_pods = |address: &SocketAddr| self.config.listen.contains(address) && !address.ip().is_loopback();
        self.listening().into_iter().filter(is_for_pods).collect()
    }

    /// Subscribes to the state of the cluster DNS address.
    #[must_use]
    pub fn cluster(&self) -> watch::Receiver<ClusterDns> {
        self.cluster.clone()
    }

    /// The active listen addresses.
    #[must_use]
    pub fn listening(&self) -> Vec<SocketAddr> {
        let listeners = self.listener_status.lock().unwrap_or_else(PoisonError::into_inner);
        listeners.iter().filter(|(_, fault)| fault.is_none()).map(|(address, _)| *address).collect()
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            listen: self.listening(),
            upstream: self.responder.handler.forwarder.servers(),
            faults: texts(&self.faults()),
            cluster: self.cluster.borrow().clone(),
            remembered: self.responder.cache_len(),
        }
    }

    /// The faults of [`Self::status`], with their codes.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        let listeners = self.listener_status.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let unbound = listeners.iter().filter_map(|(address, error)| {
            Some(Fault::new(code::DNS_NOT_LISTENING, format!("cannot serve DNS at {address}: {}", error.as_ref()?)))
        });
        let upstream = self.responder.handler.forwarder.faults().into_iter();
        let watches = self.feed.monitor.health().faults.into_iter();
        unbound
            .chain(upstream.map(|cause| Fault::new(code::DNS_UPSTREAM_FAILED, cause)))
            .chain(watches.map(|error| Fault::from_error(code::KUBERNETES_SYNC_FAILED, error).within("cluster DNS")))
            .collect()
    }

    /// Whether a watch for the cluster zone has not worked yet since the server started.
    #[must_use]
    pub fn blocks_rollout(&self) -> bool {
        self.config.cluster.is_some() && self.feed.monitor.health().blocks_rollout
    }

    /// The current metrics.
    #[must_use]
    pub fn counted(&self) -> MetricsSnapshot {
        self.responder.metrics.read()
    }

    /// Resolves a name as a local pod would, searching the mesh domain first unless it ends in a dot. The default types are A
    /// and AAAA. An IP address is looked up as PTR.
    ///
    /// # Errors
    /// [`LookupError`] if the name or type is invalid.
    pub async fn lookup(&self, text: &str, kind: Option<&str>) -> Result<Lookup, LookupError> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(self.lookup_types(&wire_of(&address.into()), vec![RecordType::PTR]).await);
        }
        let name = WireName::parse(text)?;
        let kinds = match kind {
            Some(kind) => vec![kind.to_ascii_uppercase().parse().map_err(|_| LookupError::Kind(kind.to_owned()))?],
            None => vec![RecordType::A, RecordType::AAAA],
        };
        let is_whole = text.ends_with('.');
        if let Some(within) = name.below(&self.config.domain).filter(|_| !is_whole) {
            let found = self.lookup_types(&within, kinds.clone()).await;
            if !found.answers.is_empty() || !text.contains('.') {
                return Ok(found);
            }
        }
        Ok(self.lookup_types(&name, kinds).await)
    }

    async fn lookup_types(&self, name: &WireName, kinds: Vec<RecordType>) -> Lookup {
        let mut lookup = Lookup { code: String::new(), answers: Vec::new() };
        for kind in kinds {
            let message = self.ask(name, kind).await;
            let code = message.metadata.response_code;
            if lookup.code.is_empty() || code == ResponseCode::NoError {
                lookup.code = code_name(code);
            }
            let answers = message.answers.iter().map(answered).filter(|answer| !lookup.answers.contains(answer));
            let answers: Vec<_> = answers.collect();
            lookup.answers.extend(answers);
        }
        lookup
    }

    async fn ask(&self, name: &WireName, kind: RecordType) -> Message {
        let mut question = Message::query();
        question.metadata.recursion_desired = true;
        question.add_query(Query::query(name.to_name(), kind));
        let responder = Arc::clone(&self.responder);
        // Upstream connections are tied to the runtime that opens them.
        let answer = self.runtime.spawn(async move {
            let (bytes, mut answer) = (question.to_vec().unwrap_or_default(), Vec::new());
            let client = Ipv4Addr::LOCALHOST.into();
            match responder.answer(&bytes, client, ClientTransport::Connection, Instant::now(), &mut answer) {
                Outcome::Later(later) => later.await,
                Outcome::Written | Outcome::Nothing => answer,
            }
        });
        let failed = || Message::error_msg(0, hickory_server::proto::op::OpCode::Query, ResponseCode::ServFail);
        answer.await.ok().and_then(|answer| Message::from_vec(&answer).ok()).unwrap_or_else(failed)
    }
}

/// The response code as `dig` prints it.
fn code_name(code: ResponseCode) -> String {
    match code {
        ResponseCode::NoError => "NOERROR".to_owned(),
        ResponseCode::NXDomain => "NXDOMAIN".to_owned(),
        ResponseCode::ServFail => "SERVFAIL".to_owned(),
        ResponseCode::Refused => "REFUSED".to_owned(),
        other => other.to_str().to_owned(),
    }
}

fn answered(record: &Record) -> AnswerRecord {
    AnswerRecord {
        name: record.name.to_ascii().trim_end_matches('.').to_owned(),
        kind: record.record_type().to_string(),
        ttl_s: record.ttl,
        data: record.data.to_string(),
    }
}

/// The server thread's main task.
async fn run(
    responder: &Arc<Responder>,
    listener_status: &ListenerStatus,
    config: &Config,
    decide: &watch::Sender<ClusterDns>,
    feed: &Feed,
    watcher: Watcher,
) {
    let Handler { book, forwarder } = &responder.handler;
    let all = |cluster: &ClusterDns| -> BTreeSet<SocketAddr> {
        config.listen.iter().copied().chain(cluster.listen()).collect()
    };
    let (wanted, mut decided) = (watch::Sender::new(all(&decide.borrow())), decide.subscribe());
    forwarder.exclude(wanted.borrow().clone());
    let follow_cluster = async {
        let Some(Cluster { server, takeover, .. }) = &config.cluster else { return };
        let objects = async {
            if let Watcher::ServerThread { cache } = watcher {
                kubernetes::mirror(server, feed, cache).await.run().await;
            }
        };
        tokio::join!(objects, takeover::maintain(book, *takeover, &feed.changed, decide));
    };
    let follow_address = async {
        while decided.changed().await.is_ok() {
            let addresses = all(&decided.borrow_and_update());
            forwarder.exclude(addresses.clone());
            wanted.send_replace(addresses);
        }
    };
    let listen = listen::maintain(wanted.subscribe(), responder, listener_status);
    tokio::join!(forwarder.maintain(|| responder.flush()), listen, follow_cluster, follow_address);
}
