//! Publishes the cluster's exported Services and this node's endpoints to the daemon.
//!
//! A Service is exported by the annotation `meshwork/export: "true"` or a ServiceExport (Multi-Cluster Services API). Each node
//! publishes its own endpoints, so they disappear with it. The reachable node with the lowest peer id is the leader for
//! cluster-wide work. Each node determines that locally; concurrent leaders write identical data.
//!
//! Specs and endpoints are tracked only for exported Services. Nothing is published before the initial lists, and the last known state
//! applies during an API server outage.
//!
//! - [`exports`], [`slices`]: derive records from Kubernetes objects
//! - [`publisher`]: publishes them to the daemon
//! - [`leader`]: writes ServiceExport [`conditions`], and applies [`imports`] through [`importer`]

mod conditions;
mod daemon_client;
mod exports;
mod importer;
mod imports;
mod leader;
mod publisher;
mod slices;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_kubernetes::{Definitions, Demand, ENDPOINT_SLICE_FIELDS, Monitor, Watch, WatchEvent};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

pub(crate) use self::daemon_client::DaemonClient;
use self::exports::Exports;
use self::leader::Duty;
use self::publisher::ExportPublisher;
use self::slices::SERVICE_NAME;
use crate::error::has_code;
use crate::overflows::Overflows;

/// The Multi-Cluster Services API group and its equivalent versions, in order of preference.
const GROUP: &str = "multicluster.x-k8s.io";
const VERSIONS: [&str; 2] = ["v1beta1", "v1alpha1"];

/// Delay for batching related changes.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Resync interval, to notice a daemon restart or a change of leader.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A URL has a limit, which one namespace's exports could exceed.
const MAX_SELECTOR_BYTES: usize = 4096;

const SERVICE_FIELDS: &[&str] = &[
    "metadata.creationTimestamp",
    "metadata.annotations.meshwork/export",
    "metadata.annotations.meshwork/spread",
    "spec.type",
    "spec.clusterIP",
    "spec.ports",
    "spec.sessionAffinity",
    "spec.sessionAffinityConfig",
    "spec.internalTrafficPolicy",
    "spec.trafficDistribution",
];
const EXPORT_FIELDS: &[&str] = &[
    "metadata.creationTimestamp",
    "metadata.annotations.meshwork/spread",
    "spec.exportedLabels",
    "spec.exportedAnnotations",
    "status.conditions",
];

/// The state shared by the watches.
struct WatchCache {
    facts: Mutex<WatchState>,
    changed: Notify,
    monitor: Monitor,
    definitions: Definitions,
}

struct WatchState {
    exports: Exports,
    /// Whether the initial list of each kind is complete.
    has_services: bool,
    has_exports: bool,
    has_slices: bool,
}

impl WatchState {
    /// Whether any Service is exported; `None` until all lists are complete.
    fn is_used(&self) -> Option<bool> {
        let is_whole = self.has_services && self.has_exports && self.has_slices;
        is_whole.then(|| !self.exports.names().is_empty())
    }
}

impl WatchCache {
    fn new(node: &str, monitor: Monitor) -> Self {
        let facts =
            WatchState { exports: Exports::of_node(node), has_services: false, has_exports: false, has_slices: false };
        Self { facts: Mutex::new(facts), changed: Notify::new(), monitor, definitions: Definitions::default() }
    }

    /// Watches a kind of the Multi-Cluster Services API, which may be installed at any time.
    fn watch_optional(&self, client: &Client, kind: &str) -> Watch {
        let [preferred, older] =
            VERSIONS.map(|version| Api::<DynamicObject>::all_with(client.clone(), &resource(version, kind)));
        Watch::new(preferred).or_version(&older).optional(&self.definitions).monitored(&self.monitor)
    }

    fn facts(&self) -> MutexGuard<'_, WatchState> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies an update, and wakes the publisher if it changed anything.
    fn update(&self, take: impl FnOnce(&mut WatchState) -> bool) -> ControlFlow<()> {
        let differs = take(&mut self.facts());
        if differs {
            self.changed.notify_one();
        }
        ControlFlow::Continue(())
    }
}

/// Publishes exports to the daemon and, if `imports` is set, imports to the cluster. Never returns.
pub(crate) async fn share(
    client: Client,
    monitor: Monitor,
    node: String,
    daemon: Daemon,
    imports: bool,
    overflows: Overflows,
) {
    let cache = Arc::new(WatchCache::new(&node, monitor));
    let demand = Demand::default();
    let (listener, services) = (Arc::clone(&cache), Api::<Service>::all(client.clone()));
    meshwork_supervisor::spawn(
        "Service watch",
        Watch::new(services).fields(SERVICE_FIELDS).monitored(&cache.monitor).run_on_demand(
            demand.clone(),
            move |event| {
                listener.update(|facts| match event {
                    WatchEvent::Put(service) => facts.exports.put_service(&service),
                    WatchEvent::Gone(key) => facts.exports.remove_service(key),
                    WatchEvent::Listed => !std::mem::replace(&mut facts.has_services, true),
                })
            },
        ),
    );
    meshwork_supervisor::spawn("ServiceExport watch", watch_exports(client.clone(), Arc::clone(&cache)));
    meshwork_supervisor::spawn(
        "service importer",
        leader::run(
            client.clone(),
            daemon.clone(),
            Arc::clone(&cache),
            if imports { Duty::ImportAsLeader } else { Duty::ConditionsOnly },
        ),
    );
    let (mut watch, mut publisher) = (SliceWatch::default(), ExportPublisher::new(daemon, overflows));
    loop {
        demand.set(cache.facts().exports.demand());
        watch.reconcile(&client, &cache);
        publisher.publish(&cache).await;
        tokio::select! {
            () = cache.changed.notified() => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Only imports, whoever leads. The issuer of a locked cluster does this in place of the nodes. Never returns.
pub(crate) async fn import(client: Client, monitor: Monitor, daemon: Daemon) {
    let cache = Arc::new(WatchCache::new("", monitor));
    let definitions = cache.definitions.maintain(client.clone(), &cache.monitor, |name| name.ends_with(GROUP));
    tokio::join!(definitions, leader::run(client, daemon, Arc::clone(&cache), Duty::ImportAlways));
}

async fn watch_exports(client: Client, cache: Arc<WatchCache>) {
    let exports = cache.watch_optional(&client, "ServiceExport").fields(EXPORT_FIELDS).run(|event| {
        cache.update(|facts| match event {
            WatchEvent::Put(export) => facts.exports.put_export(&export),
            WatchEvent::Gone(key) => facts.exports.remove_export(key),
            WatchEvent::Listed => !std::mem::replace(&mut facts.has_exports, true),
        })
    });
    tokio::join!(exports, cache.definitions.maintain(client, &cache.monitor, |name| name.ends_with(GROUP)));
}

fn resource(version: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, version, kind))
}

/// Discovers a Multi-Cluster Services kind; `None` if it is not served.
async fn kind(client: &Client, kind: &str) -> kube::Result<Option<ApiResource>> {
    for version in VERSIONS {
        match client.list_api_group_resources(&format!("{GROUP}/{version}")).await {
            Ok(served) if served.resources.iter().any(|one| one.kind == kind) => {
                return Ok(Some(resource(version, kind)));
            }
            Ok(_) => {}
            Err(error) if has_code(&error, 404) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Watches the endpoints of exported Services.
#[derive(Default)]
struct SliceWatch {
    /// Their [`slice_selector`], once they are known.
    selector: Option<String>,
    task: Option<JoinHandle<()>>,
}

impl SliceWatch {
    /// Restarts the watch if the set of exports changed. Published records stay in place until it has synced.
    fn reconcile(&mut self, client: &Client, cache: &Arc<WatchCache>) {
        let mut facts = cache.facts();
        let names = facts.exports.names();
        let selector = slice_selector(&names);
        if !facts.has_services || !facts.has_exports || self.selector.as_ref() == Some(&selector) {
            return;
        }
        if let Some(former) = self.task.take() {
            former.abort();
        }
        facts.exports.forget_slices();
        facts.has_slices = names.is_empty();
        if !names.is_empty() {
            self.task = Some(meshwork_supervisor::spawn(
                "EndpointSlice watch",
                watch_slices(client.clone(), selector.clone(), Arc::clone(cache)),
            ));
        }
        self.selector = Some(selector);
    }
}

/// Selects the slices of Services with these names, or of all Services if the names are too many.
fn slice_selector(names: &BTreeSet<String>) -> String {
    let list = Vec::from_iter(names.iter().map(String::as_str)).join(",");
    if list.len() <= MAX_SELECTOR_BYTES { format!("{SERVICE_NAME} in ({list})") } else { SERVICE_NAME.to_owned() }
}

async fn watch_slices(client: Client, selector: String, cache: Arc<WatchCache>) {
    let fields = [ENDPOINT_SLICE_FIELDS, &["endpoints.nodeName", "endpoints.targetRef.uid"]].concat();
    let watch =
        Watch::new(Api::<EndpointSlice>::all(client)).fields(&fields).labels(&selector).monitored(&cache.monitor);
    watch
        .run(move |event| {
            cache.update(|facts| match event {
                WatchEvent::Put(slice) => facts.exports.put_slice(&slice),
                WatchEvent::Gone(key) => facts.exports.remove_slice(&key),
                WatchEvent::Listed => !std::mem::replace(&mut facts.has_slices, true),
            })
        })
        .await;
}
