//! The database schema and row access.
//!
//! redb may panic on crafted or corrupt files, so calls that read unverified content catch panics and report corruption.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use ipnet::Ipv4Net;
use meshwork_ipam::{AcceptorState, Change, HeldBlock, Lease, LocalRecord, Origin, Snapshot, Vote, VoterRecord};
use meshwork_wire::cluster::RevocationRecord;
use meshwork_wire::record::{NameRecord, PodKey, Ranges, RemovalRecord};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use meshwork_wire::service_properties::PropertyList;
use meshwork_wire::{Incarnation, PeerId, frame};
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableError, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::StateError;
use crate::node::Revision;
use crate::peer::KnownPeer;

/// Format of the tables that this build writes and the newest that it reads.
pub(crate) const FORMAT: u32 = 1;

/// Page cache size, enough for thousands of leases.
pub(crate) const CACHE_BYTES: usize = 2 << 20;

/// Row size limit. A lease with many labels takes a few hundred bytes.
const MAX_ROW: usize = 1 << 20;

pub(crate) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const RING: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("ring");
const LEASES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("leases");
/// Lease origins, by lease key. A separate table, so that older builds ignore it. A missing row means the default origin.
const ORIGINS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("lease-origins");
/// Acceptor state by peer id, and the local ownership record under the empty key. Older databases lack this table and `removals`.
const OWNERSHIP: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("deeds");
const REMOVALS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("removals");
const FREED: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("freed");
const TARGETS: TableDefinition<'_, u64, &str> = TableDefinition::new("targets");
/// Static DNS records added on this node. Absent in older databases.
const NAMES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("names");
/// Cluster revocations and readmissions. Absent in older databases.
const REVOCATIONS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("cut-offs");

/// This node's Service exports, by source. Absent in older databases.
const EXPORTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("offers");
/// The properties of those exports, by source. Absent in older databases.
const EXPORT_PROPERTIES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("export-properties");

/// Peers' names and endpoints, by peer id. Absent in older databases.
const PEERS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("peers");

/// The IPAM voter set, by peer id. Absent in older databases.
const VOTERS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("voters");

/// An exported Service.
pub type ExportedService = (ServiceKey, ServiceRecord);

/// The reason that the database is unusable.
#[derive(Debug)]
pub(crate) enum Fault {
    /// An I/O error, or a format that this build cannot read.
    Io(io::Error),
    /// Corrupt content.
    Damaged(String),
    /// Another handle is open.
    InUse,
    /// A newer build wrote it.
    Newer { found: u32, known: u32 },
}

impl Fault {
    pub(crate) fn damaged(reason: impl Into<String>) -> Self {
        Self::Damaged(reason.into())
    }

    /// A refusal that, unlike damage, leaves the database and the identity in place.
    pub(crate) fn unsupported(cause: &str) -> Self {
        let message = format!("{cause}; nothing was changed: run the release that wrote it, or restore a backup");
        Self::Io(io::Error::new(io::ErrorKind::Unsupported, message))
    }
}

/// Damage costs a node its identity, so it is never the default for an error that is not listed.
impl<E: Into<redb::Error>> From<E> for Fault {
    fn from(error: E) -> Self {
        match error.into() {
            redb::Error::Io(error) => Self::Io(error),
            redb::Error::DatabaseAlreadyOpen => Self::InUse,
            error @ (redb::Error::Corrupted(_) | redb::Error::TableDoesNotExist(_)) => Self::Damaged(error.to_string()),
            error @ (redb::Error::UpgradeRequired(_)
            | redb::Error::TableTypeMismatch { .. }
            | redb::Error::TypeDefinitionChanged { .. }) => Self::unsupported(&error.to_string()),
            other => Self::Io(io::Error::other(other.to_string())),
        }
    }
}

/// Runs `work`, and reports a panic as corruption.
pub(crate) fn catch_corruption<T>(work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(Fault::damaged("the database engine cannot parse it")))
}

/// Creates an empty database for `owner`.
pub(crate) fn create(path: &Path, owner: PeerId) -> Result<(), Fault> {
    let options = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).clone();
    let file = options.open(path).map_err(Fault::Io)?;
    let database = Database::builder().set_cache_size(CACHE_BYTES).create_file(file)?;
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        meta.insert("format", &FORMAT.to_be_bytes()[..])?;
        meta.insert("owner", &owner.0[..])?;
        put_number(&mut meta, "incarnation", 0)?;
        put_number(&mut meta, "sequence", 0)?;
        transaction.open_table(RING)?;
        transaction.open_table(LEASES)?;
        transaction.open_table(FREED)?;
        transaction.open_table(TARGETS)?;
    }
    transaction.commit()?;
    Ok(())
}

/// Checks that this build reads the tables. Every release keeps the `format` row where and as it is.
pub(crate) fn check_format(database: &Database) -> Result<(), Fault> {
    let meta = database.begin_read()?.open_table(META)?;
    match meta.get("format")?.and_then(|value| value.value().try_into().ok()).map(u32::from_be_bytes) {
        Some(FORMAT) => Ok(()),
        Some(found) if found > FORMAT => Err(Fault::Newer { found, known: FORMAT }),
        _ => Err(Fault::damaged("it has no valid format number")),
    }
}

/// The peer that the database belongs to.
pub(crate) fn owner(database: &Database) -> Result<PeerId, Fault> {
    let meta = database.begin_read()?.open_table(META)?;
    let owner = meta.get("owner")?.and_then(|value| value.value().try_into().ok());
    owner.map(PeerId).ok_or_else(|| Fault::damaged("it has no owner"))
}

/// The revision of the last transaction. Older databases have no run id.
pub(crate) fn revision(database: &Database) -> Result<Revision, Fault> {
    let meta = database.begin_read()?.open_table(META)?;
    let run = meta.get("run")?.and_then(|value| value.value().try_into().ok()).unwrap_or_default();
    Ok(Revision { run, sequence: number(&meta, "sequence")? })
}

/// Stores the run id for subsequent revisions.
pub(crate) fn put_run(transaction: &WriteTransaction, run: [u8; 16]) -> Result<(), Fault> {
    transaction.open_table(META)?.insert("run", &run[..])?;
    Ok(())
}

/// Loads the IPAM state.
pub(crate) fn load(database: &Database) -> Result<Snapshot, Fault> {
    let transaction = database.begin_read()?;
    let mut snapshot = Snapshot::default();
    for row in transaction.open_table(RING)?.iter()? {
        let (key, value) = row?;
        snapshot.parts.insert(decode::<Ipv4Net>(key.value())?, decode::<HeldBlock>(value.value())?);
    }
    for row in transaction.open_table(LEASES)?.iter()? {
        let lease: Lease = decode(row?.1.value())?;
        snapshot.leases.insert(lease);
    }
    load_origins(&transaction, &mut snapshot)?;
    for row in transaction.open_table(FREED)?.iter()? {
        let (key, value) = row?;
        snapshot.freed.insert(key.value(), decode::<IpAddr>(value.value())?);
    }
    load_ownership(&transaction, &mut snapshot)?;
    Ok(snapshot)
}

fn load_ownership(transaction: &ReadTransaction, snapshot: &mut Snapshot) -> Result<(), Fault> {
    for (key, value) in optional_rows(transaction, OWNERSHIP)? {
        match key.as_slice() {
            [] => snapshot.deed = Some(decode::<LocalRecord>(&value)?),
            peer => drop(snapshot.wards.insert(peer_id(peer)?, decode::<AcceptorState>(&value)?)),
        }
    }
    for (key, value) in optional_rows(transaction, REMOVALS)? {
        snapshot.removals.insert(peer_id(&key)?, decode::<RemovalRecord>(&value)?);
    }
    let doubts = transaction.open_table(META)?.get("doubts")?.and_then(|value| value.value().try_into().ok());
    snapshot.doubts = doubts.map_or(0, u32::from_be_bytes);
    let vote = transaction.open_table(META)?.get("vote")?.map(|value| decode::<Vote>(value.value()));
    snapshot.vote = vote.transpose()?;
    let ranges = transaction.open_table(META)?.get("ranges")?.map(|value| decode::<Vec<Ranges>>(value.value()));
    snapshot.ranges = ranges.transpose()?.unwrap_or_default();
    Ok(())
}

fn peer_id(key: &[u8]) -> Result<PeerId, Fault> {
    key.try_into().map(PeerId).map_err(|_| Fault::damaged("a row has an invalid peer id"))
}

/// A row as it is stored: key and value.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// All rows of a table that older databases lack.
pub(crate) fn optional_rows(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, &'static [u8], &'static [u8]>,
) -> Result<Vec<Row>, Fault> {
    let table = match transaction.open_table(table) {
        Ok(table) => table,
        Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let rows = table.iter()?.map(|row| {
        let (key, value) = row?;
        Ok((key.value().to_vec(), value.value().to_vec()))
    });
    rows.collect()
}

/// Skips rows whose lease was freed by an older build.
fn load_origins(transaction: &ReadTransaction, snapshot: &mut Snapshot) -> Result<(), Fault> {
    for (key, value) in optional_rows(transaction, ORIGINS)? {
        if let Some(lease) = snapshot.leases.get(&decode::<PodKey>(&key)?).cloned() {
            snapshot.leases.insert(Lease { origin: decode::<Origin>(&value)?, ..lease });
        }
    }
    Ok(())
}

/// Reads the dial targets added at run time.
pub(crate) fn targets(database: &Database) -> Result<Vec<String>, Fault> {
    let transaction = database.begin_read()?;
    let table = transaction.open_table(TARGETS)?;
    let rows = table.iter()?.map(|row| Ok(row?.1.value().to_owned()));
    rows.collect()
}

/// Reads the known peers.
pub(crate) fn peers(database: &Database) -> Result<BTreeMap<PeerId, KnownPeer>, Fault> {
    by_peer(database, PEERS)
}

/// Replaces or deletes known peers.
pub(crate) fn put_peers(transaction: &WriteTransaction, peers: &[(PeerId, Option<KnownPeer>)]) -> Result<(), Fault> {
    put_by_peer(transaction, PEERS, peers)
}

/// Reads the voter records.
pub(crate) fn voters(database: &Database) -> Result<BTreeMap<PeerId, VoterRecord>, Fault> {
    by_peer(database, VOTERS)
}

/// Replaces or deletes voter records.
pub(crate) fn put_voters(
    transaction: &WriteTransaction,
    voters: &[(PeerId, Option<VoterRecord>)],
) -> Result<(), Fault> {
    put_by_peer(transaction, VOTERS, voters)
}

/// Decodes a table with peer ids as keys that older databases lack.
fn by_peer<T: DeserializeOwned>(
    database: &Database,
    table: TableDefinition<'_, &'static [u8], &'static [u8]>,
) -> Result<BTreeMap<PeerId, T>, Fault> {
    let rows = optional_rows(&database.begin_read()?, table)?;
    rows.iter().map(|(key, value)| Ok((peer_id(key)?, decode(value)?))).collect()
}

fn put_by_peer<T: Serialize>(
    transaction: &WriteTransaction,
    table: TableDefinition<'_, &'static [u8], &'static [u8]>,
    rows: &[(PeerId, Option<T>)],
) -> Result<(), Fault> {
    let mut table = transaction.open_table(table)?;
    for (id, row) in rows {
        match row {
            Some(row) => table.insert(&id.0[..], &encode(row)[..])?,
            None => table.remove(&id.0[..])?,
        };
    }
    Ok(())
}

/// Reads the static DNS records.
pub(crate) fn names(database: &Database) -> Result<BTreeMap<String, Vec<NameRecord>>, Fault> {
    named(database, NAMES)
}

/// Reads the cluster revocation records.
pub(crate) fn cut_offs(database: &Database) -> Result<BTreeMap<String, RevocationRecord>, Fault> {
    named(database, REVOCATIONS)
}

/// Stores a cluster's revocation record.
pub(crate) fn put_revocation(
    transaction: &WriteTransaction,
    cluster: &str,
    record: &RevocationRecord,
) -> Result<(), Fault> {
    transaction.open_table(REVOCATIONS)?.insert(cluster, &encode(record)[..])?;
    Ok(())
}

/// Decodes a string-keyed table that older databases lack.
fn named<T: DeserializeOwned>(
    database: &Database,
    table: TableDefinition<'_, &str, &[u8]>,
) -> Result<BTreeMap<String, T>, Fault> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(BTreeMap::new()),
        table => table?,
    };
    let read = table.iter()?.map(|row| {
        let (name, record) = row?;
        Ok((name.value().to_owned(), decode(record.value())?))
    });
    read.collect()
}

/// Replaces the static DNS records of a name.
pub(crate) fn put_name(transaction: &WriteTransaction, name: &str, records: &[NameRecord]) -> Result<(), Fault> {
    put_named(transaction, NAMES, name, records)
}

/// Reads the Service exports.
pub(crate) fn offers(database: &Database) -> Result<BTreeMap<String, Vec<ExportedService>>, Fault> {
    named(database, EXPORTS)
}

/// Replaces the exports of one source.
pub(crate) fn put_exports(
    transaction: &WriteTransaction,
    source: &str,
    offered: &[ExportedService],
) -> Result<(), Fault> {
    put_named(transaction, EXPORTS, source, offered)
}

/// Reads the properties of the exports.
pub(crate) fn export_properties(database: &Database) -> Result<BTreeMap<String, PropertyList>, Fault> {
    named(database, EXPORT_PROPERTIES)
}

/// Replaces the properties of one source's exports.
pub(crate) fn put_export_properties(
    transaction: &WriteTransaction,
    source: &str,
    properties: &PropertyList,
) -> Result<(), Fault> {
    put_named(transaction, EXPORT_PROPERTIES, source, properties)
}

/// Replaces the list stored under `name`. An empty list deletes the row.
fn put_named<T: Serialize>(
    transaction: &WriteTransaction,
    table: TableDefinition<'_, &str, &[u8]>,
    name: &str,
    rows: &[T],
) -> Result<(), Fault> {
    let mut table = transaction.open_table(table)?;
    match rows {
        [] => drop(table.remove(name)?),
        rows => drop(table.insert(name, &encode(&rows)[..])?),
    }
    Ok(())
}

/// Runs `work` in one numbered transaction, which is durable on return.
pub(crate) fn write(
    database: &Database,
    sequence: u64,
    work: impl FnOnce(&WriteTransaction) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let transaction = database.begin_write()?;
    work(&transaction)?;
    put_number(&mut transaction.open_table(META)?, "sequence", sequence)?;
    transaction.commit()?;
    Ok(())
}

/// Writes one change.
pub(crate) fn put(transaction: &WriteTransaction, change: &Change) -> Result<(), Fault> {
    match change {
        Change::PutPart { prefix, held } => {
            transaction.open_table(RING)?.insert(&encode(prefix)[..], &encode(held)[..])?;
        }
        Change::DropPart(prefix) => {
            transaction.open_table(RING)?.remove(&encode(prefix)[..])?;
        }
        Change::PutLease(lease) => {
            let name = encode(&lease.name);
            transaction.open_table(LEASES)?.insert(&name[..], &encode(lease)[..])?;
            transaction.open_table(ORIGINS)?.insert(&name[..], &encode(&lease.origin)[..])?;
        }
        Change::DropLease(name) => {
            let name = encode(name);
            transaction.open_table(LEASES)?.remove(&name[..])?;
            transaction.open_table(ORIGINS)?.remove(&name[..])?;
        }
        Change::PutFreed { sequence, address } => {
            transaction.open_table(FREED)?.insert(sequence, &encode(address)[..])?;
        }
        Change::DropFreed { sequence } => {
            transaction.open_table(FREED)?.remove(sequence)?;
        }
        Change::PutDeed(deed) => {
            transaction.open_table(OWNERSHIP)?.insert(&[][..], &encode(deed)[..])?;
        }
        Change::PutWard { peer, ward } => {
            transaction.open_table(OWNERSHIP)?.insert(&peer.0[..], &encode(ward)[..])?;
        }
        Change::DropWard(peer) => {
            transaction.open_table(OWNERSHIP)?.remove(&peer.0[..])?;
        }
        Change::PutRemoval(peer, removal) => {
            transaction.open_table(REMOVALS)?.insert(&peer.0[..], &encode(removal)[..])?;
        }
        Change::DropRemoval(peer) => {
            transaction.open_table(REMOVALS)?.remove(&peer.0[..])?;
        }
        Change::PutRanges(ranges) => {
            transaction.open_table(META)?.insert("ranges", &encode(ranges)[..])?;
        }
        Change::PutVote(vote) => {
            transaction.open_table(META)?.insert("vote", &encode(vote)[..])?;
        }
        Change::PutDoubts(doubts) => {
            transaction.open_table(META)?.insert("doubts", &doubts.to_be_bytes()[..])?;
        }
    }
    Ok(())
}

/// Replaces the targets.
pub(crate) fn put_targets(transaction: &WriteTransaction, targets: &[String]) -> Result<(), Fault> {
    let mut table = transaction.open_table(TARGETS)?;
    table.retain(|_, _| false)?;
    for (place, target) in (0..).zip(targets) {
        table.insert(place, target.as_str())?;
    }
    Ok(())
}

/// A persistent boolean setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    /// The host is reachable at the node's overlay addresses.
    Exposed,
    /// Pods wait for the rules of a policy controller.
    PolicyController,
}

impl Switch {
    /// All settings.
    pub(crate) const ALL: [Self; 2] = [Self::Exposed, Self::PolicyController];

    fn key(self) -> &'static str {
        match self {
            Self::Exposed => "exposed",
            Self::PolicyController => "policy_controller",
        }
    }
}

/// Reads a setting. A missing row means off.
pub(crate) fn is_on(database: &Database, switch: Switch) -> Result<bool, Fault> {
    let meta = database.begin_read()?.open_table(META)?;
    Ok(meta.get(switch.key())?.is_some_and(|value| value.value() == [1]))
}

/// Writes a setting.
pub(crate) fn put_switch(transaction: &WriteTransaction, switch: Switch, on: bool) -> Result<(), Fault> {
    transaction.open_table(META)?.insert(switch.key(), &[u8::from(on)][..])?;
    Ok(())
}

/// Increments the incarnation and returns the new value.
pub(crate) fn increment_incarnation(transaction: &WriteTransaction) -> Result<Incarnation, Fault> {
    let mut meta = transaction.open_table(META)?;
    let next = number(&meta, "incarnation")?.saturating_add(1);
    put_number(&mut meta, "incarnation", next)?;
    Ok(Incarnation(next))
}

pub(crate) fn raise_incarnation(transaction: &WriteTransaction, least: Incarnation) -> Result<(), Fault> {
    let mut meta = transaction.open_table(META)?;
    let known = number(&meta, "incarnation")?;
    put_number(&mut meta, "incarnation", known.max(least.0))
}

fn number(meta: &impl ReadableTable<&'static str, &'static [u8]>, key: &str) -> Result<u64, Fault> {
    let bytes = meta.get(key)?.and_then(|value| value.value().try_into().ok());
    bytes.map(u64::from_be_bytes).ok_or_else(|| Fault::damaged(format!("it has no {key}")))
}

fn put_number(meta: &mut redb::Table<'_, &'static str, &'static [u8]>, key: &str, number: u64) -> Result<(), Fault> {
    meta.insert(key, &number.to_be_bytes()[..])?;
    Ok(())
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    frame::encode(value)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Fault> {
    frame::decode(bytes, MAX_ROW).map_err(|error| Fault::damaged(format!("cannot decode a row: {error}")))
}

/// Converts a fault that occurs after startup.
pub(crate) fn in_use_error(path: &Path, fault: Fault) -> StateError {
    let path = path.to_owned();
    match fault {
        Fault::Io(error) => StateError::of(&path, error),
        Fault::Damaged(reason) => StateError::Database { path, reason },
        Fault::InUse => StateError::Database { path, reason: "it is already open".to_owned() },
        Fault::Newer { found, known } => StateError::NewerFormat { path, found, known },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_and_io_errors_are_not_damage() {
        let is_damage = |error: redb::Error| matches!(error.into(), Fault::Damaged(_));
        assert!(is_damage(redb::Error::Corrupted("checksum".into())));
        for error in [redb::Error::UpgradeRequired(2), redb::Error::DatabaseClosed, redb::Error::PreviousIo] {
            assert!(!is_damage(error));
        }
        for kind in [io::ErrorKind::InvalidInput, io::ErrorKind::InvalidData, io::ErrorKind::UnexpectedEof] {
            assert!(!is_damage(redb::Error::Io(kind.into())), "{kind}");
        }
    }
}
