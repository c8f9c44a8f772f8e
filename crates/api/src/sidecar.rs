//! The restricted sockets of `meshd`, the routes that each serves, and the reports that sidecars write.
//!
//! Each sidecar has a directory of its own, which is mounted in place of the daemon's runtime directory. The sidecar
//! therefore needs no setting: its socket has the name of the full one, and it keeps its files beside it.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{BufReader, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;

/// An empty file beside the policy sidecar's socket. It selects the stricter defaults of new installations.
pub const STRICT_DEFAULTS: &str = "strict-defaults";

/// A process that needs only part of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sidecar {
    /// `mesh-npc`.
    Policy,
    /// `mesh-aws`.
    Aws,
}

impl Sidecar {
    /// Every sidecar.
    pub const ALL: &[Self] = &[Self::Policy, Self::Aws];

    /// The methods and paths that its socket serves. All others are refused.
    #[must_use]
    pub const fn routes(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Policy => &[
                ("GET", "/v1/pods"),
                ("GET", "/v1/pods/mesh"),
                ("POST", "/v1/policy/links"),
                ("GET", "/v1/paths"),
                ("GET", "/v1/status"),
            ],
            Self::Aws => &[("GET", "/v1/ipam"), ("GET", "/v1/peers"), ("GET", "/v1/status")],
        }
    }

    /// The name of its directory.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Aws => "aws",
        }
    }

    /// Its socket, for the daemon with this full socket.
    #[must_use]
    pub fn socket(self, daemon_socket: &Path) -> PathBuf {
        directory(daemon_socket).join(self.name()).join("meshd.sock")
    }
}

/// The parent of all sidecars' directories.
#[must_use]
pub fn directory(daemon_socket: &Path) -> PathBuf {
    daemon_socket.with_file_name("sidecars")
}

/// A JSON file in which a process reports to `meshd`. Its modification time is the process's heartbeat.
pub(crate) struct ReportFile {
    file: File,
    pub(crate) path: PathBuf,
    pub(crate) age: Duration,
}

impl ReportFile {
    /// `None` unless it is a regular file: a link could make the daemon quote a secret, and a FIFO would block it.
    pub(crate) fn open(path: PathBuf) -> Option<Self> {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(&path).ok()?;
        let modified = file.metadata().ok().filter(Metadata::is_file)?.modified().ok()?;
        Some(Self { file, path, age: modified.elapsed().unwrap_or_default() })
    }

    /// The error is a problem for the status.
    pub(crate) fn parse<T: DeserializeOwned>(&self, writer: &str, max_bytes: u64) -> Result<T, String> {
        serde_json::from_reader(BufReader::new((&self.file).take(max_bytes))).map_err(|error| {
            format!("cannot read {}: {error}; delete it, and a running {writer} writes it again", self.path.display())
        })
    }
}
