//! The messages of one `WriteBlock` call: how long the client may take, and in which pieces its data go on.
//!
//! Invariant: the memory and the duration of a write do not depend on how the client cuts its data into messages.

use std::time::Duration;

use bytes::{Buf, Bytes};
use minfs_proto::dfs::WriteBlockRequest;
use minfs_proto::dfs::write_block_request::Content;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::admission::{Charge, MIN_RATE};
use super::block_store::CHUNK;

/// Receives the messages.
pub(super) struct Upload {
    stream: Streaming<WriteBlockRequest>,
    charge: Charge,
    /// The longest silence.
    limit: Duration,
    /// How long the next message may take. Waiting uses it up, and data give it back.
    allowance: Duration,
    /// The beginning of the next chunk.
    begun: Vec<u8>,
}

impl Upload {
    pub fn new(stream: Streaming<WriteBlockRequest>, charge: Charge, limit: Duration) -> Upload {
        Upload {
            stream,
            charge,
            limit,
            allowance: limit,
            begun: Vec::new(),
        }
    }

    /// The next message.
    pub async fn message(&mut self) -> Result<Option<WriteBlockRequest>, Status> {
        let began = Instant::now();
        let Some(message) = self.charge.message(self.allowance, self.stream.message()).await else {
            return Err(Status::cancelled(format!(
                "nothing was sent for {:?}, or less than {MIN_RATE} bytes a second",
                self.limit
            )));
        };
        let message = message?;
        let earned = match message.as_ref().and_then(|message| message.content.as_ref()) {
            Some(Content::ChunkData(data)) => Duration::from_secs(data.len() as u64) / MIN_RATE,
            Some(Content::Metadata(_)) | None => Duration::ZERO,
        };
        self.allowance = (self.allowance.saturating_sub(began.elapsed()) + earned).min(self.limit);
        Ok(message)
    }

    /// Takes the next whole chunk from `data`. `None`: there is only a part of one, which is kept.
    ///
    /// The data of a message keep its whole buffer alive. So they are copied, unless the message is one chunk and little else.
    pub fn chunk(&mut self, data: &mut Bytes) -> Option<Bytes> {
        if self.begun.is_empty() && data.len() == CHUNK && self.charge.largest_message() < 2 * CHUNK {
            return Some(std::mem::take(data));
        }
        let taken = (CHUNK - self.begun.len()).min(data.len());
        self.begun.extend_from_slice(&data[..taken]);
        data.advance(taken);
        (self.begun.len() == CHUNK).then(|| self.rest())
    }

    /// The data after the last whole chunk.
    pub fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.begun).into()
    }
}
