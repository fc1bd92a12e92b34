//! Reads the Raft log of format 3, which the crate raft-log wrote, without changing any file.
//!
//! ```text
//! record   type u32 · content · CRC-32 of both, as u64
//! log id   term u64 · node u64 · index u64
//! entry    log id · kind u8 · length u32 · commands or a membership
//! option   0, or 1 and the value
//! ```
//!
//! Invariant: the reader skips only a record that a crash has cut short. Any other unreadable data is an error.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use bytes::{Buf, Bytes};
use minfs_daemon::disk::durable::with_path;

use super::damaged;

/// The `kind` of a Raft log entry that contains a batch of commands.
pub const COMMANDS: u8 = 1;
/// The `kind` of a Raft log entry that contains a new cluster membership.
pub const MEMBERSHIP: u8 = 2;

/// The id of a log entry. Ids compare as in Raft, so the greater id is the newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

pub struct Entry {
    pub id: LogId,
    pub kind: u8,
    pub content: Bytes,
}

enum Record {
    Entry(Entry),
    /// Removes the log entries after the given id, or all entries if the id is `None`.
    Truncate(Option<LogId>),
    /// Removes the log entries up to the given id, because a Raft snapshot covers them.
    Purge(Option<LogId>),
    Other,
}

enum Unreadable {
    Short,
    Wrong,
}

impl From<bytes::TryGetError> for Unreadable {
    fn from(_: bytes::TryGetError) -> Self {
        Unreadable::Short
    }
}

#[derive(Default)]
pub struct Log {
    /// The log entries, keyed by log index.
    pub entries: BTreeMap<u64, Entry>,
    pub purged: Option<LogId>,
}

impl Log {
    pub fn read(dir: &Path) -> io::Result<Log> {
        // The name of each log file contains the byte offset of its first record within the whole log.
        let mut files = BTreeMap::new();
        for file in fs::read_dir(dir).map_err(|e| with_path(dir, &e))? {
            let path = file?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .replace('_', "");
            let position = name
                .strip_prefix("r-")
                .and_then(|name| name.strip_suffix(".wal")?.parse::<u64>().ok());
            files.extend(position.map(|position| (position, path)));
        }
        let mut end = *files
            .keys()
            .next()
            .ok_or_else(|| damaged(dir, "it has no files"))?;
        let mut log = Log::default();
        for (position, path) in files {
            let bytes = Bytes::from(fs::read(&path).map_err(|e| with_path(&path, &e))?);
            if position != end && !bytes.is_empty() {
                return Err(damaged(&path, "the file before it is missing or cut short"));
            }
            end += log.read_file(&path, &bytes)? as u64;
        }
        Ok(log)
    }

    /// Reads the records of one log file. Returns the length in bytes of the complete records.
    fn read_file(&mut self, path: &Path, bytes: &Bytes) -> io::Result<usize> {
        let mut rest = bytes.clone();
        while !rest.is_empty() {
            let at = bytes.len() - rest.len();
            match record(&mut rest) {
                Ok(Record::Entry(entry)) => drop(self.entries.insert(entry.id.index, entry)),
                Ok(Record::Truncate(last)) => drop(
                    self.entries
                        .split_off(&last.map_or(0, |id| id.index.saturating_add(1))),
                ),
                Ok(Record::Purge(id)) => self.purged = self.purged.max(id),
                Ok(Record::Other) => {}
                Err(_) if is_unfinished(bytes.slice(at..)) => return Ok(at),
                Err(_) => {
                    let why = format!(
                        "the record at byte {at} cannot be read. After a loss of power, start the release that wrote it once, \
                         and stop it. Otherwise use the directories of the other MetaServers"
                    );
                    return Err(damaged(path, why));
                }
            }
        }
        Ok(bytes.len())
    }
}

/// Returns whether `tail` is a single record that was cut short, with no valid record after it. Trailing zeros are
/// ignored, because unwritten space may read as zeros.
fn is_unfinished(tail: Bytes) -> bool {
    let written = tail
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    matches!(record(&mut tail.slice(..written)), Err(Unreadable::Short))
        && (1..written).all(|at| record(&mut tail.slice(at..)).is_err())
}

/// Takes a record from the beginning of `rest`.
fn record(rest: &mut Bytes) -> Result<Record, Unreadable> {
    let all = rest.clone();
    let record = match rest.try_get_u32()? {
        0 => vote(rest).map(|()| Record::Other)?,
        1 => {
            let id = log_id(rest)?;
            let kind = rest.try_get_u8()?;
            let length = rest.try_get_u32()? as usize;
            let content = (length <= rest.len())
                .then(|| rest.split_to(length))
                .ok_or(Unreadable::Short)?;
            Record::Entry(Entry { id, kind, content })
        }
        // The commit marker can be ignored: Raft would eventually commit the rest of the newest log as well.
        2 => log_id(rest).map(|_| Record::Other)?,
        3 => Record::Truncate(option(rest, log_id)?),
        4 => Record::Purge(Some(log_id(rest)?)),
        // This record summarizes all earlier records. Its fields are a version, the vote, the ids of the last, the
        // committed and the purged entry, and the format.
        5 => {
            rest.try_get_u8()?;
            option(rest, vote)?;
            let [_, _, purged] = [
                option(rest, log_id)?,
                option(rest, log_id)?,
                option(rest, log_id)?,
            ];
            option(rest, |rest| Ok(rest.try_get_u32()?))?;
            Record::Purge(purged)
        }
        _ => return Err(Unreadable::Wrong),
    };
    let covered = &all[..all.len() - rest.len()];
    if rest.try_get_u64()? != u64::from(crc_fast::crc32_iso_hdlc(covered)) {
        return Err(Unreadable::Wrong);
    }
    Ok(record)
}

fn log_id(rest: &mut Bytes) -> Result<LogId, Unreadable> {
    Ok(LogId {
        term: rest.try_get_u64()?,
        node: rest.try_get_u64()?,
        index: rest.try_get_u64()?,
    })
}

/// Skips an encoded Raft vote: a term, a node id, and a flag that tells whether a majority has granted the vote.
fn vote(rest: &mut Bytes) -> Result<(), Unreadable> {
    rest.try_get_u128()?;
    rest.try_get_u8()?;
    Ok(())
}

fn option<T>(
    rest: &mut Bytes,
    value: impl Fn(&mut Bytes) -> Result<T, Unreadable>,
) -> Result<Option<T>, Unreadable> {
    match rest.try_get_u8()? {
        0 => Ok(None),
        1 => value(rest).map(Some),
        _ => Err(Unreadable::Wrong),
    }
}
