//! Executes metadata changes, either by queueing them under a write lease or by waiting for the servers. Begin at
//! `Fs::change`.
//!
//! # The queue
//!
//! Programs such as `tar` make thousands of small changes, one after another. Waiting for a Raft commit for each change
//! would be slow. Under a write lease, no other client can read or change the directory, so the mount can predict the
//! result from its cache. It updates the cache, appends the change to the session's queue, and returns to the program.
//! The session sends the queue in order, in batches.
//!
//! For example, a program runs `mkdir d; echo x > d/a; mv d/a d/b` in a directory with a write lease:
//!
//! 1. The cache shows that `d` does not exist. The mount gives `d` an inode number from a range that it has reserved,
//!    and queues the creation. The new directory inherits the write lease, and is known to be empty.
//! 2. The creation of `a`, its content and the rename are queued in the same way. The program has not waited for any
//!    server.
//! 3. Another client lists `d`, so the servers recall the lease. The mount gives the lease back through the same queue,
//!    after the four changes. So the other client sees `b`.
//!
//! # Invariant
//!
//! A queued change has already been reported as successful. So a change is queued only if the servers cannot reject it,
//! unless the user loses a right or the cluster runs out of space in the meantime. `Effect::needs` checks the change
//! itself, and `Rooms` checks the quota. Any other change, such as a hard link, waits for the servers and updates the
//! cache afterwards.
//!
//! # Trade-off
//!
//! If the mount dies, the uncommitted end of the queue is lost. If its session ends, that part is stored later, and can
//! conflict with the changes of other clients. Only `fsync` waits for the queue. A write lease also makes other clients
//! wait, so the mount requests one only after several changes in a short time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::Errno;
use futures::future::join_all;
use minfs_client::files::{Files, Patch};
use minfs_client::proto::objects::object_keys::{ATTRIBUTES, PART_SIZES};
use minfs_client::proto::v1::lease::Action;
use minfs_client::proto::v1::{Expected, Handle, Lock, Reserve, Time, Written};
use minfs_client::{Kind, Node, Operation, Outcome, Session};
use minfs_leases::records::Room;
use minfs_leases::{Mode, RESERVED_INODES};

use super::cache::{Tick, Writing};
use super::effect::{Effect, plain_handle};
use super::journal::{Change, Journal, Queued};
use super::rooms::Rooms;
use super::{Leases, PATIENCE, State, WRITE, operation};
use crate::attributes::{keep_atime, set_patched};
use crate::errno::{Result, errno};
use crate::file::SMALL;
use crate::fs::Fs;

/// A write lease is requested after `BUSY_DIRECTORY` recent changes in one directory, or `BUSY_MOUNT` in the whole
/// mount. It is not worth it for a single change.
const BUSY_DIRECTORY: usize = 3;
const BUSY_MOUNT: usize = 16;
const RECENT: Duration = Duration::from_secs(1);

/// The maximum number of write leases that are requested in advance during a recursive delete.
const AHEAD: usize = 256;

/// After this many queued bytes, or after this time, the mount asks the leader again whether the cluster has enough
/// free space for queueing.
const RESERVED_BYTES: u64 = 32 << 20;
const RESERVED_TIME: Duration = Duration::from_secs(5);

/// The bookkeeping for a session's queued (write-behind) changes.
#[derive(Default)]
pub(super) struct Behind {
    /// The sequence number of the last queued change of each inode. `last` is the highest number overall.
    pub queued: HashMap<u64, u64>,
    last: u64,
    pub journal: Journal,
    pub rooms: Rooms,
    inodes: std::ops::Range<u64>,
    bytes: u64,
    reserved: Option<Instant>,
    /// The times and directories of the most recent changes.
    recent: VecDeque<(Instant, u64)>,
    /// The directories in which subdirectories were recently deleted, with the time of the first deletion and the
    /// count.
    emptied: HashMap<u64, (Instant, usize)>,
}

impl Behind {
    pub fn forget_through(&mut self, committed: u64) {
        self.queued.retain(|_, number| *number > committed);
        self.journal.forget_through(committed);
        self.emptied.retain(|_, (since, _)| since.elapsed() < RECENT);
    }

    fn is_reserved(&self) -> bool {
        !self.inodes.is_empty()
            && self.bytes > 0
            && self.reserved.is_some_and(|at| at.elapsed() < RESERVED_TIME)
    }

    /// Counts a change in `directory`, and returns whether a write lease is worthwhile. Activity elsewhere in the mount
    /// does not justify a lease for changing a single subdirectory, because that lease would mostly obstruct other
    /// clients.
    fn count(&mut self, directory: u64, is_of_subdirectory: bool) -> bool {
        let now = Instant::now();
        self.recent.retain(|(at, _)| now - *at < RECENT);
        let here = self.recent.iter().filter(|(_, it)| *it == directory).count();
        self.recent.push_front((now, directory));
        self.recent.truncate(BUSY_MOUNT);
        here >= BUSY_DIRECTORY || self.recent.len() == BUSY_MOUNT && !is_of_subdirectory
    }
}

impl State {
    fn may_queue(&mut self, session: &Session, directories: &[u64], inodes: &[u64]) -> bool {
        // All directories must be under the same quota. Otherwise the servers might reject the change: a moved file may
        // exceed the other quota, and not every user may delete a directory that has a quota.
        let quota = |directory: &u64| self.cache.peek(*directory).map(|it| it.writing.quota);
        let has_one_quota = directories
            .windows(2)
            .all(|pair| quota(&pair[0]) == quota(&pair[1]));
        self.is_of(session)
            && has_one_quota
            && directories
                .iter()
                .all(|it| self.holder.may_queue(*it, Session::clock()))
            && !inodes.iter().any(|it| self.cache.is_changing(*it))
            && session.has_room()
    }

    fn writing(&mut self, session: &Session, file: &Handle) -> Option<Writing> {
        let directory = plain_handle(&self.cache, file)?;
        let inode = file.inode;
        self.may_queue(session, &[directory], &[inode])
            .then_some(self.cache.peek(directory)?.writing)
    }

    fn note_queued(&mut self, number: u64, queued: Queued, directories: &[u64], inodes: &[u64]) {
        self.behind.last = number;
        self.behind.journal.changes.push_back((number, queued));
        self.behind
            .queued
            .extend(directories.iter().chain(inodes).map(|inode| (*inode, number)));
        inodes.iter().for_each(|inode| self.cache.end_change(*inode));
    }

    /// Tries to queue a change. Returns `None` if that is not possible. Otherwise returns the new inode, or 0 if the
    /// change creates none.
    fn queue(
        &mut self,
        session: &Session,
        (change, expected, time): (&Operation, Expected, Time),
        effect: &mut Effect,
    ) -> Option<u64> {
        let directories = effect.needs(&self.cache)?;
        let mut inodes = effect.inodes();
        let has_inode = self.behind.is_reserved() || !matches!(effect, Effect::Create(..));
        if !has_inode
            || !effect.meets(&self.cache, expected)
            || !self.may_queue(session, &directories, &inodes)
        {
            return None;
        }
        let mut queued = Queued::of(change, effect, &self.cache, time)?;
        let mut created = 0;
        match (&mut *effect, &directories[..]) {
            (Effect::Create(name, node), _) => {
                let above = self.cache.peek(name.directory)?.writing;
                self.behind.rooms.take(above.quota, Room { bytes: 0, files: 1 })?;
                created = self.behind.inodes.next()?;
                node.inode = created;
                queued.seen.inode = created;
                inodes.push(created);
                if node.kind() == Kind::Directory {
                    self.holder.inherit(created, Session::clock());
                    let new = self.cache.open(created);
                    new.is_complete = true;
                    new.writing = Writing {
                        level: above.level + 1,
                        ..above
                    };
                }
            }
            (Effect::Remove(_), &[_, removed]) => {
                self.holder.forget(removed);
                self.cache.close(removed);
                self.kernel.forget(removed);
            }
            _ => {}
        }
        let now = self.cache.tick();
        effect.apply(&mut self.cache, (time, now), true);
        self.note_queued(
            session.write_behind(change.clone(), time, None),
            queued,
            &directories,
            &inodes,
        );
        Some(created)
    }
}

/// A guard for a change that waits for the servers. If it is dropped before the outcome is known, the cache may be
/// wrong, so the affected leases are given back.
pub(crate) struct Changing {
    leases: Arc<Leases>,
    inodes: Vec<u64>,
    /// The parent directory of the changed file, if it is not in `inodes`.
    directory: Option<u64>,
    began: Tick,
    is_known: bool,
}

impl Changing {
    /// Finishes a change of content, and updates the cached attributes. Returns the version that was cached before. The
    /// lease guarantees that no other client changed the file after that version.
    pub(crate) fn written(mut self, written: &Result<Written>, patch: &Patch) -> Option<u64> {
        self.is_known = true;
        let mut state = self.leases.state();
        let inode = self.inodes[0];
        let (Ok(written), Some(_)) = (written, state.node(inode)) else {
            state.cache.take_node(inode);
            return None;
        };
        let node = state.cache.node_mut(inode)?;
        let has_no_holes = node.holes == 0 && end_without_gap(node.size, patch) == Some(written.size);
        keep_atime(node);
        set_patched(node, patch);
        node.size = written.size;
        let replaced = std::mem::replace(&mut node.version, written.version);
        // Only the servers can compute the size of a file's holes, so drop the cached attributes if there may be holes.
        if !has_no_holes {
            state.cache.take_node(inode);
        }
        Some(replaced)
    }
}

/// Returns the size of a file of `size` bytes after `patch`, or `None` if the patch might create a hole.
fn end_without_gap(size: u64, patch: &Patch) -> Option<u64> {
    let size = patch.write.truncate.map_or(size, |cut| size.min(cut));
    if !patch.write.ranges.is_empty() {
        return None;
    }
    patch.content.iter().try_fold(size, |end, (at, data)| {
        if patch.appends {
            Some(end + data.len() as u64)
        } else {
            (*at <= end).then(|| end.max(at + data.len() as u64))
        }
    })
}

impl Drop for Changing {
    fn drop(&mut self) {
        let state = &mut *self.leases.state();
        self.inodes
            .iter()
            .for_each(|inode| state.cache.end_change(*inode));
        if !self.is_known && self.leases.most.is_some() && tokio::runtime::Handle::try_current().is_ok() {
            let directories = self
                .inodes
                .iter()
                .map(|inode| state.cache.node(*inode).map_or(*inode, |(of, _)| of));
            let duties = state.holder.give_up(directories.chain(self.directory));
            self.leases.carry_out(state, duties);
        }
    }
}

impl Leases {
    /// Marks `inodes` as being changed by a request that waits for the servers, until the returned guard is dropped.
    pub(crate) fn changing(self: &Arc<Self>, inodes: Vec<u64>) -> Changing {
        let cache = &mut self.state().cache;
        inodes.iter().for_each(|inode| cache.begin_change(*inode));
        Changing {
            leases: self.clone(),
            inodes,
            directory: None,
            began: cache.tick(),
            is_known: false,
        }
    }

    /// Tries to queue a change. Acquires the missing write leases first, if they are worthwhile.
    async fn queue(
        self: &Arc<Self>,
        session: &Session,
        change: (&Operation, Expected, Time),
        effect: &mut Effect,
    ) -> Option<u64> {
        session.wait_for_room().await;
        let is_mkdir = matches!(effect, Effect::Create(_, node) if node.kind() == Kind::Directory);
        let directories = {
            let mut state = self.state();
            let directories = effect
                .needs(&state.cache)
                .filter(|_| self.most == Some(Mode::Write))?;
            let is_of_subdirectory =
                is_mkdir || directories.len() == 2 && !matches!(effect, Effect::Rename(..));
            let pays = state.behind.count(directories[0], is_of_subdirectory);
            if let (Effect::Remove(_), &[parent, removed]) = (&*effect, &directories[..]) {
                self.take_ahead(&mut state, parent, removed);
            }
            self.top_up(&mut state, session, directories[0]);
            match state.queue(session, change, effect) {
                None if pays => directories,
                queued => return queued,
            }
        };
        let takes = join_all(directories.iter().map(|it| self.take(*it, Mode::Write)));
        tokio::join!(takes, self.reserve(session));
        self.state().queue(session, change, effect)
    }

    /// Detects a recursive delete: a program has just listed `parent`, and is deleting a second subdirectory in it.
    /// Requests the write leases of the remaining subdirectories together, so that they need only one request and one
    /// recall.
    fn take_ahead(self: &Arc<Self>, state: &mut State, parent: u64, removed: u64) {
        let (_, count) = state.behind.emptied.entry(parent).or_insert((Instant::now(), 0));
        *count += 1;
        if *count % AHEAD == 2
            && state
                .cache
                .peek(parent)
                .is_some_and(|it| it.read.is_some_and(|at| at.elapsed() < 5 * RECENT))
        {
            let mut below = state.cache.subdirectories(parent, AHEAD);
            let this = self.clone();
            below.retain(|it| *it != removed);
            below.push(parent);
            tokio::spawn(async move { join_all(below.iter().map(|it| this.take(*it, Mode::Write))).await });
        }
    }

    /// Books more space under the quota that applies to `directory`, before the current booking is used up.
    fn top_up(self: &Arc<Self>, state: &mut State, session: &Session, directory: u64) {
        if let Some(quota) = state.cache.peek(directory).and_then(|it| it.writing.quota)
            && state.is_of(session)
            && state.holder.may_queue(directory, Session::clock())
            && state.behind.rooms.wants_more(quota)
        {
            let answer = state.request(session, directory, WRITE);
            let this = self.clone();
            let session = session.clone();
            tokio::spawn(async move {
                let (asked, answer) = answer.await;
                let mut state = this.state();
                state.is_of(&session).then(|| state.booked(asked, &answer))
            });
        }
    }

    async fn reserve(&self, session: &Session) {
        let _alone = self.reserving.lock().await;
        let is_useless = |state: &State| state.behind.is_reserved() || state.is_declined(0, WRITE);
        if is_useless(&self.state()) {
            return;
        }
        let answer = session
            .change(operation(Action::Reserve(Reserve::default())), Time::default())
            .await;
        let mut state = self.state();
        match answer {
            Ok(Outcome::Created(next)) if state.is_of(session) => {
                let behind = &mut state.behind;
                if behind.inodes.is_empty() {
                    behind.inodes = next.inode..next.inode + RESERVED_INODES;
                }
                (behind.bytes, behind.reserved) = (RESERVED_BYTES, Some(Instant::now()));
            }
            Ok(_) | Err(_) => drop(state.declined.insert((0, WRITE), Instant::now() + PATIENCE)),
        }
    }

    /// Counts the truncation of a file that is about to be overwritten. If the mount is busy enough, acquires the write
    /// lease and the reservation that allow queueing.
    pub(crate) async fn prepare_rewrite(self: &Arc<Self>, session: &Session, directory: u64) {
        let pays = {
            let mut state = self.state();
            self.top_up(&mut state, session, directory);
            state.behind.count(directory, false) && self.most == Some(Mode::Write)
        };
        if pays {
            tokio::join!(self.take(directory, Mode::Write), self.reserve(session));
            session.wait_for_room().await;
        }
    }

    /// Queues the first content of an empty file, or, if `bytes` is 0, the truncation of a small file. Returns the
    /// file's new attributes, or `None` if the change cannot be queued. Calls `patch` only if queueing is possible.
    pub(crate) fn queue_content(
        &self,
        session: &Session,
        file: &Handle,
        bytes: u64,
        patch: impl FnOnce() -> Option<(Files, Patch)>,
    ) -> Option<Node> {
        let state = &mut *self.state();
        let directory = plain_handle(&state.cache, file)?;
        let inode = file.inode;
        let Node { size, extended, .. } = state.node(inode)?;
        let is_certain = match bytes {
            // Exclude S3 objects, because only the servers know which of their attributes survive a truncation.
            0 => {
                *size <= SMALL
                    && ![ATTRIBUTES, PART_SIZES]
                        .iter()
                        .any(|it| extended.contains_key(*it))
            }
            _ => *size == 0 && state.behind.is_reserved(),
        };
        if !is_certain || !state.may_queue(session, &[directory], &[inode]) {
            return None;
        }
        let writing = state.cache.peek(directory)?.writing;
        let version = state.cache.tick();
        state.behind.rooms.take(writing.quota, Room { bytes, files: 0 })?;
        let node = state.cache.node_mut(inode)?;
        let target = file.target.clone()?;
        let (files, mut patch) = patch()?;
        let queued = Queued {
            change: Change::Write(patch.clone()),
            target,
            seen: node.clone(),
            time: patch.time,
        };
        keep_atime(node);
        set_patched(node, &patch);
        (node.size, node.holes, node.version) = (bytes, 0, version);
        (node.md5, node.crc32c) = (String::new(), None);
        let node = node.clone();
        patch.ahead_in = Some(writing.taken_in);
        state.behind.bytes = state.behind.bytes.saturating_sub(bytes);
        let number = session.write_content_behind(files, patch, None);
        state.note_queued(number, queued, &[directory], &[inode]);
        Some(node)
    }

    /// Returns whether a write lease on `directory` shows that no quota stands in the way of `bytes` more.
    pub(crate) fn has_booked(&self, directory: u64, bytes: u64) -> bool {
        let mut state = self.state();
        state.holder.may_queue(directory, Session::clock())
            && state
                .cache
                .peek(directory)
                .is_some_and(|it| state.behind.rooms.has(it.writing.quota, bytes))
    }

    /// Returns the write lease that covers `file`. As long as the result stays the same, no other session can have
    /// acquired a lock on the file.
    pub(crate) fn writing(&self, session: &Session, file: &Handle) -> Option<Writing> {
        self.state().writing(session, file)
    }

    /// Queues a lock request if the file is still covered by the write lease `writing`. Returns whether it is covered.
    pub(crate) fn queue_lock(&self, session: &Session, writing: Writing, lock: &Lock) -> bool {
        let mut state = self.state();
        let is_covered = lock.file.as_ref().and_then(|file| state.writing(session, file)) == Some(writing);
        if is_covered && !lock.test {
            session.write_behind(Operation::Lock(lock.clone()), Time::default(), None);
        }
        is_covered
    }

    /// Records that the changes so far may have been made under a lock on a file in `directory`.
    pub(crate) fn note_unlock(&self, directory: u64) {
        let behind = &mut self.state().behind;
        behind.journal.unlocked.insert(directory, behind.last);
    }

    /// Returns the session and the sequence number of its last queued change.
    pub(super) fn last_queued(&self) -> Option<(Session, u64)> {
        let state = self.state();
        Some((state.session.clone()?, state.behind.last))
    }

    /// Waits until all queued changes are committed. Fails with `EIO` if the session ends first and some change cannot be
    /// replayed, and with `ENOSPC` if the queue is stalled because the MetaServers are full.
    pub(crate) async fn drained(&self) -> Result<()> {
        let before = self.replays.borrow().finished;
        let (ended, session, last) = {
            let state = self.state();
            (state.ended, state.session.clone(), state.behind.last)
        };
        self.replayed(ended).await;
        if let Some(session) = session
            && let Err(error) = session.barrier_unless_full(last).await
        {
            if !session.has_ended() {
                return Err(errno(error));
            }
            self.replayed(ended + 1).await;
        }
        if self.replays.borrow().incomplete > before {
            return Err(Errno::EIO);
        }
        Ok(())
    }

    /// Downgrades the write leases before a directory is renamed, because only read leases can move with a directory.
    pub(crate) fn before_moving_directory(self: &Arc<Self>) {
        let mut state = self.state();
        let duties = state.holder.stop_queueing();
        self.carry_out(&mut state, duties);
    }
}

impl Fs {
    /// Executes a change on behalf of the thread `pid`. Returns the new inode, or 0 if the change creates none.
    pub(crate) async fn change(
        &self,
        pid: u32,
        change: Operation,
        expected: Expected,
        time: Time,
        mut effect: Effect,
    ) -> Result<u64> {
        let session = self.sessions.of(pid).await?;
        let leases = &self.leases;
        if let Some(created) = leases
            .queue(&session, (&change, expected, time), &mut effect)
            .await
        {
            self.metrics.queued.inc();
            return Ok(created);
        }
        let mut changing = leases.changing(effect.inodes());
        if let Effect::Set(_, parent, _) = effect {
            changing.directory = parent;
        }
        let outcome = self.sessions.change(pid, (change, expected), time).await;
        changing.is_known = !matches!(outcome, Err(Errno::EIO));
        let outcome = outcome?;
        let mut created = 0;
        let state = &mut *leases.state();
        match (&mut effect, outcome) {
            (Effect::Create(_, node), Outcome::Created(new)) => {
                (node.inode, created) = (new.inode, new.inode);
                // Programs usually fill a new directory right away. Count it as busy, so that the first change in it
                // requests a write lease.
                for _ in (0..BUSY_DIRECTORY).filter(|_| node.kind() == Kind::Directory) {
                    state.behind.count(created, true);
                }
            }
            (Effect::Remove(gone) | Effect::Rename(_, gone, _) | Effect::Whiteout(_, gone), _) => {
                let duties = state
                    .holder
                    .give_up(gone.inode.filter(|it| state.cache.peek(*it).is_some()));
                leases.carry_out(state, duties);
            }
            _ => {}
        }
        effect.apply(&mut state.cache, (time, changing.began), false);
        Ok(created)
    }
}
