//! The state directory: the ledger, and a lock that admits one process.

use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use meshwork_sys::file::{self, Durability};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::ledger::{Ledger, RouteKey};

const LEDGER_FILE: &str = "routes.json";

/// Room for 2,000 routes in each of the tables.
const MAX_LEDGER_BYTES: u64 = 32 << 20;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// This node and its interface, for a purge without `meshd`.
    peer: Option<PeerId>,
    interface: Option<String>,
    routes: Vec<(RouteKey, PeerId)>,
}

/// The ledger and its file.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) peer: Option<PeerId>,
    pub(crate) interface: Option<String>,
    pub(crate) ledger: Ledger,
    directory: PathBuf,
    saved: Stored,
    /// Absent in a dry run, which saves nothing.
    lock: Option<File>,
}

impl State {
    /// Opens the directory for writing. Returns `None` if another process has it.
    pub(crate) fn lock(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join("lock");
        let lock = fs::create_dir_all(directory).and_then(|()| File::create(&path)).map_err(Error::state(&path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Self { lock: Some(lock), ..Self::read_only(directory)? })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(Error::state(&path)(error)),
        }
    }

    pub(crate) fn read_only(directory: &Path) -> Result<Self, Error> {
        let path = directory.join(LEDGER_FILE);
        let mut bytes = Vec::new();
        let saved: Stored = match File::open(&path).and_then(|file| file.take(MAX_LEDGER_BYTES).read_to_end(&mut bytes))
        {
            Ok(_) => {
                serde_json::from_slice(&bytes).map_err(|error| Error::Damaged { path, cause: error.to_string() })?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Stored::default(),
            Err(error) => return Err(Error::state(&path)(error)),
        };
        let mut ledger = Ledger::default();
        saved.routes.iter().for_each(|(key, peer)| ledger.insert(key.clone(), *peer));
        Ok(Self {
            peer: saved.peer,
            interface: saved.interface.clone(),
            ledger,
            directory: directory.to_owned(),
            saved,
            lock: None,
        })
    }

    /// The recorded routes to this node, including those that EC2 does not list yet.
    pub(crate) fn own_routes(&self) -> impl Iterator<Item = &RouteKey> {
        self.ledger.routes().filter_map(|(key, peer)| {
            (Some(peer) == self.peer || Some(&key.interface) == self.interface.as_ref()).then_some(key)
        })
    }

    /// Makes any changes durable.
    pub(crate) fn save(&mut self) -> Result<(), Error> {
        let routes = self.ledger.routes().map(|(key, peer)| (key.clone(), peer)).collect();
        let current = Stored { peer: self.peer, interface: self.interface.clone(), routes };
        if self.lock.is_none() || current == self.saved {
            return Ok(());
        }
        let path = self.directory.join(LEDGER_FILE);
        let write = || file::replace(&path, &serde_json::to_vec(&current)?, file::PUBLIC, Durability::Durable);
        write().map_err(Error::state(&path))?;
        self.saved = current;
        Ok(())
    }

    /// Removes the files, and the directory if it has no others.
    pub(crate) fn remove(self) -> Result<(), Error> {
        for path in [LEDGER_FILE, "lock"].map(|name| self.directory.join(name)) {
            file::remove(&path).map_err(Error::state(&path))?;
        }
        let _ = fs::remove_dir(&self.directory);
        Ok(())
    }
}
