//! The service proxy: implements Kubernetes Services with nftables, in place of kube-proxy.
//!
//! It shares nothing with the event loop except a report of its health, and has three threads:
//!
//! - `proxy-watch` puts [`objects`] from the [`watches`] into the [`catalog`], and serves the [`health_checks`]
//! - `proxy-rules`, the [`worker`], has the catalog [`plan`] the Services that changed within their [`quota`], and commits the
//!   difference that the [`ledger`] finds to the table of [`chains`]; it also maintains [`affinity`]
//! - `proxy-flows` resets stale UDP [`flows`]

mod affinity;
mod catalog;
pub(crate) mod chains;
mod flows;
pub(crate) mod fuzzing;
mod health_checks;
pub(crate) mod kube_proxy;
mod ledger;
mod objects;
mod plan;
mod quota;
#[cfg(test)]
mod tests;
mod watches;
mod worker;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_api::quota::Overflow;
use meshwork_api::service_proxy::{ProxyFrontend, ProxySummary};
use meshwork_kubernetes::{DiskCache, Monitor};
use meshwork_supervisor as supervisor;
use meshwork_sys::netlink::{Family, TableFamily, firewall_table, has_rule, has_set};
use meshwork_sys::wake::Wake;
use meshwork_sys::{Error, Result, nft};
use meshwork_wire::service::protocol_name;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::catalog::{Catalog, HealthChecks};
use self::plan::Binding;
use self::worker::Worker;
use crate::cluster_watch::Consumer;
use crate::config::{Config, ServiceProxyConfig};
use crate::datapath::kernel::PROXY_TABLE;
use crate::datapath::kernel::balancer::Scope;
use crate::node::NodeHandle;
use crate::observe::health::TaskReport;
use crate::services::Frontend;
use crate::support::listener::ListenerState;
use crate::support::runtime_files;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two searches for kube-proxy: at least this, and this multiple of a search's duration.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
const SEARCH_PAUSE_FACTOR: u32 = 100;

/// The limits of the pause between two counts of the affinity maps, which is otherwise that multiple of a count's duration.
const MIN_COUNT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_COUNT_INTERVAL: Duration = Duration::from_secs(300);

/// Load balancers are told to avoid the node once its rules have been out of date for this long.
const MAX_FAILURE_TIME: Duration = Duration::from_secs(30);

/// These keep a listing within the response limit of the API's client.
const MAX_LISTED_FRONTENDS: usize = 20_000;
const MAX_LISTED_BACKENDS: usize = 4;

/// What the threads share. No thread holds two of the locks at once.
struct Shared {
    config: ServiceProxyConfig,
    monitor: Monitor,
    has_inherited_rules: bool,
    inboxes: watches::Inboxes,
    catalog: Mutex<Catalog>,
    /// Wakes the worker.
    wake: Wake,
    flows: flows::Queue,
    health_checks: watch::Sender<HealthChecks>,
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    summary: ProxySummary,
    /// The kernel has the rules of this process or an earlier one.
    has_rules: bool,
    /// Since when and why the kernel has refused changes.
    failure: Option<(Instant, String)>,
    /// The health ports on which this process listens.
    bound_ports: Vec<u16>,
    flow_fault: Option<Fault>,
    listener_fault: Option<Fault>,
    kube_proxy_fault: Option<Fault>,
    affinity_overflows: Vec<Overflow>,
}

/// Whether this node should receive Service traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// No rules are installed yet.
    Starting,
    Serving,
    /// The kernel has refused updates for [`MAX_FAILURE_TIME`], but the previous rules still forward.
    Outdated,
    /// The same without any rules.
    Failing,
}

impl Status {
    fn readiness(&self) -> Readiness {
        let is_failing = self.failure.as_ref().is_some_and(|(since, _)| since.elapsed() >= MAX_FAILURE_TIME);
        match (self.has_rules, is_failing) {
            (false, false) => Readiness::Starting,
            (true, false) => Readiness::Serving,
            (true, true) => Readiness::Outdated,
            (false, true) => Readiness::Failing,
        }
    }
}

/// A handle for queries.
#[derive(Clone)]
pub(crate) struct ServiceProxy(Arc<Shared>);

impl ServiceProxy {
    /// Without `settings`, it only removes what an earlier process has left.
    pub(crate) fn start(
        settings: Option<ServiceProxyConfig>,
        config: &Config,
        node: NodeHandle,
        listener_state: watch::Receiver<ListenerState>,
    ) -> Result<Option<Self>> {
        let Some(settings) = settings else {
            if has_table()? {
                nft::delete_table("inet", PROXY_TABLE)?;
                tracing::info!("removed the rules of the service proxy, which is off");
            }
            Self::remove_files(config);
            return Ok(None);
        };
        // The first batch creates the maps.
        let has_rules =
            has_script()? && has_set(TableFamily::Inet, PROXY_TABLE, &Scope::Cluster.affinity_map(Family::V4))?;
        let refused = |source| Error::refused("start the service proxy", source);
        let file = health_checks::file(&config.socket);
        let shared = Arc::new(Shared {
            monitor: Monitor::new(&settings.server),
            has_inherited_rules: has_rules,
            inboxes: watches::Inboxes::default(),
            catalog: Mutex::new(Catalog::new(config.nickname.clone(), settings.max_elements)),
            config: settings,
            wake: Wake::new().map_err(refused)?,
            flows: flows::Queue::default(),
            health_checks: watch::Sender::new(health_checks::load(&file)),
            status: Mutex::new(Status { has_rules, ..Status::default() }),
        });
        let script = chains::script([config.range4.into(), config.range6.into()], &config.service_ranges);
        let worker = Worker::new(Arc::clone(&shared), script, listener_state)?;
        supervisor::spawn_thread("proxy-rules", || supervisor::stopped("service proxy", worker.run()))
            .map_err(refused)?;
        let own = Arc::clone(&shared);
        supervisor::spawn_thread("proxy-flows", move || flows::run(&own)).map_err(refused)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(refused)?;
        let own = Arc::clone(&shared);
        let watch = move || {
            runtime.block_on(async {
                supervisor::spawn("health check server", health_checks::serve(Arc::clone(&own), file));
                supervisor::spawn("search for kube-proxy", search_for_kube_proxy(Arc::clone(&own)));
                supervisor::spawn("count of affinity entries", count_affinity(Arc::clone(&own)));
                supervisor::spawn("service proxy's reporter", report(Arc::clone(&own), node));
                watches::run(&own).await;
            });
        };
        supervisor::spawn_thread("proxy-watch", watch).map_err(refused)?;
        Ok(Some(Self(shared)))
    }

    /// Removes the cache and the runtime file.
    pub(crate) fn remove_files(config: &Config) {
        DiskCache::purge(&cache_directory(config));
        let file = health_checks::file(&config.socket);
        if let Err(error) = runtime_files::remove(&file) {
            tracing::warn!(%error, path = %file.display(), "failed to remove a runtime file");
        }
    }

    pub(crate) fn consumer(&self) -> Arc<dyn Consumer> {
        Arc::<Shared>::clone(&self.0)
    }

    pub(crate) fn readiness(&self) -> Readiness {
        lock(&self.0.status).readiness()
    }

    /// The frontends that fit in a response, and the number of the others.
    pub(crate) async fn frontends(&self) -> (Vec<ProxyFrontend>, usize) {
        self.read(|catalog| {
            let listed = Vec::from_iter(catalog.bindings().take(MAX_LISTED_FRONTENDS).map(|binding| describe(binding)));
            let unlisted = catalog.counts().1 - listed.len();
            (listed, unlisted)
        })
        .await
    }

    /// `NAMESPACE/NAME` of a frontend's Service.
    pub(crate) async fn service_at(&self, frontend: Frontend) -> Option<String> {
        self.read(move |catalog| catalog.binding(frontend).map(|binding| binding.service.metadata.path())).await
    }

    /// The caller runs on the event loop's thread, which must not wait for the catalog.
    async fn read<T: Default + Send + 'static>(&self, read: impl FnOnce(&Catalog) -> T + Send + 'static) -> T {
        let shared = Arc::clone(&self.0);
        spawn_blocking(move || read(&lock(&shared.catalog))).await.unwrap_or_default()
    }
}

fn describe(binding: &Binding) -> ProxyFrontend {
    let (Frontend { address, protocol, port }, metadata) = (binding.frontend, &binding.service.metadata);
    let (namespace, protocol) = (metadata.namespace.as_deref().unwrap_or_default(), protocol_name(protocol));
    let address = SocketAddr::new(address, port);
    let mut frontend =
        ProxyFrontend::new(namespace, &metadata.name, binding.kind.name(), address, protocol.unwrap_or_default());
    let backends = binding.backends_in(Scope::Cluster).unwrap_or_default();
    frontend.backends = backends.iter().copied().take(MAX_LISTED_BACKENDS).collect();
    frontend.backend_count = backends.len();
    frontend.local_backend_count = binding.local_count();
    frontend.affinity_s = binding.service.affinity();
    frontend.source_range_count = binding.source_ranges.as_ref().map(Vec::len);
    frontend
}

/// Tells the event loop about changes of health and counters. Never returns.
async fn report(shared: Arc<Shared>, node: NodeHandle) {
    let mut reported = None;
    loop {
        let health = health(&shared);
        if reported.as_ref() != Some(&health) {
            reported = Some(health.clone());
            // The event loop is gone only during shutdown.
            let _ = node.report_proxy(health.0, health.1).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

fn health(shared: &Shared) -> (ProxySummary, TaskReport) {
    let (watches, catalog_fault) = (shared.monitor.health(), lock(&shared.catalog).fault());
    let overflows = lock(&shared.catalog).overflows();
    let status = lock(&shared.status);
    let waiting = (!status.has_rules).then(|| {
        Fault::new(code::SERVICES_NOT_LISTED, "Services do not work until they have been listed and installed")
    });
    let failure = status.failure.as_ref().map(|(_, error)| {
        Fault::new(code::SERVICES_NOT_APPLIED, format!("changes of Services are not applied: {error}")).with_remedy(
            format!(
                "if this lasts, run `nft delete table inet {PROXY_TABLE}`, which stops Services on this node until a \
             reload succeeds"
            ),
        )
    });
    let others = [&status.kube_proxy_fault, &status.listener_fault, &status.flow_fault].into_iter().flatten().cloned();
    let of_watches = watches.faults.iter().map(|error| Fault::from_error(code::KUBERNETES_SYNC_FAILED, error));
    let faults = of_watches.chain(failure.or(waiting)).chain(catalog_fault).chain(others);
    let report = TaskReport {
        overflows: overflows.into_iter().chain(status.affinity_overflows.iter().cloned()).collect(),
        blocks_rollout: watches.blocks_rollout || !status.summary.synced,
        ..TaskReport::of(faults.map(|fault| fault.within("service proxy")))
    };
    (status.summary.clone(), report)
}

/// Never returns.
async fn search_for_kube_proxy(shared: Arc<Shared>) {
    loop {
        let started = Instant::now();
        let fault = spawn_blocking(kube_proxy::fault).await.unwrap_or_default();
        lock(&shared.status).kube_proxy_fault = fault;
        sleep((started.elapsed() * SEARCH_PAUSE_FACTOR).clamp(SEARCH_INTERVAL, 6 * SEARCH_INTERVAL)).await;
    }
}

/// Never returns. Listing a large map takes seconds, for which the worker must not wait.
async fn count_affinity(shared: Arc<Shared>) {
    let mut previous = Duration::ZERO;
    loop {
        let started = Instant::now();
        match spawn_blocking(affinity::full_maps).await {
            Ok(Ok(maps)) => {
                let overflows = if maps.is_empty() {
                    Vec::new()
                } else {
                    affinity::overflows(&maps, lock(&shared.catalog).bindings())
                };
                lock(&shared.status).affinity_overflows = overflows;
            }
            Ok(Err(error)) => tracing::debug!(%error, "failed to count affinity entries"),
            // The runtime is shutting down.
            Err(_) => {}
        }
        // The first slow count may have caught a map while it was filling, or preceded the list of Services.
        let cost = started.elapsed().min(std::mem::replace(&mut previous, started.elapsed()));
        sleep((cost * SEARCH_PAUSE_FACTOR).clamp(MIN_COUNT_INTERVAL, MAX_COUNT_INTERVAL)).await;
    }
}

fn cache_directory(config: &Config) -> PathBuf {
    config.state_dir.join("proxy-cache")
}

fn has_table() -> Result<bool> {
    Ok(firewall_table(TableFamily::Inet, PROXY_TABLE)?.is_some())
}

/// Whether the table's fixed parts are installed. `nft flush table` keeps the chains and sets, but not their rules.
fn has_script() -> Result<bool> {
    has_rule(PROXY_TABLE, chains::PREROUTING)
}

/// A panic has already ended the daemon.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
