//! Lets the kernel keep names and attributes under a lease, and takes them away before that is given back.
//!
//! Expiring a name needs the kernel's lock of its directory. A change there holds that lock, and may wait for a mount that waits for
//! this one. So a *sweep* that is slow goes on behind a *gate*: the kernel asks for the attributes of a directory before each use of
//! a name in it, and that answer waits.
//!
//! Invariant: the kernel keeps only what equals the cache, and never beyond the term.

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
use crate::inodes::Place;
use crate::processes::have_run;

/// The longest time for which the kernel keeps something.
const TTL: Duration = Duration::from_secs(1);

/// The kernel counts that from when the asking thread runs again.
const SLACK: Duration = Duration::from_millis(250);

/// A sweep goes on behind a gate after this time.
const SLOW: Duration = Duration::from_millis(30);

type Task = Shared<BoxFuture<'static, ()>>;

/// What the kernel may have under the lease of one directory, each with the time when it got that.
#[derive(Default)]
struct Told {
    names: HashMap<Place, Instant>,
    attributes: HashMap<u64, Instant>,
    threads: HashMap<u32, Instant>,
}

#[derive(Default)]
pub(super) struct KernelCache {
    told: HashMap<u64, Told>,
    /// Each with its directory.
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
    /// Forgets what has expired. Returns the directories of the rest.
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

    /// The kernel itself has removed this directory.
    pub fn forget(&mut self, directory: u64) {
        self.told.remove(&directory);
    }
}

impl State {
    /// For how long `thread` may put something of a directory into the kernel's cache. `note` records what.
    fn tell(&mut self, directory: u64, thread: u32, note: impl FnOnce(&mut Told, Instant)) -> Duration {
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
        let (told, now) = (self.kernel.told.entry(directory).or_default(), Instant::now());
        told.threads.insert(thread, now);
        note(told, now);
        left.saturating_sub(SLACK).min(TTL)
    }
}

impl Leases {
    /// Completes when the kernel cannot use anything of a directory without asking.
    pub(super) fn sweep(
        self: &Arc<Self>,
        state: &mut State,
        directory: u64,
    ) -> impl Future<Output = ()> + use<> {
        if let Some(told) = state.kernel.told.remove(&directory) {
            let this = self.clone();
            let sweep = task(async move {
                let _ = timeout(TTL, have_run(told.threads.into_keys().collect())).await;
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

    fn expire(&self, names: HashMap<Place, Instant>) -> Task {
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

    /// Waits until the kernel may get the attributes of a directory.
    pub(crate) async fn gate(&self, directory: u64) {
        let gates = running(&self.state().kernel.gates, directory);
        join_all(gates).await;
    }

    /// The kernel is about to move a name, and keeps it for the rest of its time.
    pub(crate) fn moved(&self, from: &Name, to: &Name) {
        let mut state = self.state();
        let (name, kernel) = ((to.place.clone(), Instant::now()), &state.kernel);
        let is_kept = kernel.told.contains_key(&from.directory)
            || kernel
                .sweeps
                .iter()
                .chain(&kernel.gates)
                .any(|(of, _)| *of == from.directory);
        match is_kept {
            true if state.name(to.directory, &to.place.name).is_some() => state
                .kernel
                .told
                .entry(to.directory)
                .or_default()
                .names
                .extend([name]),
            true => state
                .kernel
                .gates
                .push((to.directory, self.expire([name].into()))),
            false => {}
        }
    }
}

/// Decides for how long the kernel may keep what a thread gets. It must live until the answer is sent, so that no sweep comes before.
pub(crate) struct Answering<'f> {
    fs: &'f Fs,
    state: MutexGuard<'f, State>,
    thread: u32,
}

impl Answering<'_> {
    /// The times for `place`, and for the attributes `found` of the inode with this number. `open`: what an open file shows.
    pub(crate) fn times(
        &mut self,
        place: Option<Place>,
        found: Option<(u64, &FileAttr)>,
        open: Option<Option<(u64, FileAttr)>>,
    ) -> (Duration, Duration) {
        let Answering {
            fs,
            ref mut state,
            thread,
        } = *self;
        let (mut of_name, mut of_attributes) = (Duration::ZERO, Duration::ZERO);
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
        let (fs, state) = (self, self.leases.state());
        Answering { fs, state, thread }
    }

    /// Calls `answer` with the [times](Answering::times) of one name and its attributes.
    pub(crate) fn answer(
        &self,
        thread: u32,
        place: Option<Place>,
        found: Option<(u64, &FileAttr)>,
        answer: impl FnOnce(Duration, Duration),
    ) {
        let open = found
            .and_then(|(number, _)| self.open_file(number))
            .map(|file| file.shown());
        let mut answering = self.answering(thread);
        let (of_name, of_attributes) = answering.times(place, found, open);
        answer(of_name, of_attributes);
    }
}
