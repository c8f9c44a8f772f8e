//! Passes declarations, holders and reservations to the next process.
//!
//! The file beside the control socket is written before anything is published. The copy in the state directory is
//! written and synced in the background. It keeps a node that reboots during a partition from leasing a floating address.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use meshwork_api::fault::{Fault, code};
use meshwork_sys::file::{self, Durability};
use meshwork_wire::frame;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};

use super::local::Local;
use super::table::Table;
use crate::config::Config;
use crate::support::runtime_files;

const FILE_NAME: &str = "floating";

/// Enough for some 100,000 declarations.
pub(super) const MAX_FILE_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) local: Local,
    pub(super) table: Table,
}

impl State {
    pub(super) fn is_empty(&self) -> bool {
        self.local.is_empty() && self.table.is_empty()
    }
}

/// The addresses that the allocator must withhold from its first lease on.
pub(crate) fn saved_addresses(config: &Config) -> BTreeSet<Ipv4Addr> {
    Files::new(config).load().table.declared_in(config.range4)
}

pub(super) struct Files {
    runtime: PathBuf,
    durable: PathBuf,
    /// The encoding of the saved state. Most changes of leases do not affect it.
    saved: Vec<u8>,
    is_durable_outdated: bool,
    writing: Option<JoinHandle<()>>,
    /// The unreadable files that were set aside, by this process or an earlier one.
    damaged: Vec<PathBuf>,
}

impl Files {
    pub(super) fn new(config: &Config) -> Self {
        Self::at(runtime_files::beside(&config.socket, FILE_NAME), config.state_dir.join(FILE_NAME))
    }

    pub(super) fn at(runtime: PathBuf, durable: PathBuf) -> Self {
        Self { runtime, durable, saved: Vec::new(), is_durable_outdated: false, writing: None, damaged: Vec::new() }
    }

    /// Reads the newest readable copy. An unreadable one is renamed, so that the next save does not replace it.
    pub(super) fn load(&mut self) -> State {
        let aside = |path: &PathBuf| runtime_files::beside(path, "damaged");
        let read = |path: &PathBuf| {
            let state = runtime_files::read(path, MAX_FILE_BYTES);
            if state.is_none() && path.exists() {
                let renamed = fs::rename(path, aside(path));
                tracing::error!(path = %path.display(), ?renamed, "cannot read the saved floating addresses");
            }
            state
        };
        let paths = [&self.runtime, &self.durable];
        let state = paths.into_iter().find_map(read).unwrap_or_default();
        self.damaged = paths.into_iter().map(aside).filter(|path| path.exists()).collect();
        state
    }

    /// Reports each damaged file until it is deleted.
    pub(super) fn faults(&self) -> impl Iterator<Item = Fault> {
        self.damaged.iter().filter(|path| path.exists()).map(|path| {
            let cause = format!(
                "cannot read the saved floating addresses: the file is damaged and was kept as {}",
                path.display()
            );
            Fault::new(code::FLOATING_ADDRESS_FAILED, cause)
                .with_remedy("attach the pods that `meshctl ipam floating` no longer lists again, then delete it")
        })
    }

    pub(super) fn save(&mut self, state: &State) {
        let encoded = frame::encode(state);
        if encoded != self.saved {
            write(&self.runtime, state, runtime_files::replace);
            (self.saved, self.is_durable_outdated) = (encoded, true);
        }
    }

    /// Updates the durable copy, unless the previous write is still running.
    pub(super) fn flush(&mut self, state: &State) {
        if self.writing.as_ref().is_none_or(JoinHandle::is_finished) && std::mem::take(&mut self.is_durable_outdated) {
            let (path, state) = (self.durable.clone(), state.clone());
            let replace = |path: &Path, state: &State| {
                file::replace(path, &frame::encode(state), file::PRIVATE, Durability::Durable)
            };
            self.writing = Some(spawn_blocking(move || write(&path, &state, replace)));
        }
    }
}

fn write(path: &Path, state: &State, replace: impl FnOnce(&Path, &State) -> io::Result<()>) {
    let written = if state.is_empty() { runtime_files::remove(path) } else { replace(path, state) };
    if let Err(error) = written {
        tracing::warn!(%error, path = %path.display(), "failed to save the floating addresses; a restart may lose them");
    }
}
