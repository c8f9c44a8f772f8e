//! Opens the database file: checks its redb file format, and repairs it.
//!
//! redb writes to every file that it opens, and its read-only mode rejects a file left by a crash. All checks therefore
//! run on a copy in memory, so that a file which is refused stays unchanged byte for byte. Only the header and
//! that copy can prove damage, because reading them again involves no I/O that could fail.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::path::Path;

use meshwork_wire::PeerId;
use redb::backends::InMemoryBackend;
use redb::{Database, StorageBackend};
use tracing::warn;
use twox_hash::XxHash3_128;

use crate::database::{self, CACHE_BYTES, Fault, catch_corruption};
use crate::file;

/// The redb file format that this build writes.
const FILE_FORMAT: u8 = 3;

/// Size of the first page, which holds the header.
const HEADER_BYTES: usize = 4096;
const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
const PAGE_SIZE_OFFSET: usize = 12;
/// Offsets of the two commit slots. Each begins with the file format.
const COMMIT_SLOTS: [usize; 2] = [64, 192];
/// Offset of a commit slot's checksum, which covers the bytes before it.
const SLOT_CHECKSUM: usize = 112;

/// Largest file that is copied into memory. A lease takes less than a kilobyte.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// The result of checking a usable file.
struct Inspection {
    owner: PeerId,
    needs_repair: bool,
}

/// Opens a database after checking every page, its format and its owner.
pub(crate) fn open(path: &Path, owner: PeerId) -> Result<Database, Fault> {
    let Inspection { owner: found, needs_repair } = inspect(path)?;
    if found != owner {
        return Err(Fault::damaged(format!("it belongs to peer {found}, and the identity file to {owner}")));
    }
    after_inspection(|| {
        let mut database = Database::builder().set_cache_size(CACHE_BYTES).open(path)?;
        if needs_repair {
            database.check_integrity()?;
            warn!(path = %path.display(), "repaired the database; no data was lost");
        }
        Ok(database)
    })
}

/// Runs `work` on a file whose checksums were verified. Content that it cannot read has an unknown format.
pub(crate) fn after_inspection<T>(work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch_corruption(work).map_err(|fault| match fault {
        Fault::Damaged(reason) => Fault::Io(io::Error::new(
            io::ErrorKind::Unsupported,
            format!(
                "its checksums are valid, but {reason}; run the release that wrote it, restore a backup, or move the \
                 state directory's `identity` and database away to start as a new peer"
            ),
        )),
        other => other,
    })
}

/// The fault to report if a newer release wrote the file, or if an error prevents ruling that out.
pub(crate) fn possibly_newer(path: &Path) -> Option<Fault> {
    let checked =
        file_format(path).and_then(|found| if found < FILE_FORMAT { Ok(()) } else { inspect(path).map(drop) });
    checked.err().filter(|fault| !matches!(fault, Fault::Damaged(_)))
}

/// Checks a file without writing to it.
fn inspect(path: &Path) -> Result<Inspection, Fault> {
    match file_format(path)? {
        FILE_FORMAT => {}
        found if found > FILE_FORMAT => return Err(Fault::Newer { found: found.into(), known: FILE_FORMAT.into() }),
        found => return Err(Fault::unsupported(&format!("redb file format {found} is too old"))),
    }
    let copy = copy_to_memory(path)?;
    let inspected = catch_corruption(|| {
        let mut copy = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(copy)?;
        // Checked after the format, because a newer release may store its revision differently.
        let before = database::revision(&copy);
        let needs_repair = !copy.check_integrity()?;
        database::check_format(&copy)?;
        if Some(database::revision(&copy)?) != before.ok() {
            return Err(Fault::damaged("repairing it would discard a committed transaction"));
        }
        Ok(Inspection { owner: database::owner(&copy)?, needs_repair })
    });
    inspected.map_err(|fault| match fault {
        // Memory cannot fail, so the content refers to a page beyond its end or is not a database.
        Fault::Io(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData) => {
            Fault::Damaged(error.to_string())
        }
        other => other,
    })
}

/// Reads the file format from the header, because redb reports a newer one as corruption.
fn file_format(path: &Path) -> Result<u8, Fault> {
    if !file::exists(path)? {
        return Err(Fault::damaged("the database is missing"));
    }
    let header = file::read_bounded(path, HEADER_BYTES as u64).map_err(Fault::Io)?;
    let header = header.first_chunk::<HEADER_BYTES>().filter(|header| header.starts_with(MAGIC));
    let header = header.ok_or_else(|| Fault::damaged("the file is not a database"))?;
    let page_size = u32::from_le_bytes(std::array::from_fn(|index| header[PAGE_SIZE_OFFSET + index]));
    let [first, second] = COMMIT_SLOTS.map(|offset| header[offset]);
    let (older, newer) = (first.min(second), first.max(second));
    let has_valid_checksum = |offset: &usize| {
        let (slot, checksum) = header[*offset..].split_at(SLOT_CHECKSUM);
        checksum.starts_with(&XxHash3_128::oneshot(slot).to_le_bytes())
    };
    // An interrupted upgrade leaves one slot in each format. The next format may have another checksum.
    let slots_agree =
        older == newer || (older >= FILE_FORMAT && newer - older == 1) || COMMIT_SLOTS.iter().all(has_valid_checksum);
    if older == 0 || !slots_agree || !page_size.is_power_of_two() {
        return Err(Fault::damaged("its header is corrupt"));
    }
    Ok(newer)
}

fn copy_to_memory(path: &Path) -> Result<InMemoryBackend, Fault> {
    let mut file = File::open(path)?;
    // A copy taken while another process writes would look corrupt.
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return Err(Fault::InUse);
    }
    // Not left to the close: a child process between fork and exec would keep the lock, and redb could not take it.
    let _ = file.unlock();
    let length = file.metadata()?.len();
    if length > MAX_FILE_BYTES {
        return Err(Fault::unsupported(&format!("its {length} bytes exceed the limit of {MAX_FILE_BYTES}")));
    }
    let (copy, mut buffer) = (InMemoryBackend::new(), vec![0; 64 << 10]);
    copy.set_len(length)?;
    for offset in (0..length).step_by(buffer.len()) {
        buffer.truncate((length - offset) as usize);
        file.read_exact(&mut buffer)?;
        copy.write(offset, &buffer)?;
    }
    Ok(copy)
}
