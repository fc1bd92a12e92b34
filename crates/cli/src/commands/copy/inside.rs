//! Copies inside the cluster. No data is moved: the servers let both files have the same blocks.
//!
//! A tree is copied as it was at one moment, while others may change it. A temporary snapshot keeps that moment readable.
//! Each request copies many files, and names them by their directories' inodes, so no server walks whole paths. Directories
//! are copied before what is in them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::FuturesUnordered;
use minfs_client::proto::v1::Copy;
use minfs_client::{
    AttributeChange, Client, Error, Kind as RemoteKind, MAX_OPERATIONS, Moment, Node, Operation, Options,
    Outcome, Pages, Source, Target,
};

use super::attributes::set_attributes;
use super::location::{Place, check_name};
use super::{Copying, Done, Filter, Found};
use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::paths::REMOTE;
use crate::shared::progress::Progress;

/// The most directories that are listed, and requests with copies that are sent, at once.
const LISTS: usize = 16;
const REQUESTS: usize = 8;
/// The most directories whose times are read at once.
const TIMES: usize = 128;
/// No directory is listed while so many copies wait.
const MOST_WAITING: usize = 10 * MAX_OPERATIONS;

impl Copying<'_> {
    /// `from` has no link on its way.
    pub(super) async fn copy_inside(
        &self,
        found: &Found,
        from: &str,
        to: &Place,
        way: &str,
    ) -> Result<Done, Failure> {
        let replace = !self.keeps_existing();
        let (source, client) = (self.source.client(), self.target.client());
        let done = if found.kind == Kind::Directory {
            let how = How {
                replace,
                archive: self.archive,
                filter: &self.filter,
                progress: Some(&self.progress),
            };
            let mut done = copy_tree_to(source, client, from, to.clone(), way, how).await?;
            for (path, _) in &mut done.failed {
                path.insert_str(0, REMOTE);
            }
            done
        } else {
            let copied = client
                .at(source.moment())
                .copy(from, to.target.clone(), replace)
                .await;
            match copied {
                Ok(()) => Done {
                    bytes: found.size,
                    ..Done::entry(true)
                },
                Err(Error::AlreadyExists(_)) if !replace => Done::entry(false),
                Err(error) => return Err(error.into()),
            }
        };
        self.progress.moved(i64::try_from(found.size).unwrap_or(i64::MAX));
        Ok(done)
    }
}

/// Copies the directory `from`, as `source` reads it, with everything below it to `to`. An existing directory gets the
/// new files; existing files are replaced or kept.
///
/// # Errors
/// Nothing was copied. What cannot be copied later is in the result.
pub(crate) async fn copy_tree(
    source: &Client,
    target: &Client,
    from: &str,
    to: &str,
    replace: bool,
) -> Result<Done, Failure> {
    let how = How {
        replace,
        archive: false,
        filter: &Filter::default(),
        progress: None,
    };
    copy_tree_to(source, target, from, to.into(), "", how).await
}

/// How a tree is copied.
struct How<'a> {
    replace: bool,
    /// An existing directory gets the attributes of its source.
    archive: bool,
    filter: &'a Filter,
    progress: Option<&'a Progress>,
}

/// The same. `way` is that of `from`, for the filter.
async fn copy_tree_to(
    source: &Client,
    target: &Client,
    from: &str,
    to: Place,
    way: &str,
    how: How<'_>,
) -> Result<Done, Failure> {
    let is_present = source.moment() == Moment::PRESENT;
    let (held, source) = HeldMoment::of(source, from).await?;
    let root = source.stat(from).await?;
    let mut copy = TreeCopy {
        source,
        target: target.clone(),
        how,
        is_present,
        waiting: Vec::new(),
        directories: Vec::new(),
        times: Vec::new(),
        done: Done::default(),
        stopped: false,
    };
    copy.waiting.push(Item {
        from: Place::from(from),
        to,
        node: root,
        way: way.to_owned(),
    });
    copy.run().await;
    copy.set_times().await;
    held.release().await;
    Ok(copy.done)
}

/// Something to copy.
struct Item {
    from: Place,
    to: Place,
    node: Node,
    way: String,
}

/// A directory that exists at its new place, and the names in it that were not read yet.
struct Listing {
    from: Place,
    to: Place,
    pages: Pages,
    way: String,
}

enum Event {
    Listed(Box<Listing>, Result<Option<Vec<Node>>, Error>),
    Copied(Vec<Item>, Result<Vec<Result<Outcome, Error>>, Error>),
}

struct TreeCopy<'a> {
    source: Client,
    target: Client,
    how: How<'a>,
    /// The source is what is there now.
    is_present: bool,
    /// Their directories exist.
    waiting: Vec<Item>,
    directories: Vec<Listing>,
    /// The directories that get the time of their source: each with the inode and the time of that. It is set at the end,
    /// because each new file changes it.
    times: Vec<(Place, u64, i64)>,
    done: Done,
    /// The cluster does not answer.
    stopped: bool,
}

impl TreeCopy<'_> {
    async fn run(&mut self) {
        let mut running: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
        let (mut lists, mut requests) = (0, 0);
        loop {
            while !self.stopped && lists < LISTS && self.waiting.len() < MOST_WAITING {
                let Some(mut listing) = self.directories.pop() else {
                    break;
                };
                lists += 1;
                let next = async move {
                    let nodes = listing.pages.next().await;
                    Event::Listed(Box::new(listing), nodes)
                };
                running.push(next.boxed());
            }
            // Small directories share requests: send less than a full one only if no more names can come now.
            while !self.stopped
                && requests < REQUESTS
                && (self.waiting.len() >= MAX_OPERATIONS || lists == 0 && !self.waiting.is_empty())
            {
                requests += 1;
                running.push(self.send());
            }
            match running.next().await {
                None => return,
                Some(Event::Listed(listing, nodes)) => {
                    lists -= 1;
                    self.take(*listing, nodes);
                }
                Some(Event::Copied(items, results)) => {
                    requests -= 1;
                    self.copied(items, results).await;
                }
            }
        }
    }

    fn send(&mut self) -> BoxFuture<'static, Event> {
        let rest = self.waiting.len().saturating_sub(MAX_OPERATIONS);
        let items = self.waiting.split_off(rest);
        let copy = |item: &Item| {
            Operation::Copy(Copy {
                from: Some(item.from.target.clone()),
                at: self.source.moment().number(),
                to: Some(item.to.target.clone()),
                replace: self.how.replace,
            })
        };
        let operations = items.iter().map(copy).collect();
        let target = self.target.clone();
        async move {
            let results = target.change_each(operations).await;
            Event::Copied(items, results)
        }
        .boxed()
    }

    fn take(&mut self, listing: Listing, nodes: Result<Option<Vec<Node>>, Error>) {
        let nodes = match nodes {
            Ok(Some(nodes)) => nodes,
            Ok(None) => return,
            Err(error) => return self.fail(listing.from.path, error.into()),
        };
        for node in nodes {
            if let Err(failure) = check_name(&listing.from.path, &node) {
                self.fail(listing.from.path.clone(), failure);
                continue;
            }
            let way = self.how.filter.below(&listing.way, &node.name);
            if self.how.filter.excludes(&way, Kind::of_node(&node)) {
                continue;
            }
            self.waiting.push(Item {
                way,
                from: listing.from.child(&node.name),
                to: listing.to.child(&node.name),
                node,
            });
        }
        self.directories.push(listing);
    }

    async fn copied(&mut self, items: Vec<Item>, results: Result<Vec<Result<Outcome, Error>>, Error>) {
        let results = match results {
            Ok(results) => results,
            Err(error) => {
                let first = items
                    .into_iter()
                    .next()
                    .map_or(String::new(), |item| item.from.path);
                return self.fail(first, error.into());
            }
        };
        for (item, result) in items.into_iter().zip(results) {
            let is_directory = item.node.kind() == RemoteKind::Directory;
            if let (Ok(_), Some(progress)) = (&result, self.how.progress) {
                progress.detail(|| format!("copied {REMOTE}{}", item.to.path));
            }
            match result {
                Ok(Outcome::Created(created)) if is_directory => {
                    self.keep_time(&item, created.inode);
                    self.enter(item, created.inode);
                }
                Ok(_) => {
                    self.done.files += 1;
                    self.done.bytes += item.node.size;
                }
                Err(taken @ Error::AlreadyExists(_)) if is_directory => {
                    match self.target.stat_link(item.to.target.clone()).await {
                        Ok(there) if there.kind() == RemoteKind::Directory => {
                            self.merge(item, there.inode).await
                        }
                        Ok(_) => self.fail(item.from.path, taken.into()),
                        Err(error) => self.fail(item.from.path, error.into()),
                    }
                }
                Err(Error::AlreadyExists(_)) if !self.how.replace => self.done.already_there += 1,
                Err(error) => self.fail(item.from.path, error.into()),
            }
        }
    }

    fn keep_time(&mut self, Item { to, node, .. }: &Item, copy: u64) {
        self.times.push((to.entered(copy), node.inode, node.mtime_ms));
    }

    /// Goes on with a directory that was at its new place before, with the inode `there`.
    async fn merge(&mut self, item: Item, there: u64) {
        if self.how.archive {
            let attributes = Found::from(item.node.clone()).attributes(true);
            let set = set_attributes(&item.to.entered(there), attributes);
            if let Err(error) = self.target.change(set).await {
                return self.fail(item.from.path, error.into());
            }
            self.keep_time(&item, there);
        }
        self.enter(item, there);
    }

    /// Goes on with the content of a directory that exists at its new place now, with the inode `copy`.
    fn enter(&mut self, Item { from, to, node, way }: Item, copy: u64) {
        self.done.directories += 1;
        let (from, to) = (from.entered(node.inode), to.entered(copy));
        // By its path: in the past, a directory that was renamed since is not found by its inode.
        match self.source.pages(&from.path, "") {
            Ok(pages) => self.directories.push(Listing { from, to, pages, way }),
            Err(error) => self.fail(from.path, error.into()),
        }
    }

    fn fail(&mut self, path: String, failure: Failure) {
        self.stopped |= failure.is_cluster_unavailable();
        self.done.failed.push((path, failure));
    }

    async fn set_times(&mut self) {
        for times in std::mem::take(&mut self.times).chunks(TIMES) {
            if self.stopped {
                return;
            }
            let set = times.iter().map(async |(to, source, mtime_ms)| {
                let attributes = AttributeChange {
                    mtime_ms: Some(self.present_time(*source).await.unwrap_or(*mtime_ms)),
                    ..AttributeChange::default()
                };
                set_attributes(to, attributes)
            });
            let results = self.target.change_each(join_all(set).await).await;
            let results = results.unwrap_or_else(|error| vec![Err(error)]);
            for ((to, ..), result) in times.iter().zip(results) {
                match result {
                    // A directory that another client deleted meanwhile needs no time.
                    Ok(_) | Err(Error::NotFound(_)) => (),
                    Err(error) => self.fail(to.path.clone(), error.into()),
                }
            }
        }
    }

    /// The time of a directory of the source, if the present is copied. At a moment, a directory has the time that it was
    /// created with or given, and not that of the last change in it.
    async fn present_time(&self, directory: u64) -> Option<i64> {
        let path = String::new();
        let asked = self
            .is_present
            .then(|| self.target.stat(Target { directory, path }))?;
        Some(asked.await.ok()?.mtime_ms)
    }
}

/// A temporary snapshot.
struct HeldMoment {
    client: Client,
    /// `None` once the snapshot is deleted.
    name: Option<String>,
}

/// The time limit for deleting the snapshot of an interrupted copy.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl HeldMoment {
    /// Keeps the moment of `client` readable. Also returns a client that reads it. The user may read `directory`.
    async fn of(client: &Client, directory: &str) -> Result<(Self, Client), Error> {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!("copying-{}-{}", since_1970.as_millis(), std::process::id());
        let mut held = HeldMoment {
            client: client.clone(),
            name: Some(name.clone()),
        };
        match client.create_snapshot(&name).await {
            Ok(moment) => Ok((held, client.at(moment))),
            // Snapshots are for administrators. The past is kept for a while without them.
            Err(Error::Denied(_)) => {
                held.name = None;
                if client.moment() != Moment::PRESENT {
                    return Ok((held, client.clone()));
                }
                // This machine's clock may be behind the servers'. The last change may be older than the past that is kept.
                let now = Moment::time(i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX));
                let last = client.last_change(directory).await?;
                Ok((
                    held,
                    client.at(std::cmp::max_by_key(now, last, |moment| moment.number())),
                ))
            }
            Err(error) => {
                held.name = None;
                Err(error)
            }
        }
    }

    async fn release(mut self) {
        if let Some(name) = self.name.take()
            && let Err(error) = self.client.delete_snapshot(&name).await
        {
            log::warn!("the temporary snapshot {name} is left: {error}");
        }
    }
}

impl Drop for HeldMoment {
    /// The command was interrupted. Its runtime may end, so another thread deletes the snapshot.
    fn drop(&mut self) {
        let Some(name) = self.name.take() else { return };
        let source = Source::Servers(self.client.addresses());
        let options = Options {
            timeout: RELEASE_TIMEOUT,
            ..self.client.options().clone()
        };
        let delete = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let deleted = runtime.map(|runtime| {
                runtime.block_on(async {
                    Client::connect(source, options)
                        .await?
                        .delete_snapshot(&name)
                        .await
                })
            });
            log::info!("interrupted; the temporary snapshot {name}: {deleted:?}");
        };
        // A panic of the thread leaves the snapshot, which can be deleted by hand.
        let _ = std::thread::spawn(delete).join();
    }
}
