//! Checks that the state directory accepts writes, so that a fault shows before a lease has to fail.
//!
//! A test write decides, because only that sees quotas, root's reserve and I/O errors. To spare flash storage it is rare,
//! unless the file system's counters or the database give a reason for it.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_state::StateError;
use meshwork_sys::disk::{Space, space};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::node::NodeHandle;
use crate::observe::health::TaskReport;
use crate::store::Store;

const INTERVAL: Duration = Duration::from_secs(2);

/// Between test writes while nothing suggests a fault.
const WRITE_INTERVAL: Duration = Duration::from_secs(15);

/// A container runtime would have given up on a pod by then.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

const FILE: &str = "write-test";

/// Room for the database pages of a lease. It is less than the daemon's reserve, so a start that frees that ends up ready.
const HEADROOM_BYTES: usize = 128 * 1024;

/// The part of the test file that is sent to the disk. The rest only claims space.
const SYNCED_BYTES: u64 = 512;

/// Why a directory cannot be written, with the remedy.
#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("the disk is full; free some space")]
    Full,
    #[error("the disk is full: it has no free inodes; delete some files")]
    NoInodes,
    #[error("the disk quota is used up; free some space or raise the quota")]
    Quota,
    #[error("the file system is read-only; check dmesg for the cause, and make it writable")]
    ReadOnly,
    #[error("a write has not finished within {} s; check dmesg and the disk", STALL_TIMEOUT.as_secs())]
    Stalled,
    #[error("{0}; check dmesg, the disk and the directory's permissions")]
    Other(io::Error),
}

/// A state directory that cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to the state directory {}, so new pods cannot get addresses: {cause}", directory.display())]
pub(crate) struct DiskFault {
    directory: PathBuf,
    cause: Cause,
}

impl From<DiskFault> for StateError {
    fn from(fault: DiskFault) -> Self {
        Self::Io { path: fault.directory, source: io::Error::other(fault.cause) }
    }
}

/// Runs until the node stops.
pub(crate) async fn watch(directory: PathBuf, store: Store, node: NodeHandle) {
    let (mut published, mut next_write) = (None, Instant::now());
    loop {
        let is_due = published.is_some() || store.write_failure().is_some() || Instant::now() >= next_write;
        if is_due {
            next_write = Instant::now() + WRITE_INTERVAL;
        }
        let mut checking = std::pin::pin!(check(directory.clone(), &store, is_due));
        loop {
            // A check that is stuck in the kernel is awaited further, so that no threads pile up behind it.
            let outcome = timeout(STALL_TIMEOUT, &mut checking).await;
            let is_finished = outcome.is_ok();
            let stalled = || DiskFault { directory: directory.clone(), cause: Cause::Stalled };
            let fault = outcome.unwrap_or_else(|_| Some(stalled().to_string()));
            if fault != published {
                published.clone_from(&fault);
                let fault = fault.map(|error| Fault::from_error(code::DISK_UNWRITABLE, error));
                let report = TaskReport { is_outage: fault.is_some(), ..TaskReport::of(fault) };
                if node.report_health("disk", report).await.is_err() {
                    return;
                }
            }
            if is_finished {
                break;
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn check(directory: PathBuf, store: &Store, is_due: bool) -> Option<String> {
    let test = move || (is_due || !space(&directory).is_ok_and(has_room)).then(|| test_write(&directory).err());
    if let Some(fault) = spawn_blocking(test).await.ok().flatten().flatten() {
        return Some(fault.to_string());
    }
    // The fault may be the database file's own. Nothing else need write again, so only a retry shows that it has ended.
    store.write_failure()?;
    store.retry_write().await;
    store.write_failure().map(|error| format!("new pods cannot get addresses: {error}"))
}

fn has_room(space: Space) -> bool {
    !space.is_read_only && space.available_bytes >= HEADROOM_BYTES as u64 && space.available_inodes != Some(0)
}

/// Writes and syncs a temporary file. Blocks.
pub(crate) fn test_write(directory: &Path) -> Result<(), DiskFault> {
    let write = || {
        let path = directory.join(FILE);
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        // During a takeover, the other process may have been first.
        let _ = fs::remove_file(&path);
        file.write_all(&vec![0; HEADROOM_BYTES])?;
        file.set_len(SYNCED_BYTES)?;
        file.sync_data()
    };
    write().map_err(|error: io::Error| {
        let lacks_inodes = || space(directory).is_ok_and(|space| space.available_inodes == Some(0));
        let cause = match error.kind() {
            ErrorKind::StorageFull if lacks_inodes() => Cause::NoInodes,
            ErrorKind::StorageFull => Cause::Full,
            ErrorKind::QuotaExceeded => Cause::Quota,
            ErrorKind::ReadOnlyFilesystem => Cause::ReadOnly,
            _ => Cause::Other(error),
        };
        DiskFault { directory: directory.to_owned(), cause }
    })
}
