//! Regular files that are open: what is known of their version, and what the kernel may have of it.
//!
//! - `write`: buffers writes, and commits them in order
//! - `edit`: truncates, punches holes, shares blocks
//! - `read`: reads with read-ahead, and finds holes. `small`: fetches small files together. `known`: bytes in memory
//! - `locks`: `flock` and `fcntl`
//! - `ranges`: sets of ranges, and written bytes
//!
//! Invariant: no question about a file is under way while one of its commits is. So each answer has exactly the commits that have
//! returned, and any other version is the work of another client.

mod edit;
mod known;
mod locks;
mod ranges;
mod read;
mod small;
mod write;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fuser::{Errno, FileAttr};
use minfs_client::proto::v1::{Pin, Unpin};
use minfs_client::{Node, Operation, Session};
use rustix::fs::OFlags;
use tokio::sync::RwLock;

use self::known::Known;
pub(crate) use self::locks::END;
use self::locks::Locks;
use self::read::{ReadAhead, View};
pub(crate) use self::small::SmallFiles;
pub(crate) use self::write::MAX_BUFFERED;
use self::write::Pending;
use crate::attributes::{attr_of, now};
use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::inodes::{Address, What};
use crate::processes::process_of;

/// Without a lease, reads of an open file ask for its version when the last answer is older.
pub(crate) const MAX_AGE: Duration = Duration::from_millis(300);

/// Whether the flags of `open` have one of `wanted`.
pub(crate) fn has(flags: i32, wanted: OFlags) -> bool {
    flags as u32 & wanted.bits() != 0
}

pub(crate) struct File {
    /// The kernel's number.
    number: u64,
    opened: Instant,
    state: Mutex<State>,
    /// Questions share it. A commit has it alone.
    gate: RwLock<()>,
    /// Held while the kernel drops its pages.
    dropping: Arc<tokio::sync::Mutex<()>>,
    locks: Locks,
}

struct State {
    address: Address,
    /// As it is committed.
    node: Node,
    /// When `node` was true. `None`: it must be asked for.
    as_of: Option<Instant>,
    view: Option<View>,
    known: Known,
    pages: Pages,
    pending: Pending,
    /// It was opened to read and write, so a mapping may have changed pages.
    may_be_mapped: bool,
    /// The session that has pinned it.
    pinned: Option<Session>,
    /// The session that has asked for a lock last. That pins it, too, if it is granted.
    has_locked: Option<Session>,
}

/// What the kernel's cache may have of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pages {
    None,
    Current,
    Stale,
}

/// Who has written by one `open`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    None,
    Thread(u32),
    Several,
}

/// One `open` of a file.
pub(crate) struct OpenFile {
    pub(crate) file: Arc<File>,
    read_ahead: Mutex<ReadAhead>,
    writer: Mutex<Writer>,
    /// It has lost writes or locks with a session. All its calls fail.
    is_lost: AtomicBool,
    /// The failures of the file that `write` has reported, and those that `fsync` has.
    told_write: AtomicU64,
    told_fsync: AtomicU64,
}

impl OpenFile {
    fn new(file: Arc<File>, flags: i32, is_created: bool) -> Self {
        let mut state = file.state();
        state.may_be_mapped |= has(flags, OFlags::RDWR);
        if has(flags, OFlags::RWMODE) {
            state.pending.amends = is_created;
        }
        let failures = state.pending.failures;
        drop(state);
        Self {
            file,
            read_ahead: Mutex::default(),
            writer: Mutex::new(Writer::None),
            is_lost: AtomicBool::new(false),
            told_write: failures.into(),
            told_fsync: failures.into(),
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

    /// Whether the process of `thread` may have written. A child that only closes its copy of a descriptor has not, and need not
    /// wait for the servers.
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

    pub(crate) fn check(&self) -> Result<()> {
        (!self.is_lost.load(Ordering::Relaxed))
            .then_some(())
            .ok_or(Errno::EIO)
    }
}

impl State {
    /// Takes an answer to a question that was sent at `asked`.
    fn accept(&mut self, node: &Node, asked: Instant) {
        if self.as_of > Some(asked) && node.version <= self.node.version {
            return;
        }
        if node.version != self.node.version {
            self.forget_content();
        }
        (self.node, self.as_of) = (node.clone(), Some(asked));
    }

    fn forget_content(&mut self) {
        self.view = None;
        self.known.clear();
        if self.pages == Pages::Current {
            self.pages = Pages::Stale;
        }
    }

    fn note_pages(&mut self) {
        if self.pages == Pages::None {
            self.pages = Pages::Current;
        }
    }
}

impl File {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// As it was seen last, without buffered writes.
    pub(crate) fn node(&self) -> Node {
        self.state().node.clone()
    }

    /// As it was seen last, with buffered writes.
    pub(crate) fn attr(&self) -> FileAttr {
        let state = self.state();
        state.pending.shown_in(attr_of(self.number, &state.node))
    }

    /// Its version and [`Self::attr`]. `None`: the kernel must ask before it reads, because its pages are stale.
    pub(crate) fn shown(&self) -> Option<(u64, FileAttr)> {
        let state = self.state();
        let is_current = state.pages != Pages::Stale && self.dropping.try_lock().is_ok();
        is_current.then(|| {
            (
                state.node.version,
                state.pending.shown_in(attr_of(self.number, &state.node)),
            )
        })
    }

    /// How old an answer may be before the kernel reads from its pages. A deleted file gets no lease, and is often a temporary one.
    pub(crate) fn max_age(&self, fs: &Fs) -> Duration {
        match fs.leases.most.is_some() && self.state().node.links != Some(0) {
            true => Duration::ZERO,
            false => MAX_AGE,
        }
    }

    /// [`Self::attr`] when a lookup has found `node`.
    pub(crate) async fn attr_beside(&self, fs: &Fs, node: &Node) -> Result<FileAttr> {
        let is_known = {
            let state = self.state();
            state.as_of.is_some() && state.node.version == node.version && state.node.ctime == node.ctime
        };
        if !is_known {
            self.refresh(fs, Duration::ZERO).await?;
        }
        Ok(self.attr())
    }

    pub(crate) fn move_to(&self, address: Address) {
        self.state().address = address;
    }

    /// Asks the cache or the servers, unless the last answer is younger than `max_age`.
    pub(crate) async fn refresh(&self, fs: &Fs, max_age: Duration) -> Result<()> {
        let address = {
            let mut state = self.state();
            let is_true = |as_of: Instant| as_of.elapsed() < max_age || !state.address.is_present();
            if state.as_of.is_some_and(is_true) {
                return Ok(());
            }
            // A commit changes the cache and the state together, so this needs no gate.
            if let Some(node) = fs.leases.node(&state.address) {
                state.accept(&node, Instant::now());
                return Ok(());
            }
            state.address.clone()
        };
        let _gate = self.gate.read().await;
        let asked = Instant::now();
        let answer = fs.stat(&address).await;
        let mut state = self.state();
        match answer {
            Ok(node) => state.accept(&node, asked),
            // Without a pin, the past still has the blocks that were located.
            Err(Errno::ESTALE) if state.view.is_some() => {
                (state.node.links, state.as_of) = (Some(0), Some(asked))
            }
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// The same, and the kernel has no pages of an earlier version afterwards. Not for a request that holds a page.
    pub(crate) async fn catch_up(&self, fs: &Fs, max_age: Duration) -> Result<()> {
        self.refresh(fs, max_age).await?;
        self.drop_pages_if(fs, |state| state.pages == Pages::Stale).await;
        Ok(())
    }

    /// Makes the kernel write the pages that mappings have changed.
    pub(crate) async fn write_mapped_pages(&self, fs: &Fs) {
        self.drop_pages_if(fs, |state| state.may_be_mapped && state.pages != Pages::None)
            .await;
    }

    async fn drop_pages_if(&self, fs: &Fs, is_needed: fn(&State) -> bool) {
        let dropping = self.dropping.clone().lock_owned().await;
        {
            let mut state = self.state();
            if !is_needed(&state) {
                return;
            }
            state.pages = Pages::Current;
        }
        fs.notices.drop_pages(self.number, dropping).await;
    }

    /// The change that pins it, if it needs one.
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

    /// The state of a regular file. It stays until nothing refers to it.
    pub(crate) fn file(&self, number: u64) -> Result<Arc<File>> {
        let mut files = locked(&self.files);
        if let Some(file) = files.get(&number) {
            return Ok(file.clone());
        }
        let known = self
            .inodes()
            .get(number)
            .map(|inode| (inode.what.clone(), inode.pages));
        let Some((What::Real(address), pages)) = known else {
            return Err(Errno::ESTALE);
        };
        let state = State {
            address,
            node: Node {
                version: pages.unwrap_or(0),
                ..Node::default()
            },
            as_of: None,
            view: None,
            known: Known::default(),
            pages: pages.map_or(Pages::None, |_| Pages::Current),
            pending: Pending::default(),
            may_be_mapped: false,
            pinned: None,
            has_locked: None,
        };
        let file = Arc::new(File {
            number,
            opened: Instant::now(),
            state: Mutex::new(state),
            gate: RwLock::default(),
            dropping: Arc::default(),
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
        // The table is locked, so this is queued before a lock of the next open.
        let mut sessions = state.pinned.iter().chain(&state.has_locked);
        if let Some(session) = sessions.find(|session| !session.has_ended()) {
            let inode = state.address.inode;
            tokio::spawn(session.change(Operation::Unpin(Unpin { inode }), now()));
        }
        if let Some(inode) = self.inodes().get(number) {
            inode.pages = match state.pages {
                Pages::None => None,
                Pages::Current => Some(state.node.version),
                Pages::Stale => Some(0),
            };
        }
    }

    /// Returns the handle. The kernel keeps its pages: they are those of the present version.
    pub(crate) async fn open(&self, pid: u32, number: u64, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        if has(flags, OFlags::RWMODE) {
            self.present(number)?;
            file.check_right_to_write(self, pid).await?;
        }
        let has_pages = file.state().pages != Pages::None;
        let is_cached = self.leases.node(&file.state().address).is_some();
        match has_pages || is_cached || has(flags, OFlags::WRONLY) {
            true => file.refresh(self, Duration::ZERO).await?,
            false => file.locate(self).await?,
        }
        file.catch_up(self, Duration::MAX).await?;
        Ok(self.open_files.add(OpenFile::new(file, flags, false)))
    }

    /// The same for `node`, which was just created.
    pub(crate) fn open_created(&self, number: u64, node: Node, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        let mut state = file.state();
        if state.as_of.is_none() {
            match self.leases.node(&state.address) {
                Some(cached) => state.accept(&cached, Instant::now()),
                None => state.node = node,
            }
        }
        drop(state);
        Ok(self.open_files.add(OpenFile::new(file, flags, true)))
    }

    /// One `close` of a descriptor by the thread `pid`, which is the lock owner `owner`.
    pub(crate) async fn close(self: &Arc<Self>, open: &OpenFile, pid: u32, owner: u64) -> Result<()> {
        open.file.unlock_all(self, |key, _| key == (owner, false)).await;
        if !open.may_have_written(pid) {
            return open.check();
        }
        open.file.hand_over(self).await;
        // There may be more descriptors, so the failure stays for the next `close`.
        open.failure(open.told_fsync.load(Ordering::Relaxed)).1
    }

    /// The last descriptor and the last mapping of an `open` are gone.
    pub(crate) async fn release(self: Arc<Self>, open: Arc<OpenFile>) {
        open.file.unlock_all(&self, |_, holder| holder.is_of(&open)).await;
        if open.has_written() {
            open.file.hand_over(&self).await;
        }
        let number = open.file.number;
        drop(open);
        self.retire(number);
    }

    /// The queued changes of these inodes are lost with their session.
    pub(crate) fn lose_queued(&self, inodes: &HashSet<u64>) {
        if !inodes.is_empty() {
            log::error!(
                "queued changes of {} files and directories are lost",
                inodes.len()
            );
            self.metrics.lost_writes.inc();
        }
        for open in self
            .open_files
            .all()
            .iter()
            .filter(|open| inodes.contains(&open.file.number))
        {
            open.is_lost.store(true, Ordering::Relaxed);
        }
    }

    /// Commits what has waited for long, and frees what is not used.
    pub(crate) fn tend_files(self: &Arc<Self>) {
        for file in self.all_files() {
            file.seal_if_old(self);
            // The table has one reference, and this loop another.
            let idle = (Arc::strong_count(&file) == 2).then_some(file.number);
            drop(file);
            idle.into_iter().for_each(|number| self.retire(number));
        }
        for open in self.open_files.all() {
            locked(&open.read_ahead).clear_if_idle();
        }
    }
}
