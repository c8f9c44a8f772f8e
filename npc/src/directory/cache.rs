//! The last good versions of each file's objects, so that a restart does not drop the policies of a broken one.

use std::collections::HashSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use meshwork_sys::file::{Durability, PRIVATE, replace};

#[derive(Debug)]
pub(super) struct Cache(pub(super) PathBuf);

impl Cache {
    fn copy_of(&self, file: &Path) -> PathBuf {
        let hash = digest(&SHA256, file.as_os_str().as_encoded_bytes());
        self.0.join(HEXLOWER.encode(hash.as_ref()))
    }

    pub(super) fn load(&self, file: &Path) -> Option<Vec<u8>> {
        fs::read(self.copy_of(file)).ok()
    }

    pub(super) fn store(&self, file: &Path, bytes: &[u8]) {
        let copy = self.copy_of(file);
        // Pods may have secrets in their environment.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        if let Err(error) = created.and_then(|()| replace(&copy, bytes, PRIVATE, Durability::Volatile)) {
            tracing::warn!(%error, file = %file.display(), "cannot keep a copy of this manifest for restarts");
            // An older copy could bring back access that has since been removed.
            let _ = fs::remove_file(copy);
        }
    }

    /// Removes the copies of all other files. One that cannot be removed is tried again after the next change.
    pub(super) fn retain<'a>(&self, files: impl Iterator<Item = &'a PathBuf>) {
        let wanted: HashSet<PathBuf> = files.map(|file| self.copy_of(file)).collect();
        let copies = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        copies.filter(|copy| !wanted.contains(copy)).for_each(|copy| drop(fs::remove_file(copy)));
    }
}
