//! Compares two trees for `sync`, and produces the plan of copies, deletions and attribute changes. The header of
//! `sync.rs` explains the algorithm.
//!
//! Invariant: a destination entry is never deleted just because its source could not be read. An excluded entry is
//! deleted only with `--delete-excluded`.

use std::collections::BTreeMap;
use std::io;

use futures::TryStreamExt;
use minfs_client::Error;
use minfs_client::files::{Files, TransferError, md5_of_local};
use minfs_client::tree::walk;

use super::attributes::FileChange;
use super::location::kind_of;
use super::{Copying, DestinationState, Done, EntryInfo, Location, Task};
use crate::shared::failure::Failure;
use crate::shared::local::Kind;

/// The options for comparing a source tree with a destination tree.
pub(super) struct Comparison<'a> {
    pub(super) copying: &'a Copying<'a>,
    pub(super) checksum: bool,
    pub(super) delete: bool,
    pub(super) delete_excluded: bool,
    pub(super) dry_run: bool,
}

/// An entry of the source, and the entry of the same name at the destination.
pub(super) struct Pair {
    pub(super) from: Location,
    pub(super) to: Location,
    pub(super) new: EntryInfo,
    pub(super) old: EntryInfo,
    /// The entry's path from the root of the copy, which the filter matches its patterns against.
    pub(super) way: String,
}

/// The work that makes the destination, or a part of it, equal to the source.
#[derive(Default)]
pub(super) struct SyncPlan {
    pub(super) copies: Vec<Task>,
    pub(super) deletes: Vec<(Location, Kind)>,
    /// The existing destination directories whose entries or attributes will change, parents first.
    pub(super) directories: Vec<Pair>,
    pub(super) files: Vec<FileChange>,
    pub(super) unchanged: u64,
    /// The entries that cannot be copied, with their errors.
    pub(super) problems: Done,
}

impl Comparison<'_> {
    /// Compares everything below two directories, `jobs` directories at once.
    pub(super) async fn trees(&self, root: Pair, jobs: usize) -> Result<SyncPlan, Failure> {
        let mut plan = SyncPlan::default();
        let visit = |pair: Pair| async move {
            let shown = pair.from.shown();
            match self.directories(pair).await {
                Err(failure) if !failure.is_cluster_unavailable() => {
                    let mut plan = SyncPlan::default();
                    plan.problems.failed.push((shown, failure));
                    Ok((plan, Vec::new()))
                }
                compared => compared,
            }
        };
        let mut directories = walk(root, jobs, visit);
        while let Some(found) = directories.try_next().await? {
            plan.copies.extend(found.copies);
            plan.deletes.extend(found.deletes);
            plan.directories.extend(found.directories);
            plan.files.extend(found.files);
            plan.unchanged += found.unchanged;
            plan.problems.failed.extend(found.problems.failed);
            plan.problems.skipped.add(found.problems.skipped);
        }
        Ok(plan)
    }

    /// Compares the entries of two directories. Also returns the pairs of directories among them.
    async fn directories(&self, mut pair: Pair) -> Result<(SyncPlan, Vec<Pair>), Failure> {
        let copying = self.copying;
        pair.to = pair.to.entered(&pair.old);
        if pair.to.is_local() && pair.old.mode & 0o500 != 0o500 && !self.dry_run {
            // The directory's mode does not let its owner list it, so add those permissions first.
            copying.prepare(&pair.to, None, &pair.new).await?;
        }
        let (there, here) = futures::try_join!(
            pair.from.list(copying.source.client()),
            pair.to.list(copying.target.client())
        )?;
        let mut here: BTreeMap<_, _> = here.into_iter().collect();
        let mut plan = SyncPlan::default();
        let mut below = Vec::new();
        for (name, new) in there {
            let way = copying.filter.below(&pair.way, &name);
            if copying.filter.excludes(&way, kind_of(&new)) {
                continue;
            }
            let from = pair.from.child(&name);
            let to = pair.to.child(&name);
            match (new, here.remove(&name).transpose()) {
                (Err(failure), _) | (_, Err(failure)) => plan.problems.failed.push((from.shown(), failure)),
                // Skip a pipe, socket or device only if one side is local. Inside the cluster, the MetaServers can copy
                // it.
                (Ok(new), _) if new.kind == Kind::Special && (from.is_local() || to.is_local()) => {
                    plan.problems.skip_special(&from)
                }
                (Ok(new), Ok(None)) => plan
                    .copies
                    .push(Task::new(from, to, new, DestinationState::Seen(None)).by(way)),
                (Ok(new), Ok(Some(old))) => {
                    let child = Pair {
                        from,
                        to,
                        new,
                        old,
                        way,
                    };
                    if child.new.kind == Kind::Directory && child.old.kind == Kind::Directory {
                        below.push(child);
                    } else {
                        self.entries(child, &mut plan).await;
                    }
                }
            }
        }
        for (name, old) in here.into_iter().filter(|_| self.delete) {
            let to = pair.to.child(&name);
            let way = copying.filter.below(&pair.way, &name);
            match self.unprotected(to.clone(), old, &way).await {
                Ok((deletes, _)) => plan.deletes.extend(deletes),
                Err(failure) if failure.is_cluster_unavailable() => return Err(failure),
                Err(failure) => plan.problems.failed.push((to.shown(), failure)),
            }
        }
        // Adding or deleting an entry changes the directory's modification time, which must then be set again.
        if !self.has_same_attributes(&pair) || !plan.copies.is_empty() || !plan.deletes.is_empty() {
            plan.directories.push(pair);
        }
        Ok((plan, below))
    }

    /// Returns the parts of a destination entry that `--delete` may remove, and whether they cover the whole entry.
    /// Excluded entries are kept, and so are the directories that contain them.
    async fn unprotected(
        &self,
        to: Location,
        old: Result<EntryInfo, Failure>,
        way: &str,
    ) -> Result<(Vec<(Location, Kind)>, bool), Failure> {
        let filter = &self.copying.filter;
        let protects = !self.delete_excluded && !filter.is_empty();
        if protects && filter.excludes(way, kind_of(&old)) {
            return Ok((Vec::new(), false));
        }
        let old = old?;
        let mut deletes = Vec::new();
        let mut is_all = true;
        if protects && old.kind == Kind::Directory {
            let directory = to.entered(&old);
            for (name, found) in directory.list(self.copying.target.client()).await? {
                let way = filter.below(way, &name);
                let (below, is_whole) =
                    Box::pin(self.unprotected(directory.child(&name), found, &way)).await?;
                deletes.extend(below);
                is_all &= is_whole;
            }
        }
        Ok(if is_all {
            (vec![(to, old.kind)], true)
        } else {
            (deletes, false)
        })
    }

    /// Compares two entries that are not both directories.
    async fn entries(&self, pair: Pair, plan: &mut SyncPlan) {
        let same = match self.has_same_content(&pair).await {
            Ok(same) => same,
            Err(error) => return plan.problems.failed.push((pair.from.shown(), error.into())),
        };
        if same && self.has_same_attributes(&pair) {
            plan.unchanged += 1;
            return;
        }
        let Pair {
            from,
            to,
            new,
            old,
            way,
        } = pair;
        match (new.kind, old.kind) {
            // Only a file with a single name is updated in place. For a hard or symbolic link, the update would also
            // affect the file's other names or the link's target.
            (Kind::File, _) if same && !old.has_hard_links => {
                plan.unchanged += 1;
                plan.files.push(FileChange {
                    location: to,
                    attributes: new.attributes(self.copying.owners),
                    version: old.version,
                });
            }
            (Kind::Directory, _) | (_, Kind::Directory) | (Kind::File, Kind::Special) => {
                let why = if self.delete {
                    match self.unprotected(to.clone(), Ok(old), &way).await {
                        Ok((deletes, true)) => {
                            plan.deletes.extend(deletes);
                            return plan
                                .copies
                                .push(Task::new(from, to, new, DestinationState::Seen(None)).by(way));
                        }
                        Ok((_, false)) => "it has what is excluded",
                        Err(failure) => return plan.problems.failed.push((to.shown(), failure)),
                    }
                } else {
                    "--delete replaces it"
                };
                let message = format!("{} has another type ({why})", to.shown());
                let failure = Error::AlreadyExists(message).into();
                plan.problems.failed.push((from.shown(), failure));
            }
            _ => plan.copies.push(Task::new(
                from,
                to,
                new,
                DestinationState::Seen(Some(Box::new(old))),
            )),
        }
    }

    async fn has_same_content(
        &self,
        Pair {
            from, to, new, old, ..
        }: &Pair,
    ) -> Result<bool, TransferError> {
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
            return Ok(new.mtime_ms == old.mtime_ms);
        }
        let digest = async |files: &Files, location: &Location, found: &EntryInfo| match location {
            Location::Local(local) => md5_of_local(local).await,
            // A file has no stored MD5 if a mount wrote it or if it was partly changed, so read it to compute one.
            // Between two cluster paths, copying the file again is cheaper than reading it.
            Location::Remote(place) if found.md5.is_empty() && (from.is_local() || to.is_local()) => {
                let read = files.read_to(&place.path, io::sink(), place.path.as_ref(), &|_| ());
                Ok(read.await?.md5)
            }
            Location::Remote(_) => Ok(found.md5.clone()),
        };
        // An unreadable destination file counts as different, so it is replaced.
        let new = digest(self.copying.source, from, new).await?;
        let old = digest(self.copying.target, to, old).await.unwrap_or_default();
        Ok(!new.is_empty() && new.eq_ignore_ascii_case(&old))
    }

    fn has_same_attributes(&self, Pair { new, old, .. }: &Pair) -> bool {
        new.attributes(self.copying.owners) == old.attributes(self.copying.owners)
    }
}
