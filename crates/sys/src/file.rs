//! Replaces files atomically: a reader sees either the old or the new content.
//!
//! Writers of one file share its temporary file, so callers must not replace a file concurrently.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::mem;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file that everyone may read.
pub const PUBLIC: u32 = 0o644;

/// Whether a replacement survives a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// Blocks until the disk has both the content and the directory entry.
    Durable,
    /// Does not wait for the disk. After a power cut, the file may be old or empty.
    Volatile,
}

/// Creates or replaces a file in an existing directory. The umask applies to `mode`.
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    // Programs that load a whole directory skip this name, and no administrator's file has it.
    let temporary = path.with_file_name(format!(".{}.meshwork-new", path.file_name().unwrap_or_default().display()));
    let replacement = Replacement::create(&temporary, mode)?;
    replacement.file().write_all(content)?;
    replacement.commit(path, durability)
}

/// Removes a file. Succeeds if it is absent.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The steps of [`replace`], for callers that stream the content or name the temporary file. The temporary file is
/// removed unless it is committed.
#[derive(Debug)]
pub struct Replacement<'a> {
    temporary: Temporary<'a>,
    file: File,
}

impl<'a> Replacement<'a> {
    /// Creates the temporary file, which must be in the directory of the file to replace.
    pub fn create(temporary: &'a Path, mode: u32) -> io::Result<Self> {
        // A leftover may have another mode, or be a symbolic link.
        remove(temporary)?;
        let file = File::options().write(true).create_new(true).mode(mode).open(temporary)?;
        Ok(Self { temporary: Temporary(temporary), file })
    }

    /// The temporary file, open for writing.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Renames the temporary file to `path`.
    pub fn commit(self, path: &Path, durability: Durability) -> io::Result<()> {
        if durability == Durability::Durable {
            self.file.sync_all()?;
        }
        // A program cannot be executed while it is open for writing.
        drop(self.file);
        fs::rename(self.temporary.0, path)?;
        mem::forget(self.temporary);
        if durability == Durability::Durable {
            File::open(path.with_file_name("."))?.sync_all()?;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Temporary<'a>(&'a Path);

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        // If this fails, the next replacement removes the file.
        let _ = fs::remove_file(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn replaces_content_and_mode_and_leaves_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        for (content, mode, durability) in [("long", 0o700, Durability::Durable), ("a", PRIVATE, Durability::Volatile)]
        {
            replace(&path, content.as_bytes(), mode, durability).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, mode);
            assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_leftover_link_is_not_followed_and_a_staged_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name| directory.path().join(name);
        fs::write(at("secret.new"), "staged").unwrap();
        symlink("secret.new", at(".secret.meshwork-new")).unwrap();
        replace(&at("secret"), b"current", PRIVATE, Durability::Durable).unwrap();
        assert_eq!(fs::read(at("secret.new")).unwrap(), b"staged");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
    }

    #[test]
    fn a_failed_or_abandoned_replacement_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("occupied");
        fs::create_dir(&path).unwrap();
        assert_eq!(replace(&path, b"", PRIVATE, Durability::Durable).unwrap_err().kind(), ErrorKind::IsADirectory);
        drop(Replacement::create(&directory.path().join("new"), PRIVATE).unwrap());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }
}
