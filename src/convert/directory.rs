//! Reads a data directory of format 3 without changing it: the identity, the newest Raft snapshot and the Raft log.
//!
//! The database in `lmdb/` is ignored. It was not flushed to disk, and the snapshot and the log together contain the
//! same data.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use heed::types::Bytes;
use heed::{CommitOrAbort, EnvFlags, EnvOpenOptions};
use minfs_daemon::disk::durable::with_path;
use minfs_proto::raft as pb;
use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::log::{self, Log, LogId};
use super::messages::Batch;
use super::replay::State;
use super::{damaged, refused};
use crate::raft::identity::{ClusterId, IDENTITY_OF_FORMAT_3};

const FORMAT: u32 = 3;

/// The tables of a snapshot that the conversion needs.
const TABLES: [&str; 7] = [
    "entries",
    "runs",
    "moved",
    "servers",
    "garbage",
    "request_order",
    "meta",
];

/// The data of a stopped MetaServer.
pub struct OldDirectory {
    pub path: PathBuf,
    pub name: String,
    pub incarnation: u64,
    pub cluster: ClusterId,
    /// The id of the last entry in the Raft log.
    pub last: LogId,
    /// The newest cluster membership in the Raft log or snapshot.
    pub membership: pb::Membership,
    snapshot: Option<(PathBuf, pb::SnapshotMeta)>,
    /// The Raft log entries that are newer than the Raft snapshot.
    entries: Vec<log::Entry>,
    _lock: Option<File>,
}

impl OldDirectory {
    pub fn open(path: &Path) -> io::Result<OldDirectory> {
        let (name, incarnation, cluster) = identity(&path.join("raft/identity"))?;
        let lock = lock(path)?;
        let snapshot = newest_snapshot(&path.join("raft/snapshots"))?;
        let meta = snapshot.as_ref().map(|(_, meta)| meta);
        let mut last = meta.and_then(|meta| {
            let id = meta.last_log_id?;
            let leader = meta.last_log_id?.leader?;
            Some(LogId {
                term: leader.term,
                node: leader.node,
                index: id.index,
            })
        });
        let mut membership = meta.and_then(|meta| meta.last_membership.clone()?.membership);
        let dir = path.join("raft/log");
        let log = Log::read(&dir)?;
        if log.purged > last {
            return Err(damaged(
                path,
                "the snapshot with the oldest log entries is missing",
            ));
        }
        let entries: Vec<_> = log
            .entries
            .into_values()
            .filter(|entry| Some(entry.id) > last)
            .collect();
        for entry in &entries {
            let next = last.map_or(0, |last| last.index + 1);
            if entry.id.index != next {
                return Err(damaged(&dir, format!("entry {next} is missing")));
            }
            last = Some(entry.id);
            if entry.kind == log::MEMBERSHIP {
                let decoded = pb::Membership::decode(entry.content.clone());
                membership = Some(decoded.map_err(|error| damaged(&dir, error))?);
            }
        }
        let (last, membership) = last.zip(membership).ok_or_else(|| has_no_data(path))?;
        Ok(OldDirectory {
            path: path.to_owned(),
            name,
            incarnation,
            cluster,
            last,
            membership,
            snapshot,
            entries,
            _lock: lock,
        })
    }

    /// Loads the Raft snapshot, replays the log entries after it, and returns the resulting metadata.
    pub fn state(&self) -> io::Result<State> {
        let mut state = State::new();
        if let Some((path, meta)) = &self.snapshot {
            // Verify the checksum first, because LMDB does not detect a damaged file.
            if checksum(path).map_err(|e| with_path(path, &e))? != meta.checksum {
                return Err(damaged(
                    path,
                    "its checksum is wrong. Use the directories of the other MetaServers",
                ));
            }
            load(path, &mut state).map_err(|error| damaged(path, error))?;
        }
        for entry in self.entries.iter().filter(|entry| entry.kind == log::COMMANDS) {
            let wrong = |why: String| damaged(&self.path, format!("log entry {}: {why}", entry.id.index));
            let batch = Batch::decode(entry.content.clone()).map_err(|error| wrong(error.to_string()))?;
            if batch.version > FORMAT || batch.commands.iter().any(|command| command.op.is_none()) {
                return Err(wrong(format!("its commands are not of format {FORMAT}")));
            }
            batch
                .commands
                .into_iter()
                .for_each(|command| state.apply(command));
        }
        Ok(state)
    }
}

fn has_no_data(path: &Path) -> io::Error {
    refused(format!(
        "{}: this MetaServer has no data of a cluster; leave it out",
        path.display()
    ))
}

/// Reads the identity file, and returns the node's name, its incarnation and the cluster id.
fn identity(path: &Path) -> io::Result<(String, u64, ClusterId)> {
    let text = fs::read_to_string(path).map_err(|e| with_path(path, &e))?;
    if !text.starts_with(IDENTITY_OF_FORMAT_3) {
        let path = path.display();
        return Err(refused(format!(
            "{path} is not of format {FORMAT}. The data of later releases need no conversion"
        )));
    }
    let field = |key: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    };
    if field("cluster") == Some("") {
        return Err(has_no_data(path));
    }
    let parse = || {
        let (lines, checksum) = text.rsplit_once("checksum=")?;
        if checksum.trim_end() != format!("{:016x}", xxh3_64(lines.as_bytes())) {
            return None;
        }
        Some((
            field("name")?.to_owned(),
            field("incarnation")?.parse().ok()?,
            field("cluster")?.parse().ok()?,
        ))
    };
    parse().ok_or_else(|| damaged(path, "its checksum is wrong"))
}

/// Locks the directory so that no MetaServer can start on it. Returns `None` if there is no lock file, which can happen
/// in a copy.
fn lock(dir: &Path) -> io::Result<Option<File>> {
    let path = dir.join("lock");
    let file = match File::open(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|e| with_path(&path, &e))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(refused(format!(
            "{} is in use: stop its MetaServer",
            dir.display()
        ))),
        Err(TryLockError::Error(e)) => Err(with_path(&path, &e)),
    }
}

/// Returns the path and the metadata of the newest Raft snapshot. A snapshot counts only if its `.meta` file exists.
fn newest_snapshot(dir: &Path) -> io::Result<Option<(PathBuf, pb::SnapshotMeta)>> {
    let files = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        files => files.map_err(|e| with_path(dir, &e))?,
    };
    let files = files
        .map(|file| Ok(file?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    let is_meta = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "meta");
    let Some(path) = files.into_iter().filter(is_meta).max() else {
        return Ok(None);
    };
    let bytes = fs::read(&path).map_err(|e| with_path(&path, &e))?;
    let meta = bytes
        .split_first_chunk()
        .filter(|(checksum, body)| u64::from_be_bytes(**checksum) == xxh3_64(body));
    let meta = meta.and_then(|(_, body)| pb::SnapshotMeta::decode(body).ok());
    let meta = meta.ok_or_else(|| damaged(&path, "its checksum is wrong"))?;
    if meta.version > FORMAT {
        return Err(refused(format!(
            "{} is of format {}, not {FORMAT}",
            path.display(),
            meta.version
        )));
    }
    Ok(Some((path.with_extension("mdb"), meta)))
}

fn checksum(path: &Path) -> io::Result<u64> {
    let mut file = File::open(path)?;
    let mut hash = Xxh3::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.digest()),
            read => hash.update(&buffer[..read]),
        }
    }
}

/// Reads the records of a snapshot, which is an LMDB file.
fn load(path: &Path, state: &mut State) -> Result<(), Box<dyn std::error::Error>> {
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.max_dbs(TABLES.len() as u32);
    // SAFETY: a snapshot never changes, and the lock of the directory keeps away the MetaServer that would remove it.
    let env = unsafe {
        options
            .flags(EnvFlags::READ_ONLY | EnvFlags::NO_LOCK | EnvFlags::NO_SUB_DIR)
            .open(path)?
    };
    let tables = env.open_databases_and_commit(env.read_txn()?, |opener, txn| -> Result<_, heed::Error> {
        let mut tables = TABLES.map(|_| None);
        for (table, name) in tables.iter_mut().zip(TABLES) {
            *table = opener.open_database::<Bytes, Bytes>(txn, Some(name))?;
        }
        Ok(CommitOrAbort::<_, ()>::Commit(tables))
    })?;
    let txn = env.read_txn()?;
    for (name, table) in TABLES.into_iter().zip(tables.unwrap_commit()) {
        for record in table
            .ok_or_else(|| format!("the table {name} is missing"))?
            .iter(&txn)?
        {
            let (key, value) = record?;
            put(state, name, key, value)
                .ok_or_else(|| format!("a record of the table {name} cannot be read"))?;
        }
    }
    Ok(())
}

/// Decodes one key and value of the snapshot's `table`, and adds the record to `state`. Returns `None` if the record is
/// malformed. Integers in keys are big-endian.
fn put(state: &mut State, table: &str, key: &[u8], value: &[u8]) -> Option<()> {
    /// Decodes a value that consists of a version byte and a protobuf message.
    fn decode<M: Message + Default>(value: &[u8]) -> Option<M> {
        M::decode(
            value
                .split_first()
                .filter(|(version, _)| (1..=2).contains(*version))?
                .1,
        )
        .ok()
    }
    let number = || key.first_chunk().copied().map(u64::from_be_bytes);
    match table {
        "entries" => {
            let place = (number()?, String::from_utf8(key[8..].to_vec()).ok()?);
            state.entries.insert(place, decode(value)?);
        }
        "runs" => drop(state.runs.insert(number()?, decode(value)?)),
        "moved" => drop(state.moved.insert(number()?, decode(value)?)),
        "garbage" => drop(state.garbage.insert(number()?, decode(value)?)),
        "servers" => drop(
            state
                .servers
                .insert(u32::from_be_bytes(key.try_into().ok()?), decode(value)?),
        ),
        "request_order" => {
            let (time_ms, id) = value.split_first_chunk()?;
            state.remember(id.to_vec(), i64::from_be_bytes(*time_ms));
        }
        _ if key == b"counters" => state.counters = decode(value)?,
        _ => {}
    }
    Some(())
}
