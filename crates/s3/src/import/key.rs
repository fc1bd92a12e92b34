//! Brings the versions of one key up to date.
//!
//! The source's versions are taken from the oldest to the latest. Each is looked for behind the previous one in the
//! cluster's list. One that is not there is copied, and so becomes the latest. All that follow it must then be copied,
//! too, and their earlier copies are deleted at the end. That puts a version into its place which an earlier run could
//! not read.
//!
//! Invariants:
//!
//! - Without `--overwrite`, nothing is stored on top of a version that was written at MinFS. Each write has the expected
//!   latest version as its precondition.
//! - Only imported versions are deleted: after they were copied again, or with `--delete` after the source has said that
//!   it lacks them.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_client::proto::objects::object_keys::{NULL, stamp_of};
use minfs_client::proto::v1::{Condition, DeleteObject, ObjectVersion};
use minfs_client::{Error, Operation, Reason};

use super::acl;
use super::listing::{Pair, Pairs, SourceKeys, renamed_keys};
use super::memo::{Memo, has_own_tags, hash, record_of};
use super::report::{Event, ImportError, Listener, Result};
use super::run::Run;
use super::source::SourceVersion;
use super::version::Version;
use crate::store::attributes::{Attributes, etag_of, is_token};
use crate::store::changes::delete;
use crate::store::clock::now_ms;
use crate::store::conditions::{ETags, WritePrecondition, condition_of};
use crate::store::error::StoreError;
use crate::store::list;

/// How often a key is listed and tried, if it changes meanwhile.
const ATTEMPTS: usize = 4;

/// Imports one key, and reports what happens to each of its versions. Fails only if the run must end.
pub(super) fn import(run: Arc<Run>, mut pair: Pair) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let listed = pair.theirs.iter().flatten().next_back().cloned();
        let mut left = ATTEMPTS;
        loop {
            left -= 1;
            match attempt(&run, &mut pair, listed.as_ref(), left == 0).await {
                Err(error) if error.may_pass() && left > 0 => (),
                Err(error) => return run.fail(run.name(&pair.key, NULL), error).await,
                Ok(()) => return Ok(()),
            }
        }
    })
}

/// Returns whether the source has any version of which the cluster has a copy.
pub(super) async fn has_common_version(run: &Run) -> Result<bool> {
    let silent: Listener = Arc::new(drop);
    let mut pairs = Pairs::new(
        &run.source,
        &run.session,
        &run.bucket,
        run.has_versions,
        BTreeSet::new(),
    );
    while let Some(Pair { theirs, ours, .. }) = pairs.next(&silent).await? {
        let is_copied = |theirs| ours.iter().flatten().any(|ours| is_copy(ours, theirs));
        if theirs.iter().flatten().any(is_copied) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reports the keys that the source still lists, although it did not find them. They were not deleted meanwhile: the
/// listing spells them in a way that the source does not understand.
pub(super) async fn report_unreadable(run: &Run) -> Result<()> {
    let vanished = std::mem::take(&mut *run.vanished.lock().await);
    if vanished.is_empty() {
        return Ok(());
    }
    let mut listing = SourceKeys::new(&run.source, &run.bucket, run.has_versions, "");
    while let Some((key, versions)) = listing.next().await? {
        if vanished.get(&key).is_some_and(|listed| versions.contains(listed)) {
            let why = ImportError::refused("the source lists this key, but does not find it");
            run.fail(run.name(&key, NULL), why).await?;
        }
    }
    Ok(())
}

/// `listed` is the latest version of the key in the listing of the whole bucket.
async fn attempt(run: &Run, pair: &mut Pair, listed: Option<&SourceVersion>, is_last: bool) -> Result<()> {
    let key = &pair.key;
    let theirs = match pair.theirs.take() {
        Some(listed) => listed,
        None => versions_at_source(run, key).await?,
    };
    let ours = match pair.ours.take() {
        Some(listed) => listed,
        None => match list::versions_of(&run.session, &run.bucket, key).await {
            Err(StoreError::NoSuchBucket(_)) if run.options.dry_run => Vec::new(),
            listed => listed?,
        },
    };
    if theirs.is_empty() && ours.is_empty() && pair.is_named {
        return Err(ImportError::refused("the source has no such object"));
    }
    if let Some(listed) = listed.filter(|_| theirs.is_empty()) {
        run.vanished.lock().await.insert(key.clone(), listed.clone());
    }
    if ours.is_empty() && !theirs.is_empty() && !run.options.overwrite {
        let renamed = run
            .renamed
            .get_or_try_init(|| renamed_keys(&run.session, &run.bucket));
        if renamed.await?.contains(&hash(key)) {
            return Err(ImportError::conflict("its folder was renamed"));
        }
    }
    let mut walk = Walk::new(run, key, ours);
    let mut failures = Vec::new();
    for (index, version) in theirs.iter().enumerate() {
        match walk.bring(version, &theirs[index + 1..]).await {
            Ok(()) => (),
            Err(error) if error.ends_the_run() || error.may_pass() && !is_last => return Err(error),
            // Do not wait for each further version, if the whole source is away.
            Err(error) if error.is_unanswered() => run.fail(run.name(key, &version.id), error).await?,
            Err(error) => failures.push((run.name(key, &version.id), error)),
        }
    }
    for (what, error) in failures {
        run.fail(what, error).await?;
    }
    walk.remove_others(&theirs, is_last).await
}

async fn versions_at_source(run: &Run, key: &str) -> Result<Vec<SourceVersion>> {
    if let Some(versions) = listed_at_source(run, key).await? {
        return Ok(versions);
    }
    let Some(current) = run.source.current(&run.bucket, key).await? else {
        return Ok(Vec::new());
    };
    // The object may have been written just after the listing. Only a listing tells its exact time and its older versions.
    Ok(listed_at_source(run, key).await?.unwrap_or_else(|| vec![current]))
}

async fn listed_at_source(run: &Run, key: &str) -> Result<Option<Vec<SourceVersion>>> {
    let first = SourceKeys::new(&run.source, &run.bucket, run.has_versions, key)
        .next()
        .await?;
    Ok(first
        .filter(|(listed, _)| listed == key)
        .map(|(_, versions)| versions))
}

fn etag(version: &ObjectVersion) -> Option<String> {
    version
        .node
        .as_ref()
        .map(|node| etag_of(node, &Attributes::of(node)))
}

/// Returns whether `ours` was imported from `theirs`.
fn is_copy(ours: &ObjectVersion, theirs: &SourceVersion) -> bool {
    // After the switch, the source's address leads to this cluster itself. The id alone does not show that, because two
    // clusters give the same id to what they store in the same millisecond.
    if stamp_of(&theirs.id) == Some(ours.stored)
        && etag(ours) == theirs.etag
        && record_of(ours).is_none_or(|record| record.modified_ms == theirs.modified_ms)
    {
        return true;
    }
    let Some(record) = record_of(ours).filter(|record| record.id == theirs.id) else {
        return false;
    };
    if theirs.id != NULL {
        return true;
    }
    // Without a listing, the source tells only whole seconds.
    let times = [record.modified_ms, theirs.modified_ms];
    let is_same_time =
        times[0] == times[1] || times[0] / 1000 == times[1] / 1000 && times.iter().any(|ms| ms % 1000 == 0);
    let is_same_content = match (&ours.node, &theirs.etag) {
        (Some(node), Some(listed)) => {
            node.size == theirs.size && (node.size == 0 || !is_token(listed) || etag(ours) == theirs.etag)
        }
        (node, listed) => node.is_none() && listed.is_none(),
    };
    is_same_time && is_same_content
}

fn is_locked(version: &ObjectVersion) -> bool {
    let lock = version
        .node
        .as_ref()
        .and_then(|node| node.object_lock)
        .unwrap_or_default();
    lock.legal_hold == Some(true)
        || lock
            .retention
            .is_some_and(|retention| retention.until_ms > now_ms())
}

fn expecting(etag: Option<String>) -> WritePrecondition {
    etag.map_or(WritePrecondition::Nothing, |etag| {
        WritePrecondition::Tagged(Some(ETags::OneOf(vec![etag])), None)
    })
}

/// The state of the walk through the versions of one key.
struct Walk<'a> {
    run: &'a Run,
    key: &'a str,
    /// The cluster's versions behind the last one that was matched, newest first.
    ahead: Vec<ObjectVersion>,
    /// The cluster's versions that the walk has passed without a match.
    passed: Vec<ObjectVersion>,
    /// The source's ids of the versions that are in their place.
    placed: Vec<&'a str>,
    /// What the latest version in the cluster must be.
    latest: WritePrecondition,
    /// Whether the previous version of the source is missing in the cluster.
    has_gap: bool,
}

impl<'a> Walk<'a> {
    fn new(run: &'a Run, key: &'a str, mut ours: Vec<ObjectVersion>) -> Self {
        if !run.has_versions {
            // The older entries are history. They only show whether somebody has deleted an imported object.
            let was_imported = ours.iter().any(|it| it.node.is_some() && record_of(it).is_some());
            ours.truncate(1);
            ours.retain(|it| it.node.is_some() || was_imported && record_of(it).is_none());
        }
        let latest = expecting(ours.first().and_then(etag));
        Walk {
            run,
            key,
            ahead: ours,
            passed: Vec::new(),
            placed: Vec::new(),
            latest,
            has_gap: false,
        }
    }

    /// Finds or copies `theirs`, which the versions `later` follow.
    async fn bring(&mut self, theirs: &'a SourceVersion, later: &[SourceVersion]) -> Result<()> {
        // The same lifecycle rule can have deleted the object on both sides.
        let is_same_deletion = |ours: &ObjectVersion| {
            theirs.etag.is_none()
                && later.is_empty()
                && ours.node.is_none()
                && ours.is_latest
                && record_of(ours).is_none()
        };
        let found = self
            .ahead
            .iter()
            .rposition(|ours| is_copy(ours, theirs) || is_same_deletion(ours));
        if let Some(index) = found {
            // The source's latest version is there, but what was done at MinFS since hides it.
            let is_hidden =
                later.is_empty() && self.ahead[..index].iter().any(|ours| record_of(ours).is_none());
            let is_hidden = is_hidden && (theirs.etag.is_some() || self.ahead[0].node.is_some());
            let mut checked = self.check(theirs, &self.ahead[index]).await;
            let needs_copy = is_hidden || matches!(checked, Err(ImportError::Differs(_)));
            let can_replace = !is_locked(&self.ahead[index]);
            if needs_copy && !can_replace {
                checked = Err(ImportError::refused(
                    "MinFS serves something else, and the lock of its copy forbids a second one",
                ));
            } else if is_hidden {
                checked = Err(ImportError::conflict("the object was written or deleted"));
            }
            if !(needs_copy && can_replace && self.run.options.overwrite) {
                self.passed.extend(self.ahead.drain(index..).skip(1));
                self.placed.push(&theirs.id);
                self.has_gap = false;
                return checked;
            }
        }
        let follows_gap = std::mem::replace(&mut self.has_gap, true);
        self.check_free(theirs, later)?;
        let stored = self.copy(theirs, follows_gap).await?;
        self.run
            .tell(Event::Copied(self.run.name(self.key, &theirs.id), theirs.size));
        self.passed.append(&mut self.ahead);
        self.placed.push(&theirs.id);
        self.has_gap = false;
        if theirs.etag.is_some() {
            acl::report_of_version(self.run, self.key, &theirs.id).await?;
        }
        match stored.filter(|_| self.run.options.verify) {
            Some(stored) => Version::new(self.run, self.key, theirs)?.verify(stored).await,
            None => Ok(()),
        }
    }

    /// Updates and verifies a version that an earlier run has copied.
    async fn check(&self, theirs: &SourceVersion, ours: &ObjectVersion) -> Result<()> {
        let mut event = Event::Unchanged;
        if let Some(node) = &ours.node {
            let version = Version::new(self.run, self.key, theirs)?;
            if version.update(node).await? {
                event = Event::Updated(self.run.name(self.key, &theirs.id));
            }
            if self.run.options.verify {
                version.verify(ours.stored).await?;
            }
            // Somebody has made up for the ACL if the version has one at MinFS.
            if Attributes::of(node).acl.is_none() {
                acl::report_of_version(self.run, self.key, &theirs.id).await?;
            }
        }
        self.run.tell(Event::Passed(theirs.size));
        self.run.tell(event);
        Ok(())
    }

    /// Fails unless `theirs` may become the latest version.
    fn check_free(&self, theirs: &SourceVersion, later: &[SourceVersion]) -> Result<()> {
        let successor = self
            .ahead
            .iter()
            .rfind(|ours| later.iter().any(|it| is_copy(ours, it)));
        if successor.is_some() && self.ahead.iter().any(is_locked) {
            return Err(ImportError::refused(
                "it cannot be put before the locked versions that follow it",
            ));
        }
        if self.run.options.overwrite {
            return Ok(());
        }
        let Some(latest) = self.ahead.first() else {
            return Ok(());
        };
        let is_own = record_of(latest).is_none();
        let was_erased = successor
            .and_then(record_of)
            .is_some_and(|record| !Memo::of(record).follows_gap);
        match &latest.node {
            _ if was_erased => Err(ImportError::conflict("it was deleted")),
            None if is_own => Err(ImportError::conflict("the object was deleted")),
            Some(_) if is_own => Err(ImportError::conflict("the object was written")),
            Some(node) if theirs.id == NULL && has_own_tags(node) => {
                Err(ImportError::conflict("its tags were changed"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Makes `theirs` the latest version. Returns its stamp if it has content.
    async fn copy(&mut self, theirs: &SourceVersion, follows_gap: bool) -> Result<Option<u64>> {
        if self.run.options.dry_run {
            return Ok(None);
        }
        if theirs.etag.is_none() {
            let condition =
                condition_of(&self.run.session, (&self.run.bucket, self.key), &self.latest).await?;
            self.mark_deleted(Memo::of_marker(follows_gap).record(self.key, theirs), condition)
                .await?;
            self.latest = expecting(None);
            return Ok(None);
        }
        let (stored, etag) = Version::new(self.run, self.key, theirs)?
            .copy(&self.latest, follows_gap)
            .await?;
        self.latest = expecting(Some(etag));
        Ok(Some(stored))
    }

    async fn mark_deleted(&self, imported: Vec<u8>, condition: Option<Condition>) -> Result<()> {
        let Run { session, bucket, .. } = self.run;
        let delete = DeleteObject {
            bucket: Some(session.bucket_target(bucket)),
            key: self.key.to_owned(),
            condition,
            imported,
        };
        match session.client().change(Operation::DeleteObject(delete)).await {
            Err(error)
                if matches!(
                    error.reason(),
                    Some(Reason::ConditionFailed | Reason::AlreadyExists)
                ) =>
            {
                Err(StoreError::ConditionFailed.into())
            }
            answer => Ok(answer.map(drop)?),
        }
    }

    /// Deals with the imported versions that have matched none of `theirs`.
    async fn remove_others(&self, theirs: &[SourceVersion], is_last: bool) -> Result<()> {
        let run = self.run;
        for ours in self.passed.iter().chain(self.ahead.iter().rev()) {
            let Some(record) = record_of(ours) else { continue };
            let name = run.name(self.key, record.id);
            let removed = if self.placed.contains(&record.id) && run.has_versions {
                self.remove(ours).await
            } else if theirs.iter().any(|it| it.id == record.id) || self.is_at_source(record.id).await? {
                continue;
            } else if run.options.delete {
                self.remove(ours)
                    .await
                    .map(|()| run.tell(Event::Deleted(name.clone())))
            } else {
                run.tell(Event::Kept(name));
                continue;
            };
            match removed {
                // The import of a key below this one may just have moved the object into a directory.
                Err(error) if error.may_pass() && !is_last => return Err(error),
                Err(error) => run.fail(format!("the deletion of {name}"), error).await?,
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Asks the source for a version, because a listing can leave out what exists.
    async fn is_at_source(&self, id: &str) -> Result<bool> {
        match self.run.source.head(&self.run.address(self.key, id)?).await {
            Err(error) if error.status() == Some(404) => Ok(false),
            // This is the answer for a delete marker.
            Err(error) if error.status() == Some(405) => Ok(true),
            answer => answer.map(|_| true),
        }
    }

    async fn remove(&self, ours: &ObjectVersion) -> Result<()> {
        let Run {
            session,
            bucket,
            options,
            has_versions,
            ..
        } = self.run;
        if options.dry_run {
            return Ok(());
        }
        if *has_versions {
            let mut deletion = delete::version_deletion(session, bucket, self.key, ours.stored);
            deletion.bypass_governance = options.overwrite;
            match session.client().change(Operation::DeleteVersion(deletion)).await {
                Ok(_) | Err(Error::NotFound(_)) => (),
                Err(error) if error.reason() == Some(Reason::ObjectLocked) => {
                    return Err(ImportError::refused(
                        "it is locked at MinFS: end its legal hold, or bypass governance with --overwrite",
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        } else {
            // The record tells a later run that nobody at MinFS has deleted the object.
            let marker = SourceVersion {
                id: NULL.to_owned(),
                modified_ms: now_ms(),
                size: 0,
                etag: None,
            };
            let condition = ours.node.as_ref().map(|node| Condition {
                version: node.version,
            });
            self.mark_deleted(Memo::default().record(self.key, &marker), condition)
                .await?;
        }
        delete::tidy(session, bucket, vec![self.key.to_owned()]).await;
        Ok(())
    }
}
