//! Forwards queries for names outside the mesh to the host's resolvers, or to configured ones.
//!
//! Each domain has a [`route`] that tries its [`servers`] in order over a [`transport`]. [`health`] detects servers that are down,
//! and [`probe`] those that forward back to this node.

mod health;
mod host;
pub(crate) mod message;
mod probe;
mod route;
mod servers;
mod transport;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use futures_util::future::join_all;
use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::RecordType;
use tokio::time::sleep;

pub use self::servers::{BadUpstream, Upstream, UpstreamServer};

use self::message::Dnssec;
use self::route::Route;
use crate::name::strip_zone;
use crate::resolv_conf::{Options, ResolvConf};
use crate::zones::reply::Reply;

/// Concurrent lookups per route. Each holds one socket.
pub(crate) const MAX_QUERIES: usize = 512;

/// How often `resolv.conf` is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The pause between rounds of health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Loop detection backs off to once in this many rounds.
const LOOP_PROBE_ROUNDS: u64 = 128;

/// Selects the route for a query and keeps the routes current.
pub(crate) struct Forwarder {
    configured: Vec<Upstream>,
    resolv_conf: PathBuf,
    /// This node's listen addresses.
    own: RwLock<BTreeSet<SocketAddr>>,
    /// Longest domain first.
    routes: RwLock<Arc<Vec<Route>>>,
}

impl Forwarder {
    pub(crate) fn new(configured: Vec<Upstream>, resolv_conf: PathBuf) -> Self {
        Self { configured, resolv_conf, own: RwLock::default(), routes: RwLock::default() }
    }

    /// Ignores these addresses in `resolv.conf`.
    pub(crate) fn exclude(&self, own: BTreeSet<SocketAddr>) {
        *self.own.write().unwrap_or_else(PoisonError::into_inner) = own;
    }

    fn routes(&self) -> Arc<Vec<Route>> {
        Arc::clone(&self.routes.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Follows the host's configuration and monitors the servers. Never returns.
    pub(crate) async fn maintain(&self, on_new_servers: impl Fn()) {
        loop {
            let wanted = self.wanted();
            let routes = wanted.iter().map(|(upstream, options)| Route::new(upstream.clone(), *options));
            let routes: Arc<Vec<_>> = Arc::new(routes.collect());
            *self.routes.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&routes);
            tracing::info!(servers = ?self.servers(), "upstream DNS servers");
            if wanted.iter().all(|(upstream, _)| !upstream.servers.is_empty()) {
                on_new_servers();
            }
            let changed = async {
                while self.wanted() == wanted {
                    sleep(RELOAD_INTERVAL).await;
                }
            };
            tokio::select! {
                () = changed => {}
                _ = join_all(routes.iter().map(monitor)) => {}
            }
        }
    }

    /// The configured servers, and the host's for all other domains.
    fn wanted(&self) -> Vec<(Upstream, Options)> {
        let defaults = ResolvConf::default().options();
        let mut wanted: Vec<_> = self.configured.iter().map(|upstream| (upstream.clone(), defaults)).collect();
        if !self.configured.iter().any(Upstream::is_for_all) {
            let (file, uplinks) =
                (ResolvConf::read(&self.resolv_conf), ResolvConf::read(host::RESOLVED_UPLINKS.as_ref()));
            let servers = host::servers(&file, &uplinks, &self.own.read().unwrap_or_else(PoisonError::into_inner));
            wanted.push((Upstream::for_all(servers), file.options()));
        }
        wanted.sort_by_key(|(upstream, _)| std::cmp::Reverse(upstream.domain.as_bytes().len()));
        wanted
    }

    /// Whether a query is one of this node's loop probes.
    pub(crate) fn is_probe(&self, name: &[u8]) -> bool {
        self.routes().iter().any(|route| route.probe().recognize(name))
    }

    /// Forwarding loops, and domains without a working server.
    pub(crate) fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        for route in self.routes().iter() {
            let looping = route.probe().looping().into_iter();
            faults.extend(
                looping
                    .map(|server| format!("name server {server} forwards queries back to this node and is not used")),
            );
            let names = match route.domain().as_bytes() {
                [0] => "names outside the mesh".to_owned(),
                _ => route.domain().to_string(),
            };
            let is_configured = self.configured.iter().any(|upstream| upstream.domain == *route.domain());
            let source = if is_configured { "--dns-upstream".into() } else { self.resolv_conf.to_string_lossy() };
            match route.outage().as_deref() {
                Some([]) => faults.push(format!("no name server is configured for {names}: check {source}")),
                // An isolated host whose own resolvers are unreachable is not misconfigured.
                Some(causes) if is_configured => {
                    faults.push(format!("no name server responds for {names} ({}): check {source}", causes.join(", ")));
                }
                _ => {}
            }
        }
        faults
    }

    /// The servers in use, in the syntax of `--dns-upstream`.
    pub(crate) fn servers(&self) -> Vec<String> {
        let routes = self.routes();
        let servers = routes.iter().flat_map(|route| {
            let domain =
                if route.domain().as_bytes() == b"\0" { String::new() } else { format!("{}=", route.domain()) };
            route.servers().map(move |server| format!("{domain}{server}"))
        });
        servers.collect()
    }

    /// Forwards a query.
    pub(crate) async fn forward(&self, name: &[u8], kind: RecordType, dnssec: Dnssec) -> Reply {
        let routes = self.routes();
        match routes.iter().find(|route| strip_zone(name, route.domain().as_bytes()).is_some()) {
            Some(route) => route.resolve(name, kind, dnssec).await,
            None => Reply::failure(ResponseCode::ServFail),
        }
    }
}

async fn monitor(route: &Route) {
    for round in 0..u64::MAX {
        route.check_health().await;
        // Frequent at first, because a server that boots with this node may not be up yet.
        if round.is_power_of_two() || round % LOOP_PROBE_ROUNDS == 0 {
            route.find_loops().await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}
