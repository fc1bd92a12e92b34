//! The FUSE entry points: translates each kernel request into a call of [`Fs`](crate::fs::Fs), and the result into a
//! reply.
//!
//! The crate `fuser` calls the `Filesystem` methods in this file. Begin with `lookup`, which shows the usual pattern.
//! The submodule `answers` builds replies, `listings` answers directory reads, and `write` handles writes.

mod answers;
mod listings;
mod write;

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    CopyFileRangeFlags, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenAccMode, OpenFlags, Owner,
    PollEvents, PollNotifier, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr,
    StatxMask, Whence, WriteFlags, XattrFlags,
};
use futures::FutureExt;
use minfs_client::names::escape;
use minfs_client::proto::v1::{Lock, LockMode};
use minfs_client::{AttributeChange, Node};
use rustix::fs::OFlags;
use tokio::sync::oneshot;

use self::answers::{GENERATION, caching, done, sized};
use self::write::Write;
use crate::attributes::metadata::Changes;
use crate::attributes::setter::Setter;
use crate::attributes::xattrs::ALL_STORED;
use crate::file::{END, RefreshReason, has};
use crate::inodes::ChildName;
use crate::names::new_node;
use crate::requests::{Call, FLUSH, Requests};

/// The flag with which the kernel opens a program to run it.
const FMODE_EXEC: i32 = 0x20;

fn lock_of(owner: LockOwner, start: u64, end: u64, kind: LockType, pid: u32) -> Lock {
    let mode = match kind {
        LockType::Read => LockMode::Shared,
        LockType::Write => LockMode::Exclusive,
        LockType::Unlock => LockMode::Unlock,
    };
    Lock {
        owner: owner.0,
        mode: mode.into(),
        start,
        end,
        pid,
        ..Lock::default()
    }
}

fn setter(req: &Request) -> Setter {
    Setter::new(req.pid(), req.uid().zip(req.gid()))
}

fn uid_of(req: &Request) -> Option<u32> {
    setter(req).uid
}

async fn attributes_of(call: Call, ino: INodeNo, fh: Option<FileHandle>) -> Result<FileAttr, Errno> {
    call.fs.leases.gate(call.fs.inode_of(ino.0)).await;
    // The kernel passes a handle when it revalidates before a cached read. Fail if that descriptor lost writes or locks
    // when the session ended, so that the program cannot keep reading from the page cache.
    if let Some(open) = fh.and_then(|fh| call.fs.open_files.get(fh.0).ok()) {
        open.check()?;
        open.file.note_user(call.pid);
    }
    let occasion = fh.map_or(RefreshReason::Stat, |_| RefreshReason::Read);
    let fresh = async {
        if occasion == RefreshReason::Stat {
            call.fs.refresh_rights(ino.0).await;
        }
        call.fs.getattr(ino.0, occasion).await
    };
    call.fs.or_last(ino.0, |last| &last.root, fresh).await
}

impl Requests {
    /// Returns the entry of `parent` that the kernel means by `name`.
    fn place(&self, parent: INodeNo, name: &OsStr) -> ChildName {
        ChildName::new(parent.0, &self.fs.notices.spelling.original(name))
    }

    fn make(
        &self,
        named: (&'static str, &Request),
        place: ChildName,
        (node, umask): (Node, Mode),
        reply: ReplyEntry,
    ) {
        let entry = self.entry(named.1, &place);
        let work =
            |call: Call| async move { Ok(call.fs.make(call.pid, place, node, umask.bits().into()).await?.0) };
        self.serve(named, reply, work, entry);
    }

    fn remove(
        &self,
        named: (&'static str, &Request),
        place: ChildName,
        is_directory: bool,
        reply: ReplyEmpty,
    ) {
        let work = |call: Call| async move { call.fs.remove(call.pid, place, is_directory).await };
        self.serve(named, reply, work, done);
    }

    fn lock(
        &self,
        named: (&'static str, &Request),
        fh: FileHandle,
        lock: Lock,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let work =
            |call: Call| async move { call.fs.open_files.get(fh.0)?.set_lock(&call, lock, waits).await };
        self.serve(named, reply, work, done);
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_HANDLE_KILLPRIV
            | InitFlags::FUSE_DONT_MASK;
        let useful = InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            | InitFlags::FUSE_HAS_SYNCFS
            | InitFlags::FUSE_EXPORT_SUPPORT;
        let added = config.add_capabilities(needed | useful & config.capabilities());
        added.map_err(|missing| io::Error::other(format!("the kernel lacks {missing:?}")))?;
        // The mount places each append at the end of the file when it arrives. With this capability, the kernel would
        // send the parts of one large direct write at once, and they could be appended in the wrong order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        if self.fs.allows_id_mapping && config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP).is_err() {
            log::warn!("this mount cannot be id-mapped: that needs allow_other and Linux 6.12");
        }
        let expires = config.capabilities().contains(InitFlags::FUSE_HAS_EXPIRE_ONLY);
        self.fs.notices.expires.store(expires, Ordering::Relaxed);
        let _ = config.set_max_write(1 << 20);
        let _ = config.set_max_background(64);
        Ok(())
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<(), Errno> {
        self.signal(id);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if let Some(attr) = self.fs.probed_by(req.pid()) {
            if let Some(inode) = self.fs.inodes().get(attr.ino.0) {
                inode.lookups += 1;
            }
            // Make the kernel ignore the attributes of this reply and all earlier ones, so that it waits for no page.
            self.fs.notices.drop_attributes(attr.ino.0);
            return reply.entry(&Duration::ZERO, &attr, GENERATION);
        }
        let place = self.place(parent, name);
        let entry = self.entry(req, &place);
        let work = |call: Call| async move {
            call.fs.refresh_rights(place.parent).await;
            let found = match &*place.name {
                dots @ ("." | "..") => call.fs.lookup_by_number(place.parent, dots == "..").await,
                _ => call.fs.lookup(place).await,
            };
            match found {
                Err(Errno::ENOENT) => Ok(None),
                found => found.map(Some),
            }
        };
        self.serve(("lookup", req), reply, work, entry);
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        self.fs.inodes().forget(ino.0, lookups);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(attr) = self.fs.probed_by(req.pid()).filter(|attr| attr.ino == ino) {
            return reply.attr(&Duration::ZERO, &attr);
        }
        let work = |call| attributes_of(call, ino, fh);
        self.serve(("getattr", req), reply, work, self.attributes(req, ino));
    }

    fn statx(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, _: StatxMask, reply: ReplyStatx) {
        let work = |call| attributes_of(call, ino, fh);
        self.serve(("getattr", req), reply, work, self.extended_attributes(req, ino));
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        wanted: SetAttr,
        fh: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let changes = Changes {
            attributes: AttributeChange {
                mode: wanted.mode.map(|mode| mode.bits().into()),
                uid: wanted.uid,
                gid: wanted.gid,
                ..AttributeChange::default()
            },
            size: wanted.size,
            atime: wanted.atime,
            mtime: wanted.mtime,
            ..Changes::default()
        };
        let by = setter(req);
        let work = |call: Call| async move { call.fs.setattr(by, ino.0, fh, changes).await };
        let answer = self.attributes(req, ino);
        self.serve(("setattr", req), reply, work, |reply, (attr, _resizing)| {
            answer(reply, attr)
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let work = |call: Call| async move { call.fs.readlink(ino).await };
        let spelling = self.fs.notices.spelling;
        self.serve(("readlink", req), reply, work, move |reply, to| {
            reply.data(spelling.shown(&to).as_bytes())
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = Node {
            device: rdev.into(),
            ..new_node(kind, mode, owner)
        };
        let place = self.place(parent, name);
        self.make(("mknod", req), place, (node, umask), reply);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = new_node(FileType::Directory, mode, owner);
        let place = self.place(parent, name);
        self.make(("mkdir", req), place, (node, umask), reply);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        to: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = Node {
            link_to: escape(&self.fs.notices.spelling.original(to.as_os_str())),
            ..new_node(FileType::Symlink, Mode::from_bits_truncate(0o777), owner)
        };
        self.make(
            ("symlink", req),
            self.place(parent, name),
            (node, Mode::empty()),
            reply,
        );
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let place = self.place(parent, name);
        let node = new_node(FileType::RegularFile, mode, owner);
        let umask = umask.bits().into();
        let created = self.created(req, Some(place.clone()), flags);
        let work = |call: Call| async move { call.fs.create(call.pid, place, node, umask, flags).await };
        self.serve(("create", req), reply, work, created);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let node = new_node(FileType::RegularFile, mode, owner);
        let umask = umask.bits().into();
        let work = |call: Call| async move {
            call.fs
                .create_unnamed(call.pid, parent.0, node, umask, flags)
                .await
        };
        self.serve(("create", req), reply, work, self.created(req, None, flags));
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(("unlink", req), self.place(parent, name), false, reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(("rmdir", req), self.place(parent, name), true, reply);
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        whiteout: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let from = self.place(parent, name);
        let to = self.place(new_parent, new_name);
        let work = |call: Call| async move { call.fs.rename(call.pid, from, to, flags, whiteout).await };
        self.serve(("rename", req), reply, work, done);
    }

    fn link(&self, req: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let place = self.place(parent, name);
        let entry = self.entry(req, &place);
        let work = |call: Call| async move { call.fs.link(call.pid, ino.0, place).await };
        self.serve(("link", req), reply, work, entry);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        if has(flags.0, OFlags::RWMODE) {
            self.fs.note_writing_account(ino.0, uid_of(req));
        }
        let ids = req.uid().zip(req.gid());
        let wanted = match flags.acc_mode() {
            _ if flags.0 & FMODE_EXEC != 0 => 0o1,
            OpenAccMode::O_RDONLY => 0o4,
            OpenAccMode::O_WRONLY => 0o2,
            OpenAccMode::O_RDWR => 0o6,
        };
        let work = |call: Call| async move {
            call.fs.check_mode(ino.0, || Setter::new(call.pid, ids), wanted)?;
            call.fs.open(call.pid, ino.0, flags.0).await
        };
        self.serve(("open", req), reply, work, move |reply, handle| {
            reply.opened(FileHandle(handle), caching(flags.0));
        });
    }

    fn read(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // A read that fills the page cache carries no lock owner, so a read with an owner is direct.
        let is_direct = owner.is_some();
        let work = |Call { fs, .. }| async move {
            let open = fs.open_files.get(fh.0)?;
            let wanted = offset..offset + u64::from(size);
            let chunks = open.read(&fs, wanted, is_direct).await?;
            fs.metrics
                .read
                .inc_by(chunks.iter().map(|chunk| chunk.len() as u64).sum());
            Ok(chunks)
        };
        self.serve(("read", req), reply, work, |reply, chunks: Vec<Bytes>| {
            reply.data_vectored(&chunks.iter().map(|chunk| IoSlice::new(chunk)).collect::<Vec<_>>());
        });
    }

    fn write(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = Write {
            handle: fh,
            offset,
            data,
            how,
            flags: flags.0,
            is_direct: owner.is_some(),
        };
        self.write_bytes(req, write, reply);
    }

    fn flush(&self, req: &Request, _: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        // Run the close as a separate task, so that the locks are released even if the calling process is interrupted.
        let fs = self.fs.clone();
        let (tell, closed) = oneshot::channel();
        let pid = req.pid();
        self.start(async move {
            let _ = tell.send(async { fs.close(&*fs.open_files.get(fh.0)?, pid, owner.0).await }.await);
        });
        let work = |_| closed.map(|closed| closed.unwrap_or(Err(Errno::EIO)));
        self.serve((FLUSH, req), reply, work, done);
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        if let Some(open) = self.fs.open_files.remove(fh.0) {
            self.start(self.fs.clone().release(open));
        }
        reply.ok();
    }

    fn fsync(&self, req: &Request, _: INodeNo, fh: FileHandle, _: bool, reply: ReplyEmpty) {
        let uid = uid_of(req);
        let work = |Call { fs, .. }| async move { fs.open_files.get(fh.0)?.sync(&fs, uid).await };
        self.serve(("fsync", req), reply, work, done);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let work = |call: Call| async move { Ok(call.fs.open_directory(ino.0).await) };
        self.serve(("opendir", req), reply, work, |reply, handle| {
            reply.opened(FileHandle(handle), FopenFlags::empty())
        });
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let work = |call: Call| async move { call.fs.list(ino.0, fh.0, offset).await };
        let spelling = self.fs.notices.spelling;
        self.serve(("readdir", req), reply, work, move |reply, window| {
            listings::answer(&window, offset, spelling, reply)
        });
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let fs = self.fs.clone();
        let pid = req.pid();
        let work = |call: Call| async move { call.fs.list(ino.0, fh.0, offset).await };
        self.serve(("readdir", req), reply, work, move |reply, window| {
            fs.answer_with_attributes(pid, ino.0, &window, offset, reply)
        });
    }

    fn releasedir(&self, _: &Request, _: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.fs.listings.remove(fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _: bool, reply: ReplyEmpty) {
        let uid = uid_of(req);
        let work = |call: Call| async move { call.fs.sync_directory(ino.0, fh.0, uid).await };
        self.serve(("fsyncdir", req), reply, work, done);
    }

    fn syncfs(&self, req: &Request, _: INodeNo, reply: ReplyEmpty) {
        let uid = uid_of(req);
        let work = |call: Call| async move { call.fs.sync_all(uid).await };
        self.serve(("syncfs", req), reply, work, done);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let work = |call: Call| async move {
            let fresh = call.fs.space(ino.0);
            call.unless_unmounting(call.fs.or_last(ino.0, |last| &last.space, fresh).await)
        };
        self.serve(("statfs", req), reply, work, |reply, space| space.answer(reply));
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let attribute = (escape(name), Some(value.to_vec()));
        let by = setter(req);
        let work = |call: Call| async move { call.fs.setxattr(by, ino.0, attribute, flags, kill_sgid).await };
        self.serve(("setxattr", req), reply, work, done);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let attribute = (escape(name), None);
        let flags = XattrFlags::XATTR_REPLACE;
        let by = setter(req);
        let work = |call: Call| async move { call.fs.setxattr(by, ino.0, attribute, flags, false).await };
        self.serve(("removexattr", req), reply, work, done);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if name == ALL_STORED && self.fs.is_all_stored(uid_of(req)) {
            return sized(size)(reply, Vec::new());
        }
        let name = escape(name);
        let work = |call: Call| async move { call.fs.getxattr(call.pid, ino.0, &name).await };
        self.serve(("getxattr", req), reply, work, sized(size));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let is_root = uid_of(req) == Some(0);
        let work = |call: Call| async move { call.fs.listxattr(ino.0, is_root).await };
        self.serve(("listxattr", req), reply, work, sized(size));
    }

    fn getlk(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = Lock {
            test: true,
            ..lock_of(owner, start, end, kind, 0)
        };
        let work = |call: Call| async move { call.fs.open_files.get(fh.0)?.test_lock(&call, lock).await };
        self.serve(("getlk", req), reply, work, |reply, conflict| {
            let conflict = conflict.unwrap_or_default();
            let kind = match conflict.mode() {
                LockMode::Shared => LockType::Read,
                LockMode::Exclusive => LockType::Write,
                LockMode::Unlock => LockType::Unlock,
            };
            reply.locked(conflict.start, conflict.end.min(END), kind, conflict.pid);
        });
    }

    fn setlk(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = lock_of(owner, start, end, kind, pid);
        self.lock(("setlk", req), fh, lock, waits, reply);
    }

    fn flock(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = Lock {
            flock: true,
            ..lock_of(owner, 0, END, kind, pid)
        };
        self.lock(("flock", req), fh, lock, waits, reply);
    }

    fn fallocate(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let range = offset..offset + length;
        let by = setter(req);
        let work = |Call { fs, pid, .. }| async move {
            let open = fs.open_files.get(fh.0)?;
            by.drop_setuid(&fs, &open.file).await?;
            let resizing = open.file.resizing();
            open.allocate(&fs, pid, range, mode).await?;
            Ok(resizing)
        };
        self.serve(("fallocate", req), reply, work, |reply, _resizing| reply.ok());
    }

    fn lseek(
        &self,
        req: &Request,
        _: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let work = |Call { fs, .. }| async move {
            let open = fs.open_files.get(fh.0)?;
            open.file.seek(&fs, offset, whence == Whence::Hole).await
        };
        self.serve(("lseek", req), reply, work, ReplyLseek::offset);
    }

    fn copy_file_range(
        &self,
        req: &Request,
        _: INodeNo,
        from: FileHandle,
        start: u64,
        _: INodeNo,
        to: FileHandle,
        offset: u64,
        length: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let by = setter(req);
        let work = |Call { fs, pid, .. }| async move {
            let from = fs.open_files.get(from.0)?;
            let to = fs.open_files.get(to.0)?;
            by.drop_setuid(&fs, &to.file).await?;
            let resizing = to.file.resizing();
            let range = start..start.saturating_add(length);
            Ok((to.copy(&fs, pid, offset, &from, range).await?, resizing))
        };
        self.serve(
            ("copy_file_range", req),
            reply,
            work,
            |reply, (copied, _resizing)| reply.copied(copied),
        );
    }

    // The following requests are unsupported. They are implemented only because fuser's defaults log a warning. After
    // `ENOSYS`, the kernel stops sending the request.

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }
}
