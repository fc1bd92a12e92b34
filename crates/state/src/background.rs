//! Runs long jobs on low-priority threads and throttles their disk writes, so that they do not delay requests.
//!
//! `actors::store`, `actors::auditor` and `node` start background jobs with [`run`]. `storage` writes large files with
//! [`ThrottledWriter`] and slows down long scans with `Throttle`. `raft` writes received snapshots at the same rate.
//!
//! Without these measures, building a Raft snapshot would delay writes to the Raft log in two ways:
//!
//! - The job takes almost a second of CPU time per million files. Background threads therefore have a lower priority.
//! - The job fills the page cache with a copy of the whole state, which the kernel then writes to disk all at once.
//!   Every flush of the log would wait for that write: on ext4 each flush commits the journal, and the journal waits
//!   for the new data of other files. So the writer flushes after each mebibyte, and then pauses for as long as it took
//!   to write that mebibyte.
//!
//! Invariant: background work never runs on a thread that answers requests.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// The nice value of background threads (0 is normal, 19 the lowest priority). When such a thread competes with a
/// normal thread that is always busy, it still gets about a tenth of the CPU, so the job finishes even on a busy
/// machine.
const NICE: i32 = 10;

/// The number of bytes that a [`ThrottledWriter`] writes between two flushes. Writing this much takes about as long as
/// a few flushes of the Raft log.
pub const FLUSH_BYTES: usize = 1 << 20;

/// Size of the copy buffer, in bytes.
const COPY_BYTES: usize = 128 << 10;

/// The upper limit for the pause between two steps of a job, so that a step in which the disk stalled is not followed
/// by an equally long pause.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Runs `work` on a new low-priority thread and returns its result.
///
/// # Errors
/// The system cannot start a thread, or `work` panicked.
pub async fn run<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    // Use a new thread instead of the runtime's pool. A pooled thread would need its normal priority back afterwards,
    // and the process may lack the permission to raise a priority.
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        lower_priority();
        // The caller may have stopped waiting.
        let _ = done.send(work());
    })?;
    result
        .await
        .map_err(|_| io::Error::other(format!("the thread {name} failed")))
}

/// Runs asynchronous `work` on a new low-priority thread with its own Tokio runtime, and returns its result.
///
/// # Errors
/// Fails if the thread or the runtime cannot be started, or if `work` panics.
pub async fn block_on<T: Send + 'static, F: Future<Output = T>>(
    name: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<T> {
    let work = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(work()))
    };
    run(name, work).await.flatten()
}

/// Lowers the priority of the current thread. Linux keeps a priority per thread; new threads inherit it.
fn lower_priority() {
    let lowered = rustix::process::getpriority_process(None)
        // Keep the current nice value if the process already runs at an even lower priority.
        .and_then(|own| rustix::process::setpriority_process(None, own.max(NICE)));
    if let Err(error) = lowered {
        log::warn!("cannot lower the priority of background work: {error}");
    }
}

/// Pauses between the steps of a long job, so that the job works only half of the time. A pause lasts at most 100 ms,
/// so a job with longer steps gets a larger share.
pub(crate) struct Throttle {
    step_began: Instant,
}

impl Throttle {
    /// Starts the first step.
    pub(crate) fn new() -> Self {
        Throttle {
            step_began: Instant::now(),
        }
    }

    /// Ends a step, pauses, and starts the next step.
    pub(crate) fn pause(&mut self) {
        thread::sleep(pause_after(self.step_began.elapsed()));
        self.step_began = Instant::now();
    }
}

/// Returns how long to pause after a step of work that took `step`: equally long, but at most 100 ms.
pub fn pause_after(step: Duration) -> Duration {
    step.min(MAX_PAUSE)
}

/// Writes a file, flushes it after every [`FLUSH_BYTES`], and pauses after each flush.
pub struct ThrottledWriter {
    file: File,
    unflushed: usize,
    throttle: Throttle,
}

impl ThrottledWriter {
    /// Creates a writer for `file`, which must be empty.
    pub fn new(file: File) -> Self {
        ThrottledWriter {
            file,
            unflushed: 0,
            throttle: Throttle::new(),
        }
    }

    /// Reads `source` to its end and writes the bytes to the file.
    ///
    /// # Errors
    /// Fails if reading `source` or writing the file fails.
    pub fn copy_from(&mut self, source: &mut impl Read) -> io::Result<()> {
        io::copy(&mut BufReader::with_capacity(COPY_BYTES, source), self).map(drop)
    }

    /// Flushes the rest of the file to disk. To make the file's name durable, the caller must also flush its directory.
    ///
    /// # Errors
    /// Returns the operating system's error if the flush fails.
    pub fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for ThrottledWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = FLUSH_BYTES - self.unflushed;
        let written = self.file.write(&bytes[..bytes.len().min(room)])?;
        self.unflushed += written;
        if self.unflushed == FLUSH_BYTES {
            self.flush()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.unflushed = 0;
        self.throttle.pause();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_writer_writes_every_byte_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let bytes: Vec<u8> = (0..FLUSH_BYTES * 2 + 12_345).map(|n| (n / 7) as u8).collect();
        let mut writer = ThrottledWriter::new(File::create(&path).unwrap());
        for piece in bytes.chunks(300_007) {
            writer.write_all(piece).unwrap();
            assert!(writer.unflushed < FLUSH_BYTES);
        }
        writer.copy_from(&mut &bytes[..]).unwrap();
        writer.finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes.repeat(2));
    }

    #[tokio::test]
    async fn background_work_has_a_lower_priority_than_its_caller() {
        let own = || rustix::process::getpriority_process(None).unwrap();
        let before = own();
        let there = run("test", own).await.unwrap();
        assert_eq!(there, before.max(NICE));
        assert_eq!(own(), before);
    }

    #[tokio::test]
    async fn a_panic_in_background_work_is_an_error() {
        let failed = run("test", || panic!("expected by the test")).await;
        assert!(failed.unwrap_err().to_string().contains("the thread test failed"));
    }

    #[test]
    fn a_pause_is_as_long_as_the_step_up_to_the_maximum() {
        let mut throttle = Throttle::new();
        throttle.step_began -= Duration::from_secs(5);
        let begun = Instant::now();
        throttle.pause();
        assert!(begun.elapsed() >= MAX_PAUSE);
        assert!(begun.elapsed() < Duration::from_secs(5));
    }
}
