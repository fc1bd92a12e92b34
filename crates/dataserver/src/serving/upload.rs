//! Receives the data of one block write, enforces a minimum transfer rate, and splits the data into uniform pieces.
//! [`Upload`] does this for a `WriteBlock` call.
//!
//! Invariant: the memory use and the time limit of a write do not depend on how the client splits its data into
//! messages.

use std::time::Duration;

use bytes::{Buf, Bytes};
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockRequest};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::access::admission::{Charge, MIN_RATE};
use crate::block_store::CHUNK;

/// The source of a write's data: a gRPC stream or a direct connection.
pub(crate) trait Body: Send {
    /// The maximum size of a piece that `piece` returns, in bytes.
    const PIECE: usize;

    /// Whether erasure-coded shards may be written through this protocol.
    const TAKES_SHARDS: bool;

    /// Waits for more data. Returns `None` when the block is complete.
    fn data(&mut self) -> impl Future<Output = Result<Option<Bytes>, Status>> + Send;

    /// Removes the next piece from the start of `data`. Returns `None` when `data` is used up. A remainder that is too
    /// short for a piece is kept, and prepended to the next data.
    fn piece(&mut self, data: &mut Bytes) -> Option<Bytes>;

    /// Returns the remainder that was too short for a whole piece.
    fn rest(&mut self) -> Bytes;
}

/// A time budget that enforces a minimum transfer rate. Waiting for data consumes the budget, and received data refills
/// it.
pub(crate) struct Allowance {
    /// The maximum budget, which is the longest time that a client may send nothing.
    limit: Duration,
    left: Duration,
}

impl Allowance {
    pub fn new(limit: Duration) -> Allowance {
        Allowance { limit, left: limit }
    }

    pub fn left(&self) -> Duration {
        self.left
    }

    /// Updates the budget after `bytes` have arrived at the end of a wait that started at `began`.
    pub fn settle(&mut self, began: Instant, bytes: usize) {
        let earned = Duration::from_secs(bytes as u64) / MIN_RATE;
        self.left = (self.left.saturating_sub(began.elapsed()) + earned).min(self.limit);
    }

    pub fn exceeded(&self) -> Status {
        let limit = self.limit;
        Status::cancelled(format!(
            "nothing was sent for {limit:?}, or less than {MIN_RATE} bytes a second"
        ))
    }
}

/// Receives the messages of one `WriteBlock` call.
pub(crate) struct Upload {
    stream: Streaming<WriteBlockRequest>,
    charge: Charge,
    allowance: Allowance,
    /// The block's id, for use in error messages.
    block: u64,
    /// Received data that does not fill a whole chunk yet.
    begun: Vec<u8>,
}

impl Upload {
    pub fn new(stream: Streaming<WriteBlockRequest>, charge: Charge, limit: Duration) -> Upload {
        Upload {
            stream,
            charge,
            allowance: Allowance::new(limit),
            block: 0,
            begun: Vec::new(),
        }
    }

    /// Receives the first message, which must contain the write's metadata.
    pub async fn metadata(&mut self) -> Result<WriteBlockMetadata, Status> {
        let Some(Content::Metadata(metadata)) = self.message().await?.and_then(|first| first.content) else {
            return Err(Status::invalid_argument("the first message must be the metadata"));
        };
        self.block = metadata.block_id;
        Ok(metadata)
    }

    async fn message(&mut self) -> Result<Option<WriteBlockRequest>, Status> {
        let began = Instant::now();
        let message = self
            .charge
            .message(self.allowance.left(), self.stream.message())
            .await;
        let message = message.ok_or_else(|| self.allowance.exceeded())??;
        let bytes = match message.as_ref().and_then(|message| message.content.as_ref()) {
            Some(Content::ChunkData(data)) => data.len(),
            Some(Content::Metadata(_)) | None => 0,
        };
        self.allowance.settle(began, bytes);
        Ok(message)
    }
}

impl Body for Upload {
    const PIECE: usize = CHUNK;
    const TAKES_SHARDS: bool = false;

    async fn data(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.message().await? else {
            return Ok(None);
        };
        match message.content {
            Some(Content::ChunkData(data)) => Ok(Some(data)),
            Some(Content::Metadata(_)) | None => Err(Status::invalid_argument(format!(
                "block {}: a message without data",
                self.block
            ))),
        }
    }

    /// A slice of a message would keep its whole receive buffer in memory. So this copies the data, unless the message
    /// is exactly one chunk and the buffer is not much larger.
    fn piece(&mut self, data: &mut Bytes) -> Option<Bytes> {
        if self.begun.is_empty() && data.len() == CHUNK && self.charge.largest_message() < 2 * CHUNK {
            return Some(std::mem::take(data));
        }
        let taken = (CHUNK - self.begun.len()).min(data.len());
        self.begun.extend_from_slice(&data[..taken]);
        data.advance(taken);
        (self.begun.len() == CHUNK).then(|| self.rest())
    }

    fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.begun).into()
    }
}
