//! Groups concurrent writes of small files into *rounds*, whose files all start at the same time.
//!
//! Writing a small file takes three steps: allocate a block, send it to DataServers, and finalize the file. Each step
//! batches the files that are waiting for it. But files that start one by one are allocated in different requests, and
//! get different DataServers. They then need many small calls and disk flushes.
//!
//! So a file that arrives while a round is running waits for the next round. The files of a round share the allocation
//! request, get the same DataServers, and share one call and one flush there. For example, with a program that uploads
//! four files at a time:
//!
//! ```text
//! a arrives                  nothing is running, so round 1 starts with a
//! b, c and d arrive          they wait, because round 1 is running
//! a is finished              wait up to MAX_GAP for the file that follows a
//! e arrives                  round 2 starts with b, c, d and e
//! b, c, d, e are finished    wait for up to four following files
//! f, g, h and i arrive       round 3 starts
//! ```
//!
//! Without the short wait after round 1, `e` would miss round 2, and the program's uploads would stay split into two
//! groups. A round starts early if its files already fill one call to a DataServer.
//!
//! Rounds trade a little latency for throughput. These invariants limit the cost:
//!
//! - A file that arrives while the client is idle starts immediately.
//! - A round delays the next round by at most [`MAX_DELAY`].
//! - Each caller gets its result as soon as its own file is written, without waiting for the rest of the round.
//! - A write is cancelled when its caller stops waiting.
//!
//! `docs/decisions/0028-rounds.md` records this decision.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use md5::{Digest, Md5};
use minfs_proto::blocks::{MAX_BLOCKS, MAX_BYTES};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::hex;
use crate::meta_servers::gather::{Gather, Limits};

/// The longest time that a batch of small files (round) waits for the previous batch. After this time it starts even if
/// the previous batch is still waiting for a server.
const MAX_DELAY: Duration = Duration::from_millis(50);

/// After a batch of small files (round) has finished, how long the next batch waits for each further file. Programs
/// usually start a new file as soon as the previous file is written.
const MAX_GAP: Duration = Duration::from_millis(1);

/// For how long the thread that computes the MD5 digests of a batch of small files keeps yielding the CPU. A limit is
/// needed because other programs may keep the CPU busy forever.
const MAX_YIELD: Duration = Duration::from_millis(8);

/// A batch of small files (round) counts as busy if at least this many of its files need a block on DataServers. See
/// [`Rounds::are_busy`].
const BUSY: usize = 8;

/// Groups the small-file writes of one client into batches (rounds), whose files start at the same time.
#[derive(Debug)]
pub(super) struct Rounds {
    /// The channel to the task that starts the rounds. It can be unbounded, because each caller has at most one write
    /// in it.
    writes: OnceLock<mpsc::UnboundedSender<Write>>,
    is_busy: Arc<AtomicBool>,
    digests: Gather<Bytes, String>,
}

/// The write of one small file that is waiting for the next batch (round) to start.
struct Write {
    work: BoxFuture<'static, ()>,
    bytes: usize,
    needs_block: bool,
}

impl Rounds {
    pub(super) fn new() -> Self {
        Self {
            writes: OnceLock::new(),
            is_busy: Arc::default(),
            digests: Gather::new(Limits {
                calls: 4,
                questions: MAX_BLOCKS,
                bytes: MAX_BYTES,
                patience: None,
            }),
        }
    }

    /// Returns whether the current batch of small files (round) is so large that even files that could be sent inline
    /// to the MetaServers should join a batch. Separate requests for those files would cost more than storing them as
    /// blocks.
    pub(super) fn are_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Runs `write`, which sends `bytes` bytes, in the next batch of small files (round). `needs_block` is set if the
    /// file cannot be stored inline in the MetaServers. Returns `None` if the runtime shuts down or the batch's task
    /// panics.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        needs_block: bool,
        write: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (mut caller, result) = oneshot::channel();
        let write = async move {
            tokio::select! {
                biased;
                () = caller.closed() => (),
                written = write => drop(caller.send(written)),
            }
        };
        let writes = self.writes.get_or_init(|| {
            let (writes, coming) = mpsc::unbounded_channel();
            tokio::spawn(begin_rounds(coming, self.is_busy.clone()));
            writes
        });
        writes
            .send(Write {
                work: write.boxed(),
                bytes,
                needs_block,
            })
            .ok()?;
        result.await.ok()
    }

    /// Computes the hexadecimal MD5 digest of `data`. A blocking thread computes the digests of a whole batch of small
    /// files while the servers store their blocks. Returns `None` if the runtime shuts down.
    pub(super) async fn md5(&self, data: Bytes) -> Option<String> {
        let compute = |all: Vec<Bytes>| {
            spawn_blocking(move || digests(&all))
                .map(Result::unwrap_or_default)
                .boxed()
        };
        let bytes = data.len();
        self.digests.ask(data, bytes, compute).await
    }
}

/// Computes the hexadecimal MD5 digest of each buffer. Yields the CPU between buffers for up to `MAX_YIELD`, because
/// the digests are not needed until the files are finalized.
fn digests(all: &[Bytes]) -> Vec<String> {
    let begun = Instant::now();
    let mut digests = Vec::with_capacity(all.len());
    for data in all {
        if !digests.is_empty() && begun.elapsed() < MAX_YIELD {
            std::thread::yield_now();
        }
        digests.push(hex(&Md5::digest(data)));
    }
    digests
}

/// Collects the writes from `coming` into batches (rounds), and starts one batch after the other until the channel is
/// closed.
async fn begin_rounds(mut coming: mpsc::UnboundedReceiver<Write>, is_busy: Arc<AtomicBool>) {
    let mut round: Vec<Write> = Vec::new();
    loop {
        if round.is_empty() {
            is_busy.store(false, Ordering::Relaxed);
            let Some(first) = coming.recv().await else { return };
            round.push(first);
            while !is_full(&round)
                && let Ok(write) = coming.try_recv()
            {
                round.push(write);
            }
        }
        let count = round.len();
        let with_blocks = round.iter().filter(|write| write.needs_block).count();
        is_busy.store(with_blocks >= BUSY, Ordering::Relaxed);
        let mut running = tokio::spawn(join_all(round.drain(..).map(|write| write.work)));
        let gather = async {
            while !is_full(&round) {
                tokio::select! {
                    // Check first whether the running batch has finished. Files that callers start after its end must
                    // be received by the loop below, where they count towards `expected`.
                    biased;
                    _ = &mut running => break,
                    Some(write) = coming.recv() => round.push(write),
                }
            }
            let expected = round.len() + count;
            while round.len() < expected
                && !is_full(&round)
                && let Ok(Some(write)) = timeout(MAX_GAP, coming.recv()).await
            {
                round.push(write);
            }
        };
        let _ = timeout(MAX_DELAY, gather).await;
    }
}

/// Returns whether the batch of writes `round` fills one call to a DataServer. A full batch starts without waiting.
fn is_full(round: &[Write]) -> bool {
    let bytes: usize = round.iter().map(|write| write.bytes).sum();
    // Count the round as full if one more file of average size would not fit.
    round.len() >= MAX_BLOCKS || bytes + bytes / round.len().max(1) > MAX_BYTES
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::future::pending;

    use tokio::sync::Barrier;
    use tokio::task;

    use super::*;

    const AT_LAST: Duration = Duration::from_secs(30);

    /// Writes a file, and returns the id of the task that ran it, which identifies its round.
    async fn write(rounds: &Rounds) -> task::Id {
        let work = async {
            task::yield_now().await;
            task::id()
        };
        rounds.run(1, true, work).await.unwrap()
    }

    #[tokio::test]
    async fn writers_that_begin_apart_come_together() {
        let rounds = Rounds::new();
        write(&rounds).await;
        assert!(!rounds.are_busy());
        let writers = (0..BUSY).map(async |n| {
            for _ in 0..n {
                task::yield_now().await;
            }
            let mut its_rounds = HashSet::new();
            let mut was_busy = false;
            for _ in 0..30 {
                its_rounds.insert(write(&rounds).await);
                was_busy |= rounds.are_busy();
            }
            assert!(was_busy);
            its_rounds
        });
        let shared = join_all(writers)
            .await
            .into_iter()
            .reduce(|all, its| &all & &its)
            .unwrap();
        assert!(shared.len() >= 15, "{} rounds had all writers", shared.len());
    }

    #[tokio::test]
    async fn a_round_fits_into_a_call_and_several_run_at_once() {
        let rounds = Rounds::new();
        let all_run = Arc::new(Barrier::new(12));
        let writes = (0..12).map(|_| {
            let all_run = all_run.clone();
            rounds.run(MAX_BYTES / 4, true, async move {
                all_run.wait().await;
                task::id()
            })
        });
        let their_rounds = timeout(AT_LAST, join_all(writes)).await.unwrap();
        assert_eq!(
            their_rounds
                .chunk_by(PartialEq::eq)
                .map(<[_]>::len)
                .collect::<Vec<_>>(),
            [4, 4, 4]
        );
    }

    #[tokio::test]
    async fn a_write_that_hangs_stops_no_other_one_and_ends_with_its_caller() {
        let rounds = Rounds::new();
        let (held, dropped) = oneshot::channel::<()>();
        let hangs = rounds.run(1, true, async move {
            let _held = held;
            pending::<()>().await
        });
        let others = async { assert_ne!(write(&rounds).await, write(&rounds).await) };
        tokio::select! {
            _ = hangs => panic!("it has ended"),
            written = timeout(AT_LAST, others) => written.unwrap(),
        }
        timeout(AT_LAST, dropped).await.unwrap().unwrap_err();
    }
}
