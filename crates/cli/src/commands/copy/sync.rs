//! `minfs sync`: makes one directory equal to another one, and copies only what differs.
//!
//! Reading every file on both sides would cost as much as copying it. So every copy gets the modification time of its
//! source, and a later run assumes that a file with the same size and modification time has the same content.
//!
//! A run has two phases. First, `compare.rs` lists both trees, several directories at a time, matches the entries by
//! name, and builds a `SyncPlan`. A directory that exists only in the source becomes a single copy task. `--dry-run` prints
//! the plan and stops. For example:
//!
//! ```text
//! name     source            destination       plan
//! a.txt    5 bytes, 10:00    5 bytes, 10:00    nothing
//! b.txt    5 bytes, 11:00    5 bytes, 10:00    copy
//! c.sh     mode 755          same, mode 644    change the mode only
//! new/     directory         -                 copy the whole tree
//! old.txt  -                 file              delete, but only with --delete
//! x        file              directory         error; with --delete, delete and then copy
//! ```
//!
//! Second, `perform` executes the plan in this order:
//!
//! 1. It restricts the permissions of directories, so that new files never appear in a directory that is more open than
//!    its source.
//! 2. It updates the attributes of files whose content is unchanged.
//! 3. It deletes entries, which frees the names of the entries that change their type.
//! 4. It copies the new and changed entries.
//! 5. It gives the directories their final attributes, because steps 3 and 4 changed their modification times.
//!
//! Invariant: an entry is never deleted just because its source could not be read. The command keeps no state between
//! runs; after an interruption, the next comparison finds the remaining work.
//!
//! Trade-offs: a change that preserves both size and modification time goes unnoticed, unless `--checksum` compares MD5
//! digests instead. A changed file is copied as a whole. The plan stays in memory, and grows with the number of
//! differences.

use std::ffi::OsString;

use clap::{ArgAction, Args};
use futures::{StreamExt, stream};
use minfs_client::proto::v1::Delete;
use minfs_client::{Client, Error, Moment, Operation};
use serde_json::json;

use super::compare::{Comparison, Pair, SyncPlan};
use super::local_tree::{self, blocking};
use super::{AtOnce, Copying, DestinationState, Existing, Location, PathArgument, Patterns, Report, Task};
use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::REMOTE;
use crate::shared::failure::{Exit, Failure};
use crate::shared::local::Kind;
use crate::shared::remote::real_path::below;
use crate::shared::terminal::output::{Output, counted, join, printable};
use crate::shared::terminal::progress::Progress;

/// Make a directory equal to another one, and copy only what differs
///
/// At least one of the directories must be in the cluster; write it as minfs:/path. The content of SOURCE goes into
/// DESTINATION. A file is skipped if it has the same size and modification time on both sides. To resume after an
/// interruption, run the command again.
///
/// Modes, modification times and symbolic links are preserved, and so are owners when you run the command as root.
/// Symbolic links below DESTINATION are never followed. The exit code is 0 only if there was no error for any file.
#[derive(Debug, Args)]
pub(crate) struct Sync {
    /// Compare the content of files by MD5, not their modification times
    #[arg(short, long)]
    checksum: bool,
    /// Delete entries in DESTINATION that do not exist in SOURCE. Entries that match --exclude are kept
    #[arg(long)]
    delete: bool,
    /// Like --delete, but also delete the entries in DESTINATION that match --exclude
    #[arg(long)]
    delete_excluded: bool,
    #[command(flatten)]
    patterns: Patterns,
    /// Accepted for compatibility with rsync; sync always behaves as if these options were given
    #[arg(short = 'a', long = "archive", short_aliases = ['r', 'l', 'p', 't', 'P'], aliases = ["recursive", "progress"])]
    #[arg(action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    /// Only show what would be done
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    at_once: AtOnce,
    #[command(flatten)]
    at: At,
    /// The directory to copy from
    pub(crate) source: OsString,
    /// The directory to update. It is created if it does not exist
    pub(crate) destination: OsString,
}

impl Sync {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let from = PathArgument::parse(&self.source)?;
        let to = PathArgument::parse(&self.destination)?;
        if from.location.is_local() && to.location.is_local() {
            let message = format!("one of the directories must be in the cluster: write it as {REMOTE}/path");
            return Err(Failure::Usage(message));
        }
        let jobs = self.at_once.large();
        let source = self.at_once.transfers(&self.at.client(client).await?);
        let files = self.at_once.transfers(client);
        let mut copying = Copying::new(
            &source,
            &files,
            Existing::Replace,
            self.at_once,
            Progress::new(out),
        )
        .archiving();
        copying.filter = self.patterns.filter()?;
        let mut from = from.location;
        let to = to.location;
        let new = from.stat_followed(source.client()).await?;
        let new = new.ok_or_else(|| from.missing())?;
        if new.kind != Kind::Directory {
            return Err(from.not_a_directory());
        }
        if let (Location::Remote(from), Location::Remote(to)) = (&mut from, &to) {
            copying.keep_owners_of_administrator().await;
            // Resolve the source path now. It may pass through a link inside the destination, which this sync may
            // delete.
            let real = copying.real_paths.of(source.client(), &from.path, true).await?;
            *from = real.as_str().into();
            if source.client().moment() == Moment::PRESENT {
                let to = copying.real_paths.of(client, &to.path, true).await?;
                self.check_overlap(client, &real, &to).await?;
            }
        }
        let plan = match to.stat_followed(client).await? {
            Some(old) if old.kind == Kind::Directory => {
                let comparison = Comparison {
                    copying: &copying,
                    checksum: self.checksum,
                    delete: self.deletes(),
                    delete_excluded: self.delete_excluded,
                    dry_run: self.dry_run,
                };
                let to = to.held().await?;
                let way = String::new();
                comparison
                    .trees(
                        Pair {
                            from,
                            to,
                            new,
                            old,
                            way,
                        },
                        jobs * 4,
                    )
                    .await?
            }
            Some(_) => return Err(to.not_a_directory()),
            None => SyncPlan {
                copies: vec![Task::new(
                    from,
                    to.itself().held().await?,
                    new,
                    DestinationState::Unknown,
                )],
                ..SyncPlan::default()
            },
        };
        if self.dry_run {
            Ok(show(out, plan))
        } else {
            Ok(perform(copying, out, plan).await)
        }
    }

    fn deletes(&self) -> bool {
        self.delete || self.delete_excluded
    }

    /// Fails if `from` and `to` are nested so that the sync would delete or overwrite its own source. Both paths must
    /// be free of symbolic links.
    async fn check_overlap(&self, client: &Client, from: &str, to: &str) -> Result<(), Failure> {
        let why = match (below(from, to), below(to, from)) {
            (Some(_), _) if self.deletes() => {
                format!("--delete would delete the source: {from} is inside {to}")
            }
            (_, Some(_)) if self.deletes() => {
                format!("--delete would delete in the source: {to} is inside {from}")
            }
            (Some(way), _) => match client.stat_link(join(from, way).as_str()).await {
                Ok(_) => format!("{} would be copied over the source {from}", join(from, way)),
                Err(Error::NotFound(_)) => return Ok(()),
                Err(error) => return Err(error.into()),
            },
            (None, _) => return Ok(()),
        };
        Err(Failure::Usage(why))
    }
}

/// Prints the planned deletions and copies for `--dry-run`.
fn show(out: &mut Output, plan: SyncPlan) -> Exit {
    let shown = |locations: Vec<Location>| locations.iter().map(Location::shown).collect::<Vec<_>>();
    let copies = shown(plan.copies.into_iter().map(|task| task.to).collect());
    let deletes = shown(plan.deletes.into_iter().map(|(to, _)| to).collect());
    let failed = plan.problems.failed;
    let exit = failed.first().map_or(Exit::Ok, |(_, failure)| failure.exit());
    if out.json() {
        let failed = failed.iter().map(|(_, failure)| failure.to_string());
        let failed: Vec<String> = failed.collect();
        out.document(&json!({
            "copy": copies, "delete": deletes, "unchanged": plan.unchanged, "failed": failed,
        }));
        return exit;
    }
    for (what, paths) in [("delete", deletes), ("copy", copies)] {
        for path in paths {
            out.line(printable(&format!("{what} {path}")));
        }
    }
    for (_, failure) in &failed {
        out.remark(printable(&failure.to_string()));
    }
    let unchanged = counted(plan.unchanged, "file is", "files are");
    out.summary(format!("{unchanged} the same"));
    exit
}

async fn perform(copying: Copying<'_>, out: &mut Output, plan: SyncPlan) -> Exit {
    let mut report = Report::default();
    report.add(plan.problems, &mut Vec::new());
    // Restrict the permissions of directories first, so that new files never appear in a directory that is more open
    // than its source.
    let prepared = stream::iter(&plan.directories).map(async |pair| {
        let prepared = copying.prepare(&pair.to, Some(pair.old.mode), &pair.new).await;
        (&pair.to, prepared)
    });
    let mut prepared = prepared.buffered(copying.jobs);
    while !report.stopped
        && let Some((to, result)) = prepared.next().await
    {
        if let Err(failure) = result {
            report.fail(to.shown(), &failure);
        }
    }
    copying.change_files(plan.files, &mut report).await;
    let deleted = delete_all(&copying, plan.deletes, &mut report).await;
    for task in &plan.copies {
        copying.progress.expect(task.found.size);
    }
    copying.run(plan.copies.into(), &mut report).await;
    let rate = copying.progress.finish(report.bytes());
    report.synced(out, rate, plan.unchanged, deleted)
}

/// Deletes `entries` recursively, and returns how many of them were deleted.
async fn delete_all(copying: &Copying<'_>, entries: Vec<(Location, Kind)>, report: &mut Report) -> u64 {
    let mut deleted = 0;
    let mut remote = Vec::new();
    for (location, kind) in entries {
        copying
            .progress
            .detail(|| format!("deleting {}", location.shown()));
        match &location {
            Location::Remote(place) => {
                let delete = Delete {
                    target: Some(place.target.clone()),
                    recursive: true,
                };
                remote.push((Operation::Delete(delete), location));
            }
            Location::Local(local) => match blocking(local, move |it| Ok(local_tree::delete(it, kind))).await
            {
                Ok(Ok(())) => deleted += 1,
                Ok(Err(failure)) | Err(failure) => report.fail(location.shown(), &failure),
            },
        }
    }
    deleted + copying.change_each(remote, report).await
}
