//! The manual attachments of containers, which `meshctl attach` saves and `mesh-docker` restores after a restart.
//!
//! Each attachment is one JSON file. Writers hold a lock on the directory, so a detached container is not attached again.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use meshwork_api::model::{Lease, PodIdentity};
use meshwork_sys::file::{self, Durability};
use serde::{Deserialize, Serialize};

/// The default state directory of `mesh-docker`.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/meshwork/docker";

const DIRECTORY: &str = "attachments";

/// A runtime whose containers keep their ID across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// The local dockerd.
    Docker,
    /// Root's podman.
    Podman,
}

/// A container's attachment, as of its last start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedAttachment {
    /// The container's runtime.
    pub runtime: Runtime,
    /// The container's full ID.
    pub container: String,
    /// The requested pool.
    pub pool: Option<String>,
    /// Whether the user chose the address, so that no other will do.
    pub is_address_fixed: bool,
    /// The IPv4 address.
    pub address: Option<IpAddr>,
    /// The floating addresses that the container may take.
    #[serde(default)]
    pub floating: Vec<IpAddr>,
    /// Name of the link inside the container.
    pub interface: String,
    /// The pod's name, namespace and labels.
    pub pod: PodIdentity,
    /// Sandbox ID of the lease.
    pub sandbox: String,
    /// Path of the network namespace.
    pub netns: PathBuf,
    /// Name of the link's host end.
    pub host_interface: String,
}

impl SavedAttachment {
    /// Describes a container's lease.
    #[must_use]
    pub fn new(
        runtime: Runtime,
        container: String,
        pool: Option<String>,
        is_address_fixed: bool,
        lease: &Lease,
    ) -> Self {
        Self {
            runtime,
            container,
            pool,
            is_address_fixed,
            address: lease.addresses.iter().copied().find(IpAddr::is_ipv4),
            floating: Vec::new(),
            interface: lease.interface.clone(),
            pod: lease.pod.clone(),
            sandbox: lease.sandbox.clone(),
            netns: PathBuf::from(&lease.netns),
            host_interface: lease.host_interface.clone(),
        }
    }

    /// The same attachment with the lease of a later start.
    #[must_use]
    pub fn with_lease(self, lease: &Lease) -> Self {
        Self {
            floating: self.floating,
            ..Self::new(self.runtime, self.container, self.pool, self.is_address_fixed, lease)
        }
    }
}

/// The directory of saved attachments.
#[derive(Debug)]
pub struct SavedAttachments(PathBuf);

/// Exclusive access to the directory.
#[derive(Debug)]
pub struct Locked<'a> {
    directory: &'a Path,
    _lock: File,
}

impl SavedAttachments {
    /// Creates the directory if necessary.
    ///
    /// # Errors
    /// It cannot be created.
    pub fn create(state_directory: &Path) -> io::Result<Self> {
        let directory = state_directory.join(DIRECTORY);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        Ok(Self(directory))
    }

    /// Returns `None` if `mesh-docker` has never run with this state directory.
    #[must_use]
    pub fn open(state_directory: &Path) -> Option<Self> {
        Some(Self(state_directory.join(DIRECTORY))).filter(|saved| saved.0.is_dir())
    }

    /// The directory's path.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// Reads all attachments. A damaged file does not affect the others.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(&self) -> io::Result<Vec<io::Result<SavedAttachment>>> {
        let paths = fs::read_dir(&self.0)?.flatten().map(|entry| entry.path());
        let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
        let is_removed = |read: &io::Result<_>| read.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        Ok(files.map(|path| read(&path)).filter(|read| !is_removed(read)).collect())
    }

    /// Waits for exclusive access.
    ///
    /// # Errors
    /// The directory cannot be locked.
    pub fn lock(&self) -> io::Result<Locked<'_>> {
        let lock = File::open(&self.0)?;
        lock.lock()?;
        Ok(Locked { directory: &self.0, _lock: lock })
    }
}

impl Locked<'_> {
    /// Whether exactly this attachment is saved.
    #[must_use]
    pub fn contains(&self, attachment: &SavedAttachment) -> bool {
        read(&self.path(attachment)).is_ok_and(|saved| saved == *attachment)
    }

    /// Saves an attachment, replacing that of the same container and interface.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, attachment: &SavedAttachment) -> io::Result<()> {
        write_atomically(&self.path(attachment), attachment)
    }

    /// Forgets an attachment.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn remove(&self, attachment: &SavedAttachment) -> io::Result<()> {
        fs::remove_file(self.path(attachment))
    }

    /// Neither a container ID nor an interface name contains a slash.
    fn path(&self, attachment: &SavedAttachment) -> PathBuf {
        self.directory.join(format!("{}-{}.json", attachment.container, attachment.interface))
    }
}

/// Replaces a JSON file, so that a crash leaves the old or the new contents.
///
/// # Errors
/// The file cannot be written.
pub fn write_atomically(path: &Path, value: &impl Serialize) -> io::Result<()> {
    file::replace(path, &serde_json::to_vec(value)?, file::PUBLIC, Durability::Durable)
}

fn read(path: &Path) -> io::Result<SavedAttachment> {
    let invalid = |error| io::Error::other(format!("cannot parse {}: {error}; remove the file", path.display()));
    serde_json::from_slice(&fs::read(path)?).map_err(invalid)
}
