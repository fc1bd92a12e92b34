//! Defines the LMDB tables of the state, and the transactions that read and write them.
//!
//! The rules in `domain` access the state through these transactions. Begin with the table below. [`view`] contains the
//! read transaction, `write` the write transaction, and `read` the lookups that both share. Every write goes through
//! `hashed_txn`, which updates the state hash. That hash covers every table except `hashes`.
//!
//! Numbers in keys are big-endian, so LMDB sorts them by value, and the common reads need one lookup or one range scan.
//!
//! | table | key | value |
//! |---|---|---|
//! | `entries` | directory, name | a file, directory or link; the root has the key (0, "") |
//! | `past` | directory, name, a zero byte, stamp | the entry that had this name until that stamp |
//! | `expiry` | stamp, directory, name | empty; the keys give the order in which past entries expire |
//! | `directories` | inode | a directory's parent, name, totals and rules |
//! | `runs` | first block | a run of consecutive written blocks; runs of patched blocks sort last |
//! | `writes` | first block | a run whose write is still open; kept apart so that records in `runs` keep their size |
//! | `moved` | block | the DataServers that hold the block, if they differ from its run's placement |
//! | `servers` | DataServer number | the DataServer's id, address and status |
//! | `garbage` | first block | blocks that no entry uses |
//! | `expired` | inode | the deletion stamp of a directory whose children have yet to be removed |
//! | `snapshots` | stamp, name | empty |
//! | `marks` | total time for which leaders have served, in ms | the latest stamp at that time |
//! | `rewrites` | directory, name | empty; the key names a file that a DataServer should defragment |
//! | `contents` | block | the inline content of a small block |
//! | `mounts` | a kind, two numbers | sessions, pins, locks, and the names of files (see the module `mounts`) |
//! | `extents` | patched block | the byte ranges of other blocks that make up the block |
//! | `checksums` | block ÷ 64 | the writers' checksums of those 64 blocks |
//! | `requests` | request id | the request's outcome, for answering retries |
//! | `request_order` | sequence number | the time and id of a stored request |
//! | `meta` | a fixed name | the counters, the applied index, the membership, or how far the history has expired |
//! | `meta` | `user/NAME` | a user |
//! | `meta` | `~unreleased/NUMBER` | pieces of files whose block references have yet to be released |
//! | `hashes` | `newest`, or a slot of a ring | the current state hash, or the hash after a recent log entry |
//!
//! States of older formats lack the tables `contents`, `mounts`, `extents` and `checksums`.
//!
//! # How the history is stored
//!
//! Clients can read the namespace as it was at an earlier moment, but that must not slow down reads of the present. So
//! `entries` holds only the present. Every change gets a *stamp*, an increasing number that also encodes the time, and
//! each entry stores the stamp `since` at which it began. When an entry is replaced, deleted or renamed, it moves to
//! `past`, and the stamp at which it *ended* becomes part of its key.
//!
//! Suppose that the file `a` in directory 7 is created at stamp 10, overwritten at 20, deleted at 30 and created again
//! at 40:
//!
//! ```text
//! entries  (7, "a")      -> version 3, since 40
//! past     (7, "a", 20)  -> version 1, since 10, replaced
//! past     (7, "a", 30)  -> version 2, since 20, deleted
//! expiry   (20, 7, "a")
//! expiry   (30, 7, "a")
//! ```
//!
//! A read at stamp 25 finds that the present entry is too new, and seeks the first key in `past` after (7, "a", 25).
//! That is version 2, which began at 20 and is therefore the answer. A read at stamp 35 finds no later key for `a`, so
//! the file did not exist then. However long the history is, each name takes at most two lookups.
//!
//! Keys contain the directory's inode and not its path. So deleting or renaming a directory moves only that directory's
//! own entry, and the history of its children stays where it is.
//!
//! Invariant: every record in `past` has exactly one record in `expiry`, which sorts the same keys by stamp. Expiry can
//! therefore remove the oldest history first without scanning. The trade-off is that there is no index by inode: the
//! history follows names, not files. `domain::history` decides which past entries are kept, and for how long.

use heed::types::Bytes;
use heed::{CommitOrAbort, Env, RoTxn, WithoutTls};
use minfs_proto::ids::InodeId;

use super::{Progress, StorageError, codec};
use crate::domain::state::{Attributes, Counters, Directory, Entry, EntryKind, Origin, Snapshot, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::encoding::OLDEST_FORMAT;

mod access;
mod hashed_txn;
mod leases;
pub mod meter;
mod mounts;
mod read;
mod records;
pub mod view;
mod write;

pub use hashed_txn::HASHES_KEPT;
#[cfg(test)]
pub use hashed_txn::HASHING_IS_OFF;
use hashed_txn::{HashTable, Table};
pub(super) use records::put_records;
pub use records::{
    AskedEncryption, DeliveredContents, asked_encryption, stored_directory, stored_entry, stored_person,
    stored_run, stored_user, with_replication,
};
pub use view::StateView;
pub use write::StateTxn;

const COUNTERS: &[u8] = b"counters";
const APPLIED: &[u8] = b"applied";
const MEMBERSHIP: &[u8] = b"membership";
const EXPIRY_POSITION: &[u8] = b"expiry_position";

/// The key prefix of user records in the table `meta`. States of every format have that table.
const USERS: &str = "user/";

/// The key prefix in the table `meta` for lists of block ranges (pieces) whose references have yet to be released.
/// Usually no such list exists.
const UNRELEASED: &[u8] = b"~unreleased/";

/// The tables that the state hash covers. Their numbers, from 1 on in this order, are part of the hash: never change
/// the order.
const COVERED: [&str; 20] = [
    "entries",
    "past",
    "expiry",
    "directories",
    "runs",
    "writes",
    "moved",
    "servers",
    "garbage",
    "expired",
    "snapshots",
    "marks",
    "requests",
    "request_order",
    "meta",
    "rewrites",
    "contents",
    "mounts",
    "extents",
    "checksums",
];

/// The table of state hashes.
const HASHES: &str = "hashes";

/// The number of named LMDB databases.
pub const TABLES: u32 = COVERED.len() as u32 + 1;

/// The open tables of one LMDB environment.
#[derive(Clone, Copy)]
pub struct Layout {
    entries: Table,
    past: Table,
    expiry: Table,
    directories: Table,
    runs: Table,
    writes: Table,
    moved: Table,
    servers: Table,
    garbage: Table,
    expired: Table,
    snapshots: Table,
    marks: Table,
    rewrites: Table,
    requests: Table,
    request_order: Table,
    meta: Table,
    /// This table and the next three are `None` in a Raft snapshot whose format is too old to contain them.
    contents: Option<Table>,
    mounts: Option<Table>,
    extents: Option<Table>,
    checksums: Option<Table>,
    hashes: HashTable,
}

impl Layout {
    /// Opens the tables of an environment. Creates missing tables, and the root directory in a new state.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn create(env: &Env<WithoutTls>) -> Result<Self, StorageError> {
        let txn = env.write_txn()?;
        let tables = env
            .create_databases_and_commit(txn, |opener, txn| -> Result<_, heed::Error> {
                let create = |name| opener.create_database::<Bytes, Bytes>(txn, Some(name)).map(Some);
                Ok(CommitOrAbort::<_, ()>::Commit(open_each(create)?))
            })?
            .unwrap_commit();
        let layout = Layout::of(env, tables)?;
        let mut txn = StateTxn::begin(env, layout)?;
        if txn.entry(InodeId::NONE, "")?.is_none() {
            let kind = EntryKind::Directory;
            let root = Entry {
                origin: Origin::default(),
                inode: InodeId::ROOT,
                since: Stamp::default(),
                mtime_ms: 0,
                size: 0,
                attributes: Attributes::new_for(&kind),
                kind,
            };
            txn.put_entry(InodeId::NONE, "", &root)?;
            let record = Directory::new(InodeId::NONE, "", 0);
            txn.put_directory(InodeId::ROOT, &record)?;
            txn.commit()?;
        }
        Ok(layout)
    }

    /// Opens the tables of a read-only environment.
    ///
    /// # Errors
    /// Returns `Damaged` if a table is missing, or an LMDB error.
    pub fn open(env: &Env<WithoutTls>) -> Result<Self, StorageError> {
        let txn = env.read_txn()?;
        let tables = env
            .open_databases_and_commit(txn, |opener, txn| -> Result<_, heed::Error> {
                let open = |name| opener.open_database::<Bytes, Bytes>(txn, Some(name));
                Ok(CommitOrAbort::<_, ()>::Commit(open_each(open)?))
            })?
            .unwrap_commit();
        Layout::of(env, tables)
    }

    fn of(env: &Env<WithoutTls>, (covered, hashes): Databases<hashed_txn::Db>) -> Result<Self, StorageError> {
        let missing = || StorageError::Damaged {
            path: env.path().to_owned(),
            what: "a table is missing".to_owned(),
        };
        let mut numbered = (1..).zip(covered);
        let mut next_if_any = || {
            let (number, db) = numbered.next()?;
            Some(Table::new(number, db?))
        };
        let mut next = || next_if_any().ok_or_else(missing);
        Ok(Layout {
            entries: next()?,
            past: next()?,
            expiry: next()?,
            directories: next()?,
            runs: next()?,
            writes: next()?,
            moved: next()?,
            servers: next()?,
            garbage: next()?,
            expired: next()?,
            snapshots: next()?,
            marks: next()?,
            requests: next()?,
            request_order: next()?,
            meta: next()?,
            rewrites: next()?,
            contents: next_if_any(),
            mounts: next_if_any(),
            extents: next_if_any(),
            checksums: next_if_any(),
            hashes: HashTable::new(hashes.ok_or_else(missing)?),
        })
    }

    /// Every table that the state hash covers.
    fn covered(&self) -> impl Iterator<Item = Table> + use<> {
        let Layout {
            entries,
            past,
            expiry,
            directories,
            runs,
            writes,
            moved,
            servers,
            garbage,
            expired,
            snapshots,
            marks,
            rewrites,
            requests,
            request_order,
            meta,
            contents,
            mounts,
            extents,
            checksums,
            hashes: _,
        } = *self;
        let always = [
            entries,
            past,
            expiry,
            directories,
            runs,
            writes,
            moved,
            servers,
            garbage,
            expired,
            snapshots,
            marks,
            requests,
            request_order,
            meta,
            rewrites,
        ];
        always
            .into_iter()
            .chain(contents)
            .chain(mounts)
            .chain(extents)
            .chain(checksums)
    }

    /// Returns the table `mounts` for writing. Fails if the state lacks that table.
    fn mounts(&self) -> Result<Table, StorageError> {
        let missing = || StorageError::Corrupt("the table of mounts is missing".to_owned());
        self.mounts.ok_or_else(missing)
    }

    /// Returns the table `extents`, or fails if it is missing. It is needed only if the state contains patched blocks.
    fn extents(&self) -> Result<Table, StorageError> {
        let missing = || StorageError::Corrupt("the table of extents is missing".to_owned());
        self.extents.ok_or_else(missing)
    }

    /// Returns the table `contents`, or fails if it is missing.
    fn contents(&self) -> Result<Table, StorageError> {
        let missing = || StorageError::Corrupt("the table of contents is missing".to_owned());
        self.contents.ok_or_else(missing)
    }
}

/// The databases of [`COVERED`] and of [`HASHES`]; `None` for missing ones.
type Databases<T> = ([Option<T>; COVERED.len()], Option<T>);

fn open_each<T>(
    mut table: impl FnMut(&'static str) -> Result<Option<T>, heed::Error>,
) -> Result<Databases<T>, heed::Error> {
    let mut found = COVERED.map(|_| None);
    for (found, name) in found.iter_mut().zip(COVERED) {
        *found = table(name)?;
    }
    Ok((found, table(HASHES)?))
}

fn entry_key(parent: InodeId, name: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(8 + name.len());
    key.extend_from_slice(&parent.0.to_be_bytes());
    key.extend_from_slice(name.as_bytes());
    key
}

/// The key of a past entry.
fn past_key(parent: InodeId, name: &str, until: Stamp) -> Vec<u8> {
    let mut key = Vec::with_capacity(17 + name.len());
    key.extend_from_slice(&parent.0.to_be_bytes());
    key.extend_from_slice(name.as_bytes());
    key.push(0); // Names contain no zero byte, so all past entries of one name sort together.
    key.extend_from_slice(&until.0.to_be_bytes());
    key
}

/// Splits the key of a past entry into its directory, its name, and the stamp at which the entry ended.
fn parse_past_key(key: &[u8]) -> Result<(InodeId, &str, Stamp), StorageError> {
    let corrupt = || StorageError::Corrupt("past entry: invalid key".to_owned());
    let (parent, rest) = key.split_first_chunk::<8>().ok_or_else(corrupt)?;
    let (name, until) = rest.split_last_chunk::<8>().ok_or_else(corrupt)?;
    let name = name.strip_suffix(&[0]).ok_or_else(corrupt)?;
    let name = std::str::from_utf8(name).map_err(|_| corrupt())?;
    Ok((
        InodeId(u64::from_be_bytes(*parent)),
        name,
        Stamp(u64::from_be_bytes(*until)),
    ))
}

fn expiry_key(key: &ExpiryKey) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + key.name.len());
    bytes.extend_from_slice(&key.until.0.to_be_bytes());
    bytes.extend_from_slice(&key.directory.0.to_be_bytes());
    bytes.extend_from_slice(key.name.as_bytes());
    bytes
}

fn parse_expiry_key(bytes: &[u8]) -> Result<ExpiryKey, StorageError> {
    let corrupt = || StorageError::Corrupt("order of expiry: invalid key".to_owned());
    let (until, rest) = bytes.split_first_chunk::<8>().ok_or_else(corrupt)?;
    let (directory, name) = rest.split_first_chunk::<8>().ok_or_else(corrupt)?;
    Ok(ExpiryKey {
        until: Stamp(u64::from_be_bytes(*until)),
        directory: InodeId(u64::from_be_bytes(*directory)),
        name: String::from_utf8(name.to_vec()).map_err(|_| corrupt())?,
    })
}

fn user_key(name: &str) -> Vec<u8> {
    [USERS, name].concat().into_bytes()
}

fn unreleased_key(number: u64) -> Vec<u8> {
    [UNRELEASED, &number.to_be_bytes()].concat()
}

/// Returns the sequence number and the encoded value of the newest list of block ranges (pieces) whose references have
/// yet to be released.
fn last_unreleased<'t>(meta: Table, txn: &'t RoTxn<'_>) -> Result<Option<(u64, &'t [u8])>, StorageError> {
    let found = meta.get_lower_than_or_equal_to(txn, &unreleased_key(u64::MAX))?;
    let found = found.and_then(|(key, record)| Some((key.strip_prefix(UNRELEASED)?, record)));
    let numbered = |(number, record)| Ok((codec::be_u64("unreleased pieces", number)?, record));
    found.map(numbered).transpose()
}

fn snapshot_key(snapshot: &Snapshot) -> Vec<u8> {
    let mut key = snapshot.at.0.to_be_bytes().to_vec();
    key.extend_from_slice(snapshot.name.as_bytes());
    key
}

fn parse_snapshot_key(key: &[u8]) -> Result<Snapshot, StorageError> {
    let corrupt = || StorageError::Corrupt("snapshot: invalid key".to_owned());
    let (at, name) = key.split_first_chunk::<8>().ok_or_else(corrupt)?;
    Ok(Snapshot {
        name: String::from_utf8(name.to_vec()).map_err(|_| corrupt())?,
        at: Stamp(u64::from_be_bytes(*at)),
    })
}

fn entry_name(key: &[u8]) -> Result<&str, StorageError> {
    std::str::from_utf8(&key[8..])
        .map_err(|_| StorageError::Corrupt("directory entry: name not UTF-8".to_owned()))
}

fn progress(meta: Table, txn: &RoTxn<'_>) -> Result<Progress, StorageError> {
    let applied = meta
        .get(txn, APPLIED)?
        .map(|bytes| codec::decode("applied index", bytes))
        .transpose()?;
    let membership = meta
        .get(txn, MEMBERSHIP)?
        .map(|bytes| codec::decode("membership", bytes))
        .transpose()?;
    let counters = decode_counters(meta.get(txn, COUNTERS)?)?;
    Ok(Progress {
        applied,
        membership,
        format: counters.format.max(OLDEST_FORMAT),
    })
}

fn decode_counters(found: Option<&[u8]>) -> Result<Counters, StorageError> {
    found.map_or(Ok(Counters::default()), codec::decode_counters)
}
