//! Reconciles the daemon with the Kubernetes cluster.
//!
//! Each pass compares the watched Nodes with the daemon's status. Only retry schedules carry over between passes. While either
//! side is unreachable, its last known state applies.
//!
//! - [`admission`]: warns of a missing admission policy
//! - [`health`]: reports failing watches and CNI faults to the daemon
//! - [`condition`]: maintains the Node's `NetworkUnavailable` condition
//! - [`nodes`]: selects dial targets and peers to remove
//! - [`report`]: publishes the daemon's status as that condition and as events
//! - [`rotation`]: stores rotated secrets in the Secret
//! - [`settings`]: reports a daemon with outdated settings
//! - [`stored_secrets`]: decides what the Secret must contain

mod admission;
pub(crate) mod condition;
mod health;
mod nodes;
mod report;
pub(crate) mod rotation;
mod settings;
mod stored_secrets;

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use meshwork_api::client::{Client as Daemon, ClientError};
use meshwork_api::fault::code;
use meshwork_api::model::{
    ConnectionState, Lease, Leases, PeerState, Peers, Removal, Removed, Status, StatusReport, Target,
};
use meshwork_kubernetes::{Connection, Demand, Monitor, ObjectKey, Watch, WatchEvent};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use self::nodes::{Nodes, RemovalSchedule};
use self::report::Reporter;
use self::settings::{SettingsCheck, seconds_since_boot};
use self::stored_secrets::Findings;
use crate::annotations;
use crate::error::ClusterError;
use crate::flags::FollowArgs;
use crate::migration::gate::{Gate, Mode};
use crate::network::{self, Installer};
use crate::objects::Object;
use crate::objects::keeper::{DaemonState, Keeper};
use crate::overflows::{Overflows, Source};
use crate::own_node::OwnNode;
use crate::{leave, room, services, trust};

/// Interval between passes. A Node change triggers one immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps an unresponsive API server from blocking the loop.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for daemon requests, which do no slow work.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);

/// In seconds. Without a witness quorum, a removal queries all peers after 2 s. A slower removal is retried.
const REMOVAL_TIMEOUT_S: f64 = 4.0;

/// How often a connected node fetches its dial targets again. Every status report of a kubelet looks like a possible address
/// change, and a node whose address did change dials its own successors.
const TARGET_REFRESH_INTERVAL: Duration = Duration::from_secs(900);

/// The watched Nodes, available after the initial list.
#[derive(Clone, Default)]
struct NodeCache(Arc<(Mutex<(Nodes, bool)>, Notify)>);

impl NodeCache {
    /// Applies a watch event.
    fn apply(&self, event: WatchEvent<Node>) -> ControlFlow<()> {
        let (nodes, changed) = &*self.0;
        let mut nodes = nodes.lock().unwrap_or_else(PoisonError::into_inner);
        let differs = match event {
            WatchEvent::Put(node) => nodes.0.put(&node),
            WatchEvent::Gone(key) => nodes.0.remove(&key.name),
            WatchEvent::Listed => !std::mem::replace(&mut nodes.1, true),
        };
        // Ignore Node heartbeats, which arrive every few seconds.
        if differs {
            changed.notify_one();
        }
        ControlFlow::Continue(())
    }

    fn all(&self) -> Option<Nodes> {
        let nodes = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.1.then(|| nodes.0.clone())
    }

    async fn changed(&self) {
        self.0.1.notified().await;
    }
}

pub(crate) async fn run(connection: Connection, monitor: Monitor, args: FollowArgs) -> Result<(), ClusterError> {
    let (client, daemon) = (&connection.client, Daemon::new(&args.socket).with_timeout(DAEMON_TIMEOUT));
    let [secret, ring, addresses] =
        [Object::Secret, Object::Ring, Object::Addresses].map(|object| Keeper::new(object, client, &monitor, &args));
    secret.watch();
    ring.watch();
    let outputs = annotations::Outputs { ledger: addresses.feed.clone(), ..Default::default() };
    let (state, findings): (watch::Sender<DaemonState>, watch::Sender<Findings>) = Default::default();
    let [making_way, label_fault, certification] = <[watch::Sender<_>; 3]>::default();
    let objects = [&outputs.ledger_fault, &secret.fault, &ring.fault, &addresses.fault];
    let others = [(code::ANNOTATIONS_UNWRITABLE, &outputs.fault), (code::NODE_LABEL_UNWRITABLE, &label_fault)];
    let faults = objects.into_iter().map(|fault| (code::OBJECT_NOT_RESTORED, fault)).chain(others);
    let sources = health::Sources {
        faults: faults.map(|(code, fault)| (code, fault.subscribe())).collect(),
        making_way: making_way.subscribe(),
        certification: certification.subscribe(),
        secrets: findings.subscribe(),
        overflows: outputs.overflows.clone(),
    };
    let (namespace, observed) = (args.place.namespace.clone(), secret.feed.observed.subscribe());
    let rotations =
        rotation::follow(client.clone(), namespace, daemon.clone(), state.subscribe(), observed, findings, args.locked);
    meshwork_supervisor::spawn("Secret updater", rotations);
    for keeper in [secret, ring, addresses] {
        meshwork_supervisor::spawn("mesh object keeper", keeper.run(state.subscribe()));
    }
    let (own, usage) = (OwnNode::watch(client.clone(), &monitor, &args.place.node), outputs.usage.subscribe());
    if args.locked {
        trust::node::start(client, &monitor, &args.place.namespace, own.clone(), daemon.clone(), certification);
    }
    let cancellation = leave::cancel_with_deletion(own.clone(), daemon.clone(), args.socket.clone());
    meshwork_supervisor::spawn("drain cancellation", cancellation);
    let room = room::run(client.clone(), own.clone(), args.place.clone(), usage, [making_way, label_fault]);
    meshwork_supervisor::spawn("full node label", room);
    tokio::select! {
        result = follow(client.clone(), monitor.clone(), args.clone(), own, state, sources) => result,
        () = annotations::run(&connection, &monitor, &args, daemon, outputs) => {
            Err(std::io::Error::other("the annotation watches stopped").into())
        }
    }
}

async fn follow(
    client: Client,
    monitor: Monitor,
    args: FollowArgs,
    own: OwnNode,
    state: watch::Sender<DaemonState>,
    mut sources: health::Sources,
) -> Result<(), ClusterError> {
    let (known, nodes) = (NodeCache::default(), Api::<Node>::all(client.clone()));
    let (listener, demand) = (known.clone(), Demand::default());
    let watch = Watch::new(nodes.clone()).fields(&["metadata.uid", "status.addresses"]).heartbeat().monitored(&monitor);
    meshwork_supervisor::spawn("Node watch", watch.run_on_demand(demand.clone(), move |event| listener.apply(event)));
    let gate = match args.migrate_from[..] {
        _ if args.add_on => Gate::AddOn,
        [] => Gate::Open,
        _ => Gate::watch(client.clone(), &monitor, &args.place.node),
    };
    let settings = SettingsCheck::watch(client.clone(), &monitor, &args.place.namespace, &args.socket);
    let ([cni_fault, settings_fault], overflows) = (<[watch::Sender<_>; 2]>::default(), sources.overflows.clone());
    sources.faults.push((code::CNI_MISCONFIGURED, cni_fault.subscribe()));
    sources.faults.push((code::SETTINGS_OUTDATED, settings_fault.subscribe()));
    meshwork_supervisor::spawn(
        "health report",
        health::report(
            client.clone(),
            monitor.clone(),
            args.place.clone(),
            args.runtime.clone(),
            args.socket.clone(),
            sources,
            gate.clone(),
        ),
    );
    let (mut terminated, mut reporter) =
        (signal(SignalKind::terminate())?, Reporter::new(client.clone(), own, &args.place.node));
    let daemon = Daemon::new(&args.socket).with_timeout(DAEMON_TIMEOUT);
    let events = overflows.clone().publish(client.clone(), args.place.node.clone(), daemon.clone());
    meshwork_supervisor::spawn("overflow events", events);
    meshwork_supervisor::spawn(
        "export publisher",
        services::share(client, monitor, args.place.node.clone(), daemon.clone(), args.imports, overflows.clone()),
    );
    let mut reconciler = Reconciler {
        daemon,
        args,
        removals: RemovalSchedule::default(),
        isolated_passes: 0,
        demand,
        refreshed_at: Instant::now(),
        installer: Installer::default(),
        cni_fault,
        settings,
        settings_fault,
        state,
        overflows,
        gate,
        mode: Mode::Unknown,
    };
    loop {
        // The daemon client and file I/O block.
        let all = known.all();
        let (back, PassResult { status, gone, quarantined }) = spawn_blocking(move || {
            let pass = reconciler.pass(all.as_ref());
            (reconciler, pass)
        })
        .await
        .map_err(std::io::Error::other)?;
        reconciler = back;
        if !gone.is_empty() {
            let gone = timeout(API_SERVER_TIMEOUT, confirm_deleted(&nodes, gone)).await.unwrap_or_default();
            let mut tries = JoinSet::new();
            for uid in gone {
                let daemon = reconciler.daemon.clone();
                tries.spawn_blocking(move || remove(&daemon, &uid));
            }
            while let Some(tried) = tries.join_next().await {
                tried.map_err(std::io::Error::other)?;
            }
        }
        // After a timeout, the next pass retries.
        let _ = timeout(API_SERVER_TIMEOUT, async {
            match reconciler.mode {
                Mode::Normal | Mode::Override => reporter.report(status, reconciler.installer.plugins.warning()).await,
                // A node on the old network stays schedulable whatever the state of meshd.
                Mode::Withhold => reporter.withdraw().await,
                Mode::Unknown => {}
            }
            reporter.report_pods(&quarantined).await;
        })
        .await;
        tokio::select! {
            _ = terminated.recv() => return Ok(()),
            () = known.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Confirms deletions with a fresh list, because the watch may be stale and removal is permanent.
async fn confirm_deleted(nodes: &Api<Node>, mut gone: Vec<String>) -> Vec<String> {
    match Watch::new(nodes.clone()).fields(&["metadata.uid"]).list_once().await {
        Ok(now) => gone.retain(|uid| now.iter().all(|node| node["metadata"]["uid"] != *uid)),
        Err(error) => {
            tracing::info!(%error, "cannot confirm that Nodes were deleted; postponing peer removal");
            gone.clear();
        }
    }
    gone
}

fn remove(daemon: &Daemon, uid: &str) {
    let removal = Removal { peer: uid.to_owned(), force: false, patience_s: REMOVAL_TIMEOUT_S };
    match daemon.post::<_, Removed>("/v1/peers/remove", &removal) {
        Ok(Removed { peer, addresses }) => {
            tracing::info!(peer = peer.nickname, addresses, "removed the peer of a deleted Node");
        }
        Err(error) => tracing::warn!(
            %error,
            "cannot remove the peer of a deleted Node yet; retrying. If half of the nodes are lost permanently, run \
             `meshctl peer remove --force {uid}`"
        ),
    }
}

/// The result of one pass.
struct PassResult {
    /// The daemon's status.
    status: Result<Status, ClientError>,
    /// Node UIDs of the peers to remove.
    gone: Vec<String>,
    /// Leases of quarantined pods, whose address now belongs to another node.
    quarantined: Vec<Lease>,
}

/// Runs the blocking part of each pass.
struct Reconciler {
    daemon: Daemon,
    args: FollowArgs,
    removals: RemovalSchedule,
    /// Consecutive passes without a peer connection.
    isolated_passes: u32,
    /// The Nodes whose addresses are needed.
    demand: Demand,
    refreshed_at: Instant,
    installer: Installer,
    /// Why the CNI configuration could not be written, or cannot work.
    cni_fault: watch::Sender<Option<String>>,
    settings: SettingsCheck,
    settings_fault: watch::Sender<Option<String>>,
    state: watch::Sender<DaemonState>,
    overflows: Overflows,
    gate: Gate,
    /// The verdict of `gate` in the last pass.
    mode: Mode,
}

impl Reconciler {
    /// Polls the daemon and applies the resulting changes.
    fn pass(&mut self, nodes: Option<&Nodes>) -> PassResult {
        self.mode = self.gate.mode(&self.args.runtime.networks);
        // A rollback must work without the daemon.
        if self.mode == Mode::Withhold
            && let Err(error) = network::withdraw(&self.args.runtime)
        {
            tracing::error!("cannot remove the CNI configuration {error}; make the directory writable");
        }
        let asked_at_s = seconds_since_boot();
        let StatusReport { status, key_ids, overflows, .. } = match self.daemon.get("/v1/status") {
            Ok(report) => report,
            Err(error) => return PassResult { status: Err(error), gone: Vec::new(), quarantined: Vec::new() },
        };
        self.overflows.set(Source::Daemon, overflows);
        self.settings_fault.send_replace(asked_at_s.and_then(|at| self.settings.fault(at, status.uptime_s)));
        let state = DaemonState { is_ready: status.ready, key_ids };
        if *self.state.borrow() != state {
            self.state.send_replace(state);
        }
        let (mut gone, mut quarantined) = (Vec::new(), Vec::new());
        if let Some(nodes) = nodes {
            self.update_targets(nodes, &status);
            // Live peers are never removed, and listing thousands is expensive.
            let is_whole = status.peers.keys().all(|state| *state == PeerState::Alive);
            let peers = if is_whole { None } else { self.daemon.get::<Peers>("/v1/peers").ok() };
            let peers = peers.map(|peers| peers.peers).unwrap_or_default();
            gone = self.removals.due(Instant::now(), nodes, &peers, &status.cluster);
        }
        if !status.reasons.is_empty() {
            let leases = self.daemon.get::<Leases>("/v1/pods").map(|leases| leases.leases).unwrap_or_default();
            quarantined.extend(leases.into_iter().filter(|lease| lease.lost_to.is_some()));
        }
        if status.ready && matches!(self.mode, Mode::Normal | Mode::Override) {
            self.install_cni_config();
        }
        PassResult { status: Ok(status), gone, quarantined }
    }

    fn install_cni_config(&mut self) {
        let installed = self.installer.install(&self.args.runtime, &self.args.socket, self.mode == Mode::Override);
        if matches!(installed, Ok(true)) {
            tracing::info!("installed the CNI configuration");
        }
        let fault = installed.err().map(|error| {
            format!(
                "cannot write the CNI configuration {error}; make the directory writable, or correct the chart's cni.confDir"
            )
        });
        let fault = fault.or_else(|| self.installer.fault(&self.args.runtime));
        if self.cni_fault.send_replace(fault.clone()) != fault
            && let Some(fault) = fault
        {
            tracing::error!("{fault}");
        }
    }

    /// Sets a few Nodes as dial targets. The daemon discovers the rest.
    fn update_targets(&mut self, nodes: &Nodes, status: &Status) {
        let is_linked = status.connections.get(&ConnectionState::Established).is_some_and(|links| *links > 0);
        self.isolated_passes = if is_linked { 0 } else { self.isolated_passes.saturating_add(1) };
        self.request_addresses(nodes);
        let wanted = nodes.dial_targets(&self.args.place.node, self.isolated_passes, status.listen.port());
        let new = wanted.iter().map(ToString::to_string).filter(|address| !status.targets.contains(address));
        new.for_each(|address| self.post("/v1/connect", &address));
        let left = status.targets.iter().filter(|target| nodes.is_obsolete(target, &wanted));
        left.for_each(|target| self.post("/v1/forget", target));
    }

    fn request_addresses(&mut self, nodes: &Nodes) {
        let refresh = self.isolated_passes > 0 || self.refreshed_at.elapsed() >= TARGET_REFRESH_INTERVAL;
        if refresh {
            self.refreshed_at = Instant::now();
        }
        let successors = nodes.successors(&self.args.place.node, self.isolated_passes);
        let wanted = successors.filter(|(_, address)| refresh || address.is_none());
        self.demand.set(wanted.map(|(name, _)| ObjectKey { namespace: None, name: name.to_owned() }).collect());
    }

    fn post(&self, path: &str, address: &str) {
        let target = Target { address: address.to_owned(), passing: true };
        if let Err(error) = self.daemon.post::<_, Value>(path, &target) {
            tracing::warn!(%error, path, address, "failed to update a dial target in meshd");
        }
    }
}
