//! Reads all blocks regularly at a low rate. This finds silent damage while good replicas still exist.
//!
//! `DataServer` starts it. The block reader quarantines damaged blocks. A pass over a large disk takes weeks, so
//! `<data dir>/scrub` says where it is. That file is not flushed: without it, the pass begins again.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_proto::ids::BlockId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::block_store::{BlockReader, BlockStore, ReadError};
use super::pipeline::BATCH;

/// The time between two looks at a disk that cannot be read.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(1);

const FILE: &str = "scrub";

/// A block counts for at least so many bytes, because a small one costs a seek, too.
const MIN_BLOCK_BYTES: usize = 32 << 10;

/// A step reads small blocks until it has so many bytes, or a tenth of those of a second.
const STEP_BYTES: usize = 1 << 20;

/// The shortest time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// Where the scrub is. Times are Unix seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// The last block that this pass has read. 0: none.
    last: u64,
    began: u64,
    /// All blocks were read or written since then: the beginning of the last whole pass.
    checked: u64,
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn now() -> u64 {
    seconds(SystemTime::now())
}

impl Position {
    pub fn open(store: &BlockStore) -> Position {
        let text = std::fs::read_to_string(store.dir().join(FILE)).unwrap_or_default();
        let numbers: Vec<u64> = text
            .split_whitespace()
            .map_while(|word| word.parse().ok())
            .collect();
        let [last, began, checked] = numbers.try_into().unwrap_or_else(|_| {
            // No block is older than the directory's id.
            let made = store.dir().join("id").metadata().and_then(|file| file.modified());
            [0, now(), made.map_or_else(|_| now(), seconds)]
        });
        // A clock may have been ahead.
        let [began, checked] = [began, checked].map(|time| time.min(now()));
        Position { last, began, checked }
    }

    /// For how many seconds a block may not have been checked.
    pub fn oldest_unchecked(&self) -> u64 {
        now().saturating_sub(self.checked)
    }

    async fn save(self, store: &BlockStore) {
        let store = store.clone();
        let write = move || {
            // A file in a mount point would make it look used.
            if store.failure().is_none() && !store.disk().is_replaced() {
                // It is overwritten in place, which works on a full disk.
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

/// Limits the read rate.
#[derive(Debug)]
pub(super) struct Pace {
    rate: u64,
}

impl Pace {
    /// `rate` is in bytes per second, more than 0.
    pub fn new(rate: u64) -> Pace {
        Pace { rate: rate.max(1) }
    }

    /// The pause after reading `bytes` bytes in the time `took`.
    pub fn pause(&self, bytes: usize, took: Duration) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.rate as f64).saturating_sub(took)
    }
}

/// Reads all blocks in order of their ids, again and again. Two passes start at least `interval` apart. Runs
/// until it is dropped.
pub(super) async fn run(store: BlockStore, rate: u64, interval: Duration, position: watch::Sender<Position>) {
    let pace = Pace::new(rate);
    loop {
        let (began, mut saved, mut at) = (Instant::now(), Instant::now(), *position.borrow());
        // The rest of an interrupted pass is followed by a whole one.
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
            let (step_began, of_step) = (Instant::now(), store.clone());
            let most = STEP_BYTES.min(usize::try_from(rate / 10).unwrap_or(usize::MAX));
            let step = tokio::task::spawn_blocking(move || (scrub.step(&of_step, most), scrub));
            let Ok((bytes, after)) = step.await else {
                return log::error!("the scrub has failed, and stops until the next start");
            };
            scrub = after;
            at.last = scrub.last;
            tokio::time::sleep(pace.pause(bytes, step_began.elapsed())).await;
            if saved.elapsed() >= SAVE_INTERVAL {
                at.save(&store).await;
                saved = Instant::now();
            }
        }
        let whole = Position {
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

/// A pass between two of its steps.
#[derive(Default)]
struct Scrub {
    /// The last block that was read to its end.
    last: u64,
    /// The block behind it, if a part of it was read.
    reading: Option<(BlockId, BlockReader)>,
    is_done: bool,
    read: u64,
    damaged: u64,
}

impl Scrub {
    /// Reads about `most` bytes, and blocks meanwhile. Returns for how many bytes that counts.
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
                Ok(_) | Err(ReadError::Missing(_)) => (),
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
            .put_all(
                (1..=3)
                    .map(|id| (BlockId(id), vec![vec![0; 1000].into()]))
                    .collect(),
            )
            .await;
        Position {
            last: 1,
            began: 200,
            checked: 100,
        }
        .save(&store)
        .await;
        let position = watch::Sender::new(Position::open(&store));
        assert!(position.borrow().oldest_unchecked().abs_diff(now() - 100) < 60);
        let (mut passes, began) = (position.subscribe(), Instant::now());
        tokio::select! {
            () = run(store.clone(), 2 * MIN_BLOCK_BYTES as u64, Duration::from_secs(3600), position) => unreachable!(),
            ended = passes.changed() => ended.unwrap(),
        }
        assert_eq!((passes.borrow().last, passes.borrow().checked), (0, 200));
        assert!(
            began.elapsed() >= Duration::from_millis(900),
            "two blocks were read"
        );
    }

    #[test]
    fn the_read_time_counts_towards_the_rate() {
        let pace = Pace::new(1 << 20);
        assert_eq!(pace.pause(1 << 20, Duration::ZERO), Duration::from_secs(1));
        assert_eq!(
            pace.pause(1 << 19, Duration::from_millis(200)),
            Duration::from_millis(300)
        );
        assert_eq!(pace.pause(1 << 10, Duration::from_secs(1)), Duration::ZERO);
        assert_eq!(pace.pause(0, Duration::ZERO), Duration::ZERO);
    }
}
