//! Atomically replaces host files that other processes may be reading.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::error::ClusterError;

/// World-readable.
pub(crate) const PUBLIC: u32 = 0o644;
/// World-executable.
pub(crate) const PROGRAM: u32 = 0o755;
/// Accessible only to root.
pub(crate) const PRIVATE: u32 = 0o600;

/// Writes a file, creating parent directories. Returns whether its content changed.
pub(crate) fn put(path: &Path, content: &[u8], mode: u32) -> Result<bool, ClusterError> {
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(false);
    }
    replace(path, content, mode).map(|()| true)
}

/// Like [`put`], but writes even if the content is the same.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), ClusterError> {
    replace_through(&temporary_path(path), path, content, mode)
}

/// Like [`replace`], with the temporary file `new`.
pub(crate) fn replace_through(new: &Path, path: &Path, content: &[u8], mode: u32) -> Result<(), ClusterError> {
    let fail = |source| ClusterError::File { path: path.to_owned(), source };
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).map_err(fail)?;
    }
    write(new, content, mode).and_then(|()| fs::rename(new, path)).map_err(fail)
}

/// Removes a file or directory if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), ClusterError> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(ClusterError::File { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// The temporary path. It is in the same directory because watchers miss moves from elsewhere, and is named so that runtimes do
/// not load it.
fn temporary_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.new"))
}

fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    // A leftover file may have a different mode.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_only_where_it_differs() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/list");
        assert!(put(&path, b"one", PRIVATE).unwrap());
        assert!(!put(&path, b"one", PRIVATE).unwrap());
        assert!(put(&path, b"two", PROGRAM).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PROGRAM);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "nothing is left beside it");
        remove(folder.path().join("deep").as_path()).unwrap();
        remove(&path).unwrap();
    }
}
