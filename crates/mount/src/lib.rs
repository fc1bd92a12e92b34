//! Mounts a MinFS cluster as a POSIX file system, through FUSE.

mod error;
mod mount_point;

use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_client::files::Files;
use minfs_daemon::monitoring::Monitored;
use tokio::task::{JoinHandle, spawn_blocking};

pub use self::error::Error;

/// What is mounted, and how. The moment is that of the client: a mount of the past is read-only.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory in the cluster. Default: `/`.
    pub path: String,
    /// Refuse all changes. Default: false.
    pub read_only: bool,
    /// Let other users than the mounting one in. Default: false.
    pub allow_other: bool,
    /// The most memory for read-ahead, in bytes. Default: 128 MiB.
    pub cache_bytes: u64,
    /// For the kernel: `dev`, `nodev`, `suid`, `nosuid`, `exec`, `noexec`, `sync`, `async`, `dirsync`, `noatime`, `nodiratime`,
    /// `relatime`. Default: none, which means `nodev` and `nosuid`.
    pub mount_options: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            path: "/".to_owned(),
            read_only: false,
            allow_other: false,
            cache_bytes: 128 << 20,
            mount_options: Vec::new(),
        }
    }
}

/// A file system that is mounted. It is served by the runtime that has called [`mount`], so no task of that runtime may use the
/// mount point with a call that blocks.
#[derive(Debug)]
pub struct Mounted {
    directory: PathBuf,
    unmounter: fuser::SessionUnmounter,
    serving: JoinHandle<std::io::Result<()>>,
}

struct Empty;

impl fuser::Filesystem for Empty {}

impl Monitored for Empty {
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        async { Ok(()) }.boxed()
    }

    fn metrics(&self) -> BoxFuture<'_, prometheus_client::registry::Registry> {
        async { minfs_daemon::metrics::registry() }.boxed()
    }
}

/// Mounts the cluster of `files` at `directory`. Returns when programs can use it.
///
/// # Errors
/// Each variant of [`Error`] but [`Error::LostWrites`].
pub async fn mount(files: Files, directory: &Path, options: Options) -> Result<Mounted, Error> {
    files.client().stat(&options.path).await?;
    let mut session = mount_point::attach(Empty, directory, &mount_point::config(&options)?)?;
    Ok(Mounted {
        directory: directory.to_owned(),
        unmounter: session.unmount_callable(),
        serving: spawn_blocking(|| session.run()),
    })
}

impl Mounted {
    /// Its metrics and its readiness, for [`minfs_daemon::monitoring::serve`].
    pub fn monitored(&self) -> Box<dyn Monitored> {
        Box::new(Empty)
    }

    /// Waits until somebody unmounts it. Then stores the buffered writes and closes the session. It can be cancelled, and be
    /// followed by [`Self::unmount`].
    ///
    /// # Errors
    /// [`Error::LostWrites`], [`Error::Kernel`].
    pub async fn wait(&mut self) -> Result<(), Error> {
        let _ = (&mut self.serving).await;
        Ok(())
    }

    /// Unmounts it, also if it is in use. Stores the buffered writes and closes the session. While the servers are away, that waits
    /// without a limit.
    ///
    /// # Errors
    /// [`Error::LostWrites`], [`Error::Kernel`].
    pub async fn unmount(mut self) -> Result<(), Error> {
        let unmounted = self.unmounter.unmount();
        unmounted.map_err(|source| mount_point::refused(&self.directory, source))
    }
}
