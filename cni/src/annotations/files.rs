//! Reads the [files](meshwork_api::annotations) that `mesh-cluster` maintains.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meshwork_api::annotations::{POD_NAMES, directory};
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
        self.poll(what, || self.read(kind, name))
    }

    /// Waits until exactly one of this node's Pods has this name, and returns its UID.
    pub(super) fn wait_for_uid(&self, namespace: &str, name: &str) -> Result<String, CniError> {
        let wanted = format!("{namespace}/{name}");
        self.poll("this Pod", || {
            let mut matching = Vec::new();
            for entry in fs::read_dir(self.directory.join(POD_NAMES)).into_iter().flatten().flatten() {
                let uid = entry.file_name().to_string_lossy().into_owned();
                if self.read::<String>(POD_NAMES, &uid)?.is_some_and(|found| found == wanted) {
                    matching.push(uid);
                }
            }
            Ok(matching.pop().filter(|_| matching.is_empty()))
        })
    }

    fn poll<T>(&self, what: &str, attempt: impl Fn() -> Result<Option<T>, CniError>) -> Result<T, CniError> {
        loop {
            if let Some(value) = attempt()? {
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

#[cfg(test)]
mod tests {
    use meshwork_api::annotations::{Annotations, NAMESPACES};

    use super::*;

    #[test]
    fn an_unknown_or_ambiguous_object_is_an_error() {
        let temporary = tempfile::tempdir().unwrap();
        let files = Files { directory: temporary.path().to_owned(), deadline: Instant::now() };
        let write = |kind: &str, name: &str, content: &str| {
            fs::create_dir_all(files.directory.join(kind)).unwrap();
            fs::write(files.directory.join(kind).join(name), content).unwrap();
        };
        assert!(files.wait_for::<Annotations>(NAMESPACES, "shop", "it").is_err());
        write(NAMESPACES, "shop", "");
        assert!(files.wait_for::<Annotations>(NAMESPACES, "shop", "it").unwrap().is_empty());

        write(POD_NAMES, "1", r#""other/db-0""#);
        assert!(files.wait_for_uid("shop", "db-0").is_err());
        write(POD_NAMES, "2", r#""shop/db-0""#);
        assert_eq!(files.wait_for_uid("shop", "db-0").unwrap(), "2");
        write(POD_NAMES, "3", r#""shop/db-0""#);
        assert!(files.wait_for_uid("shop", "db-0").is_err());
    }
}
