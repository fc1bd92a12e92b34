//! Regular files that are open: what is known of their version, and what the kernel may have of it.
//!
//! - `write`: buffers writes, and commits them in order. `sync`: waits for that. `privileges`: what a write takes away
//! - `edit`: truncates, punches holes, shares blocks
//! - `read`: reads with read-ahead, and finds holes. `small`: fetches small files together. `known`: bytes in memory
//! - `pages`: what the kernel may have. `show`: tells it of other clients' writes
//! - `locks`: `flock` and `fcntl`. `held_locks`: those of this mount
//! - `ranges`: sets of ranges, and written bytes
//!
//! Invariant: no question about a file is under way while one of its commits is. So each answer has exactly the commits that have
//! returned, and any other version is the work of another client.

mod edit;
mod held_locks;
mod known;
mod locks;
mod pages;
mod privileges;
mod ranges;
mod read;
mod show;
mod small;
mod sync;
mod write;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fuser::{Errno, FileAttr};
use minfs_client::files::Opened;
use minfs_client::proto::v1::{Pin, Unpin};
use minfs_client::{Node, Operation, Session};
use rustix::fs::OFlags;
use tokio::sync::RwLock;

use self::known::Known;
pub(crate) use self::locks::END;
use self::locks::Locks;
use self::pages::{KernelView, Pages};
use self::read::{ReadAhead, View};
pub(crate) use self::show::Occasion;
pub(crate) use self::small::{SMALL, SmallFiles};
use self::write::Pending;
pub(crate) use self::write::{Admitted, MAX_BUFFERED, Placement};
use crate::attributes::{attr_of, now};
use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::inodes::{Address, What};
use crate::losses::ANY;
use crate::processes::process_of;

/// The most files and directories that the log names when a session ends.
const MAX_NAMED_LOSSES: usize = 1000;

/// Whether the flags of `open` have one of `wanted`.
pub(crate) fn has(flags: i32, wanted: OFlags) -> bool {
    flags as u32 & wanted.bits() != 0
}

pub(crate) struct File {
    /// The kernel's number.
    pub(crate) number: u64,
    opened: Instant,
    state: Mutex<State>,
    /// Questions share it. A commit has it alone.
    gate: RwLock<()>,
    /// Held while the kernel gets a notice about it.
    showing: Arc<tokio::sync::Mutex<()>>,
    /// Held by the task that looks at it in the background.
    following: Arc<tokio::sync::Mutex<()>>,
    locks: Locks,
}

struct State {
    address: Address,
    /// As it is committed.
    node: Node,
    /// When `node` was true. `None`: it must be asked for.
    as_of: Option<Instant>,
    view: Option<View>,
    /// The last view of an earlier version that had the kernel's size. See [`OpenFile::former_bytes`].
    former: Option<Arc<Opened>>,
    known: Known,
    kernel: KernelView,
    shown_at: Instant,
    /// `O_TMPFILE` has made it, and it has no name yet. So no other client has it.
    is_unnamed: bool,
    pending: Pending,
    /// It was opened to read and write, so a mapping may have changed pages.
    may_be_mapped: bool,
    /// The session that has pinned it.
    pinned: Option<Session>,
    /// The session that has asked for a lock last. That pins it, too, if it is granted.
    has_locked: Option<Session>,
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
    /// The size that its last `read` or lock has found, and when.
    told_size: Mutex<Option<(u64, Instant)>>,
    /// When a read for the kernel's pages was refused last.
    refused: Mutex<Option<Instant>>,
    writer: Mutex<Writer>,
    /// It has lost writes or locks with a session. All its calls fail.
    is_lost: AtomicBool,
    /// The times of [`Losses`](crate::losses::Losses) at its last `write`, and at its last `fsync`.
    told_write: AtomicU64,
    told_fsync: AtomicU64,
}

impl OpenFile {
    fn new(fs: &Fs, file: Arc<File>, flags: i32, is_created: bool) -> Self {
        let mut state = file.state();
        state.may_be_mapped |= has(flags, OFlags::RDWR);
        if has(flags, OFlags::RWMODE) {
            state.pending.amends = is_created;
        }
        drop(state);
        let opened = fs.losses().now();
        Self {
            file,
            read_ahead: Mutex::default(),
            told_size: Mutex::default(),
            refused: Mutex::default(),
            writer: Mutex::new(Writer::None),
            is_lost: AtomicBool::new(false),
            told_write: opened.into(),
            told_fsync: opened.into(),
        }
    }

    /// A program must see no more than this size in what it reads next.
    pub(crate) fn note_size(&self, size: u64) {
        *locked(&self.told_size) = Some((size, Instant::now()));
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
        let opened = self.view.take().map(|view| view.opened);
        self.former = opened
            .filter(|it| it.node().size >= self.kernel.ceiling())
            .or(self.former.take());
        self.known.clear();
        self.kernel.outdate();
    }

    /// As it was seen last, with buffered writes.
    fn attr(&self, number: u64) -> FileAttr {
        self.pending.shown_in(attr_of(number, &self.node))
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

    /// The attributes for a request that has arrived at `asked`, and has found `node`.
    pub(crate) async fn attr_beside(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        node: &Node,
        asked: Instant,
    ) -> Result<FileAttr> {
        let is_known = {
            let state = self.state();
            state.as_of.is_some() && state.node.version == node.version && state.node.ctime == node.ctime
        };
        if !is_known {
            self.refresh(fs, Duration::ZERO).await?;
        }
        Ok(self.show(fs, Occasion::Stat, asked).await)
    }

    pub(crate) fn move_to(&self, address: Address) {
        let mut state = self.state();
        (state.address, state.is_unnamed) = (address, false);
    }

    /// Asks the cache or the servers, unless the last answer is younger than `max_age`.
    pub(crate) async fn refresh(&self, fs: &Fs, max_age: Duration) -> Result<()> {
        self.refresh_by(fs, max_age, false).await
    }

    /// `may_lag`: see [`Fs::glance`].
    async fn refresh_by(&self, fs: &Fs, max_age: Duration, may_lag: bool) -> Result<()> {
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
        let answer = match may_lag {
            true => Box::pin(fs.glance(&address)).await,
            false => fs.stat(&address).await,
        };
        let mut state = self.state();
        match answer {
            Ok(node) => state.accept(&node, asked),
            // Without a pin, the past still has the blocks that were located.
            // A pinned file that is not found has left the user's rights, or was deleted for ever.
            Err(Errno::ESTALE)
                if state.view.is_some() && state.pinned.as_ref().is_none_or(Session::has_ended) =>
            {
                (state.node.links, state.as_of) = (Some(0), Some(asked))
            }
            Err(errno) => return Err(errno),
        }
        Ok(())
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
            .map(|inode| (inode.what.clone(), inode.pages, inode.attr.size));
        let Some((What::Real(address), pages, size)) = known else {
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
            former: None,
            known: Known::default(),
            kernel: KernelView::new(pages.map_or(Pages::None, |_| Pages::Current), size),
            shown_at: Instant::now(),
            is_unnamed: false,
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
        // The table is locked, so this is queued before a lock of the next open.
        let mut sessions = state.pinned.iter().chain(&state.has_locked);
        if let Some(session) = sessions.find(|session| !session.has_ended()) {
            let inode = state.address.inode;
            tokio::spawn(session.change(Operation::Unpin(Unpin { inode }), now()));
        }
        if let Some(inode) = self.inodes().get(number) {
            inode.attr.size = state.kernel.size;
            inode.pages = match state.kernel.pages {
                Pages::None => None,
                Pages::Current => Some(state.node.version),
                Pages::Stale => Some(0),
            };
        }
    }

    /// Returns the handle. The kernel keeps its pages: they are those of the present version.
    pub(crate) async fn open(self: &Arc<Self>, pid: u32, number: u64, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        if has(flags, OFlags::RWMODE) {
            self.present(number)?;
            file.check_right_to_write(self, pid).await?;
        }
        let has_pages = file.state().kernel.pages != Pages::None;
        let is_cached = self.leases.node(&file.state().address).is_some();
        match has_pages || is_cached || has(flags, OFlags::WRONLY) {
            true => file.refresh(self, Duration::ZERO).await?,
            false => file.locate(self).await?,
        }
        file.show(self, Occasion::Other, Instant::now()).await;
        Ok(self.open_files.add(OpenFile::new(self, file, flags, false)))
    }

    /// The same for `node`, which was just created.
    pub(crate) fn open_created(&self, number: u64, node: Node, flags: i32) -> Result<u64> {
        let file = self.file(number)?;
        let mut state = file.state();
        state.is_unnamed = node.links == Some(0);
        if state.as_of.is_none() {
            match self.leases.node(&state.address) {
                Some(cached) => state.accept(&cached, Instant::now()),
                None => state.node = node,
            }
        }
        drop(state);
        Ok(self.open_files.add(OpenFile::new(self, file, flags, true)))
    }

    /// One `close` of a descriptor by the thread `pid`, which is the lock owner `owner`.
    pub(crate) async fn close(self: &Arc<Self>, open: &OpenFile, pid: u32, owner: u64) -> Result<()> {
        open.file.unlock_all(self, |key, _| key == (owner, false)).await;
        if !open.may_have_written(pid) {
            return open.check();
        }
        open.file.hand_over(self).await;
        // There may be more descriptors, so the failure stays for the next `close`.
        let lost = self
            .losses()
            .since(open.file.number, open.told_fsync.load(Ordering::Relaxed));
        open.fail_with(lost)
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

    /// The session has ended. Records the loss of what it has queued.
    pub(crate) fn end_queue(&self) {
        let lost = {
            // An `fsync` must find either the queue or its loss.
            let (mut losses, lost) = (self.losses(), self.leases.end());
            for number in lost.iter().map(|inode| self.number_of(*inode)) {
                self.lose(&mut losses, number, Errno::EIO, Some(ANY));
            }
            lost
        };
        if !lost.is_empty() {
            log::error!("queued changes of {} files and directories are lost", lost.len());
            for inode in lost.iter().take(MAX_NAMED_LOSSES) {
                let places = self.places_up_from(self.number_of(*inode));
                let path = Vec::from_iter(places.iter().rev().map(|place| &*place.name)).join("/");
                log::error!("queued changes of ./{} are lost", path.escape_debug());
            }
            self.metrics.lost_writes.inc();
        }
        for open in self
            .open_files
            .all()
            .iter()
            .filter(|open| lost.contains(&open.file.number))
        {
            open.is_lost.store(true, Ordering::Relaxed);
        }
    }

    /// Commits what has waited for long, follows open files, and frees what is not used.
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
            open.file.follow(self);
        }
    }
}
