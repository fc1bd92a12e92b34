//! Reads blocks and byte ranges from a DataServer without gRPC, which halves the time of a read.
//! [`minfs_proto::data::direct_reads`] defines the wire format.
//!
//! The checksums that precede the data are compared with the writer's checksum, and each chunk with those checksums. If
//! a direct read fails, the client reads the block again through gRPC, which returns a precise error.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use minfs_net::link::Movement;
use minfs_proto::blocks::{CHUNK, chunks_of};
use minfs_proto::data::checksum::of_chunks;
use minfs_proto::data::direct_reads::{
    MAX_EXACT, PREFACE, REFUSED, range_request, remainder_request, request,
};
use minfs_proto::transport::old_servers::OldServers;
use minfs_proto::v1::Block;
use minfs_security::{Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::attempt::time_limit;
use super::check::{check, is_whole_block};
use super::hash::BlockData;
use crate::data_servers::sockets::{self, Pool};

/// The number of bytes to read at a time. This amount stays in the CPU cache until its checksums are verified.
const PART: usize = 4 * CHUNK;

/// The connection pool for direct reads from one DataServer.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// The connections that wait for the next request.
    idle: Pool<Stream>,
    /// The kinds of request ("block", "range" or "remainder") that this DataServer recently did not understand.
    unknown: OldServers,
}

/// Why a block was not read.
pub(super) enum NotRead {
    /// The caller should retry through gRPC, which either succeeds or returns a precise error.
    AskAgain,
    /// The answer does not match a checksum.
    Mismatch,
    /// The DataServer cannot be reached, or stopped sending. gRPC would fail, too.
    Unavailable(String),
}

impl From<io::Error> for NotRead {
    fn from(_: io::Error) -> Self {
        NotRead::AskAgain
    }
}

impl DirectReads {
    /// Requests the bytes `wanted` of a block. A large range is widened to whole chunks. Each step fails if no data
    /// arrives for the duration `stall`.
    pub(super) async fn begin(
        self: Arc<Self>,
        tls: &Tls,
        addr: &str,
        block: &Block,
        wanted: &Range<u64>,
        stall: Duration,
    ) -> Result<DirectRead, NotRead> {
        let range = match wanted.end - wanted.start {
            ..=MAX_EXACT => wanted.clone(),
            _ => chunks_of(wanted, block.size),
        };
        let needs_remainder = block.crc32c.is_some() && !is_whole_block(block, &range);
        let (kind, request) = if needs_remainder {
            ("remainder", remainder_request(block.id, &range, &block.ticket))
        } else if range == (0..block.size) {
            ("block", request(block.id, &block.ticket))
        } else {
            ("range", range_request(block.id, &range, &block.ticket))
        };
        let request = request.filter(|_| !self.unknown.contains(kind));
        let request = request.ok_or(NotRead::AskAgain)?;
        let (mut stream, is_new) = match self.idle.take(&()) {
            Some(stream) => (stream, false),
            None => (connect(tls, addr).await?, true),
        };
        stream.write_all(&request).await?;
        stream.flush().await?;
        let stalled = |_| stalled(stall);
        match timeout(stall, stream.read_u64()).await.map_err(stalled)? {
            Ok(length) if length == block.size => (),
            answer => {
                match answer {
                    Ok(REFUSED) => self.idle.put((), stream),
                    _ if is_new => self.unknown.add(kind),
                    _ => (),
                }
                return Err(NotRead::AskAgain);
            }
        }
        let length = range.end - range.start;
        let chunks = (length as usize).div_ceil(CHUNK);
        let mut checksums = vec![0; 4 * (chunks + usize::from(needs_remainder))];
        timeout(stall, stream.read_exact(&mut checksums))
            .await
            .map_err(stalled)??;
        let mut numbers = checksums.as_chunks().0.iter().copied().map(u32::from_be_bytes);
        let crc32c = of_chunks(numbers.by_ref().take(chunks), length);
        check(block, &range, crc32c, numbers.next()).map_err(|_| NotRead::Mismatch)?;
        Ok(DirectRead {
            connections: self,
            stream: Some(stream),
            checksums: checksums.into(),
            range,
            stall,
            time_left: time_limit(stall, length),
        })
    }
}

/// A direct read in progress. Bytes that the caller has not requested yet stay in the socket, and use no memory in this
/// process.
pub(super) struct DirectRead {
    connections: Arc<DirectReads>,
    /// The connection, or `None` once the last part has been read.
    stream: Option<Stream>,
    /// The checksums of the chunks that have not been read yet.
    checksums: Bytes,
    /// The byte range of the block that has not been read from the connection yet.
    range: Range<u64>,
    stall: Duration,
    /// The remaining time that this read may spend waiting for the DataServer. Time between calls of `next` does not
    /// count.
    time_left: Duration,
}

impl DirectRead {
    /// Reads and verifies the next part. Returns the part's offset in the block, and its data.
    pub(super) async fn next(&mut self, signs: [&Movement; 2]) -> Result<(u64, BlockData), NotRead> {
        let stream = self.stream.as_mut().ok_or(NotRead::AskAgain)?;
        let at = self.range.start;
        let length = (self.range.end - self.range.start).min(PART as u64);
        let mut part = BytesMut::with_capacity(length as usize);
        let mut room = (&mut part).limit(length as usize);
        let began = Instant::now();
        while room.has_remaining_mut() {
            let limit = self.stall.min(self.time_left.saturating_sub(began.elapsed()));
            if timeout(limit, stream.read_buf(&mut room))
                .await
                .map_err(|_| stalled(limit))??
                == 0
            {
                return Err(NotRead::AskAgain);
            }
            signs.iter().for_each(|sign| sign.note());
        }
        self.time_left = self.time_left.saturating_sub(began.elapsed());
        let checksums = std::iter::from_fn(|| self.checksums.try_get_u32().ok());
        let data = BlockData::verified(part.freeze(), checksums).ok_or(NotRead::Mismatch)?;
        self.range.start += length;
        if let Some(stream) = self.stream.take_if(|_| self.range.is_empty()) {
            self.connections.idle.put((), stream);
        }
        Ok((at, data))
    }
}

fn stalled(stall: Duration) -> NotRead {
    NotRead::Unavailable(format!("no data was transferred for {stall:?}"))
}

async fn connect(tls: &Tls, addr: &str) -> Result<Stream, NotRead> {
    let mut stream = sockets::connect(tls, addr).await.map_err(NotRead::Unavailable)?;
    stream.write_all(&PREFACE).await?;
    Ok(stream)
}
