//! Summarizes the watches of a process for `status` and for the readiness probe.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::stream::{FORBIDDEN, Failure};
use crate::{Connection, ObjectKey, Server};

/// Shorter failures are not reported, so that a failover between API servers raises no alarm.
const FAILURE_GRACE: Duration = Duration::from_secs(4);

/// How long an initial list may take before it is reported.
const INITIAL_LIST_GRACE: Duration = Duration::from_secs(15);

/// An older report was left by a sidecar that has stopped.
const MAX_REPORT_AGE: Duration = Duration::from_secs(10);
const MAX_REPORT_BYTES: u64 = 16 * 1024;

/// A decoding error can quote a value of any size.
const MAX_CAUSE_CHARS: usize = 200;

/// The state of a component's watches.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// Problems that need an operator's attention.
    pub faults: Vec<String>,
    /// Set until every watch has worked once. A later outage does not set it again, and cached data does not clear it.
    pub blocks_rollout: bool,
}

impl Health {
    /// The file that `mesh-cluster` keeps rewriting with its health, as JSON, while it has faults or warnings, or blocks a rollout.
    #[must_use]
    pub fn sidecar_report(daemon_socket: &Path) -> PathBuf {
        daemon_socket.with_file_name("mesh-cluster.health")
    }

    /// Reads [`Self::sidecar_report`]. Without a recent one, there are no faults.
    #[must_use]
    pub fn of_sidecar(daemon_socket: &Path) -> Self {
        SidecarReport::read(daemon_socket).unwrap_or_default().health
    }
}

/// The contents of [`Health::sidecar_report`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SidecarReport {
    /// The part that earlier releases read and write.
    #[serde(flatten)]
    pub health: Health,
    /// The code of each fault, in the same order.
    #[serde(default)]
    pub codes: Vec<String>,
    /// Problems that do not make the node unhealthy.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl SidecarReport {
    /// `None` unless there is a recent report.
    #[must_use]
    pub fn read(daemon_socket: &Path) -> Option<Self> {
        let file = File::open(Health::sidecar_report(daemon_socket)).ok()?;
        file.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < MAX_REPORT_AGE)?;
        serde_json::from_reader(BufReader::new(file.take(MAX_REPORT_BYTES))).ok()
    }
}

/// Collects the state of several watches.
#[derive(Clone, Default)]
pub struct Monitor {
    state: Arc<Mutex<State>>,
    /// Notified when the heartbeat watch times out.
    pub(crate) stalled: Arc<Notify>,
}

#[derive(Default)]
struct State {
    server: String,
    config_fault: Option<String>,
    cache_fault: Option<String>,
    uses_cache: bool,
    has_synced: bool,
    next_id: u64,
    watches: BTreeMap<u64, Option<Problem>>,
    /// The fault of each object that cannot be decoded, by listener.
    undecodable: BTreeMap<(u64, ObjectKey), String>,
}

struct Problem {
    kind: String,
    report_at: Instant,
    /// `None` while the first attempt is running.
    cause: Option<String>,
    remedy: &'static str,
}

const CHECK_SERVER: &str = "check the API server, and the address and credentials of";

impl Monitor {
    /// Creates a monitor whose messages refer to `server`.
    #[must_use]
    pub fn new(server: &Server) -> Self {
        let monitor = Self::default();
        monitor.state().server = server.to_string();
        monitor
    }

    /// A monitor that shares only the heartbeat with this one.
    pub(crate) fn unreported(&self) -> Self {
        Self { state: Arc::default(), stalled: Arc::clone(&self.stalled) }
    }

    /// Creates a client. An unusable configuration is a fault until it is corrected.
    pub async fn connect(&self, server: &Server) -> Connection {
        let connection = server.open_reporting(|fault| self.state().config_fault = Some(fault)).await;
        self.state().config_fault = None;
        connection
    }

    /// The current health.
    #[must_use]
    pub fn health(&self) -> Health {
        self.health_at(Instant::now())
    }

    pub(crate) fn health_at(&self, now: Instant) -> Health {
        let state = self.state();
        let problems = state.watches.values().flatten();
        let due: Vec<&Problem> = problems.filter(|problem| state.uses_cache || problem.report_at <= now).collect();
        let failing =
            due.iter().min_by_key(|problem| problem.cause.is_none()).map(|Problem { cause, remedy, .. }| {
                let mut seen = BTreeSet::new();
                let kinds = due.iter().map(|problem| problem.kind.as_str()).filter(|kind| seen.insert(*kind));
                let kinds = kinds.collect::<Vec<_>>().join(", ");
                let cause = cause.as_deref().unwrap_or("the initial list is not complete");
                let effect = match (state.uses_cache, state.has_synced) {
                    (true, _) => ", so cached data from before the restart is in use",
                    (false, true) => ", so the last known state is in use",
                    (false, false) => "",
                };
                format!("cannot watch {kinds}{effect}: {cause}; {remedy} {}", state.server)
            });
        let undecodable = state.undecodable.values().next().map(|first| match state.undecodable.len() {
            1 => first.clone(),
            count => format!("{first} (the log names all {count} such objects)"),
        });
        let faults = [state.config_fault.clone(), state.cache_fault.clone(), failing, undecodable];
        Health { faults: faults.into_iter().flatten().collect(), blocks_rollout: !state.has_synced }
    }

    /// Whether any watch is working.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.state().watches.values().any(Option::is_none)
    }

    pub(crate) fn set_uses_cache(&self, uses_cache: bool) {
        self.state().uses_cache = uses_cache;
    }

    pub(crate) fn set_cache_fault(&self, fault: Option<String>) {
        let before = std::mem::replace(&mut self.state().cache_fault, fault.clone());
        if let Some(fault) = fault.filter(|fault| Some(fault) != before.as_ref()) {
            tracing::warn!("{fault}");
        }
    }

    pub(crate) fn register(&self, kind: &str) -> Registration {
        let mut state = self.state();
        state.next_id += 1;
        let (id, report_at) = (state.next_id, Instant::now() + INITIAL_LIST_GRACE);
        state.watches.insert(id, Some(Problem { kind: kind.to_owned(), report_at, cause: None, remedy: CHECK_SERVER }));
        Registration { monitor: self.clone(), id, kind: kind.to_owned() }
    }

    pub(crate) fn decode_errors(&self, kind: &str) -> DecodeErrors {
        let mut state = self.state();
        state.next_id += 1;
        DecodeErrors { monitor: self.clone(), id: state.next_id, kind: kind.to_owned() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One watch's entry in a monitor, removed on drop.
pub(crate) struct Registration {
    monitor: Monitor,
    id: u64,
    kind: String,
}

impl Registration {
    pub(crate) fn succeed(&self) {
        let mut state = self.monitor.state();
        if state.watches.insert(self.id, None).flatten().is_some_and(|problem| problem.cause.is_some()) {
            tracing::info!(kind = self.kind, "watch recovered");
        }
        state.has_synced |= state.watches.values().all(Option::is_none);
    }

    pub(crate) fn fail(&self, error: &Failure) {
        let mut state = self.monitor.state();
        // A timeout has lasted long enough already.
        let grace = if matches!(error, Failure::Timeout) { Duration::ZERO } else { FAILURE_GRACE };
        let (before, deadline) = (state.watches.remove(&self.id).flatten(), Instant::now() + grace);
        if before.as_ref().is_none_or(|problem| problem.cause.is_none()) {
            tracing::warn!(%error, kind = self.kind, "watch failed; retrying");
        }
        let report_at = before.map_or(deadline, |problem| problem.report_at.min(deadline));
        let remedy = match error {
            Failure::Status(FORBIDDEN, _) => "grant `list` and `watch` to",
            Failure::NotServed => "install a supported version in the cluster of",
            _ => CHECK_SERVER,
        };
        let problem = Problem { kind: self.kind.clone(), report_at, cause: Some(error.to_string()), remedy };
        state.watches.insert(self.id, Some(problem));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.monitor.state().watches.remove(&self.id);
    }
}

/// One listener's undecodable objects in a monitor, removed on drop.
pub(crate) struct DecodeErrors {
    monitor: Monitor,
    id: u64,
    kind: String,
}

impl DecodeErrors {
    pub(crate) fn insert(&self, key: ObjectKey, error: &serde_json::Error) {
        let name =
            key.namespace.as_ref().map_or_else(|| key.name.clone(), |namespace| format!("{namespace}/{}", key.name));
        let cause: String = error.to_string().chars().take(MAX_CAUSE_CHARS).collect();
        let fault =
            format!("cannot decode {} {name}, so its changes are ignored: {cause}; correct or delete it", self.kind);
        tracing::warn!("{fault}");
        self.monitor.state().undecodable.insert((self.id, key), fault);
    }

    pub(crate) fn remove(&self, key: ObjectKey) {
        self.monitor.state().undecodable.remove(&(self.id, key));
    }
}

impl Drop for DecodeErrors {
    fn drop(&mut self) {
        self.monitor.state().undecodable.retain(|(id, _), _| *id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watch_that_never_worked_blocks_a_rollout() {
        let monitor = Monitor::new(&Server::Own);
        let summary = |health: Health| (health.faults.len(), health.blocks_rollout);
        let after_grace = || summary(monitor.health_at(Instant::now() + FAILURE_GRACE));
        let (started, [pods, nodes]) = (Instant::now(), ["pods", "nodes"].map(|kind| monitor.register(kind)));
        pods.succeed();
        nodes.fail(&Failure::NotServed);
        assert_eq!([summary(monitor.health_at(started)), after_grace()], [(0, true), (1, true)]);
        nodes.succeed();
        assert_eq!(after_grace(), (0, false));
        pods.fail(&Failure::Timeout);
        assert_eq!(summary(monitor.health()), (1, false));
        drop(pods);
        assert_eq!(after_grace(), (0, false));
    }
}
