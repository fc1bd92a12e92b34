//! Restores a path: chooses the moment from the path's timeline, and runs the [`Plan`](super::Plan)s that make the path equal to it.
//! `minfs restore` and [`Client::restore`] call this module; begin with [`Restore`].
//!
//! `moment` chooses the default moment, and `by_user` the paths that belong to one user's changes. `databases`
//! refuses half a database, and `plans` runs the restore.

mod by_user;
mod databases;
mod moment;
mod plans;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, TryFutureExt};
use minfs_proto::objects::object_keys::IMPLICIT;
use minfs_proto::v1::{Restored, Version};

pub use self::by_user::Spared;
use self::moment::{Choice, choose, is_litter, refill, saves, surely_differs};
use super::changes::{Changes, Stay, without_passing};
use super::listing::has_same_bytes;
use super::readable::are_equal;
use super::selection::{Selected, Selection};
use super::{Pair, Since, TreePath, is_folder};
use crate::namespace::timeline::hidden;
use crate::{Client, Error, Kind, Moment, Node, Result, Target};

/// For how long the history of a folder that was deleted in one step is searched for earlier deletions. They are only
/// mentioned, so the restore of a huge folder does not wait for them.
const SEARCH: Duration = Duration::from_secs(1);

/// What to restore, and how.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Restore {
    /// The normalized path to restore.
    pub path: String,
    /// The normalized path of a copy. Without it, the path itself is restored.
    pub to: Option<String>,
    /// The moment. Without it, the restore takes back the last save of a file, or the deletion of the path.
    pub at: Option<Moment>,
    /// Whether an existing directory is changed.
    pub in_place: bool,
    /// Whether the entries that were added after the moment are deleted.
    pub deletes: bool,
    /// Whether only missing entries are brought back.
    pub only_missing: bool,
    /// The user whose changes after the moment are taken back, while those of everybody else stay.
    pub by: Option<String>,
    /// Whether a [stand-in](Moment::stand_in) may replace a file.
    pub stand_ins: bool,
    /// Whether a version replaces a readable file only after it has been read completely.
    pub verifies: bool,
}

/// Another moment that the user may have meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alternative {
    /// The file, or a file in the folder, had other content before.
    EarlierContent(Moment),
    /// The folder had this many more files, which were deleted before the chosen moment.
    MoreFiles(u64, Moment),
}

/// A restore whose moment is chosen.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Prepared {
    /// The moment whose state comes back.
    pub at: Moment,
    /// The path that the entry had at that moment. It differs from the restored path after a rename.
    pub from: TreePath,
    /// The entry at that moment.
    pub then: Node,
    /// The entry that the destination has now.
    pub now: Option<Node>,
    /// Whether the history has no other content of the file, so that only its attributes are restored.
    pub has_same_content: bool,
    /// The files that come back although they were deleted before the rest, perhaps on purpose.
    pub deleted_earlier: Vec<String>,
    /// The number of entries that come from other moments than `at`.
    pub from_other_moments: usize,
    /// Whether the history of an emptied folder has nothing but deletions. If it is short, earlier ones may have expired.
    pub is_open_ended: bool,
    /// Another moment that the user may have meant.
    pub alternative: Option<Alternative>,
    /// The paths that keep the change of another user than [`Restore::by`].
    pub spared: Vec<Spared>,
    restore: Restore,
    client: Client,
    /// The paths that the plan of the moment `at` is limited to.
    selection: Option<Selection>,
    /// The paths that come from other moments, by moment.
    others: BTreeMap<u64, Selection>,
}

impl Restore {
    /// Describes the restore of the normalized `path` with all defaults.
    pub fn new(path: &str) -> Self {
        Restore {
            path: path.to_owned(),
            verifies: true,
            ..Restore::default()
        }
    }

    fn destination(&self) -> &str {
        self.to.as_ref().unwrap_or(&self.path)
    }

    fn is_copy(&self) -> bool {
        self.destination() != self.path
    }

    /// Chooses the moment, and checks that the destination may be changed. It changes nothing.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the history has nothing to bring back, and [`Error::AlreadyExists`] if a directory is
    /// in the way, or another entry at the place of a copy. Returns [`Error::FailedPrecondition`] if the file is an SQLite
    /// database that would be wrong without its log or its journal.
    pub fn prepare<'a>(&'a self, client: &Client) -> BoxFuture<'a, Result<Prepared>> {
        let client = client.at(Moment::PRESENT);
        Box::pin(async move {
            let mut prepared = match self.at {
                Some(at) => self.at_moment(client, at).await?,
                None => self.by_default(client).await?,
            };
            let to = self.destination();
            prepared.now = prepared.client.find(to).await?;
            let may_change = self.in_place || prepared.restore.only_missing || self.by.is_some();
            if let Some(now) = prepared.now.as_ref().filter(|_| !may_change)
                && (self.is_copy() || is_folder(&prepared.then) || is_folder(now))
            {
                return Err(Error::AlreadyExists(format!(
                    "already exists: {to}; choose another place with --to, rename what is there, or restore over it with --in-place"
                )));
            }
            if let Some(user) = &self.by {
                prepared.take_back(user).await?;
            }
            prepared.check_database().await?;
            Ok(prepared)
        })
    }

    fn prepared(&self, client: Client, at: Moment, from: TreePath, then: Node) -> Prepared {
        Prepared {
            at,
            from,
            then,
            now: None,
            has_same_content: false,
            deleted_earlier: Vec::new(),
            from_other_moments: 0,
            is_open_ended: false,
            alternative: None,
            spared: Vec::new(),
            restore: self.clone(),
            client,
            selection: None,
            others: BTreeMap::new(),
        }
    }

    fn of_version(&self, client: Client, version: &Version, at: Moment) -> Prepared {
        let from = TreePath::of_version(&self.path, version);
        self.prepared(client, at, from, version.node.clone().unwrap_or_default())
    }

    async fn at_moment(&self, client: Client, at: Moment) -> Result<Prepared> {
        let path = self.path.as_str();
        let missing = match client.at(at).stat_link(path).await {
            Ok(then) => return Ok(self.prepared(client, at, path.into(), then)),
            Err(missing @ Error::NotFound(_)) => missing,
            Err(error) => return Err(error),
        };
        let version = client.former_version(path.into(), at).await?.ok_or(missing)?;
        Ok(self.of_version(client, &version, at))
    }

    async fn by_default(&self, client: Client) -> Result<Prepared> {
        let path = self.path.as_str();
        let is_copy = self.is_copy();
        let is_enough = move |timeline: &[Version]| match choose(timeline, is_copy) {
            // The save that an earlier restore brought back may be anywhere.
            Choice::Saves(_) if timeline.get(1).is_some_and(|it| it.by_restore) => false,
            Choice::Saves(saves) => saves.iter().any(|save| is_other_save(save, &timeline[0])),
            Choice::Last(last) => !last.is_former && last.node.as_ref().is_some_and(|it| !is_folder(it)),
            Choice::Directory => !is_copy && !timeline[0].node.as_ref().is_some_and(is_implicit),
            Choice::Hidden => true,
            Choice::Nothing => false,
        };
        let all = client.timeline_until(path.into(), |found| is_enough(&without_passing(found)));
        let all = all.await?;
        let mut timeline = without_passing(&all);
        if timeline.iter().all(|version| version.until == 0) {
            timeline = all;
        }
        match choose(&timeline, is_copy) {
            Choice::Saves(saves) => self.of_save(client, &timeline, &saves).await,
            Choice::Last(last) => {
                let mut prepared = self.of_version(client, last, Moment::of_change(last.at));
                let older = timeline.iter().skip_while(|version| *version != last);
                let older = Vec::from_iter(
                    older
                        .filter(|version| version.is_former == last.is_former)
                        .cloned(),
                );
                if is_folder(&prepared.then) {
                    prepared.look_below(older).await?;
                } else {
                    let saves = saves(&older, prepared.then.kind());
                    let earlier = saves.into_iter().find(|save| is_other_save(save, last));
                    prepared.alternative =
                        earlier.map(|it| Alternative::EarlierContent(Moment::of_change(it.at)));
                }
                Ok(prepared)
            }
            Choice::Directory => self.of_emptied_prefix(client, timeline).await?.ok_or_else(|| {
                Error::AlreadyExists(format!(
                    "the directory {path} itself was not deleted, so choose a moment with --at, and add --in-place"
                ))
            }),
            Choice::Hidden => Err(hidden(path)),
            Choice::Nothing => Err(Error::NotFound(format!("nothing was deleted: {path}"))),
        }
    }

    /// Treats a folder as deleted if S3 has made it only for its objects, and they are gone. In a bucket with versioning,
    /// such a folder stays.
    async fn of_emptied_prefix(&self, client: Client, timeline: Vec<Version>) -> Result<Option<Prepared>> {
        let present = timeline.first().and_then(|version| version.node.clone());
        let Some(present) = present.filter(is_implicit) else {
            return Ok(None);
        };
        let path = TreePath::from(self.path.as_str());
        if has_files(&client, path.clone()).await? {
            return Ok(None);
        }
        let mut prepared = self.prepared(client, Moment::PRESENT, path, present);
        prepared.restore.only_missing = !self.is_copy();
        prepared.look_below(timeline).await?;
        Ok((prepared.at != Moment::PRESENT).then_some(prepared))
    }

    /// Takes the first of `saves` whose content differs from that of the first version of `timeline`.
    async fn of_save(&self, client: Client, timeline: &[Version], saves: &[&Version]) -> Result<Prepared> {
        let present = &timeline[0];
        let now = present.node.clone().unwrap_or_default();
        let mut other = None;
        for (index, save) in saves.iter().enumerate() {
            let Some(then) = &save.node else { continue };
            let at = Moment::of_change(save.at);
            // A version that cannot be compared counts as different, and is then refused if it cannot be read.
            if surely_differs(then, &now)
                || !(has_same_bytes(then, &now)
                    || are_equal(&client, save.place(), at, present.place()).await)
            {
                other = Some(index);
                break;
            }
        }
        let has_other_attributes = |save: &&&Version| {
            let pair = save.node.clone().map(|then| Pair::Both(then, now.clone()));
            pair.is_some_and(|pair| pair.since() != Since::Same)
        };
        let Some(save) = other
            .map(|index| &saves[index])
            .or(saves.iter().find(has_other_attributes))
        else {
            let why = if timeline
                .iter()
                .any(|it| it.is_interim && is_other_save(it, present))
            {
                "its earlier versions are from while a program had it open, so they may be half written"
            } else {
                "the history has no earlier content of it"
            };
            return Err(Error::NotFound(format!(
                "nothing was deleted: {}, and {why}",
                self.path
            )));
        };
        let mut prepared = self.of_version(client, save, Moment::of_change(save.at));
        prepared.has_same_content = other.is_none();
        let mut earlier = saves[other.unwrap_or(0)..]
            .iter()
            .filter(|it| is_other_save(it, save));
        prepared.alternative = earlier
            .next()
            .map(|it| Alternative::EarlierContent(Moment::of_change(it.at)));
        if !self.is_copy() {
            // A save that arrives meanwhile is not the one that the user wants to take back.
            let selected = Selected {
                version: now.version,
                is_removed: false,
                is_missing: false,
            };
            prepared.selection = Some(Selection([(String::new(), selected)].into()));
        }
        Ok(prepared)
    }
}

fn is_implicit(folder: &Node) -> bool {
    folder.extended.contains_key(IMPLICIT)
}

/// Returns whether `save` has content, and surely not that of `version`.
fn is_other_save(save: &Version, version: &Version) -> bool {
    let nodes = save.node.as_ref().zip(version.node.as_ref());
    nodes.is_some_and(|(then, now)| (then.size > 0 || then.kind() != Kind::File) && surely_differs(then, now))
}

impl Prepared {
    /// Moves the moment back if the folder was emptied before it was deleted. `timeline` begins with its last version.
    async fn look_below(&mut self, mut timeline: Vec<Version>) -> Result<()> {
        let stay = timeline
            .chunk_by(|newer, older| newer.since == older.until)
            .next();
        timeline.truncate(stay.map_or(0, <[Version]>::len));
        for version in &mut timeline {
            version.is_former = false;
        }
        let is_emptied = !has_files(&self.client.at(self.at), self.from.clone()).await?;
        let changes = Changes::below(&self.client, &self.restore.path, &timeline, 0);
        let changes = changes.map_ok(Changes::without_passing_versions);
        if !is_emptied {
            if let Ok(Ok(changes)) = tokio::time::timeout(SEARCH, changes).await
                && let Some(refill) = refill(&changes)
            {
                let at = refill.before_all_deletions();
                let is_missing = |stays: &&[Stay]| {
                    stays.last().is_some_and(|last| {
                        !last.is_folder && (at.number() + 1..=self.at.number()).contains(&last.until())
                    })
                };
                let count = changes.paths().filter(is_missing).count() as u64;
                self.alternative = (count > 0).then_some(Alternative::MoreFiles(count, at));
            }
            return Ok(());
        }
        let changes = changes.await?;
        let Some(refill) = refill(&changes) else {
            return Ok(());
        };
        let to = self.restore.destination().trim_end_matches('/');
        self.at = refill.at;
        self.is_open_ended = refill.is_open_ended;
        self.deleted_earlier = refill
            .deleted_earlier
            .iter()
            .map(|path| format!("{to}{path}"))
            .collect();
        let left_out = refill
            .left_out
            .map(|(count, at)| Alternative::MoreFiles(count, at));
        self.alternative = changes
            .before_returns(self.at)
            .map(Alternative::EarlierContent)
            .or(left_out);
        self.from_other_moments = refill.added.values().map(|selection| selection.0.len()).sum();
        self.others = refill.added;
        Ok(())
    }

    async fn take_back(&mut self, user: &str) -> Result<()> {
        let path = &self.restore.path;
        let changes = Changes::read(&self.client, path, Some(self.at)).await?;
        if changes.from > self.at.number() {
            return Err(Error::FailedPrecondition(format!(
                "the changes after that snapshot have expired from the history, so those of {user} cannot be told from others"
            )));
        }
        if let Some(path) = changes.hidden.first() {
            return Err(hidden(path));
        }
        let events = changes.events();
        if !events.iter().any(|event| event.user == user) {
            return Err(Error::NotFound(format!(
                "{user} has changed nothing in {path} after that moment: `minfs log` names those who have"
            )));
        }
        let mut plan = by_user::take_back(&changes, user);
        for spared in &mut plan.spared {
            spared.path.insert_str(0, path.trim_end_matches('/'));
        }
        self.spared = plan.spared;
        self.selection = Some(plan.selections.remove(&self.at.number()).unwrap_or_default());
        self.from_other_moments = plan.selections.values().map(|selection| selection.0.len()).sum();
        self.others = plan.selections;
        Ok(())
    }
}

/// Returns whether the directory `top` has a file or a link at any depth.
async fn has_files(client: &Client, top: TreePath) -> Result<bool> {
    let mut waiting = vec![top];
    while let Some(folder) = waiting.pop() {
        let mut pages = client.pages(folder.target.clone(), "")?;
        loop {
            let nodes = match pages.next().await {
                Ok(Some(nodes)) => nodes,
                Ok(None) => break,
                Err(Error::Denied(_)) => return Err(hidden(&folder.path)),
                Err(error) => return Err(error),
            };
            for node in nodes {
                if is_folder(&node) {
                    waiting.push(folder.child(&node.name));
                } else if !is_litter(&node.name) {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

impl Client {
    /// Takes back the last save of the file at `from`, or the deletion of that path, with everything that was below it. With
    /// `to`, it puts a copy there instead. [`Restore`] has more options.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the history has nothing to bring back, and [`Error::AlreadyExists`] if the destination
    /// is taken. If only a part came back, returns the first error.
    ///
    /// # Examples
    ///
    /// Undo a delete:
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.delete("/reports/june.csv", false).await?;
    /// client.restore("/reports/june.csv", None).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn restore(&self, from: impl Into<Target>, to: Option<Target>) -> Result<Restored> {
        let mut restore = Restore::new(&self.path_of(from.into()).await?);
        if let Some(to) = to {
            restore.to = Some(self.path_of(to).await?);
        }
        let prepared = restore.prepare(self).await?;
        let summary = prepared.run(false, &mut |_| ()).await?.into_result()?;
        Ok(Restored {
            at: prepared.at.number(),
            complete: summary.skipped == 0,
        })
    }

    /// Returns the normalized absolute path that `target` has now.
    async fn path_of(&self, target: Target) -> Result<String> {
        let mut path = target.path;
        if target.directory != 0 {
            let directory = Target {
                directory: target.directory,
                path: String::new(),
            };
            let found = self.at(Moment::PRESENT).timeline(directory, 1).await?.pop();
            let found =
                found.ok_or_else(|| Error::NotFound(format!("not found: directory {}", target.directory)))?;
            path = format!("{}/{path}", found.path);
        }
        let path = minfs_proto::path::CleanPath::parse(&path);
        Ok(path
            .map_err(|invalid| Error::InvalidArgument(invalid.0))?
            .as_str()
            .to_owned())
    }
}
