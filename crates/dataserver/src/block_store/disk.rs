//! Detects failures of the disk that holds the data directory.
//!
//! The store runs every write through [`Disk::write`] or [`Disk::flush`]. In addition, [`Disk::watch`] probes the disk
//! regularly, so that an idle DataServer notices a failure too. The disk counts as failed in these cases:
//!
//! - A write or flush fails for a reason other than a lack of space, memory or file descriptors.
//! - The file with the DataServer's id cannot be read. A read error in one block only marks that block as damaged.
//! - The data directory's path leads to a different directory, for example after `umount -l`.
//! - A write is waiting, and no flush completes for [`HANG`].
//!
//! Invariant: no block is written to or deleted from a failed disk. The disk counts as healthy again when a probe
//! succeeds after a waiting period without errors.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::data_servers::hangs::{INTERVAL, SILENCE};
use minfs_daemon::disk::durable;
use minfs_proto::data::reports::BlockChanges;
use minfs_proto::ids::BlockId;
use rustix::io::Errno;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::index::Blocks;
use super::layout::Layout;

/// The file in the data directory that a probe writes.
pub(super) const PROBE: &str = "probe";

/// The disk counts as failed if a write is waiting and no flush completes for this long.
const HANG: Duration = Duration::from_secs(10);
/// The interval for probing a failed disk, and for checking on a probe that has not finished.
const TICK: Duration = Duration::from_secs(1);
/// The bounds of the time for which a disk counts as failed after its last error. The time doubles whenever a real
/// write fails although probes succeed, because the next write will probably fail too.
const MIN_PROBATION: Duration = Duration::from_secs(2);
const MAX_PROBATION: Duration = Duration::from_secs(45);

/// What is wrong with a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskFailure {
    /// The message of the error that made the disk count as failed or unreadable. It is shown to operators.
    pub why: String,
    /// Whether the blocks on the failed disk can still be read.
    pub readable: bool,
}

/// The health of the disk of one data directory.
#[derive(Debug)]
pub(crate) struct Disk {
    dir: PathBuf,
    /// The device and the inode of the directory that was opened.
    opened: (u64, u64),
    /// The block index, whose watchers are notified when the disk's health changes the block report.
    blocks: Arc<Blocks>,
    state: Mutex<State>,
    probe_now: Notify,
}

#[derive(Debug)]
struct State {
    failure: Option<DiskFailure>,
    last_error: Instant,
    probation: Duration,
    /// The blocks that could not be deleted because the disk failed. They are omitted from reports, so that the leader
    /// can finish its repair.
    given_up: BTreeSet<u64>,
    /// The start times of the running writes, oldest first.
    running: BTreeMap<u64, Instant>,
    next_write: u64,
    last_flush: Instant,
    /// Whether a writer has given up waiting for the stalled disk, and no flush has completed since.
    abandoned: bool,
}

impl State {
    /// Returns how long the oldest running write has waited without any flush completing.
    fn stalled_for(&self) -> Duration {
        let oldest = self.running.values().next();
        oldest.map_or(Duration::ZERO, |began| (*began).max(self.last_flush).elapsed())
    }
}

impl Disk {
    pub(super) fn new(dir: &Path, blocks: Arc<Blocks>) -> io::Result<Disk> {
        let now = Instant::now();
        Ok(Disk {
            dir: dir.to_owned(),
            opened: identity(dir)?,
            blocks,
            state: Mutex::new(State {
                failure: None,
                last_error: now,
                probation: MIN_PROBATION / 2,
                given_up: BTreeSet::new(),
                running: BTreeMap::new(),
                next_write: 0,
                last_flush: now,
                abandoned: false,
            }),
            probe_now: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning can be ignored, because no code panics while it holds this mutex.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current failure, or `None` if the disk is healthy.
    pub fn failure(&self) -> Option<DiskFailure> {
        self.state().failure.clone()
    }

    /// Fails with [`io::ErrorKind::ReadOnlyFilesystem`] if the disk has failed in any way.
    pub fn check(&self) -> io::Result<()> {
        match &self.state().failure {
            None => Ok(()),
            Some(DiskFailure { why, .. }) => Err(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                format!("the disk has failed: {why}"),
            )),
        }
    }

    /// Whether a write has waited for [`SILENCE`] while nothing was flushed.
    pub fn is_stalled(&self) -> bool {
        self.state().stalled_for() >= SILENCE
    }

    /// Returns whether the disk is still stalled after a writer gave up waiting for it in
    /// [`until_hanging`](Self::until_hanging).
    pub fn is_hanging(&self) -> bool {
        let state = self.state();
        state.abandoned && state.stalled_for() >= SILENCE
    }

    /// Completes once the disk is stalled, so that the caller can stop waiting for its write.
    pub async fn until_hanging(&self) {
        while !self.is_hanging() {
            sleep(INTERVAL).await;
            let mut state = self.state();
            state.abandoned = state.stalled_for() >= SILENCE;
        }
    }

    /// Returns whether the data directory's path leads to a different directory than at startup, as after mounting or
    /// unmounting a disk.
    pub fn is_replaced(&self) -> bool {
        identity(&self.dir).is_ok_and(|now| now != self.opened)
    }

    /// Runs `write`, and marks the disk as failed if its error indicates a faulty disk.
    pub(super) fn write<T>(&self, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.timed(write).inspect_err(|error| {
            if is_failure(error) {
                self.fail(error.to_string(), true);
            }
        })
    }

    /// Runs a write that ends with a flush, and marks the disk as failed if its error indicates a faulty disk. Also
    /// fails if the data directory has been unmounted or replaced.
    pub fn flush(&self, flush: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.write(|| {
            self.check_directory()?;
            flush()?;
            self.flushed();
            self.check_directory()
        })
    }

    fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        let number = {
            let mut state = self.state();
            state.next_write += 1;
            let number = state.next_write;
            state.running.insert(number, Instant::now());
            number
        };
        let result = work();
        self.state().running.remove(&number);
        result
    }

    fn flushed(&self) {
        let mut state = self.state();
        state.last_flush = Instant::now();
        state.abandoned = false;
    }

    /// Checks that the data directory's path still leads to the directory that was opened. If it does not, a missing
    /// file is no evidence that a block is lost.
    pub(super) fn check_directory(&self) -> io::Result<()> {
        let error = match identity(&self.dir) {
            Ok(now) if now == self.opened => return Ok(()),
            Ok(_) => io::Error::other(format!(
                "{} is not the directory that this DataServer opened: its disk was unmounted, or another one was mounted",
                self.dir.display()
            )),
            Err(error) if !is_failure(&error) => return Err(error),
            Err(error) => error,
        };
        self.fail(error.to_string(), false);
        Err(error)
    }

    /// Checks that the disk can be read at all, to distinguish a failed disk from a single damaged block.
    pub(super) fn check_readable(&self) -> io::Result<()> {
        self.check_directory()?;
        let path = self.dir.join("id");
        let read = File::open(&path).and_then(|mut file| {
            drop_cache(&file);
            file.read(&mut [0])
        });
        match read.map_err(|e| durable::with_path(&path, &e)) {
            Err(error) if is_failure(&error) && error.kind() != io::ErrorKind::NotFound => {
                self.fail(error.to_string(), false);
                Err(error)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Marks the disk as failed. Once it is marked unreadable, only a successful probe marks it readable again.
    pub(super) fn fail(&self, why: String, readable: bool) {
        let mut state = self.state();
        let since = std::mem::replace(&mut state.last_error, Instant::now());
        match &state.failure {
            Some(known) if readable || !known.readable => return,
            Some(_) => (),
            None if since.elapsed() > 2 * MAX_PROBATION => state.probation = MIN_PROBATION,
            None => state.probation = (state.probation * 2).min(MAX_PROBATION),
        }
        let serves = if readable {
            "serves those that it has"
        } else {
            "reports none"
        };
        let line = format!("the disk has failed: {why}. This DataServer takes no blocks, and {serves}");
        state.failure = Some(DiskFailure { why, readable });
        drop(state);
        self.blocks.changed();
        self.probe_now.notify_one();
        log::error!("{line}");
    }

    /// If the disk has failed, omits `blocks` from the reports to the leader until the disk works again.
    pub(super) fn give_up(&self, blocks: &[BlockId]) {
        let mut state = self.state();
        if state.failure.is_some() {
            state.given_up.extend(blocks.iter().map(|block| block.0));
            self.blocks.changed();
        }
    }

    /// Returns the blocks that changed since the last call. With `list_from`, adds one page of the full list, starting
    /// at that id. The `doomed` blocks, which are about to be deleted, are named as gone in each report. The leader
    /// relies on that to find all replicas of a block that it seals.
    pub fn take_changes(
        &self,
        list_from: Option<u64>,
        doomed: &BTreeSet<u64>,
    ) -> (BlockChanges, Option<DiskFailure>) {
        let (failure, hidden) = {
            let state = self.state();
            let hidden = state.failure.as_ref().map(|_| state.given_up.clone());
            (state.failure.clone(), hidden.unwrap_or_default())
        };
        let changes = match &failure {
            Some(failure) if !failure.readable => BlockChanges {
                page: Some(0..=u64::MAX),
                ..BlockChanges::default()
            },
            Some(_) | None => {
                let mut index = self.blocks.index();
                let changes = index.take_changes(list_from, &(&hidden | doomed));
                // Include the blocks that are about to be deleted in the next report too, in case their deletion fails.
                index.report_again(doomed.iter().copied());
                changes
            }
        };
        (changes, failure)
    }

    /// Includes `changes` in the next report again, because the leader may not have received them.
    pub fn report_again(&self, changes: &BlockChanges) {
        let named = [&changes.good, &changes.corrupt, &changes.gone]
            .into_iter()
            .flatten();
        // Skip the blocks that belong to this report's page of the full block list, because the leader requests that
        // page again.
        let is_changed = |block: &u64| changes.page.as_ref().is_none_or(|page| !page.contains(block));
        self.blocks
            .index()
            .report_again(named.copied().filter(is_changed));
    }

    /// Probes the disk every `interval`. Runs until it is dropped.
    pub async fn watch(self: Arc<Self>, interval: Duration) {
        loop {
            let (done, mut ended) = oneshot::channel::<()>();
            let disk = self.clone();
            // Use a dedicated thread, because all threads of the blocking pool may be stuck on the disk.
            let probe = std::thread::Builder::new().name("probe".to_owned());
            drop(probe.spawn(move || {
                disk.timed(|| disk.probe());
                drop(done);
            }));
            // Count ticks instead of elapsed time, so that a pause of this process is not mistaken for a hanging disk.
            let mut watched = Duration::ZERO;
            while timeout(TICK, &mut ended).await.is_err() {
                watched += TICK;
                if watched.min(self.state().stalled_for()) >= HANG {
                    let dir = self.dir.display();
                    self.fail(format!("{dir} hangs: nothing was flushed for {HANG:?}"), false);
                    self.state().probation = MIN_PROBATION;
                }
            }
            match self.failure() {
                Some(_) => sleep(TICK).await,
                None => drop(timeout(interval.max(TICK), self.probe_now.notified()).await),
            }
        }
    }

    /// Tests the disk with a read, a write and a flush, and records the result.
    fn probe(&self) {
        let is_readable = self.check_readable().is_ok();
        if is_readable
            && let Some(failure) = &mut self.state().failure
            && !std::mem::replace(&mut failure.readable, true)
        {
            self.blocks.changed();
        }
        let works = is_readable
            && match self.write_probe() {
                Err(error) if is_failure(&error) => {
                    self.fail(error.to_string(), true);
                    false
                }
                Ok(()) | Err(_) => true,
            };
        let mut state = self.state();
        if !works {
            state.probation = MIN_PROBATION;
        } else if state.last_error.elapsed() >= state.probation && state.failure.take().is_some() {
            state.given_up = BTreeSet::new();
            drop(state);
            self.blocks.changed();
            log::warn!("the disk works again: this DataServer takes blocks");
        }
    }

    fn write_probe(&self) -> io::Result<()> {
        let temporary = Layout::new(&self.dir).temporary;
        fs::metadata(&temporary).map_err(|e| durable::with_path(&temporary, &e))?;
        let path = self.dir.join(PROBE);
        let write = || {
            // Overwrite the probe file in place. On most file systems that works even if the disk is full.
            let mut options = File::options();
            let file = options.create(true).truncate(false).write(true).open(&path)?;
            file.write_all_at(&rand::random::<u64>().to_le_bytes(), 0)?;
            file.sync_data()
        };
        write().map_err(|e| durable::with_path(&path, &e))?;
        self.flushed();
        Ok(())
    }
}

fn identity(dir: &Path) -> io::Result<(u64, u64)> {
    let found = fs::metadata(dir).map_err(|e| durable::with_path(dir, &e))?;
    Ok((found.dev(), found.ino()))
}

/// Returns whether `error` indicates a faulty disk, as opposed to an exhausted resource.
fn is_failure(error: &io::Error) -> bool {
    const LACKS: [Errno; 6] = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::FBIG,
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
    ];
    durable::os_error(error).is_some_and(|number| !LACKS.contains(&Errno::from_raw_os_error(number)))
}

/// Evicts a file from the page cache, so that the next read comes from the disk. After a failed flush, the page cache
/// can contain data that never reached the disk.
pub(super) fn drop_cache(file: &File) {
    // Ignore errors: a file system that does not support this advice has no such cache.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_something_is_no_failure_of_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        for (number, fails) in [
            (Errno::NOSPC, false),
            (Errno::DQUOT, false),
            (Errno::MFILE, false),
            (Errno::IO, true),
            (Errno::ROFS, true),
        ] {
            let disk = Disk::new(dir.path(), Arc::default()).unwrap();
            let error = durable::with_path(dir.path(), &number.into());
            disk.flush(|| Err(error)).unwrap_err();
            assert_eq!(disk.failure().is_some(), fails, "{number}");
        }
    }

    #[test]
    fn a_failure_that_no_probe_shows_lasts_longer_each_time() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("tmp")).unwrap();
        let disk = Disk::new(dir.path(), Arc::default()).unwrap();
        for seconds in [2, 4, 8] {
            disk.fail("an error".to_owned(), true);
            for is_over in [false, true] {
                disk.state().last_error -= Duration::from_secs(seconds / 2);
                disk.probe();
                assert_eq!(disk.failure().is_none(), is_over, "{seconds}");
            }
        }
    }
}
