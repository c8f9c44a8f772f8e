//! Waits for new files in a directory.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// An inotify watch on one directory.
#[derive(Debug)]
pub struct DirectoryWatch(File);

impl DirectoryWatch {
    /// Starts watching.
    ///
    /// # Errors
    /// The directory is missing, or the user's inotify limits are reached.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let fd = inotify::init(CreateFlags::CLOEXEC)?;
        inotify::add_watch(&fd, directory, WatchFlags::CREATE | WatchFlags::MOVED_TO)?;
        Ok(Self(File::from(fd)))
    }

    /// Blocks until a file has been added since [`Self::new`], or the directory is removed.
    ///
    /// # Errors
    /// The events cannot be read.
    pub fn wait(mut self) -> io::Result<()> {
        self.0.read(&mut [0; 4096]).map(drop)
    }
}
