//! Converts attributes and timestamps between the cluster's representation and the kernel's.

pub(crate) mod acl;
pub(crate) mod metadata;
pub(crate) mod owners;
pub(crate) mod probe;
pub(crate) mod rights;
pub(crate) mod setter;
pub(crate) mod xattrs;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};
use minfs_client::files::{Patch, time_of};
use minfs_client::names::unescape;
use minfs_client::proto::modes::{CAPABILITY, without_setuid};
use minfs_client::proto::v1::{Special, Time};
use minfs_client::{Kind, Moment, Node};

pub(crate) const SETUID: u32 = 0o4000;
pub(crate) const SETGID: u32 = 0o2000;

/// The `st_blksize` that `stat` reports, from which programs choose their buffer size. It equals the kernel's usual
/// read-ahead.
const IO_BYTES: u32 = 128 << 10;

const NS_PER_MS: i128 = 1_000_000;

pub(crate) fn now() -> Time {
    cluster_time(SystemTime::now())
}

pub(crate) fn cluster_time(time: SystemTime) -> Time {
    let ns = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Time {
        ms: ns.div_euclid(NS_PER_MS).clamp(i64::MIN.into(), i64::MAX.into()) as i64,
        ns: ns.rem_euclid(NS_PER_MS) as u32,
    }
}

pub(crate) fn local_time(time: Time) -> SystemTime {
    time_of(time.ms) + Duration::from_nanos(time.ns.into())
}

/// Sets the mtime and ctime of `node`, as a write does.
pub(crate) fn set_written(node: &mut Node, time: Time) {
    (node.mtime_ms, node.mtime_ns, node.ctime) = (time.ms, time.ns, Some(time));
}

/// Applies the side effects of the write `patch` to `node`: new times, no file capabilities, and if requested no setuid
/// bit.
pub(crate) fn set_patched(node: &mut Node, patch: &Patch) {
    set_written(node, patch.time);
    node.extended.remove(CAPABILITY);
    if patch.write.clears_setuid {
        node.mode = without_setuid(node.mode);
    }
}

/// Preserves the visible atime. Call this before changing the mtime, because a node without a stored atime reports its
/// mtime as its atime.
pub(crate) fn keep_atime(node: &mut Node) {
    node.atime.get_or_insert(Time {
        ms: node.mtime_ms,
        ns: node.mtime_ns,
    });
}

pub(crate) fn file_type(node: &Node) -> FileType {
    match (node.kind(), node.special()) {
        (Kind::Directory, _) => FileType::Directory,
        (Kind::Symlink, _) => FileType::Symlink,
        (Kind::File, Special::None) => FileType::RegularFile,
        (Kind::File, Special::Fifo) => FileType::NamedPipe,
        (Kind::File, Special::Socket) => FileType::Socket,
        (Kind::File, Special::CharacterDevice) => FileType::CharDevice,
        (Kind::File, Special::BlockDevice) => FileType::BlockDevice,
    }
}

/// A file's permission bits, uid and gid.
pub(crate) type Access = (u16, u32, u32);

pub(crate) fn access_of(attr: &FileAttr) -> Access {
    (attr.perm, attr.uid, attr.gid)
}

/// Converts `node` into the attributes that `stat` reports. `number` is the kernel's inode number.
pub(crate) fn attr_of(number: u64, node: &Node) -> FileAttr {
    let mtime = local_time(Time {
        ms: node.mtime_ms,
        ns: node.mtime_ns,
    });
    let changed = time_of(Moment::of_change(node.version).unix_ms());
    let (size, changed) = match node.kind() {
        // The cluster reports a directory's size as the total size of its subtree. With that size, `du` would count the
        // files twice.
        Kind::Directory => (4096, changed.max(mtime)),
        Kind::Symlink => (unescape(&node.link_to).len() as u64, changed),
        Kind::File => (node.size, changed),
    };
    FileAttr {
        ino: INodeNo(number),
        size,
        blocks: size.saturating_sub(node.holes).div_ceil(512),
        atime: node.atime.map_or(mtime, local_time),
        mtime,
        ctime: node.ctime.map_or(changed, local_time),
        crtime: node.created.map_or(UNIX_EPOCH, local_time),
        kind: file_type(node),
        perm: (node.mode & 0o7777) as u16,
        nlink: u32::try_from(node.links.unwrap_or(1)).unwrap_or(1),
        uid: node.uid,
        gid: node.gid,
        rdev: node.device as u32,
        blksize: IO_BYTES,
        flags: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_keep_their_nanoseconds_also_before_1970() {
        let distance = Duration::new(7, 1_000_001);
        for (time, ms, ns) in [
            (UNIX_EPOCH + distance, 7001, 1),
            (UNIX_EPOCH - distance, -7002, 999_999),
        ] {
            assert_eq!(cluster_time(time), Time { ms, ns });
            assert_eq!(local_time(Time { ms, ns }), time);
        }
    }
}
