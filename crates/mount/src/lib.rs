//! Mounts a MinFS cluster as a POSIX file system, through FUSE.
//!
//! ```text
//! kernel → kernel, requests → names, metadata, listing, past, space → Client ┬→ MetaServers
//!                           → file (buffers, read-ahead, locks) → Session    ┘
//!                                                               → Files → DataServers
//! ```
//!
//! Names and attributes are cached under leases. Without one, only `write` is buffered.
//!
//! - `mount_point`: attaches the file system
//! - `kernel`: translates requests. `requests`, `processes`: run and interrupt them. `notices`: what the kernel is told
//! - `fs`: the shared state. `inodes`: what the kernel knows. `sessions`: the session and its pins
//! - `names`, `metadata`, `listing`, `space`: directories, attributes and `statfs`
//! - `xattrs`, `acl`: extended attributes and ACLs. `exports`: file handles for NFS
//! - `leases`: their cache, and the changes that return before they are committed
//! - `long_names`: names that are too long when they are escaped
//! - `past`: the directory `.past`
//! - `file`: open files. `losses`: lost writes, until `fsync` reports them
//! - `attributes`, `owners`, `errno`: the cluster's attributes and errors as the kernel's
//! - `metrics`, `error`

mod acl;
mod attributes;
mod errno;
mod error;
mod exports;
mod file;
mod fs;
mod inodes;
mod kernel;
mod leases;
mod listing;
mod long_names;
mod losses;
mod metadata;
mod metrics;
mod mount_point;
mod names;
mod notices;
mod owners;
mod past;
mod processes;
mod requests;
mod sessions;
mod space;
mod xattrs;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, SessionUnmounter};
use futures::future::{BoxFuture, FutureExt, join_all};
use minfs_client::files::{Files, writes_given_up};
use minfs_client::proto::limits::MAX_DESCRIPTION;
use minfs_client::{Kind, Moment, Reason, Session};
use minfs_daemon::monitoring::Monitored;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};

pub use self::error::Error;
use self::fs::Fs;
use self::metrics::Monitor;
use self::mount_point::refused;
pub use self::mount_point::{Existing, Stored, run_child_if_called};
use self::requests::Requests;

/// How often old writes are committed, and surplus inodes dropped.
const TICK: Duration = Duration::from_millis(100);

/// How long the end of a mount waits for the servers to close its session. They end a silent one by themselves.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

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
    /// Cache names and attributes. Default: true.
    pub read_leases: bool,
    /// Let changes return before they are committed. That needs read leases. Default: true.
    pub write_leases: bool,
    /// For the kernel: `dev`, `nodev`, `suid`, `nosuid`, `exec`, `noexec`, `sync`, `async`, `dirsync`, `noatime`, `nodiratime`,
    /// `relatime`. Default: none, which means `nodev` and `nosuid`.
    /// With `map_root`, what root owns is shown as the mounting user's.
    /// With `own_past`, `.past` shows no other directory that had the same path.
    /// With `for_kubelet`, `stat` and `statfs` outside containers fail with `EHOSTDOWN` after 5 s without an answer.
    pub mount_options: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            path: "/".to_owned(),
            read_only: false,
            allow_other: false,
            cache_bytes: 128 << 20,
            read_leases: true,
            write_leases: true,
            mount_options: Vec::new(),
        }
    }
}

/// A file system that is mounted. It is served by the runtime that has called [`mount`], so no task of that runtime may use the
/// mount point with a call that blocks. If it is dropped, it is unmounted, and buffered writes may be lost.
pub struct Mounted {
    fs: Arc<Fs>,
    directory: PathBuf,
    is_writable: bool,
    unmounter: Option<SessionUnmounter>,
    /// The end of the kernel's requests.
    served: Option<oneshot::Receiver<io::Result<()>>>,
    upkeep: JoinSet<()>,
    /// The session that is still to be closed.
    closing: Option<Session>,
}

impl std::fmt::Debug for Mounted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Mounted").field(&self.directory).finish()
    }
}

/// Mounts the cluster of `files` at `directory`. Returns when programs can use it.
///
/// # Errors
/// Each variant of [`Error`] but [`Error::LostWrites`].
pub fn mount(
    files: Files,
    directory: &Path,
    mut options: Options,
) -> BoxFuture<'static, Result<Mounted, Error>> {
    let directory = directory.to_owned();
    Box::pin(async move {
        let is_present = files.client().moment() == Moment::PRESENT;
        options.read_only |= !is_present;
        let config = mount_point::config(&options)?;
        let files = files.with_client(files.client().for_mount());
        let root = root_of(&files, &options.path).await?;
        let root = past::root_address(files.client(), &options.path, root).await;
        let fs = Arc::new(Fs::new(files, &options, root));
        let mut mounted = Mounted {
            fs: fs.clone(),
            directory: directory.clone(),
            is_writable: !options.read_only,
            unmounter: None,
            served: None,
            upkeep: JoinSet::new(),
            closing: None,
        };
        match is_present {
            true => fs.open_first_session().await?,
            false => drop(fs.sessions.refuse(Errno::EROFS)),
        }
        if let Err(error) = mounted.attach(config).await {
            mounted.drain().await?;
            return Err(error);
        }
        if is_present {
            mounted
                .upkeep
                .spawn(fs.clone().keep_session(description(&options.path, &directory)));
        }
        mounted.upkeep.spawn(tend_files(fs.clone()));
        mounted.upkeep.spawn(tend_inodes(fs));
        Ok(mounted)
    })
}

/// What `minfs mounts` shows.
fn description(path: &str, directory: &Path) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut text = format!("{path} on {}:{}", host.trim(), directory.display());
    text.truncate(text.floor_char_boundary(MAX_DESCRIPTION));
    text
}

async fn root_of(files: &Files, path: &str) -> Result<u64, Error> {
    match files.client().stat(path).await {
        Ok(node) if node.kind() == Kind::Directory => Ok(node.inode),
        Err(error) if !matches!(error.reason(), Some(Reason::NotFound | Reason::ParentNotFound)) => {
            Err(error.into())
        }
        Ok(_) | Err(_) => Err(Error::NoPath(path.to_owned())),
    }
}

async fn tend_files(fs: Arc<Fs>) {
    loop {
        tokio::time::sleep(TICK).await;
        fs.tend_files();
        fs.leases.tend();
    }
}

async fn tend_inodes(fs: Arc<Fs>) {
    loop {
        tokio::time::sleep(TICK).await;
        let mut surplus = fs.inodes().surplus();
        surplus.retain(|(number, _)| fs.open_file(*number).is_none());
        if !surplus.is_empty() {
            fs.notices.drop_inodes(surplus).await;
        }
    }
}

impl Mounted {
    async fn attach(&mut self, config: fuser::Config) -> Result<(), Error> {
        let (fs, directory) = (self.fs.clone(), self.directory.clone());
        let requests = Requests::new(fs.clone());
        let attached = spawn_blocking(move || mount_point::attach(requests, &directory, &config)).await;
        let refused = |error| refused(&self.directory, error);
        let (mut session, abort) = attached.map_err(|died| refused(died.into()))??;
        fs.notices.connect(&session).map_err(refused)?;
        self.unmounter = Some(session.unmount_callable());
        let (tell, served) = oneshot::channel();
        self.served = Some(served);
        // Not a task: a file that stays open keeps it running, and the runtime would wait for that.
        let thread = std::thread::Builder::new()
            .name("mount".to_owned())
            .spawn(move || {
                let watchdog = abort.and_then(|abort| abort.watch());
                if let Err(error) = &watchdog {
                    log::warn!("this mount has no watchdog, and may hang if it is killed: {error}");
                }
                let served = session.run();
                drop(watchdog);
                fs.notices.disconnect();
                let _ = tell.send(served);
            });
        thread.map(drop).map_err(refused)
    }

    /// Its metrics and its readiness, for [`minfs_daemon::monitoring::serve`].
    pub fn monitored(&self) -> Box<dyn Monitored> {
        Box::new(Monitor {
            fs: self.fs.clone(),
            needs_session: self.is_writable,
        })
    }

    /// Waits until somebody unmounts it. Then stores the buffered writes and closes the session. It can be cancelled, and be
    /// followed by [`Self::unmount`].
    ///
    /// # Errors
    /// [`Error::LostWrites`], [`Error::Kernel`].
    pub async fn wait(&mut self) -> Result<(), Error> {
        let served = match &mut self.served {
            Some(served) => served.await.unwrap_or(Ok(())),
            None => Ok(()),
        };
        (self.served, self.unmounter) = (None, None);
        self.drain().await?;
        served.map_err(|error| refused(&self.directory, error))
    }

    /// Unmounts it, also if it is in use. Stores the buffered writes and closes the session. While the servers are away, that waits
    /// without a limit.
    ///
    /// # Errors
    /// [`Error::LostWrites`], [`Error::Kernel`].
    pub async fn unmount(mut self) -> Result<(), Error> {
        let mut unmounter = self.unmounter.take();
        let unmounted = spawn_blocking(move || unmounter.as_mut().map_or(Ok(()), SessionUnmounter::unmount));
        let unmounted = unmounted.await.unwrap_or_else(|died| Err(died.into()));
        self.drain().await?;
        unmounted.map_err(|error| refused(&self.directory, error))
    }

    fn drain(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        async move {
            let fs = self.fs.clone();
            join_all(fs.all_files().iter().map(|file| file.write_mapped_pages(&fs))).await;
            self.upkeep.shutdown().await;
            self.closing = fs.sessions.refuse(Errno::EIO).or(self.closing.take());
            fs.leases.close().await;
            fs.end_queue();
            fs.flush_all().await;
            let lost = fs.losses().unreported();
            writes_given_up().await;
            if let Some(session) = self.closing.take() {
                let _ = tokio::time::timeout(CLOSE_WITHIN, session.close()).await;
            }
            (lost == 0).then_some(()).ok_or(Error::LostWrites(lost))
        }
        .boxed()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.unmounter.as_mut().map(SessionUnmounter::unmount) {
            log::warn!("{} stays mounted: {error}", self.directory.display());
        }
    }
}
