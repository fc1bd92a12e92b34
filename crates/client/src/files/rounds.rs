//! Small files are written in rounds: those that come while a round is under way begin together in the next one.
//!
//! The files of a round share the request for their blocks. So they get the same DataServers, and share a call and a flush there.
//! Files that begin one by one get different DataServers, and need many small calls (`docs/decisions/0028-rounds.md`).
//!
//! Invariants: a file that follows no other one begins at once. A round delays the next one by [`MAX_DELAY`] at most. No result waits for the end of
//! its round. A write ends when its caller stops waiting.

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
use crate::gather::{Gather, Limits};

/// The next round begins after this time, also if a server does not answer.
const MAX_DELAY: Duration = Duration::from_millis(50);

/// A program usually begins its next file when one is written. The next round waits for these files while they follow each other
/// within this time.
const MAX_GAP: Duration = Duration::from_millis(1);

/// How long the digests of a round give way to other threads. Those of other programs may never rest.
const MAX_YIELD: Duration = Duration::from_millis(8);

/// A round is busy if at least this number of its files need a block on DataServers.
const BUSY: usize = 8;

/// The small files of one client.
#[derive(Debug)]
pub(super) struct Rounds {
    /// To the task that begins the rounds. Each caller has one write in the channel at most.
    writes: OnceLock<mpsc::UnboundedSender<Write>>,
    is_busy: Arc<AtomicBool>,
    digests: Gather<Bytes, String>,
}

/// One file.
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

    /// Whether the smallest files should join the rounds, too. Requests of their own would cost more than their blocks.
    pub(super) fn are_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Runs `write`, which sends `bytes`, in the next round. `needs_block`: the file is too large for the MetaServers. `None`: the runtime
    /// stops, or the round panicked.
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

    /// The MD5 digest in hex. Another thread computes those of a round while the servers work. `None`: the runtime stops.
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

/// The MD5 digests in hex. They are needed only at the end of the round, so other threads get the processor first.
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

/// Begins one round after the other, until the client is dropped.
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
        let (count, with_blocks) = (
            round.len(),
            round.iter().filter(|write| write.needs_block).count(),
        );
        is_busy.store(with_blocks >= BUSY, Ordering::Relaxed);
        let mut running = tokio::spawn(join_all(round.drain(..).map(|write| write.work)));
        let gather = async {
            while !is_full(&round) {
                tokio::select! {
                    // Files that follow those of this round must be counted below.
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

/// Whether these files fill a call to a DataServer. Then they wait for nothing.
fn is_full(round: &[Write]) -> bool {
    let bytes: usize = round.iter().map(|write| write.bytes).sum();
    // The next file is probably like the others, and must fit, too.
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

    /// Writes a file. Returns its round: each has a task of its own.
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
            let (mut its_rounds, mut was_busy) = (HashSet::new(), false);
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
        let (rounds, all_run) = (Rounds::new(), Arc::new(Barrier::new(12)));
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
