//! Connections to DataServers, and the time limits of an attempt to read or write one block.
//!
//! Invariant: every attempt ends. A DataServer counts as failed if it transfers no data for a while, or if its transfer
//! rate is lower than that of any realistic network link.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_proto::address::InvalidAddress;
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::channel;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::old_servers::OldServers;
use minfs_proto::v1::Block;
use minfs_security::Role;
use minfs_security::link::{Link, Movement, unless_silent};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::blocks::DirectReads;
use super::nearest::Nearest;
use super::small_blocks::SmallBlocks;
use super::window::{TWO_BLOCKS, Window};
use crate::Client;
use crate::direct_writes::DirectWrites;
use crate::hangs::{self, HangDetector};
use crate::retry::describe;

/// The time limit for opening a connection to a DataServer.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a read may be silent before another source is tried, if no other read is receiving data. See
/// [`DataServers::unless_silent`].
const SILENT_ALONE: Duration = Duration::from_secs(1);
const SILENT_BESIDE_OTHERS: Duration = Duration::from_secs(6);
/// HTTP/2 flow control windows in bytes: one block of 4 MiB per stream, four of them per connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The lowest acceptable average rate for a whole block; a slower DataServer counts as failed. DataServers require the
/// same rate of their clients.
const MIN_BYTES_PER_SECOND: u64 = 4 << 10;
/// The interval between health checks of a failed DataServer. The DataServer is tried last until it passes a check.
const CHECK_FAILED: Duration = Duration::from_secs(30);

/// Why one DataServer did not deliver a block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReadFailure {
    /// The DataServer does not have the block.
    #[error("the DataServer does not have it")]
    NotFound,
    /// The DataServer has a damaged block.
    #[error("{0}")]
    Corrupt(String),
    /// The answer does not match a checksum. Either it was damaged on its way, or the replica is wrong.
    #[error("{0}")]
    Mismatch(String),
    /// The answer is a part of a block without its remainder, so it cannot be compared with the writer's checksum.
    #[error("the DataServer is too old to prove a part of a block")]
    Unproven,
    /// The ticket that authorizes the read of the block has expired.
    #[error("{0}")]
    Expired(String),
    /// The DataServer cannot be reached, or stopped sending.
    #[error("{0}")]
    Unavailable(String),
}

impl ReadFailure {
    pub(super) fn unavailable(error: impl ToString) -> Self {
        ReadFailure::Unavailable(error.to_string())
    }

    /// Returns whether the replica is missing or wrong, so that waiting for this DataServer is pointless.
    pub(super) fn is_loss(&self) -> bool {
        matches!(
            self,
            ReadFailure::NotFound | ReadFailure::Corrupt(_) | ReadFailure::Mismatch(_)
        )
    }

    /// Returns whether another attempt at the same DataServer may succeed.
    pub(super) fn may_pass(&self) -> bool {
        matches!(self, ReadFailure::Unavailable(_) | ReadFailure::Mismatch(_))
    }
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    small_blocks: SmallBlocks,
    direct_reads: Arc<DirectReads>,
    /// If the DataServer is marked as failed, the time of the failure or of the latest health check since then.
    failed: Option<Instant>,
}

/// All DataServers used so far, by address.
#[derive(Debug)]
pub(super) struct DataServers {
    connections: Mutex<HashMap<String, Connection>>,
    pub(super) direct_writes: DirectWrites,
    /// The DataServers that do not support batched calls, and need one call per block.
    pub(super) old: OldServers,
    /// Limits the number of concurrent calls that carry a single small block. Small files have no other limit.
    single_calls: Semaphore,
    /// Detects DataServer processes that do not answer. It ignores their disks, because a DataServer with a hanging
    /// disk still forwards blocks.
    pub(super) hangs: HangDetector,
    nearest: Arc<Nearest>,
    /// Limits the bytes of large blocks in flight to DataServers. `reads` does so for the opposite direction.
    pub(super) writes: Window,
    pub(super) reads: Window,
    /// Records when any direct read last received data.
    pub(super) received: Movement,
    /// The client that provides the TLS settings and renews tickets.
    pub(super) client: Client,
    pub(super) stall: Duration,
}

impl DataServers {
    pub(super) fn new(client: Client, stall: Duration, jobs: usize) -> Self {
        Self {
            single_calls: Semaphore::new(jobs),
            connections: Mutex::default(),
            direct_writes: DirectWrites::new(client.options().tls.clone()),
            old: OldServers::default(),
            hangs: HangDetector::new(client.options().tls.clone(), hangs::PROCESS),
            nearest: Nearest::new(client.clone()),
            writes: Window::new(TWO_BLOCKS),
            reads: Window::new(TWO_BLOCKS),
            received: Movement::default(),
            client,
            stall,
        }
    }

    /// Waits for `read`. Returns `None` if none of `signs` shows progress for a while, so that the caller can try
    /// another source. The wait is longer while other reads are receiving data: they may be saturating a slow link, and
    /// an extra read would make that worse.
    pub(super) async fn unless_silent<T>(
        &self,
        signs: &[&Movement],
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let all = [signs, &[&self.received]].concat();
        let read = unless_silent(SILENT_BESIDE_OTHERS, signs, read);
        unless_silent(SILENT_ALONE, &all, read).await.flatten()
    }

    fn connections(&self) -> MutexGuard<'_, HashMap<String, Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn connected(&self, addr: &str) -> Result<DataServerServiceClient<Channel>, InvalidAddress> {
        self.with_connection(addr, |connection| {
            DataServerServiceClient::new(connection.channel.clone())
        })
    }

    pub(super) fn blocks(&self, addr: &str) -> Result<BlocksClient<Channel>, InvalidAddress> {
        self.with_connection(addr, |connection| BlocksClient::new(connection.channel.clone()))
    }

    /// Returns the batcher for small blocks at `addr`, or `None` if that DataServer does not support batched calls.
    pub(super) fn small_blocks(&self, addr: &str) -> Result<Option<SmallBlocks>, InvalidAddress> {
        if self.old.contains(addr) {
            return Ok(None);
        }
        self.with_connection(addr, |connection| Some(connection.small_blocks.clone()))
    }

    /// Waits for a permit to transfer a small block in an unbatched call. Returns `None` immediately for a large block.
    pub(super) async fn single_call(&self, length: u64) -> Option<SemaphorePermit<'_>> {
        match length <= MAX_BLOCK_BYTES as u64 {
            true => self.single_calls.acquire().await.ok(),
            false => None,
        }
    }

    fn with_connection<T>(&self, addr: &str, get: impl Fn(&Connection) -> T) -> Result<T, InvalidAddress> {
        if let Some(connection) = self.connections().get(addr) {
            return Ok(get(connection));
        }
        // No keep-alive pings: old DataServers close the connection when they receive many. The timeouts
        // detect a stall without them.
        let endpoint = channel::endpoint(addr)?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let channel = self
            .client
            .options()
            .tls
            .connect_lazy(&endpoint, Role::DataServer);
        let connection = Connection {
            small_blocks: SmallBlocks::new(channel.clone(), Link::to(addr)),
            channel,
            direct_reads: Arc::default(),
            failed: None,
        };
        let mut connections = self.connections();
        Ok(get(connections.entry(addr.to_owned()).or_insert(connection)))
    }

    /// Marks the DataServer at `addr` as failed. It is then tried last until it passes a health check.
    pub(super) fn mark_failed(&self, addr: &str) {
        // Create the entry if it is missing, as it is when only direct writes have used this DataServer.
        let _ = self.with_connection(addr, |_| ());
        if let Some(connection) = self.connections().get_mut(addr) {
            connection.failed = Some(Instant::now());
        }
    }

    /// Returns the replicas of a block in the order to try them: the nearest first, and failed DataServers last.
    /// Equally near replicas keep their order, because the first replica has a freshly written block in its page cache.
    /// This still balances the load, since placement spreads first replicas evenly.
    pub(super) async fn replicas_to_read(self: &Arc<Self>, block: &Block) -> Vec<String> {
        let mut order = block.locations.clone();
        self.nearest.sort(&mut order).await;
        let (failed, working): (Vec<_>, _) = order.into_iter().partition(|addr| self.has_failed(addr));
        [working, failed].concat()
    }

    /// Whether a reader should avoid `addr`. From time to time, this checks in the background whether that DataServer is back.
    pub(super) fn has_failed(self: &Arc<Self>, addr: &str) -> bool {
        let mut connections = self.connections();
        let Some(at) = connections.get_mut(addr).and_then(|it| it.failed.as_mut()) else {
            return false;
        };
        if at.elapsed() >= CHECK_FAILED {
            *at = Instant::now();
            tokio::spawn(self.clone().check_failed(addr.to_owned()));
        }
        true
    }

    /// Completes when the DataServer at `addr` sends no data and also fails a health check. Reads need this because
    /// they prefer the nearest replica, even if the leader knows that it is down.
    pub(super) async fn until_hanging(&self, addr: &str, moved: &Movement) {
        loop {
            tokio::time::sleep(hangs::INTERVAL).await;
            let is_silent = || moved.silence().min(Link::to(addr).received.silence()) > hangs::INTERVAL / 2;
            if is_silent()
                && !self.nearest.checks.check(addr).await
                && is_silent()
                && moved.silence() > hangs::SILENCE
            {
                return;
            }
        }
    }

    async fn check_failed(self: Arc<Self>, addr: String) {
        if self.nearest.answers(&addr).await
            && let Some(connection) = self.connections().get_mut(&addr)
        {
            connection.failed = None;
        }
    }

    /// Moves failed DataServers to the end and keeps the order otherwise.
    pub(super) fn failed_last(&self, addresses: &mut [String]) {
        let connections = self.connections();
        addresses.sort_by_key(|addr| {
            connections
                .get(addr)
                .is_some_and(|connection| connection.failed.is_some())
        });
    }

    /// Returns the connection pool for direct reads from `addr`.
    pub(super) fn direct_reads(&self, addr: &str) -> Result<Arc<DirectReads>, InvalidAddress> {
        self.with_connection(addr, |connection| connection.direct_reads.clone())
    }

    pub(super) fn stalled(&self) -> String {
        format!("no data was transferred for {:?}", self.stall)
    }
}

/// Runs an attempt to transfer `length` bytes, and fails it if it is too slow or none of `signs` shows progress for
/// twice `stall`. The limit is doubled because the receiver may itself wait for `stall` before it gives up on another
/// replica.
pub(super) async fn while_moving<T>(
    stall: Duration,
    length: u64,
    signs: &[&Movement],
    attempt: impl Future<Output = T>,
) -> Result<T, String> {
    let (silence, limit) = (stall * 2, time_limit(stall, length));
    match timeout(limit, unless_silent(silence, signs, attempt)).await {
        Ok(done) => done.ok_or_else(|| format!("no answer for {silence:?}")),
        Err(_) => Err(format!("not complete within {limit:?}")),
    }
}

/// How long an attempt to transfer `length` bytes may take.
pub(super) fn time_limit(stall: Duration, length: u64) -> Duration {
    stall * 2 + Duration::from_secs(length / MIN_BYTES_PER_SECOND)
}

pub(super) fn wrong_length(block_id: u64, got: &str, length: u64) -> ReadFailure {
    ReadFailure::Corrupt(format!("block {block_id} has {got}{length} bytes"))
}

pub(super) fn read_failure(status: &Status) -> ReadFailure {
    match status.code() {
        Code::NotFound => ReadFailure::NotFound,
        Code::DataLoss => ReadFailure::Corrupt(describe(status)),
        Code::Unauthenticated => ReadFailure::Expired(describe(status)),
        _ => ReadFailure::Unavailable(describe(status)),
    }
}
