//! The result of a copy, as text and as JSON.

use serde::Serialize;

use super::{Location, Task};
use crate::shared::content::{self, UNVERIFIED};
use crate::shared::failure::{Exit, Failure};
use crate::shared::local::{Kind, Skipped};
use crate::shared::remote::batch::Problem;
use crate::shared::terminal::output::{Output, counted, printable};
use crate::shared::terminal::progress::Rate;

/// The result for one file or directory, or for a tree that was copied as a whole.
#[derive(Debug, Default)]
pub(super) struct Done {
    pub(super) files: u64,
    pub(super) directories: u64,
    /// The number of files that already existed at the destination and were not replaced.
    pub(super) already_there: u64,
    pub(super) bytes: u64,
    pub(super) under_replicated_blocks: u64,
    pub(super) unverified: bool,
    pub(super) below: Vec<Task>,
    pub(super) skipped: Skipped,
    /// The path and the error of each entry that could not be copied.
    pub(super) failed: Vec<(String, Failure)>,
}

impl Done {
    /// Returns the result for one file or link. If `copied` is false, the existing destination was kept.
    pub(super) fn entry(copied: bool) -> Self {
        Self {
            files: u64::from(copied),
            already_there: u64::from(!copied),
            ..Self::default()
        }
    }

    /// Records a pipe, socket or device in a tree as skipped and as a failure.
    pub(super) fn skip_special(&mut self, special: &Location) {
        self.skipped.count(Kind::Special);
        self.failed.push((special.shown(), special.special()));
    }
}

/// The totals and failures of a whole copy. `--json` prints this struct.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    files: u64,
    directories: u64,
    bytes: u64,
    seconds: f64,
    bytes_per_second: f64,
    under_replicated_blocks: u64,
    /// The number of downloaded files that have no checksum of their whole content.
    unverified_files: u64,
    already_there: u64,
    skipped: Skipped,
    failed: Vec<Problem>,
    /// Whether the copy stopped early.
    pub(super) stopped: bool,
    /// The number of files that were already up to date. Only `sync` sets this field and `deleted`.
    #[serde(skip_serializing_if = "Option::is_none")]
    unchanged: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
    #[serde(skip)]
    exit: Option<Exit>,
}

impl Report {
    pub(super) fn add(&mut self, done: Done, waiting: &mut Vec<Task>) {
        self.files += done.files;
        self.directories += done.directories;
        self.already_there += done.already_there;
        self.bytes += done.bytes;
        self.under_replicated_blocks += done.under_replicated_blocks;
        self.unverified_files += u64::from(done.unverified);
        self.skipped.add(done.skipped);
        waiting.extend(done.below);
        for (path, failure) in done.failed {
            self.fail(path, &failure);
        }
    }

    pub(super) fn fail(&mut self, path: String, failure: &Failure) {
        self.exit.get_or_insert(failure.exit());
        self.failed.push(Problem::new(path, failure));
        self.stopped |= failure.is_cluster_unavailable();
    }

    /// Records a failure like `fail`. If the server's message identifies the destination `to` by inode, the message is
    /// rewritten to show the path.
    pub(super) fn fail_at(&mut self, path: String, to: &Location, failure: &Failure) {
        self.fail(path, failure);
        if let (Location::Remote(place), Some(problem)) = (to, self.failed.last_mut()) {
            problem.message = place.explain(&problem.message);
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Prints the result of `sync`.
    pub(super) fn synced(mut self, out: &mut Output, rate: Rate, unchanged: u64, deleted: u64) -> Exit {
        (self.unchanged, self.deleted) = (Some(unchanged), Some(deleted));
        self.print(out, rate)
    }

    /// Prints the result. Returns the exit code of the first failure.
    pub(super) fn print(mut self, out: &mut Output, rate: Rate) -> Exit {
        (self.seconds, self.bytes_per_second) = (rate.seconds, rate.bytes_per_second);
        let exit = self.exit.unwrap_or(Exit::Ok);
        if out.json() {
            out.document(&self);
            return exit;
        }
        for Problem { path, message, .. } in &self.failed {
            let message = message.strip_prefix(&format!("{path}: ")).unwrap_or(message);
            out.remark(printable(&format!("{path}: {message}")));
        }
        if self.stopped {
            out.remark("stopped: the MetaServers do not answer");
        }
        content::remark_on_replicas(out, self.under_replicated_blocks);
        if self.unverified_files > 0 {
            let files = counted(self.unverified_files, "file", "files");
            out.note(format!("{files}: {UNVERIFIED}"));
        }
        let Report {
            files,
            directories,
            bytes,
            ..
        } = self;
        let files = counted(files, "file", "files");
        let directories = counted(directories, "directory", "directories");
        out.summary(format!("{files}, {directories}, {bytes} bytes {rate}"));
        if self.already_there > 0 {
            let files = counted(self.already_there, "file", "files");
            out.summary(format!("{files} existed already"));
        }
        if let (Some(unchanged), Some(deleted)) = (self.unchanged, self.deleted) {
            let unchanged = counted(unchanged, "file was", "files were");
            let deleted = counted(deleted, "entry was", "entries were");
            out.summary(format!("{unchanged} the same, {deleted} deleted"));
        }
        if let Some(skipped) = self.skipped.sentence() {
            out.summary(skipped);
        }
        if !self.failed.is_empty() {
            out.summary(format!("{} not copied", self.failed.len()));
        }
        exit
    }
}
