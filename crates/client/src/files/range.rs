//! Reads a range of a file piece by piece: for programs that pass it on to others.
//!
//! A large block is read only as fast as the caller takes it. So its bytes are still in the processor's cache when they are passed
//! on, and a caller that pauses holds no memory that others need. If that fails, the block is read as a whole, from any replica.
//!
//! Invariant: each byte is delivered once and in order, also when a block begins again at another replica.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream, Fuse, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::{Block, Node};

use super::direct_reads::{DirectRead, NotRead};
use super::get::{AbortOnDrop, read_block};
use super::located::{Blocks, Located, Placed};
use super::{Files, TransferError};

/// A file that was found, for [`Files::stream`].
#[derive(Debug)]
pub struct Opened {
    path: String,
    located: Located,
}

impl Opened {
    /// Its attributes.
    pub fn node(&self) -> &Node {
        &self.located.node
    }

    /// Its blocks, in order. After [`Files::open_paged`] they may be only the first ones.
    pub fn blocks(&self) -> &[Block] {
        &self.located.blocks
    }

    /// The numbers of the blocks that have exactly the bytes `range`. `None`: it does not begin and end with blocks.
    ///
    /// # Errors
    /// [`TransferError::Meta`], [`TransferError::Changed`].
    pub async fn whole_blocks(&self, range: &Range<u64>) -> Result<Option<Range<u64>>, TransferError> {
        if range.is_empty() {
            return Ok(None);
        }
        let mut first = self.located.blocks_in(&self.path, range.start, range.start + 1);
        let Some(first) = first
            .try_next()
            .await?
            .filter(|first| first.offset == range.start)
        else {
            return Ok(None);
        };
        let mut last = self.located.blocks_in(&self.path, range.end - 1, range.end);
        let last = last.try_next().await?.filter(|last| last.end() == range.end);
        Ok(last.map(|last| first.index..last.index + 1))
    }

    /// Whether a DataServer will write it anew, into other blocks.
    pub fn needs_rewrite(&self) -> bool {
        self.located.needs_rewrite
    }
}

impl Files {
    /// Finds the file at `path`, as it is at the moment of the client, to read it with [`Self::stream`].
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound), [`Error::FailedPrecondition`](crate::Error::FailedPrecondition) (`path` is a
    /// directory).
    pub async fn open(&self, path: &str) -> Result<Opened, TransferError> {
        Ok(Opened {
            located: self.locate(path).await?,
            path: path.to_owned(),
        })
    }

    /// The same for a file of any size: [`Self::stream`] asks for the blocks of a large file when it comes to them.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    pub async fn open_paged(&self, path: &str) -> Result<Opened, TransferError> {
        Ok(Opened {
            located: self.locate_first(path).await?,
            path: path.to_owned(),
        })
    }

    /// Reads the bytes `range` of a file, in order. If that is the whole file, its checksum is compared before the last bytes
    /// are delivered.
    ///
    /// The stream fails with [`TransferError::DataServers`] and [`TransferError::Damaged`]. After [`Self::open_paged`] also
    /// with [`TransferError::Meta`] and [`TransferError::Changed`].
    pub fn stream(
        &self,
        opened: &Opened,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, TransferError>> {
        let node = &opened.located.node;
        let reading = Reading {
            files: self.clone(),
            path: opened.path.clone(),
            blocks: opened
                .located
                .blocks_in(&opened.path, range.start, range.end)
                .fuse(),
            unplanned: range.clone(),
            parts: VecDeque::new(),
            source: None,
            arrived: 0,
            has_waited: false,
            ahead: None,
            left: range.end.saturating_sub(range.start),
            crc32c: 0,
            expected: node.crc32c.filter(|_| range == (0..node.size)),
        };
        stream::try_unfold(reading, |mut reading| async move {
            Ok(reading.next().await?.map(|bytes| (bytes, reading)))
        })
        .boxed()
    }

    /// Asks the first replica of a large block for it. `None`: it must be read as a whole.
    async fn begin_part(&self, part: &Part) -> Option<Source> {
        let addr = self
            .data_servers
            .replicas_to_read(&part.block, part.index)
            .into_iter()
            .next()?;
        let read = self.data_servers.begin_directly(&addr, &part.block).await;
        let read = read
            .inspect_err(|failure| self.note_failure(&addr, failure))
            .ok()?;
        Some(Source::Direct(read, addr))
    }

    fn note_failure(&self, addr: &str, failure: &NotRead) {
        if let NotRead::Unavailable(_) = failure {
            self.data_servers.mark_failed(addr);
        }
    }

    async fn whole_part(&self, Part { index, block, .. }: &Part) -> Result<Source, TransferError> {
        // A small block takes no more memory than a piece of a large one.
        let _permit = match block.size > MAX_BLOCK_BYTES as u64 {
            true => Some(self.permit(block.size).await?),
            false => None,
        };
        let data = read_block(&self.data_servers, block, *index, self.options.pause).await?;
        Ok(Source::Memory {
            chunks: data.chunks.into(),
            _permit,
        })
    }
}

/// Block `index` of a file, and which of its bytes are still wanted.
#[derive(Clone)]
struct Part {
    index: u64,
    block: Block,
    wanted: Range<u64>,
}

/// Where the bytes of a block come from, beginning with its first one.
enum Source {
    /// The DataServer at this address.
    Direct(DirectRead, String),
    Memory {
        chunks: VecDeque<Bytes>,
        _permit: Option<super::Permit>,
    },
}

/// A range that is being read.
struct Reading {
    files: Files,
    path: String,
    /// The blocks behind `parts`, and the bytes that are wanted of them.
    blocks: Fuse<Blocks>,
    unplanned: Range<u64>,
    /// The part that is being read, and the next one.
    parts: VecDeque<Part>,
    /// The source of the first part, and how many bytes came from there.
    source: Option<Source>,
    arrived: u64,
    /// Whether the source has waited for the caller. A DataServer closes the connection after a long pause, and is asked again.
    has_waited: bool,
    /// Asks for the next part meanwhile, so that its DataServer reads it from the disk.
    ahead: Option<AbortOnDrop<Option<Source>>>,
    /// How many bytes were not delivered yet.
    left: u64,
    /// The checksum of the others, and what it must be at the end if the whole file is read.
    crc32c: u32,
    expected: Option<u32>,
}

impl Reading {
    /// The next bytes. Before the last ones, it compares the checksum.
    async fn next(&mut self) -> Result<Option<Bytes>, TransferError> {
        while self.left > 0 {
            self.plan().await?;
            if self.parts.is_empty() {
                return Err(self.damaged(&format!("{} bytes are missing", self.left)));
            }
            let (piece, crc32c) = self.piece().await.map_err(|error| error.of_file(&self.path))?;
            let wanted = &mut self.parts[0].wanted;
            let in_piece = |byte: u64| byte.saturating_sub(self.arrived).min(piece.len() as u64) as usize;
            let bytes = piece.slice(in_piece(wanted.start)..in_piece(wanted.end));
            self.arrived += piece.len() as u64;
            if bytes.is_empty() {
                continue;
            }
            wanted.start += bytes.len() as u64;
            self.left -= bytes.len() as u64;
            self.has_waited = true;
            if wanted.is_empty() {
                self.parts.pop_front();
                self.source = None;
            }
            let crc32c = crc32c.filter(|_| bytes.len() == piece.len());
            self.crc32c = crc32c.unwrap_or_else(|| crc32c::crc32c_append(self.crc32c, &bytes));
            return match self.expected {
                Some(expected) if self.left == 0 && self.crc32c != expected => {
                    Err(self.damaged(&format!("CRC-32C {:08x} instead of {expected:08x}", self.crc32c)))
                }
                _ => Ok(Some(bytes)),
            };
        }
        Ok(None)
    }

    /// Finds the next parts.
    async fn plan(&mut self) -> Result<(), TransferError> {
        while self.parts.len() < 2
            && let Some(placed) = self.blocks.try_next().await?
        {
            let end = placed.end().min(self.unplanned.end);
            let Placed { block, index, offset } = placed;
            let wanted = self.unplanned.start.saturating_sub(offset)..end.saturating_sub(offset);
            self.unplanned.start = end;
            self.parts.push_back(Part { index, block, wanted });
        }
        Ok(())
    }

    /// The next piece of the first part's block, and the checksum of the file with it, if that is known.
    async fn piece(&mut self) -> Result<(Bytes, Option<u32>), TransferError> {
        loop {
            let mut was_ahead = false;
            let direct = match &mut self.source {
                None => {
                    was_ahead = self.ahead.is_some();
                    self.begin().await?
                }
                Some(Source::Memory { chunks, .. }) => {
                    let chunk = chunks.pop_front();
                    return Ok((chunk.ok_or_else(|| self.damaged("a block is too short"))?, None));
                }
                Some(Source::Direct(read, addr)) => {
                    match read.next(self.crc32c).await {
                        Ok(Some((piece, crc32c))) => return Ok((piece, Some(crc32c))),
                        Ok(None) => (),
                        Err(failure) => self.files.note_failure(addr, &failure),
                    }
                    match self.has_waited {
                        true => self.files.begin_part(&self.parts[0]).await,
                        false => None,
                    }
                }
            };
            self.source = Some(match direct {
                Some(direct) => direct,
                None => self.files.whole_part(&self.parts[0]).await?,
            });
            (self.arrived, self.has_waited) = (0, was_ahead);
        }
    }

    /// Asks for the first part, unless that was done ahead, and for the one behind it.
    async fn begin(&mut self) -> Result<Option<Source>, TransferError> {
        let next = self.parts.get(1).cloned().map(|part| {
            let files = self.files.clone();
            AbortOnDrop::new(tokio::spawn(async move { Ok(files.begin_part(&part).await) }))
        });
        match std::mem::replace(&mut self.ahead, next) {
            Some(asked) => asked.await,
            None => Ok(self.files.begin_part(&self.parts[0]).await),
        }
    }

    fn damaged(&self, why: &str) -> TransferError {
        TransferError::Damaged(format!("{}: damaged: {why}", self.path))
    }
}
