//! Chooses the versions that `thinning` drops. The leader's upkeep calls this module; `apply` does not.
//!
//! Two cursors follow the history in the order in which its entries ended:
//!
//! - One follows an hour behind, and looks at each version once. It chooses the version if the name got
//!   [`KEPT_SAVES`] more versions within that hour. So a document that a person saves keeps every save.
//! - The other follows closely, and only counts. A name with more than [`MAX_SAVES`] versions in one hour loses the
//!   oldest of them at once, because a database can create and delete its journal 170 times a second.
//!
//! Invariant: only saves count against a save. So neither `chmod` nor the steps of a slow save push out a good version.

use std::collections::BTreeMap;

use minfs_proto::ids::InodeId;

use super::expiry::horizon_for;
use super::lineage::past_at;
use super::thinning::{is_save, thinning_of};
use crate::domain::state::{PastEntry, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables};

/// A version stays if fewer than this many follow it within an hour.
pub const KEPT_SAVES: usize = 32;

/// How many versions of one name are kept during their first hour.
pub const MAX_SAVES: usize = 1000;

const HOUR_MS: u64 = 3_600_000;

/// The versions of a name are counted again after it has got this many more.
const RECOUNT: u32 = 100;

/// The maximum number of names for which new versions are counted.
const MAX_NAMES: usize = 50_000;

/// About how many records one call reads for each cursor.
const SLICE: usize = 10_000;

/// The versions that follow a version.
#[derive(Default)]
struct Successors {
    saves: usize,
    all: usize,
}

impl Successors {
    fn add(&mut self, past: &PastEntry) {
        self.saves += usize::from(is_save(past));
        self.all += 1;
    }

    fn reach(&self, limit: usize, past: &PastEntry) -> bool {
        let count = if is_save(past) { self.saves } else { self.all };
        count >= limit
    }
}

/// What the leader remembers between two searches for versions to drop.
#[derive(Debug)]
pub struct BusyNames {
    aged: ExpiryKey,
    /// Takes the place of `aged` while the history has too many records.
    early: Option<ExpiryKey>,
    fresh: ExpiryKey,
    /// How many versions each name has got since its versions were last counted.
    new_versions: BTreeMap<(InodeId, String), u32>,
}

impl BusyNames {
    /// Begins two hours back. Hours are measured in the time for which leaders have served, so the previous leader has
    /// looked at everything before that.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn new<T: ReadTables>(tables: &T) -> Result<Self, T::Error> {
        let start = ExpiryKey {
            until: horizon_for(tables, tables.counters()?.served_ms, 2 * HOUR_MS)?,
            ..ExpiryKey::default()
        };
        Ok(BusyNames {
            aged: start.clone(),
            early: None,
            fresh: start,
            new_versions: BTreeMap::new(),
        })
    }

    /// Reads the next part of the history, and adds the versions to drop to `chosen`. Returns whether more is to be read.
    /// If `is_short` is set, the history has too many records, and no version is spared for its first hour.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(
        &mut self,
        tables: &T,
        now_ms: i64,
        is_short: bool,
        chosen: &mut Vec<ExpiryKey>,
    ) -> Result<bool, T::Error> {
        #[cfg(feature = "planted-bugs")]
        let is_short = is_short || minfs_proto::planted::is_planted("thin-in-first-hour");
        let has_more = if is_short {
            // The first cursor stays, because the newest versions may get their successors later.
            let early = self.early.get_or_insert_with(|| self.aged.clone());
            read_aged(tables, now_ms, early, Stamp::PRESENT, chosen)?
        } else {
            self.early = None;
            let until = horizon_for(tables, tables.counters()?.served_ms, HOUR_MS)?;
            read_aged(tables, now_ms, &mut self.aged, until, chosen)?
        };
        Ok(self.read_fresh(tables, now_ms, chosen)? || has_more)
    }

    fn read_fresh<T: ReadTables>(
        &mut self,
        tables: &T,
        now_ms: i64,
        chosen: &mut Vec<ExpiryKey>,
    ) -> Result<bool, T::Error> {
        let mut busy = BTreeMap::new();
        let mut read = 0;
        while read < SLICE
            && let Some(key) = tables.next_to_expire(&self.fresh)?
        {
            read += 1;
            let count = self
                .new_versions
                .entry((key.directory, key.name.clone()))
                .or_default();
            *count += 1;
            if *count >= RECOUNT {
                busy.insert((key.directory, key.name.clone()), key.until);
            }
            self.fresh = key;
        }
        for (place, until) in busy {
            self.new_versions.remove(&place);
            choose_surplus(tables, now_ms, place, until, chosen)?;
        }
        // Halving keeps the busy names, and forgets the many names that change once.
        while self.new_versions.len() > MAX_NAMES {
            self.new_versions.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
        }
        Ok(read == SLICE)
    }
}

/// Moves `cursor` toward `until`, and chooses the superseded versions on its way. Returns whether more is to be read.
fn read_aged<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    cursor: &mut ExpiryKey,
    until: Stamp,
    chosen: &mut Vec<ExpiryKey>,
) -> Result<bool, T::Error> {
    let mut work = 0;
    while work < SLICE {
        let Some(key) = tables.next_to_expire(cursor)?.filter(|key| key.until <= until) else {
            return Ok(false);
        };
        work += 1;
        if is_superseded(tables, now_ms, &key, &mut work)? {
            chosen.push(key.clone());
        }
        *cursor = key;
    }
    Ok(true)
}

/// Returns whether two stamps are at most an hour apart, by the real time.
fn is_within_hour<T: ReadTables>(tables: &T, one: Stamp, other: Stamp) -> Result<bool, T::Error> {
    let corrections = tables.counters()?.corrections;
    Ok(corrections.time_of(one).abs_diff(corrections.time_of(other)) <= HOUR_MS)
}

/// Returns whether the entry at `key` can be dropped, and [`KEPT_SAVES`] versions followed it within an hour. Adds the
/// number of records that it reads to `work`.
fn is_superseded<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    key: &ExpiryKey,
    work: &mut usize,
) -> Result<bool, T::Error> {
    #[cfg(feature = "planted-bugs")]
    if minfs_proto::planted::is_planted("never-thin") {
        return Ok(false);
    }
    let Some(past) = past_at(tables, key)? else {
        return Ok(false);
    };
    let mut successors = Successors::default();
    let mut after = key.until;
    while !successors.reach(KEPT_SAVES, &past) {
        *work += 1;
        match tables.next_past(key.directory, &key.name, after)? {
            Some((name, next)) if name == key.name && is_within_hour(tables, key.until, next.until)? => {
                successors.add(&next);
                after = next.until;
            }
            Some(_) | None => return Ok(false),
        }
    }
    Ok(thinning_of(tables, now_ms, key)?.is_some())
}

/// Chooses the versions of a name that have [`MAX_SAVES`] successors in the hour before `newest`.
fn choose_surplus<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    (directory, name): (InodeId, String),
    newest: Stamp,
    chosen: &mut Vec<ExpiryKey>,
) -> Result<(), T::Error> {
    /// Ends the search in a directory that keeps all versions.
    const MAX_READ: usize = 3 * SLICE;
    let mut successors = Successors::default();
    let mut until = newest;
    while successors.all < MAX_READ
        && let Some(past) = tables.past_before(directory, &name, until)?
        && is_within_hour(tables, past.until, newest)?
    {
        if successors.reach(MAX_SAVES, &past) {
            let key = ExpiryKey {
                until: past.until,
                directory,
                name: name.clone(),
            };
            if thinning_of(tables, now_ms, &key)?.is_some() {
                chosen.push(key);
            } else if past.role.kept {
                break;
            }
        }
        successors.add(&past);
        until = past.until.before();
    }
    Ok(())
}
