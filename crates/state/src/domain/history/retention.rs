//! Gives a directory its own retention, and chooses the history entries that expire because of it.
//!
//! The leader's upkeep has one cursor for each length of retention. It follows the history at that distance, and looks
//! at each entry once. The chosen entries expire with `ExpireEarly`, so reads of earlier moments in those directories
//! are refused.
//!
//! Invariant: if several directories above an entry have a retention, the shortest applies.

use std::collections::BTreeMap;

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use super::expiry::{can_expire_early, horizon_for};
use super::past::ChangeContext;
use crate::domain::command::{Applied, Outcome, Refusal, Target};
use crate::domain::state::{Directory, Right, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::domain::tree::walk::{LastLink, allowed, place_of};

/// How many records one call reads for each cursor.
const SLICE: usize = 2000;

pub(crate) fn set<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    keep_ms: Option<u64>,
) -> Result<Applied, T::Error> {
    let demand = context.access.to(Right::Administer);
    let place = place_of(tables, demand, target, Stamp::PRESENT, LastLink::Follow)?;
    let place = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    let Some(entry) = place.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {target}"))));
    };
    let Some(record) = tables.directory(entry.inode)? else {
        return Ok(Err(refusals::not_a_directory(target).into()));
    };
    tables.put_directory(entry.inode, &Directory { keep_ms, ..record })?;
    let mut counters = tables.counters()?;
    counters.last_retention = context.stamp;
    tables.put_counters(counters)?;
    tables.note_change(place.directory, &[&place.name])?;
    Ok(Ok(Outcome::Changed))
}

/// What the leader remembers between two searches for entries whose retention has passed.
#[derive(Debug, Default)]
pub struct Retentions {
    /// The `Counters::last_retention` for which the cursors were made.
    known: Stamp,
    /// The directory at which the search for retentions continues.
    unread: Option<InodeId>,
    /// The cursor for each retention, in milliseconds.
    cursors: BTreeMap<u64, ExpiryKey>,
}

impl Retentions {
    /// Returns the shortest retention that is longer than 0, in milliseconds.
    pub fn shortest_ms(&self) -> Option<u64> {
        self.cursors.keys().copied().find(|keep_ms| *keep_ms > 0)
    }

    /// Reads the next records, and adds the entries that expire to `chosen`. Returns whether more is to be read.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(&mut self, tables: &T, chosen: &mut Vec<ExpiryKey>) -> Result<bool, T::Error> {
        let counters = tables.counters()?;
        if counters.last_retention != self.known {
            self.known = counters.last_retention;
            self.unread = Some(InodeId::ROOT);
            self.cursors.clear();
        }
        if let Some(from) = self.unread {
            let directories = tables.directories_from(from, SLICE)?;
            for &directory in &directories {
                if let Some(keep_ms) = tables.directory(directory)?.and_then(|record| record.keep_ms) {
                    self.cursors.insert(keep_ms, ExpiryKey::default());
                }
            }
            self.unread = directories.last().map(|last| InodeId(last.0 + 1));
            return Ok(true);
        }
        let mut has_more = false;
        for (&keep_ms, cursor) in &mut self.cursors {
            let until = horizon_for(tables, counters.served_ms, keep_ms)?;
            let mut read = 0;
            while read < SLICE
                && let Some(key) = tables.next_to_expire(cursor)?.filter(|key| key.until <= until)
            {
                read += 1;
                if has_retention(tables, key.directory, keep_ms)? && can_expire_early(tables, &key)?.is_some()
                {
                    chosen.push(key.clone());
                }
                *cursor = key;
            }
            has_more |= read == SLICE;
        }
        Ok(has_more)
    }
}

/// Returns whether `directory` or one above it has the retention `keep_ms`.
fn has_retention<T: ReadTables>(tables: &T, mut directory: InodeId, keep_ms: u64) -> Result<bool, T::Error> {
    while let Some(record) = tables.directory(directory)? {
        if record.keep_ms == Some(keep_ms) {
            return Ok(true);
        }
        directory = record.parent;
    }
    Ok(false)
}
