//! Content that arrives piece by piece: for programs that pass on what others send.
//!
//! Nothing here blocks a thread while the other side is slow. Whoever calls it decides how slow that may be.

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use md5::{Digest, Md5};
use minfs_proto::refusals;
use minfs_proto::v1::Allocated;
use tokio::task::{JoinHandle, spawn_blocking};

use super::cutter::Payload;
use super::hash::combined;
use super::open_writes::OpenWrite;
use super::write::{Written, room_of, set_sizes};
use super::{Files, TransferError, hex};

/// The blocks of one file that are in transfer at once.
const AHEAD: usize = 4;

/// More bytes are hashed on a thread of their own.
const HASHED_HERE: usize = 64 << 10;

/// A write that has begun.
#[derive(Debug)]
pub struct Begun {
    /// `None`: the content is small, and goes to the MetaServers.
    allocated: Option<(Allocated, OpenWrite)>,
    /// In bytes.
    size: u64,
}

/// The MD5 of what has arrived. Each part is hashed while the next one arrives.
enum Hashing {
    Here(Md5),
    There(JoinHandle<Md5>),
}

impl Hashing {
    async fn done(self) -> Result<Md5, TransferError> {
        match self {
            Hashing::Here(md5) => Ok(md5),
            Hashing::There(md5) => md5
                .await
                .map_err(|died| TransferError::DataServers(died.to_string())),
        }
    }

    async fn add(self, data: &Bytes) -> Result<Self, TransferError> {
        let mut md5 = self.done().await?;
        if data.len() <= HASHED_HERE {
            md5.update(data);
            return Ok(Hashing::Here(md5));
        }
        let data = data.clone();
        Ok(Hashing::There(spawn_blocking(move || {
            md5.update(&data);
            md5
        })))
    }
}

/// What has arrived of new content.
struct Arriving<S> {
    source: S,
    /// The rest of the piece that arrived last.
    rest: Bytes,
    md5: Hashing,
    crc32c: u32,
}

impl<S, E> Arriving<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: From<TransferError>,
{
    /// The next `length` bytes. Copies them only if they arrive in several pieces.
    async fn next(&mut self, length: usize) -> Result<Payload, E> {
        let mut data = BytesMut::new();
        let data = loop {
            let missing = length - data.len();
            if self.rest.len() >= missing {
                let last = self.rest.split_to(missing);
                if data.is_empty() {
                    break last;
                }
                data.extend_from_slice(&last);
                break data.freeze();
            }
            if data.is_empty() && !self.rest.is_empty() {
                data.reserve(length);
            }
            data.extend_from_slice(&self.rest);
            self.rest = match self.source.next().await {
                Some(piece) => piece?,
                None => {
                    let why = format!("the content ended {} bytes too early", length - data.len());
                    return Err(TransferError::Damaged(why).into());
                }
            };
        };
        let crc32c = crc32c::crc32c(&data);
        self.crc32c = combined(self.crc32c, crc32c, data.len());
        let md5 = std::mem::replace(&mut self.md5, Hashing::Here(Md5::new()));
        self.md5 = md5.add(&data).await?;
        Ok(Payload { data, crc32c })
    }

    /// Checks that nothing more comes. The source may report an error with its end.
    async fn end(mut self) -> Result<(u32, String), E> {
        while self.rest.is_empty() {
            match self.source.next().await {
                Some(piece) => self.rest = piece?,
                None => return Ok((self.crc32c, hex(&self.md5.done().await?.finalize()))),
            }
        }
        Err(TransferError::Damaged("the content is longer than announced".to_owned()).into())
    }
}

impl Files {
    /// Makes room for `size` bytes of new content for the file at `path`. See [`Self::write_stream`].
    ///
    /// # Errors
    /// Those of [`Client::allocate`](crate::Client::allocate).
    pub async fn begin(&self, path: &str, size: u64) -> crate::Result<Begun> {
        let (mut allocated, open) = self.allocate_known(&path.into(), 0, size).await?;
        let room = room_of(&allocated);
        if room < size {
            return Err(refusals::beyond_largest_file(size, room, path).into());
        }
        set_sizes(&mut allocated, size);
        Ok(Begun {
            allocated: Some((allocated, open)),
            size,
        })
    }

    /// The same for the whole content of a small file, for which no room is needed. `None`: [`Self::begin`] must make room.
    pub fn begin_small(&self, size: u64) -> Option<Begun> {
        let allocated = None;
        self.goes_inline(size).then_some(Begun { allocated, size })
    }

    /// Writes the content of a write that has begun. The file changes with [`Self::finish`]. If the result is dropped before
    /// that, the write is given up.
    ///
    /// # Errors
    /// Those of `source`, and [`TransferError`]. [`TransferError::Damaged`]: there are fewer or more bytes.
    pub async fn write_stream<S, E>(&self, begun: Begun, source: S) -> Result<Written, E>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
        E: From<TransferError>,
    {
        let Begun { allocated, size } = begun;
        let mut arriving = Arriving {
            source,
            rest: Bytes::new(),
            md5: Hashing::Here(Md5::new()),
            crc32c: 0,
        };
        let (mut inline, mut missing) = (None, 0);
        match &allocated {
            Some((allocated, _)) => missing = self.write_arriving(allocated, &mut arriving).await?,
            None => {
                let length = usize::try_from(size).unwrap_or(usize::MAX);
                inline = Some(arriving.next(length).await?.data);
            }
        }
        let (crc32c, md5) = arriving.end().await?;
        let (allocations, open) = allocated.into_iter().unzip();
        Ok(Written {
            allocations,
            open,
            inline,
            size,
            md5,
            crc32c,
            under_replicated_blocks: missing,
        })
    }

    /// Writes all blocks, while more content arrives. Returns the number of those with too few replicas.
    async fn write_arriving<S, E>(&self, allocated: &Allocated, arriving: &mut Arriving<S>) -> Result<u64, E>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
        E: From<TransferError>,
    {
        let mut writing: FuturesUnordered<BoxFuture<'_, Result<usize, TransferError>>> =
            FuturesUnordered::new();
        let mut missing = 0;
        let sizes = allocated.blocks.iter().map(|block| block.size);
        for (index, size) in sizes.enumerate().filter(|(_, size)| *size > 0) {
            let length = usize::try_from(size).unwrap_or(usize::MAX);
            let mut arrives = pin!(async {
                let permit = self.permit(size).await?;
                Ok::<_, E>((arriving.next(length).await?, permit))
            });
            let (payload, permit) = loop {
                let is_full = writing.len() >= AHEAD;
                tokio::select! {
                    Some(written) = writing.next() => missing += u64::from(written? > 0),
                    arrived = &mut arrives, if !is_full => break arrived?,
                }
            };
            writing.push(Box::pin(async move {
                let _permit = permit;
                self.write_block(&allocated.blocks[index], allocated.replication, &payload)
                    .await
            }));
        }
        while let Some(written) = writing.next().await {
            missing += u64::from(written? > 0);
        }
        Ok(missing)
    }
}
