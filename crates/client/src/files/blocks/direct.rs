//! Reads blocks and ranges of them without gRPC. That takes half of the time. [`minfs_proto::direct_reads`] has the format.
//!
//! If something goes wrong here, the client reads the block through gRPC. So the errors are those of gRPC, and the DataServer
//! notices that a block is damaged.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use minfs_proto::blocks::{CHUNK, chunks_of};
use minfs_proto::direct_reads::{MAX_EXACT, PREFACE, REFUSED, range_request, request};
use minfs_proto::old_servers::OldServers;
use minfs_proto::v1::Block;
use minfs_security::link::Movement;
use minfs_security::{Role, Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::files::data_servers::{CONNECT_TIMEOUT, time_limit};
use crate::files::hash::BlockData;

/// How much is read at a time, in bytes: so much stays in the processor's cache until it is checked.
const PART: usize = 4 * CHUNK;

/// Connections without requests are used again for this long. The server keeps them longer.
const IDLE: Duration = Duration::from_secs(30);

/// The direct reads from one DataServer.
#[derive(Debug, Default)]
pub(in crate::files) struct DirectReads {
    /// The connections that wait for the next request.
    idle: Mutex<Vec<(Stream, Instant)>>,
    /// The kinds of requests that it did not know a moment ago.
    unknown: OldServers,
}

/// Why a block was not read.
pub(super) enum NotRead {
    /// gRPC will say why, or succeed.
    AskAgain,
    /// The DataServer cannot be reached, or stopped sending. gRPC would fail, too.
    Unavailable(String),
}

impl From<io::Error> for NotRead {
    fn from(_: io::Error) -> Self {
        NotRead::AskAgain
    }
}

impl DirectReads {
    fn idle(&self) -> MutexGuard<'_, Vec<(Stream, Instant)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for the bytes `wanted` of a block, or for their chunks. Each step fails if no data come for the time `stall`.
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
        let (kind, request) = match range == (0..block.size) {
            true => ("block", request(block.id, &block.ticket)),
            false => ("range", range_request(block.id, &range, &block.ticket)),
        };
        let request = request.filter(|_| !self.unknown.contains(kind));
        let request = request.ok_or(NotRead::AskAgain)?;
        let waiting = {
            let mut idle = self.idle();
            idle.retain(|(_, since)| since.elapsed() < IDLE);
            idle.pop()
        };
        let (mut stream, is_new) = match waiting {
            Some((stream, _)) => (stream, false),
            None => (connect(tls, addr).await?, true),
        };
        stream.write_all(&request).await?;
        stream.flush().await?;
        let stalled = |_| stalled(stall);
        match timeout(stall, stream.read_u64()).await.map_err(stalled)? {
            Ok(length) if length == block.size => (),
            answer => {
                match answer {
                    Ok(REFUSED) => self.idle().push((stream, Instant::now())),
                    _ if is_new => self.unknown.add(kind),
                    _ => (),
                }
                return Err(NotRead::AskAgain);
            }
        }
        let length = range.end - range.start;
        let mut checksums = vec![0; (length as usize).div_ceil(CHUNK) * 4];
        timeout(stall, stream.read_exact(&mut checksums))
            .await
            .map_err(stalled)??;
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

/// A block that a DataServer sends. What nobody has asked for yet waits in the connection, and takes no memory here.
pub(super) struct DirectRead {
    connections: Arc<DirectReads>,
    /// `None` after the last part.
    stream: Option<Stream>,
    /// Those of the chunks that are left.
    checksums: Bytes,
    /// The bytes of the block that are left.
    range: Range<u64>,
    stall: Duration,
    /// How long it may still wait for the DataServer. The pauses of the caller do not count.
    time_left: Duration,
}

impl DirectRead {
    /// Where the next part begins in the block, and the part, verified.
    pub(super) async fn next(&mut self, signs: [&Movement; 2]) -> Result<(u64, BlockData), NotRead> {
        let stream = self.stream.as_mut().ok_or(NotRead::AskAgain)?;
        let (at, length) = (
            self.range.start,
            (self.range.end - self.range.start).min(PART as u64),
        );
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
        let data = BlockData::verified(part.freeze(), checksums).ok_or(NotRead::AskAgain)?;
        self.range.start += length;
        if let Some(stream) = self.stream.take_if(|_| self.range.is_empty()) {
            self.connections.idle().push((stream, Instant::now()));
        }
        Ok((at, data))
    }
}

fn stalled(stall: Duration) -> NotRead {
    NotRead::Unavailable(format!("no data was transferred for {stall:?}"))
}

async fn connect(tls: &Tls, addr: &str) -> Result<Stream, NotRead> {
    let connected = timeout(CONNECT_TIMEOUT, tls.connect_to(addr, Role::DataServer)).await;
    let late = |_| NotRead::Unavailable(format!("no connection within {CONNECT_TIMEOUT:?}"));
    let mut stream = connected
        .map_err(late)?
        .map_err(|error| NotRead::Unavailable(error.to_string()))?;
    stream.write_all(&PREFACE).await?;
    Ok(stream)
}
