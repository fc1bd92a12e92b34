//! Copies and restores trees inside the cluster. No content moves: both files have the same blocks.
//!
//! A [`Plan`] walks the source at one moment, and gives each name an [`Action`]. [`Plan::preview`] and [`Plan::apply`] make the
//! same walk and the same decisions.
//!
//! Invariants of a restore:
//! - It creates first. It deletes last, only if asked, and only if nothing has failed.
//! - A directory that was deleted comes back itself if it can, with its versions and its quota. What it got after the moment goes
//!   again at once. A bucket with access settings is closed until then, and a folder in one comes back as a copy.
//! - What it replaces or deletes stays in the past, so it can be undone. A second run changes nothing.
//!
//! ```no_run
//! # use minfs_client::{Client, Moment};
//! use minfs_client::tree::{Mode, Plan};
//! # async fn example(client: Client, noon: Moment) -> minfs_client::Result<()> {
//! let mode = Mode::Restore { deletes: true, stand_ins: false };
//! let plan = Plan::new(&client.at(noon), "/reports", "/reports", mode);
//! plan.preview(|step| println!("{:?} {}", step.effect(), step.to.path)).await?;
//! plan.apply(|_| ()).await?.into_result()?;
//! # Ok(())
//! # }
//! ```

mod listing;
mod run;

use std::sync::Arc;
use std::time::Duration;

use minfs_proto::object_keys::IMPLICIT;
use minfs_proto::v1::{Copy, Delete, SetAttributes};

pub use self::listing::{Listing, Next, Pair, Since, is_folder};
use self::listing::{has_lost_object, own_attributes};
use crate::{AttributeChange, Client, Error, Kind, Moment, Operation, Result, Target};

/// The beginning of the name of a snapshot that only keeps the moment of a running plan.
pub const TEMPORARY_SNAPSHOT: &str = "copying-";

/// Where something is in the cluster.
#[derive(Debug, Clone)]
pub struct Place {
    /// For changes. Below a directory that was entered, it follows no link.
    pub target: Target,
    /// A clean path: for messages, and to read a source.
    pub path: String,
}

impl From<&str> for Place {
    fn from(path: &str) -> Self {
        let (target, path) = (path.into(), path.to_owned());
        Place { target, path }
    }
}

impl Place {
    /// The directory with this inode, which is at this place now.
    pub fn entered(&self, directory: u64) -> Self {
        let path = String::new();
        Place {
            target: Target { directory, path },
            path: self.path.clone(),
        }
    }

    /// The place of `name` in this directory.
    pub fn child(&self, name: &str) -> Self {
        let join = |above: &str| match above {
            "" => name.to_owned(),
            above => format!("{}/{name}", above.trim_end_matches('/')),
        };
        let (directory, path) = (self.target.directory, join(&self.target.path));
        Place {
            target: Target { directory, path },
            path: join(&self.path),
        }
    }

    /// A message of the servers, with the path in place of the directory's inode.
    pub fn explain(&self, message: &str) -> String {
        let Target { directory, path } = &self.target;
        message.replace(&format!("{path} in directory {directory}"), &self.path)
    }
}

/// What a [`Plan`] is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A copy. It has no policy, no ACL and no bucket settings.
    Copy {
        /// An existing file is replaced. Otherwise it stays.
        replaces: bool,
        /// An existing directory gets the mode, the owner and the time of its source.
        merges: bool,
    },
    /// A place becomes what it was.
    Restore {
        /// What was added since is deleted.
        deletes: bool,
        /// A file may be replaced by a [stand-in](Moment::stand_in).
        stand_ins: bool,
    },
    /// Takes a delete back. The moment is that directly before it.
    Undelete,
}

/// What happens to a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Keep,
    /// It is copied, or brought back.
    Create,
    /// It gets the content or the attributes of its source.
    Replace,
    /// It is deleted, with all that is below it.
    Delete,
    /// It differs, but stays: its source is a stand-in, or something that was added has its name.
    Skip,
}

impl Action {
    /// What people call it in a restore.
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

/// One name of a [`Plan`].
#[derive(Debug)]
pub struct Step {
    /// Its source.
    pub from: Place,
    /// Its destination.
    pub to: Place,
    /// What is at both. A copy does not look at its destination, unless a directory is there.
    pub pair: Pair,
    /// The step of its directory. A restore has those up to the root.
    pub above: Option<Arc<Step>>,
    action: Action,
    /// It has come back with a deleted directory, as it was at this moment.
    undeleted: Option<Moment>,
    /// It is a directory above the source. It comes back without its content.
    is_parent: bool,
}

impl Step {
    /// What happens to it, compared with the time before the plan.
    pub fn effect(&self) -> Action {
        match (self.undeleted.is_some(), self.pair.then()) {
            (false, _) => self.action,
            (true, Some(_)) => Action::Create,
            (true, None) => Action::Keep,
        }
    }

    /// This step, and those of the directories above it.
    pub fn and_above(&self) -> impl Iterator<Item = &Step> {
        std::iter::successors(Some(self), |step| step.above.as_deref())
    }

    /// Whether a directory and something else change places.
    fn changes_kind(&self) -> bool {
        matches!(&self.pair, Pair::Both(then, now) if is_folder(then) != is_folder(now))
    }
}

/// What a [`Plan`] has done, or would do. The numbers count names, also those below a directory that goes.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// See [`Action::Create`].
    pub created: u64,
    /// See [`Action::Replace`].
    pub replaced: u64,
    /// See [`Action::Delete`].
    pub deleted: u64,
    /// See [`Action::Skip`].
    pub skipped: u64,
    /// The sources that are [stand-ins](Moment::stand_in).
    pub stand_ins: u64,
    /// The buckets that come back without the versions of their objects.
    pub without_versions: Vec<String>,
    /// The deleted buckets that get other access settings than they had at last. These also hold for their later versions.
    pub with_other_access: Vec<String>,
    /// What could not be done, each with its path.
    pub failed: Vec<(String, Error)>,
    /// [`Plan::time_limit`] has ended the walk.
    pub is_cut: bool,
}

impl Summary {
    /// The summary, if nothing has failed.
    ///
    /// # Errors
    /// The first failure.
    pub fn into_result(self) -> Result<Self> {
        match self.failed.first() {
            Some((_, error)) => Err(error.clone()),
            None => Ok(self),
        }
    }
}

/// A copy or a restore. See the [module](self).
#[non_exhaustive]
pub struct Plan<'a> {
    /// The moment of the source. For the present, a snapshot may be given here. Otherwise the plan takes the last change.
    pub at: Moment,
    /// Leaves out the steps that it refuses, with all that is below them.
    pub includes: &'a (dyn Fn(&Step) -> bool + Sync),
    /// For a preview.
    pub time_limit: Option<Duration>,
    /// A preview asks the servers whether they allow its first changes. They take these back in the same step.
    pub tries: bool,
    client: Client,
    from: Place,
    to: Place,
    mode: Mode,
}

impl Plan<'_> {
    /// Makes `to` like `from`, as `source` reads it. Both are clean paths; those of a restore are the same. Sends nothing yet.
    pub fn new(source: &Client, from: &str, to: impl Into<Place>, mode: Mode) -> Self {
        Plan {
            at: source.moment(),
            includes: &|_| true,
            time_limit: None,
            tries: true,
            client: source.clone(),
            from: from.into(),
            to: to.into(),
            mode,
        }
    }

    /// Shows each step to `observe`, a directory before its content, and changes nothing.
    ///
    /// # Errors
    /// The source cannot be read, or a directory above it has become something else.
    pub async fn preview(&self, observe: impl FnMut(&Step)) -> Result<Summary> {
        run::run(self, true, observe).await
    }

    /// Carries it out, and shows each step that is done to `observe`. After a failure it goes on with other names.
    ///
    /// # Errors
    /// Those of [`Self::preview`]. Later failures are in the summary.
    pub async fn apply(&self, observe: impl FnMut(&Step)) -> Result<Summary> {
        run::run(self, false, observe).await
    }

    fn restores(&self) -> bool {
        !matches!(self.mode, Mode::Copy { .. })
    }

    fn decide(&self, at: Moment, pair: &Pair, is_undeleted: bool) -> Action {
        let (deletes, stand_ins) = match self.mode {
            _ if is_undeleted => (true, true),
            Mode::Restore { deletes, stand_ins } => (deletes, stand_ins),
            Mode::Copy { .. } | Mode::Undelete => (false, false),
        };
        match (pair, self.mode) {
            (Pair::Then(_), _) => Action::Create,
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

    /// The changes of a step. Two belong together: if a link stayed, the content would go where that leads.
    fn operations(&self, at: Moment, step: &Step, may_undelete: bool) -> Vec<Operation> {
        let target = Some(step.to.target.clone());
        let delete = Operation::Delete(Delete {
            target: target.clone(),
            recursive: true,
        });
        let copy = Operation::Copy(Copy {
            from: Some(step.from.target.clone()),
            at: at.number(),
            to: target.clone(),
            replace: step.action == Action::Replace || matches!(self.mode, Mode::Copy { replaces: true, .. }),
            restores: self.restores(),
            undeletes: self.restores() && may_undelete && !step.is_parent,
        });
        match (step.action, &step.pair) {
            (Action::Keep | Action::Skip, _) => Vec::new(),
            (Action::Delete, _) => vec![delete],
            _ if step.changes_kind() => vec![delete, copy],
            (_, Pair::Both(then, now)) if is_folder(then) => {
                let mut change = AttributeChange {
                    mode: Some(then.mode),
                    uid: Some(then.uid),
                    gid: Some(then.gid),
                    ..AttributeChange::default()
                };
                if self.restores() {
                    let added = own_attributes(now).filter(|(name, _)| !then.extended.contains_key(*name));
                    change.remove_extended = added.map(|(name, _)| name.clone()).collect();
                    change
                        .remove_extended
                        .extend(has_lost_object(then, now).then(|| IMPLICIT.to_owned()));
                    change.set_extended = own_attributes(then)
                        .map(|(name, value)| (name.clone(), value.clone()))
                        .collect();
                }
                // By its inode: the servers would follow a link that has taken its place.
                let (target, attributes) = (Some(step.to.entered(now.inode).target), Some(change));
                vec![Operation::SetAttributes(SetAttributes { target, attributes })]
            }
            (Action::Create | Action::Replace, _) => vec![copy],
        }
    }
}
