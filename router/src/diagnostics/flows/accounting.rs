//! Enables conntrack's byte counters during collection, and disables them afterwards unless the host had them enabled.
//!
//! A marker file records the change, so that the next daemon or `--purge` can undo it after a crash.

use std::path::{Path, PathBuf};

use meshwork_sys::{Error, Result, sysctl};

use crate::support::runtime_files;

const SYSCTL: &str = "net.netfilter.nf_conntrack_acct";

/// Restores the sysctl when dropped.
pub(super) struct Accounting {
    socket: PathBuf,
}

impl Accounting {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// Idempotent. Repeat it, because after a takeover the predecessor restores the sysctl when it exits.
    pub(super) fn enable(&self) -> Result<()> {
        if sysctl::read(SYSCTL)? == "0" {
            let marker = marker(&self.socket);
            runtime_files::replace(&marker, &())
                .map_err(|source| Error::refused(format!("write {}", marker.display()), source))?;
            sysctl::write(SYSCTL, "1")?;
        }
        Ok(())
    }
}

impl Drop for Accounting {
    fn drop(&mut self) {
        restore(&self.socket);
    }
}

/// Disables accounting if a daemon enabled it. `socket` is the policy controller's, which locates the marker.
pub(crate) fn restore(socket: &Path) {
    let marker = marker(socket);
    if !marker.exists() {
        return;
    }
    let restored = sysctl::write(SYSCTL, "0").map_err(std::io::Error::from);
    if let Err(error) = restored.and_then(|_| runtime_files::remove(&marker)) {
        tracing::warn!(%error, "failed to disable conntrack accounting; run `sysctl -w {SYSCTL}=0`");
    }
}

fn marker(socket: &Path) -> PathBuf {
    socket.with_file_name("conntrack-accounting")
}
