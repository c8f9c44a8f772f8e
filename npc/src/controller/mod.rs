//! The node's policy controller: reconciles the kernel's rules with policies and pods.
//!
//! All sources feed one queue ([`Update`]). The main thread drains it, recompiles the ruleset and installs the difference in one
//! transaction. It then reports to the daemon which pods have rules, and terminates denied connections. Nothing is installed
//! until every source has synced, so a restart does not disturb existing rules. The rules stay in force when the process exits.
//!
//! - [`mesh`]: local and remote pods, from the daemon
//! - [`cluster`]: objects from an API server, or from their cache during an outage
//! - [`discovery`]: policies of other plugins
//! - [`files`]: objects from a directory
//! - [`enforcer`]: the kernel's rules
//! - [`labels`]: the label exchange between clusters
//! - [`connections`]: termination of denied connections
//! - [`drops`]: the drop log
//! - [`flows`]: recent drops and policy names for `meshctl flows`
//! - [`report`] and [`server`]: the API, metrics and health checks

mod cluster;
mod connections;
mod discovery;
mod drops;
mod enforcer;
mod error;
mod files;
mod flags;
mod flows;
mod labels;
mod mesh;
mod report;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use meshwork_api::client::Client;
use meshwork_api::policy::controller_socket;
use meshwork_api::policy::{InstalledRules, LabelExchange, PodsWait, PolicyWait};
use meshwork_api::sidecar::{STRICT_DEFAULTS, Sidecar};
use meshwork_kubernetes::{DiskCache, Health, Monitor, Server};
use meshwork_npc::directory::{Diagnostic, Snapshot};
use meshwork_npc::manifest::Object;
use meshwork_npc::ruleset::Ruleset;
use meshwork_npc::{MeshNode, ObjectName, PodName, Source, Sources, compile, script};
use meshwork_sys::netlink::Changes;
use meshwork_sys::nft;
use meshwork_wire::record::PodKey;

use cluster::KINDS;
use connections::ConnectionFilter;
use enforcer::Enforcer;
pub(crate) use error::ControllerError;
pub(crate) use flags::Flags;
use flags::NodeEgress;

/// Senders block while the queue is full.
const QUEUE_CAPACITY: usize = 4096;

/// Delay before retrying a failed kernel or daemon operation.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for daemon requests, which do no slow work.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

/// An update from a source.
enum Update {
    /// All local pod links, and the pods whose links other plugins manage.
    Links(BTreeMap<String, LinkedPod>, BTreeSet<PodName>),
    /// Nodes of the mesh by id: first all of them, then those that changed.
    Mesh(BTreeMap<String, MeshNode>),
    /// A directory snapshot, and the objects that changed.
    Files(Snapshot, Vec<ObjectName>),
    /// A Kubernetes object was added or modified.
    Put(Object),
    /// A Kubernetes object was deleted.
    Gone(ObjectName),
    /// The list of a kind is complete.
    Listed(&'static str),
    /// The current problems of one kind or topic.
    Refused(&'static str, Vec<String>),
    /// The nftables rules may have changed.
    Firewall(Changes),
}

/// A pod of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LinkedPod {
    /// The daemon's key for the pod.
    key: PodKey,
    name: PodName,
    addresses: BTreeSet<IpAddr>,
    /// Attached by a container runtime, not manually.
    from_runtime: bool,
    /// A Docker container with a second interface, to which the rules do not apply.
    bypasses_policy: bool,
}

/// State shared between the main thread and the API handlers.
#[derive(Default)]
struct State {
    sources: Sources,
    links: BTreeMap<String, LinkedPod>,
    /// Pods with address-only leases. Their links bypass the rules.
    unlinked: BTreeSet<PodName>,
    /// The ruleset in the kernel.
    installed: Arc<Ruleset>,
    /// Changes with the ruleset and on every restart.
    revision: u64,
    /// Problems in the manifest directory.
    file_faults: Vec<Diagnostic>,
    /// Other problems with the sources, by kind or topic.
    source_faults: BTreeMap<&'static str, Vec<String>>,
    /// Set if an API server is configured.
    watches: Option<Monitor>,
    /// The error from the last attempt to install rules.
    install_error: Option<String>,
    /// Whether this process has installed rules.
    has_installed: bool,
    /// Time from receiving the latest change to installing it.
    changed_in: Option<Duration>,
    /// An update has been received but not installed yet.
    outdated: bool,
    /// The number of passes that have brought the rules up to date.
    passes: u64,
    recent_drops: flows::RecentDrops,
}

impl State {
    fn watch_health(&self) -> Health {
        self.watches.as_ref().map(Monitor::health).unwrap_or_default()
    }

    /// The links whose pods may start. A link can be reported before its pod's addresses, and until then the rules that deny
    /// that pod as a peer would not match it.
    fn ready_links(&self) -> BTreeSet<String> {
        let known = self.links.iter().filter(|(_, pod)| self.sources.mesh_has(&pod.name, &pod.addresses));
        known.map(|(link, _)| link).filter(|link| self.installed.links.contains_key(*link)).cloned().collect()
    }
}

/// [`State`] behind its lock, which is held while a ruleset is compiled: tens of milliseconds in large clusters.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<State>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change is a single assignment.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs the controller until a fatal error occurs.
pub(crate) fn main(flags: Flags) -> Result<(), ControllerError> {
    meshwork_supervisor::install();
    meshwork_logging::start(&flags.log, flags.log_format).map_err(|error| ControllerError::Log(error.to_string()))?;
    let client = Client::new(&flags.socket).with_timeout(DAEMON_TIMEOUT);
    if flags.purge {
        let confined = Sidecar::Policy.socket(&flags.socket);
        if [&flags.socket, &confined].iter().any(|socket| UnixStream::connect(controller_socket(socket)).is_ok()) {
            return Err(ControllerError::AlreadyRunning);
        }
        // There is none unless policies came from files.
        for socket in [&flags.socket, &confined] {
            let _ = std::fs::remove_dir_all(files::cache(socket));
        }
        DiskCache::purge(&cluster::cache(&flags.state_dir));
        return purge(&client);
    }
    let server = Server::find(flags.kubeconfig.as_deref());
    if server.is_none() && flags.policies.is_none() {
        return Err(ControllerError::NoSource);
    }
    let shared = Shared::default();
    if flags.node_egress == Some(NodeEgress::Restricted) {
        shared.lock().sources.restrict_node_egress();
    }
    let sockets = [flags.socket.clone(), Sidecar::Policy.socket(&flags.socket)];
    let markers = sockets.iter().filter(|_| flags.node_egress.is_none());
    let strict_markers = markers.map(|socket| socket.with_file_name(STRICT_DEFAULTS)).collect();
    let (updates, received) = sync_channel(QUEUE_CAPACITY);
    let enforcer = Enforcer::start(updates.clone())?;
    server::start(&flags, shared.clone(), drops::start(shared.clone())?)?;
    let mut missing = BTreeSet::from([SyncSource::Links, SyncSource::Mesh]);
    if let Some(policies) = flags.policies {
        missing.insert(SyncSource::Files);
        let cache = files::cache(&flags.socket);
        start("files", &updates, move |updates| files::watch(&policies, cache, updates))?;
    }
    let has_server = server.is_some();
    if let Some(server) = server {
        missing.extend(KINDS.map(|kind| SyncSource::Cluster(kind.name)));
        let (monitor, cache, has_rules) =
            (Monitor::new(&server), cluster::cache(&flags.state_dir), enforcer.inherited_rules);
        shared.lock().watches = Some(monitor.clone());
        start("cluster", &updates, move |updates| cluster::watch(&server, &monitor, cache, has_rules, updates))?;
    }
    let (links, nodes) = (Client::new(&flags.socket), Client::new(&flags.socket));
    start("links", &updates, move |updates| mesh::watch_links(&links, updates))?;
    start("mesh", &updates, move |updates| mesh::watch_nodes(&nodes, flags.node.as_deref(), updates))?;
    drop(updates);
    let wait = PolicyWait::Closed;
    let labels = LabelExchange::default();
    Controller {
        shared,
        client,
        enforcer,
        missing,
        wait,
        has_server,
        strict_markers,
        labels,
        ready_links: BTreeSet::new(),
        needs_report: true,
        needs_termination: false,
    }
    .run(&received);
    Ok(())
}

/// Starts a supervised thread for one source.
fn start<T>(
    name: &str,
    updates: &SyncSender<Update>,
    receive: impl FnOnce(&SyncSender<Update>) -> T + Send + 'static,
) -> Result<(), ControllerError> {
    let updates = updates.clone();
    meshwork_supervisor::spawn_thread(name, move || drop(receive(&updates))).map_err(ControllerError::Thread)
}

/// Queues an update. Breaks if the receiver is gone.
fn enqueue(updates: &SyncSender<Update>, reported: Update) -> ControlFlow<()> {
    if updates.send(reported).is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// Removes all rules. Deregisters from the daemon first, so that new pods do not wait for rules.
fn purge(client: &Client) -> Result<(), ControllerError> {
    let reported =
        client.post::<_, PodsWait>("/v1/policy/links", &InstalledRules { leaves: true, ..InstalledRules::default() });
    if let Err(error) = reported {
        tracing::warn!(%error, "cannot deregister from meshd, so new pods may keep waiting for rules; run meshd with --policy-wait none");
    }
    Ok(nft::delete_table("inet", script::TABLE)?)
}

/// A source that must sync before rules are installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SyncSource {
    Links,
    Mesh,
    Files,
    Cluster(&'static str),
}

/// The main thread.
struct Controller {
    shared: Shared,
    client: Client,
    enforcer: Enforcer,
    missing: BTreeSet<SyncSource>,
    /// How pods without rules are treated.
    wait: PolicyWait,
    /// Whether an API server is configured.
    has_server: bool,
    /// The places of the file that restricts egress to the node, unless a setting decides.
    strict_markers: Vec<PathBuf>,
    /// The latest label exchange.
    labels: LabelExchange,
    /// The latest [`State::ready_links`].
    ready_links: BTreeSet<String>,
    /// The labels or installed links still need to be sent to the daemon.
    needs_report: bool,
    /// Denied connections may still need to be terminated.
    needs_termination: bool,
}

impl Controller {
    fn run(mut self, received: &Receiver<Update>) {
        let mut again = false;
        loop {
            let first = match received.recv_timeout(if again { RETRY_INTERVAL } else { Duration::MAX }) {
                Ok(update) => Some(update),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let begun = Instant::now();
            first.into_iter().chain(received.try_iter()).for_each(|update| self.take(update));
            if self.missing.is_empty() {
                again = !self.reconcile(begun);
            }
        }
    }

    fn take(&mut self, update: Update) {
        let mut state = self.shared.lock();
        state.outdated |= !matches!(update, Update::Firewall(_));
        let part = match update {
            Update::Links(links, unlinked) => {
                (state.links, state.unlinked) = (links, unlinked);
                // The file is written before the daemon starts, which may be after this process.
                if self.strict_markers.iter().any(|marker| marker.exists()) {
                    state.sources.restrict_node_egress();
                }
                // The daemon may have restarted and lost the list.
                self.needs_report = true;
                SyncSource::Links
            }
            Update::Mesh(nodes) => {
                state.sources.put_mesh_nodes(nodes);
                SyncSource::Mesh
            }
            Update::Files(Snapshot { world, diagnostics: faults, .. }, differences) => {
                faults.iter().for_each(|fault| tracing::warn!(%fault, "problem in a policy manifest"));
                state.file_faults = faults;
                state.sources.replace(Source::Files, world, &differences);
                SyncSource::Files
            }
            Update::Put(object) => return state.sources.put(Source::Cluster, object),
            Update::Gone(name) => return state.sources.remove(Source::Cluster, &name),
            Update::Refused(kind, faults) => return drop(state.source_faults.insert(kind, faults)),
            Update::Listed(kind) => SyncSource::Cluster(kind),
            Update::Firewall(changes) => return self.enforcer.handle_changes(&changes),
        };
        self.missing.remove(&part);
    }

    /// Runs one reconciliation pass. Returns false if it must be retried.
    fn reconcile(&mut self, begun: Instant) -> bool {
        let received = begun.elapsed();
        let wanted = self.compile();
        let compiled = begun.elapsed();
        let enforced = self.enforcer.enforce(&wanted);
        let mut state = self.shared.lock();
        state.install_error = enforced.as_ref().err().map(ToString::to_string);
        let changed = match enforced {
            Ok(changed) => changed,
            Err(error) => {
                tracing::error!(%error, "failed to install policy rules; the previous rules stay in force");
                return false;
            }
        };
        state.installed = Arc::new(wanted);
        if state.revision == 0 {
            state.revision = SystemTime::UNIX_EPOCH.elapsed().map_or(1, |now| now.as_nanos() as u64);
        }
        state.revision += u64::from(changed);
        if !state.has_installed {
            let world = state.sources.world();
            let node_egress = if world.restricts_node_egress() { "restricted" } else { "open" };
            tracing::info!(
                policies = world.policies.len(),
                pods = state.links.len(),
                node_egress,
                "policy rules installed"
            );
        }
        (state.has_installed, state.outdated, state.passes) = (true, false, state.passes + 1);
        if changed {
            let installed = begun.elapsed();
            tracing::debug!(?received, ?compiled, ?installed, "policy rules changed");
            state.changed_in = Some(installed);
        }
        let labels = labels::exchange(&mut state, self.has_server);
        let ready_links = state.ready_links();
        self.needs_report |= labels != self.labels || ready_links != self.ready_links;
        (self.labels, self.ready_links) = (labels, ready_links);
        drop(state);
        // Unblock starting pods before checking existing connections.
        let wait = self.wait;
        let reported = !self.needs_report || self.report_links();
        self.needs_termination |= changed;
        let cut = !self.needs_termination || self.cut();
        if wait == self.wait { reported && cut } else { self.reconcile(begun) }
    }

    /// Terminates connections that the rules now deny.
    fn cut(&mut self) -> bool {
        let rules = ConnectionFilter::new(&self.shared.lock());
        let cut = connections::terminate_denied(&rules, &mut self.enforcer);
        if let Err(error) = &cut {
            tracing::warn!(%error, "failed to terminate denied connections; retrying");
        }
        self.needs_termination = cut.is_err();
        cut.is_ok()
    }

    fn compile(&self) -> Ruleset {
        let state = self.shared.lock();
        // Runtimes pass no labels, so a pod's policies are unknown until the API server reports it.
        let is_known = |pod: &LinkedPod| !pod.from_runtime || state.sources.tells_of(Source::Cluster, &pod.name);
        let links = state.links.iter().filter(|(_, pod)| !self.has_server || is_known(pod));
        let links = links.map(|(link, pod)| (link.clone(), pod.name.clone())).collect();
        let open_to_unknown = self.wait != PolicyWait::Closed;
        Ruleset { open_to_unknown, ..compile(state.sources.world(), &links) }
    }

    /// Sends the links that have rules, and the label exchange, to the daemon.
    fn report_links(&mut self) -> bool {
        let links = self.ready_links.iter().cloned().collect();
        let reported = InstalledRules { links, leaves: false, labels: self.labels.clone() };
        match self.client.post::<_, PodsWait>("/v1/policy/links", &reported) {
            Ok(PodsWait { wait }) => {
                (self.needs_report, self.wait) = (false, wait);
                true
            }
            Err(error) => {
                tracing::warn!(%error, "failed to report installed rules to meshd; retrying");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use meshwork_npc::{LocalNode, Pod};

    use super::*;

    #[test]
    fn a_listed_pod_starts_only_when_its_addresses_are_known() {
        let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "web".to_owned() };
        let key = PodKey { sandbox: "web".to_owned(), interface: "eth0".to_owned() };
        let addresses = |last| BTreeSet::from([IpAddr::from([10, 32, 0, last])]);
        let mut state = State::default();
        state.sources.put(Source::Cluster, Object::Pod(name.clone(), Some(Pod::default())));
        state.links.insert(
            "mw1".to_owned(),
            LinkedPod { key, name: name.clone(), addresses: addresses(2), from_runtime: true, bypasses_policy: false },
        );
        state.installed = Arc::new(compile(state.sources.world(), &[("mw1".to_owned(), name.clone())].into()));
        assert!(state.ready_links().is_empty());
        for (last, ready) in [(9, 0), (2, 1)] {
            let pods = [(name.clone(), Pod { addresses: addresses(last), ..Pod::default() })].into();
            let node = MeshNode { here: Some(LocalNode::default()), pods, ..MeshNode::default() };
            state.sources.put_mesh_nodes([("1".to_owned(), node)]);
            assert_eq!(state.ready_links().len(), ready);
        }
    }
}
