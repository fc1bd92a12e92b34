//! Reads all blocks regularly at a low rate, to find silent corruption while good replicas still exist.
//!
//! `DataServer` starts this task, and the block reader quarantines any damaged block. A replica can also be wrong
//! but consistent in itself, so `checker` compares each one with the metadata.
//!
//! A pass over a large disk takes weeks, so its progress is saved in `<data dir>/scrub`. That file is not flushed: if it
//! is lost, the pass simply starts again.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_net::RateLimit;
use minfs_proto::ids::BlockId;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::checker::Stored;
use crate::block_store::{BlockReader, BlockStore, ReadError};
use crate::transfers::pipeline::BATCH;

/// How often the scrubber checks whether an unreadable disk has recovered.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(1);

const FILE: &str = "scrub";

/// For the rate limit, each block counts as at least this many bytes, because even a small block costs a seek.
const MIN_BLOCK_BYTES: usize = 32 << 10;

/// The number of bytes that one step reads before it pauses. At low rates, a step reads only a tenth of a second's
/// worth.
const STEP_BYTES: usize = 1 << 20;

/// The minimum interval between two saves of the scrub's progress.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// The progress of the scrub. Times are in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScrubPosition {
    /// The last block that the current pass has verified, or 0 at the start of a pass.
    last: u64,
    began: u64,
    /// The start time of the last complete pass. Every block has been verified or written since then.
    checked: u64,
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn now() -> u64 {
    seconds(SystemTime::now())
}

impl ScrubPosition {
    pub fn open(store: &BlockStore) -> ScrubPosition {
        let text = std::fs::read_to_string(store.dir().join(FILE)).unwrap_or_default();
        let numbers: Vec<u64> = text
            .split_whitespace()
            .map_while(|word| word.parse().ok())
            .collect();
        let [last, began, checked] = numbers.try_into().unwrap_or_else(|_| {
            // Without saved progress, use the time at which the `id` file was written, because no block is older than
            // that.
            let made = store.dir().join("id").metadata().and_then(|file| file.modified());
            [0, now(), made.map_or_else(|_| now(), seconds)]
        });
        // Clamp times in the future, which a wrong clock may have written.
        let [began, checked] = [began, checked].map(|time| time.min(now()));
        ScrubPosition { last, began, checked }
    }

    /// Returns an upper bound on the time since any block was last verified, in seconds.
    pub fn oldest_unchecked(&self) -> u64 {
        now().saturating_sub(self.checked)
    }

    async fn save(self, store: &BlockStore) {
        let store = store.clone();
        let write = move || {
            // Do not write into the mount point of an unmounted disk, which would then look like a used data directory.
            if store.failure().is_none() && !store.disk().is_replaced() {
                // Overwrite the file in place, which works even on a full disk.
                let file = File::options()
                    .create(true)
                    .truncate(false)
                    .write(true)
                    .open(store.dir().join(FILE));
                let text = format!("{:020} {:020} {:020}\n", self.last, self.began, self.checked);
                let _ = file.and_then(|file| file.write_all_at(text.as_bytes(), 0));
            }
        };
        let _ = tokio::task::spawn_blocking(write).await;
    }
}

/// Reads all blocks in order of their ids, again and again. Two passes start at least `interval` apart. Runs
/// until it is dropped.
pub(crate) async fn run(
    store: BlockStore,
    rate: u64,
    interval: Duration,
    position: watch::Sender<ScrubPosition>,
    checker: mpsc::Sender<Stored>,
) {
    let limit = RateLimit::new(rate);
    loop {
        let began = Instant::now();
        let mut saved = Instant::now();
        let mut at = *position.borrow();
        // After finishing a pass that a restart interrupted, start the next full pass without a pause.
        let pause = if at.last == 0 { interval } else { Duration::ZERO };
        if at.last == 0 {
            at.began = now();
        }
        let mut scrub = Scrub {
            last: at.last,
            ..Scrub::default()
        };
        while !scrub.is_done {
            while store.disk().failure().is_some_and(|failure| !failure.readable) {
                tokio::time::sleep(UNREADABLE_PAUSE).await;
            }
            let step_began = Instant::now();
            let of_step = store.clone();
            let most = STEP_BYTES.min(usize::try_from(rate / 10).unwrap_or(usize::MAX));
            let step = tokio::task::spawn_blocking(move || (scrub.step(&of_step, most), scrub));
            let Ok((bytes, after)) = step.await else {
                return log::error!("the scrub has failed, and stops until the next start");
            };
            scrub = after;
            for intact in scrub.intact.drain(..) {
                // The queue is full only if no MetaServer has answered for long. The next pass then compares the block.
                let _ = checker.try_send(intact);
            }
            at.last = scrub.last;
            limit.wait(bytes as u64, step_began.elapsed()).await;
            if saved.elapsed() >= SAVE_INTERVAL {
                at.save(&store).await;
                saved = Instant::now();
            }
        }
        let whole = ScrubPosition {
            last: 0,
            checked: at.began,
            ..at
        };
        position.send_replace(whole);
        if at.last > 0 {
            whole.save(&store).await;
        }
        log::debug!(
            "{} blocks were scrubbed in {:?}, {} are damaged",
            scrub.read,
            began.elapsed(),
            scrub.damaged
        );
        tokio::time::sleep_until(began + pause).await;
    }
}

/// The state of a scrub pass, carried from one step to the next.
#[derive(Default)]
struct Scrub {
    /// The last block that was read to its end.
    last: u64,
    /// The block after `last`, with its reader, if it has been read only in part.
    reading: Option<(BlockId, BlockReader)>,
    /// The blocks that were read to their end without damage, and are not compared with the metadata yet.
    intact: Vec<Stored>,
    is_done: bool,
    read: u64,
    damaged: u64,
}

impl Scrub {
    /// Verifies about `most` bytes, blocking the thread. Returns the number of bytes to count towards the rate limit.
    fn step(&mut self, store: &BlockStore, most: usize) -> usize {
        let mut counted = 0;
        while counted <= most && store.disk().failure().is_none_or(|failure| failure.readable) {
            let (block, opened, least) = match self.reading.take() {
                Some((block, reader)) => (block, Ok(reader), 0),
                None => match store.next_after(BlockId(self.last)) {
                    Some(block) => (block, store.read(block), MIN_BLOCK_BYTES),
                    None => {
                        self.is_done = true;
                        break;
                    }
                },
            };
            let result = opened.and_then(|mut reader| {
                let bytes: usize = reader.next(BATCH)?.iter().map(bytes::Bytes::len).sum();
                Ok((bytes, reader))
            });
            counted += least.max(result.as_ref().map_or(0, |(bytes, _)| *bytes));
            match result {
                Ok((bytes, reader)) if bytes > 0 => {
                    self.reading = Some((block, reader));
                    continue;
                }
                Ok((_, reader)) => self.intact.push((block, reader.block_crc32c())),
                Err(ReadError::Missing(_)) => (),
                Err(ReadError::Corrupt(_) | ReadError::Damaged { .. }) => self.damaged += 1,
                Err(e @ ReadError::Io { .. }) => log::warn!("{e}"),
            }
            (self.last, self.read) = (block.0, self.read + 1);
        }
        counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pass_goes_on_where_it_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlockStore::open(dir.path(), Some(0)).unwrap();
        store
            .put_unchecked(
                (1..=3)
                    .map(|id| (BlockId(id), vec![vec![0; 1000].into()]))
                    .collect(),
            )
            .await;
        ScrubPosition {
            last: 1,
            began: 200,
            checked: 100,
        }
        .save(&store)
        .await;
        let position = watch::Sender::new(ScrubPosition::open(&store));
        assert!(position.borrow().oldest_unchecked().abs_diff(now() - 100) < 60);
        let mut passes = position.subscribe();
        let began = Instant::now();
        tokio::select! {
            () = run(store.clone(), 2 * MIN_BLOCK_BYTES as u64, Duration::from_hours(1), position, mpsc::channel(1).0) => unreachable!(),
            ended = passes.changed() => ended.unwrap(),
        }
        assert_eq!((passes.borrow().last, passes.borrow().checked), (0, 200));
        assert!(
            began.elapsed() >= Duration::from_millis(900),
            "two blocks were read"
        );
    }
}
