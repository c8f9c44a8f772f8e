//! Reads and replaces the private files that hold credentials.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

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
    let write = move || replace_blocking(&path, &content).map_err(|error| with_path("write", &path, &error));
    tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
}

/// Like [`replace`], on the calling thread.
pub(crate) fn replace_blocking(path: &Path, content: &[u8]) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.meshd-new"));
    // A leftover file may have another mode.
    let _ = fs::remove_file(&temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let replaced = file.write_all(content).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&temporary, path));
    replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    File::open(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

fn with_path(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {operation} {}: {error}", path.display()))
}
