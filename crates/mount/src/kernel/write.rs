//! Handles FUSE write requests. Most writes take a fast path that never waits, and that copies the data only once, from
//! the request into the write buffer.

use std::time::Instant;

use fuser::{FileHandle, ReplyWrite, Request, WriteFlags};
use futures::FutureExt;
use rustix::fs::OFlags;

use super::uid_of;
use crate::file::{Admitted, Placement, has};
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
        let placement = write.placement();
        let range = write.offset..write.offset + length as u64;
        // Only direct writes need a sync here. After a synchronous write through the page cache, the kernel sends its
        // own `fsync`.
        let syncs = is_direct && write.has(OFlags::SYNC | OFlags::DIRECT);
        let clears_setuid = if is_direct {
            write.how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
        } else {
            !write.how.contains(WriteFlags::FUSE_WRITE_CACHE) && uid_of(req) != Some(0)
        };
        let by = move |mut admitted: Admitted| {
            admitted.clears_setuid = clears_setuid;
            admitted
        };
        let uid = syncs.then(|| uid_of(req)).flatten();
        let open = match self.fs.open_files.get(write.handle.0) {
            Ok(open) => open,
            Err(errno) => return reply.error(errno),
        };
        let is_privileged = is_direct && open.file.has_privileges(clears_setuid);
        let _runtime = self.runtime.enter();
        let needs_room = !write.how.contains(WriteFlags::FUSE_WRITE_CACHE)
            && open.unchecked_growth(&self.fs, placement, length).is_some();
        let resizing = open
            .file
            .begin_write()
            .now_or_never()
            .filter(|_| !is_privileged && !needs_room);
        let admitted = resizing
            .as_ref()
            .map(|_| open.admit(&self.fs, req.pid(), length).now_or_never());
        let buffered = admitted.flatten().map(|admitted| {
            open.buffer(&self.fs, by(admitted?), placement, write.data)?;
            Ok::<_, fuser::Errno>(open.file.meets_pages(&range, placement, is_direct))
        });
        if buffered == Some(Ok(None)) && !syncs {
            open.file.note_written(range.end);
            self.fs.metrics.count("write", began, None);
            return reply.written(length as u32);
        }
        drop(resizing);
        let data = buffered.map_or_else(|| write.data.to_vec(), |_| Vec::new());
        let work = |Call { fs, pid, .. }| async move {
            if needs_room {
                open.check_quota(&fs, placement, length).await?;
            }
            let _resizing = open.file.begin_write().await;
            let meets_pages = match buffered {
                Some(buffered) => buffered?,
                None => {
                    if is_privileged {
                        open.file.drop_privileges(&fs, pid, clears_setuid).await?;
                    }
                    open.buffer(&fs, by(open.admit(&fs, pid, length).await?), placement, &data)?;
                    open.file.meets_pages(&range, placement, is_direct)
                }
            };
            if let Some(from) = meets_pages {
                fs.notices.drop_range(open.file.number, from..range.end).await;
            }
            if syncs {
                open.sync(&fs, uid).await?;
            }
            open.file.note_written(range.end);
            Ok(())
        };
        self.serve(("write", req), reply, work, move |reply, ()| {
            reply.written(length as u32)
        });
    }
}
