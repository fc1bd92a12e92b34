//! Finds the snapshots that keep disk space in use, because they contain files that have since been deleted or
//! replaced.
//!
//! The leader lists these snapshots when DataServers are full, and `minfs df` shows them. `apply` does not use this
//! module.
//!
//! Invariant: the result never omits a snapshot that holds space. It may also include a snapshot that differs only in
//! the name or the attributes of a file.

use crate::domain::state::{Change, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables};

/// The maximum number of records that one search reads. Snapshots that are still undecided by then are assumed to hold
/// space.
const MAX_RECORDS: usize = 2000;

/// Returns the names of the snapshots that keep deleted or replaced files on disk, oldest first.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn snapshots_holding_space<T: ReadTables>(tables: &T) -> Result<Vec<String>, T::Error> {
    let snapshots = tables.snapshots()?;
    let Some(oldest) = snapshots.first() else {
        return Ok(Vec::new());
    };
    let mut holds = vec![false; snapshots.len()];
    let mut mark = |since: Stamp, until: Stamp| {
        let [from, to] =
            [since, until].map(|stamp| snapshots.partition_point(|snapshot| snapshot.at < stamp));
        holds[from.min(to)..to].fill(true);
    };
    let mut position = ExpiryKey {
        until: oldest.at,
        ..ExpiryKey::default()
    };
    let mut budget = MAX_RECORDS;
    while let Some(key) = tables.next_to_expire(&position)? {
        if budget == 0 {
            mark(Stamp::default(), tables.counters()?.last_stamp);
            break;
        }
        budget -= 1;
        let past = tables.past_before(key.directory, &key.name, key.until)?;
        // The entries below a deleted directory have no history entries of their own, so the loop below walks its
        // subtree.
        let is_gone = |ended_by| matches!(ended_by, Change::Deleted | Change::Replaced);
        let past = past.filter(|past| is_gone(past.ended_by) || !past.entry.is_directory());
        let mut entries = Vec::from_iter(past.map(|past| past.entry));
        while let Some(entry) = entries.pop() {
            if entry.size > 0 {
                mark(entry.first(), key.until);
            } else if entry.is_directory() {
                let children = tables.children(entry.inode, "", budget + 1)?;
                if children.len() > budget {
                    mark(Stamp::default(), key.until);
                    budget = 0;
                    break;
                }
                budget -= children.len();
                entries.extend(children.into_iter().map(|(_, child)| child));
            }
        }
        position = key;
    }
    let holding = snapshots.into_iter().zip(holds).filter(|(_, holds)| *holds);
    Ok(holding.map(|(snapshot, _)| snapshot.name).collect())
}
