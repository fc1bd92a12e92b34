//! Mounts a MinFS cluster as a POSIX file system, through FUSE.
//!
//! The command `minfs mount` calls [`mount`], and keeps the returned [`Mounted`] until the directory is unmounted. To
//! follow a system call through this crate, begin in `kernel/mod.rs`, which has one method for each FUSE request.
//!
//! ```text
//! kernel → kernel, requests → names, attributes, space → Client ─────────────┬→ MetaServers
//!                           → file (buffers, read-ahead, locks) → Session    ┘
//!                                                               → Files → DataServers
//! ```
//!
//! The mount caches the names and attributes in a directory only while it holds a lease on that directory. Without a
//! lease, it asks the servers each time, and buffers only the data of `write` calls.
//!
//! # Terms
//!
//! - The *session* is the MetaServers' record of this mount. It holds the mount's locks, leases and pins. A *pin* keeps
//!   an open file alive after its last name is deleted.
//! - A `number` is the inode number that the kernel uses, and an `inode` is the one that the cluster uses. The two
//!   differ only for the mount's root and inside `.past`.
//! - A `Node` contains the attributes of a file, directory or symbolic link, in the cluster's form.
//! - A *notice* is a FUSE notification: a message to the kernel that is not a reply to a request.
//!
//! # Modules
//!
//! - `mount_point` attaches the file system to a directory.
//! - `kernel` translates FUSE requests. `requests` runs and interrupts them, and sends notices.
//! - `fs` holds the shared state, and `inodes` tracks the inodes that the kernel knows.
//! - `names` implements lookups, changes of names, listings, NFS file handles and the virtual directory `.past`.
//! - `attributes` implements modes, times, owners, extended attributes and ACLs. `space` implements `statfs`.
//! - `file` implements open files.
//! - `leases` holds the metadata cache, and queues the changes that return to the program before they are committed.
//! - `servers` maintains the session and its pins, keeps a personal mount from hanging in an outage, replays the queued
//!   changes of an ended session, and remembers lost writes until `fsync` reports them.
//! - `errno` converts the cluster's errors for the kernel.
//! - `metrics` and `error` define the metrics and the public error type.

mod attributes;
mod errno;
mod error;
mod file;
mod fs;
mod inodes;
mod kernel;
mod leases;
mod metrics;
mod mount_point;
mod names;
mod requests;
mod servers;
mod space;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, SessionUnmounter};
use futures::future::{BoxFuture, FutureExt, join_all};
use minfs_client::files::{Files, writes_given_up};
use minfs_client::proto::limits::MAX_DESCRIPTION;
use minfs_client::{Kind, Moment, Node, Reason, Session};
use minfs_daemon::host::usable_memory::budget;
use minfs_daemon::monitoring::Monitored;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};

use self::attributes::owners::Owners;
pub use self::error::Error;
use self::fs::Fs;
use self::inodes::ROOT;
use self::metrics::Monitor;
use self::mount_point::refused;
pub use self::mount_point::{Existing, Stored, run_child_if_called};
use self::requests::Requests;
use self::servers::offline::BACKGROUND;

/// The interval of the background tasks that commit old buffered writes and evict surplus inodes.
const TICK: Duration = Duration::from_millis(100);

/// How long an unmount waits for the servers to close the session. Giving up is safe, because the servers expire a
/// session that is not renewed.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

/// How long a mount with the option `bg` waits for its servers before it starts without them.
const START_WITHIN: Duration = Duration::from_secs(3);

/// The options of [`mount`]. The client that is passed to `mount` determines which point in time is shown. A mount of a
/// past moment is always read-only.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory in the cluster. Default: `/`.
    pub path: String,
    /// Refuse all changes. Default: false.
    pub read_only: bool,
    /// Allow access by users other than the one who mounted the file system. Default: false.
    pub allow_other: bool,
    /// The memory limit for read-ahead and other cached file content, in bytes. Default: 128 MiB.
    pub cache_bytes: u64,
    /// Cache names and attributes. Default: true.
    pub read_leases: bool,
    /// Let small changes return to the program before the servers have committed them. Requires `read_leases`. Default:
    /// true.
    pub write_leases: bool,
    /// Mount flags, as for `mount -o`. Default: none, which implies `nodev` and `nosuid`.
    ///
    /// The standard flags are `dev`, `nodev`, `suid`, `nosuid`, `exec`, `noexec`, `sync`, `async`, `dirsync`,
    /// `noatime`, `nodiratime`, `relatime` and, for root, `nosymfollow`. MinFS adds these flags:
    ///
    /// - `personal` shows every file as owned by the mounting user, keeps other users out, and makes calls fail with
    ///   `EHOSTDOWN` while the servers cannot be reached. With `bg`, such a mount also starts without the servers.
    ///   With `ignore_modes`, it shows every file with all of the owner's permissions. It takes no write leases.
    /// - `idmap` allows id-mapped bind mounts. It needs `allow_other`.
    /// - `map_root` shows files that root owns as owned by the mounting user.
    /// - `utf8_names` shows a name that is not UTF-8 in the escaped form that the cluster stores.
    /// - `own_past` keeps `.past` from showing a different directory that once had the same path.
    /// - `for_kubelet` makes `stat` and `statfs` fail with `EHOSTDOWN` if the servers do not answer within 5 s. It
    ///   affects only callers outside containers, and implies `idmap`.
    pub mount_options: Vec<String>,
}

impl Options {
    fn has(&self, flag: &str) -> bool {
        self.mount_options.iter().any(|it| it == flag)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            path: "/".to_owned(),
            read_only: false,
            allow_other: false,
            cache_bytes: budget(512 << 20).min(128 << 20) as u64,
            read_leases: true,
            write_leases: true,
            mount_options: Vec::new(),
        }
    }
}

/// A mounted file system. Dropping this value unmounts it, and may lose buffered writes.
///
/// The Tokio runtime that called [`mount`] serves the file system. Tasks of that runtime must not make blocking calls
/// on the mount point, or they can deadlock.
pub struct Mounted {
    fs: Arc<Fs>,
    directory: PathBuf,
    is_writable: bool,
    unmounter: Option<SessionUnmounter>,
    /// Receives the result of the thread that reads the kernel's requests, when that thread exits.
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

/// Mounts the cluster that `files` is connected to at `directory`. Returns once programs can use the mount.
///
/// # Errors
/// Can fail with any variant of [`Error`] except [`Error::LostWrites`].
pub fn mount(
    files: Files,
    directory: &Path,
    mut options: Options,
) -> BoxFuture<'static, Result<Mounted, Error>> {
    let directory = directory.to_owned();
    Box::pin(async move {
        let is_present = files.client().moment() == Moment::PRESENT;
        options.read_only |= !is_present;
        let owners = Owners::new(&options)?;
        options.allow_other |= owners.is_for_another();
        if !owners.is_personal()
            && let Some(option) = [BACKGROUND, attributes::owners::IGNORE_MODES]
                .into_iter()
                .find(|it| options.has(it))
        {
            return Err(Error::Unusable(option.to_owned(), "it needs the option personal"));
        }
        let config = mount_point::config(&options)?;
        let files = files.with_client(files.client().for_mount());
        let fs = Arc::new(Fs::new(files, &options, owners));
        fs.leases.fs.get_or_init(|| Arc::downgrade(&fs));
        let mut mounted = Mounted {
            fs: fs.clone(),
            directory: directory.clone(),
            is_writable: !options.read_only,
            unmounter: None,
            served: None,
            upkeep: JoinSet::new(),
            closing: None,
        };
        let is_connected = if options.has(BACKGROUND) {
            match tokio::time::timeout(START_WITHIN, connect(&fs)).await {
                Err(_) => false,
                Ok(Err(error)) if error.errno() == Errno::EHOSTDOWN => false,
                Ok(connected) => connected.map(|()| true)?,
            }
        } else {
            connect(&fs).await.map(|()| true)?
        };
        if let Err(error) = mounted.attach(config).await {
            mounted.drain().await?;
            return Err(error);
        }
        if options.has(mount_point::NO_SYMFOLLOW) {
            let point = directory.clone();
            let wanted = options.clone();
            let remounted = spawn_blocking(move || Existing::at(&point)?.remount(wanted)).await;
            remounted.map_err(|died| refused(&directory, died.into()))??;
        }
        mounted.upkeep.spawn(stay_connected(
            fs.clone(),
            is_connected,
            description(&options.path, &directory),
        ));
        mounted.upkeep.spawn(tend_files(fs.clone()));
        mounted.upkeep.spawn(tend_inodes(fs));
        Ok(mounted)
    })
}

/// Looks up the mounted directory, and opens the first session.
async fn connect(fs: &Fs) -> Result<(), Error> {
    let client = fs.transfers.client();
    let root = root_of(&fs.transfers, &fs.path).await?;
    let address = names::past::root_address(client, &fs.path, root.inode).await;
    if client.moment() == Moment::PRESENT {
        fs.open_first_session().await?;
    } else {
        fs.sessions.refuse(Errno::EROFS);
    }
    fs.root.get_or_init(|| address);
    if let Some(contact) = &fs.contact {
        *fs::locked(&contact.root) = attributes::attr_of(root.inode, &root);
        let _ = contact.heard.set(client.last_answer());
    }
    Ok(())
}

async fn stay_connected(fs: Arc<Fs>, is_connected: bool, description: String) {
    let mut logged = String::new();
    let fail_with = |errno| fs.contact.iter().for_each(|it| *fs::locked(&it.error) = errno);
    while !is_connected && let Err(error) = connect(&fs).await {
        fail_with(error.errno());
        if logged != error.to_string() {
            logged = error.to_string();
            log::warn!("the mount waits for its servers: {error}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    fail_with(Errno::EHOSTDOWN);
    // `df` needs an answer to repeat, in case the servers go away before it asks.
    let first_space = async {
        if fs.contact.is_some() {
            let _ = fs.or_last(ROOT, |last| &last.space, fs.space(ROOT)).await;
        }
    };
    let forever = async {
        if fs.transfers.client().moment() == Moment::PRESENT {
            fs.clone().keep_session(description).await;
        } else {
            fs.keep_contact().await;
        }
    };
    tokio::join!(first_space, forever);
}

/// Returns the description of this mount that `minfs mounts` prints.
fn description(path: &str, directory: &Path) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut text = format!("{path} on {}:{}", host.trim(), directory.display());
    text.truncate(text.floor_char_boundary(MAX_DESCRIPTION));
    text
}

async fn root_of(files: &Files, path: &str) -> Result<Node, Error> {
    match files.client().stat(path).await {
        Ok(node) if node.kind() == Kind::Directory => Ok(node),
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
        let fs = self.fs.clone();
        let directory = self.directory.clone();
        let requests = Requests::new(fs.clone());
        let of_task = fs.clone();
        let attach = move || {
            mount_point::attach(requests, &directory, &config)
                .inspect(|_| of_task.probes.note_mounted(&directory))
        };
        let attached = spawn_blocking(attach).await;
        let refused = |error| refused(&self.directory, error);
        let (mut session, abort) = attached.map_err(|died| refused(died.into()))??;
        fs.notices.connect(&session);
        self.unmounter = Some(session.unmount_callable());
        let (tell, served) = oneshot::channel();
        self.served = Some(served);
        // Use a plain thread instead of a blocking task. The loop runs as long as any file stays open, and the runtime
        // would wait for a blocking task at shutdown.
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

    /// Returns the source of this mount's metrics and readiness, to pass to [`minfs_daemon::monitoring::serve`].
    pub fn monitored(&self) -> Box<dyn Monitored> {
        Box::new(Monitor {
            fs: self.fs.clone(),
            needs_session: self.is_writable,
        })
    }

    /// Waits until the file system is unmounted from outside, then commits the buffered writes and closes the session.
    /// It is safe to cancel this future and then call [`Self::unmount`].
    ///
    /// # Errors
    /// Fails with [`Error::LostWrites`] if writes were lost and no `fsync` reported that, or with [`Error::Kernel`] if
    /// the FUSE connection failed.
    pub async fn wait(&mut self) -> Result<(), Error> {
        let served = match &mut self.served {
            Some(served) => served.await.unwrap_or(Ok(())),
            None => Ok(()),
        };
        (self.served, self.unmounter) = (None, None);
        self.drain().await?;
        served.map_err(|error| refused(&self.directory, error))
    }

    /// Unmounts the file system even if it is in use, commits the buffered writes and closes the session. If the
    /// servers are unreachable, the commit waits for them without a time limit.
    ///
    /// # Errors
    /// Fails with [`Error::LostWrites`] if writes were lost and no `fsync` reported that, or with [`Error::Kernel`] if
    /// the unmount was refused.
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
            // If the session has ended meanwhile, the upkeep stores the queued changes in a new one.
            if !self.upkeep.is_empty() {
                let _ = fs.leases.drained().await;
            }
            std::mem::take(&mut self.upkeep).shutdown().await;
            self.closing = fs.sessions.refuse(Errno::EIO).or(self.closing.take());
            fs.leases.close().await;
            drop(fs.end_queue());
            fs.flush_all().await;
            let lost = fs.losses().unreported();
            writes_given_up().await;
            if let Some(session) = self.closing.take() {
                let _ = tokio::time::timeout(CLOSE_WITHIN, session.close()).await;
            }
            (lost == 0).ok_or(Error::LostWrites(lost))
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
