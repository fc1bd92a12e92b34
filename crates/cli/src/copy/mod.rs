//! `cp` and `migrate`: copy files and trees to, from and inside the cluster, several files at once.
//!
//! The target path follows the rules of coreutils' `cp`. An entry is copied after its directory was created;
//! there is no other order. The work list is a stack. When a file cannot be copied, the others are still
//! copied. When the MetaServers do not answer, no further copy starts.
//!
//! - `entry`: copies one file, link or directory
//! - `inside`: copies trees inside the cluster without moving data
//! - `migrate`: copies from another cluster
//! - `sync`: copies what differs
//! - `location`: local paths and cluster paths in the arguments
//! - `report`: the result of a copy

mod entry;
mod inside;
mod location;
mod migrate;
mod report;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::ffi::OsString;
use std::sync::Mutex;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use minfs_client::files::Files;
use minfs_client::{AttributeChange, Client, Error, Moment, Pages};
use tokio::sync::Semaphore;

pub(super) use self::inside::copy_tree;
pub(super) use self::location::names_content;
use self::location::{Found, Location, PathArgument};
pub(super) use self::migrate::migrate;
use self::report::{Done, Report};
pub(super) use self::sync::Sync;
use super::arguments::REMOTE;
use super::local::Kind;
use super::moment::At;
use super::output::{Output, printable};
use super::progress::Progress;
use super::{Exit, Failure, glob, transfer};

/// The arguments of `cp`.
#[derive(Debug, Args)]
pub(super) struct Cp {
    /// Copy directories and everything below them; symbolic links stay links
    #[arg(short, long, visible_short_aliases = ['R', 'a'])]
    recursive: bool,
    /// Do not replace existing files
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at_once: AtOnce,
    #[command(flatten)]
    at: At,
    /// What to copy, and as the last argument the destination
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub(super) places: Vec<OsString>,
}

/// How much is in transfer at once.
#[derive(Debug, Clone, Copy, Args)]
struct AtOnce {
    /// Maximum number of files, and of blocks, in transfer at once (default: 8, and 64 files of up to 256 KiB)
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
}

impl AtOnce {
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
    kind: Kind,
    /// What is at `from`, if that is known.
    found: Option<Found>,
    /// The directory exists at `to`, and some of its names were read. These are the others.
    rest: Option<Pages>,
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

/// One run of `cp` or `migrate`.
struct Copying<'a> {
    /// The clusters of remote sources and of remote destinations.
    source: &'a Files,
    target: &'a Files,
    /// Both are the same cluster.
    inside: bool,
    existing: Existing,
    /// The most tasks at once.
    jobs: usize,
    /// A permit for each large file in transfer.
    large_files: Semaphore,
    progress: Progress,
    /// The new directories with their attributes. They are set at the end: each new file changes the time of its
    /// directory.
    directories: Mutex<Vec<(Location, AttributeChange)>>,
}

/// Replaces the patterns in the cluster paths among the sources.
async fn expand(client: &Client, places: &[OsString]) -> Result<Vec<OsString>, Failure> {
    let mut expanded = Vec::new();
    for (place, behind) in places.iter().zip((0..places.len()).rev()) {
        let remote = place.to_str().and_then(|place| place.strip_prefix(REMOTE));
        match remote.filter(|_| behind > 0) {
            Some(path) => {
                let found = glob::expand(client, &[path.to_owned()]).await?.into_iter();
                expanded.extend(found.map(|path| OsString::from(format!("{REMOTE}{path}"))));
            }
            None => expanded.push(place.clone()),
        }
    }
    Ok(expanded)
}

pub(super) async fn copy(client: &Client, out: &mut Output, cp: &Cp) -> Result<Exit, Failure> {
    let source = cp.at.client(client).await?;
    let places = expand(&source, &cp.places).await?;
    let places = places.iter().map(|location| PathArgument::parse(location));
    let places = places.collect::<Result<Vec<_>, _>>()?;
    let Some((to, sources)) = places.split_last() else {
        return Err(Failure::Usage("nothing to copy".to_string()));
    };
    if to.location.is_local() && sources.iter().any(|from| from.location.is_local()) {
        let message = format!("at least one path must be in the cluster: write it as {REMOTE}/path");
        return Err(Failure::Usage(message));
    }
    let there = to.location.stat(client, true).await?.map(|found| found.kind);
    if there != Some(Kind::Directory) && sources.len() > 1 {
        let shown = to.location.shown();
        let message = format!("several sources need a directory as destination: {shown}");
        return Err(Failure::Usage(message));
    }
    let jobs = cp.at_once.large();
    let existing = match cp.no_clobber {
        true => Existing::Keep,
        false => Existing::Replace,
    };
    let (source, target) = (transfer::files(&source, jobs), transfer::files(client, jobs));
    let copying = Copying::new(&source, &target, existing, cp.at_once, Progress::new(out));
    let (mut report, mut tasks) = (Report::default(), VecDeque::new());
    let mut made: HashMap<Location, (Location, bool)> = HashMap::new();
    for from in sources {
        let task = match copying.plan(from, to, there, cp.recursive).await {
            Ok(task) => task,
            Err(failure) => {
                report.fail(from.location.shown(), &failure);
                continue;
            }
        };
        match made.get(&task.to) {
            Some((earlier, _)) if *earlier == task.from => {
                let shown = printable(&task.from.shown());
                out.remark(format!("{shown}: given more than once, copied once"));
                continue;
            }
            Some((earlier, false)) if task.kind != Kind::Directory => {
                let (to, earlier) = (task.to.shown(), earlier.shown());
                let message = format!("{to} is already the copy of {earlier}");
                report.fail(task.from.shown(), &Error::AlreadyExists(message).into());
                continue;
            }
            Some(_) | None => (),
        }
        let directory = task.kind == Kind::Directory;
        made.insert(task.to.clone(), (task.from.clone(), directory));
        tasks.push_back(task);
    }
    copying.run(tasks, &mut report).await;
    let rate = copying.progress.finish(report.bytes());
    Ok(report.print(out, rate))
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
            jobs: at_once.files(),
            large_files: Semaphore::new(at_once.large()),
            progress,
            directories: Mutex::default(),
        }
    }

    /// Decides the target path of one source, by the rules of coreutils' `cp`.
    async fn plan(
        &self,
        from: &PathArgument,
        to: &PathArgument,
        there: Option<Kind>,
        recursive: bool,
    ) -> Result<Task, Failure> {
        // With -r, a link is copied as a link. With a slash at its end, the path means the directory behind it.
        let follow = !recursive || from.directory;
        let found = from.location.stat(self.source.client(), follow).await?;
        let found = found.ok_or_else(|| from.location.missing())?;
        let directory = found.kind == Kind::Directory;
        if from.directory && !directory {
            return Err(from.location.not_a_directory());
        }
        if directory && !recursive {
            let message = format!("a directory needs -r: {}", from.location.shown());
            return Err(Error::FailedPrecondition(message).into());
        }
        let fits = match there {
            Some(Kind::Directory) => true,
            Some(Kind::File | Kind::Special | Kind::Symlink) => !directory && !to.directory,
            None => directory || !to.directory,
        };
        if !fits {
            return Err(to.location.not_a_directory());
        }
        let target = match there {
            Some(Kind::Directory) if !from.content => to.location.child(&from.location.name()?),
            _ => to.location.clone(),
        };
        if let (Location::Remote(from), Location::Remote(to)) = (&from.location, &target)
            && self.source.client().moment() == Moment::PRESENT
            && (to == from || directory && to.starts_with(&format!("{}/", from.trim_end_matches('/'))))
        {
            return Err(Failure::Usage(format!(
                "{from} cannot be copied into itself: {to}"
            )));
        }
        match &from.location {
            Location::Local(path) if directory => self.progress.expect_tree(path.clone()),
            Location::Local(_) | Location::Remote(_) => self.progress.expect(found.size),
        }
        Ok(Task {
            from: from.location.clone(),
            to: target,
            kind: found.kind,
            found: Some(found),
            rest: None,
        })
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
                    Some(next) if running.is_empty() || next.kind != Kind::Directory && !in_directory => {
                        in_directory = next.kind == Kind::Directory;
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
                Ok(done) => report.add(done, &mut below),
                Err(failure) => report.fail(task.from.shown(), &failure),
            }
            if report.stopped {
                self.large_files.close();
            }
        }
        if !report.stopped {
            self.finish_directories(report).await;
        }
    }
}
