//! A small loop-mounted file system for a host's state directory, for injecting disk-full and I/O errors.
//!
//! Faults affect only that host. It is unmounted with the lab.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::net::topology::LabName;

/// The file that fills the disk.
const FILLER: &str = "filler";
/// Write sizes: whole blocks, then single bytes.
const WRITE_SIZES: [usize; 2] = [4096, 1];

impl Host {
    /// Mounts a new file system of `mebibytes` as the state directory. Call this before the daemon first starts.
    ///
    /// # Errors
    /// If the directory exists or the mount fails.
    pub fn give_disk(&self, mebibytes: u64) -> Result<()> {
        let state = self.state();
        fs::create_dir(&state).map_err(Error::io(format!("create {}", state.display())))?;
        let image = self.image();
        let sized = File::create(&image).and_then(|file| file.set_len(mebibytes << 20));
        sized.map_err(Error::io(format!("create {}", image.display())))?;
        self.exec(["mkfs.ext4", "-q", "-F", "-m", "0", &image.to_string_lossy()])?;
        self.mount_disk()
    }

    /// Fills the disk.
    ///
    /// # Errors
    /// If a write fails for any reason other than a full disk.
    pub fn fill_disk(&self) -> Result<()> {
        let path = self.state().join(FILLER);
        let failed = || Error::io(format!("fill the disk with {}", path.display()));
        let mut filler = File::create(&path).map_err(failed())?;
        for piece in WRITE_SIZES {
            loop {
                match filler.write_all(&vec![0; piece]).and_then(|()| filler.sync_data()) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => break,
                    Err(error) => return Err(failed()(error)),
                }
            }
        }
        Ok(())
    }

    /// Undoes [`Self::fill_disk`].
    ///
    /// # Errors
    /// If the disk was not filled.
    pub fn free_disk(&self) -> Result<()> {
        let path = self.state().join(FILLER);
        // Without the sync, a power cut would bring the file back.
        let removed = fs::remove_file(&path).and_then(|()| File::open(self.state())?.sync_all());
        removed.map_err(Error::io(format!("remove {}", path.display())))
    }

    /// Injects a file system error, which makes the disk read-only even for open files.
    ///
    /// # Errors
    /// If [`Self::give_disk`] was not called.
    pub fn fail_disk(&self) -> Result<()> {
        let device = self.exec([Path::new("findmnt"), Path::new("-no"), Path::new("SOURCE"), &self.state()])?;
        let trigger =
            Path::new("/sys/fs/ext4").join(device.trim().trim_start_matches("/dev/")).join("trigger_fs_error");
        fs::write(&trigger, "by the lab").map_err(Error::io(format!("write {}", trigger.display())))
    }

    /// Unmounts, repairs and remounts a failed disk.
    ///
    /// # Errors
    /// If the daemon is running or the mount fails.
    pub fn repair_disk(&self) -> Result<()> {
        self.exec([Path::new("umount"), &self.state()])?;
        // fsck exits with 1 after correcting errors.
        self.namespace().output([Path::new("fsck.ext4"), Path::new("-fp"), &self.image()])?;
        self.mount_disk()
    }

    /// Discards what the file system has not written to its device, as a power cut does. The daemon must not be running.
    pub(crate) fn lose_unsynced_writes(&self) -> Result<()> {
        let written = self.image().with_extension("written");
        fs::copy(self.image(), &written).map_err(Error::io("copy a disk"))?;
        self.exec([Path::new("umount"), &self.state()])?;
        fs::rename(written, self.image()).map_err(Error::io("replace a disk"))?;
        self.mount_disk()
    }

    fn mount_disk(&self) -> Result<()> {
        let mount = ["mount", "-o", "loop,errors=remount-ro"].map(PathBuf::from);
        self.exec(mount.iter().chain([&self.image(), &self.state()])).map(drop)
    }

    fn image(&self) -> PathBuf {
        self.directory().join("disk")
    }
}

/// Unmounts everything in a lab's directory.
pub(crate) fn unmount(lab: &LabName) -> Result<()> {
    let table = fs::read_to_string("/proc/self/mounts").map_err(Error::io("list mounts"))?;
    let below = format!("{}/", lab.directory().display());
    let places = table.lines().filter_map(|line| line.split(' ').nth(1));
    for place in places.filter(|place| place.starts_with(&below)) {
        let ended = std::process::Command::new("umount").args(["--lazy", place]).status();
        let ended = ended.map_err(Error::io(format!("run umount {place}")))?;
        if !ended.success() {
            return Err(Error::Unproven(format!("cannot unmount {place}: umount failed with {ended}")));
        }
    }
    Ok(())
}
