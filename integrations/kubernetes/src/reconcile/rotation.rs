//! Copies rotated secrets from the daemon to the cluster's Secret, from which new nodes get theirs.
//!
//! Every node tries. A value is replaced only by its successor, so a node that lags cannot undo a rotation.

use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::Done;
use meshwork_api::rotation::ExportedSecrets;
use meshwork_identity::Secret;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{API_SERVER_TIMEOUT, POLL_INTERVAL};
use crate::error::ClusterError;
use crate::secret::{ACCEPTED, REPLACED, SECRET, USED, replace};
use crate::token::{CLUSTER_SECRETS, cluster_secrets, set, value};

/// Never returns. Reads the secrets when the daemon's `key_ids` first arrive or change. The API server is contacted once per rotation and start.
pub(super) async fn follow(
    client: Client,
    namespace: String,
    daemon: Daemon,
    mut key_ids: watch::Receiver<Vec<String>>,
) {
    let (secrets, mut stored, mut has_warned) = (Api::<SecretObject>::namespaced(client, &namespace), None, false);
    let mut is_current = true;
    loop {
        if !is_current {
            sleep(POLL_INTERVAL).await;
        } else if key_ids.changed().await.is_err() {
            // The process is stopping, and the supervisor would take a return for a failure.
            return std::future::pending().await;
        }
        let daemon = daemon.clone();
        let exported = spawn_blocking(move || daemon.post::<_, ExportedSecrets>("/v1/secret/export", &Done {})).await;
        let Ok(Ok(exported)) = exported else {
            is_current = false;
            continue;
        };
        is_current =
            exported.secrets.iter().all(|shared| shared.replaces.is_empty()) || stored.as_ref() == Some(&exported);
        if !is_current {
            match timeout(API_SERVER_TIMEOUT, store(&secrets, &exported)).await {
                Ok(Ok(true)) => (stored, has_warned, is_current) = (Some(exported), false, true),
                Ok(Err(error)) if !has_warned => {
                    tracing::warn!(%error, "cannot store the rotated secret, so new nodes cannot join yet; retrying");
                    has_warned = true;
                }
                _ => {}
            }
        }
    }
}

/// Returns false after a concurrent write.
async fn store(secrets: &Api<SecretObject>, exported: &ExportedSecrets) -> Result<bool, ClusterError> {
    let found = secrets.get(SECRET).await.map_err(ClusterError::request("get Secret meshwork"))?;
    let next = updated(&found, exported)?;
    if next == found {
        return Ok(true);
    }
    let is_stored = replace(secrets, &next).await?;
    if is_stored {
        tracing::info!(name = SECRET, "stored the rotated secret");
    }
    Ok(is_stored)
}

fn updated(found: &SecretObject, exported: &ExportedSecrets) -> Result<SecretObject, ClusterError> {
    let successor =
        |cluster: Option<&str>, text: &str| exported.successor(cluster, Secret::parse_hex(text).ok()?.key_id());
    let mut next = found.clone();
    for key in [USED, ACCEPTED] {
        let Some(newest) = successor(None, &String::from_utf8_lossy(value(found, key).unwrap_or_default())) else {
            continue;
        };
        if key == USED {
            set(&mut next, REPLACED, json!(newest.replaces).to_string());
        }
        // The daemon rejects a secret that is listed twice.
        let is_duplicate = key == ACCEPTED && value(&next, USED) == Some(newest.secret.as_bytes());
        set(&mut next, key, if is_duplicate { "" } else { newest.secret.as_str() });
    }
    let stored = cluster_secrets(found)?;
    let newest: Vec<_> =
        stored.iter().map(|old| successor(old.cluster.as_deref(), &old.secret).unwrap_or(old)).collect();
    if !newest.iter().copied().eq(&stored) {
        set(&mut next, CLUSTER_SECRETS, json!(newest).to_string());
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use meshwork_api::credentials::SharedSecret;

    use super::*;

    #[test]
    fn a_value_is_replaced_only_by_its_successor() {
        let [old, new, other] = [1, 2, 3].map(|byte| Secret::generate([byte; 32]));
        let newest = SharedSecret { cluster: None, secret: new.to_hex().to_string(), replaces: vec![old.key_id()] };
        for (stored, expected) in [(&old, &new), (&new, &new), (&other, &other)] {
            let mut object = SecretObject::default();
            set(&mut object, USED, stored.to_hex().as_str());
            let next = updated(&object, &ExportedSecrets { secrets: vec![newest.clone()] }).unwrap();
            assert_eq!(value(&next, USED), Some(expected.to_hex().as_bytes()));
        }
    }
}
