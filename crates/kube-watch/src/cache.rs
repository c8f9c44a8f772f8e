//! A directory with one checksummed JSON snapshot of a cluster's data. It is loaded whole or not at all.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256, digest};
use data_encoding::HEXLOWER;
use meshwork_sys::file::{self, Durability, Replacement};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Connection;

/// Increment this when a component starts to depend on a field that earlier snapshots lack.
const FORMAT: u32 = 1;

const MAX_DATA_BYTES: usize = 128 << 20;
const MAX_FILE_BYTES: u64 = MAX_DATA_BYTES as u64 + 1024;

const SNAPSHOT: &str = "snapshot.json";
const TEMPORARY: &str = "snapshot.new";
/// Not [`TEMPORARY`], because earlier releases would overwrite a leftover in place, and with it another cache.
const TEMPORARY_LINK: &str = "snapshot.link";
/// Exists while changes have been applied but not saved.
const OUTDATED: &str = "outdated";

/// Why a cache cannot be loaded or saved.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The syntax or checksum is wrong.
    #[error("it is damaged")]
    Damaged,
    /// The server's address or certificate authority differs.
    #[error("it belongs to another cluster")]
    Foreign,
    /// The format or the set of kinds differs.
    #[error("it was written by another component or release")]
    Incompatible,
    /// The size limit is exceeded.
    #[error("it exceeds {} MiB", MAX_DATA_BYTES >> 20)]
    TooLarge,
    /// Loading it would undo changes that are still in effect.
    #[error("it is older than the installed state, which stays in force")]
    Outdated,
}

#[derive(Serialize, Deserialize)]
struct Envelope<'a, D> {
    format: u32,
    cluster: &'a str,
    sha256: &'a str,
    data: D,
}

/// Measures and hashes serialized data without holding it in memory.
struct Checksum {
    bytes: usize,
    hash: Context,
}

impl Write for Checksum {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.bytes += data.len();
        self.hash.update(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A snapshot on disk, bound to one cluster.
#[derive(Debug, Clone)]
pub struct DiskCache {
    directory: PathBuf,
    cluster: String,
}

impl DiskCache {
    /// Uses `directory`, which must contain nothing else.
    #[must_use]
    pub fn new(directory: PathBuf, connection: &Connection) -> Self {
        Self { directory, cluster: connection.cluster.clone() }
    }

    #[cfg(test)]
    pub(crate) fn for_test(directory: &Path, cluster: &str) -> Self {
        Self { directory: directory.to_owned(), cluster: cluster.to_owned() }
    }

    /// The snapshot's path.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.directory.join(SNAPSHOT)
    }

    /// Loads the snapshot, if there is one.
    ///
    /// # Errors
    /// It exists but is unusable.
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>, CacheError> {
        match fs::metadata(self.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Ok(metadata) if !metadata.is_file() => return Err(CacheError::Damaged),
            Ok(metadata) if metadata.len() > MAX_FILE_BYTES => return Err(CacheError::TooLarge),
            _ => {}
        }
        let mut bytes = Vec::new();
        File::open(self.path())?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        let envelope: Envelope<'_, &RawValue> = serde_json::from_slice(&bytes).map_err(|_| CacheError::Damaged)?;
        if envelope.format != FORMAT {
            Err(CacheError::Incompatible)
        } else if envelope.sha256 != sha256(envelope.data.get().as_bytes()) {
            Err(CacheError::Damaged)
        } else if envelope.cluster != self.cluster {
            Err(CacheError::Foreign)
        } else {
            serde_json::from_str(envelope.data.get()).map(Some).map_err(|_| CacheError::Incompatible)
        }
    }

    /// Replaces the snapshot atomically and durably.
    ///
    /// # Errors
    /// It cannot be written. The previous one is then removed, because it could bring back access that has been revoked.
    pub fn save(&self, data: &impl Serialize) -> Result<(), CacheError> {
        self.save_or_link(data, &mut None)
    }

    /// Saves one snapshot in several caches. They share a file if their file system allows it.
    pub(crate) fn save_all(caches: &[Self], data: &impl Serialize) -> Vec<Result<(), CacheError>> {
        let mut written = None;
        caches.iter().map(|cache| cache.save_or_link(data, &mut written)).collect()
    }

    /// `written` is a cache that holds `data`, with the lock that keeps another process from replacing its file.
    fn save_or_link<'a>(
        &'a self,
        data: &impl Serialize,
        written: &mut Option<(&'a Self, File)>,
    ) -> Result<(), CacheError> {
        let mut save = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            // Two daemons overlap during a takeover.
            let directory = File::open(&self.directory)?;
            directory.lock()?;
            if written.as_ref().is_none_or(|(source, _)| self.link(source, &directory).is_err()) {
                self.write(data)?;
                *written = Some((self, directory));
            }
            Ok(())
        };
        save().inspect_err(|_| self.discard())
    }

    fn link(&self, source: &Self, directory: &File) -> io::Result<()> {
        let temporary = self.directory.join(TEMPORARY_LINK);
        file::remove(&temporary)?;
        fs::hard_link(source.path(), &temporary)?;
        fs::rename(temporary, self.path())?;
        directory.sync_all()
    }

    fn write(&self, data: &impl Serialize) -> Result<(), CacheError> {
        let mut checksum = Checksum { bytes: 0, hash: Context::new(&SHA256) };
        serde_json::to_writer(&mut checksum, data).map_err(io::Error::from)?;
        if checksum.bytes > MAX_DATA_BYTES {
            return Err(CacheError::TooLarge);
        }
        let temporary = self.directory.join(TEMPORARY);
        let replacement = Replacement::create(&temporary, file::PRIVATE)?;
        let mut file = BufWriter::new(replacement.file());
        let envelope = Envelope {
            format: FORMAT,
            cluster: &self.cluster,
            sha256: &HEXLOWER.encode(checksum.hash.finish().as_ref()),
            data,
        };
        serde_json::to_writer(&mut file, &envelope).map_err(io::Error::from)?;
        file.into_inner().map_err(io::Error::from)?;
        Ok(replacement.commit(&self.path(), Durability::Durable)?)
    }

    fn discard(&self) {
        for name in [SNAPSHOT, TEMPORARY, TEMPORARY_LINK] {
            let _ = fs::remove_file(self.directory.join(name));
        }
    }

    /// A read-only directory counts as outdated, because it could not have been marked.
    pub(crate) fn is_outdated(&self) -> bool {
        let marker = self.directory.join(OUTDATED);
        let probe = File::create_new(&marker).and_then(|_| fs::remove_file(&marker));
        probe.is_err_and(|error| error.kind() != ErrorKind::NotFound)
    }

    /// The marker is not synced to disk: it protects kernel state, which a power cut erases too.
    pub(crate) fn set_outdated(&self, outdated: bool) {
        let marker = self.directory.join(OUTDATED);
        if !outdated {
            let _ = fs::remove_file(marker);
        } else if DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .and_then(|()| File::create(marker))
            .is_err()
        {
            self.discard();
        }
    }

    /// Removes a cache directory, or empties it if it is a mount point. A failure is logged.
    pub fn purge(directory: &Path) {
        if let Err(error) = fs::remove_dir_all(directory)
            && error.kind() != ErrorKind::NotFound
            // The error for a mount point depends on whether its parent is read-only.
            && !fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
        {
            tracing::warn!(%error, directory = %directory.display(), "cannot remove the cache; delete it manually");
        }
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_snapshot_of_the_same_cluster_is_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let [cache, other] = ["a", "b"].map(|cluster| DiskCache::for_test(directory.path(), cluster));
        assert_eq!(cache.load::<String>().unwrap(), None);
        cache.save(&"deny").unwrap();
        assert_eq!(cache.load::<String>().unwrap().unwrap(), "deny");
        assert!(matches!(other.load::<String>(), Err(CacheError::Foreign)));
        let intact = fs::read(cache.path()).unwrap();
        for index in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[index] ^= 1;
            for damaged in [&flipped[..], &intact[..index]] {
                fs::write(cache.path(), damaged).unwrap();
                assert!(cache.load::<String>().is_err(), "{}", damaged.escape_ascii());
            }
        }
        File::create(cache.path()).unwrap().set_len(MAX_FILE_BYTES + 1).unwrap();
        assert!(matches!(cache.load::<String>(), Err(CacheError::TooLarge)));
    }

    #[test]
    fn a_failed_write_removes_the_previous_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let cache = DiskCache::for_test(directory.path(), "a");
        cache.save(&"allow").unwrap();
        fs::create_dir(directory.path().join(TEMPORARY)).unwrap();
        assert!(cache.save(&"deny").is_err());
        assert_eq!(cache.load::<String>().unwrap(), None);
    }
}
