//! The error type of this crate.

use std::io;
use std::path::PathBuf;

use fuser::Errno;
use minfs_client::Error::{Denied, OutcomeUnknown, Unavailable};

/// An error from mounting or unmounting. The messages tell the user how to fix the problem.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// `/dev/fuse` is missing, or this process lacks permission to open it.
    #[error(
        "cannot open /dev/fuse: {0}: run `modprobe fuse`, and let this user read and write it; a container needs \
         `--device /dev/fuse --cap-add SYS_ADMIN`"
    )]
    Device(#[source] io::Error),
    /// The process lacks the privilege to mount, and the helper for unprivileged users, `fusermount3`, is not
    /// installed.
    #[error("fusermount3 is missing: install the package fuse3, or mount as root")]
    NoFusermount,
    /// `allow_other` was requested, but `/etc/fuse.conf` permits that option only for root.
    #[error("--allow-other needs the line `user_allow_other` in /etc/fuse.conf: add it, or mount as root")]
    AllowOther,
    /// The mount point does not exist or is not a directory.
    #[error("the mount point {} is not a directory: create it with `mkdir -p`", .0.display())]
    NoMountPoint(PathBuf),
    /// The mount point is occupied by another MinFS mount, or by a stale FUSE mount whose process has exited.
    #[error("{0} is mounted already: run `fusermount3 -u {0}`, or choose another directory")]
    Busy(String),
    /// The path is not a directory in the cluster.
    #[error("the cluster has no directory {0}: create it with `minfs mkdir -p {0}`")]
    NoPath(String),
    /// One of [`Options::mount_options`](crate::Options::mount_options) is not known.
    #[error("unknown mount option: {0}")]
    Option(String),
    /// A known mount option cannot be used as it was given.
    #[error("-o {0}: {1}")]
    Unusable(String, &'static str),
    /// The cluster refused a request or did not answer.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    /// The kernel or `fusermount3` reported an error.
    #[error("{}: {source}", directory.display())]
    Kernel {
        /// The mount point.
        directory: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Writes were lost, and no `fsync` has reported that.
    #[error("buffered writes of {0} files are lost: the log says why")]
    LostWrites(usize),
}

impl Error {
    /// Returns the errno of the calls in a mount with `bg` that cannot start because of this error. It is never `ENOENT`,
    /// which programs would take for an empty directory.
    pub(crate) fn errno(&self) -> Errno {
        match self {
            Error::Cluster(Unavailable(_) | OutcomeUnknown(_)) => Errno::EHOSTDOWN,
            Error::Cluster(Denied(_)) => Errno::EACCES,
            _ => Errno::EIO,
        }
    }
}
