//! The free space of a file system.

use std::io;
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};

/// What `statvfs(3)` reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// Bytes that any user may write. A reserve for root is not included.
    pub available_bytes: u64,
    /// `None` if the file system has no fixed number of inodes.
    pub available_inodes: Option<u64>,
    /// Whether it is mounted read-only.
    pub is_read_only: bool,
}

/// The state of the file system that holds `path`.
///
/// # Errors
/// If the path does not exist, or the file system does not answer.
pub fn space(path: &Path) -> io::Result<Space> {
    let found = statvfs(path)?;
    Ok(Space {
        available_bytes: found.f_bavail.saturating_mul(found.f_frsize),
        available_inodes: (found.f_files > 0).then_some(found.f_favail),
        is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}
