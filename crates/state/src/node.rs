//! The state directory of one node.
//!
//! [`NodeState::open`] locks the directory until drop, and creates or verifies its files. Creation uses temporary names and
//! renames the identity last, so that an interrupted attempt is detected and repeated. [`NodeState::lend`] releases the lock
//! for a takeover.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use meshwork_identity::Identity;
use meshwork_ipam::{Change, Snapshot, VoterRecord};
use meshwork_wire::cluster::RevocationRecord;
use meshwork_wire::record::NameRecord;
use meshwork_wire::service_properties::PropertyList;
use meshwork_wire::{Incarnation, PeerId};
use redb::{Database, WriteTransaction};
use serde::{Deserialize, Serialize};
use tracing::info;
use zeroize::Zeroizing;

use crate::database::{self, ExportedService, Fault, Switch, in_use_error};
use crate::error::StateError;
use crate::peer::KnownPeer;
use crate::write_failure::WriteFailure;
use crate::{file, storage};

const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
const DATABASE: &str = "meshwork.redb";
const DATABASE_NEW: &str = "meshwork.redb.new";
const LOCK: &str = "lock";

/// The remedy after the identity and database were moved aside.
const CORRUPTION_REMEDY: &str =
    "restart meshd to join as a new peer, or restore a complete backup of the state directory to keep the old identity";

/// Identifies a database state, and distinguishes it from earlier, later and diverged copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Random id of the daemon run that wrote it.
    pub run: [u8; 16],
    /// The transaction counter.
    pub sequence: u64,
}

impl Revision {
    /// The revision after this run's next transaction.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { run: self.run, sequence: self.sequence.saturating_add(1) }
    }
}

/// Everything that a node keeps on disk.
#[derive(Debug)]
pub struct NodeState {
    directory: PathBuf,
    identity: Arc<Identity>,
    /// This run's id in [`Revision`].
    run: [u8; 16],
    store: Mutex<Store>,
    write_failure: WriteFailure,
    /// Held until drop, except during a takeover.
    lock: File,
}

#[derive(Debug)]
struct Store {
    /// Closed after a failure, and opened again before the next use.
    database: Option<Database>,
    /// The last transaction that is known to be on disk.
    revision: Revision,
    uncertain: bool,
}

impl NodeState {
    /// Opens the state directory, initializing it if it is new. `random` fills a buffer with random bytes.
    ///
    /// # Errors
    /// Any [`StateError`]. After [`StateError::Damaged`], the files have been moved aside.
    pub fn open(directory: &Path, random: &mut dyn FnMut(&mut [u8])) -> Result<Self, StateError> {
        file::make_directory(directory).map_err(|error| StateError::of(directory, error))?;
        let lock = lock(directory)?;
        finish_interrupted_creation(directory)?;
        let at = |name: &str| directory.join(name);
        if !exists(&at(IDENTITY))? && !exists(&at(DATABASE))? {
            create(directory, random)?;
        }
        let identity = Arc::new(read_identity(directory)?);
        let opened = open_checked(&at(DATABASE), &identity);
        let (database, revision) = opened.map_err(|fault| refuse(directory, fault))?;
        let store = Mutex::new(Store { database: Some(database), revision, uncertain: false });
        let mut run = [0; 16];
        random(&mut run);
        Ok(Self { directory: directory.to_owned(), identity, run, store, write_failure: WriteFailure::default(), lock })
    }

    /// Releases the directory to another process. It must not be accessed until [`Self::take_back`].
    ///
    /// # Errors
    /// The directory could not be unlocked.
    pub fn lend(&self) -> Result<(), StateError> {
        self.store().database = None;
        self.lock.unlock().map_err(|error| StateError::of(&self.directory.join(LOCK), error))
    }

    /// Reacquires a released directory. The other process may only have incremented the incarnation.
    ///
    /// # Errors
    /// [`StateError::InUse`] while the other process holds the lock.
    pub fn take_back(&self) -> Result<(), StateError> {
        take_lock(&self.lock, &self.directory)?;
        let path = self.database_path();
        let opened = open_checked(&path, &self.identity).map_err(|fault| in_use_error(&path, fault));
        let (database, revision) = opened?;
        let mut store = self.store();
        (store.database, store.revision) = (Some(database), revision);
        Ok(())
    }

    /// Keys of this node.
    #[must_use]
    pub fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.identity)
    }

    /// The revision on disk.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.store().revision
    }

    /// Durably increments the incarnation. Call once per start, before any other write.
    ///
    /// # Errors
    /// The write failed.
    pub fn next_incarnation(&self) -> Result<Incarnation, StateError> {
        let mut next = Incarnation::default();
        self.write(|transaction| {
            next = database::increment_incarnation(transaction)?;
            database::put_run(transaction, self.run)
        })?;
        self.store().revision.run = self.run;
        Ok(next)
    }

    /// Atomically applies newer state recovered from peers, and raises the stored incarnation to at least `incarnation`.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn catch_up(&self, incarnation: Incarnation, changes: &[Change]) -> Result<(), StateError> {
        self.write(|transaction| {
            database::raise_incarnation(transaction, incarnation)?;
            changes.iter().try_for_each(|change| database::put(transaction, change))
        })
    }

    /// Loads the IPAM state.
    ///
    /// # Errors
    /// The read failed.
    pub fn load(&self) -> Result<Snapshot, StateError> {
        self.read(database::load)
    }

    /// Commits changes in one transaction, which is durable on return.
    ///
    /// # Errors
    /// Nothing was committed, except that after [`StateError::Uncertain`] the outcome is unknown and the daemon must restart.
    pub fn commit(&self, changes: &[Change]) -> Result<(), StateError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.write(|transaction| changes.iter().try_for_each(|change| database::put(transaction, change)))
    }

    /// The dial targets added at run time.
    ///
    /// # Errors
    /// The read failed.
    pub fn targets(&self) -> Result<Vec<String>, StateError> {
        self.read(database::targets)
    }

    /// Replaces the dial targets.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_targets(&self, targets: &[String]) -> Result<(), StateError> {
        self.write(|transaction| database::put_targets(transaction, targets))
    }

    /// The stored names and endpoints of peers.
    ///
    /// # Errors
    /// The read failed.
    pub fn peers(&self) -> Result<BTreeMap<PeerId, KnownPeer>, StateError> {
        self.read(database::peers)
    }

    /// Stores these peers in one transaction, and deletes those that are `None`.
    ///
    /// # Errors
    /// The write failed.
    pub fn update_peers(&self, peers: &[(PeerId, Option<KnownPeer>)]) -> Result<(), StateError> {
        self.write(|transaction| database::put_peers(transaction, peers))
    }

    /// The stored IPAM voter set.
    ///
    /// # Errors
    /// The read failed.
    pub fn voters(&self) -> Result<BTreeMap<PeerId, VoterRecord>, StateError> {
        self.read(database::voters)
    }

    /// Stores these voter records in one transaction, and deletes those that are `None`.
    ///
    /// # Errors
    /// The write failed.
    pub fn update_voters(&self, voters: &[(PeerId, Option<VoterRecord>)]) -> Result<(), StateError> {
        self.write(|transaction| database::put_voters(transaction, voters))
    }

    /// The static DNS records added on this node.
    ///
    /// # Errors
    /// The read failed.
    pub fn names(&self) -> Result<BTreeMap<String, Vec<NameRecord>>, StateError> {
        self.read(database::names)
    }

    /// Replaces the static DNS records of a name.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_name(&self, name: &str, records: &[NameRecord]) -> Result<(), StateError> {
        self.write(|transaction| database::put_name(transaction, name, records))
    }

    /// This node's Service exports, by source.
    ///
    /// # Errors
    /// The read failed.
    pub fn offers(&self) -> Result<BTreeMap<String, Vec<ExportedService>>, StateError> {
        self.read(database::offers)
    }

    /// Replaces the exports of one source.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_offer(&self, source: &str, offered: &[ExportedService]) -> Result<(), StateError> {
        self.write(|transaction| database::put_exports(transaction, source, offered))
    }

    /// The properties of this node's exports, by source.
    ///
    /// # Errors
    /// The read failed.
    pub fn export_properties(&self) -> Result<BTreeMap<String, PropertyList>, StateError> {
        self.read(database::export_properties)
    }

    /// Replaces the exports of one source together with their properties.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_exports(
        &self,
        source: &str,
        exports: &[ExportedService],
        properties: &PropertyList,
    ) -> Result<(), StateError> {
        self.write(|transaction| {
            database::put_exports(transaction, source, exports)?;
            database::put_export_properties(transaction, source, properties)
        })
    }

    /// The cluster revocation records.
    ///
    /// # Errors
    /// The read failed.
    pub fn cut_offs(&self) -> Result<BTreeMap<String, RevocationRecord>, StateError> {
        self.read(database::cut_offs)
    }

    /// Stores a cluster's revocation record.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_cut_off(&self, cluster: &str, record: &RevocationRecord) -> Result<(), StateError> {
        self.write(|transaction| database::put_revocation(transaction, cluster, record))
    }

    /// Reads a setting, which is off by default.
    ///
    /// # Errors
    /// The read failed.
    pub fn is_on(&self, switch: Switch) -> Result<bool, StateError> {
        self.read(|database| database::is_on(database, switch))
    }

    /// Stores a setting.
    ///
    /// # Errors
    /// The write failed.
    pub fn set(&self, switch: Switch, on: bool) -> Result<(), StateError> {
        self.write(|transaction| database::put_switch(transaction, switch, on))
    }

    pub(crate) fn read<T>(&self, work: impl FnOnce(&Database) -> Result<T, Fault>) -> Result<T, StateError> {
        let mut store = self.store();
        let path = self.database_path();
        let database = store.ready(&path, &self.identity)?;
        database::catch_corruption(|| work(database)).map_err(|fault| in_use_error(&path, fault))
    }

    /// A handle that tells why the latest write failed.
    #[must_use]
    pub fn write_failure(&self) -> WriteFailure {
        self.write_failure.clone()
    }

    pub(crate) fn write(&self, work: impl FnOnce(&WriteTransaction) -> Result<(), Fault>) -> Result<(), StateError> {
        let outcome = self.transact(work);
        self.write_failure.record(&outcome);
        outcome
    }

    fn transact(&self, work: impl FnOnce(&WriteTransaction) -> Result<(), Fault>) -> Result<(), StateError> {
        let mut store = self.store();
        let path = self.database_path();
        let next = store.revision.next();
        let database = store.ready(&path, &self.identity)?;
        match database::catch_corruption(|| database::write(database, next.sequence, work)) {
            Ok(()) => {
                store.revision = next;
                Ok(())
            }
            Err(fault) => store.recover(&path, &self.identity, in_use_error(&path, fault)),
        }
    }

    fn database_path(&self) -> PathBuf {
        self.directory.join(DATABASE)
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        // Panics inside are caught before they can leave a store half-changed.
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    /// Returns the database. After a failure, reopens it and checks that its revision is unchanged.
    fn ready(&mut self, path: &Path, identity: &Identity) -> Result<&Database, StateError> {
        if self.uncertain {
            return Err(StateError::Uncertain { path: path.to_owned() });
        }
        if self.database.is_none() && self.reopen(path, identity)? != self.revision.sequence {
            self.uncertain = true;
            self.database = None;
        }
        self.database.as_ref().ok_or_else(|| StateError::Uncertain { path: path.to_owned() })
    }

    /// Checks whether a failed transaction reached the disk anyway.
    fn recover(&mut self, path: &Path, identity: &Identity, error: StateError) -> Result<(), StateError> {
        self.database = None;
        match self.reopen(path, identity) {
            Ok(found) if found == self.revision.next().sequence => {
                self.revision = self.revision.next();
                Ok(())
            }
            _ => Err(error),
        }
    }

    fn reopen(&mut self, path: &Path, identity: &Identity) -> Result<u64, StateError> {
        let (database, found) = open_checked(path, identity).map_err(|fault| in_use_error(path, fault))?;
        self.database = Some(database);
        Ok(found.sequence)
    }
}

/// Opens and reads the database once, to detect corruption early.
fn open_checked(path: &Path, identity: &Identity) -> Result<(Database, Revision), Fault> {
    let database = storage::open(path, identity.peer_id())?;
    storage::after_inspection(|| {
        database::load(&database)?;
        database::targets(&database)?;
        for switch in Switch::ALL {
            database::is_on(&database, switch)?;
        }
        let revision = database::revision(&database)?;
        Ok((database, revision))
    })
}

fn lock(directory: &Path) -> Result<File, StateError> {
    let path = directory.join(LOCK);
    let options = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).clone();
    let file = options.open(&path).map_err(|error| StateError::of(&path, error))?;
    take_lock(&file, directory)?;
    Ok(file)
}

fn take_lock(mut file: &File, directory: &Path) -> Result<(), StateError> {
    let path = directory.join(LOCK);
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let pid = file::read_bounded(&path, 16).ok().and_then(|text| String::from_utf8(text).ok());
            let pid = pid.and_then(|text| text.trim().parse().ok());
            return Err(StateError::InUse { directory: directory.to_owned(), pid });
        }
        Err(TryLockError::Error(error)) => return Err(StateError::of(&path, error)),
    }
    // The pid is only for diagnostics. The lock works without it, even on a full disk.
    let _ = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(())
}

/// Cleans up after an interrupted first start, marked by `identity.new`. The node never ran, so nothing is lost.
fn finish_interrupted_creation(directory: &Path) -> Result<(), StateError> {
    let at = |name: &str| directory.join(name);
    let remove = |name: &str| file::remove_if_exists(&at(name)).map_err(|error| StateError::of(&at(name), error));
    if exists(&at(IDENTITY_NEW))? && !exists(&at(IDENTITY))? {
        remove(DATABASE)?;
    }
    remove(DATABASE_NEW)?;
    remove(IDENTITY_NEW)
}

fn create(directory: &Path, random: &mut dyn FnMut(&mut [u8])) -> Result<(), StateError> {
    let at = |name: &str| directory.join(name);
    let mut seed = Zeroizing::new([0; 32]);
    random(&mut seed[..]);
    let identity = Identity::from_seed(*seed);
    let mut text = Zeroizing::new(String::with_capacity(65));
    HEXLOWER.encode_append(&seed[..], &mut text);
    text.push('\n');
    let fail = |name: &str, error: io::Error| StateError::of(&at(name), error);
    file::write_private(&at(IDENTITY_NEW), text.as_bytes()).map_err(|error| fail(IDENTITY_NEW, error))?;
    let created = database::catch_corruption(|| database::create(&at(DATABASE_NEW), identity.peer_id()));
    created.map_err(|fault| in_use_error(&at(DATABASE_NEW), fault))?;
    for (from, to) in [(DATABASE_NEW, DATABASE), (IDENTITY_NEW, IDENTITY)] {
        fs::rename(at(from), at(to)).map_err(|error| fail(to, error))?;
        file::sync_directory(directory).map_err(|error| StateError::of(directory, error))?;
    }
    info!(peer = %identity.peer_id(), directory = %directory.display(), "created a new identity");
    Ok(())
}

fn read_identity(directory: &Path) -> Result<Identity, StateError> {
    let path = directory.join(IDENTITY);
    // A newer release may store its identity differently, which is not damage.
    let unusable = |reason: &str| {
        refuse(directory, storage::possibly_newer(&directory.join(DATABASE)).unwrap_or_else(|| Fault::damaged(reason)))
    };
    let content = match file::read_bounded(&path, 65) {
        Ok(content) => Zeroizing::new(content),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !exists(&path)? => {
            return Err(unusable("its identity file is missing"));
        }
        Err(error) => return Err(StateError::of(&path, error)),
    };
    let digits = content.strip_suffix(b"\n").unwrap_or(&content);
    let seed = parse_seed(digits).ok_or_else(|| unusable("the identity file is invalid"))?;
    Ok(Identity::from_seed(*seed))
}

fn parse_seed(digits: &[u8]) -> Option<Zeroizing<[u8; 32]>> {
    let mut seed = Zeroizing::new([0; 32]);
    (digits.len() == 64 && HEXLOWER_PERMISSIVE.decode_mut(digits, &mut seed[..]).is_ok()).then_some(seed)
}

/// Converts a fault at startup. Corruption moves both the identity and the database aside.
fn refuse(directory: &Path, fault: Fault) -> StateError {
    let path = directory.join(DATABASE);
    let reason = match fault {
        Fault::Damaged(reason) => format!("the state in {} is damaged: {reason}", directory.display()),
        Fault::InUse => return StateError::InUse { directory: directory.to_owned(), pid: None },
        other => return in_use_error(&path, other),
    };
    match file::move_aside(directory, &[DATABASE, IDENTITY]) {
        Ok(moved_to) => StateError::Damaged { reason, moved_to, next: CORRUPTION_REMEDY },
        Err(error) => StateError::of(directory, error),
    }
}

fn exists(path: &Path) -> Result<bool, StateError> {
    file::exists(path).map_err(|error| StateError::of(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_lent_can_be_opened_and_is_taken_back_as_the_borrower_left_it() {
        let directory = tempfile::tempdir().unwrap();
        let open = |run: u8| NodeState::open(directory.path(), &mut |bytes| bytes.fill(run));
        let lender = open(1).unwrap();
        lender.set_targets(&["known".into()]).unwrap();
        assert!(matches!(open(2), Err(StateError::InUse { .. })));
        lender.lend().unwrap();
        let borrower = open(2).unwrap();
        assert_eq!(borrower.next_incarnation().unwrap(), Incarnation(1));
        assert!(matches!(lender.take_back(), Err(StateError::InUse { .. })));
        let left = borrower.revision();
        drop(borrower);
        lender.take_back().unwrap();
        assert_eq!((lender.revision(), lender.targets().unwrap()), (left, vec!["known".to_owned()]));
        lender.set_targets(&["more".into()]).unwrap();
        assert!(matches!(open(3), Err(StateError::InUse { .. })));
    }

    #[test]
    fn known_peers_survive_a_restart_until_they_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let open = || NodeState::open(directory.path(), &mut |bytes| bytes.fill(7)).unwrap();
        assert!(open().peers().unwrap().is_empty());
        let [kept, deleted] = [[1; 16], [2; 16]].map(PeerId);
        let peer =
            KnownPeer { nickname: "h2".into(), endpoints: vec![([192, 0, 2, 2], 6783).into()], ..KnownPeer::default() };
        open().update_peers(&[kept, deleted].map(|id| (id, Some(peer.clone())))).unwrap();
        open().update_peers(&[(deleted, None)]).unwrap();
        assert_eq!(open().peers().unwrap(), [(kept, peer)].into());
    }

    #[test]
    fn voters_are_stored_and_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let open = || NodeState::open(directory.path(), &mut |bytes| bytes.fill(7)).unwrap();
        assert!(open().voters().unwrap().is_empty());
        let ([kept, deleted], record) = ([[1; 16], [2; 16]].map(PeerId), VoterRecord::default());
        open().update_voters(&[kept, deleted].map(|id| (id, Some(record)))).unwrap();
        open().update_voters(&[(deleted, None)]).unwrap();
        assert_eq!(open().voters().unwrap(), [(kept, record)].into());
    }

    /// After a failed transaction, the database matches neither the old nor the new revision.
    #[test]
    fn a_database_that_is_not_as_it_was_left_is_written_no_more() {
        let directory = tempfile::tempdir().unwrap();
        let state = NodeState::open(directory.path(), &mut |bytes| bytes.fill(7)).unwrap();
        state.set_targets(&["known".into()]).unwrap();
        {
            let mut store = state.store();
            store.database = None;
            store.revision.sequence += 2;
        }
        for _ in 0..2 {
            let refused = state.set_targets(&["lost".into()]);
            assert!(matches!(refused, Err(StateError::Uncertain { .. })), "{refused:?}");
        }
        drop(state);
        let next = NodeState::open(directory.path(), &mut |bytes| bytes.fill(7)).unwrap();
        assert_eq!(next.targets().unwrap(), ["known"], "the next daemon reads the disk");
        println!("figure: 2 of 2 later transactions refused, 0 of them found on disk");
    }
}
