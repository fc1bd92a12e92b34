//! Prefetches directories for a program that walks a tree, such as `find`. The leases of the directories that it will
//! probably list next are requested in one batch. Their attributes and first pages of names are also fetched together.
//!
//! A single listing does not trigger prefetching, because unneeded leases delay the changes of other clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FileType;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};

use super::{Leases, PATIENCE, READ, State};
use crate::fs::Fs;
use crate::inodes::{Address, ChildName};

/// Two listings count as a tree walk if they occur within this time.
const RECENT: Duration = Duration::from_secs(1);

/// The maximum number of directories that are prefetched concurrently.
const MOST: usize = 64;

/// The search for directories to prefetch descends into the next `FOLLOWING` siblings, and examines up to `NAMES`
/// entries of each directory.
const FOLLOWING: usize = 3;
const NAMES: usize = 256;

#[derive(Default)]
pub(super) struct Ahead {
    /// The running prefetches, keyed by the directory's inode.
    fetches: HashMap<u64, Shared<BoxFuture<'static, ()>>>,
    /// The last directory that a program has listed, and when.
    listed: Option<(u64, Instant)>,
}

impl State {
    fn directories_behind(&self, parent: u64, name: &str) -> impl Iterator<Item = u64> {
        let entries = self.cache.peek(parent).map(|it| it.behind(name).take(NAMES));
        let entries = entries.into_iter().flatten();
        entries.filter_map(|(_, it)| (it.kind == FileType::Directory).then_some(it.number))
    }

    /// Records a listing of `directory`, which is the entry `name` in `parent`. Returns the directories to prefetch.
    fn walks_on(&mut self, directory: u64, parent: u64, name: &str) -> Vec<u64> {
        let before = self.ahead.listed.replace((directory, Instant::now()));
        let has_listed_parent = self.cache.peek(parent).is_some_and(|it| it.read.is_some());
        if !has_listed_parent || !before.is_some_and(|(it, at)| it != directory && at.elapsed() < RECENT) {
            return Vec::new();
        }
        let following = || self.directories_behind(parent, name);
        let below = following().take(FOLLOWING);
        let below = below.flat_map(|it| self.directories_behind(it, ""));
        let next = self
            .directories_behind(directory, "")
            .chain(following())
            .chain(below);
        let is_new = |it: &u64| {
            let known = self.cache.peek(*it);
            !self.ahead.fetches.contains_key(it)
                && !self.is_declined(*it, READ)
                && known.is_none_or(|it| !it.is_complete && it.listed.is_empty())
        };
        let room = if self.cache.is_crowded() {
            0
        } else {
            MOST - self.ahead.fetches.len()
        };
        next.take(2 * MOST).filter(is_new).take(room).collect()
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
        if !directory.is_present() || self.leases.most.is_none() {
            return;
        }
        let mut state = self.leases.state();
        let mut fetches = Vec::new();
        for next in state.walks_on(directory.inode, self.inode_of(place.parent), &place.name) {
            let (fs, address) = (self.clone(), Address::of_directory(directory.tree, next));
            let fetch = async move {
                // Request the lease only once. A speculative prefetch must not repeatedly disturb a client that is
                // working in that directory.
                if let Some(answered) = fs.leases.ask(next, READ) {
                    answered.await;
                }
                if fs.leases.state().is_valid(next) {
                    let _ = tokio::join!(fs.fetch(&address), fs.fetch_page(&address, ""));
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
