//! Why a mount does not start, or does not end well.

use std::io;
use std::path::PathBuf;

/// Why a mount does not start, or does not end well. Each message says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The kernel's FUSE device is missing, or may not be used.
    #[error(
        "cannot open /dev/fuse: {0}: run `modprobe fuse`, and let this user read and write it; a container needs \
         `--device /dev/fuse --cap-add SYS_ADMIN`"
    )]
    Device(#[source] io::Error),
    /// The process may not mount, and the program that does so for users is missing.
    #[error("fusermount3 is missing: install the package fuse3, or mount as root")]
    NoFusermount,
    /// Only root may let other users in.
    #[error("--allow-other needs the line `user_allow_other` in /etc/fuse.conf: add it, or mount as root")]
    AllowOther,
    /// The mount point is missing, or is no directory.
    #[error("the mount point {} is not a directory: create it with `mkdir -p`", .0.display())]
    NoMountPoint(PathBuf),
    /// A MinFS mount is there, or the remains of a FUSE mount whose process has ended.
    #[error("{0} is mounted already: run `fusermount3 -u {0}`, or choose another directory")]
    Busy(String),
    /// The path is not a directory in the cluster.
    #[error("the cluster has no directory {0}: create it with `minfs mkdir -p {0}`")]
    NoPath(String),
    /// One of [`Options::mount_options`](crate::Options::mount_options) is not known.
    #[error("unknown mount option: {0}")]
    Option(String),
    /// The cluster refused a request or did not answer.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    /// The kernel or fusermount3 refused.
    #[error("{}: {source}", directory.display())]
    Kernel {
        /// The mount point.
        directory: PathBuf,
        /// Its error.
        source: io::Error,
    },
    /// Writes were lost, and no `fsync` has reported that.
    #[error("buffered writes of {0} files are lost: the log says why")]
    LostWrites(usize),
}
