//! Connections to DataServers, and the record of which DataServers have failed.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_net::link::{Link, Movement, unless_silent};
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::blocks::{GetChecksumsRequest, MAX_BLOCK_BYTES};
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::transport::address::InvalidAddress;
use minfs_proto::transport::channel;
use minfs_proto::transport::old_servers::OldServers;
use minfs_proto::v1::Block;
use minfs_security::Role;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::direct_reads::DirectReads;
use super::nearest::Nearest;
use super::small_blocks::SmallBlocks;
use super::window::{TWO_BLOCKS, Window};
use crate::Client;
use crate::data_servers::direct_writes::DirectWrites;
use crate::data_servers::hangs::{self, HangDetector};
use crate::data_servers::sockets::CONNECT_TIMEOUT;

/// How long a read may be silent before another source is tried, if no other read is receiving data. See
/// [`DataServers::unless_silent`].
const SILENT_ALONE: Duration = Duration::from_secs(1);
const SILENT_BESIDE_OTHERS: Duration = Duration::from_secs(6);
/// HTTP/2 flow control windows in bytes: one block of 4 MiB per stream, four of them per connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The interval between health checks of a failed DataServer. The DataServer is tried last until it passes a check.
const CHECK_FAILED: Duration = Duration::from_secs(30);

/// How long a reader waits while a DataServer checks a replica whose answer has failed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub(super) failed: Movement,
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
            failed: Movement::default(),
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
        if length > MAX_BLOCK_BYTES as u64 {
            return None;
        }
        self.single_calls.acquire().await.ok()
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

    /// Tells the DataServer at `addr` that its answer for `block` has failed the check. It then quarantines a wrong
    /// replica, and counts the failure for the operator. Returns whether it has found the replica wrong.
    pub(super) async fn report_mismatch(&self, addr: &str, block: &Block) -> bool {
        log::debug!("the answer of {addr} for block {} fails its checksum", block.id);
        self.mark_failed(addr);
        let request = GetChecksumsRequest {
            block_id: block.id,
            ticket: block.ticket.clone(),
            expected: block.crc32c,
            has_failed: true,
        };
        let Ok(mut server) = self.blocks(addr) else {
            return false;
        };
        let answer = timeout(REPORT_TIMEOUT, server.get_checksums(request)).await;
        matches!(answer, Ok(Err(status)) if status.code() == Code::DataLoss)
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
