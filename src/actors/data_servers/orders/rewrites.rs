//! Orders DataServers to rewrite files that old clients cannot read, or that are fragmented into many pieces. The new
//! version has the same content in consecutive blocks. It replaces the old version only if the file has not changed
//! meanwhile.
//!
//! A DataServer does not report a failed rewrite. So it gets its next order when its current file is done, or at the
//! latest after [`PATIENCE`]. An early order is harmless, because the DataServer queues its orders. A file that is
//! still not rewritten is ordered again, after a pause that grows with each attempt.
//!
//! Invariants: a rewrite is ordered only if [`is_worth_rewriting`] agrees. The work per heartbeat is bounded, and no
//! file delays other files for longer than [`PATIENCE`].

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use minfs_net::Backoff;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::blocks::extents::stored_runs;
use minfs_state::domain::state::{Entry, Stamp, Storage};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, path_of, place_of};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::data_servers::DataServersActor;
use crate::data_servers::messages::DataServerCommand;
use crate::data_servers::reports::Stock;

#[cfg(test)]
mod tests;

/// How long the leader waits for a DataServer to finish a rewrite before it orders the next one anyway.
const PATIENCE: Duration = Duration::from_secs(3);

/// The first attempt at a rewrite counts as failed after this time, plus the time needed to transfer the file at
/// [`MIN_RATE`] bytes per second. Each further attempt gets four times as long.
const TIMEOUT: Duration = Duration::from_mins(10);
const MIN_RATE: u64 = 8 << 20;

/// The delay before a skipped file is examined again, since its blocks may appear in the next report. The delay doubles
/// each time, up to [`TIMEOUT`].
const RECHECK: Duration = Duration::from_millis(250);

/// How long after a write through a mount a file is not rewritten, in milliseconds. Another write would make the
/// rewrite fail.
const QUIET_MS: u64 = 5000;

/// A file with more blocks than this, or with more than `MAX_RUNS` block runs, is not rewritten. The DataServer must
/// hold the locations of all its blocks in memory.
const MAX_BLOCKS: u64 = 1 << 18;
const MAX_RUNS: usize = 20_480;

/// A file that has holes, or uses a block more than once, needs more space after a rewrite. It is rewritten only if its
/// space grows by at most this factor, or if it has at most [`SMALL`] bytes.
const MAX_GROWTH: u64 = 4;
const SMALL: u64 = 64 << 20;

/// The replicas of a rewritten file may use at most `1 / SPACE_SHARE` of the free space.
const SPACE_SHARE: u64 = 4;

/// Roughly how many records are read per heartbeat in search of a file to rewrite. Each file counts as [`FILE`]
/// records.
const SEARCHED: usize = 4096;
const FILE: usize = 4;

/// The maximum number of files whose rewrite attempts are remembered.
const MAX_REMEMBERED: usize = 100_000;

/// The directory of a file, and its name there.
type FileKey = (InodeId, String);

/// The leader's in-memory progress of ordering rewrites.
#[derive(Debug, Default)]
pub struct Rewrites {
    /// For each DataServer, the file at which the search stopped, and the time at which a rewrite of that file was
    /// ordered, if it was.
    searches: BTreeMap<ServerId, (FileKey, Option<Instant>)>,
    attempts: HashMap<InodeId, Attempts>,
}

/// The attempts to rewrite one version of a file.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    version: Stamp,
    /// How often a rewrite of this version was ordered.
    ordered: u32,
    /// How often this version was examined and found not worth rewriting.
    skipped: u32,
    /// The earliest time at which this version is examined again.
    due: Instant,
    /// When the last attempt should have finished. Even a new version of the file is not rewritten before then.
    /// Otherwise a file that changes often would keep all DataServers busy.
    busy_until: Instant,
}

impl Rewrites {
    /// Returns the record of attempts for this version of `file`, or `None` if the next attempt is not due yet.
    fn due(&mut self, file: &Entry, now: Instant) -> Option<&mut Attempts> {
        if self.attempts.len() >= MAX_REMEMBERED {
            self.attempts.clear();
        }
        let none = Attempts {
            version: file.since,
            ordered: 0,
            skipped: 0,
            due: now,
            busy_until: now,
        };
        let attempts = self.attempts.entry(file.inode).or_insert(none);
        if attempts.version != file.since {
            let due = attempts.busy_until;
            let busy_until = attempts.busy_until;
            *attempts = Attempts {
                due,
                busy_until,
                ..none
            };
        }
        (attempts.due <= now).then_some(attempts)
    }

    /// Searches for the next file that `server` should rewrite, and returns its path. `now_ms` is the cluster's
    /// time.
    fn next(
        &mut self,
        state: &StateView<'_>,
        stock: &Stock,
        server: ServerId,
        now: Instant,
        now_ms: i64,
    ) -> Result<Option<String>, StorageError> {
        let start = || (InodeId::NONE, String::new());
        let (mut place, ordered) = self.searches.get(&server).cloned().unwrap_or((start(), None));
        if ordered.is_some_and(|ordered| now.saturating_duration_since(ordered) < PATIENCE)
            && state
                .entry(place.0, &place.1)?
                .is_some_and(|file| file.needs_rewrite())
        {
            return Ok(None);
        }
        let mut work = 0;
        let mut first = None;
        let mut path = None;
        while work < SEARCHED && path.is_none() {
            let next = match state.next_rewrite(&place)? {
                None => state.next_rewrite(&start())?,
                next => next,
            };
            let Some(next) = next.filter(|next| first.as_ref() != Some(next)) else {
                break;
            };
            first.get_or_insert_with(|| next.clone());
            place = next;
            path = self.order(state, stock, &place, now, now_ms, &mut work)?;
        }
        self.searches
            .insert(server, (place, path.is_some().then_some(now)));
        Ok(path)
    }

    /// Returns the path of the file at `place` if its rewrite should be ordered, and records the attempt. Adds the
    /// number of records read to `work`.
    fn order(
        &mut self,
        state: &StateView<'_>,
        stock: &Stock,
        place: &FileKey,
        now: Instant,
        now_ms: i64,
        work: &mut usize,
    ) -> Result<Option<String>, StorageError> {
        *work += FILE;
        let Some(file) = state.entry(place.0, &place.1)? else {
            return Ok(None);
        };
        *work += file.pieces().len() / 16;
        let Some(attempts) = self.due(&file, now) else {
            return Ok(None);
        };
        // Charge extra work for resolving the directory, which may be deeply nested or lie below a deleted directory.
        *work += 16 * FILE;
        let directory = || {
            place_of(
                state,
                Demand::UNCHECKED,
                &place.0.into(),
                Stamp::PRESENT,
                LastLink::Keep,
            )
        };
        if !is_worth_rewriting(state, stock, &file, now_ms, work)? || directory()?.is_err() {
            attempts.due = now + Backoff::new(RECHECK, TIMEOUT).after(attempts.skipped);
            attempts.skipped = attempts.skipped.saturating_add(1);
            return Ok(None);
        }
        let transfer = Duration::from_secs(file.size / MIN_RATE);
        attempts.busy_until = now + PATIENCE + transfer;
        attempts.due = now + (TIMEOUT + transfer) * 4u32.pow(attempts.ordered.min(5));
        attempts.ordered += 1;
        let directory = path_of(state, place.0)?;
        Ok(Some(format!("{}/{}", directory.trim_end_matches('/'), place.1)))
    }
}

/// Returns whether a rewrite of `file` can succeed without using too much of the cluster's memory and disk space. Adds
/// the number of records read to `work`.
fn is_worth_rewriting(
    state: &StateView<'_>,
    stock: &Stock,
    file: &Entry,
    now_ms: i64,
    work: &mut usize,
) -> Result<bool, StorageError> {
    if file.origin.writer.is_some() && now_ms.abs_diff(file.since.ms()) < QUIET_MS {
        return Ok(false);
    }
    let mut pieces = file.pieces().to_vec();
    if pieces
        .iter()
        .fold(0u64, |all, piece| all.saturating_add(piece.count))
        > MAX_BLOCKS
    {
        return Ok(false);
    }
    pieces.sort_unstable_by_key(|piece| piece.first);
    // Count each block run only once, even if the file uses it several times.
    let mut next = 0;
    let mut runs = 0;
    let mut bytes = 0u64;
    let mut replicas = 1;
    for piece in pieces {
        next = next.max(piece.first.0);
        while next < piece.blocks().end {
            (runs, *work) = (runs + 1, *work + 1);
            let Some(used) = state.run(BlockId(next))?.filter(|_| runs <= MAX_RUNS) else {
                return Ok(false);
            };
            next += used.run.count;
            let is_patched = used.storage() == Storage::Patched;
            for stored in stored_runs(state, used) {
                let (_, used) = stored?;
                (runs, *work) = (runs + usize::from(is_patched), *work + usize::from(is_patched));
                let blocks = used.run.first.0..used.run.first.0 + used.run.count;
                if runs > MAX_RUNS
                    || stock.replicas_of(&blocks)
                        < used.run.count * used.run.scheme.map_or(1, |it| it.data() as u64)
                {
                    return Ok(false);
                }
                bytes = bytes.saturating_add(used.bytes_in(blocks));
                replicas = replicas.max(used.run.servers.len().min(used.run.replication as usize) as u64);
            }
        }
    }
    let grows_little = file.size <= SMALL.max(bytes.saturating_mul(MAX_GROWTH));
    Ok(grows_little && file.size.saturating_mul(replicas) <= stock.free_space / SPACE_SHARE)
}

impl DataServersActor {
    /// Returns the next `Rewrite` order for a DataServer, if any file is due.
    pub(in crate::data_servers) fn next_rewrite(
        &mut self,
        server: ServerId,
        now: Instant,
    ) -> Option<DataServerCommand> {
        let failed = |error: &StorageError| log::error!("cannot read which files to defragment: {error}");
        let first = self
            .state
            .read(|state| state.next_rewrite(&(InodeId::NONE, String::new())));
        first.inspect_err(failed).ok()??;
        let stock = self.stock(now)?;
        let rewrites = &mut self.view.as_mut()?.rewrites;
        let now_ms = self.clock.unix_ms();
        let found = self
            .state
            .read(|state| rewrites.next(state, &stock, server, now, now_ms));
        let path = found.inspect_err(failed).ok()??;
        Some(DataServerCommand::Rewrite { path })
    }
}
