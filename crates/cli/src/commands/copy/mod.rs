//! `cp`, `sync` and `migrate`: copy files and trees to, from and inside the cluster, several files at once.
//!
//! An entry is copied after its directory was created; there is no other order. The work list is a stack. When a file
//! cannot be copied, the others are still copied. When the MetaServers do not answer, no further copy starts.
//!
//! Invariants: nothing outside the destination is changed (see `location`), and each entry that does not arrive is a failure
//! in the report.
//!
//! - `cp`: where each source goes
//! - `sync`, `compare`: copy what differs
//! - `migrate`: copies from another cluster
//! - `entry`: copies one file, link or directory
//! - `filter`: what is left out
//! - `inside`: copies trees inside the cluster without moving data
//! - `attributes`: of directories, and of files whose content stays
//! - `location`: local paths and cluster paths. `real_path`: cluster paths without links
//! - `local_tree`: the system calls for local entries
//! - `report`: the result of a copy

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
mod real_path;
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
use self::found::Found;
pub(crate) use self::location::names_content;
use self::location::{Location, PathArgument};
pub(crate) use self::migrate::Migrate;
use self::real_path::RealPaths;
use self::report::{Done, Report};
pub(crate) use self::sync::Sync;
use crate::shared::content;
use crate::shared::local::Kind;
use crate::shared::options::Bandwidth;
use crate::shared::progress::Progress;

/// How much is in transfer at once.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct AtOnce {
    /// Maximum number of files, and of blocks, in transfer at once (default: 8, and 64 files of up to 256 KiB)
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    #[command(flatten)]
    bandwidth: Bandwidth,
}

impl AtOnce {
    /// What reads the sources of a copy, or writes its destinations. Only one of the two moves content.
    fn transfers(self, client: &Client) -> Files {
        self.bandwidth.limit(content::files(client, self.large()))
    }

    /// Large files, and their blocks. They take the memory.
    fn large(self) -> usize {
        self.jobs.unwrap_or(8).into()
    }

    /// All files. Small ones share requests and flushes, so many are much faster than few.
    fn files(self) -> usize {
        self.jobs.unwrap_or(64).into()
    }
}

/// A file or link to copy, or a directory with everything below it.
#[derive(Debug)]
struct Task {
    from: Location,
    to: Location,
    /// What is at `from`.
    found: Found,
    /// What is at `to`. With `rest`: at each name in it.
    there: There,
    /// The directory exists at `to`, and some of its names were read. These are the others.
    rest: Option<Pages>,
    /// For the [`Filter`].
    way: String,
}

impl Task {
    fn new(from: Location, to: Location, found: Found, there: There) -> Self {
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
enum There {
    /// The user has named this file. A link is followed, and a pipe or device is written to.
    Named,
    Unknown,
    /// What a listing has shown, or nothing in a new directory. It may have changed since.
    Seen(Option<Box<Found>>),
}

/// What happens to an existing file.
#[derive(Debug, Clone, Copy)]
enum Existing {
    Replace,
    Keep,
    /// Keep a file with the same content. Replace any other file if `replace`, else report an error.
    Compare {
        replace: bool,
    },
}

/// One run of `cp`, `sync` or `migrate`.
struct Copying<'a> {
    /// The clusters of remote sources and of remote destinations.
    source: &'a Files,
    target: &'a Files,
    /// Both are the same cluster.
    inside: bool,
    existing: Existing,
    filter: Filter,
    /// Every entry gets the whole mode of its source, also one that exists.
    archive: bool,
    /// And its user and its group.
    owners: bool,
    /// The most tasks at once.
    jobs: usize,
    /// A permit for each large file in transfer.
    large_files: Semaphore,
    progress: Progress,
    /// The attributes that directories get at the end, by [`Location::key`].
    directories: Mutex<BTreeMap<String, (Location, AttributeChange)>>,
    /// At the moment of the source.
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

    /// Keeps what `rsync -a` keeps.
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
                    // A tree inside the cluster names its entries itself.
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
