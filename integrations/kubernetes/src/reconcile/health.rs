//! Reports this process's faults to the daemon, which includes them in `status` and in the pod's readiness.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube::Client;
use meshwork_api::fault::code::{self, Code};
use meshwork_kubernetes::{Health, Monitor, SidecarReport};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use super::stored_secrets::Findings;
use crate::annotations::access_warning;
use crate::files::{PUBLIC, remove, replace};
use crate::flags::{CniDirectories, NodeArgs};
use crate::migration::gate::{Gate, Mode};
use crate::network::conflicting_config;
use crate::overflows::Overflows;
use crate::prepare::{CACHED_REVISION, revision};

/// Short enough that the report does not expire meanwhile.
const REVISION_TIMEOUT: Duration = Duration::from_secs(5);

const OUTDATED_SETTINGS: &str =
    "meshd started with cached settings, and the Secret or the Node has changed since; delete this node's meshwork pod";

/// What the other tasks report.
pub(super) struct Sources {
    pub(super) faults: Vec<(Code, watch::Receiver<Option<String>>)>,
    /// Why the pod must turn unready.
    pub(super) making_way: watch::Receiver<Option<String>>,
    /// A warning, because the daemon itself reports a missing certificate as a fault.
    pub(super) certification: watch::Receiver<Option<String>>,
    pub(super) secrets: watch::Receiver<Findings>,
    pub(super) overflows: Overflows,
}

/// Never returns.
pub(super) async fn report(
    client: Client,
    monitor: Monitor,
    place: NodeArgs,
    cni: CniDirectories,
    socket: PathBuf,
    Sources { faults, making_way, certification, secrets, overflows }: Sources,
    gate: Gate,
) {
    let (path, marker) = (Health::sidecar_report(&socket), socket.with_file_name(CACHED_REVISION));
    let admission = super::admission::warning(client.clone(), place.namespace.clone());
    let (mut outdated, mut has_reported) = (None, false);
    loop {
        if outdated.is_none() && monitor.is_connected() {
            outdated = settings_are_outdated(&client, &place, &marker).await;
        }
        let mut health = monitor.health();
        let mut found = Vec::from_iter(health.faults.drain(..).map(|text| (code::KUBERNETES_SYNC_FAILED, text)));
        // The init container of a replacement pod removes the marker.
        if outdated == Some(true) && marker.exists() {
            found.push((code::SETTINGS_OUTDATED, OUTDATED_SETTINGS.to_owned()));
            health.blocks_rollout = true;
        }
        if let Some(reason) = making_way.borrow().clone() {
            found.push((code::RESTART_PENDING, reason));
            health.blocks_rollout = true;
        }
        found.extend(faults.iter().filter_map(|(code, text)| Some((*code, text.borrow().clone()?))));
        // During a migration, `kubectl meshwork migrate` checks which network new pods join.
        if gate.mode(&cni.networks) == Mode::Normal {
            found.extend(conflicting_config(&cni).map(|text| (code::CNI_MISCONFIGURED, text)));
        }
        let mut findings = secrets.borrow().clone();
        findings.warnings.extend(access_warning(&socket).into_iter().chain(overflows.warnings()));
        findings.warnings.extend(admission.borrow().map(str::to_owned));
        findings.warnings.extend(certification.borrow().clone());
        found.extend(findings.faults.into_iter().map(|text| (code::STORED_SECRET_MISMATCH, text)));
        let has_problems = health.blocks_rollout || !found.is_empty() || !findings.warnings.is_empty();
        let mut report = SidecarReport::default();
        (report.codes, health.faults) = found.into_iter().map(|(code, text)| (code.name.to_owned(), text)).unzip();
        (report.health, report.warnings) = (health, findings.warnings);
        let written = match (has_problems, has_reported) {
            (true, _) => replace(&path, serde_json::json!(report).to_string().as_bytes(), PUBLIC),
            (false, true) => remove(&path),
            // During a rollout, the file may be the other pod's.
            (false, false) => Ok(()),
        };
        if let Err(error) = written {
            tracing::warn!(%error, "cannot report the state of the watches to meshd");
        }
        has_reported = has_problems;
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` if the API server does not answer.
async fn settings_are_outdated(client: &Client, place: &NodeArgs, marker: &Path) -> Option<bool> {
    let Ok(cached) = fs::read_to_string(marker) else { return Some(false) };
    Some(timeout(REVISION_TIMEOUT, revision(client, place)).await.ok()?.ok()? != cached)
}
