//! Connections to DataServers, and the time limits of an attempt to read or write one block.
//!
//! Invariant: every attempt ends. A DataServer has failed when it transfers no data for a while, or less than
//! any link carries.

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

/// Limit for opening a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// See [`DataServers::unless_silent`].
const SILENT_ALONE: Duration = Duration::from_secs(1);
const SILENT_BESIDE_OTHERS: Duration = Duration::from_secs(6);
/// HTTP/2 flow control windows in bytes: one block of 4 MiB per stream, four of them per connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// A DataServer that is slower over a whole block only pretends to work. It asks the same of its clients.
const MIN_BYTES_PER_SECOND: u64 = 4 << 10;
/// A DataServer that has failed is tried last until it passes a health check. Those are so far apart.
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
    /// The ticket has expired.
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

    /// Whether another attempt would fail, too.
    pub(super) fn is_loss(&self) -> bool {
        matches!(self, ReadFailure::NotFound | ReadFailure::Corrupt(_))
    }
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    small_blocks: SmallBlocks,
    direct_reads: Arc<DirectReads>,
    /// When it has failed, or was last checked since.
    failed: Option<Instant>,
}

/// All DataServers used so far, by address.
#[derive(Debug)]
pub(super) struct DataServers {
    connections: Mutex<HashMap<String, Connection>>,
    pub(super) direct_writes: DirectWrites,
    /// These take one block a call.
    pub(super) old: OldServers,
    /// Limits the calls with one small block each. Small files have no other limit.
    single_calls: Semaphore,
    /// Asks only whether the process answers. A DataServer whose disk hangs forwards the block all the same.
    pub(super) hangs: HangDetector,
    nearest: Arc<Nearest>,
    /// For large blocks on their way to DataServers, and from them.
    pub(super) writes: Window,
    pub(super) reads: Window,
    /// Notes the bytes of all direct reads.
    pub(super) received: Movement,
    /// Secures the connections, and renews tickets.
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

    /// The result of a read, or `None` when another source should be asked, because none of its `signs` moves. While other reads
    /// get bytes, they may have filled a slow link, and a further read would only add to that. So it waits longer then.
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

    /// The calls with several small blocks. `None`: `addr` does not know them.
    pub(super) fn small_blocks(&self, addr: &str) -> Result<Option<SmallBlocks>, InvalidAddress> {
        if self.old.contains(addr) {
            return Ok(None);
        }
        self.with_connection(addr, |connection| Some(connection.small_blocks.clone()))
    }

    /// Waits until a block of `length` bytes may have a call of its own.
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

    /// Records a failure of `addr`. From now on it is tried last.
    pub(super) fn mark_failed(&self, addr: &str) {
        // A direct write has made no entry.
        let _ = self.with_connection(addr, |_| ());
        if let Some(connection) = self.connections().get_mut(addr) {
            connection.failed = Some(Instant::now());
        }
    }

    /// The replicas of a block in the order in which they are asked: the nearest first. Among equals, the first one has it in its
    /// page cache after a write. The placement spreads first replicas evenly over the DataServers.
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

    /// Returns when a DataServer fails its health check while nothing comes from it. The nearest replica may be one that the leader
    /// knows to be down.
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

    /// The direct reads from `addr`.
    pub(super) fn direct_reads(&self, addr: &str) -> Result<Arc<DirectReads>, InvalidAddress> {
        self.with_connection(addr, |connection| connection.direct_reads.clone())
    }

    pub(super) fn stalled(&self) -> String {
        format!("no data was transferred for {:?}", self.stall)
    }
}

/// Runs an attempt to transfer `length` bytes while one of the `signs` moves. It may be silent for two `stall` times: the receiver may
/// need one to give up another replica.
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
