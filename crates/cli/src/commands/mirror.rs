//! `minfs mirror`: recreates the directories of a local tree in the cluster, with an empty file for each local file. It
//! sends many requests concurrently.
//!
//! An entry is created only after the MetaServers have confirmed its parent directory; otherwise the order is
//! arbitrary. The work list is a stack, so it holds little more than the siblings of the current path.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indicatif::{ProgressBar, ProgressStyle};
use minfs_client::{Client, Error, Kind as RemoteKind};
use serde::Serialize;

use crate::shared::failure::{Exit, Failure, exit_of, local_failure};
use crate::shared::local::{self, Kind, Listing, Skipped};
use crate::shared::options::Jobs;
use crate::shared::output::{Output, join, kind_name, printable};

/// The totals and problems of `minfs mirror`. `--json` prints this struct.
#[derive(Debug, Default, Serialize)]
struct Report {
    /// The number of directories and files that were created or already existed in the cluster, not counting the root.
    entries: u64,
    directories: u64,
    files: u64,
    created: u64,
    existing: u64,
    seconds: f64,
    entries_per_second: f64,
    skipped: Skipped,
    conflicts: Vec<Conflict>,
    /// Entries that the cluster refused.
    refused: Vec<Problem>,
    /// Local directories that could not be read.
    unreadable: Vec<Problem>,
    #[serde(skip)]
    refusal: Option<Exit>,
}

/// A path that exists in the cluster with another type than the local entry. Nothing below it was created.
#[derive(Debug, Serialize)]
struct Conflict {
    path: String,
    local: &'static str,
    remote: &'static str,
}

#[derive(Debug, Serialize)]
struct Problem {
    path: String,
    message: String,
}

/// An entry to create.
#[derive(Debug)]
struct Task {
    local: PathBuf,
    remote: String,
    kind: Kind,
}

/// The result for one entry.
struct Finished {
    task: Task,
    outcome: Result<CreateOutcome, Error>,
    /// The listing of the local directory. It is set only if the entry is a directory that was created or found in the
    /// cluster.
    below: Option<std::io::Result<Listing>>,
}

enum CreateOutcome {
    Created,
    Existing,
    Conflict(RemoteKind),
}

/// Copy the names of a local tree: create its directories, and an empty file for each file
///
/// Existing entries of the same type are accepted, so you can repeat a mirror. Symbolic links, special
/// files and names that are not UTF-8 are skipped and counted. The exit code is 4 if an entry of another type exists.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Mirror {
    #[command(flatten)]
    jobs: Jobs,
    /// Local directory
    local: PathBuf,
    /// Absolute path of the target directory; it is created with its parents if missing
    pub(crate) remote: String,
}

impl Mirror {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        out.remark("mirror copies names only, and its files are empty: `minfs sync` copies the content");
        let (local, remote, jobs) = (self.local.as_path(), self.remote.as_str(), self.jobs.get());
        local::require_directory(local).await?;
        client.prefer_leader().await;
        let started = Instant::now();
        client.create_with_parents(remote).await?;
        let top = local::read_directory(local.to_path_buf()).await;
        let top = top.map_err(|source| local_failure(local, source))?;

        let bar = progress_bar();
        let mut report = Report::default();
        let mut waiting = Vec::new();
        report.take(top, local, remote, &mut waiting);
        bar.set_length(waiting.len() as u64);
        let mut failed: Option<Error> = None;
        let mut running = FuturesUnordered::new();
        loop {
            while failed.is_none() && running.len() < jobs {
                match waiting.pop() {
                    Some(task) => running.push(make(client, task)),
                    None => break,
                }
            }
            // After a failure, wait for all running requests: a change with an unknown outcome must be reported.
            let Some(done) = running.next().await else { break };
            bar.inc(1);
            let before = waiting.len();
            if let Err(error) = report.add(done, &mut waiting)
                && !matches!(failed, Some(Error::OutcomeUnknown(_)))
            {
                failed = Some(error);
            }
            bar.inc_length((waiting.len() - before) as u64);
        }
        bar.finish_and_clear();

        report.seconds = started.elapsed().as_secs_f64();
        report.entries = report.directories + report.files;
        report.entries_per_second = report.entries as f64 / report.seconds.max(1e-9);
        if let Some(error) = failed {
            out.remark(format!("stopped after {} entries", report.entries));
            return Err(error.into());
        }
        report.print(out);
        Ok(report.exit())
    }
}

/// Creates the progress bar, which is hidden when stderr is not a terminal.
fn progress_bar() -> ProgressBar {
    let style = "{bar:30} {pos}/{len} entries, {per_sec}, {elapsed}";
    let bar = ProgressBar::new(0);
    match ProgressStyle::with_template(style) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

async fn make(client: &Client, task: Task) -> Finished {
    let kind = match task.kind {
        Kind::Directory => RemoteKind::Directory,
        Kind::File | Kind::Symlink | Kind::Special => RemoteKind::File,
    };
    let outcome = create(client, &task.remote, kind).await;
    let below = match (&outcome, kind) {
        (Ok(CreateOutcome::Created | CreateOutcome::Existing), RemoteKind::Directory) => {
            Some(local::read_directory(task.local.clone()).await)
        }
        _ => None,
    };
    Finished { task, outcome, below }
}

async fn create(client: &Client, path: &str, kind: RemoteKind) -> Result<CreateOutcome, Error> {
    match client.create(path, kind).await {
        Ok(()) => Ok(CreateOutcome::Created),
        Err(Error::AlreadyExists(_)) => {
            let there = client.stat(path).await?.kind();
            Ok(if there == kind {
                CreateOutcome::Existing
            } else {
                CreateOutcome::Conflict(there)
            })
        }
        Err(error) => Err(error),
    }
}

impl Report {
    /// Counts a finished entry and adds its children to the work list.
    ///
    /// # Errors
    /// Returns any error that must stop the whole command. A refusal of just this entry is recorded in the report
    /// instead.
    fn add(&mut self, done: Finished, waiting: &mut Vec<Task>) -> Result<(), Error> {
        let Finished { task, outcome, below } = done;
        match outcome {
            Ok(CreateOutcome::Created) => self.created += 1,
            Ok(CreateOutcome::Existing) => self.existing += 1,
            Ok(CreateOutcome::Conflict(there)) => {
                let conflict = Conflict {
                    path: task.remote,
                    local: task.kind.name(),
                    remote: kind_name(there),
                };
                self.conflicts.push(conflict);
                return Ok(());
            }
            Err(error) if error.is_user_mistake() => {
                self.refusal.get_or_insert(exit_of(&error));
                self.refused.push(Problem {
                    path: task.remote,
                    message: error.to_string(),
                });
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        match task.kind {
            Kind::Directory => self.directories += 1,
            Kind::File | Kind::Symlink | Kind::Special => self.files += 1,
        }
        match below {
            Some(Ok(listing)) => self.take(listing, &task.local, &task.remote, waiting),
            Some(Err(error)) => {
                let path = task.local.to_string_lossy().into_owned();
                self.unreadable.push(Problem {
                    path,
                    message: error.to_string(),
                });
            }
            None => (),
        }
        Ok(())
    }

    /// Adds the files and subdirectories of a local directory to the work list. Symbolic links, special files and names
    /// that are not UTF-8 are counted as skipped.
    fn take(&mut self, listing: Listing, local: &Path, remote: &str, waiting: &mut Vec<Task>) {
        self.skipped.non_utf8_names.extend(listing.non_utf8);
        for (name, kind) in listing.entries {
            match kind {
                Kind::Directory | Kind::File => {
                    waiting.push(Task {
                        local: local.join(&name),
                        remote: join(remote, &name),
                        kind,
                    });
                }
                Kind::Symlink | Kind::Special => self.skipped.count(kind),
            }
        }
    }

    fn exit(&self) -> Exit {
        match self.refusal {
            _ if !self.conflicts.is_empty() => Exit::AlreadyExists,
            Some(exit) => exit,
            None if !self.unreadable.is_empty() => Exit::LocalIo,
            None => Exit::Ok,
        }
    }

    fn print(&self, out: &mut Output) {
        if out.json() {
            out.document(self);
            return;
        }
        for name in &self.skipped.non_utf8_names {
            out.remark(format!("skipped: {}: the name is not UTF-8", printable(name)));
        }
        for Conflict { path, local, remote } in &self.conflicts {
            out.remark(format!(
                "conflict: {}: local {local}, remote {remote}",
                printable(path)
            ));
        }
        for Problem { path, message } in self.refused.iter().chain(&self.unreadable) {
            out.remark(printable(&format!("{path}: {message}")));
        }
        let Report {
            entries,
            directories,
            files,
            created,
            existing,
            seconds,
            ..
        } = self;
        out.line(format!(
            "{entries} entries ({directories} directories, {files} files; {created} created, {existing} existed) \
             in {seconds:.2} s, {:.0} entries/s",
            self.entries_per_second
        ));
        if let Some(skipped) = self.skipped.sentence() {
            out.line(skipped);
        }
        for (count, what) in [
            (self.conflicts.len(), "entries exist with another type"),
            (self.refused.len(), "entries refused"),
            (self.unreadable.len(), "local directories cannot be read"),
        ] {
            if count > 0 {
                out.line(format!("{count} {what}"));
            }
        }
    }
}
