//! Copies rotated secrets from the daemon to the cluster's Secret, from which new nodes get theirs.
//!
//! Every node tries, or in a locked cluster the issuer. [`super::stored_secrets`] decides what to write.

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::Done;
use meshwork_api::rotation::{ExportedSecrets, Rotation};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::stored_secrets::{Findings, Tracker, key_id};
use super::{API_SERVER_TIMEOUT, POLL_INTERVAL};
use crate::error::ClusterError;
use crate::objects::keeper::{DaemonState, Observed};
use crate::secret::{SECRET, replace};

/// The pause between two readings of the Secret doubles up to this. They cover what a watch misses.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The limit while something is reported, so that the report ends soon after its cause.
const MAX_PAUSE_WITH_FINDINGS: Duration = Duration::from_secs(60);

const NOT_STORED: &str =
    "the Secret meshwork lacks the rotated secret, so new nodes cannot join yet; check the Deployment meshwork-issuer";

/// The issuer's task. It polls, because a cluster has only one. Never returns.
pub(crate) async fn store_for_all(client: Client, namespace: String, daemon: Daemon) {
    let (secrets, mut tracker) = (Api::<SecretObject>::namespaced(client, &namespace), Tracker::default());
    loop {
        sleep(POLL_INTERVAL).await;
        let daemon = daemon.clone();
        let Ok(Some((exported, rotation))) = spawn_blocking(move || read(&daemon)).await else { continue };
        tracker.observe(&exported, rotation.revoked.iter().map(|peer| peer.id).collect());
        match timeout(API_SERVER_TIMEOUT, store(&secrets, &tracker, &exported, false)).await {
            // The nodes report the findings.
            Ok(Ok(Some(object))) => drop(tracker.stored(&object, &exported)),
            Ok(Err(error)) if !error.is_outage() => tracing::warn!(%error, "cannot keep the Secret current; retrying"),
            _ => {}
        }
    }
}

/// Never returns. Reads the Secret when it or the daemon's state changes, and then at growing intervals.
pub(super) async fn follow(
    client: Client,
    namespace: String,
    daemon: Daemon,
    mut state: watch::Receiver<DaemonState>,
    mut observed: watch::Receiver<Observed>,
    findings: watch::Sender<Findings>,
    is_read_only: bool,
) {
    let (secrets, mut tracker) = (Api::<SecretObject>::namespaced(client, &namespace), Tracker::default());
    let (mut pause, mut stored, mut has_warned) = (MAX_PAUSE, None, false);
    loop {
        let limit = if *findings.borrow() == Findings::default() { MAX_PAUSE } else { MAX_PAUSE_WITH_FINDINGS };
        pause = tokio::select! {
            Ok(()) = state.changed() => POLL_INTERVAL,
            Ok(()) = observed.changed() => MAX_PAUSE,
            () = sleep(pause.min(limit)) => (pause * 2).min(limit),
        };
        let daemon = daemon.clone();
        let Ok(Some((exported, rotation))) = spawn_blocking(move || read(&daemon)).await else {
            pause = POLL_INTERVAL;
            continue;
        };
        tracker.observe(&exported, rotation.revoked.iter().map(|peer| peer.id).collect());
        let is_due =
            exported.secrets.iter().any(|shared| !shared.replaces.is_empty()) && stored.as_ref() != Some(&exported);
        match timeout(API_SERVER_TIMEOUT, store(&secrets, &tracker, &exported, is_read_only)).await {
            Ok(Ok(Some(object))) => {
                findings.send_replace(tracker.stored(&object, &exported));
                (stored, has_warned) = (Some(exported), false);
                continue;
            }
            Ok(Ok(None)) if is_read_only => {
                findings.send_replace(Findings { faults: Vec::new(), warnings: vec![NOT_STORED.to_owned()] });
                continue;
            }
            Ok(Err(error)) if is_due => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "cannot store the rotated secret, so new nodes cannot join yet; retrying");
                }
                // The watches report an outage.
                if !error.is_outage() {
                    let fault = format!("cannot store the rotated secret: {error}; make the Secret {SECRET} writable");
                    findings.send_replace(Findings { faults: vec![fault], warnings: Vec::new() });
                }
            }
            _ => {}
        }
        if is_due {
            pause = POLL_INTERVAL;
        }
    }
}

/// `None` if the daemon does not answer, or rotates between the two requests.
fn read(daemon: &Daemon) -> Option<(ExportedSecrets, Rotation)> {
    let exported: ExportedSecrets = daemon.post("/v1/secret/export", &Done {}).ok()?;
    let rotation: Rotation = daemon.get("/v1/secret").ok()?;
    let primary = u32::from_be_bytes(key_id(exported.secrets.first()?)?);
    (rotation.key_id == format!("{primary:08x}")).then_some((exported, rotation))
}

/// Returns the Secret's contents, or `None` after a concurrent write or if the write is left to the issuer.
async fn store(
    secrets: &Api<SecretObject>,
    tracker: &Tracker,
    exported: &ExportedSecrets,
    is_read_only: bool,
) -> Result<Option<SecretObject>, ClusterError> {
    let found = secrets.get(SECRET).await.map_err(ClusterError::request("get Secret meshwork"))?;
    let next = tracker.updated(&found, exported);
    if next != found {
        if is_read_only || !replace(secrets, &next).await? {
            return Ok(None);
        }
        tracing::info!(name = SECRET, "stored the rotated secret");
    }
    Ok(Some(next))
}
