//! Walks a [`Plan`] with many requests at once.
//!
//! Each request changes many names, and names them by their directories' inodes, so no server walks whole paths.

mod finish;
mod preview;

use std::sync::Arc;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, join_all, try_join};
use futures::stream::FuturesUnordered;
use minfs_proto::limits::MAX_CLOCK_SKEW_MS;
use minfs_proto::object_keys::{IMPLICIT, RESTORING, UPLOADS, VERSIONING};
use minfs_proto::v1::{Change, ConfigureBucket, Copy, Delete, Require, Restored, SetAttributes};
use tokio::time::Instant;

use super::{Action, Listing, Mode, Next, Pair, Place, Plan, Step, Summary, TEMPORARY_SNAPSHOT, is_folder};
use crate::{
    AttributeChange, Client, Error, Kind, MAX_OPERATIONS, Moment, Operation, Outcome, Reason, Result, Target,
};

/// The most directories that are listed, and requests with changes that are sent, at once.
const LISTS: usize = 16;
const REQUESTS: usize = 8;
/// The most directories whose times are read at once.
const TIMES: usize = 128;
/// No directory is listed while so many changes wait.
const MOST_WAITING: usize = 10 * MAX_OPERATIONS;

/// A directory that exists at its destination, and the names in it that were not read yet.
struct Folder {
    step: Arc<Step>,
    from: Place,
    to: Place,
    /// It has come back itself, as it was at this moment.
    undeleted: Option<Moment>,
    listing: Listing,
}

enum Event {
    Listed(Box<Folder>, Result<Vec<Pair>>),
    Changed(Vec<Step>, Result<Vec<Result<Outcome>>>),
}

struct Run<'p, O> {
    plan: &'p Plan<'p>,
    source: Client,
    present: Client,
    observe: O,
    /// Of a preview: the first changes, which it tries and takes back. Each has its rank in the order of a real run.
    trial: Option<Vec<(u8, Operation)>>,
    folders: Vec<Folder>,
    /// Their directories exist.
    waiting: Vec<Step>,
    /// These remove something, so they wait for all others: changes of the kind, then deletes.
    later: [Vec<Step>; 2],
    /// The directories that get the time of their source: each with the inode and the time of that. It is set at the end,
    /// because each new file changes it.
    times: Vec<(Place, u64, i64)>,
    /// The buckets that are closed, each with what opens it. `None`: an earlier run has closed it, and later files may stay.
    closed: Vec<(Place, Option<Vec<u8>>)>,
    /// The files that have given way to a directory, each with its version.
    displaced: Vec<(Place, Moment)>,
    summary: Summary,
    /// The cluster does not answer.
    is_stopped: bool,
}

pub(super) async fn run(plan: &Plan<'_>, is_preview: bool, observe: impl FnMut(&Step)) -> Result<Summary> {
    let present = plan.client.at(Moment::PRESENT);
    let source = present.at(match plan.at {
        Moment::PRESENT => present.present_moment(&plan.from.path).await?,
        at => at,
    });
    let then = source.stat_link(&plan.from.path).await?;
    let mut run = Run {
        plan,
        source,
        present,
        observe,
        trial: is_preview.then(Vec::new),
        folders: Vec::new(),
        waiting: Vec::new(),
        later: Default::default(),
        times: Vec::new(),
        closed: Vec::new(),
        displaced: Vec::new(),
        summary: Summary::default(),
        is_stopped: false,
    };
    let (mut above, mut now) = (None, None);
    if plan.restores() {
        now = run.present.find(plan.to.target.clone()).await?;
        if now.is_some() {
            check_times(&run.present, &plan.from.path, plan.at).await?;
        }
        above = run.parents().await?;
    }
    let pair = match now {
        Some(now) => Pair::Both(then, now),
        None => Pair::Then(then),
    };
    let top = run.step((plan.from.clone(), plan.to.clone()), pair, above, None);
    run.add(top).await;
    run.walk().await;
    match run.trial.take() {
        Some(operations) => run.try_out(operations).await,
        None => {
            run.open_buckets().await;
            run.set_times().await;
            run.return_displaced().await;
        }
    }
    Ok(run.summary)
}

/// Refuses to restore a time whose changes have stamps of the future, because a clock was ahead. The restore would take all of
/// them back. That happens before state format 16, and with a moment that does not come from [`Client::moment_at`].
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

impl<O: FnMut(&Step)> Run<'_, O> {
    fn step(
        &self,
        (from, to): (Place, Place),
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
        }
    }

    /// Brings back the missing directories above a restore. Returns the step of the nearest one.
    async fn parents(&mut self) -> Result<Option<Arc<Step>>> {
        let (path, mut above) = (self.plan.to.path.as_str(), None);
        // The lookup of the whole path has made mounts commit what concerns it. These need not wait for their other files.
        let (source, present) = (self.source.lagging(), self.present.lagging());
        for path in path.match_indices('/').skip(1).map(|(end, _)| &path[..end]) {
            let pair = match try_join(source.find(path), present.find(path)).await {
                Err(Error::Denied(_)) => None,
                found => found.map(|(then, now)| Pair::of(then, now))?,
            };
            let Some(pair) = pair else { continue };
            let (action, is_changed) = match &pair {
                Pair::Then(then) => (Action::Create, !is_folder(then)),
                Pair::Now(_) => (Action::Keep, false),
                Pair::Both(then, now) => (
                    Action::Keep,
                    (then.kind, &then.link_to) != (now.kind, &now.link_to),
                ),
            };
            // The content would go to another place, which may be public.
            if is_changed {
                let why = format!(
                    "{path} is something else than it was: restore it first, or choose another place"
                );
                return Err(Error::FailedPrecondition(why));
            }
            let step = Step {
                action,
                is_parent: true,
                ..self.step((path.into(), path.into()), pair, above, None)
            };
            if action == Action::Create {
                if self.trial.is_none() {
                    let operations = self.plan.operations(self.source.moment(), &step, false);
                    self.present.change_all(operations).await?;
                }
                self.note(&step, false);
            }
            above = Some(Arc::new(step));
        }
        Ok(above)
    }

    async fn walk(&mut self) {
        let deadline = self
            .plan
            .time_limit
            .filter(|_| self.trial.is_some())
            .map(|limit| Instant::now() + limit);
        let mut running: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
        let (mut lists, mut requests) = (0, 0);
        loop {
            while !self.is_stopped
                && lists < LISTS
                && self.waiting.len() < MOST_WAITING
                && let Some(folder) = self.folders.pop()
            {
                lists += 1;
                running.push(list(Box::new(folder)).boxed());
            }
            if running.is_empty() && self.waiting.is_empty() && self.summary.failed.is_empty() {
                match self.later[0].pop() {
                    Some(step) => self.waiting.push(step),
                    None => self.waiting.append(&mut self.later[1]),
                }
            }
            // Small directories share requests: send less than a full one only if no more names can come now.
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
            self.summary.is_cut = event.is_err();
            match event.ok().flatten() {
                None => return,
                Some(Event::Listed(folder, pairs)) => {
                    lists -= 1;
                    match pairs {
                        Ok(pairs) => self.listed(*folder, pairs).await,
                        Err(error) => self.fail(&folder.from, error),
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
        let has_more = pairs.len() == MAX_OPERATIONS;
        for pair in pairs {
            let node = pair.node();
            // The parts of multipart uploads belong to the S3 gateway.
            if node.name == UPLOADS && node.extended.contains_key(IMPLICIT) {
                continue;
            }
            let places = (folder.from.child(&node.name), folder.to.child(&node.name));
            let step = self.step(places, pair, Some(folder.step.clone()), folder.undeleted);
            if (self.plan.includes)(&step) {
                self.add(step).await;
            }
        }
        self.folders.extend(has_more.then_some(folder));
    }

    async fn add(&mut self, step: Step) {
        // Once a bucket is back, nothing shows the settings that it had at last.
        let restored = match self.trial.is_some() || !step.pair.node().access.is_empty() {
            true => self.would_come_back(&step).await,
            false => None,
        };
        match step.action {
            Action::Keep | Action::Skip => self.done(step, None),
            _ if self.trial.is_some() => self.done(step, restored.map(Outcome::Restored)),
            Action::Delete if step.undeleted.is_none() => self.later[1].push(step),
            _ if step.changes_kind() => self.later[0].push(step),
            Action::Create | Action::Replace | Action::Delete => self.waiting.push(step),
        }
    }

    fn send(&mut self) -> BoxFuture<'static, Event> {
        let mut steps = self
            .waiting
            .split_off(self.waiting.len().saturating_sub(MAX_OPERATIONS));
        // What has come back with a directory makes room in its quota.
        steps.sort_by_key(|step| step.action != Action::Delete);
        let operations = steps
            .iter()
            .flat_map(|step| self.plan.operations(self.source.moment(), step, true));
        let (operations, client) = (Vec::from_iter(operations), self.present.clone());
        async move {
            let results = match operations.len() == steps.len() {
                true => client.change_each(operations).await,
                // One change of the kind. The result of its copy counts.
                false => client
                    .change_all(operations)
                    .await
                    .map(|mut all| Vec::from_iter(all.pop().map(Ok))),
            };
            Event::Changed(steps, results)
        }
        .boxed()
    }

    async fn changed(&mut self, step: Step, result: Result<Outcome>) {
        match (result, step.pair) {
            (Ok(outcome), pair) => self.done(Step { pair, ..step }, Some(outcome)),
            (Err(Error::NotFound(_)), Pair::Now(_)) => {}
            // A copy learns here what is at its destination.
            (Err(taken @ Error::AlreadyExists(_)), Pair::Then(then)) if is_folder(&then) => {
                match self.present.stat_link(step.to.target.clone()).await {
                    Ok(now) if is_folder(&now) => {
                        let step = self.step((step.from, step.to), Pair::Both(then, now), step.above, None);
                        self.add(step).await;
                    }
                    found => self.fail(&step.from, found.err().unwrap_or(taken)),
                }
            }
            (Err(Error::AlreadyExists(_)), pair)
                if matches!(self.plan.mode, Mode::Copy { replaces: false, .. }) =>
            {
                let action = Action::Keep;
                self.done(Step { pair, action, ..step }, None);
            }
            (Err(error), _) => self.fail(&step.from, error),
        }
    }

    fn fail(&mut self, place: &Place, error: Error) {
        self.is_stopped |= matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_));
        self.summary.failed.push((place.path.clone(), error));
    }

    /// Reports a step, and goes on with the content of a directory.
    fn done(&mut self, step: Step, outcome: Option<Outcome>) {
        let undeleted_at = match &outcome {
            Some(Outcome::Restored(restored)) => Some(Moment::of_change(restored.at)),
            _ => None,
        };
        self.note(&step, undeleted_at.is_some());
        let is_whole = self.plan.mode == Mode::Undelete && undeleted_at == Some(self.source.moment());
        let Some(then) = step
            .pair
            .then()
            .filter(|then| is_folder(then) && !is_whole && step.action != Action::Skip)
        else {
            return;
        };
        let existing = match undeleted_at {
            Some(_) => Some(then.inode),
            None => step.pair.now().filter(|now| is_folder(now)).map(|now| now.inode),
        };
        let is_closed = matches!(outcome, Some(Outcome::Restored(Restored { complete: false, .. })));
        if is_closed || self.plan.restores() && step.pair.now().is_some_and(|now| now.access == RESTORING) {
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
        // In a preview a new directory has no inode.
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
        // By its path: in the past, a directory that was renamed since is not found by its inode.
        let old = (self.source.clone(), step.from.path.as_str().into());
        let undeleted = undeleted_at.or(step.undeleted);
        let now = self
            .present
            .at(undeleted.filter(|_| self.trial.is_some()).unwrap_or_default());
        let new = existing
            .filter(|_| self.plan.restores())
            .map(|_| (now, to.target.clone()));
        self.folders.push(Folder {
            listing: Listing::new([Some(old), new], "", MAX_OPERATIONS as u32),
            from: step.from.entered(then.inode),
            to,
            undeleted,
            step: Arc::new(step),
        });
    }

    /// Counts a step that is done, or would be.
    fn note(&mut self, step: &Step, has_come_back: bool) {
        let (at, summary) = (self.source.moment(), &mut self.summary);
        let below = step.pair.now().map_or(0, |now| now.files);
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
        summary.stand_ins += u64::from(step.pair.then().is_some_and(|then| at.stand_in(then).is_some()));
        if let Some(trial) = &mut self.trial
            && (step.action != Action::Delete || step.undeleted.is_some())
            && trial.len() + 2 < MAX_OPERATIONS
        {
            let rank = u8::from(!has_come_back) + u8::from(!has_come_back && step.action != Action::Delete);
            let operations = self.plan.operations(at, step, has_come_back);
            trial.extend(operations.into_iter().map(|operation| (rank, operation)));
        }
        let is_new = step
            .pair
            .then()
            .is_some_and(|then| step.pair.now().is_none_or(|now| now.inode != then.inode));
        if self.plan.restores()
            && is_new
            && !has_come_back
            && step.pair.node().extended.contains_key(VERSIONING)
        {
            self.summary.without_versions.push(step.to.path.clone());
        }
        (self.observe)(step);
    }
}

/// The next names of a folder, as many as one request can change.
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
