//! The data of one write: how long the client may take, and in which pieces they go on. [`Upload`] gets them from a `WriteBlock` call.
//!
//! Invariant: the memory and the duration of a write do not depend on how the client cuts its data into messages.

use std::time::Duration;

use bytes::{Buf, Bytes};
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockRequest};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::admission::{Charge, MIN_RATE};
use super::block_store::CHUNK;

/// Where the data of a write come from.
pub(super) trait Body: Send {
    /// The most bytes of a piece.
    const PIECE: usize;

    /// Whether a shard may come this way.
    const TAKES_SHARDS: bool;

    /// The next bytes, as they have arrived. `None`: the block is complete.
    fn data(&mut self) -> impl Future<Output = Result<Option<Bytes>, Status>> + Send;

    /// Takes the next piece from the beginning of `data`. `None`: `data` is used up. The body keeps bytes that are too few for a piece,
    /// and puts them before the next data.
    fn piece(&mut self, data: &mut Bytes) -> Option<Bytes>;

    /// The data after the last piece.
    fn rest(&mut self) -> Bytes;
}

/// How long the next bytes may take. Waiting uses it up, and data give it back.
pub(super) struct Allowance {
    /// The longest silence.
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

    /// So many bytes have come after a wait since `began`.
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

/// Receives the messages.
pub(super) struct Upload {
    stream: Streaming<WriteBlockRequest>,
    charge: Charge,
    allowance: Allowance,
    /// The number of the block, for messages.
    block: u64,
    /// The beginning of the next chunk.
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

    /// The first message.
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
        match self.message().await?.map(|message| message.content) {
            None => Ok(None),
            Some(Some(Content::ChunkData(data))) => Ok(Some(data)),
            Some(_) => Err(Status::invalid_argument(format!(
                "block {}: a message without data",
                self.block
            ))),
        }
    }

    /// The data of a message keep its whole buffer alive. So they are copied, unless the message is one chunk and little else.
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
