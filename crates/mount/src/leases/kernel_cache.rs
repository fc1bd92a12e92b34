//! Lets the kernel cache names and attributes under a lease, and invalidates them before the lease is given back.
//!
//! The invalidation of one directory is called a *sweep*. To expire a name, the kernel must lock the directory, and
//! that can deadlock. For example, a local `rename` holds the lock and waits for another mount's lease, while that
//! mount waits for ours.
//!
//! So if a sweep is slow, the mount closes a *gate* and gives the lease back anyway. The gate uses the fact that the
//! kernel checks a directory's attributes before each use of a name in it. The mount invalidates those attributes,
//! which needs no lock, and delays its reply to the next request for them until the names have expired. So no program
//! can use a stale name.
//!
//! Invariant: the kernel may cache only values that match the mount's own cache, and never for longer than the lease is
//! valid.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use fuser::FileAttr;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use minfs_client::Session;
use tokio::time::{timeout, timeout_at};

use super::{Leases, Name, State};
use crate::attributes::attr_of;
use crate::fs::Fs;
use crate::inodes::ChildName;
use crate::requests::processes::has_run;

/// The maximum time for which the kernel may cache a name or attributes.
const TTL: Duration = Duration::from_secs(1);

/// A safety margin on cache timeouts. The kernel starts a timeout only when the requesting thread runs again, not when
/// the reply is sent.
const SLACK: Duration = Duration::from_millis(250);

/// If expiring a directory's names takes longer than this, the mount blocks access to the directory (a gate) instead of
/// delaying the lease's return.
const SLOW: Duration = Duration::from_millis(30);

type Task = Shared<BoxFuture<'static, ()>>;

/// The names and attributes that the kernel may have cached under one directory's lease, and the threads that requested
/// them. Each is stored with the time of the reply.
#[derive(Default)]
struct KernelEntries {
    names: HashMap<ChildName, Instant>,
    attributes: HashMap<u64, Instant>,
    threads: HashMap<u32, Instant>,
}

#[derive(Default)]
pub(super) struct KernelCache {
    told: HashMap<u64, KernelEntries>,
    /// The running invalidations, each with the inode of its directory.
    sweeps: Vec<(u64, Task)>,
    gates: Vec<(u64, Task)>,
}

fn task(work: impl Future<Output = ()> + Send + 'static) -> Task {
    let task = work.boxed().shared();
    tokio::spawn(task.clone());
    task
}

fn running(tasks: &[(u64, Task)], directory: u64) -> Vec<Task> {
    let tasks = tasks
        .iter()
        .filter(|(of, task)| *of == directory && task.peek().is_none());
    tasks.map(|(_, task)| task.clone()).collect()
}

impl KernelCache {
    /// Removes the records whose cache timeout has passed. Returns the directories for which the kernel may still cache
    /// something.
    pub fn tend(&mut self) -> Vec<u64> {
        let now = Instant::now();
        let is_kept = |at: &mut Instant| now < *at + TTL + SLACK;
        self.told.retain(|_, told| {
            told.names.retain(|_, at| is_kept(at));
            told.attributes.retain(|_, at| is_kept(at));
            told.threads.retain(|_, at| is_kept(at));
            !told.names.is_empty() || !told.attributes.is_empty()
        });
        for tasks in [&mut self.sweeps, &mut self.gates] {
            tasks.retain(|(_, task)| task.peek().is_none());
        }
        self.told.keys().copied().collect()
    }

    /// Stops tracking a directory that was deleted through this mount. The kernel drops its entries by itself.
    pub fn forget(&mut self, directory: u64) {
        self.told.remove(&directory);
    }
}

impl State {
    /// Returns how long the kernel may cache a reply to `thread` about `directory`. If caching is allowed, calls `note`
    /// to record what must be invalidated later.
    fn tell(
        &mut self,
        directory: u64,
        thread: u32,
        note: impl FnOnce(&mut KernelEntries, Instant),
    ) -> Duration {
        let is_swept = || {
            [&self.kernel.sweeps, &self.kernel.gates]
                .iter()
                .any(|it| !running(it, directory).is_empty())
        };
        let Some(left) = self
            .holder
            .valid_for(directory, Session::clock())
            .filter(|_| !is_swept())
        else {
            return Duration::ZERO;
        };
        let told = self.kernel.told.entry(directory).or_default();
        let now = Instant::now();
        told.threads.insert(thread, now);
        note(told, now);
        left.saturating_sub(SLACK).min(TTL)
    }
}

impl Leases {
    /// Invalidates the kernel's cache of `directory`. The future completes once the kernel cannot use any of those
    /// entries without asking the mount.
    pub(super) fn sweep(
        self: &Arc<Self>,
        state: &mut State,
        directory: u64,
    ) -> impl Future<Output = ()> + use<> {
        if let Some(told) = state.kernel.told.remove(&directory) {
            let this = self.clone();
            let sweep = task(async move {
                let _ = timeout(TTL, join_all(told.threads.into_keys().map(has_run))).await;
                let expired = this.expire(told.names);
                if timeout(SLOW, expired.clone()).await.is_err() {
                    this.state().kernel.gates.push((directory, expired));
                }
                told.attributes
                    .into_keys()
                    .for_each(|number| this.notices.drop_attributes(number));
            });
            state.kernel.sweeps.push((directory, sweep));
        }
        join_all(running(&state.kernel.sweeps, directory)).map(drop)
    }

    fn expire(&self, names: HashMap<ChildName, Instant>) -> Task {
        let notices = self.notices.clone();
        task(async move {
            if let Some(last) = names.values().max().copied() {
                let _ = timeout_at(
                    (last + TTL + SLACK).into(),
                    notices.expire_names(names.into_keys().collect()),
                )
                .await;
            }
        })
    }

    /// Delays a request for a directory's attributes until the kernel's stale names in that directory have expired.
    pub(crate) async fn gate(&self, directory: u64) {
        let gates = running(&self.state().kernel.gates, directory);
        join_all(gates).await;
    }

    /// Tracks a rename. The kernel moves its cached entry to the new name and keeps the remaining timeout, so the entry
    /// must be invalidated with the destination directory.
    pub(crate) fn moved(&self, from: &Name, to: &Name) {
        let mut state = self.state();
        let name = (to.place.clone(), Instant::now());
        let kernel = &state.kernel;
        let is_kept = kernel.told.contains_key(&from.directory)
            || kernel
                .sweeps
                .iter()
                .chain(&kernel.gates)
                .any(|(of, _)| *of == from.directory);
        if !is_kept {
            return;
        }
        if state.name(to.directory, &to.place.name).is_some() {
            let told = state.kernel.told.entry(to.directory).or_default();
            told.names.extend([name]);
        } else {
            let expired = self.expire([name].into());
            state.kernel.gates.push((to.directory, expired));
        }
    }
}

/// Decides how long the kernel may cache the parts of one reply. It holds the lease mutex, and must be kept until the
/// reply is sent, so that no invalidation can overtake the reply.
pub(crate) struct Answering<'f> {
    fs: &'f Fs,
    state: MutexGuard<'f, State>,
    thread: u32,
}

impl Answering<'_> {
    /// Returns the cache timeouts for the name `place` and for the attributes in `found`. If the inode is an open file,
    /// `open` contains the result of `File::shown`.
    pub(crate) fn times(
        &mut self,
        place: Option<ChildName>,
        found: Option<(u64, &FileAttr)>,
        open: Option<Option<(u64, FileAttr)>>,
    ) -> (Duration, Duration) {
        let Answering {
            fs,
            ref mut state,
            thread,
        } = *self;
        let mut of_name = Duration::ZERO;
        let mut of_attributes = Duration::ZERO;
        if let Some(place) = place.filter(|_| fs.notices.can_expire()) {
            let directory = fs.inode_of(place.parent);
            let known = state
                .cache
                .name(directory, &place.name)
                .map(|entry| entry.map(|it| it.number));
            if known == Some(found.map(|(number, _)| number)) && !state.cache.is_changing(directory) {
                of_name = state.tell(directory, thread, |told, now| told.names.extend([(place, now)]));
            }
        }
        if let Some((number, attr)) = found
            && let Some((directory, node)) = state.cache.node(fs.inode_of(number))
            && open.map_or_else(
                || attr_of(node.inode, node) == *attr,
                |shown| shown == Some((node.version, *attr)),
            )
        {
            of_attributes = state.tell(directory, thread, |told, now| {
                told.attributes.extend([(number, now)])
            });
        }
        (of_name, of_attributes)
    }
}

impl Fs {
    pub(crate) fn answering(&self, thread: u32) -> Answering<'_> {
        let fs = self;
        let state = self.leases.state();
        Answering { fs, state, thread }
    }

    /// Calls `answer` with the [cache timeouts](Answering::times) for one name and its attributes.
    pub(crate) fn answer(
        &self,
        thread: u32,
        place: Option<ChildName>,
        found: Option<(u64, &FileAttr)>,
        answer: impl FnOnce(Duration, Duration),
    ) {
        let open = found
            .and_then(|(number, _)| self.open_file(number))
            .map(|file| file.shown());
        // The kernel must not cache the name yet: before a `chmod`, only a lookup can tell it the new owner.
        let place = place.filter(|_| found.is_none_or(|(number, _)| self.check_owner(number).is_ok()));
        let mut answering = self.answering(thread);
        let (of_name, of_attributes) = answering.times(place, found, open);
        answer(of_name, of_attributes);
    }
}
