//! Atomically replaces host files that other processes may be reading.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use meshwork_sys::file::{self, Durability, Replacement};
pub(crate) use meshwork_sys::file::{PRIVATE, PUBLIC};

use crate::error::ClusterError;

/// World-executable.
pub(crate) const PROGRAM: u32 = 0o755;

/// Writes a file, creating parent directories. Returns whether its content changed.
pub(crate) fn put(path: &Path, content: &[u8], mode: u32) -> Result<bool, ClusterError> {
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(false);
    }
    replace(path, content, mode).map(|()| true)
}

/// Like [`put`], but writes even if the content is the same.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), ClusterError> {
    in_directory(path, || file::replace(path, content, mode, Durability::Durable))
}

/// Like [`replace`], with the temporary file `new`.
pub(crate) fn replace_through(new: &Path, path: &Path, content: &[u8], mode: u32) -> Result<(), ClusterError> {
    in_directory(path, || {
        let replacement = Replacement::create(new, mode)?;
        replacement.file().write_all(content)?;
        replacement.commit(path, Durability::Durable)
    })
}

/// Creates the parent directories of `path` before writing it.
fn in_directory(path: &Path, write: impl FnOnce() -> io::Result<()>) -> Result<(), ClusterError> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| write());
    written.map_err(|source| ClusterError::File { path: path.to_owned(), source })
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
