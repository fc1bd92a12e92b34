//! Executes or previews a [`Plan`], with many concurrent requests. `Plan::apply` and `Plan::preview` both call `run`.
//!
//! Each request changes many entries, and addresses them by the inode of their directory, so that the servers need not
//! resolve full paths. `send` makes the requests. `parents` contains the first step of a restore, `finish` and `links` the last steps of a real run,
//! and `preview` the checks that a preview makes. `databases` keeps a database and its log in step.

mod databases;
mod finish;
mod links;
mod parents;
mod preview;
mod send;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::{BoxFuture, FutureExt, join, join_all, try_join};
use futures::stream::FuturesUnordered;
use minfs_proto::limits::MAX_CLOCK_SKEW_MS;
use minfs_proto::objects::object_keys::{IMPLICIT, RESTORING, UPLOADS, VERSIONING};
use minfs_proto::v1::{Change, ConfigureBucket, Copy, Delete, Require, Restored, SetAttributes, Version};
use tokio::time::Instant;

use super::readable::check_replacement;
use super::{
    Action, Listing, Mode, Next, Pair, Plan, Step, Summary, TEMPORARY_SNAPSHOT, TreePath, is_folder,
};
use crate::files::{Files, TransferOptions};
use crate::{
    AttributeChange, Client, Error, Kind, MAX_OPERATIONS, Moment, Operation, Outcome, Reason, Result, Target,
};

/// The maximum number of concurrent directory listings. `REQUESTS` is the maximum number of concurrent change requests.
const LISTS: usize = 16;
const REQUESTS: usize = 8;
/// The maximum number of versions that are read at once. See [`Plan::verify_for`].
const READS: usize = 16;
/// The maximum number of directories whose modification times are read at once.
const TIMES: usize = 128;
/// Listing pauses while at least this many changes are waiting to be sent.
const MOST_WAITING: usize = 10 * MAX_OPERATIONS;
/// For how long a restore lists the entries of a directory that has come back in one step, only to report them.
const REPORTING: Duration = Duration::from_secs(3);

/// A directory that already exists at the destination, with the listing of its remaining entries.
struct Folder {
    step: Arc<Step>,
    from: TreePath,
    to: TreePath,
    /// Set if the directory was undeleted instead of copied. It is the moment whose state came back.
    undeleted: Option<Moment>,
    /// Whether the directory is already as it was, so that its entries are only reported.
    is_whole: bool,
    listing: Listing,
}

enum Event {
    Listed(Box<Folder>, Result<Vec<Pair>>),
    Verified(Box<Step>, Result<()>),
    Changed(Vec<Step>, Result<Vec<Result<Outcome>>>),
}

struct Run<'p> {
    plan: &'p Plan<'p>,
    source: Client,
    present: Client,
    /// Takes each completed or previewed step to the observer.
    noted: UnboundedSender<Step>,
    /// Set only in a preview: the first changes, which are tried in a request that is rolled back. Each has a rank that
    /// sorts it into the order in which `Plan::apply` would send it.
    trial: Option<Vec<(u8, Operation)>>,
    folders: Vec<Folder>,
    /// The steps whose versions must be read before they are sent.
    unverified: Vec<Step>,
    /// The steps that are ready to be sent, because their parent directories exist.
    waiting: Vec<Step>,
    /// The destructive steps, which wait until all other steps are done. The first list has the replacements of a
    /// directory by a non-directory or vice versa, and the second list has the deletes.
    later: [Vec<Step>; 2],
    /// The destination directories that need their modification time set, each with the inode and the time of its
    /// source. This happens at the end, because every new entry changes the time.
    times: Vec<(TreePath, u64, i64)>,
    /// The buckets that deny all access during the restore, each with the access settings to apply at the end. `None`
    /// means that the bucket must stay closed: an earlier restore closed it, and this restore may leave newer files in
    /// it.
    closed: Vec<(TreePath, Option<Vec<u8>>)>,
    /// The files that were replaced by a directory, each with the version to put back if restoring that directory
    /// fails.
    displaced: Vec<(TreePath, Moment)>,
    inodes: links::Inodes,
    began: Instant,
    summary: Summary,
    /// Whether the copy or restore has stopped sending requests because the cluster is unavailable.
    is_stopped: bool,
}

pub(super) async fn run(
    plan: &Plan<'_>,
    is_preview: bool,
    mut observe: impl FnMut(&Step),
) -> Result<Summary> {
    // The steps reach the observer through a channel, so that the run is not compiled again for each type of observer.
    // The channel is emptied whenever the run waits.
    let (noted, mut steps) = unbounded();
    let observed = async {
        while let Some(step) = steps.next().await {
            observe(&step);
        }
    };
    join(boxed_run(plan, is_preview, noted), observed).await.0
}

fn boxed_run<'p>(
    plan: &'p Plan<'p>,
    is_preview: bool,
    noted: UnboundedSender<Step>,
) -> BoxFuture<'p, Result<Summary>> {
    Box::pin(run_noting(plan, is_preview, noted))
}

async fn run_noting(plan: &Plan<'_>, is_preview: bool, noted: UnboundedSender<Step>) -> Result<Summary> {
    let present = plan.client.at(Moment::PRESENT);
    let source = present.at(match plan.at {
        Moment::PRESENT => present.present_moment(&plan.from.path).await?,
        at => at,
    });
    let then = source.stat_link(plan.from.target.clone()).await?;
    let mut run = Run {
        plan,
        source,
        present,
        noted,
        trial: is_preview.then(Vec::new),
        folders: Vec::new(),
        waiting: Vec::new(),
        unverified: Vec::new(),
        later: Default::default(),
        times: Vec::new(),
        closed: Vec::new(),
        displaced: Vec::new(),
        inodes: links::Inodes::default(),
        began: Instant::now(),
        summary: Summary::default(),
        is_stopped: false,
    };
    let mut above = None;
    let mut now = None;
    if plan.restores() {
        now = run.present.find(plan.to.target.clone()).await?;
        if now.is_some() && !plan.is_exact {
            check_times(&run.present, &plan.from.path, plan.at).await?;
        }
    }
    if plan.brings_back() {
        above = run.parents().await?;
    }
    let pair = match now {
        Some(now) => Pair::Both(then, now),
        None => Pair::Then(then),
    };
    let Some(top) = run.selected_step(plan.from.clone(), plan.to.clone(), pair, above, None) else {
        return Ok(run.summary);
    };
    run.add(top).await;
    run.walk().await;
    match run.trial.take() {
        Some(operations) => run.try_out(operations).await,
        None => {
            run.link_again().await;
            run.open_buckets().await;
            run.set_times().await;
            run.return_displaced().await;
        }
    }
    Ok(run.summary)
}

/// Refuses to restore to a wall-clock time if recent changes carry stamps in the future, because a server's clock ran
/// ahead. The restore would undo all those changes, even the ones made before that time. This can happen before state
/// format 16, or with a moment that does not come from [`Client::moment_at`].
async fn check_times(present: &Client, path: &str, at: Moment) -> Result<()> {
    let latest = crate::moment::now_ms().saturating_add(MAX_CLOCK_SKEW_MS);
    if at != Moment::time(at.unix_ms()) || at.unix_ms() >= latest {
        return Ok(());
    }
    let Ok((last, history)) = tokio::try_join!(present.present_moment(path), present.snapshots()) else {
        return Ok(());
    };
    let is_ahead = last.unix_ms() > latest || Moment::corrected(at.unix_ms(), &history) != at;
    let mut snapshots = history.snapshots.iter();
    if is_ahead && !snapshots.any(|it| it.at == at.number() && !it.name.starts_with(TEMPORARY_SNAPSHOT)) {
        let why =
            "a clock is or was wrong: the last changes have times of the future. Restore from a snapshot";
        return Err(Error::FailedPrecondition(why.into()));
    }
    Ok(())
}

impl Run<'_> {
    fn step(
        &self,
        from: TreePath,
        to: TreePath,
        pair: Pair,
        above: Option<Arc<Step>>,
        undeleted: Option<Moment>,
    ) -> Step {
        Step {
            action: self.plan.decide(self.source.moment(), &pair, undeleted.is_some()),
            from,
            to,
            pair,
            above,
            undeleted,
            is_parent: false,
            is_only_reported: false,
        }
    }

    /// Returns the step for a name like [`Self::step`], or `None` if the plan's selection leaves the name out.
    fn selected_step(
        &self,
        from: TreePath,
        to: TreePath,
        pair: Pair,
        above: Option<Arc<Step>>,
        undeleted: Option<Moment>,
    ) -> Option<Step> {
        let Some(selection) = &self.plan.selection else {
            return Some(self.step(from, to, pair, above, undeleted));
        };
        let key = self.plan.key(&to);
        let is_on_the_way = !selection.0.contains_key(key);
        let pair = selection.pair_at(key, pair)?;
        let mut step = self.step(from, to, pair, above, undeleted);
        if is_on_the_way && step.pair.now().is_some() {
            step.action = Action::Keep;
        }
        Some(step)
    }

    async fn walk(&mut self) {
        let deadline = self
            .plan
            .time_limit
            .filter(|_| self.trial.is_some())
            .map(|limit| Instant::now() + limit);
        let mut running: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
        let mut lists = 0;
        let mut requests = 0;
        let files = Files::new(self.present.clone(), TransferOptions::default());
        let began = Instant::now();
        let mut reads = 0;
        loop {
            let time_left = self.plan.verify_for.saturating_sub(began.elapsed());
            if time_left.is_zero() {
                self.waiting.append(&mut self.unverified);
            }
            while !self.is_stopped
                && reads < READS
                && let Some(step) = self.unverified.pop()
            {
                reads += 1;
                let read = check_replacement(
                    files.clone(),
                    step.from.target.clone(),
                    self.source.moment(),
                    step.to.target.clone(),
                );
                let read = tokio::time::timeout(time_left, read);
                running.push(
                    read.map(|read| Event::Verified(Box::new(step), read.unwrap_or(Ok(()))))
                        .boxed(),
                );
            }
            while !self.is_stopped
                && lists < LISTS
                && self.waiting.len() + self.unverified.len() < MOST_WAITING
                && let Some(folder) = self.folders.pop()
            {
                lists += 1;
                running.push(list(Box::new(folder)).boxed());
            }
            if running.is_empty() && self.waiting.is_empty() && self.summary.failed.is_empty() {
                match self.later[0].pop() {
                    Some(step) => self.waiting.push(step),
                    None => self.waiting = self.next_deletes(),
                }
            }
            // Batch small directories together: send a partly filled request only when no running listing can add more
            // entries.
            while !self.is_stopped
                && requests < REQUESTS
                && (self.waiting.len() >= MAX_OPERATIONS || lists == 0 && !self.waiting.is_empty())
            {
                requests += 1;
                running.push(self.send());
            }
            let event = match deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, running.next()).await,
                None => Ok(running.next().await),
            };
            self.summary.is_cut |= event.is_err();
            match event.ok().flatten() {
                None => return,
                Some(Event::Listed(folder, pairs)) => {
                    lists -= 1;
                    match pairs {
                        Ok(pairs) => self.listed(*folder, pairs).await,
                        Err(error) => self.fail(&folder.from, error),
                    }
                }
                Some(Event::Verified(step, read)) => {
                    reads -= 1;
                    match read {
                        Ok(()) => self.waiting.push(*step),
                        Err(error) => self.fail(&step.from, error),
                    }
                }
                Some(Event::Changed(steps, results)) => {
                    requests -= 1;
                    let results = results.unwrap_or_else(|error| vec![Err(error)]);
                    for (step, result) in steps.into_iter().zip(results) {
                        self.changed(step, result).await;
                    }
                }
            }
        }
    }

    async fn listed(&mut self, folder: Folder, pairs: Vec<Pair>) {
        if folder.is_whole && self.trial.is_none() && self.began.elapsed() > REPORTING {
            self.summary.is_counted_in_part = true;
            self.folders.retain(|folder| !folder.is_whole);
            return;
        }
        let has_more = pairs.len() == MAX_OPERATIONS;
        for pair in pairs {
            let node = pair.node();
            // Skip the directory in which the S3 gateway keeps the parts of unfinished multipart uploads.
            if node.name == UPLOADS && node.extended.contains_key(IMPLICIT) {
                continue;
            }
            let from = folder.from.child(&node.name);
            let to = folder.to.child(&node.name);
            let step = self.selected_step(from, to, pair, Some(folder.step.clone()), folder.undeleted);
            let Some(mut step) = step.filter(self.plan.includes) else {
                continue;
            };
            if folder.is_whole {
                step.action = Action::Keep;
                step.is_only_reported = true;
            } else if let Some(database) = super::sqlite::database_of(&step.to.path) {
                step.action = Box::pin(self.action_for_log(&step, database)).await;
            }
            self.add(step).await;
        }
        self.folders.extend(has_more.then_some(folder));
    }

    async fn add(&mut self, step: Step) {
        // Look up a deleted bucket's last access settings first, because they cannot be read once the bucket is
        // undeleted.
        let restored = if self.trial.is_some() || !step.pair.node().access.is_empty() {
            self.would_come_back(&step).await
        } else {
            None
        };
        if let (Pair::Now(now), Some(_)) = (&step.pair, &self.plan.selection)
            && is_folder(now)
        {
            self.enter_added(&step, now.inode);
        }
        match step.action {
            Action::Keep | Action::Skip => self.done(step, None),
            _ if self.trial.is_some() => self.done(step, restored.map(Outcome::Restored)),
            Action::Delete if step.undeleted.is_none() || self.plan.selection.is_some() => {
                self.later[1].push(step)
            }
            _ if step.changes_kind() => self.later[0].push(step),
            _ if step.replaces_content() => self.unverified.push(step),
            Action::Create | Action::Replace | Action::Delete => self.waiting.push(step),
        }
    }

    /// Queues the listing of a directory that did not exist at the plan's moment. A selection decides about each entry there.
    fn enter_added(&mut self, step: &Step, inode: u64) {
        let to = step.to.entered(inode);
        let at = step
            .undeleted
            .filter(|_| self.trial.is_some())
            .unwrap_or_default();
        let now = (self.present.at(at), to.target.clone());
        self.folders.push(Folder {
            listing: Listing::new([None, Some(now)], "", MAX_OPERATIONS as u32),
            from: step.from.clone(),
            to,
            undeleted: step.undeleted,
            is_whole: false,
            step: Arc::new(step.clone()),
        });
    }

    fn fail(&mut self, place: &TreePath, error: Error) {
        self.is_stopped |= matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_));
        self.summary.failed.push((place.path.clone(), error));
    }

    /// Reports a completed step. For a directory, also queues the listing of its content.
    fn done(&mut self, step: Step, outcome: Option<Outcome>) {
        let undeleted_at = match &outcome {
            Some(Outcome::Restored(restored)) => Some(Moment::of_change(restored.at)),
            _ => None,
        };
        self.note(&step, undeleted_at.is_some());
        let is_whole = step.is_only_reported || undeleted_at == Some(self.source.moment());
        let is_finished = is_whole && self.plan.mode == Mode::Undelete;
        let Some(then) = step
            .pair
            .then()
            .filter(|then| is_folder(then) && !is_finished && step.action != Action::Skip)
        else {
            return;
        };
        let existing = match undeleted_at {
            Some(_) => Some(then.inode),
            None if is_whole => Some(then.inode),
            None => step.pair.now().filter(|now| is_folder(now)).map(|now| now.inode),
        };
        let is_closed = matches!(outcome, Some(Outcome::Restored(Restored { complete: false, .. })));
        if is_closed || self.plan.brings_back() && step.pair.now().is_some_and(|now| now.access == RESTORING)
        {
            let may_open = is_closed || matches!(self.plan.mode, Mode::Restore { deletes: true, .. });
            self.closed.push((
                step.to.entered(existing.unwrap_or(then.inode)),
                may_open.then(|| then.access.clone()),
            ));
            let named = &mut self.summary.with_other_access;
            if !named.contains(&step.to.path) && (!is_closed || then.access.is_empty()) {
                named.push(step.to.path.clone());
            }
        }
        let created = match outcome {
            Some(Outcome::Created(created)) => Some(created.inode),
            _ => None,
        };
        // A preview creates nothing, so a new directory has no inode and is still addressed by name.
        let to = created
            .or(existing)
            .map_or_else(|| step.to.clone(), |inode| step.to.entered(inode));
        if created.is_some() || step.action == Action::Replace && !self.plan.restores() {
            self.times.push((to.clone(), then.inode, then.mtime_ms));
        }
        if let Some(now) = step
            .pair
            .now()
            .filter(|now| created.is_some() && now.kind() == Kind::File)
        {
            let stored = if now.stored == 0 { now.version } else { now.stored };
            self.displaced.push((step.to.clone(), Moment::of_version(stored)));
        }
        let from = step.from.entered(then.inode);
        // Prefer the path: a snapshot can outlast the records through which the servers find a directory by its inode.
        let is_by_inode = self.plan.from.target.directory != 0;
        let old = if is_by_inode {
            from.target.clone()
        } else {
            step.from.path.as_str().into()
        };
        let old = (self.source.clone(), old);
        let undeleted = undeleted_at.or(step.undeleted);
        let now = self
            .present
            .at(undeleted.filter(|_| self.trial.is_some()).unwrap_or_default());
        let new = existing
            .filter(|_| self.plan.restores() && !is_whole)
            .map(|_| (now, to.target.clone()));
        self.folders.push(Folder {
            listing: Listing::new([Some(old), new], "", MAX_OPERATIONS as u32),
            from,
            to,
            undeleted,
            is_whole,
            step: Arc::new(step),
        });
    }

    /// Adds a completed or previewed step to the summary, and passes it to the observer.
    fn note(&mut self, step: &Step, has_come_back: bool) {
        let at = self.source.moment();
        if self.plan.restores() && self.trial.is_none() && !step.is_only_reported {
            self.inodes.note(step);
        }
        let summary = &mut self.summary;
        // With a selection, each deleted entry is a step of its own.
        let is_recursive = self.plan.selection.is_none() || step.changes_kind();
        let below = step
            .pair
            .now()
            .filter(|_| is_recursive)
            .map_or(0, |now| now.files);
        match step.effect() {
            Action::Keep => {}
            Action::Create => summary.created += 1,
            Action::Replace if step.changes_kind() => {
                (summary.replaced, summary.deleted) = (summary.replaced + 1, summary.deleted + below)
            }
            Action::Replace => summary.replaced += 1,
            Action::Delete => summary.deleted += 1 + below,
            Action::Skip => summary.skipped += 1,
        }
        let is_stand_in = step.pair.then().is_some_and(|then| at.stand_in(then).is_some());
        summary.stand_ins +=
            u64::from(is_stand_in && !(self.plan.only_missing && step.effect() == Action::Keep));
        if let Some(trial) = &mut self.trial
            && (step.action != Action::Delete || step.undeleted.is_some() && is_recursive)
            && trial.len() + 2 < MAX_OPERATIONS
        {
            let rank = u8::from(!has_come_back) + u8::from(!has_come_back && step.action != Action::Delete);
            let operations = self.plan.operations(at, step, has_come_back);
            trial.extend(operations.into_iter().map(|operation| (rank, operation)));
        }
        // A bucket that exists keeps its own versions.
        let is_made = step.action == Action::Create || step.action == Action::Replace && step.changes_kind();
        if self.plan.brings_back()
            && is_made
            && !has_come_back
            && step.pair.node().extended.contains_key(VERSIONING)
        {
            self.summary.without_versions.push(step.to.path.clone());
        }
        // The receiver lives as long as the run.
        let _ = self.noted.unbounded_send(step.clone());
    }
}

/// Reads the next entries of a directory, as many as fit into one change request.
async fn list(mut folder: Box<Folder>) -> Event {
    let mut pairs = Vec::new();
    while pairs.len() < MAX_OPERATIONS {
        match folder.listing.next(None).await {
            Ok(Next::Pair(pair)) => pairs.push(*pair),
            Ok(Next::Late(_) | Next::End) => break,
            Err(error) => return Event::Listed(folder, Err(error)),
        }
    }
    folder.listing.pause();
    Event::Listed(folder, Ok(pairs))
}
