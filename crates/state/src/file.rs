//! Helpers for small, private and durable files.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Creates a directory and its parents with mode 0700. An existing directory is unchanged.
pub(crate) fn make_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes a directory's entries durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Writes and syncs a file with mode 0600, replacing any existing one.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    remove_if_exists(path)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    if written.is_err() {
        remove_if_exists(path)?;
    }
    written
}

/// Reads up to `limit + 1` bytes, so that the caller can detect an oversized file.
pub(crate) fn read_bounded(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.take(limit + 1).read_to_end(&mut content)?;
    Ok(content)
}

/// Whether a directory entry exists. A dangling symbolic link does, since its target may be an unmounted volume.
pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        other => other.map(|_| true),
    }
}

/// Removes a file if it exists.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Appends `.damaged-N` to each existing file, using the lowest N that is free for all. Returns the new paths.
pub(crate) fn move_aside(directory: &Path, names: &[&str]) -> io::Result<Vec<PathBuf>> {
    let aside = |name: &&str, number: u32| directory.join(format!("{name}.damaged-{number}"));
    let is_free = |number: &u32| names.iter().all(|name| !aside(name, *number).exists());
    let number = (1..).find(is_free).unwrap_or(u32::MAX);
    let mut moved = Vec::new();
    for name in names {
        match fs::rename(directory.join(name), aside(name, number)) {
            Ok(()) => moved.push(aside(name, number)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    sync_directory(directory)?;
    Ok(moved)
}
