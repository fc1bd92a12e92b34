//! Copies and restores directory trees inside the cluster. No file content is transferred, because a copy shares the
//! blocks of its source. The command line and the console use this module; begin with [`Plan`].
//! [`Restore`] chooses the moment of a restore and runs its plans, and [`Changes`] finds what has changed below a folder.
//!
//! A tree can be too large to change in one atomic request. So a [`Plan`] walks the source at one fixed moment, and
//! chooses an [`Action`] for each name. [`Plan::preview`] and [`Plan::apply`] make the same walk and the same
//! decisions.
//!
//! # How a restore works
//!
//! A restore lists each directory at the chosen moment and in the present, side by side, and changes only the names
//! that differ. For example, restoring `/reports` to noon:
//!
//! | name | at noon | now | action |
//! |---|---|---|---|
//! | `a.txt` | version 1 | version 1 | keep |
//! | `b.txt` | version 1 | version 2 | replace with version 1 |
//! | `c.txt` | version 1 | missing | create |
//! | `d.txt` | missing | version 1 | delete if `deletes` is set, otherwise keep |
//!
//! A deleted directory is undeleted if possible, instead of being copied, so that it keeps its versions and its quota.
//! It comes back as it was when it was deleted, and entries that were added to it after the chosen moment are then
//! removed again. Those entries must not be exposed through S3 in the meantime. A bucket with access settings therefore
//! denies all requests until the restore ends, and a directory inside such a bucket is copied instead.
//!
//! A restore is not atomic: other clients can see it half done, and it can fail midway. These invariants make that
//! safe:
//!
//! - It creates and replaces first. It deletes added names last, only if asked to, and only if nothing has failed.
//! - Running it again changes only what still differs.
//! - Everything that it replaces or deletes stays in the history.
//!
//! To undo a restore, restore the same path to a moment just before the first restore. In the example, that brings back
//! version 2 of `b.txt` and `d.txt`, and deletes `c.txt`.
//!
//! # Examples
//!
//! ```no_run
//! # use minfs_client::{Client, Moment};
//! use minfs_client::tree::{Mode, Plan};
//! # async fn example(client: Client, noon: Moment) -> minfs_client::Result<()> {
//! let before = client.present_moment("/reports").await?;
//!
//! let mode = Mode::Restore { deletes: true, stand_ins: false };
//! let plan = Plan::new(&client.at(noon), "/reports", "/reports", mode);
//! plan.preview(|step| println!("{:?} {}", step.effect(), step.to.path)).await?;
//! plan.apply(|_| ()).await?.into_result()?;
//!
//! // Undo the restore.
//! let undo = Plan::new(&client.at(before), "/reports", "/reports", mode);
//! undo.apply(|_| ()).await?.into_result()?;
//! # Ok(())
//! # }
//! ```

mod changes;
mod listing;
mod operations;
mod readable;
mod restore;
mod run;
mod selection;
mod sqlite;
mod walk;

use std::sync::Arc;
use std::time::Duration;

pub use self::changes::{Burst, Changes, Effect, Event, PAUSE_MS, user_of};
pub use self::listing::{Listing, Next, Pair, Since, is_folder};
pub use self::restore::{Alternative, Prepared, Restore, Spared};
use self::selection::{Selected, Selection};
pub use self::walk::walk;
use crate::{Client, Error, Kind, Moment, Result, Target, Version};

/// The name prefix of temporary snapshots, which keep the source moment readable while a plan runs.
pub const TEMPORARY_SNAPSHOT: &str = "copying-";

/// Returns whether `snapshot` has the name `copying-UNIX_MS-PID`, with a time more than a week before `now_ms`. No copy
/// runs that long, so its command has crashed.
#[doc(hidden)]
pub fn is_abandoned(snapshot: &str, now_ms: i64) -> bool {
    const WEEK_MS: i64 = 7 * 24 * 3_600_000;
    let numbers = snapshot.strip_prefix(TEMPORARY_SNAPSHOT);
    let Some((begun_ms, pid)) = numbers.and_then(|numbers| numbers.split_once('-')) else {
        return false;
    };
    // A date that a person has typed, such as `copying-2026-01`, has fewer digits.
    let is_generated = begun_ms.len() == 13 && pid.parse::<u32>().is_ok();
    is_generated
        && begun_ms
            .parse()
            .is_ok_and(|begun_ms: i64| begun_ms < now_ms - WEEK_MS)
}

/// The location of an entry in the cluster, both as a target for requests and as a full path.
#[derive(Debug, Clone)]
pub struct TreePath {
    /// The target for changes. After [`Self::entered`], it is relative to a directory's inode, so that no symbolic link
    /// above it is followed.
    pub target: Target,
    /// The normalized absolute path, which is used in messages and for reading the source.
    pub path: String,
}

impl From<&str> for TreePath {
    fn from(path: &str) -> Self {
        let target = path.into();
        let path = path.to_owned();
        TreePath { target, path }
    }
}

impl TreePath {
    /// Returns where a `version` from the timeline of `path` can be read. If its former path is not known, messages name
    /// `path`.
    pub fn of_version(path: &str, version: &Version) -> Self {
        let mut place = TreePath::from(path);
        if version.is_former {
            place.target = version.place();
            if !version.path.is_empty() {
                place.path.clone_from(&version.path);
            }
        }
        place
    }

    /// Returns this location addressed by inode. `directory` must be the inode of the directory that is at this path.
    pub fn entered(&self, directory: u64) -> Self {
        let path = String::new();
        TreePath {
            target: Target { directory, path },
            path: self.path.clone(),
        }
    }

    /// Returns the location of the entry `name` in this directory.
    pub fn child(&self, name: &str) -> Self {
        let join = |above: &str| match above {
            "" => name.to_owned(),
            above => format!("{}/{name}", above.trim_end_matches('/')),
        };
        let directory = self.target.directory;
        let path = join(&self.target.path);
        TreePath {
            target: Target { directory, path },
            path: join(&self.path),
        }
    }

    /// Makes a server's error message readable, by replacing its reference to a directory inode with the full path.
    pub fn explain(&self, message: &str) -> String {
        let Target { directory, path } = &self.target;
        message.replace(&format!("{path} in directory {directory}"), &self.path)
    }
}

/// The kind of work that a [`Plan`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Copies a tree. Bucket policies, ACLs and bucket settings are not copied.
    Copy {
        /// Whether existing files at the destination are replaced. Otherwise they are kept.
        replaces: bool,
        /// Whether existing directories at the destination get the mode, owner and modification time of their source.
        merges: bool,
    },
    /// Returns a tree to the state that it had at an earlier moment.
    Restore {
        /// Whether entries that were added after the restored moment are deleted.
        deletes: bool,
        /// Whether a file is restored even if the history has discarded its exact version, by using a later version (a
        /// [stand-in](Moment::stand_in)).
        stand_ins: bool,
    },
    /// Undoes a delete. The plan's moment must be the moment immediately before that delete.
    Undelete,
}

/// What a [`Plan`] does with one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The entry is left as it is.
    Keep,
    /// The entry is missing at the destination, and is copied or undeleted.
    Create,
    /// The existing entry gets the content or the attributes of its source.
    Replace,
    /// The entry is deleted, with everything below it.
    Delete,
    /// The entry differs from its source, but is left as it is. Either the exact source version has expired, or
    /// replacing the entry would delete something that was added later.
    Skip,
}

impl Action {
    /// Returns the words that describe this action to the user of a restore.
    pub fn word(self) -> &'static str {
        match self {
            Action::Keep => "keep",
            Action::Create => "bring back",
            Action::Replace => "revert",
            Action::Delete => "delete",
            Action::Skip => "skip",
        }
    }
}

/// One entry that a [`Plan`] visits, and the action that was chosen for it.
#[derive(Clone, Debug)]
pub struct Step {
    /// The location of the source entry.
    pub from: TreePath,
    /// The location of the destination entry.
    pub to: TreePath,
    /// The entries at the source and at the destination. A copy includes the destination only if a directory already
    /// exists there.
    pub pair: Pair,
    /// The step for the parent directory. In a restore, this chain continues above the restored tree, up to the root.
    pub above: Option<Arc<Step>>,
    action: Action,
    /// Set if the entry came back as part of an undeleted directory. It is the last moment before that directory was
    /// deleted.
    undeleted: Option<Moment>,
    /// Whether this is an ancestor of the restored tree. A missing ancestor is recreated without its other content.
    is_parent: bool,
    /// Whether the entry is in a directory that came back whole in one step, so that the plan only reports it.
    is_only_reported: bool,
}

impl Step {
    /// Returns the net effect on this entry, compared with the state before the plan ran.
    pub fn effect(&self) -> Action {
        match (self.undeleted.is_some(), self.pair.then()) {
            (false, _) => self.action,
            (true, Some(_)) => Action::Create,
            (true, None) => Action::Keep,
        }
    }

    /// Returns this step, followed by the steps of its ancestor directories.
    pub fn and_above(&self) -> impl Iterator<Item = &Step> {
        std::iter::successors(Some(self), |step| step.above.as_deref())
    }

    fn into_undeleted(self, at: Moment) -> Step {
        let undeleted = Some(at);
        Step { undeleted, ..self }
    }

    /// Returns whether an existing file is replaced by a file that has content.
    fn replaces_content(&self) -> bool {
        let Pair::Both(then, now) = &self.pair else {
            return false;
        };
        self.action == Action::Replace
            && (then.kind(), now.kind()) == (Kind::File, Kind::File)
            && then.size > 0
    }

    /// Returns whether a directory replaces a non-directory, or the other way round.
    fn changes_kind(&self) -> bool {
        matches!(&self.pair, Pair::Both(then, now) if is_folder(then) != is_folder(now))
    }
}

/// What a [`Plan`] has done, or would do. The numbers count entries, including the entries below a deleted directory.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The number of entries that were copied or undeleted ([`Action::Create`]).
    pub created: u64,
    /// The number of entries whose content or attributes were replaced ([`Action::Replace`]).
    pub replaced: u64,
    /// The number of entries that were deleted ([`Action::Delete`]).
    pub deleted: u64,
    /// The number of entries that differ but were left unchanged ([`Action::Skip`]).
    pub skipped: u64,
    /// The number of source files for which only a later version, a [stand-in](Moment::stand_in), was available.
    pub stand_ins: u64,
    /// The paths of the buckets that are restored without the older versions of their objects.
    pub without_versions: Vec<String>,
    /// The paths of deleted buckets that are restored with different access settings than they had when they were
    /// deleted. The restored settings also apply to object versions that were written after the restored moment.
    pub with_other_access: Vec<String>,
    /// The path and the error of each failure.
    pub failed: Vec<(String, Error)>,
    /// Whether the preview stopped early because it reached [`Plan::time_limit`].
    pub is_cut: bool,
    /// Whether a huge directory came back whole in one step, and only a part of its entries was counted and reported.
    pub is_counted_in_part: bool,
}

impl Summary {
    fn add(&mut self, other: Summary) {
        self.created += other.created;
        self.replaced += other.replaced;
        self.deleted += other.deleted;
        self.skipped += other.skipped;
        self.stand_ins += other.stand_ins;
        self.without_versions.extend(other.without_versions);
        self.with_other_access.extend(other.with_other_access);
        self.failed.extend(other.failed);
        self.is_cut |= other.is_cut;
        self.is_counted_in_part |= other.is_counted_in_part;
    }

    /// Returns this summary if no entry has failed.
    ///
    /// # Errors
    /// Returns the first error in [`Self::failed`].
    pub fn into_result(self) -> Result<Self> {
        match self.failed.first() {
            Some((_, error)) => Err(error.clone()),
            None => Ok(self),
        }
    }
}

/// A copy or restore of a directory tree, which can be previewed or applied. The [module documentation](self) explains
/// how a restore works.
///
/// # Examples
///
/// Copy a directory tree:
///
/// ```no_run
/// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use minfs_client::tree::{Mode, Plan};
///
/// let mode = Mode::Copy { replaces: false, merges: false };
/// let plan = Plan::new(&client, "/reports", "/reports-copy", mode);
/// let summary = plan.apply(|step| println!("{}", step.to.path)).await?.into_result()?;
/// println!("copied {} entries", summary.created);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct Plan<'a> {
    /// The moment at which the source is read. With [`Moment::PRESENT`], the plan uses the latest change at the time
    /// that it starts. A caller that copies the present may instead set the moment of a fresh snapshot.
    pub at: Moment,
    /// A filter for entries. If it returns `false`, the entry and everything below it is left out.
    pub includes: &'a (dyn Fn(&Step) -> bool + Sync),
    /// The longest time that a preview may run. [`Self::apply`] ignores it.
    pub time_limit: Option<Duration>,
    /// Whether a preview checks rights and quotas by sending its first changes in a request that the servers always
    /// roll back.
    pub tries: bool,
    /// For how long [`Self::apply`] reads each version before it restores that version over a file. A version that cannot
    /// be read then replaces no readable file. The default is zero, and [`Duration::MAX`] reads all of them.
    pub verify_for: Duration,
    /// Whether a copy keeps the owners of its source, as a restore does. By default, it is owned as with [`Client::copy`].
    pub keeps_owners: bool,
    client: Client,
    from: TreePath,
    to: TreePath,
    mode: Mode,
    /// Whether a restore goes to another path, where its entries are copies without the ACLs and settings of their sources.
    is_copy: bool,
    /// Whether the moment is the stamp of a change, and not a time that a wrong clock could falsify.
    is_exact: bool,
    /// Whether a restore leaves all existing entries as they are.
    only_missing: bool,
    /// Whether a restore may undelete a directory, instead of copying it.
    undeletes: bool,
    /// Whether the plan's path is only a part of the directory that is being restored.
    is_part: bool,
    selection: Option<Arc<Selection>>,
}

impl Plan<'_> {
    /// Creates a plan that makes `to` match `from`, read at the moment of the client `source`. Both paths must be
    /// normalized. For a restore, `from` is the path that the entry had at that moment. No request is sent yet.
    pub fn new(source: &Client, from: impl Into<TreePath>, to: impl Into<TreePath>, mode: Mode) -> Self {
        Plan {
            at: source.moment(),
            includes: &|_| true,
            time_limit: None,
            tries: true,
            verify_for: Duration::ZERO,
            keeps_owners: false,
            client: source.clone(),
            from: from.into(),
            to: to.into(),
            mode,
            is_copy: false,
            is_exact: false,
            only_missing: false,
            undeletes: true,
            is_part: false,
            selection: None,
        }
    }

    /// Walks the tree without changing anything, and calls `observe` for each step. A directory is reported before its
    /// content.
    ///
    /// # Errors
    /// Fails if the source cannot be read, or if an ancestor of a restored path has been replaced, for example by a
    /// symbolic link.
    pub async fn preview(&self, observe: impl FnMut(&Step)) -> Result<Summary> {
        run::run(self, true, observe).await
    }

    /// Carries out the plan, and calls `observe` for each completed step. If an entry fails, the plan continues with
    /// the other entries.
    ///
    /// # Errors
    /// Fails if the source cannot be read, or if an ancestor of a restored path has been replaced. Failures of
    /// individual entries are not returned as errors, but listed in [`Summary::failed`].
    pub async fn apply(&self, observe: impl FnMut(&Step)) -> Result<Summary> {
        run::run(self, false, observe).await
    }

    fn restores(&self) -> bool {
        !matches!(self.mode, Mode::Copy { .. })
    }

    /// Returns whether the entries come back as themselves, with their ACLs and settings.
    fn brings_back(&self) -> bool {
        self.restores() && !self.is_copy
    }

    /// Returns the path of the destination `to` as a key of the selection.
    fn key<'t>(&self, to: &'t TreePath) -> &'t str {
        let below = to.path.strip_prefix(self.to.path.trim_end_matches('/'));
        below.filter(|below| *below != "/").unwrap_or_default()
    }

    fn selected(&self, step: &Step) -> Option<&Selected> {
        self.selection.as_ref()?.0.get(self.key(&step.to))
    }

    /// Returns whether the directory of `step` may come back with all that it had at its deletion.
    fn may_undelete(&self, step: &Step) -> bool {
        let is_wanted = self.selection.is_none() || self.selected(step).is_some();
        self.brings_back() && self.undeletes && is_wanted && !step.is_parent
    }

    /// Returns whether the entry of `step` was missing when it was selected, and has come back with a directory since.
    fn has_met_undeleted(&self, step: &Step) -> bool {
        let is_there = matches!(step.effect(), Action::Keep | Action::Replace);
        is_there && self.selected(step).is_some_and(|selected| selected.is_missing)
    }

    fn decide(&self, at: Moment, pair: &Pair, is_undeleted: bool) -> Action {
        let (deletes, stand_ins) = match self.mode {
            _ if is_undeleted => (true, true),
            Mode::Restore { deletes, stand_ins } => (deletes, stand_ins),
            Mode::Copy { .. } | Mode::Undelete => (false, false),
        };
        let keeps_all = self.only_missing && !is_undeleted;
        match (pair, self.mode) {
            (Pair::Then(_), _) => Action::Create,
            (Pair::Both(then, now), _) if keeps_all && is_folder(then) && !is_folder(now) => Action::Skip,
            _ if keeps_all => Action::Keep,
            (Pair::Now(_), _) if deletes => Action::Delete,
            (Pair::Both(..), Mode::Copy { merges: true, .. }) => Action::Replace,
            (Pair::Now(_), _) | (_, Mode::Copy { .. }) => Action::Keep,
            _ if pair.since() == Since::Same => Action::Keep,
            (Pair::Both(then, _), _) if !stand_ins && at.stand_in(then).is_some() => Action::Skip,
            (Pair::Both(then, now), _) if !deletes && !is_folder(then) && now.files > 0 => Action::Skip,
            (Pair::Both(then, now), _) if !deletes && is_folder(then) && now.kind() == Kind::File => {
                Action::Skip
            }
            (Pair::Both(..), _) => Action::Replace,
        }
    }
}
