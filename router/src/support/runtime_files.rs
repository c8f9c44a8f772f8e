//! Small files next to the control socket that pass state to the next process. They are on tmpfs, so they survive a
//! restart but not a reboot, and never wait for a disk.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

pub(crate) use meshwork_sys::file::remove;
use meshwork_sys::file::{Durability, PRIVATE, Replacement};
use meshwork_wire::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The file of this name beside the control socket.
pub(crate) fn beside(socket: &Path, name: &str) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(".");
    path.push(name);
    path.into()
}

/// Decodes a file. Returns `None` if it is missing, too large or invalid.
pub(crate) fn read<T: DeserializeOwned>(path: &Path, max_bytes: usize) -> Option<T> {
    let mut content = Vec::new();
    File::open(path).ok()?.take(max_bytes as u64 + 1).read_to_end(&mut content).ok()?;
    frame::decode(&content, max_bytes).ok()
}

/// Replaces a file atomically.
pub(crate) fn replace<T: Serialize>(path: &Path, content: &T) -> io::Result<()> {
    // `--purge` removes leftovers by this name, including those of earlier releases.
    let temporary = beside(path, "new");
    let replacement = Replacement::create(&temporary, PRIVATE)?;
    replacement.file().write_all(&frame::encode(content))?;
    replacement.commit(path, Durability::Volatile)
}
