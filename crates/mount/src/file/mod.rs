//! Open regular files: their buffered writes, read-ahead and locks, and the coherence of the kernel's page cache.
//!
//! The module `kernel` calls this code for requests on file handles. Begin with `File`, which exists once for each
//! inode, and `OpenFile`, which exists once for each `open` call.
//!
//! - `pending` decides how writes are batched and ordered, `write` commits them, and `sync` waits for those commits.
//!   `saves` groups commits into versions. `privileges` clears setuid bits after a write, and `quota` refuses a write
//!   under a full quota.
//! - `edit` truncates, punches holes, and copies by sharing blocks.
//! - `read` reads with read-ahead, and finds holes. `prefetch` fetches ahead for many files. `known` caches recently
//!   written bytes.
//! - `pages` models the kernel's page cache, and `show` updates that cache after writes by other clients.
//! - `locks` implements `flock` and `fcntl` locks. `held_locks` records the locks that this mount holds.
//! - `ranges` contains the data structures for byte ranges and dirty bytes.
//!
//! Invariant: the mount never queries a file's metadata while a commit of that file is in flight. So each response
//! reflects exactly this mount's completed commits, and an unexpected version must come from another client.

mod edit;
mod held_locks;
mod known;
mod locks;
mod pages;
mod pending;
mod prefetch;
mod privileges;
mod quota;
mod ranges;
mod read;
mod saves;
mod show;
mod sync;
mod write;

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fuser::{Errno, FileAttr};
use minfs_client::proto::v1::{Pin, Unpin};
use minfs_client::{Node, Operation, Session};
use rustix::fs::OFlags;
use tokio::sync::RwLock;

use self::known::KnownRanges;
pub(crate) use self::locks::END;
use self::locks::Locks;
use self::pages::{KernelView, Pages};
use self::pending::Pending;
pub(crate) use self::pending::Placement;
pub(crate) use self::prefetch::{Prefetcher, SMALL};
pub(crate) use self::quota::Unlimited;
use self::read::{ReadAhead, View};
use self::saves::Saves;
pub(crate) use self::show::{RefreshReason, Resizing};
use self::write::Done;
pub(crate) use self::write::MAX_BUFFERED;
use crate::attributes::{Access, access_of, attr_of, local_time, now};
use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::inodes::{Address, InodeKind};
use crate::names::past::check_is_of;
use crate::requests::processes::process_of;
use crate::servers::replay::Replay;

/// The number of threads that a file remembers as its users.
const MAX_USERS: usize = 8;

/// Returns whether the `open` flags `flags` contain any of the bits in `wanted`.
pub(crate) fn has(flags: i32, wanted: OFlags) -> bool {
    flags as u32 & wanted.bits() != 0
}

/// The state of one regular file, shared by all of its open descriptors.
pub(crate) struct File {
    /// The kernel's inode number.
    pub(crate) number: u64,
    opened: Instant,
    state: Mutex<State>,
    /// Keeps metadata queries and commits from overlapping: a query takes the read lock, and a commit takes the write
    /// lock.
    gate: RwLock<()>,
    /// Held while a notification about this file is being sent to the kernel.
    showing: Arc<tokio::sync::Mutex<()>>,
    /// Held by the background task that polls this file for changes by other clients.
    following: Arc<tokio::sync::Mutex<()>>,
    locks: Locks,
}

struct State {
    address: Address,
    /// The file's committed attributes, without buffered writes.
    node: Node,
    /// When `node` was last known to be current, or `None` if it must be fetched again.
    as_of: Option<Instant>,
    view: Option<View>,
    known: KnownRanges,
    kernel: KernelView,
    shown_at: Instant,
    /// Whether the file was created with `O_TMPFILE` and is not linked yet. No other client can change such a file.
    is_unnamed: bool,
    pending: Pending<Session>,
    /// The newest commit of `pending`, until it has finished.
    last_commit: Option<Done>,
    /// The file's size right after this mount's last commit.
    committed_size: u64,
    /// The threads that have most recently used a descriptor of the file, oldest first.
    users: Vec<u32>,
    saves: Saves,
    /// Whether a commit has succeeded since [`File::check_has_name`] last asked for the file's names.
    has_new_commit: bool,
    /// Whether this mount has removed the last name of the file. Only a personal mount records that.
    is_deleted_here: bool,
    /// Whether a restore has taken the file's last name, once the file is known to have no name.
    is_replaced_by_restore: Option<bool>,
    /// Whether the file was opened with `O_RDWR`, in which case a memory mapping may have dirtied its pages.
    may_be_mapped: bool,
    /// The session that pinned the file to keep it alive after deletion.
    pinned: Option<Session>,
    /// The session that most recently requested a lock on the file. A granted lock also pins the file.
    has_locked: Option<Session>,
}

/// Which threads have written through one `OpenFile`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    None,
    Thread(u32),
    Several,
}

/// The state of one `open` call. Duplicated and inherited descriptors share it.
pub(crate) struct OpenFile {
    pub(crate) file: Arc<File>,
    read_ahead: Mutex<ReadAhead>,
    writer: Mutex<Writer>,
    /// Set when this descriptor lost writes or locks because the session ended. All later calls on it fail with `EIO`.
    is_lost: AtomicBool,
    /// Whether a write through this descriptor has found room under the quotas, so that later ones do not ask.
    has_room: AtomicBool,
    /// The logical clock of [`Losses`](crate::servers::losses::Losses) at this descriptor's last `write` and last `fsync`.
    /// Earlier losses are not reported again.
    told_write: AtomicU64,
    told_fsync: AtomicU64,
    /// [`Saves::refusals`] at the time of the `open`.
    refusals: u64,
}

impl OpenFile {
    fn new(fs: &Fs, file: Arc<File>, flags: i32, is_created: bool) -> Self {
        let mut state = file.state();
        state.may_be_mapped |= has(flags, OFlags::RDWR);
        if has(flags, OFlags::RWMODE) {
            state.saves.note_opened(is_created);
        }
        let refusals = state.saves.refusals;
        drop(state);
        let opened = fs.losses().now();
        Self {
            file,
            read_ahead: Mutex::default(),
            writer: Mutex::new(Writer::None),
            is_lost: AtomicBool::new(false),
            has_room: AtomicBool::new(false),
            told_write: opened.into(),
            told_fsync: opened.into(),
            refusals,
        }
    }

    fn has_written(&self) -> bool {
        *locked(&self.writer) != Writer::None
    }

    fn note_writer(&self, thread: u32) {
        let mut writer = locked(&self.writer);
        let is_only = [Writer::None, Writer::Thread(thread)].contains(&writer);
        *writer = if is_only {
            Writer::Thread(thread)
        } else {
            Writer::Several
        };
    }

    /// Returns whether the process that `thread` belongs to may have written through this descriptor. A child process
    /// that only closes an inherited descriptor has not written, so its `close` need not wait for the servers.
    fn may_have_written(&self, thread: u32) -> bool {
        let writer = *locked(&self.writer);
        match writer {
            Writer::None => false,
            Writer::Thread(writer) if writer == thread => true,
            Writer::Thread(writer) => process_of(writer)
                .zip(process_of(thread))
                .is_none_or(|(a, b)| a == b),
            Writer::Several => true,
        }
    }

    /// Fails if this descriptor may no longer change the file's content.
    pub(crate) fn check_edit(&self) -> Result<()> {
        self.check().and(self.file.state().saves.check(self.refusals))
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_lost.load(Ordering::Relaxed) {
            return Err(Errno::EIO);
        }
        Ok(())
    }
}

impl State {
    /// Adopts the attributes `node` from a query that was sent at the time `asked`, unless newer attributes are already
    /// known.
    fn accept(&mut self, node: &Node, asked: Instant) {
        if self.as_of > Some(asked) && node.version <= self.node.version {
            return;
        }
        if node.version != self.node.version {
            self.forget_content();
        }
        self.set_node(node.clone());
        self.as_of = Some(asked);
    }

    fn set_node(&mut self, node: Node) {
        self.kernel.doubts_owner |= node.uid != self.node.uid;
        self.kernel.doubts_group |= node.gid != self.node.gid;
        self.node = node;
    }

    fn forget_content(&mut self) {
        self.view = None;
        self.known.clear();
        self.kernel.outdate();
    }

    /// Returns the last known size, including the effect of buffered writes.
    fn size(&self) -> u64 {
        self.pending.size_after(self.node.size)
    }

    /// Returns whether the kernel's cached size may be larger than the file.
    fn has_shrunk(&self) -> bool {
        self.size() < self.kernel.ceiling
    }

    fn access(&self) -> Access {
        access_of(&attr_of(0, &self.node))
    }

    /// Returns whether the kernel may have a larger size, or an old mode or owner. No notification can correct those.
    fn needs_probe(&self) -> bool {
        self.has_shrunk() || self.kernel.access != Some(self.access())
    }

    /// Returns the last known attributes, including the effect of buffered writes.
    fn attr(&self, number: u64) -> FileAttr {
        let mut attr = attr_of(number, &self.node);
        if let Some(time) = self.pending.mtime() {
            attr.mtime = local_time(time);
            attr.ctime = attr.mtime;
            attr.size = self.pending.size_after(attr.size);
            attr.blocks = (attr.blocks + self.pending.bytes().div_ceil(512)).min(attr.size.div_ceil(512));
        }
        attr
    }
}

impl File {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Returns the last known attributes, excluding the effect of buffered writes.
    pub(crate) fn node(&self) -> Node {
        self.state().node.clone()
    }

    /// Returns the attributes to send to the kernel, for a request that fetched `node`
    /// independently of this open file. Refreshes the file's state first if it differs from `node`.
    pub(crate) async fn attr_beside(self: &Arc<Self>, fs: &Arc<Fs>, node: &Node) -> Result<FileAttr> {
        let is_known = {
            let state = self.state();
            state.as_of.is_some() && state.node.version == node.version && state.node.ctime == node.ctime
        };
        if !is_known {
            self.refresh(fs, Duration::ZERO).await?;
        }
        self.show_owner(fs).await;
        Ok(self.show(fs, RefreshReason::Entry).await)
    }

    /// Returns threads that probably have a descriptor of this file.
    pub(crate) fn users(&self) -> Vec<u32> {
        self.state().users.clone()
    }

    pub(crate) fn note_user(&self, thread: u32) {
        let users = &mut self.state().users;
        users.retain(|user| *user != thread);
        if users.len() == MAX_USERS {
            users.remove(0);
        }
        users.push(thread);
    }

    pub(crate) fn move_to(&self, address: Address) {
        let mut state = self.state();
        state.address = address;
        state.is_unnamed = false;
    }

    /// Reloads the file's attributes from the lease cache or the servers, unless they were loaded less than `max_age`
    /// ago.
    pub(crate) async fn refresh(&self, fs: &Fs, max_age: Duration) -> Result<()> {
        self.refresh_by(fs, max_age, false).await
    }

    /// Implements `refresh`. With `may_lag`, the result may miss changes that another mount has queued (see
    /// [`Fs::glance`]).
    async fn refresh_by(&self, fs: &Fs, max_age: Duration, may_lag: bool) -> Result<()> {
        let address = {
            let mut state = self.state();
            let is_true = |as_of: Instant| as_of.elapsed() < max_age || !state.address.is_present();
            if state.as_of.is_some_and(is_true) {
                return Ok(());
            }
            // A commit updates the lease cache and this state atomically, so reading the cache does not need the `gate`
            // lock.
            if let Some(node) = fs.leases.node(&state.address) {
                state.accept(&node, Instant::now());
                return Ok(());
            }
            state.address.clone()
        };
        let _gate = self.gate.read().await;
        let asked = Instant::now();
        let answer = if may_lag {
            Box::pin(fs.glance(&address)).await
        } else {
            fs.stat(&address).await
        };
        let mut state = self.state();
        match answer {
            Ok(node) => state.accept(&node, asked),
            // An unpinned file was deleted. It stays readable, because the history still keeps the blocks that were
            // already located. A pinned file is different: if it is not found, the user has lost access to it or it was
            // permanently deleted.
            Err(Errno::ESTALE)
                if state.view.is_some() && state.pinned.as_ref().is_none_or(Session::has_ended) =>
            {
                state.node.links = Some(0);
                state.as_of = Some(asked);
            }
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// Returns the operation that pins the file. Returns `None` if the file is already pinned, was opened too recently,
    /// or is a past version.
    pub(crate) fn pin(&self, session: &Session, opened_before: Instant) -> Option<Operation> {
        let mut state = self.state();
        let is_pinned = state
            .pinned
            .as_ref()
            .is_some_and(|pinned| pinned.id() == session.id());
        if is_pinned || self.opened >= opened_before || !state.address.is_present() {
            return None;
        }
        state.pinned = Some(session.clone());
        let file = Some(state.address.handle());
        Some(Operation::Pin(Pin { file }))
    }
}

impl Fs {
    pub(crate) fn open_file(&self, number: u64) -> Option<Arc<File>> {
        locked(&self.files).get(&number).cloned()
    }

    pub(crate) fn all_files(&self) -> Vec<Arc<File>> {
        locked(&self.files).values().cloned().collect()
    }

    /// Returns the shared state of a regular file, creating it if necessary. The state is kept as long as anything
    /// refers to it.
    pub(crate) fn file(&self, number: u64) -> Result<Arc<File>> {
        let mut files = locked(&self.files);
        if let Some(file) = files.get(&number) {
            return Ok(file.clone());
        }
        let known = self
            .inodes()
            .get(number)
            .map(|inode| (inode.what.clone(), inode.pages, inode.attr, inode.ceiling));
        let Some((InodeKind::Real(address), pages, attr, ceiling)) = known else {
            return Err(Errno::ESTALE);
        };
        let cached = pages.map_or(Pages::None, |_| Pages::Current);
        let state = State {
            address,
            node: Node {
                version: pages.unwrap_or(0),
                uid: attr.uid,
                gid: attr.gid,
                ..Node::default()
            },
            as_of: None,
            view: None,
            known: KnownRanges::default(),
            kernel: KernelView::new(cached, attr.size, ceiling, access_of(&attr)),
            shown_at: Instant::now(),
            is_unnamed: false,
            pending: Pending::new(),
            last_commit: None,
            committed_size: 0,
            users: Vec::new(),
            saves: Saves::default(),
            has_new_commit: false,
            is_deleted_here: false,
            is_replaced_by_restore: None,
            may_be_mapped: false,
            pinned: None,
            has_locked: None,
        };
        let file = Arc::new(File {
            number,
            opened: Instant::now(),
            state: Mutex::new(state),
            gate: RwLock::default(),
            showing: Arc::default(),
            following: Arc::default(),
            locks: Locks::default(),
        });
        files.insert(number, file.clone());
        Ok(file)
    }

    /// Drops the state of a file if nothing needs it.
    pub(crate) fn retire(&self, number: u64) {
        let mut files = locked(&self.files);
        let is_idle = |file: &Arc<File>| Arc::strong_count(file) == 1 && file.state().pending.is_empty();
        if !files.get(&number).is_some_and(is_idle) {
            return;
        }
        let Some(file) = files.remove(&number) else {
            return;
        };
        let state = file.state();
        // The file table is still locked, so this `Unpin` is queued before any file lock that a later `open` requests.
        let mut sessions = state.pinned.iter().chain(&state.has_locked);
        if let Some(session) = sessions.find(|session| !session.has_ended()) {
            let inode = state.address.inode;
            tokio::spawn(session.change(Operation::Unpin(Unpin { inode }), now()));
        }
        if let Some(inode) = self.inodes().get(number) {
            inode.attr.size = state.kernel.size;
            inode.ceiling = state.kernel.ceiling;
            inode.doubts_group = state.kernel.doubts_group;
            inode.pages = match state.kernel.pages {
                Pages::None => None,
                Pages::Current => Some(state.node.version),
                Pages::Stale => Some(0),
            };
        }
    }

    /// Opens a file and returns its handle. Stale pages are invalidated here, so the reply can let the kernel keep its
    /// page cache.
    pub(crate) async fn open(self: &Arc<Self>, pid: u32, number: u64, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        file.note_user(pid);
        if has(flags, OFlags::RWMODE) {
            self.present(number)?;
            file.check_right_to_write(self, pid).await?;
        }
        let has_pages = file.state().kernel.pages != Pages::None;
        let is_cached = self.leases.node(&file.state().address).is_some();
        if has_pages || is_cached || has(flags, OFlags::WRONLY) {
            file.refresh(self, Duration::ZERO).await?
        } else {
            file.locate(self).await?
        }
        let moment = file.state().address.tree.moment;
        check_is_of(moment, &file.state().node)?;
        file.show(self, RefreshReason::Other).await;
        Ok(self.open_files.add(OpenFile::new(self, file, flags, false)))
    }

    /// Opens the file `node`, which was just created, and returns its handle.
    pub(crate) fn open_created(&self, pid: u32, number: u64, node: Node, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        file.note_user(pid);
        let mut state = file.state();
        state.is_unnamed = node.links == Some(0);
        if state.as_of.is_none() {
            match self.leases.node(&state.address) {
                Some(cached) => state.accept(&cached, Instant::now()),
                None => state.set_node(node),
            }
        }
        drop(state);
        Ok(self.open_files.add(OpenFile::new(self, file, flags, true)))
    }

    /// Handles the `close` of one descriptor by the thread `pid`. Releases the `fcntl` locks of `owner`, and commits or
    /// queues buffered writes.
    pub(crate) async fn close(self: &Arc<Self>, open: &OpenFile, pid: u32, owner: u64) -> Result<()> {
        open.file.note_other_call(pid);
        open.file.unlock_all(self, |key, _| key == (owner, false)).await;
        if !open.may_have_written(pid) {
            return open.check();
        }
        open.file.hand_over(self).await;
        // Do not mark the loss as reported: the descriptor may have duplicates, and closing those must fail too.
        let lost = self
            .losses()
            .since(open.file.number, open.told_fsync.load(Ordering::Relaxed));
        open.fail_with(lost)?;
        open.file.check_has_name(self).await
    }

    /// Cleans up after the last descriptor and the last memory mapping of `open` have been closed.
    pub(crate) async fn release(self: Arc<Self>, open: Arc<OpenFile>) {
        open.file.unlock_all(&self, |_, holder| holder.is_of(&open)).await;
        if open.has_written() {
            open.file.hand_over(&self).await;
        }
        let number = open.file.number;
        drop(open);
        self.retire(number);
    }

    /// Returns the queued changes that are not known to be committed. Called when the session has ended, before its locks
    /// are discarded.
    pub(crate) fn end_queue(self: &Arc<Self>) -> Replay {
        let files = self.all_files();
        // Collect the held locks first, so that the journal has each lock that is released meanwhile.
        let mut locked = HashSet::from_iter(files.iter().filter_map(|file| file.locked_directory()));
        let journal = self.leases.end();
        locked.extend(journal.unlocked.into_keys());
        let changes = VecDeque::from_iter(journal.changes.into_iter().map(|(_, queued)| queued));
        // A descriptor cannot follow its file to a new inode or to a conflict copy.
        let changed = HashSet::<u64>::from_iter(changes.iter().map(|queued| queued.seen.inode));
        for open in self.open_files.all() {
            if changed.contains(&open.file.number) {
                open.is_lost.store(true, Ordering::Relaxed);
            }
        }
        let in_use = files.iter().map(|file| file.number).collect();
        Replay::new(self.clone(), changes, locked, in_use)
    }

    /// Periodic maintenance: commits old buffered writes, polls open files for changes by other clients, and frees
    /// unused state.
    pub(crate) fn tend_files(self: &Arc<Self>) {
        for file in self.all_files() {
            file.seal_if_old(self);
            // The file is idle if its only two references are those of `self.files` and of this loop.
            if Arc::strong_count(&file) == 2 {
                let number = file.number;
                drop(file);
                self.retire(number);
            }
        }
        for open in self.open_files.all() {
            locked(&open.read_ahead).clear_if_idle();
            open.file.follow(self);
        }
    }
}
