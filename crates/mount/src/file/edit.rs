//! Content changes that carry no new data: truncating, punching holes, and copying blocks from another file. Each of
//! these waits for the servers, except truncating a small file to zero under a write lease.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, FallocateFlags};
use futures::future::OptionFuture;
use minfs_client::proto::v1::write_range::Source;
use minfs_client::proto::v1::{ExpectedBlock, SharedBytes, Write, WriteRange};
use minfs_client::{Error, Operation, sse_c};

use super::pages::Call;
use super::{File, OpenFile, Placement, SMALL};
use crate::attributes::metadata::Changes;
use crate::attributes::now;
use crate::errno::Result;
use crate::fs::{Fs, has_user};

/// The maximum number of bytes that one `copy_file_range` copies. The count must fit into the 32-bit field of the FUSE
/// reply.
const MAX_COPY: u64 = 2 << 30;

/// Bytes that cannot be shared are copied in pieces of this size.
const PIECE: u64 = 1 << 20;

fn write_of(offset: u64, source: Source) -> Write {
    let offset = Some(offset);
    let source = Some(source);
    Write {
        ranges: vec![WriteRange { offset, source }],
        ..Write::default()
    }
}

impl File {
    async fn change(self: &Arc<Self>, fs: &Arc<Fs>, pid: u32, write: Write) -> Result<()> {
        fs.present(self.number)?;
        let session = fs.sessions.of(pid).await?;
        let directory = self.state().address.target.directory;
        if write.truncate == Some(0) && self.node().size <= SMALL {
            fs.leases.prepare_rewrite(&session, directory).await;
        }
        OptionFuture::from(self.edit(fs, session, write))
            .await
            .unwrap_or(Ok(()))
    }

    /// Fails with `EACCES` if the cluster user may not write this file. Writes are buffered, so without this check at
    /// `open` the program would learn that only at `close`.
    pub(super) async fn check_right_to_write(&self, fs: &Fs, pid: u32) -> Result<()> {
        let session = fs.sessions.of(pid).await?;
        let file = self.state().address.handle();
        if !has_user(fs.transfers.client()) || fs.leases.writing(&session, &file).is_some() {
            return Ok(());
        }
        // Probe with a write that can never succeed: it expects block number 0, which does not exist. Only the kind of
        // error matters.
        let write = Write {
            file: Some(file),
            expected: vec![ExpectedBlock::default()],
            compacts: true,
            ..Write::default()
        };
        match session.change(Operation::Write(write), now()).await {
            Err(Error::Denied(_)) => Err(Errno::EACCES),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(crate) async fn truncate(self: &Arc<Self>, fs: &Arc<Fs>, pid: u32, size: u64) -> Result<()> {
        let write = Write {
            truncate: Some(size),
            ..Write::default()
        };
        self.change(fs, pid, write).await?;
        if size == 0 && fs.owners.is_personal() {
            fs.losses().note_emptied(self.number);
        }
        Ok(())
    }
}

impl OpenFile {
    /// Implements `fallocate`. The added range is a hole: it counts towards quotas, but reserves no space on
    /// DataServers.
    pub(crate) async fn allocate(
        &self,
        fs: &Arc<Fs>,
        pid: u32,
        range: Range<u64>,
        mode: FallocateFlags,
    ) -> Result<()> {
        self.check_edit()?;
        if !FallocateFlags::all().contains(mode) {
            return Err(Errno::EOPNOTSUPP);
        }
        let mut write = Write::default();
        if mode.intersects(FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE) {
            write = write_of(range.start, Source::Zeros(range.end - range.start));
        }
        if !mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) {
            write.extend_to = range.end;
        }
        let end = write.extend_to;
        if write != Write::default() {
            self.file.change(fs, pid, write).await?;
        }
        self.file.state().kernel.reply(Call::Write, end, pid);
        Ok(())
    }

    /// Copies `range` of `source` to `offset` in this file, and returns the number of bytes copied. Whole blocks are
    /// shared instead of copied.
    pub(crate) async fn copy(
        &self,
        fs: &Arc<Fs>,
        pid: u32,
        offset: u64,
        source: &OpenFile,
        range: Range<u64>,
    ) -> Result<u64> {
        self.check_edit().and(source.check())?;
        source.file.flush(fs).await;
        source.file.refresh(fs, Duration::ZERO).await?;
        let size = source.file.node().size;
        let end = range.end.min(size).min(range.start + MAX_COPY);
        let block_size = fs.sessions.of(pid).await?.settings().block_size;
        let mut at = range.start;
        let mut may_share = range.start % block_size == offset % block_size;
        let mut shares_last_block =
            end == size && offset + end.saturating_sub(at) >= self.file.state().size();
        while at < end {
            let to = offset + (at - range.start);
            let whole = if shares_last_block {
                end
            } else {
                end - end % block_size
            };
            let copied = if may_share && at.is_multiple_of(block_size) && whole > at {
                match self.share(fs, pid, to, &source.file, at..whole).await {
                    // The servers cannot share these blocks. Retry without the last, partial block, and after that fall
                    // back to copying bytes.
                    Err(Errno::EINVAL | Errno::EFBIG) => {
                        may_share = std::mem::take(&mut shares_last_block);
                        continue;
                    }
                    shared => shared.map(|()| whole - at),
                }
            } else {
                let piece = at..end.min(at + PIECE).min((at + 1).next_multiple_of(block_size));
                self.copy_bytes(fs, pid, to, source, piece).await
            };
            match copied {
                Err(errno) if at == range.start => return Err(errno),
                Err(_) | Ok(0) => break,
                Ok(copied) => at += copied,
            }
        }
        if at > range.start {
            self.file
                .state()
                .kernel
                .reply(Call::Write, offset + (at - range.start), pid);
        }
        // Detect the final call of a whole-file copy. A large file takes several calls, each starting at a multiple of
        // `MAX_COPY`.
        let is_whole = offset == range.start && offset.is_multiple_of(MAX_COPY) && at == size && at > offset;
        if is_whole
            && self.file.state().size() == size
            && let Some(attributes) = sse_c::of_copy(&source.file.node(), &self.file.node())
        {
            let changes = Changes {
                attributes,
                ..Changes::default()
            };
            fs.set_inode(pid, self.file.number, changes).await?;
        }
        Ok(at - range.start)
    }

    async fn share(&self, fs: &Arc<Fs>, pid: u32, to: u64, source: &File, range: Range<u64>) -> Result<()> {
        let address = source.state().address.clone();
        let shared = SharedBytes {
            file: Some(address.handle()),
            at: address.tree.moment.number(),
            offset: range.start,
            length: range.end - range.start,
        };
        self.file
            .change(fs, pid, write_of(to, Source::Shared(shared)))
            .await
    }

    async fn copy_bytes(
        &self,
        fs: &Arc<Fs>,
        pid: u32,
        to: u64,
        source: &OpenFile,
        range: Range<u64>,
    ) -> Result<u64> {
        let data = source.file.read(fs, range, Some(source)).await?.concat();
        let admitted = self.admit(fs, pid, data.len(), false).await?;
        self.buffer(fs, admitted, Placement::At(to), &data)?;
        Ok(data.len() as u64)
    }
}
