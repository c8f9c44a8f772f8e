//! Writes files that must survive a power cut.

use std::io;
use std::path::Path;

use meshwork_sys::file::{self, Durability};

/// Replaces a file atomically and durably, with mode 0600. Blocks until the disk has it.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    file::replace(path, content, file::PRIVATE, Durability::Durable)
}
