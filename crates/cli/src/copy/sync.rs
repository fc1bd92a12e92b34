//! `sync`: makes one directory equal to another one, and copies only what differs.
//!
//! Copies keep the modification time, so a file with the same size and time is the same file. That is also why an
//! interrupted run can be repeated: it goes on with what is missing.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::PoisonError;

use clap::Args;
use minfs_client::files::{TransferError, md5_of};
use minfs_client::proto::v1::Delete;
use minfs_client::{AttributeChange, Client, Error, Operation};
use serde_json::json;

use super::{AtOnce, Copying, Existing, Found, Location, PathArgument, Report, Task};
use crate::arguments::REMOTE;
use crate::batch::MAX_CHANGES;
use crate::local::{self, Kind};
use crate::moment::At;
use crate::nodes::target;
use crate::output::{Output, printable};
use crate::progress::Progress;
use crate::transfer::{self, local_failure};
use crate::{Exit, Failure, walk};

/// The arguments of `sync`.
#[derive(Debug, Args)]
pub(crate) struct Sync {
    /// Compare the content of files by MD5, not their modification times
    #[arg(short, long)]
    checksum: bool,
    /// Delete what is in DESTINATION and not in SOURCE
    #[arg(long)]
    delete: bool,
    /// Only show what would be done
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    at_once: AtOnce,
    #[command(flatten)]
    at: At,
    /// The directory to copy from
    pub(crate) source: OsString,
    /// The directory that gets the same content; it is created if it is missing
    pub(crate) destination: OsString,
}

/// Two directories that should have the same content. Both exist.
struct Pair {
    from: Location,
    to: Location,
    /// The attributes that the destination should have.
    attributes: AttributeChange,
    /// It has them. But each change in a directory changes its time.
    has_them: bool,
}

impl Pair {
    fn new(from: Location, to: Location, new: Found, old: &Found) -> Self {
        Self {
            from,
            to,
            has_them: same_attributes(&new, old),
            attributes: new.attributes,
        }
    }
}

/// What has to be done in some directories.
#[derive(Default)]
struct Plan {
    copies: Vec<Task>,
    deletes: Vec<Location>,
    /// The attributes of files and directories that exist.
    attributes: Vec<(Location, AttributeChange)>,
    unchanged: u64,
    failed: Vec<(String, Failure)>,
}

impl Sync {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let (from, to) = (
            PathArgument::parse(&self.source)?,
            PathArgument::parse(&self.destination)?,
        );
        if from.location.is_local() && to.location.is_local() {
            let message = format!("one of the directories must be in the cluster: write it as {REMOTE}/path");
            return Err(Failure::Usage(message));
        }
        let jobs = self.at_once.large();
        let source = transfer::files(&self.at.client(client).await?, jobs);
        let files = transfer::files(client, jobs);
        let copying = Copying::new(
            &source,
            &files,
            Existing::Replace,
            self.at_once,
            Progress::new(out),
        );
        let (from, to) = (from.location, to.location);
        let found = from
            .stat(source.client(), true)
            .await?
            .ok_or_else(|| from.missing())?;
        if found.kind != Kind::Directory {
            return Err(from.not_a_directory());
        }
        let plan = match to.stat(client, true).await? {
            Some(there) if there.kind == Kind::Directory => {
                let root = Pair::new(from, to, found, &there);
                self.compare_trees(&copying, root).await?
            }
            Some(_) => return Err(to.not_a_directory()),
            None => Plan {
                copies: vec![task(from, to, found)],
                ..Plan::default()
            },
        };
        match self.dry_run {
            true => Ok(show(out, plan)),
            false => perform(copying, out, plan).await,
        }
    }

    /// Compares everything before the first change, with many directories at once.
    async fn compare_trees(&self, copying: &Copying<'_>, root: Pair) -> Result<Plan, Failure> {
        let mut plan = Plan::default();
        let visit = |pair: Pair| async move {
            let shown = pair.from.shown();
            match self.compare(copying, pair).await {
                Err(failure) if !failure.is_cluster_unavailable() => {
                    let failed = vec![(shown, failure)];
                    let plan = Plan {
                        failed,
                        ..Plan::default()
                    };
                    Ok((plan, Vec::new()))
                }
                compared => compared,
            }
        };
        walk::in_order(root, self.at_once.large() * 4, visit, |found| {
            plan.copies.extend(found.copies);
            plan.deletes.extend(found.deletes);
            plan.attributes.extend(found.attributes);
            plan.unchanged += found.unchanged;
            plan.failed.extend(found.failed);
            ControlFlow::Continue(())
        })
        .await?;
        Ok(plan)
    }

    async fn compare(&self, copying: &Copying<'_>, pair: Pair) -> Result<(Plan, Vec<Pair>), Failure> {
        let Pair { from, to, .. } = &pair;
        let (there, mut here) = futures::try_join!(
            list(copying.source.client(), from),
            list(copying.target.client(), to)
        )?;
        let (mut plan, mut below) = (Plan::default(), Vec::new());
        for (name, new) in there {
            let (from, to) = (from.child(&name), to.child(&name));
            let Some(old) = here.remove(&name) else {
                if new.kind != Kind::Special {
                    plan.copies.push(task(from, to, new));
                }
                continue;
            };
            match (new.kind, old.kind) {
                (Kind::Special, _) => (),
                (Kind::Directory, Kind::Directory) => {
                    below.push(Pair::new(from, to, new, &old));
                }
                (new_kind, old_kind) if (new_kind == Kind::Directory) != (old_kind == Kind::Directory) => {
                    if self.delete {
                        plan.deletes.push(to.clone());
                        plan.copies.push(task(from, to, new));
                    } else {
                        let message = format!("{} has another type (--delete replaces it)", to.shown());
                        let failure = Error::AlreadyExists(message).into();
                        plan.failed.push((from.shown(), failure));
                    }
                }
                _ if self.has_same_content(&from, &new, &to, &old).await? => {
                    plan.unchanged += 1;
                    // A change of a link's attributes would change what it points to.
                    if new.kind == Kind::File && !same_attributes(&new, &old) {
                        plan.attributes.push((to, new.attributes));
                    }
                }
                _ => {
                    // A download keeps the permissions of the file that it replaces.
                    if new.kind == Kind::File {
                        plan.attributes.push((to.clone(), new.attributes.clone()));
                    }
                    plan.copies.push(task(from, to, new));
                }
            }
        }
        if self.delete {
            plan.deletes.extend(here.keys().map(|name| to.child(name)));
        }
        if !pair.has_them || !plan.copies.is_empty() || !plan.deletes.is_empty() {
            plan.attributes.push((pair.to, pair.attributes));
        }
        Ok((plan, below))
    }

    async fn has_same_content(
        &self,
        from: &Location,
        new: &Found,
        to: &Location,
        old: &Found,
    ) -> Result<bool, Failure> {
        if new.kind != old.kind || new.link_to != old.link_to {
            return Ok(false);
        }
        if new.kind == Kind::Symlink {
            return Ok(true);
        }
        if new.size != old.size {
            return Ok(false);
        }
        if !self.checksum {
            return Ok(new.attributes.mtime_ms == old.attributes.mtime_ms);
        }
        let digest = async |location: &Location, found: &Found| match location {
            Location::Local(path) => md5_of(path).await,
            Location::Remote(_) => Ok::<_, TransferError>(found.md5.clone()),
        };
        let (new, old) = (digest(from, new).await?, digest(to, old).await?);
        Ok(!new.is_empty() && new.eq_ignore_ascii_case(&old))
    }
}

/// Whether permissions and modification times are the same. Local files get only the lower nine permission bits.
fn same_attributes(one: &Found, other: &Found) -> bool {
    let attributes = |found: &Found| {
        let attributes = &found.attributes;
        (attributes.mode.map(|mode| mode & 0o777), attributes.mtime_ms)
    };
    attributes(one) == attributes(other)
}

fn task(from: Location, to: Location, found: Found) -> Task {
    Task {
        from,
        to,
        kind: found.kind,
        found: Some(found),
        rest: None,
    }
}

async fn list(client: &Client, directory: &Location) -> Result<BTreeMap<String, Found>, Failure> {
    match directory {
        Location::Remote(path) => {
            let nodes = client.list(path).await?.into_iter();
            Ok(nodes.map(|node| (node.name.clone(), Found::from(node))).collect())
        }
        Location::Local(path) => {
            let listing = local::read_directory(path.clone()).await;
            let listing = listing.map_err(|error| local_failure(path, error))?;
            let mut found = BTreeMap::new();
            for (name, _) in listing.entries {
                // A file that was deleted meanwhile is not there.
                if let Some(there) = directory.child(&name).stat(client, false).await? {
                    found.insert(name, there);
                }
            }
            Ok(found)
        }
    }
}

/// Prints what would be done.
fn show(out: &mut Output, plan: Plan) -> Exit {
    let shown = |locations: Vec<Location>| locations.iter().map(Location::shown).collect::<Vec<_>>();
    let copies = shown(plan.copies.into_iter().map(|task| task.to).collect());
    let deletes = shown(plan.deletes);
    let exit = plan
        .failed
        .first()
        .map_or(Exit::Ok, |(_, failure)| failure.exit());
    if out.json() {
        let failed = plan.failed.iter().map(|(_, failure)| failure.to_string());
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
    for (_, failure) in &plan.failed {
        out.remark(printable(&failure.to_string()));
    }
    out.line(format!("{} files are the same", plan.unchanged));
    exit
}

async fn perform(copying: Copying<'_>, out: &mut Output, plan: Plan) -> Result<Exit, Failure> {
    let mut report = Report::default();
    for (path, failure) in plan.failed {
        report.fail(path, &failure);
    }
    let deleted = delete_all(copying.target.client(), plan.deletes, &mut report).await;
    for task in &plan.copies {
        copying
            .progress
            .expect(task.found.as_ref().map_or(0, |found| found.size));
    }
    // Those of directories above come first, and are set last.
    let directories = &copying.directories;
    *directories.lock().unwrap_or_else(PoisonError::into_inner) = plan.attributes;
    copying.run(plan.copies.into(), &mut report).await;
    let rate = copying.progress.finish(report.bytes());
    let exit = report.synced(out, rate, plan.unchanged, deleted);
    Ok(exit)
}

/// Returns how many were deleted.
async fn delete_all(client: &Client, locations: Vec<Location>, report: &mut Report) -> u64 {
    let (mut deleted, mut remote) = (0, Vec::new());
    for location in locations {
        match &location {
            Location::Remote(path) => remote.push(path.clone()),
            Location::Local(path) => match delete_local(path).await {
                Ok(()) => deleted += 1,
                Err(error) => report.fail(location.shown(), &local_failure(path, error)),
            },
        }
    }
    for paths in remote.chunks(MAX_CHANGES) {
        let delete = |path: &String| {
            let target = Some(target(path)?);
            Ok(Operation::Delete(Delete {
                target,
                recursive: true,
            }))
        };
        let results = match paths.iter().map(delete).collect::<Result<_, Error>>() {
            Ok(deletes) => client.change_each(deletes).await,
            Err(error) => Err(error),
        };
        let results = results.unwrap_or_else(|error| vec![Err(error); paths.len()]);
        for (path, result) in paths.iter().zip(results) {
            match result {
                Ok(_) => deleted += 1,
                Err(error) => report.fail(format!("{REMOTE}{path}"), &error.into()),
            }
        }
    }
    deleted
}

async fn delete_local(path: &Path) -> std::io::Result<()> {
    match tokio::fs::symlink_metadata(path).await?.is_dir() {
        true => tokio::fs::remove_dir_all(path).await,
        false => tokio::fs::remove_file(path).await,
    }
}
