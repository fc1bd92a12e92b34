//! Reads large blocks without gRPC. That takes half of the time. [`minfs_proto::direct_reads`] has the format.
//!
//! If something goes wrong here, the client reads the block through gRPC. So the errors are those of gRPC, and the DataServer
//! notices that a block is damaged.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use minfs_proto::blocks::CHUNK;
use minfs_proto::direct_reads::{PREFACE, REFUSED, request};
use minfs_proto::v1::Block;
use minfs_security::{Role, Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::data_servers::CONNECT_TIMEOUT;
use super::hash::{BlockData, combined};

/// How much is read at a time, in bytes: so much stays in the processor's cache until it is checked.
const PART: usize = 4 * CHUNK;

/// Connections without requests are used again for this long. The server keeps them longer.
const IDLE: Duration = Duration::from_secs(30);

/// The connections to one DataServer that wait for the next request.
#[derive(Debug, Default)]
pub(super) struct DirectReads(Mutex<Vec<(Stream, Instant)>>);

/// Why a block was not read.
pub(super) enum NotRead {
    /// The DataServer does not know direct reads.
    Unknown,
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks for a block. Each step fails if no data come for the time `stall`.
    pub(super) async fn begin(
        self: Arc<Self>,
        tls: &Tls,
        addr: &str,
        block: &Block,
        stall: Duration,
    ) -> Result<DirectRead, NotRead> {
        let request = request(block.id, &block.ticket).ok_or(NotRead::AskAgain)?;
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
        let length = match timeout(stall, stream.read_u64()).await.map_err(stalled)? {
            Ok(length) => length,
            Err(_) if is_new => return Err(NotRead::Unknown),
            Err(error) => return Err(error.into()),
        };
        if length != block.size {
            if length == REFUSED {
                self.idle().push((stream, Instant::now()));
            }
            return Err(match is_new && length != REFUSED {
                true => NotRead::Unknown,
                false => NotRead::AskAgain,
            });
        }
        let left = usize::try_from(length).map_err(io::Error::other)?;
        let mut checksums = vec![0; left.div_ceil(CHUNK) * 4];
        timeout(stall, stream.read_exact(&mut checksums))
            .await
            .map_err(stalled)??;
        Ok(DirectRead {
            connections: self,
            stream: Some(stream),
            checksums: checksums.into(),
            left,
            stall,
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
    left: usize,
    stall: Duration,
}

impl DirectRead {
    /// The next part, verified, and its CRC-32C continued from `crc32c`. `None`: that was the whole block.
    pub(super) async fn next(&mut self, mut crc32c: u32) -> Result<Option<(Bytes, u32)>, NotRead> {
        let Some(stream) = &mut self.stream else {
            return Ok(None);
        };
        let mut part = BytesMut::with_capacity(self.left.min(PART));
        let mut room = (&mut part).limit(self.left.min(PART));
        let filled = async {
            while room.has_remaining_mut() {
                if stream.read_buf(&mut room).await? == 0 {
                    return Err(NotRead::AskAgain);
                }
            }
            Ok(())
        };
        timeout(self.stall, filled)
            .await
            .map_err(|_| stalled(self.stall))??;
        for chunk in part.chunks(CHUNK) {
            let expected = self.checksums.get_u32();
            if crc32c::crc32c(chunk) != expected {
                return Err(NotRead::AskAgain);
            }
            crc32c = combined(crc32c, expected, chunk.len());
        }
        self.left -= part.len();
        if let Some(stream) = self.stream.take_if(|_| self.left == 0) {
            self.connections.idle().push((stream, Instant::now()));
        }
        Ok(Some((part.freeze(), crc32c)))
    }

    /// The whole block.
    pub(super) async fn whole(mut self) -> Result<BlockData, NotRead> {
        let mut data = BlockData::default();
        while let Some((part, crc32c)) = self.next(data.crc32c).await? {
            data.crc32c = crc32c;
            data.length += part.len() as u64;
            data.chunks.push(part);
        }
        Ok(data)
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
