//! Handles FUSE write requests. Most writes take a fast path that never waits, and that copies the data only once, from
//! the request into the write buffer.

use std::time::Instant;

use fuser::{FileHandle, ReplyWrite, Request, WriteFlags};
use futures::FutureExt;
use rustix::fs::OFlags;

use super::{setter, uid_of};
use crate::file::{Placement, has};
use crate::requests::{Call, Requests};

/// The smallest and the largest page size that a kernel may use.
const PAGE: u64 = 4 << 10;
const LARGEST_PAGE: u64 = 64 << 10;

/// A FUSE write request.
pub(super) struct Write<'d> {
    pub handle: FileHandle,
    /// The file offset. For an append, this is the kernel's cached file size, which may be stale.
    pub offset: u64,
    pub data: &'d [u8],
    pub how: WriteFlags,
    /// The `open` flags of the descriptor.
    pub flags: i32,
    /// Whether the write bypassed the page cache.
    pub is_direct: bool,
}

impl Write<'_> {
    fn has(&self, wanted: OFlags) -> bool {
        // Ignore the flags when the kernel writes back mapped pages, because it takes them from an arbitrary descriptor
        // of the file.
        has(self.flags, wanted) && !self.how.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    fn placement(&self) -> Placement {
        let length = self.data.len() as u64;
        // If a write starts in the middle of an uncached page, the kernel sends the part up to the page's end as a
        // separate request.
        let may_be_cut = !self.is_direct
            && length < LARGEST_PAGE
            && !self.offset.is_multiple_of(PAGE)
            && (self.offset + length).is_multiple_of(PAGE);
        if !self.has(OFlags::APPEND) {
            Placement::At(self.offset)
        } else if may_be_cut {
            Placement::EndWithMore
        } else if !self.is_direct && self.offset.is_multiple_of(PAGE) {
            Placement::MaybeRest
        } else {
            Placement::End
        }
    }
}

impl Requests {
    pub(super) fn write_bytes(&self, req: &Request, write: Write<'_>, reply: ReplyWrite) {
        let began = Instant::now();
        let length = write.data.len();
        let is_direct = write.is_direct;
        let is_writeback = write.how.contains(WriteFlags::FUSE_WRITE_CACHE);
        let placement = write.placement();
        let range = write.offset..write.offset + length as u64;
        // Only direct writes need a sync here. After a synchronous write through the page cache, the kernel sends its
        // own `fsync`.
        let mut syncs = is_direct && write.has(OFlags::SYNC | OFlags::DIRECT);
        let clears_setuid = if is_direct {
            write.how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
        } else {
            !is_writeback && uid_of(req) != Some(0)
        };
        let uid = syncs.then(|| uid_of(req)).flatten();
        let open = match self.fs.open_files.get(write.handle.0) {
            Ok(open) => open,
            Err(errno) => return reply.error(errno),
        };
        let is_privileged =
            !is_writeback && open.file.has_privileges(clears_setuid.then_some(|| setter(req)));
        let unprivileged = (is_privileged && clears_setuid).then(|| setter(req));
        let _runtime = self.runtime.enter();
        let needs_room = !is_writeback && open.unchecked_growth(&self.fs, placement, length).is_some();
        let mut buffered = None;
        if !is_privileged
            && !needs_room
            && let Some(admitted) = open
                .admit(&self.fs, req.pid(), length, clears_setuid)
                .now_or_never()
        {
            let result = admitted.and_then(|admitted| open.buffer(&self.fs, admitted, placement, write.data));
            buffered = Some(result.map(|()| open.file.meet_pages(&range, placement, is_direct)));
        }
        if let Some(Ok(growth)) = buffered
            && !syncs
            && !is_writeback
            && growth.is_none_or(|growth| growth.drops_from.is_none())
            && let Some(_resizing) = open.file.try_finish_write(req.pid(), range.end, growth)
        {
            self.fs.metrics.count("write", began, None);
            return reply.written(length as u32);
        }
        let data = buffered.map_or_else(|| write.data.to_vec(), |_| Vec::new());
        let work = |Call { fs, pid, .. }| async move {
            let _waiting = (!is_writeback).then(|| open.file.resizing());
            let mut growth = match buffered {
                Some(buffered) => buffered?,
                None => {
                    if needs_room {
                        open.check_quota(&fs, placement, length).await?;
                    }
                    if is_privileged {
                        open.file.drop_privileges(&fs, pid, unprivileged).await?;
                    }
                    let admitted = open.admit(&fs, pid, length, clears_setuid).await?;
                    open.buffer(&fs, admitted, placement, &data)?;
                    open.file.meet_pages(&range, placement, is_direct)
                }
            };
            // Writing back mapped pages never changes the kernel's size.
            if is_writeback {
                return Ok(None);
            }
            loop {
                if let Some(from) = growth.and_then(|growth| growth.drops_from) {
                    fs.notices.drop_range(open.file.number, from..range.end).await;
                }
                if std::mem::take(&mut syncs) {
                    open.sync(&fs, uid).await?;
                }
                if let Some(resizing) = open.file.try_finish_write(pid, range.end, growth) {
                    return Ok(Some(resizing));
                }
                growth = Some(open.file.restart_growth(&range).await);
            }
        };
        self.serve(("write", req), reply, work, move |reply, _resizing| {
            reply.written(length as u32)
        });
    }
}
