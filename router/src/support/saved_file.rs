//! Small files in the state directory whose loss is harmless. They are written off the event loop.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use meshwork_sys::file::{self, Durability};
use meshwork_wire::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::support::runtime_files;

/// Changes within this time share one write. A failed write is repeated as often.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct SavedFile {
    path: PathBuf,
    /// Shared with the writer, which sets it again if it fails.
    is_outdated: Arc<AtomicBool>,
    writing: Option<(Instant, JoinHandle<()>)>,
}

impl SavedFile {
    /// Also returns the content, which is the default if the file is missing, too large or invalid.
    pub(crate) fn open<T: DeserializeOwned + Default>(path: PathBuf, max_bytes: usize) -> (Self, T) {
        let content = runtime_files::read(&path, max_bytes).unwrap_or_default();
        (Self { path, is_outdated: Arc::default(), writing: None }, content)
    }

    pub(crate) fn mark_outdated(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }

    /// Starts a write if the file is outdated and the previous write has ended. Call it periodically.
    pub(crate) fn save(&mut self, now: Instant, content: &impl Serialize) {
        let is_busy = self.writing.as_ref().is_some_and(|(at, task)| now < *at + SAVE_INTERVAL || !task.is_finished());
        if is_busy || !self.is_outdated.swap(false, Ordering::Relaxed) {
            return;
        }
        let (path, content, is_outdated) = (self.path.clone(), frame::encode(content), Arc::clone(&self.is_outdated));
        let write = move || {
            if let Err(error) = file::replace(&path, &content, file::PRIVATE, Durability::Durable) {
                tracing::debug!(%error, path = %path.display(), "failed to save a file; retrying");
                is_outdated.store(true, Ordering::Relaxed);
            }
        };
        self.writing = Some((now, spawn_blocking(write)));
    }
}
