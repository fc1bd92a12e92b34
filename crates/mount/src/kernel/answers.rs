//! Builds FUSE replies from results, including how long the kernel may cache each name and its attributes.

use std::time::UNIX_EPOCH;

use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyEmpty,
    ReplyEntry, ReplyStatx, ReplyXattr, Request, StatxAttr,
};
use minfs_client::Node;
use rustix::fs::OFlags;

use crate::attributes::attr_of;
use crate::file::has;
use crate::inodes::ChildName;
use crate::requests::Requests;

/// The kernel tells apart two uses of one inode number by their generations. A file's number is never used again.
pub(super) const GENERATION: Generation = Generation(0);

pub(super) fn done(reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// Returns a function that replies with extended attribute data for a buffer of `size` bytes. If `size` is 0, the
/// program only wants the data's length.
pub(super) fn sized(size: u32) -> impl FnOnce(ReplyXattr, Vec<u8>) {
    move |reply, data| match data.len() as u32 {
        length if size == 0 => reply.size(length),
        length if length <= size => reply.data(&data),
        _ => reply.error(Errno::ERANGE),
    }
}

/// Chooses whether a descriptor with these `open` flags bypasses the page cache.
///
/// Appends bypass it, because the kernel would cache them at a possibly stale end of file, and split them at page
/// boundaries. Write-only descriptors bypass it too, because `fcntl` can turn on `O_APPEND` later. Other descriptors
/// can read, so the page cache is worth more to them.
pub(super) fn caching(flags: i32) -> FopenFlags {
    if has(flags, OFlags::APPEND | OFlags::WRONLY) {
        FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO
    } else {
        FopenFlags::FOPEN_KEEP_CACHE
    }
}

impl Requests {
    /// Returns a function that replies to a lookup of the name `place`. If the name does not exist and the kernel may
    /// cache that fact, the reply contains inode 0 instead of `ENOENT`.
    pub(super) fn entry<A: Into<Option<FileAttr>>>(
        &self,
        req: &Request,
        place: &ChildName,
    ) -> impl FnOnce(ReplyEntry, A) + use<A> {
        let fs = self.fs.clone();
        let pid = req.pid();
        let place = place.clone();
        move |reply, found| {
            let found = found.into();
            let generation = found.map_or(GENERATION, |attr| fs.inodes().generation(attr.ino.0));
            fs.answer(
                pid,
                Some(place),
                found.as_ref().map(|attr| (attr.ino.0, attr)),
                |of_name, of_attr| match found {
                    None if of_name.is_zero() => reply.error(Errno::ENOENT),
                    None => reply.entry(&of_name, &attr_of(0, &Node::default()), GENERATION),
                    Some(attr) => reply.entry_with_ttls(&of_attr, &of_name, &fs.shown(attr), generation),
                },
            );
        }
    }

    /// Returns a function that replies with a new file and its handle. `place` is `None` for an `O_TMPFILE`.
    pub(super) fn created(
        &self,
        req: &Request,
        place: Option<ChildName>,
        flags: i32,
    ) -> impl FnOnce(ReplyCreate, (FileAttr, u64)) + use<> {
        let fs = self.fs.clone();
        let pid = req.pid();
        move |reply, (attr, handle)| {
            fs.answer(pid, place, Some((attr.ino.0, &attr)), |of_name, of_attr| {
                reply.created_with_ttls(
                    &of_attr,
                    &of_name,
                    &fs.shown(attr),
                    GENERATION,
                    FileHandle(handle),
                    caching(flags),
                );
            });
        }
    }

    /// Returns a function that replies to `statx`, with the usual attributes and the creation time if it is known.
    pub(super) fn extended_attributes(
        &self,
        req: &Request,
        ino: INodeNo,
    ) -> impl FnOnce(ReplyStatx, FileAttr) + use<> {
        let fs = self.fs.clone();
        let pid = req.pid();
        move |reply, attr| {
            let mut extended = StatxAttr::from(fs.shown(attr));
            extended.btime = Some(attr.crtime).filter(|time| *time != UNIX_EPOCH);
            fs.answer(pid, None, Some((ino.0, &attr)), |_, ttl| {
                reply.statx(&ttl, &extended)
            });
        }
    }

    pub(super) fn attributes(&self, req: &Request, ino: INodeNo) -> impl FnOnce(ReplyAttr, FileAttr) + use<> {
        let fs = self.fs.clone();
        let pid = req.pid();
        move |reply, attr| {
            fs.answer(pid, None, Some((ino.0, &attr)), |_, ttl| {
                reply.attr(&ttl, &fs.shown(attr))
            })
        }
    }
}
