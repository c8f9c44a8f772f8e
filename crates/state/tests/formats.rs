//! State directories of other releases, and files that redb can repair.
//!
//! Each archive in `released` was left by a killed `meshd` of that commit. Its keys were generated for the tests.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use meshwork_ipam::Change;
use meshwork_state::{NodeState, StateError, Switch};
use meshwork_wire::Incarnation;
use meshwork_wire::record::NameData;
use redb::{Database, Key, ReadableDatabase, ReadableTable, TableDefinition, Value};
use tempfile::TempDir;

/// Offsets in redb's header. A commit slot begins with the file format and ends with a checksum.
const COMMIT_SLOTS: [usize; 2] = [64, 192];
const SLOT_ROOT_CHECKSUM: usize = 16;
const SLOT_TABLE_COUNT: usize = 32;
const SLOT_CHECKSUM: usize = 112;

const TABLES_BY_BYTES: [&str; 5] = ["ring", "leases", "lease-origins", "deeds", "removals"];
const TABLES_BY_NAME: [&str; 3] = ["names", "offers", "cut-offs"];

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

struct Directory(TempDir);

impl Directory {
    fn released() -> Self {
        let directory = TempDir::new().unwrap();
        let archive = flate2::read::GzDecoder::new(&include_bytes!("released/0ae4a8c.tar.gz")[..]);
        tar::Archive::new(archive).unpack(&directory).unwrap();
        Self(directory)
    }

    /// The database and identity in an archive of `scripts/record-state`. The lab opens the other files.
    fn recorded(archive: &[u8]) -> Self {
        let directory = TempDir::new().unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(&directory).unwrap();
        for name in ["identity", "meshwork.redb"] {
            fs::rename(directory.path().join("state").join(name), directory.path().join(name)).unwrap();
        }
        Self(directory)
    }

    fn open(&self) -> Result<NodeState, StateError> {
        NodeState::open(self.0.path(), &mut |bytes| bytes.fill(7))
    }

    fn file(&self) -> PathBuf {
        self.0.path().join("meshwork.redb")
    }

    fn database(&self) -> Database {
        Database::open(self.file()).unwrap()
    }

    fn edit(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let mut content = fs::read(self.file()).unwrap();
        change(&mut content);
        fs::write(self.file(), content).unwrap();
    }

    /// Sets a byte in each commit slot, with a valid checksum.
    fn set_in_slots(&self, offset: usize, values: [u8; 2]) {
        self.edit(|content| {
            for (start, value) in COMMIT_SLOTS.into_iter().zip(values) {
                let (slot, checksum) = content[start..].split_at_mut(SLOT_CHECKSUM);
                slot[offset] = value;
                checksum[..16].copy_from_slice(&twox_hash::XxHash3_128::oneshot(slot).to_le_bytes());
            }
        });
    }

    /// The error of opening it, which must not change, add or rename a file.
    fn refused_unchanged(&self) -> StateError {
        let files = || {
            let paths = fs::read_dir(&self.0).unwrap().map(|entry| entry.unwrap().path());
            let paths = paths.filter(|path| !path.ends_with("lock"));
            paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect::<BTreeMap<_, _>>()
        };
        let before = files();
        let error = self.open().unwrap_err();
        assert!(files() == before, "files changed: {error}");
        error
    }

    fn set_table_format(&self, format: u32, crashed: bool) {
        let database = self.database();
        let transaction = database.begin_write().unwrap();
        let meta = TableDefinition::<&str, &[u8]>::new("meta");
        transaction.open_table(meta).unwrap().insert("format", &format.to_be_bytes()[..]).unwrap();
        transaction.commit().unwrap();
        self.close(database, crashed);
    }

    fn close<D>(&self, database: D, crashed: bool) {
        let while_open = fs::read(self.file()).unwrap();
        drop(database);
        if crashed {
            fs::write(self.file(), while_open).unwrap();
        }
    }
}

fn rows<K: Key + 'static, V: Value + 'static>(database: &Database, name: &str) -> Rows {
    let table = database.begin_read().unwrap().open_table(TableDefinition::<K, V>::new(name)).unwrap();
    let mut rows = Rows::new();
    for (key, value) in table.iter().unwrap().map(Result::unwrap) {
        rows.insert(K::as_bytes(&key.value()).as_ref().to_vec(), V::as_bytes(&value.value()).as_ref().to_vec());
    }
    assert!(!rows.is_empty(), "table {name} is empty");
    rows
}

/// Compares with what the released daemon's API reported before it was killed.
fn assert_released_values(state: &NodeState) {
    assert_eq!(state.identity().peer_id().to_string(), "f7700d816cfd4895d48347ce336f4d0e");
    let snapshot = state.load().unwrap();
    assert_eq!(snapshot.leases.len(), 3, "the node and two pods");
    for (name, last) in [("web", 2), ("db", 3)] {
        let lease = snapshot.leases.values().find(|lease| lease.pod.name == name).unwrap();
        assert_eq!(lease.name.sandbox, format!("upgradestate-h1-{name}"));
        let addresses = format!("[10.32.0.{last}, fd4d:6573:6877:be9f:b81f:2ee4:77a2:{last}]");
        assert_eq!(format!("{:?}", lease.pod.addresses), addresses);
    }
    let block = &snapshot.parts[&"10.32.12.0/22".parse().unwrap()];
    assert_eq!(block.part.owner.to_string(), "56a5b091a581b16b208b76128044ab67");
    assert_eq!(snapshot.ranges[0].v4.to_string(), "10.32.0.0/12");

    let records: Vec<_> = state.names().unwrap().into_values().flatten().collect();
    assert_eq!((&records[0].data, records[0].ttl_s), (&NameData::Address([192, 0, 2, 9].into()), 120));
    assert_eq!(records[1].data, NameData::Alias("printer.mesh.local".to_owned()));
    let (service, export) = &state.offers().unwrap()["host"][0];
    assert_eq!((service.namespace.as_str(), service.name.as_str()), ("shop", "web"));
    assert_eq!(export.ports.iter().map(|port| (port.protocol, port.port)).collect::<Vec<_>>(), [(6, 80), (17, 53)]);
    assert_eq!(export.endpoints[0].ports, [8080, 5353]);
    assert!(state.cut_offs().unwrap()["b"].is_cut);
    assert_eq!(state.targets().unwrap(), ["198.18.0.99:6783"]);
    assert!(state.is_on(Switch::Exposed).unwrap());
}

fn insertions<K, V>(rows: BTreeMap<K, V>) -> Vec<(K, Option<V>)> {
    rows.into_iter().map(|(key, value)| (key, Some(value))).collect()
}

/// The rows of the first release's tables, and of these later ones.
fn tables(directory: &Directory, later: &[&str]) -> Vec<Rows> {
    let database = directory.database();
    let by_bytes = TABLES_BY_BYTES.iter().chain(later).map(|name| rows::<&[u8], &[u8]>(&database, name));
    let by_name = TABLES_BY_NAME.map(|name| rows::<&str, &[u8]>(&database, name));
    by_bytes.chain(by_name).chain([rows::<u64, &[u8]>(&database, "freed")]).collect()
}

/// Writes everything that was loaded into a new directory.
fn rewritten(state: &NodeState) -> Directory {
    let directory = Directory(TempDir::new().unwrap());
    let (copy, snapshot) = (directory.open().unwrap(), state.load().unwrap());
    let mut changes: Vec<_> = snapshot.leases.values().cloned().map(Change::PutLease).collect();
    changes.extend(snapshot.parts.into_iter().map(|(prefix, held)| Change::PutPart { prefix, held }));
    changes.extend(snapshot.freed.into_iter().map(|(sequence, address)| Change::PutFreed { sequence, address }));
    changes.extend(snapshot.deed.map(Box::new).map(Change::PutDeed));
    changes.extend(snapshot.wards.into_iter().map(|(peer, ward)| Change::PutWard { peer, ward: Box::new(ward) }));
    changes.extend(snapshot.removals.into_iter().map(|(peer, removal)| Change::PutRemoval(peer, removal)));
    copy.commit_with_pools(&changes, &insertions(state.lease_pools().unwrap())).unwrap();
    copy.update_peers(&insertions(state.peers().unwrap())).unwrap();
    copy.update_voters(&insertions(state.voters().unwrap())).unwrap();
    state.names().unwrap().iter().for_each(|(name, records)| copy.set_name(name, records).unwrap());
    state.offers().unwrap().iter().for_each(|(source, exports)| copy.set_offer(source, exports).unwrap());
    state.cut_offs().unwrap().iter().for_each(|(cluster, record)| copy.set_cut_off(cluster, record).unwrap());
    directory
}

/// The directory accepts a write, and after a restart yields every row of the released one.
fn assert_whole(directory: &Directory) {
    assert_eq!(directory.open().unwrap().next_incarnation().unwrap(), Incarnation(2));
    let state = directory.open().unwrap();
    assert_released_values(&state);
    assert_eq!(tables(&rewritten(&state), &[]), tables(&Directory::released(), &[]));
}

#[test]
fn the_database_of_908e1de5_opens_whole() {
    let [directory, untouched] = [&include_bytes!("released/908e1de5.tar.gz")[..]; 2].map(Directory::recorded);
    assert_eq!(directory.open().unwrap().next_incarnation().unwrap(), Incarnation(2));
    let state = directory.open().unwrap();
    assert!(state.identity().peer_id().to_string().starts_with("145dc457"));
    assert_eq!(state.load().unwrap().leases.len(), 3, "the node and two pods");
    assert_eq!(state.lease_pools().unwrap().into_values().next().unwrap().cidr.to_string(), "10.36.0.0/24");
    assert_eq!(state.reservations().unwrap(), [[10, 32, 0, 99].into()].into());
    assert_eq!(state.targets().unwrap(), ["198.18.0.99:6783"]);
    assert!(state.pools().unwrap().is_some() && state.is_on(Switch::Exposed).unwrap());
    let later = ["lease-pools", "peers", "voters"];
    assert_eq!(tables(&rewritten(&state), &later), tables(&untouched, &later));
}

#[test]
fn the_released_state_opens_whole() {
    assert_whole(&Directory::released());
}

#[test]
fn an_older_file_format_is_refused_unchanged() {
    for format in [1, 2] {
        let mislabelled = Directory::released();
        mislabelled.edit(|content| COMMIT_SLOTS.iter().for_each(|slot| content[*slot] = format));
        assert!(mislabelled.refused_unchanged().to_string().contains(&format!("file format {format}")));
    }
}

#[test]
fn a_newer_file_format_is_refused_unchanged() {
    for (slots, newest) in [([4, 4], 4), ([3, 4], 4), ([4, 3], 4), ([99, 99], 99)] {
        let directory = Directory::released();
        directory.set_in_slots(0, slots);
        let error = directory.refused_unchanged();
        assert!(matches!(error, StateError::NewerFormat { found, known: 3, .. } if found == newest), "{error}");
        directory.set_in_slots(0, [3, 3]);
        assert_released_values(&directory.open().unwrap());
    }
}

#[test]
fn a_newer_table_format_is_refused_unchanged_whatever_the_identity_file_holds() {
    for crashed in [false, true] {
        let directory = Directory::released();
        directory.set_table_format(2, crashed);
        let is_refused = || matches!(directory.refused_unchanged(), StateError::NewerFormat { found: 2, known: 1, .. });
        assert!(is_refused());
        fs::write(directory.0.path().join("identity"), "a future encoding").unwrap();
        assert!(is_refused());
        fs::remove_file(directory.0.path().join("identity")).unwrap();
        assert!(is_refused());
    }
}

#[test]
fn an_interrupted_upgrade_is_refused_unchanged() {
    for (slots, message) in [([2, 3], "upgrade required"), ([3, 2], "upgrade required"), ([3, 5], "format 5")] {
        let directory = Directory::released();
        directory.set_in_slots(0, slots);
        let error = directory.refused_unchanged().to_string();
        assert!(error.contains(message), "{error}");
    }
    let flipped = Directory::released();
    flipped.edit(|content| content[COMMIT_SLOTS[0]] ^= 1);
    assert!(matches!(flipped.open(), Err(StateError::Damaged { .. })));
}

#[test]
fn an_intact_row_in_an_unknown_encoding_is_not_damage() {
    let directory = Directory::released();
    let write_row = |row: Option<&[u8]>| {
        let database = directory.database();
        let transaction = database.begin_write().unwrap();
        let mut leases = transaction.open_table(TableDefinition::<&[u8], &[u8]>::new("leases")).unwrap();
        match row {
            Some(row) => drop(leases.insert(&b"future"[..], row).unwrap()),
            None => drop(leases.remove(&b"future"[..]).unwrap()),
        }
        drop(leases);
        transaction.commit().unwrap();
    };
    write_row(Some(&[0xff; 8]));
    let error = directory.open().unwrap_err().to_string();
    assert!(error.contains("run the release that wrote it"), "{error}");
    write_row(None);
    assert_released_values(&directory.open().unwrap());
}

#[test]
fn links_to_an_unmounted_volume_stay_in_place() {
    for names in [&["meshwork.redb"][..], &["identity"], &["meshwork.redb", "identity"]] {
        let (directory, volume) = (Directory::released(), TempDir::new().unwrap());
        let mounted = volume.path().join("mounted");
        for name in names {
            fs::rename(directory.0.path().join(name), volume.path().join(name)).unwrap();
            symlink(mounted.join(name), directory.0.path().join(name)).unwrap();
        }
        assert!(matches!(directory.open(), Err(StateError::Io { .. })), "{names:?}");
        symlink(volume.path(), mounted).unwrap();
        assert_released_values(&directory.open().unwrap());
    }
}

#[test]
fn an_identity_is_not_judged_while_the_database_is_unreadable() {
    let directory = Directory::released();
    let identity = directory.0.path().join("identity");
    fs::write(&identity, "a future encoding").unwrap();
    fs::remove_file(directory.file()).unwrap();
    fs::create_dir(directory.file()).unwrap();
    assert!(matches!(directory.open(), Err(StateError::Io { .. })) && identity.exists());
    fs::remove_dir(directory.file()).unwrap();
    assert!(matches!(directory.open(), Err(StateError::Damaged { .. })) && !identity.exists());
}

#[test]
fn a_repaired_file_is_kept() {
    let [directory, control] = [(); 2].map(|()| {
        let directory = Directory::released();
        drop(directory.database());
        directory.set_in_slots(SLOT_TABLE_COUNT, [42, 42]);
        directory
    });
    assert!(!control.database().check_integrity().unwrap(), "the file needs a repair");
    assert_whole(&directory);
    assert!(directory.database().check_integrity().unwrap(), "the repair is on disk");
}

#[test]
fn a_file_that_lost_a_lease_is_moved_aside_unchanged() {
    let directory = Directory::released();
    let sandbox = b"upgradestate-h1-web";
    directory.edit(|content| {
        for start in 0..content.len() {
            content[start] ^= u8::from(content[start..].starts_with(sandbox));
        }
    });
    let damaged = fs::read(directory.file()).unwrap();
    let Err(StateError::Damaged { moved_to, .. }) = directory.open() else { panic!("the damage was not detected") };
    assert!(fs::read(&moved_to[0]).unwrap() == damaged);
}

#[test]
fn an_oversized_file_is_refused_and_stays_in_place() {
    let directory = Directory::released();
    fs::File::options().write(true).open(directory.file()).unwrap().set_len(2 << 30).unwrap();
    assert!(directory.open().unwrap_err().to_string().contains("exceed the limit"));
    assert!(directory.file().exists() && directory.0.path().join("identity").exists());
}

#[test]
fn a_file_that_is_open_elsewhere_is_not_judged() {
    let directory = Directory::released();
    let _writer = directory.database();
    directory.set_in_slots(SLOT_ROOT_CHECKSUM, [0, 0]);
    assert!(matches!(directory.refused_unchanged(), StateError::InUse { .. }));
}
