//! Keeps a directory equal to a map of small files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use crate::error::ClusterError;
use crate::files::{PUBLIC, remove, replace_through};

/// The desired files. Those of an earlier process stay until the map is complete.
pub(super) struct Directory {
    path: PathBuf,
    /// Random, so that the other pod of a rollout cannot publish it while it is empty, which means no annotations.
    temporary: PathBuf,
    files: BTreeMap<String, Vec<u8>>,
    /// Names that may differ on disk.
    changed: BTreeSet<String>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Self {
        let temporary = path.join(format!(".{:016x}.new", RandomState::new().hash_one(&path)));
        Self { path, temporary, files: BTreeMap::new(), changed: BTreeSet::new() }
    }

    pub(super) fn put(&mut self, name: &str, content: Vec<u8>) {
        if self.files.get(name) != Some(&content) {
            self.files.insert(name.to_owned(), content);
            self.changed.insert(name.to_owned());
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.changed.extend(self.files.remove_entry(name).map(|(name, _)| name));
    }

    /// Schedules the removal of the files on disk for which `is_current` is false.
    pub(super) fn remove_stale(&mut self, is_current: impl Fn(&str) -> bool) {
        let names = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let names = names.filter_map(|entry| entry.file_name().into_string().ok());
        // Hidden files are being written, perhaps by the other pod of a rollout.
        self.changed.extend(names.filter(|name| !name.starts_with('.') && !is_current(name)));
    }

    /// Declares the map complete.
    pub(super) fn remove_unknown(&mut self) {
        let files = std::mem::take(&mut self.files);
        self.remove_stale(|name| files.contains_key(name));
        self.files = files;
    }

    /// Writes the changes, and keeps those that fail for the next call.
    pub(super) fn flush(&mut self) -> Result<(), ClusterError> {
        let mut outcome = Ok(());
        for name in std::mem::take(&mut self.changed) {
            let path = self.path.join(&name);
            let written = match self.files.get(&name) {
                Some(content) if fs::read(&path).is_ok_and(|present| present == *content) => Ok(()),
                Some(content) => replace_through(&self.temporary, &path, content, PUBLIC),
                None => remove(&path),
            };
            if written.is_err() {
                self.changed.insert(name);
                outcome = written;
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_files_stay_until_the_map_is_complete_and_failed_writes_are_retried() {
        let temporary = tempfile::tempdir().unwrap();
        let path = |name: &str| temporary.path().join(name);
        fs::write(path("old"), "").unwrap();
        let mut directory = Directory::new(temporary.path().to_owned());
        assert_ne!(directory.temporary, Directory::new(temporary.path().to_owned()).temporary);
        fs::create_dir(&directory.temporary).unwrap();
        directory.put("new", b"{}".to_vec());
        assert!(directory.flush().is_err() && path("old").exists());
        fs::remove_dir(&directory.temporary).unwrap();
        directory.remove_unknown();
        directory.flush().unwrap();
        assert!(path("new").exists() && !path("old").exists());
    }
}
