//! Reads names and attributes: from the cache while its lease is valid, and otherwise from the servers.
//!
//! Invariant: the servers are asked about an inode only after its queued changes are committed.

use std::sync::Arc;

use fuser::{Errno, FileType};
use futures::future::OptionFuture;
use minfs_client::proto::v1::LeaseManner;
use minfs_client::{Client, Kind, Node};
use minfs_leases::Mode;
use tokio::time::timeout;

use super::cache::Tick;
use super::{Leases, PATIENCE, State};
use crate::errno::{Result, gone, patiently};
use crate::fs::Fs;
use crate::inodes::{Address, ChildName};
use crate::names::listing::{PAGE, ReaddirEntry};

/// One in this many lookup misses in a directory fetches a whole page of names, starting with the third miss.
const MISSES_PER_PAGE: u32 = 32;

/// The number of names that are fetched of a directory in which a program only looks names up.
pub(super) const SHORT_PAGE: usize = 128;

impl State {
    pub(super) fn node(&self, inode: u64) -> Option<&Node> {
        let (directory, node) = self.cache.node(inode)?;
        self.is_valid(directory).then_some(node)
    }

    pub(super) fn name(&self, directory: u64, name: &str) -> Option<Option<&ReaddirEntry>> {
        self.cache
            .name(directory, name)
            .filter(|_| self.is_valid(directory))
    }
}

impl Leases {
    /// Returns the inode's current attributes, if they are cached under a valid lease.
    pub(crate) fn node(&self, address: &Address) -> Option<Node> {
        self.state()
            .node(address.inode)
            .filter(|_| address.is_present())
            .cloned()
    }

    /// Drops the cached attributes of `inode`, after a response from the servers has shown them to be wrong.
    pub(crate) fn forget(&self, inode: u64) {
        self.state().cache.take_node(inode);
    }

    /// Returns the file's current version, if its attributes are cached under a valid lease.
    pub(crate) fn version(&self, inode: u64) -> Option<u64> {
        Some(self.state().node(inode)?.version)
    }

    /// Returns the inode of the entry `name`, if the name is cached.
    pub(crate) fn inode_at(&self, directory: u64, name: &str) -> Option<u64> {
        Some(self.state().name(directory, name)??.number)
    }

    /// Returns the attributes of the entry `name`, if both the name and the attributes are cached.
    pub(crate) fn child(&self, directory: u64, name: &str) -> Option<Node> {
        let state = self.state();
        state.node(state.name(directory, name)??.number).cloned()
    }

    /// Waits until the queued changes of `inode` are committed, so that a query will see them. Returns a logical
    /// timestamp, which the caller passes to `keep` together with the query's response.
    pub(crate) async fn settled(&self, inode: u64) -> Tick {
        let (asked, ended, queued) = {
            let mut state = self.state();
            let number = state.behind.queued.get(&inode).copied();
            (state.cache.tick(), state.ended, number.zip(state.session.clone()))
        };
        self.replayed(ended).await;
        if let Some((number, session)) = queued
            && !session.barrier(number).await
        {
            self.replayed(ended + 1).await;
        }
        asked
    }

    /// Caches attributes that were requested from the servers at `asked`, unless they may be stale.
    pub(crate) fn keep(&self, address: &Address, node: &Node, asked: Tick) {
        if address.is_present() {
            let cache = &mut self.state().cache;
            cache.keep_node(address.target.directory, node, asked);
        }
    }

    /// Returns up to `most` cached files as candidates for prefetching. The order is: `file` and the files after it,
    /// the files before it from the nearest on, and the files in the directories that follow `above`.
    pub(crate) fn neighbours(
        &self,
        file: &Address,
        above: Option<&ChildName>,
        most: usize,
    ) -> Vec<(Address, Node)> {
        let state = self.state();
        let own = Arc::<str>::from(&*file.target.path);
        let next = above
            .and_then(|it| Some(state.cache.peek(it.parent)?.behind(&it.name)))
            .into_iter()
            .flatten();
        let directories = [file.target.directory]
            .into_iter()
            .chain(next.take(most).map(|(_, it)| it.number));
        let names = directories
            .filter_map(|it| Some((it, &state.cache.peek(it)?.names)))
            .flat_map(|(directory, names)| {
                let from = if directory == file.target.directory {
                    own.clone()
                } else {
                    Arc::default()
                };
                // Take only half from the later names, because a program may read in reverse order.
                names
                    .range(from.clone()..)
                    .take(most / 2)
                    .chain(names.range(..from).rev())
                    .map(move |it| (directory, it))
            });
        let files = names.take(most).filter_map(|(directory, (name, entry))| {
            let node = state
                .node(entry.as_ref()?.number)
                .filter(|it| it.kind() == Kind::File)?;
            let parent = Address::of_directory(file.tree, directory);
            Some((parent.of_child(name, node), node.clone()))
        });
        files.collect()
    }

    /// Records that a program is listing `directory`.
    pub(crate) fn note_listing(&self, directory: u64) {
        if let Some(known) = self.state().cache.directory(directory) {
            known.read = Some(std::time::Instant::now());
        }
    }

    /// Takes a read lease on `directory`, unless that would recall another lease.
    async fn take_if_free(self: &Arc<Self>, directory: u64) {
        if let Some(answered) = self.ask(directory, (Mode::Read, LeaseManner::IfFree)) {
            let _ = timeout(PATIENCE, tokio::spawn(answered)).await;
        }
    }

    /// Counts a lookup miss. If it is time to fetch a page of the listing, returns the name after which that page
    /// starts.
    fn miss(&self, directory: u64, name: &str) -> Option<String> {
        let mut state = self.state();
        if state.cache.name(directory, name).is_some() {
            return None;
        }
        let known = state.cache.directory(directory)?;
        known.misses = (known.misses + 1) % MISSES_PER_PAGE;
        (known.misses == 3).then(|| known.listed.clone())
    }

    /// Returns whether `directory` is leased, and has had no listing and at most one lookup miss since.
    fn is_unread(&self, directory: u64) -> bool {
        self.state()
            .cache
            .peek(directory)
            .is_some_and(|it| it.misses <= 1 && !it.is_complete && it.listed.is_empty())
    }

    /// Returns whether a program has listed `directory` under its present lease.
    fn is_listed(&self, directory: u64) -> bool {
        self.state()
            .cache
            .peek(directory)
            .is_some_and(|it| it.read.is_some())
    }

    fn page(&self, directory: u64, after: &str) -> Option<(Vec<ReaddirEntry>, String)> {
        let mut state = self.state();
        if !state.is_valid(directory) {
            return None;
        }
        let known = state.cache.directory(directory)?;
        let page = Vec::from_iter(known.behind(after).take(PAGE));
        let last = page.last().map(|(name, _)| name.to_string()).unwrap_or_default();
        (known.is_complete || page.len() == PAGE)
            .then(|| (page.into_iter().map(|(_, it)| it.clone()).collect(), last))
    }
}

impl Fs {
    /// Returns an inode's attributes from the cache or the servers. A directory's subtree totals may be stale.
    pub(crate) async fn stat(&self, address: &Address) -> Result<Node> {
        let place = self.inodes().last_place(address.inode);
        self.stat_in(place.map(|place| self.inode_of(place.parent)), address)
            .await
    }

    /// Implements `stat` for an entry of the directory `parent`.
    async fn stat_in(&self, parent: Option<u64>, address: &Address) -> Result<Node> {
        if address.is_present() {
            self.leases.awaits_ahead(address.target.directory).await;
        }
        if let Some(node) = self.leases.node(address) {
            return Ok(node);
        }
        let directory = address.target.directory;
        let name = &address.target.path;
        if address.is_present() {
            // A directory's attributes are not worth the session of a mount that writes there and does not answer. So
            // this recalls no lease, and the servers recall softly when the attributes are fetched.
            if name.is_empty() {
                self.leases.take_if_free(directory).await;
            } else {
                self.leases.take(directory, Mode::Read).await;
            }
            let needs_name = {
                let state = self.leases.state();
                !name.is_empty() && state.is_valid(directory) && state.name(directory, name).is_none()
            };
            if needs_name
                && let Ok(node) = self
                    .fetch_child(&Address::of_directory(address.tree, directory), name)
                    .await
                && node.inode == address.inode
            {
                return Ok(node);
            }
            // A program that has reached a directory by its name probably looks into it next. `ls -l` reaches it through a
            // listing instead, and wants only its attributes.
            if name.is_empty() && parent.is_some_and(|parent| !self.leases.is_listed(parent)) {
                return self.with_first_names(address, self.fetch(address)).await;
            }
        }
        self.fetch(address).await
    }

    /// Awaits `request`. In the same round trip, fetches the first names of `directory` if it has just been leased.
    async fn with_first_names<T>(&self, directory: &Address, request: impl Future<Output = T>) -> T {
        let is_unread = self.leases.is_unread(directory.inode);
        let names = is_unread.then(|| Box::pin(self.fetch_page(directory, "", SHORT_PAGE)));
        tokio::join!(request, OptionFuture::from(names)).0
    }

    /// Returns an inode's attributes for background polling. Unlike `stat`, this never recalls another mount's write
    /// lease, so the result may miss that mount's queued changes.
    pub(crate) async fn glance(&self, address: &Address) -> Result<Node> {
        let directory = address.target.directory;
        self.leases.take_if_free(directory).await;
        let has_lease = self.leases.state().is_valid(directory);
        if has_lease {
            return self.stat(address).await;
        }
        let client = self.client(address.tree.moment).lagging();
        self.fetch_by(client, address).await
    }

    /// Fetches an inode's attributes from the servers, even if they are cached.
    pub(crate) async fn fetch(&self, address: &Address) -> Result<Node> {
        self.fetch_by(self.client(address.tree.moment), address).await
    }

    async fn fetch_by(&self, client: Client, address: &Address) -> Result<Node> {
        let asked = self.leases.settled(address.inode).await;
        let node = if address.is_present() && !address.target.path.is_empty() {
            patiently(|| client.stat_handle(address.handle())).await
        } else {
            patiently(|| client.stat_link(address.target.clone())).await
        };
        // Check the inode, because a lookup by name returns whichever file has this name at the moment.
        let node = Some(node.map_err(gone)?).filter(|node| node.inode == address.inode);
        node.inspect(|node| self.leases.keep(address, node, asked))
            .ok_or(Errno::ESTALE)
    }

    /// Looks up `name` in the directory `parent`, and returns its attributes.
    pub(crate) async fn child(&self, parent: &Address, name: &str) -> Result<Node> {
        if !parent.is_present() || name.len() > minfs_client::proto::path::MAX_NAME_BYTES {
            return self.fetch_child(parent, name).await;
        }
        if let Some(found) = self.cached_child(parent, name).await {
            return found;
        }
        self.leases.take(parent.inode, Mode::Read).await;
        // A prefetch may have brought the name meanwhile.
        if let Some(found) = self.cached_child(parent, name).await {
            return found;
        }
        if let Some(after) = self.leases.miss(parent.inode, name)
            && self.page(parent, &after).await.is_ok()
            && let Some(found) = self.cached_child(parent, name).await
        {
            return found;
        }
        let mut node = self
            .with_first_names(parent, self.fetch_child(parent, name))
            .await?;
        // The response may miss changes that are queued inside the subdirectory. Prefer the attributes cached under the
        // subdirectory's own lease.
        if node.kind() == Kind::Directory {
            node = self.leases.node(&parent.of_child(name, &node)).unwrap_or(node);
        }
        Ok(node)
    }

    async fn cached_child(&self, parent: &Address, name: &str) -> Option<Result<Node>> {
        let subdirectory = {
            let mut state = self.leases.state();
            state.cache.directory(parent.inode)?;
            match state.name(parent.inode, name)? {
                None => return Some(Err(Errno::ENOENT)),
                Some(entry) if entry.kind == FileType::Directory => entry.number,
                Some(entry) => return state.node(entry.number).cloned().map(Ok),
            }
        };
        let address = Address::of_directory(parent.tree, subdirectory);
        self.stat_in(Some(parent.inode), &address).await.ok().map(Ok)
    }

    async fn fetch_child(&self, parent: &Address, name: &str) -> Result<Node> {
        let client = self.client(parent.tree.moment);
        let asked = self.leases.settled(parent.inode).await;
        let found = patiently(|| client.stat_link(parent.child(name))).await;
        if parent.is_present() && matches!(found, Ok(_) | Err(Errno::ENOENT)) {
            let cache = &mut self.leases.state().cache;
            cache.keep_name(parent.inode, name, found.as_ref().ok(), asked);
        }
        found
    }

    /// Returns one page of the entries that follow the name `after`, and the last name in that page. A page with fewer
    /// than [`PAGE`] entries is the final one.
    pub(crate) async fn page(&self, directory: &Address, after: &str) -> Result<(Vec<ReaddirEntry>, String)> {
        if directory.is_present() {
            self.leases.awaits_ahead(directory.inode).await;
            if let Some(page) = self.leases.page(directory.inode, after) {
                return Ok(page);
            }
            self.leases.take(directory.inode, Mode::Read).await;
        }
        self.fetch_page(directory, after, PAGE).await
    }

    /// Fetches up to `limit` entries of a listing from the servers, and caches them if possible.
    pub(super) async fn fetch_page(
        &self,
        directory: &Address,
        after: &str,
        limit: usize,
    ) -> Result<(Vec<ReaddirEntry>, String)> {
        let client = self.client(directory.tree.moment);
        let asked = self.leases.settled(directory.inode).await;
        patiently(|| async {
            let mut pages = client
                .pages(directory.target.clone(), "")?
                .after(after, limit as u32);
            let mut entries = Vec::new();
            let mut last = after.to_owned();
            loop {
                let page = pages.next().await?;
                let nodes = page.as_deref().unwrap_or_default();
                if directory.is_present() {
                    let is_last = page.is_none() && entries.len() < limit;
                    let cache = &mut self.leases.state().cache;
                    cache.keep_page(directory.inode, &last, is_last, nodes, asked);
                }
                for node in nodes {
                    entries.push(ReaddirEntry::of(directory.tree.number(node.inode), node));
                }
                last = nodes.last().map_or(last, |node| node.name.clone());
                if page.is_none() {
                    return Ok::<_, minfs_client::Error>((entries, last));
                }
            }
        })
        .await
    }
}
