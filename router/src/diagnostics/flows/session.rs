//! One period of collection: polls conntrack, the policy controller and the pod list. All methods block.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use meshwork_api::flows::controller::{ControllerQuery, ControllerReport, Target};
use meshwork_api::flows::{FlowPage, FlowQuery, Losses, NodeMap, clip};
use meshwork_sys::netlink::{AccountedConnection, EndedConnections, visit_connections};
use meshwork_wire::PeerId;
use tokio::runtime::Handle;

use super::accounting::Accounting;
use super::directory::Directory;
use super::drop_losses::DropLosses;
use super::table::{Now, Observation, Table};
use super::{FlowError, decisions, map};
use crate::datapath::kernel::flow_cache::FlowCache;
use crate::node::{NodeGone, NodeHandle};
use crate::observe::events::Watcher;
use crate::observe::events::history::Since;
use crate::policy::client::{ControllerClient, ControllerError, wait_for};

/// Conntrack keeps a reset TCP connection for this long, and most others for longer.
const MAX_DUMP_PAUSE: Duration = Duration::from_secs(10);

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);

/// No further batch of policy queries starts after this long, because a reader waits for the refresh.
const DECISION_BUDGET: Duration = Duration::from_secs(1);

const MAX_WARNING_BYTES: usize = 300;

/// How current a reader needs the conntrack data to be.
#[derive(Debug, Clone, Copy)]
pub(super) enum Freshness {
    /// For a reader that keeps polling.
    Eventual,
    /// For the start of a listing, which gets no second look.
    Current,
}

impl Freshness {
    fn refresh_interval(self) -> Duration {
        Duration::from_millis(match self {
            // Slightly shorter than a reader's polling interval, so that each poll gets new data.
            Self::Eventual => 900,
            // Longer than the kernel batches the drop log, so that entries in transit do not count as lost.
            Self::Current => 300,
        })
    }

    /// The interval between dumps, as a multiple of the last one's duration. A dump walks the kernel's whole hash table, which
    /// takes milliseconds even if it is empty.
    fn dump_interval_factor(self) -> u32 {
        match self {
            Self::Eventual => 200,
            Self::Current => 10,
        }
    }
}

pub(super) struct Session {
    node: NodeHandle,
    pod_changes: Watcher<PeerId>,
    directory: Directory,
    table: Table,
    accounting: Accounting,
    flow_cache: FlowCache,
    ended: EndedConnections,
    lost_events: u64,
    controller: ControllerClient,
    /// Sequence number of the last drop from the controller.
    last_drop: u64,
    drop_losses: DropLosses,
    warnings: Vec<String>,
    refreshed_at: Option<Instant>,
    /// When the last dump started, and how long it took.
    last_dump: Option<(Instant, Duration)>,
}

impl Session {
    pub(super) fn start(node: NodeHandle, socket: &Path) -> Result<Self, FlowError> {
        let (nodes, pod_changes) = Handle::current().block_on(node.watch_node_pods())?;
        let flow_cache = Handle::current().block_on(node.flow_cache())?;
        let ended = EndedConnections::subscribe()?;
        tracing::info!("flow collection started");
        Ok(Self {
            node,
            pod_changes,
            directory: Directory::new(&nodes),
            table: Table::new(crate::support::random::number() as u32),
            accounting: Accounting::new(socket),
            flow_cache,
            ended,
            lost_events: 0,
            controller: ControllerClient::new(socket, CONTROLLER_TIMEOUT),
            last_drop: 0,
            drop_losses: DropLosses::default(),
            warnings: Vec::new(),
            refreshed_at: None,
            last_dump: None,
        })
    }

    /// Polls the sources that are due.
    pub(super) fn refresh(&mut self, freshness: Freshness) -> Result<(), FlowError> {
        let unix_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        let now = Now { instant: Instant::now(), unix_s };
        if self.refreshed_at.is_some_and(|at| now.instant < at + freshness.refresh_interval()) {
            return Ok(());
        }
        self.warnings.clear();
        if let Err(error) = self.accounting.enable() {
            self.warn(&format!("bytes are not counted: {error}"));
        }
        self.poll_pods()?;
        self.poll_conntrack(now, freshness)?;
        self.poll_controller(now);
        if let earlier @ 1.. = self.drop_losses.earlier() {
            self.warn(&format!(
                "not shown: {earlier} of the packets dropped before collection started (log limits, or older than two minutes)"
            ));
        }
        self.table.publish_counters(now);
        self.refreshed_at = Some(Instant::now());
        Ok(())
    }

    pub(super) fn page(&self, query: &FlowQuery, max_bytes: usize) -> FlowPage {
        FlowPage { warnings: self.warnings.clone(), ..self.table.page(query, self.losses(), max_bytes) }
    }

    pub(super) fn map(&self, max_bytes: usize) -> NodeMap {
        let all = map::edges(self.table.flows());
        let edges = super::fitting(all.iter(), max_bytes);
        NodeMap {
            omitted: (all.len() - edges.len()) as u64,
            edges,
            lost: self.losses(),
            warnings: self.warnings.clone(),
        }
    }

    fn losses(&self) -> Losses {
        Losses { flows: self.table.evicted(), events: self.lost_events, dropped_packets: self.drop_losses.total() }
    }

    fn warn(&mut self, text: &str) {
        self.warnings.push(clip(text, MAX_WARNING_BYTES));
    }

    fn poll_pods(&mut self) -> Result<(), NodeGone> {
        let (mut changed, mut has_missed) = (BTreeSet::new(), false);
        while let Some(Some(changes)) = self.pod_changes.next().now_or_never() {
            match changes {
                Since::Entries(nodes) => changed.extend(nodes),
                Since::Missed(_) => has_missed = true,
            }
        }
        if has_missed {
            self.directory = Directory::new(&Handle::current().block_on(self.node.all_node_pods())?);
        } else if !changed.is_empty() {
            self.directory.update(&Handle::current().block_on(self.node.node_pods(changed))?);
        }
        Ok(())
    }

    /// Dumps show progress. Events add the connections that end between two dumps, such as refused ones.
    fn poll_conntrack(&mut self, now: Now, freshness: Freshness) -> meshwork_sys::Result<()> {
        let Self { table, directory, flow_cache, .. } = self;
        let interval = |duration: Duration| (duration * freshness.dump_interval_factor()).min(MAX_DUMP_PAUSE);
        if self.last_dump.is_none_or(|(started, duration)| now.instant >= started + interval(duration)) {
            let started = Instant::now();
            visit_connections(|entry| table.observe(now, directory, &observation(&entry, flow_cache)))?;
            table.end_dump(now);
            self.last_dump = Some((started, started.elapsed()));
        }
        self.ended.drain(|entry| table.observe(now, directory, &observation(&entry, flow_cache)))?;
        self.lost_events = self.ended.lost()?.into();
        Ok(())
    }

    fn poll_controller(&mut self, now: Now) {
        let targets = self.table.undecided();
        let send = |query: &ControllerQuery| wait_for(self.controller.clone().post("/v1/policy/flows", query.clone()));
        match decisions::request(self.last_drop, &targets, Instant::now() + DECISION_BUDGET, send) {
            Ok(ControllerReport { dropped_packets, drops, decisions }) => {
                if decisions.len() < targets.len() {
                    self.warn(
                        "some allowed flows lack their policies: mesh-npc has not evaluated them yet; list again",
                    );
                }
                self.table.decide(now, &targets.into_iter().zip(decisions).collect());
                self.drop_losses.update(dropped_packets, drops.len());
                for logged in drops {
                    self.last_drop = logged.sequence;
                    self.table.record_drop(now, &self.directory, logged);
                }
            }
            // The node runs without policies.
            Err(ControllerError::Connect(why)) if why.kind() == std::io::ErrorKind::NotFound => {}
            Err(ControllerError::Connect(why) | ControllerError::Unresponsive(why)) => {
                self.warn(&format!("drops and policies are missing: cannot reach mesh-npc: {why}; check that it runs"));
            }
            Err(_) => self.warn("drops and policies are missing: mesh-npc does not report them; upgrade it"),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        tracing::info!("flow collection stopped");
    }
}

fn observation(entry: &AccountedConnection, flow_cache: &FlowCache) -> Observation {
    let AccountedConnection { id, connection, has_reply, has_ended, bytes, .. } = entry;
    let (source_port, port) = connection.ports.unzip();
    let translated = port.map(|port| (connection.to, port).into());
    Observation {
        id: *id,
        target: Target { source: connection.from, destination: connection.to, protocol: connection.protocol, port },
        source_port,
        service: connection.original_destination().filter(|original| Some(*original) != translated),
        has_reply: *has_reply,
        has_ended: *has_ended,
        bytes: bytes.map(|counted| flow_cache.add_bytes(*id, counted)),
    }
}
