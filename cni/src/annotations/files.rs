//! Reads the [files](meshwork_api::annotations) that `mesh-cluster` maintains.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meshwork_api::annotations::directory;
use serde::de::DeserializeOwned;

use crate::error::{CniError, Code};

/// The kubelet can learn of an object before the sidecar does, whose watches retry within 8 s.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Kubernetes limits an object's annotations to 256 KiB, and JSON escapes a byte as at most six.
const MAX_FILE_BYTES: u64 = 2 << 20;

pub(super) struct Files {
    directory: PathBuf,
    deadline: Instant,
}

impl Files {
    /// `None` on a host that `mesh-cluster` does not manage.
    pub(super) fn open(socket: &Path) -> Option<Self> {
        let directory = directory(socket);
        directory.is_dir().then(|| Self { directory, deadline: Instant::now() + SYNC_TIMEOUT })
    }

    /// Reads an object's file, if it exists.
    pub(super) fn read<T: DeserializeOwned>(&self, kind: &str, name: &str) -> Result<Option<T>, CniError> {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Ok(None);
        }
        let path = self.directory.join(kind).join(name);
        match read_json(&path) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let details = format!("{}: {error}; restart this node's meshwork pod", path.display());
                Err(CniError::new(Code::Io, "cannot read annotations", details))
            }
        }
    }

    /// Waits for an object's file. `what` names its content in the error.
    pub(super) fn wait_for<T: DeserializeOwned>(&self, kind: &str, name: &str, what: &str) -> Result<T, CniError> {
        loop {
            if let Some(value) = self.read(kind, name)? {
                return Ok(value);
            }
            if Instant::now() >= self.deadline {
                let details = format!(
                    "mesh-cluster has not received {what} from the API server; if this persists, see \
                     `kubectl meshwork status` and the log of the container `cluster` in this node's meshwork pod"
                );
                return Err(CniError::new(Code::TryAgainLater, "cannot read annotations", details));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let mut text = String::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    Ok(serde_json::from_str(if text.is_empty() { "{}" } else { &text })?)
}
