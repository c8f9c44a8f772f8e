//! Keeps the root, the certificates and the revocations on disk.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meshwork_api::fault::{Fault, code};
use meshwork_credentials::trust::{MAX_REGISTRY_BYTES, REGISTRY_FILE, Registry};
use meshwork_state::StateError;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::files;
use crate::node::{NodeGone, NodeHandle};
use crate::observe::health::TaskReport;

/// The pause after a write, during which further changes are collected.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct RegistryFile {
    node: NodeHandle,
    /// Locked from the snapshot until the write, so that an older one cannot land last.
    path: Mutex<PathBuf>,
}

impl RegistryFile {
    pub(super) fn new(node: NodeHandle, state_dir: &Path) -> Self {
        Self { node, path: Mutex::new(state_dir.join(REGISTRY_FILE)) }
    }

    /// A damaged file is an error, because the node would otherwise start as a member of an open mesh.
    pub(crate) fn load(state_dir: &Path) -> Result<Registry, StateError> {
        let path = state_dir.join(REGISTRY_FILE);
        let restore = |saved: Zeroizing<Vec<u8>>| Registry::restore(&saved).map_err(io::Error::other);
        let registry = files::read(&path, MAX_REGISTRY_BYTES).and_then(|saved| saved.map(restore).transpose());
        registry.map(Option::unwrap_or_default).map_err(|source| StateError::Io { path, source })
    }

    /// Returns once all changes so far are durable.
    pub(crate) async fn save(&self) -> Result<io::Result<()>, NodeGone> {
        let path = self.path.lock().await;
        Ok(files::replace(path.clone(), Zeroizing::new(self.node.registry(Registry::to_saved).await?)).await)
    }

    /// Saves what arrives from peers, until the event loop ends.
    pub(super) async fn follow(&self) -> Result<(), NodeGone> {
        let changed = self.node.watch_registry().await?;
        loop {
            changed.notified().await;
            let failure = self.save().await?.inspect_err(|_| changed.notify_one()).err();
            let faults = Vec::from_iter(failure.map(|error| Fault::new(code::DISK_UNWRITABLE, error.to_string())));
            self.node.report_health("certificates", TaskReport::of(faults)).await?;
            tokio::time::sleep(SAVE_INTERVAL).await;
        }
    }
}
