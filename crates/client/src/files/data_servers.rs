//! Connections to DataServers, and one attempt to read or write one block.
//!
//! Invariant: every attempt ends. A DataServer has failed when it transfers no data for a while, or transfers
//! a block too slowly.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream;
use minfs_proto::address::InvalidAddress;
use minfs_proto::blocks::{CHUNK, MAX_BLOCK_BYTES, NewBlock};
use minfs_proto::channel;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockRequest, WriteBlockResponse};
use minfs_proto::old_servers::OldServers;
use minfs_proto::v1::Block;
use minfs_security::Role;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::blocks::DirectReads;
use super::cutter::Payload;
use super::small_blocks::SmallBlocks;
use crate::Client;
use crate::hangs::{self, HangDetector};
use crate::retry::describe;

/// Limit for opening a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// HTTP/2 flow control windows in bytes: one block of 4 MiB per stream, four of them per connection.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The minimum transfer rate for a whole block. A slower DataServer has failed.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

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
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    small_blocks: SmallBlocks,
    direct_reads: Arc<DirectReads>,
    failed: bool,
}

/// All DataServers used so far, by address.
#[derive(Debug)]
pub(super) struct DataServers {
    connections: Mutex<HashMap<String, Connection>>,
    /// These take one block a call.
    pub(super) old: OldServers,
    /// Limits the calls with one small block each. Small files have no other limit.
    single_calls: Semaphore,
    /// Asks only whether the process answers. A DataServer whose disk hangs forwards the block all the same.
    pub(super) hangs: HangDetector,
    /// Secures the connections, and renews tickets.
    pub(super) client: Client,
    pub(super) stall: Duration,
}

impl DataServers {
    pub(super) fn new(client: Client, stall: Duration, jobs: usize) -> Self {
        Self {
            single_calls: Semaphore::new(jobs),
            connections: Mutex::default(),
            old: OldServers::default(),
            hangs: HangDetector::new(client.options().tls.clone(), hangs::PROCESS),
            client,
            stall,
        }
    }

    fn connections(&self) -> MutexGuard<'_, HashMap<String, Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn connected(&self, addr: &str) -> Result<DataServerServiceClient<Channel>, InvalidAddress> {
        self.with_connection(addr, |connection| {
            DataServerServiceClient::new(connection.channel.clone())
        })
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
            small_blocks: SmallBlocks::new(channel.clone()),
            channel,
            direct_reads: Arc::default(),
            failed: false,
        };
        let mut connections = self.connections();
        Ok(get(connections.entry(addr.to_owned()).or_insert(connection)))
    }

    /// Records a failure of `addr`. From now on it is tried last.
    pub(super) fn mark_failed(&self, addr: &str) {
        if let Some(connection) = self.connections().get_mut(addr) {
            connection.failed = true;
        }
    }

    /// The replicas of a block in the order in which they are asked. Block `index` of a file starts with replica `index`, so that
    /// the load is spread over all DataServers.
    pub(super) fn replicas_to_read(&self, block: &Block, index: u64) -> Vec<String> {
        let mut order = block.locations.clone();
        if let Some(first) = index.checked_rem(order.len() as u64) {
            order.rotate_left(usize::try_from(first).unwrap_or(0));
        }
        self.failed_last(&mut order);
        order
    }

    /// Moves failed DataServers to the end and keeps the order otherwise.
    pub(super) fn failed_last(&self, addresses: &mut [String]) {
        let connections = self.connections();
        addresses.sort_by_key(|addr| connections.get(addr).is_some_and(|connection| connection.failed));
    }

    /// Sends a block to `addr`, which forwards it to the other `replicas`.
    ///
    /// # Errors
    /// The message says what failed. The DataServer may have stored the block all the same.
    pub(super) async fn write(
        &self,
        addr: &str,
        block: &Block,
        replicas: &[String],
        payload: &Payload,
    ) -> Result<WriteBlockResponse, String> {
        self.client
            .options()
            .tls
            .allow_old_data_servers(&block.old_locations);
        let mut written = self.write_once(addr, block, replicas, payload).await;
        if written.as_ref().is_err_and(|status| is_expired(status, block)) {
            let renewed = self.client.renew_ticket(block).await;
            let renewed = renewed.map_err(|error| error.to_string())?;
            written = self.write_once(addr, &renewed, replicas, payload).await;
        }
        written.map_err(|status| describe(&status))
    }

    async fn write_once(
        &self,
        addr: &str,
        Block { id, ticket, .. }: &Block,
        replicas: &[String],
        Payload { data, crc32c }: &Payload,
    ) -> Result<WriteBlockResponse, Status> {
        let (block_id, crc32c) = (*id, *crc32c);
        let invalid = |error: InvalidAddress| Status::invalid_argument(error.to_string());
        if data.len() <= MAX_BLOCK_BYTES
            && let Some(small_blocks) = self.small_blocks(addr).map_err(invalid)?
        {
            let block = NewBlock {
                id: block_id,
                replicas: replicas.to_vec(),
                crc32c,
                data: data.clone(),
                ticket: ticket.clone(),
            };
            match small_blocks.write(block, self.stall).await {
                Some(answer) => return answer,
                None => self.old.add(addr),
            }
        }
        let length = data.len() as u64;
        let _permit = self.single_call(length).await;
        let metadata = WriteBlockMetadata {
            block_id,
            replica_locations: replicas.to_vec(),
            length: Some(length),
            crc32c: Some(crc32c),
            ticket: ticket.clone(),
        };
        let data = data.clone();
        let chunks = (0..data.len())
            .step_by(CHUNK)
            .map(move |at| Content::ChunkData(data.slice(at..data.len().min(at + CHUNK))));
        let (moved, movement) = watch::channel(());
        let messages = std::iter::once(Content::Metadata(metadata))
            .chain(chunks)
            .map(move |content| {
                let _ = moved.send(());
                WriteBlockRequest {
                    content: Some(content),
                }
            });
        let mut server = self.connected(addr).map_err(invalid)?;
        let sent = self.while_progressing(movement, async move {
            server.write_block(stream::iter(messages)).await
        });
        match within_limit(self.stall, length, sent).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(late) => Err(Status::deadline_exceeded(late)),
        }
    }

    /// The direct reads from `addr`.
    pub(super) fn direct_reads(&self, addr: &str) -> Result<Arc<DirectReads>, InvalidAddress> {
        self.with_connection(addr, |connection| connection.direct_reads.clone())
    }

    pub(super) fn stalled(&self) -> String {
        format!("no data was transferred for {:?}", self.stall)
    }

    /// Waits for `call` while chunks are being sent. After the last chunk it waits for two stall times: the
    /// receiver may first need one to give up another replica.
    async fn while_progressing<T>(
        &self,
        mut movement: watch::Receiver<()>,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::pin!(call);
        loop {
            let progress = tokio::select! {
                answer = &mut call => return answer,
                progress = timeout(self.stall, movement.changed()) => progress,
            };
            match progress {
                Ok(Ok(())) => (),
                // All chunks are sent; only the answer is missing.
                Ok(Err(_)) => {
                    let limit = self.stall * 2;
                    return timeout(limit, call).await.unwrap_or_else(|_| {
                        Err(Status::deadline_exceeded(format!("no answer for {limit:?}")))
                    });
                }
                Err(_) => return Err(Status::deadline_exceeded(self.stalled())),
            }
        }
    }
}

/// Limits the duration of an attempt to transfer `length` bytes. `stall`: see
/// [`TransferOptions`](super::TransferOptions).
pub(super) async fn within_limit<T>(
    stall: Duration,
    length: u64,
    attempt: impl Future<Output = T>,
) -> Result<T, String> {
    let limit = time_limit(stall, length);
    timeout(limit, attempt)
        .await
        .map_err(|_| format!("not complete within {limit:?}"))
}

/// How long an attempt to transfer `length` bytes may take.
pub(super) fn time_limit(stall: Duration, length: u64) -> Duration {
    stall * 2 + Duration::from_secs(length / MIN_BYTES_PER_SECOND)
}

pub(super) fn wrong_length(block_id: u64, got: &str, length: u64) -> ReadFailure {
    ReadFailure::Corrupt(format!("block {block_id} has {got}{length} bytes"))
}

/// Whether a DataServer refused the ticket of a block only for its age.
fn is_expired(status: &Status, block: &Block) -> bool {
    status.code() == Code::Unauthenticated && !block.ticket.is_empty()
}

pub(super) fn read_failure(status: &Status) -> ReadFailure {
    match status.code() {
        Code::NotFound => ReadFailure::NotFound,
        Code::DataLoss => ReadFailure::Corrupt(describe(status)),
        Code::Unauthenticated => ReadFailure::Expired(describe(status)),
        _ => ReadFailure::Unavailable(describe(status)),
    }
}
