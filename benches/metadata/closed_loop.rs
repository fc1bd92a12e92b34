//! The load: each client waits for its answer before it sends the next request.
//!
//! `main` calls this module for every cell, and `flushes` calls it too. All clients run on the one thread of the
//! runtime until they are stopped. An answer counts, with its latency, if it arrives within the window. The first wrong
//! answer stops all clients, and the measurement fails with it.

use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::cpu::{Processes, Usage};
use crate::operation::Operation;
use crate::system::Connection;
use crate::workload::{Stock, Worker};

/// The timeout of a request: a longer wait for the answer is a failure.
const PATIENCE: Duration = Duration::from_secs(30);

/// The longest time that an operation takes on average, also with strace, which makes the servers slow.
const SLOWEST: Duration = Duration::from_millis(50);

/// The clients and their operation.
pub struct Load<'a> {
    /// The operation.
    pub operation: Operation,
    /// The number of clients.
    pub clients: usize,
    /// The connections that the clients share.
    pub connections: &'a [Connection],
    /// The files that the clients use up.
    pub stock: &'a Arc<Stock>,
}

/// The results of a window.
pub struct Window {
    /// Its length. It is shorter than requested when the files are used up.
    pub length: Duration,
    /// The latency of each answer within the window, in nanoseconds.
    pub latencies: Histogram<u64>,
    /// Processor time during the window.
    pub usage: Usage,
}

const WARMING: u8 = 0;
const COUNTING: u8 = 1;
const OVER: u8 = 2;

struct Shared {
    phase: AtomicU8,
    /// How many more requests the clients may start.
    tickets: AtomicUsize,
    latencies: Mutex<Histogram<u64>>,
    wrong: Mutex<Option<String>>,
    stopped: Notify,
}

impl Load<'_> {
    /// Runs the load for `warm_up`, then measures it for `window`.
    pub async fn measure(
        &self,
        warm_up: Duration,
        window: Duration,
        processes: &Processes,
    ) -> Result<Window, String> {
        let (shared, clients) = self.begin(self.clients, usize::MAX);
        shared.pause(warm_up).await;
        let before = Usage::now(processes)?;
        let begun = Instant::now();
        let in_time = shared.goes_on(COUNTING);
        shared.pause(window).await;
        shared.goes_on(OVER);
        let length = begun.elapsed();
        let usage = Usage::now(processes)?.since(&before);
        end(clients, PATIENCE).await?;
        shared.judge()?;
        if !in_time {
            return Err("the files were used up before the window began".to_owned());
        }
        let latencies = shared.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(Window {
            length,
            latencies: latencies.clone(),
            usage,
        })
    }

    /// Does the operation exactly `count` times, as fast as possible. Measures nothing.
    pub async fn repeat(&self, count: usize) -> Result<(), String> {
        let (shared, clients) = self.begin(self.clients.min(count), count);
        end(clients, PATIENCE + SLOWEST * count as u32).await?;
        shared.judge()
    }

    fn begin(&self, clients: usize, tickets: usize) -> (Arc<Shared>, JoinSet<()>) {
        let shared = Arc::new(Shared {
            phase: AtomicU8::new(WARMING),
            tickets: AtomicUsize::new(tickets),
            // The largest value is one minute; values have three significant digits.
            latencies: Mutex::new(
                Histogram::new_with_max(60_000_000_000, 3).expect("these bounds are valid"),
            ),
            wrong: Mutex::new(None),
            stopped: Notify::new(),
        });
        let mut tasks = JoinSet::new();
        for n in 0..clients {
            let connection = self.connections[n % self.connections.len()].clone();
            let worker = Worker::new(connection, n);
            tasks.spawn(client(worker, self.operation, self.stock.clone(), shared.clone()));
        }
        (shared, tasks)
    }
}

async fn client(mut worker: Worker, operation: Operation, stock: Arc<Stock>, shared: Arc<Shared>) {
    let mut begun = Instant::now();
    while shared.phase.load(Ordering::Relaxed) != OVER && shared.ticket() {
        match worker.act(operation, &stock).await {
            Ok(true) => {}
            Ok(false) => return shared.stop(None),
            Err(wrong) => return shared.stop(Some(wrong)),
        }
        let now = Instant::now();
        shared.answered(now - begun);
        begun = now;
    }
}

async fn end(mut clients: JoinSet<()>, limit: Duration) -> Result<(), String> {
    let all = async {
        while let Some(ended) = clients.join_next().await {
            ended.map_err(|error| format!("a client failed: {error}"))?;
        }
        Ok(())
    };
    tokio::time::timeout(limit, all)
        .await
        .map_err(|_| format!("requests without an answer for {limit:?}"))?
}

impl Shared {
    /// Starts the next phase. Returns false when the clients have already stopped.
    fn goes_on(&self, phase: u8) -> bool {
        self.phase.fetch_max(phase, Ordering::Relaxed) != OVER
    }

    /// Waits for this time, or until a client stops the load.
    async fn pause(&self, length: Duration) {
        // This sleep is the duration of the load; it does not wait for an event.
        let _ = tokio::time::timeout(length, self.stopped.notified()).await;
    }

    fn stop(&self, wrong: Option<String>) {
        if let Some(wrong) = wrong {
            let mut first = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
            first.get_or_insert(wrong);
        }
        self.phase.store(OVER, Ordering::Relaxed);
        self.stopped.notify_one();
    }

    fn ticket(&self) -> bool {
        let take = |left: usize| match left {
            usize::MAX => Some(left),
            left => left.checked_sub(1),
        };
        let taken = self
            .tickets
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        taken.is_ok()
    }

    fn answered(&self, took: Duration) {
        if self.phase.load(Ordering::Relaxed) == COUNTING {
            let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
            latencies.saturating_record(took.as_nanos() as u64);
        }
    }

    fn judge(&self) -> Result<(), String> {
        let mut wrong = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
        wrong.take().map_or(Ok(()), Err)
    }
}
