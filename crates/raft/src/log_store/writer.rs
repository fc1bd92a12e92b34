//! The thread that writes and flushes the log. The log store queues jobs for it.
//!
//! Small writes go into space that was prefilled with zeros, called the *reserve*. A flush then changes neither the
//! file's size nor its allocated blocks, and takes about half the time (`docs/decisions/0029-own-log.md`).
//!
//! [`tail`](super::tail) relies on these invariants:
//!
//! - A write begins only after the previous write is flushed.
//! - Only zeros follow the last write.
//! - A file is truncated to its records and flushed before the next file is created.
//! - After an error, nothing more is written or flushed, and all jobs fail.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use minfs_daemon::disk::durable;
use minfs_daemon::disk::slow_disk::SlowDisk;
use minfs_daemon::observability::metrics::Durations;
use tokio::sync::watch;

use super::{LogLimits, chunks, in_dir};

/// The maximum number of zero bytes that are prefilled after the last record.
const MAX_RESERVE: u64 = 2 << 20;
/// The prefill is also limited to this many bytes for each record that one log file may hold.
const RESERVE_PER_RECORD: u64 = 256;

/// The zeros are prefilled in this many steps, so that a new job waits for at most one step.
const STEPS: u64 = 8;

/// Zeros are prefilled after no job has arrived for this long, so that prefilling does not delay a burst of writes.
const IDLE: Duration = Duration::from_millis(20);

/// A write of more than this many bytes does not trigger prefilling. For such large writes, writing zeros first would
/// cost more than it saves.
const MAX_SMALL_WRITE: usize = 32 << 10;

/// Zeros are written page by page. After a larger write, Linux caches them in larger units, which makes each flush slower.
const PAGE: usize = 4096;

/// A flush of the log that takes longer is reported in the server's log, because all changes wait for it.
const SLOW_FLUSH: Duration = Duration::from_secs(1);

/// Gets the result of a write, after its flush.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Records that share a flush.
pub struct Write {
    pub bytes: Vec<u8>,
    pub callbacks: Vec<Callback>,
    /// Whether the write ends with entries, in which case more entries may be added to it.
    pub has_entries: bool,
    begun: Instant,
}

impl Write {
    pub fn new() -> Self {
        Write {
            bytes: Vec::new(),
            callbacks: Vec::new(),
            has_entries: false,
            begun: Instant::now(),
        }
    }
}

/// What the thread does next.
pub enum Job {
    Write(Write),
    /// Ends the newest file and makes the next one.
    NextChunk,
    /// Deletes the file that begins at this byte offset of the whole log.
    Delete(u64),
    Stop,
}

/// The jobs that have not begun. The log store limits their bytes.
type Jobs = Mutex<VecDeque<Job>>;

fn lock(jobs: &Jobs) -> MutexGuard<'_, VecDeque<Job>> {
    jobs.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The handle of the writer thread. Dropping it waits until all queued jobs are done.
pub struct Writer {
    jobs: Arc<Jobs>,
    thread: Option<JoinHandle<()>>,
    /// The byte offset up to which the log is flushed. The channel is closed after a write error.
    pub flushed: watch::Receiver<u64>,
}

impl Writer {
    /// Starts the thread, which continues the log at `end` in the file that begins at `chunk`. Both are byte offsets in
    /// the whole log. First truncates the file at `end` and flushes it, because a killed process may have left
    /// unflushed records.
    pub fn start(
        dir: Arc<Path>,
        chunk: u64,
        end: u64,
        limits: &LogLimits,
        flushes: Durations,
    ) -> io::Result<Writer> {
        let reserve = (limits.chunk_records as u64)
            .saturating_mul(RESERVE_PER_RECORD)
            .min(MAX_RESERVE);
        let newest = Newest::open(&dir, chunk, end - chunk, reserve)?;
        let (progress, flushed) = watch::channel(end);
        let jobs = Arc::<Jobs>::default();
        let worker = Worker {
            dir,
            jobs: jobs.clone(),
            flushes,
            slow: SlowDisk::default(),
        };
        let thread = thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || worker.run(newest, progress))?;
        Ok(Writer {
            jobs,
            thread: Some(thread),
            flushed,
        })
    }

    /// Adds a job, and wakes the thread.
    pub fn push(&self, job: Job) {
        lock(&self.jobs).push_back(job);
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    /// Removes the last job from the queue and returns it, if it is a write to which more entries can be added.
    pub fn take_open_write(&self) -> Option<Write> {
        let mut jobs = lock(&self.jobs);
        match jobs.pop_back()? {
            Job::Write(write) if write.has_entries => Some(write),
            other => {
                jobs.push_back(other);
                None
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.push(Job::Stop);
        // A panic of the thread is in the server's log already.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

struct Worker {
    dir: Arc<Path>,
    jobs: Arc<Jobs>,
    flushes: Durations,
    slow: SlowDisk,
}

impl Worker {
    fn run(self, mut newest: Newest, progress: watch::Sender<u64>) {
        let Err(error) = self.work(&mut newest, progress) else {
            // If this fails, the next start removes the zeros.
            return drop(newest.cut());
        };
        log::error!("{}", in_dir(&self.dir, &error));
        loop {
            match self.next() {
                Job::Write(write) => self.answer(write, Err(&error)),
                Job::NextChunk | Job::Delete(_) => (),
                Job::Stop => return,
            }
        }
    }

    /// Does jobs until one fails or the log is closed.
    fn work(&self, newest: &mut Newest, progress: watch::Sender<u64>) -> io::Result<()> {
        loop {
            while newest.lacks_reserve() && self.stays_idle() && newest.fill()? {
                newest.flush()?;
            }
            match self.next() {
                Job::Write(write) => {
                    let result = newest.write(&write.bytes);
                    self.answer(write, result.as_ref().copied());
                    result?;
                    progress.send_replace(newest.end());
                }
                Job::NextChunk => {
                    newest.cut()?;
                    *newest = Newest::open(&self.dir, newest.end(), 0, newest.reserve)?;
                }
                Job::Delete(chunk) => chunks::delete(&self.dir, chunk)?,
                Job::Stop => return Ok(()),
            }
        }
    }

    /// Waits for a job for [`IDLE`]. Returns whether none came.
    fn stays_idle(&self) -> bool {
        let until = Instant::now() + IDLE;
        while lock(&self.jobs).is_empty() {
            match until.checked_duration_since(Instant::now()) {
                Some(left) => thread::park_timeout(left),
                None => return true,
            }
        }
        false
    }

    fn next(&self) -> Job {
        loop {
            if let Some(job) = lock(&self.jobs).pop_front() {
                return job;
            }
            thread::park();
        }
    }

    fn answer(&self, write: Write, result: Result<(), &io::Error>) {
        let took = write.begun.elapsed();
        for callback in write.callbacks {
            callback(result.map_err(|e| in_dir(&self.dir, e)));
        }
        self.flushes.observe(took);
        self.slow.observe(&self.dir, took);
        if took >= SLOW_FLUSH {
            let dir = self.dir.display();
            let seconds = took.as_secs_f64();
            log::info!("a write to the Raft log in {dir} took {seconds:.3} s");
        }
    }
}

/// The file that gets new records.
struct Newest {
    file: File,
    /// The byte offset in the whole log at which this file begins.
    chunk: u64,
    /// The total size of the records in this file, in bytes.
    length: u64,
    /// The file offset at which the prefilled zeros end.
    filled: u64,
    /// How many bytes of zeros should follow the last record.
    reserve: u64,
}

impl Newest {
    /// Opens or creates the file, and truncates it to `length` bytes.
    fn open(dir: &Path, chunk: u64, length: u64, reserve: u64) -> io::Result<Newest> {
        let path = chunks::path(dir, chunk);
        let with_path = |e| durable::with_path(&path, &e);
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(with_path)?;
        let newest = Newest {
            file,
            chunk,
            length,
            filled: length,
            reserve,
        };
        newest.cut().map_err(with_path)?;
        durable::sync_dir(dir)?;
        Ok(newest)
    }

    fn lacks_reserve(&self) -> bool {
        self.filled < self.length + self.reserve
    }

    fn is_disk_nearly_full(&self) -> bool {
        rustix::fs::fstatvfs(&self.file)
            .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < 2 * MAX_RESERVE)
    }

    fn end(&self) -> u64 {
        self.chunk + self.length
    }

    /// Removes what follows the records, and flushes the file.
    fn cut(&self) -> io::Result<()> {
        self.file.set_len(self.length)?;
        self.file.sync_all()
    }

    /// Adds records, and flushes them.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.length)?;
        self.length += bytes.len() as u64;
        if self.length > self.filled && bytes.len() <= MAX_SMALL_WRITE {
            self.fill()?;
        }
        self.flush()
    }

    fn flush(&self) -> io::Result<()> {
        #[cfg(feature = "planted-bugs")]
        if minfs_proto::planted::is_planted("skip-fsync") {
            return Ok(());
        }
        self.file.sync_data()
    }

    /// Prefills one more step of zeros. Returns `false` if the disk is short of space, which becomes an error only when a
    /// record does not fit.
    fn fill(&mut self) -> io::Result<bool> {
        // On a nearly full disk, stay only one step ahead. More zeros would take the last free space, which the server
        // needs in order to start and to delete files.
        if self.filled > self.length && self.is_disk_nearly_full() {
            return Ok(false);
        }
        self.filled = self.filled.max(self.length).next_multiple_of(PAGE as u64);
        for _ in 0..self.reserve.div_ceil(STEPS * PAGE as u64) {
            match self.file.write_all_at(&[0; PAGE], self.filled) {
                Ok(()) => self.filled += PAGE as u64,
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                    ) =>
                {
                    return Ok(false);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(true)
    }
}
