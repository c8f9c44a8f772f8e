//! Reads and replaces the private files that hold credentials.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use meshwork_sys::file::{self, Durability};
use zeroize::Zeroizing;

/// Returns `None` if the file does not exist. Reads one byte beyond `limit`, so that the parser detects an oversized file.
pub(super) fn read(path: &Path, limit: usize) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let mut content = Zeroizing::new(Vec::new());
    match File::open(path).and_then(|file| file.take(limit as u64 + 1).read_to_end(&mut content)) {
        Ok(_) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(with_path("read", path, &error)),
    }
}

/// Replaces a file atomically and durably, with mode 0600. The event loop's thread does not wait for the disk.
pub(super) async fn replace(path: PathBuf, content: Zeroizing<Vec<u8>>) -> io::Result<()> {
    let write = move || {
        file::replace(&path, &content, file::PRIVATE, Durability::Durable)
            .map_err(|error| with_path("write", &path, &error))
    };
    tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
}

fn with_path(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {operation} {}: {error}", path.display()))
}
