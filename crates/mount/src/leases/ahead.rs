//! Prefetches directories for a program that walks a tree, such as `find`. The leases of the directories that it will
//! probably list next are requested in one batch. Their attributes and first pages of names are also fetched together.
//!
//! A program walks a tree if it lists one directory after another, or looks up names in them as `git status` does. A single
//! listing or path does not trigger prefetching, because unneeded leases delay the changes of other clients.
//!
//! `ls -l` and Python's `os.walk` look up each subdirectory of a listed directory. For them, only leases and attributes are
//! prefetched.

use std::collections::HashMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileType;
use futures::future::{BoxFuture, FutureExt, OptionFuture, Shared, join_all};
use minfs_client::proto::v1::LeaseManner;
use minfs_leases::Mode;

use super::reads::SHORT_PAGE;
use super::{Leases, PATIENCE, State, Way};
use crate::fs::Fs;
use crate::inodes::{Address, ChildName};
use crate::names::listing::{PAGE, ReaddirEntry};

/// Visits to two directories count as a tree walk if they occur within this time.
const RECENT: Duration = Duration::from_secs(1);

/// The maximum number of directories that are prefetched concurrently.
const MOST: usize = 64;

/// The search for directories to prefetch descends into the next `FOLLOWING` siblings, and examines up to `NAMES`
/// entries of each directory.
const FOLLOWING: usize = 8;
const NAMES: usize = 256;

/// Lookups count as a tree walk after this many steps to a directory that is no child of the previous one.
const SIDESTEPS: u32 = 2;

/// A prefetch recalls no lease of another mount. If that mount were frozen, the recall would end its session and its
/// locks, for a directory that no program may ever enter.
const IF_FREE: Way = (Mode::Read, LeaseManner::IfFree);

#[derive(Default)]
pub(super) struct Ahead {
    /// The running prefetches, keyed by the directory's inode.
    fetches: HashMap<u64, Shared<BoxFuture<'static, ()>>>,
    /// The last directory that a program has listed, and when.
    listed: Option<(u64, Instant)>,
    /// The directory in which a program has last looked up its first name, and when.
    entered: Option<(u64, Instant)>,
    /// The listed directory in which a program has last looked up a subdirectory without a lease, that name's inode, and when.
    examined: Option<(u64, u64, Instant)>,
    /// How many directories in a row were entered from somewhere other than their parent.
    sidesteps: u32,
}

impl State {
    fn directories_behind(&self, parent: u64, name: &str) -> impl Iterator<Item = u64> {
        let entries = self.cache.peek(parent).map(|it| it.behind(name).take(NAMES));
        let entries = entries.into_iter().flatten();
        entries.filter_map(|(_, it)| (it.kind == FileType::Directory).then_some(it.number))
    }

    /// Records a listing of `directory`, and returns whether the program is walking a tree.
    fn walks_by_listing(&mut self, directory: u64, parent: u64) -> bool {
        let before = self.ahead.listed.replace((directory, Instant::now()));
        let has_listed_parent = self.cache.peek(parent).is_some_and(|it| it.read.is_some());
        has_listed_parent && before.is_some_and(|(it, at)| it != directory && at.elapsed() < RECENT)
    }

    /// Records a lookup in `directory`, and returns whether the program has just entered it on a walk.
    fn walks_by_lookup(&mut self, directory: u64, parent: u64) -> bool {
        let known = self.cache.directory(directory);
        if known.is_none_or(|it| std::mem::replace(&mut it.is_entered, true) || it.read.is_some()) {
            return false;
        }
        let before = self.ahead.entered.replace((directory, Instant::now()));
        match before.filter(|(_, at)| at.elapsed() < RECENT) {
            Some((before, _)) if before == parent || before == directory => (),
            Some(_) => self.ahead.sidesteps = SIDESTEPS.min(self.ahead.sidesteps + 1),
            None => self.ahead.sidesteps = 0,
        }
        self.ahead.sidesteps == SIDESTEPS
    }

    /// Records a lookup of `name` in `parent`. If the program is looking up one subdirectory after another, returns those
    /// near `name` that have no lease. They lie on both sides, because `os.walk` goes backwards.
    fn next_to_examine(&mut self, parent: u64, name: &str) -> Option<Vec<u64>> {
        let listed = self.cache.peek(parent).filter(|it| it.read.is_some())?;
        let is_wanted = |entry: &&ReaddirEntry| {
            entry.kind == FileType::Directory
                && !self.is_valid(entry.number)
                && !self.ahead.fetches.contains_key(&entry.number)
                && !self.is_declined(entry.number, IF_FREE)
        };
        let number = listed.names.get(name)?.as_ref().filter(is_wanted)?.number;
        let behind = listed.names.range::<str, _>((Included(name), Unbounded));
        let before = listed.names.range::<str, _>((Unbounded, Excluded(name))).rev();
        let sides: [Vec<_>; 2] = [behind.take(NAMES).collect(), before.take(NAMES).collect()];
        let near = sides.into_iter().flat_map(|side| {
            let entries = side.into_iter().filter_map(|(_, entry)| entry.as_ref());
            entries.filter(is_wanted).take(MOST / 2).map(|entry| entry.number)
        });
        let near = near.take(self.room()).collect();
        let (last_parent, last, at) = self.ahead.examined.replace((parent, number, Instant::now()))?;
        (last_parent == parent && last != number && at.elapsed() < RECENT).then_some(near)
    }

    /// Returns how many more directories may be prefetched now.
    fn room(&self) -> usize {
        if self.cache.is_crowded() {
            0
        } else {
            MOST - self.ahead.fetches.len()
        }
    }

    /// Returns the directories that a walk visits after `directory`, which is the entry `name` in `parent`.
    fn next_of_walk(&self, directory: u64, parent: u64, name: &str) -> Vec<u64> {
        let following = || self.directories_behind(parent, name);
        let below = self
            .directories_behind(directory, "")
            .chain(following())
            .take(FOLLOWING);
        let below = below.flat_map(|it| self.directories_behind(it, ""));
        let next = self
            .directories_behind(directory, "")
            .chain(following())
            .chain(below);
        let is_new = |it: &u64| {
            let known = self.cache.peek(*it);
            !self.ahead.fetches.contains_key(it)
                && !self.is_declined(*it, IF_FREE)
                && known.is_none_or(|it| !it.is_complete && it.listed.is_empty())
        };
        next.take(2 * MOST).filter(is_new).take(self.room()).collect()
    }
}

impl Leases {
    /// Waits, for a limited time, until a running prefetch of `directory` has finished.
    pub(super) async fn awaits_ahead(&self, directory: u64) {
        let fetch = self.state().ahead.fetches.get(&directory).cloned();
        if let Some(fetch) = fetch {
            let _ = tokio::time::timeout(PATIENCE, fetch).await;
        }
    }
}

impl Fs {
    /// Starts prefetching if the program is walking a tree. Called when a program begins to list `directory`, whose
    /// parent and name are `place`.
    pub(crate) fn list_ahead(self: &Arc<Self>, directory: &Address, place: &ChildName) {
        if directory.is_present()
            && self
                .leases
                .state()
                .walks_by_listing(directory.inode, self.inode_of(place.parent))
        {
            self.walk_ahead(directory, place, PAGE);
        }
    }

    /// Starts prefetching if the program is walking a tree. Called after a lookup in `directory`.
    pub(crate) fn look_ahead(self: &Arc<Self>, directory: &Address) {
        let Some(place) = self.inodes().last_place(directory.inode) else {
            return;
        };
        if directory.is_present()
            && self
                .leases
                .state()
                .walks_by_lookup(directory.inode, self.inode_of(place.parent))
        {
            self.walk_ahead(directory, &place, SHORT_PAGE);
        }
    }

    /// Starts prefetching if the program is looking up the subdirectories of `parent`. Called before the lookup of `name`.
    pub(crate) fn examine_ahead(self: &Arc<Self>, parent: &Address, name: &str) {
        let mut state = self.leases.state();
        if parent.is_present()
            && let Some(next) = state.next_to_examine(parent.inode, name)
        {
            self.fetch_ahead(&mut state, parent, next, None);
        }
    }

    fn walk_ahead(self: &Arc<Self>, directory: &Address, place: &ChildName, names: usize) {
        let mut state = self.leases.state();
        let next = state.next_of_walk(directory.inode, self.inode_of(place.parent), &place.name);
        self.fetch_ahead(&mut state, directory, next, Some(names));
    }

    /// Fetches the lease, the attributes and the first `names` of each of `wanted`, which are in the tree of `directory`.
    fn fetch_ahead(
        self: &Arc<Self>,
        state: &mut State,
        directory: &Address,
        wanted: Vec<u64>,
        names: Option<usize>,
    ) {
        let mut fetches = Vec::new();
        for next in wanted {
            let fs = self.clone();
            let address = Address::of_directory(directory.tree, next);
            let fetch = async move {
                // Request the lease only once. A speculative prefetch must not repeatedly disturb a client that is
                // working in that directory.
                if let Some(answered) = fs.leases.ask(next, IF_FREE) {
                    answered.await;
                }
                if fs.leases.state().is_valid(next) {
                    let page = names.map(|names| fs.fetch_page(&address, "", names));
                    let _ = tokio::join!(fs.fetch(&address), OptionFuture::from(page));
                }
                fs.leases.state().ahead.fetches.remove(&next);
            };
            let fetch = fetch.boxed().shared();
            state.ahead.fetches.insert(next, fetch.clone());
            fetches.push(fetch);
        }
        if !fetches.is_empty() {
            // Run all fetches in one task, so that the client combines them into batched requests.
            tokio::spawn(join_all(fetches));
        }
    }
}
