//! Creates or reads the secret files at startup, and reloads them on SIGHUP.

use std::path::PathBuf;
use std::sync::Arc;

use meshwork_identity::Secrets;
use meshwork_state::{NodeState, create_secret, load_secret_files};
use tokio::signal::unix::Signal;

use super::StartError;
use crate::config::Config;
use crate::credentials::Rotator;
use crate::node::NodeHandle;

/// Validates the secret files without creating any. A joining node must have one.
pub(super) fn expect(config: &Config) -> Result<(), StartError> {
    match missing(config) {
        Some(default) if !config.peers.is_empty() => Err(StartError::NoSecret(default)),
        Some(_) => Ok(()),
        None => read(config).map(drop),
    }
}

/// Reads the secrets. The first node of a mesh generates one.
pub(super) fn create_or_read(config: &Config) -> Result<Secrets, StartError> {
    if let Some(default) = missing(config) {
        let mut random = [0; 32];
        crate::support::random::fill(&mut random);
        create_secret(&default, random)?;
        tracing::info!(path = %default.display(), "generated a new mesh secret; copy it to the nodes that should join");
    }
    read(config)
}

/// The default file, if it is needed and does not exist.
pub(super) fn missing(config: &Config) -> Option<PathBuf> {
    let default = config.state_dir.join("secret");
    (config.secret_files.is_empty() && !default.exists()).then_some(default)
}

/// Applies the stored cluster revocations.
pub(super) fn apply_revocations(secrets: Secrets, state: &NodeState) -> Result<Secrets, StartError> {
    let known = state.cut_offs()?;
    Ok(secrets.cutting(|cluster| known.get(cluster).is_some_and(|known| known.is_cut)))
}

fn read(config: &Config) -> Result<Secrets, StartError> {
    let files = match config.secret_files.as_slice() {
        [] => vec![config.state_dir.join("secret")],
        files => files.to_vec(),
    };
    let loaded = load_secret_files(&files)?.with_clusters(&config.cluster_secrets)?;
    for warning in &loaded.warnings {
        tracing::warn!(%warning, "secret file");
    }
    Ok(loaded.secrets)
}

/// Reloads the secret files on each SIGHUP. A failure changes nothing.
pub(super) async fn reload(config: Arc<Config>, mut hangups: Signal, node: NodeHandle, rotator: Arc<Rotator>) {
    while hangups.recv().await.is_some() {
        match read(&config) {
            Ok(secrets) => {
                tracing::info!("reloaded the secret files");
                if node.secrets_reloaded().await.is_err() || rotator.configure(&secrets).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::error!(%error, "failed to reload the secrets; keeping the old ones");
                let reason = format!("failed to reload the secrets, so the old ones stay in use: {error}");
                if node.secrets_refused(reason).await.is_err() {
                    return;
                }
            }
        }
    }
}
