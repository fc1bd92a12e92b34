//! The background task that applies lifecycle rules: it deletes expired objects and versions, and abandoned multipart
//! uploads.
//!
//! Every gateway periodically scans all buckets. The gateways need no coordination, because a rule selects the same
//! objects on each of them. At worst, work is done twice.
//!
//! The gateway deletes with its own rights. Invariant: a rule deletes only what its author could delete. So a rule
//! applies only inside its bucket's directory, and never follows a symbolic link.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use minfs_client::proto::objects::object_keys::{LIFECYCLE, expires_versions};
use minfs_client::proto::v1::{DeleteVersion, ObjectVersion};
use minfs_client::{Error, Kind, Moment, Node, Operation, Reason};

use crate::store::attributes::Attributes;
use crate::store::buckets;
use crate::store::changes::delete;
use crate::store::clock::{ExpiryClock, now_ms};
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, ListParameters};
use crate::store::multipart::uploads;
use crate::store::objects::{arrival_ms, last_modified_ms, size_of_object};
use crate::store::session::Session;
use crate::store::settings::rules::{DAY_MS, Expiration, Filter, NoncurrentExpiration, Rule};
use crate::store::settings::{BucketSettings, Versioning};

/// How often the rules are applied.
const INTERVAL: Duration = Duration::from_hours(1);

/// An incomplete multipart upload is removed after this many days, unless a lifecycle rule sets another limit.
const UPLOAD_DAYS: u32 = 7;

/// The maximum number of abandoned multipart uploads that one lifecycle scan removes from a bucket.
const MAX_EXPIRED_UPLOADS: usize = 10_000;

/// The number of expired objects that are deleted concurrently.
const DELETED_AT_ONCE: usize = 16;

/// A bucket with at most this many objects and versions is listed in every lifecycle scan. A larger bucket is skipped
/// if nothing new can have expired.
const SMALL_BUCKET: u64 = 10_000;

/// The inputs that determine which objects and versions of a bucket have expired. Objects expire only at midnight, so
/// the day is precise enough.
#[derive(Debug, PartialEq)]
struct Pass {
    day: i64,
    rules: Vec<Rule>,
    has_versions: bool,
}

impl Pass {
    fn of(bucket: &Node, now: i64) -> Pass {
        Pass {
            day: now.div_euclid(DAY_MS),
            rules: rules_of(bucket),
            // In a bucket without versioning, old versions are ordinary history. They expire through `history.keep`,
            // not through lifecycle rules.
            has_versions: Versioning::of(bucket) != Versioning::Never,
        }
    }
}

/// The buckets whose last pass left nothing to do, by inode. Such a bucket is not listed again until its `Pass`
/// changes.
type Settled = HashMap<u64, Pass>;

/// Returns whether an object that was stored at `stored_ms` has expired. As in AWS, the days count from the following
/// midnight in UTC.
fn has_expired(expiration: Expiration, stored_ms: i64, now: i64) -> bool {
    let midnight = stored_ms - stored_ms.rem_euclid(DAY_MS) + DAY_MS;
    match expiration {
        Expiration::Days(days) => midnight + i64::from(days) * DAY_MS <= now,
        Expiration::Date(date) => date <= now,
        Expiration::ExpiredDeleteMarker => false,
    }
}

/// The rules of a bucket that are enabled and valid.
fn rules_of(bucket: &Node) -> Vec<Rule> {
    let stored = BucketSettings::of(bucket).lifecycle.unwrap_or_default().rules;
    let valid = stored.iter().filter_map(|rule| {
        let id = rule.id.as_deref().unwrap_or_default();
        let bucket = &bucket.name;
        let warn = |why: &StoreError| {
            log::warn!(
                "the lifecycle rule {id:?} of the bucket {bucket:?} is not applied: {:?}",
                why.to_string()
            )
        };
        rule.checked().inspect_err(warn).ok()
    });
    // The MetaServers require the right to administer only for JSON that `expires_versions` recognizes. The same rule
    // can be spelled differently in JSON, so do not expire versions for any other spelling.
    let is_of_administrator = bucket
        .extended
        .get(LIFECYCLE)
        .is_some_and(|value| expires_versions(value));
    valid
        .filter(|rule| {
            rule.is_enabled
                && (is_of_administrator || rule.noncurrent.is_none() && !rule.expires_all_versions)
        })
        .collect()
}

/// Applies the rules of all buckets now, and then about every [`INTERVAL`].
pub(crate) async fn run(session: Session) {
    let mut clock = ExpiryClock::default();
    let mut read = Instant::now();
    let mut settled = Settled::new();
    loop {
        let last_change = session.client().last_change(session.store.root.as_str()).await;
        let elapsed = std::mem::replace(&mut read, Instant::now()).elapsed();
        let now = clock.now(now_ms(), last_change.map_or(0, Moment::unix_ms), elapsed);
        if let Err(failure) = apply_rules(&session, now, &mut settled).await {
            log::warn!("the lifecycle rules could not be applied: {failure}");
        }
        // Randomize the interval, so that gateways that start together do not keep scanning at the same time.
        tokio::time::sleep(INTERVAL.mul_f64(0.9 + 0.2 * rand::random::<f64>())).await;
    }
}

/// Deletes the objects, versions and uploads of all buckets that have expired at `now`, which is in Unix milliseconds.
async fn apply_rules(session: &Session, now: i64, settled: &mut Settled) -> Result<()> {
    let before = std::mem::take(settled);
    for Node { name, .. } in buckets::buckets(session, |_| true, usize::MAX).await? {
        let applied = match session.client().stat_link(&session.bucket_path(&name)).await {
            Ok(node) if node.kind() == Kind::Directory => {
                let last = before.get(&node.inode);
                let applied = apply_rules_of(&session.pinned_to(&node), &node, now, last).await;
                applied.map(|pass| settled.extend(pass.map(|pass| (node.inode, pass))))
            }
            Ok(_) | Err(Error::NotFound(_)) => Ok(()),
            Err(failure) => Err(failure.into()),
        };
        if let Err(failure) = applied {
            log::warn!(
                "the lifecycle rules of the bucket {name:?} could not be applied: {:?}",
                failure.to_string()
            );
        }
    }
    Ok(())
}

/// Applies the rules of one bucket. Returns the `Pass` if the bucket is large and nothing is left to do, so that the
/// next call can skip the listing. `last` is the result of the previous call.
async fn apply_rules_of(
    session: &Session,
    node: &Node,
    now: i64,
    last: Option<&Pass>,
) -> Result<Option<Pass>> {
    let pass = Pass::of(node, now);
    // After any attempted deletion, list the bucket again next time: the deletion may have failed, or may let a delete
    // marker expire.
    let is_unsettled = last != Some(&pass) && expire_listed(session, node, &pass, now).await?;
    // Check the uploads in every pass, because they expire at any time of day, not only at midnight.
    expire_uploads(session, &node.name, &pass.rules, now).await?;
    Ok((!is_unsettled && node.files + node.version_files > SMALL_BUCKET).then_some(pass))
}

/// Deletes the objects and versions that have expired. Returns whether any deletion was attempted, not counting
/// versions that object lock protects.
async fn expire_listed(session: &Session, node: &Node, pass: &Pass, now: i64) -> Result<bool> {
    let rules = &pass.rules;
    let has_versions = pass.has_versions;
    let mut any = false;
    for rule in rules {
        if let Some(expiration) = rule
            .expiration
            .filter(|_| rule.expires_all_versions && has_versions)
        {
            any |= expire_all_versions(session, &node.name, &rule.filter, expiration, now).await?;
        } else if let Some(expiration) = rule
            .expiration
            .filter(|when| *when != Expiration::ExpiredDeleteMarker)
        {
            any |= expire_objects(session, &node.name, &rule.filter, expiration, now).await?;
        }
        if let Some(noncurrent) = rule.noncurrent.filter(|_| has_versions) {
            let mut chooser = Noncurrent::new(&rule.filter, noncurrent, now);
            any |= expire_versions(session, &node.name, &rule.filter, |version, _| {
                chooser.has_expired(version)
            })
            .await?;
        }
    }
    for rule in rules
        .iter()
        .filter(|rule| has_versions && rule.expiration.is_some() && rule.filter.is_only_prefix())
    {
        let is_due = |marker: &ObjectVersion| match rule.expiration {
            Some(Expiration::ExpiredDeleteMarker) => true,
            other => other.is_some_and(|when| has_expired(when, time_of(marker), now)),
        };
        let is_expired_marker = |version: &ObjectVersion, next: Option<&ObjectVersion>| {
            version.is_latest
                && version.node.is_none()
                && next.is_none_or(|next| next.is_latest)
                && is_due(version)
        };
        any |= expire_versions(session, &node.name, &rule.filter, is_expired_marker).await?;
    }
    Ok(any)
}

async fn expire_uploads(session: &Session, bucket: &str, rules: &[Rule], now: i64) -> Result<()> {
    let mut expired = Vec::new();
    let note = |upload: uploads::Upload, directory: Node| {
        let meant = rules
            .iter()
            .filter(|rule| upload.key.starts_with(&rule.filter.prefix));
        let days = meant
            .filter_map(|rule| rule.upload_days)
            .min()
            .unwrap_or(UPLOAD_DAYS);
        let ends = Moment::of_change(directory.version).unix_ms() + i64::from(days) * DAY_MS;
        if ends <= now && expired.len() < MAX_EXPIRED_UPLOADS {
            expired.push((upload.key, directory.name));
        }
    };
    uploads::for_each_upload(session, bucket, "", note).await?;
    for (key, id) in expired {
        if let Err(failure) = uploads::expire_upload(session, bucket, &key, &id).await {
            log::warn!(
                "the upload {id} of the bucket {bucket:?} could not be removed: {:?}",
                failure.to_string()
            );
        }
    }
    Ok(())
}

fn all_of(filter: &Filter) -> ListParameters {
    ListParameters {
        prefix: filter.prefix.clone(),
        limit: 1000,
        with_all_attributes: !filter.tags.is_empty(),
        ..ListParameters::default()
    }
}

fn is_meant(filter: &Filter, node: &Node) -> bool {
    let attributes = Attributes::of(node);
    filter.includes(&attributes.tags, size_of_object(node, &attributes))
}

fn time_of(version: &ObjectVersion) -> i64 {
    Moment::of_change(version.stored).unix_ms()
}

/// Deletes the present objects that have expired, except those that somebody has changed since they were listed. Returns
/// whether any had expired.
async fn expire_objects(
    session: &Session,
    bucket: &str,
    filter: &Filter,
    expiration: Expiration,
    now: i64,
) -> Result<bool> {
    let mut wanted = all_of(filter);
    let mut any = false;
    loop {
        let (found, next) = list::list(session, bucket, &wanted).await?;
        let old = found.into_iter().filter_map(|found| {
            let node = found.node?;
            let is_old = has_expired(expiration, last_modified_ms(&node), now) && is_meant(filter, &node);
            is_old.then_some((found.key, node.version))
        });
        let old: Vec<(String, u64)> = old.collect();
        stream::iter(old.clone())
            .for_each_concurrent(DELETED_AT_ONCE, |(key, version)| async move {
                match delete::delete_present(session, bucket, &key, Some(version)).await {
                    Ok(_) | Err(StoreError::ConditionFailed) => (),
                    Err(failure) => {
                        log::warn!("{key:?} in the bucket {bucket:?} could not be deleted: {failure}")
                    }
                }
            })
            .await;
        if !old.is_empty() {
            any = true;
            log::info!("{} objects of the bucket {bucket:?} have expired", old.len());
        }
        delete::tidy(session, bucket, old.iter().map(|(key, _)| key.clone()).collect()).await;
        let Some(next) = next else { return Ok(any) };
        wanted.after = next;
    }
}

/// Deletes all versions of each object whose current version has expired. Returns whether any had expired.
///
/// The age counts from when this cluster stored the version. The time of an imported version does not count, because any
/// writer can claim one, and could then have the older versions deleted.
async fn expire_all_versions(
    session: &Session,
    bucket: &str,
    filter: &Filter,
    expiration: Expiration,
    now: i64,
) -> Result<bool> {
    let mut wanted = all_of(filter);
    let mut any = false;
    loop {
        let (found, next) = list::list(session, bucket, &wanted).await?;
        for (key, node) in found.into_iter().filter_map(|it| Some((it.key, it.node?))) {
            if !has_expired(expiration, arrival_ms(&node), now) || !is_meant(filter, &node) {
                continue;
            }
            any = true;
            let marker = match delete::delete_present(session, bucket, &key, Some(node.version)).await {
                Err(StoreError::ConditionFailed) => continue,
                deleted => deleted?.version,
            };
            // Oldest first, because the MetaServers keep a delete marker while it hides a version.
            let versions = list::versions_of(session, bucket, &key).await?.into_iter().rev();
            let expired = versions.filter(|it| {
                it.stored <= node.version || it.node.is_none() && Some(&it.id) == marker.as_ref()
            });
            expire_each(session, bucket, expired.map(|it| (it.key, it.stored)).collect()).await?;
        }
        let Some(next) = next else { return Ok(any) };
        wanted.after = next;
    }
}

/// Deletes the versions and delete markers that `has_expired` selects. The callback gets each version in listing order,
/// together with the next version on the same page. The MetaServers refuse any deletion that would change the current
/// object.
///
/// Returns whether any deletion succeeded, or failed for a reason other than object lock.
async fn expire_versions(
    session: &Session,
    bucket: &str,
    filter: &Filter,
    mut has_expired: impl FnMut(&ObjectVersion, Option<&ObjectVersion>) -> bool,
) -> Result<bool> {
    let mut wanted = all_of(filter);
    let mut any = false;
    loop {
        let (found, next) = list::list_versions(session, bucket, &wanted).await?;
        let mut expired = Vec::new();
        for (index, version) in found.iter().enumerate() {
            if has_expired(version, found.get(index + 1)) {
                expired.push((version.key.clone(), version.stored));
            }
        }
        any |= expire_each(session, bucket, expired).await?;
        let Some(next) = next else { return Ok(any) };
        wanted.after = next;
    }
}

/// Deletes the versions with these keys and stamps, in order. Returns what [`expire_versions`] returns.
async fn expire_each(session: &Session, bucket: &str, expired: Vec<(String, u64)>) -> Result<bool> {
    let mut any = false;
    for some in expired.chunks(1000) {
        let deletions = Vec::from_iter(some.iter().map(|(key, stored)| {
            Operation::DeleteVersion(DeleteVersion {
                expired: true,
                ..delete::version_deletion(session, bucket, key, *stored)
            })
        }));
        let mut gone = Vec::new();
        for ((key, _), result) in some.iter().zip(session.client().change_each(deletions).await?) {
            // A locked version does not count as remaining work, because its lock may last for years.
            any |= result.as_ref().err().and_then(Error::reason) != Some(Reason::ObjectLocked);
            match result.map_err(|failure| (failure.reason(), failure)) {
                Ok(_) => gone.push(key.clone()),
                Err((Some(Reason::NotFound | Reason::ConditionFailed | Reason::ObjectLocked), _)) => (),
                Err((_, failure)) => {
                    log::warn!(
                        "a version of {key:?} in the bucket {bucket:?} could not be deleted: {failure}"
                    )
                }
            }
        }
        if !gone.is_empty() {
            log::info!("{} versions in the bucket {bucket:?} have expired", gone.len());
        }
        delete::tidy(session, bucket, gone).await;
    }
    Ok(any)
}

/// Selects the noncurrent versions that have expired. The caller must pass the versions of each key from newest to
/// oldest.
struct Noncurrent<'r> {
    filter: &'r Filter,
    rule: NoncurrentExpiration,
    now: i64,
    /// The time at which the previously seen (newer) version was stored, in Unix milliseconds. The next older version
    /// became noncurrent at that time.
    successor_ms: i64,
    /// The number of noncurrent versions of this key seen so far, not counting delete markers.
    newer: u32,
}

impl<'r> Noncurrent<'r> {
    fn new(filter: &'r Filter, rule: NoncurrentExpiration, now: i64) -> Self {
        Noncurrent {
            filter,
            rule,
            now,
            successor_ms: now,
            newer: 0,
        }
    }

    fn has_expired(&mut self, version: &ObjectVersion) -> bool {
        let since_ms = std::mem::replace(&mut self.successor_ms, time_of(version));
        if version.is_latest {
            self.newer = 0;
            return false;
        }
        let is_spared = self.newer < self.rule.spared;
        self.newer += u32::from(version.node.is_some());
        let is_meant = match &version.node {
            Some(node) => is_meant(self.filter, node),
            None => self.filter.is_only_prefix(),
        };
        let is_due = self.rule.days == 0 || has_expired(Expiration::Days(self.rule.days), since_ms, self.now);
        !is_spared && is_meant && is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_noncurrent_version_is_as_old_as_its_successor() {
        // Each version is (day on which it was stored, whether it is the latest, whether it has content).
        let listed = [
            (20, true, true),
            (9, false, true),
            (8, false, false),
            (7, false, true),
            (1, false, true),
            (2, true, false),
            (1, false, true),
        ];
        let expired = |days, spared| {
            let filter = Filter::default();
            let mut chooser = Noncurrent::new(&filter, NoncurrentExpiration { days, spared }, 21 * DAY_MS);
            listed.map(|(day, is_latest, has_content)| {
                chooser.has_expired(&ObjectVersion {
                    stored: Moment::time(day * DAY_MS).number(),
                    node: has_content.then(Node::default),
                    is_latest,
                    ..ObjectVersion::default()
                })
            })
        };
        assert_eq!(expired(1, 0), [false, false, true, true, true, false, true]);
        assert_eq!(expired(12, 0), [false, false, false, true, true, false, true]);
        assert_eq!(expired(1, 2), [false, false, false, false, true, false, false]);
    }

    #[test]
    fn a_rule_for_versions_counts_only_in_the_form_that_needs_the_right_to_administer() {
        let applied = |action: &str| {
            let json =
                format!(r#"{{"rules":[{{"status":"Enabled","noncurrent_version_expiration":{action}}}]}}"#);
            let bucket = Node {
                extended: [(LIFECYCLE.to_owned(), json.into_bytes())].into(),
                ..Node::default()
            };
            rules_of(&bucket).len()
        };
        let actions = [
            r#"{"noncurrent_days":1}"#,
            r#"{"noncurrent\u005fdays":1}"#,
            "[null,1]",
        ];
        assert_eq!(actions.map(applied), [1, 0, 0]);
    }

    #[test]
    fn a_pass_is_the_same_until_midnight_or_until_the_rules_change() {
        let pass = |days: u32, now: i64| {
            let json = format!(r#"{{"rules":[{{"status":"Enabled","expiration":{{"days":{days}}}}}]}}"#);
            let bucket = Node {
                extended: [(LIFECYCLE.to_owned(), json.into_bytes())].into(),
                ..Node::default()
            };
            Pass::of(&bucket, now)
        };
        let first = pass(2, 100 * DAY_MS);
        assert_eq!(first, pass(2, 101 * DAY_MS - 1));
        assert_ne!(first, pass(2, 101 * DAY_MS));
        assert_ne!(first, pass(1, 100 * DAY_MS));
    }

    #[test]
    fn days_are_counted_from_the_midnight_behind_the_change() {
        let noon = 100 * DAY_MS + DAY_MS / 2;
        assert!(!has_expired(Expiration::Days(1), noon, 102 * DAY_MS - 1));
        assert!(has_expired(Expiration::Days(1), noon, 102 * DAY_MS));
        assert!(!has_expired(Expiration::ExpiredDeleteMarker, noon, i64::MAX));
    }
}
