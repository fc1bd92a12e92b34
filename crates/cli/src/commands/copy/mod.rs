//! `cp`, `sync` and `migrate`: copy files and trees to, from and inside the cluster, several files at once.
//!
//! Each of the three commands builds a list of `Task`s and passes it to `Copying::run`, which is the place to begin
//! reading. The task for a directory creates that directory, and pushes a task for each of its entries onto a stack.
//! Apart from that, entries are copied in no particular order. When a file cannot be copied, the other files are still
//! copied. When the MetaServers do not answer, no further task starts.
//!
//! Invariants: nothing outside the destination is changed (see `location`), and the report lists a failure for every
//! entry that could not be copied.
//!
//! - `cp` decides where each source goes.
//! - `sync` and `compare` find the differences between two trees, and copy only those.
//! - `migrate` copies from another cluster.
//! - `entry` copies one file, link or directory.
//! - `filter` implements `--exclude` and `--include`.
//! - `inside` copies trees inside the cluster without moving data.
//! - `attributes` updates the attributes of directories, and of files whose content is unchanged.
//! - `location` and `found` give local entries and cluster entries a common form.
//! - `local_tree` makes the system calls for local entries.
//! - `report` collects and prints the result.

mod attributes;
mod compare;
mod cp;
mod entry;
mod filter;
mod found;
mod inside;
mod local_tree;
mod location;
mod migrate;
mod report;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use minfs_client::files::Files;
use minfs_client::{AttributeChange, Client, Pages};
use tokio::sync::Semaphore;

pub(crate) use self::cp::Cp;
use self::filter::{Filter, Patterns};
use self::found::EntryInfo;
pub(crate) use self::location::names_content;
use self::location::{Location, PathArgument};
pub(crate) use self::migrate::Migrate;
use self::report::{Done, Report};
pub(crate) use self::sync::Sync;
use crate::shared::arguments::options::Bandwidth;
use crate::shared::content;
use crate::shared::local::Kind;
use crate::shared::remote::real_path::RealPaths;
use crate::shared::terminal::progress::Progress;

/// The options that limit the concurrency and the bandwidth of a copy.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct AtOnce {
    /// Maximum number of files, and of blocks, to transfer in parallel (default: 8, or 64 for files of up to 256 KiB)
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    #[command(flatten)]
    bandwidth: Bandwidth,
}

impl AtOnce {
    /// Creates the transfer client for the source or the destination of a copy. Each of the two clients gets the full
    /// concurrency and bandwidth limits, because only one of them transfers content.
    fn transfers(self, client: &Client) -> Files {
        self.bandwidth.limit(content::files(client, self.large()))
    }

    /// Returns how many large files, and how many blocks, may be in transfer at once. This limit bounds the memory use.
    fn large(self) -> usize {
        self.jobs.unwrap_or(8).into()
    }

    /// Returns how many files of any size may be in transfer at once. The default is high, because concurrent small
    /// files share requests and disk flushes.
    fn files(self) -> usize {
        self.jobs.unwrap_or(64).into()
    }
}

/// A file or link to copy, or a directory with everything below it.
#[derive(Debug)]
struct Task {
    from: Location,
    to: Location,
    /// The type and attributes of the source entry.
    found: EntryInfo,
    /// What is known to exist at `to`. If `rest` is set, this describes the entries inside `to` instead.
    there: DestinationState,
    /// The remaining pages of the source directory's listing. If set, the task continues a directory that already
    /// exists at `to`.
    rest: Option<Pages>,
    /// The entry's path from the root of the copy, which the [`Filter`] matches its patterns against.
    way: String,
}

impl Task {
    fn new(from: Location, to: Location, found: EntryInfo, there: DestinationState) -> Self {
        Self {
            from,
            to,
            found,
            there,
            rest: None,
            way: String::new(),
        }
    }

    fn by(self, way: String) -> Self {
        Self { way, ..self }
    }

    fn is_directory(&self) -> bool {
        self.found.kind == Kind::Directory
    }
}

/// What is known of the destination of a task.
#[derive(Debug, Clone)]
enum DestinationState {
    /// The user gave this destination on the command line. So a symbolic link there is followed, and a pipe or device
    /// is written to.
    Named,
    Unknown,
    /// The entry that a listing showed at the destination, or `None` if there was none or the directory is new. The
    /// destination may have changed since.
    Seen(Option<Box<EntryInfo>>),
}

/// How a copy treats a file that already exists at the destination.
#[derive(Debug, Clone, Copy)]
enum Existing {
    Replace,
    Keep,
    /// Keep a file with the same content. Replace any other file if `replace`, else report an error.
    Compare {
        replace: bool,
    },
}

/// The settings and shared state of one invocation of `cp`, `sync` or `migrate`.
struct Copying<'a> {
    /// The client that reads sources in a cluster. `target` is the client that writes destinations in a cluster.
    source: &'a Files,
    target: &'a Files,
    /// Whether `source` and `target` belong to the same cluster.
    inside: bool,
    existing: Existing,
    filter: Filter,
    /// Whether every destination entry gets all mode bits of its source, even if the entry already exists.
    archive: bool,
    /// Whether every destination entry gets the owner and group of its source.
    owners: bool,
    /// The maximum number of concurrent tasks.
    jobs: usize,
    /// A permit for each large file in transfer.
    large_files: Semaphore,
    progress: Progress,
    /// The attributes to set on destination directories when the copy ends, keyed by [`Location::key`].
    directories: Mutex<BTreeMap<String, (Location, AttributeChange)>>,
    /// Resolves symbolic links in cluster paths, as of the point in time at which the source is read.
    real_paths: RealPaths,
}

impl<'a> Copying<'a> {
    fn new(
        source: &'a Files,
        target: &'a Files,
        existing: Existing,
        at_once: AtOnce,
        progress: Progress,
    ) -> Self {
        Self {
            source,
            target,
            inside: true,
            existing,
            filter: Filter::default(),
            archive: false,
            owners: false,
            jobs: at_once.files(),
            large_files: Semaphore::new(at_once.large()),
            progress,
            directories: Mutex::default(),
            real_paths: RealPaths::default(),
        }
    }

    /// Makes the copy preserve the attributes that `rsync -a` preserves. Owners are preserved only when root runs the
    /// command.
    fn archiving(self) -> Self {
        Self {
            archive: true,
            owners: rustix::process::geteuid().is_root(),
            ..self
        }
    }

    fn is_inside(&self, task: &Task) -> bool {
        self.inside && !task.from.is_local() && !task.to.is_local()
    }

    /// Copies `sources` and everything below them. Directories among the sources are copied one after the
    /// other: if two of them contain the same file, the last one wins.
    async fn run(&self, mut sources: VecDeque<Task>, report: &mut Report) {
        let mut below = Vec::new();
        let mut running = FuturesUnordered::new();
        let mut in_directory = false;
        loop {
            while !report.stopped && running.len() < self.jobs {
                let next = match sources.front() {
                    _ if !below.is_empty() => below.pop(),
                    Some(next) if running.is_empty() || !next.is_directory() && !in_directory => {
                        in_directory = next.is_directory();
                        sources.pop_front()
                    }
                    Some(_) | None => None,
                };
                let Some(task) = next else {
                    break;
                };
                running.push(self.perform(task));
            }
            // Wait for all running copies: a change with an unknown outcome must be reported.
            let Some((task, done)) = running.next().await else {
                break;
            };
            match done {
                Ok(done) => {
                    // For a tree inside the cluster, `copy_tree` has already printed each copied entry.
                    if done.files + done.directories > 0 && !(task.is_directory() && self.is_inside(&task)) {
                        self.progress.detail(|| format!("copied {}", task.to.shown()));
                    }
                    report.add(done, &mut below);
                }
                Err(failure) => report.fail_at(task.from.shown(), &task.to, &failure),
            }
            if report.stopped {
                self.large_files.close();
            }
        }
        self.finish_directories(report).await;
    }
}
