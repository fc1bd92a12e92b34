//! Orders to write files anew: those that old clients cannot read, and those of many pieces. The new version has the same
//! content in one piece. It replaces the old one only if nobody changed the file meanwhile.
//!
//! A DataServer does not say when a rewrite fails. So it gets the next order when its file is done, or after [`PATIENCE`]: it
//! keeps a queue. A file that is not done is ordered again after a pause that grows with each attempt.
//!
//! Invariants: a file is ordered only if [`is_worth_rewriting`]. The work for one heartbeat is bounded, and no file delays the
//! others for longer than [`PATIENCE`].

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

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
use crate::unix_ms;

#[cfg(test)]
mod tests;

/// How long a DataServer gets no other order while its file is not done.
const PATIENCE: Duration = Duration::from_secs(3);

/// A first attempt has failed after this time, and that which the file takes at [`MIN_RATE`] bytes per second. Each further attempt
/// gets four times as long.
const TIMEOUT: Duration = Duration::from_secs(600);
const MIN_RATE: u64 = 8 << 20;

/// A file that is not worth a rewrite is looked at again after this time: its blocks may be in the next report. The time doubles up
/// to [`TIMEOUT`].
const RECHECK: Duration = Duration::from_millis(250);

/// A file that a mount has written is left alone for so many milliseconds. The next write would make the rewrite fail.
const QUIET_MS: u64 = 5000;

/// The most blocks and runs of a file. The DataServer has the places of all blocks in memory.
const MAX_BLOCKS: u64 = 1 << 18;
const MAX_RUNS: usize = 20_480;

/// A file that names blocks more than once, or has holes, needs more space afterwards: at most [`MAX_GROWTH`] times as much, unless it has at
/// most [`SMALL`] bytes.
const MAX_GROWTH: u64 = 4;
const SMALL: u64 = 64 << 20;

/// The new replicas may take one part in so many of the free space.
const SPACE_SHARE: u64 = 4;

/// The search of one heartbeat ends after about so many records. A file counts as [`FILE`] records.
const SEARCHED: usize = 4096;
const FILE: usize = 4;

/// The most files whose attempts are remembered.
const MAX_REMEMBERED: usize = 100_000;

/// The directory of a file, and its name there.
type Place = (InodeId, String);

/// What a leader remembers of its orders.
#[derive(Debug, Default)]
pub struct Rewrites {
    /// Where the search for each DataServer stands, and when it got the order for the file there.
    searches: BTreeMap<ServerId, (Place, Option<Instant>)>,
    attempts: HashMap<InodeId, Attempts>,
}

/// What became of one version of a file.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    version: Stamp,
    /// How often it was ordered, and how often it was not worth it.
    ordered: u32,
    skipped: u32,
    /// It is left alone until then.
    due: Instant,
    /// So is a new version, until the last attempt should have ended. Else a file that changes often keeps all DataServers busy.
    busy_until: Instant,
}

impl Rewrites {
    /// The attempts with this version of a file, if the next one is due.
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
            let (due, busy_until) = (attempts.busy_until, attempts.busy_until);
            *attempts = Attempts {
                due,
                busy_until,
                ..none
            };
        }
        (attempts.due <= now).then_some(attempts)
    }

    /// The path of the next file for a DataServer.
    fn next(
        &mut self,
        state: &StateView<'_>,
        stock: &Stock,
        server: ServerId,
        now: Instant,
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
        let (mut work, mut first, mut path) = (0, None, None);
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
            path = self.order(state, stock, &place, now, &mut work)?;
        }
        self.searches
            .insert(server, (place, path.is_some().then_some(now)));
        Ok(path)
    }

    /// The path of the file at `place`, if it is to be ordered now. Adds the records that it reads to `work`.
    fn order(
        &mut self,
        state: &StateView<'_>,
        stock: &Stock,
        place: &Place,
        now: Instant,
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
        // The directory may be deep, or below a deleted one.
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
        if !is_worth_rewriting(state, stock, &file, work)? || directory()?.is_err() {
            attempts.due = now + (RECHECK * (1 << attempts.skipped.min(16))).min(TIMEOUT);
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

/// Whether a rewrite can succeed, and takes little of the memory and the space that all users share. Adds the records that it reads
/// to `work`.
fn is_worth_rewriting(
    state: &StateView<'_>,
    stock: &Stock,
    file: &Entry,
    work: &mut usize,
) -> Result<bool, StorageError> {
    if file.origin.writer.is_some() && unix_ms().abs_diff(file.since.ms()) < QUIET_MS {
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
    // Each run counts once, however often the file has it.
    let (mut next, mut runs, mut bytes, mut replicas) = (0, 0, 0u64, 1);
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
    /// The next order of this kind for a DataServer, if there is one.
    pub(in crate::data_servers) fn next_rewrite(
        &mut self,
        server: ServerId,
        now: Instant,
    ) -> Option<DataServerCommand> {
        let failed = |error: &StorageError| log::error!("cannot read which files to write anew: {error}");
        let first = self
            .state
            .read(|state| state.next_rewrite(&(InodeId::NONE, String::new())));
        first.inspect_err(failed).ok()??;
        let stock = self.stock(now)?;
        let rewrites = &mut self.view.as_mut()?.rewrites;
        let found = self.state.read(|state| rewrites.next(state, &stock, server, now));
        let path = found.inspect_err(failed).ok()??;
        Some(DataServerCommand::Rewrite { path })
    }
}
