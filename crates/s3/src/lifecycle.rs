//! Lifecycle rules: deletes what is old enough, and uploads that nobody completes.
//!
//! Every gateway looks at all buckets now and then. Several gateways do the same work twice at worst: a rule says the same to
//! each of them.

use std::time::Duration;

use futures::{StreamExt, stream};
use minfs_client::proto::v1::FoundObject;
use minfs_client::{Error, Kind, Moment, Node};
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Result, s3_error};

use crate::attributes::Attributes;
use crate::copy::now_ms;
use crate::errors::not_implemented;
use crate::gateway::{Bucket, Session};
use crate::list::Wanted;

/// How often the rules are applied.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Uploads that nobody completes in this time are removed, if no rule says another one.
const UPLOAD_DAYS: i32 = 7;

/// Expired objects that are deleted at the same time.
const DELETED_AT_ONCE: usize = 16;

const DAY_MS: i64 = 24 * 3600 * 1000;

/// Checks that a rule can be applied.
pub(crate) fn check_rule(rule: &LifecycleRule) -> S3Result<()> {
    let status = rule.status.as_str();
    if ![ExpirationStatus::ENABLED, ExpirationStatus::DISABLED].contains(&status) {
        return Err(s3_error!(
            MalformedXML,
            "unknown status of a lifecycle rule: {status}"
        ));
    }
    if rule.transitions.is_some() || rule.noncurrent_version_transitions.is_some() {
        return Err(not_implemented("other storage classes"));
    }
    if rule.noncurrent_version_expiration.is_some() {
        return Err(not_implemented(
            "rules for earlier versions: history.keep says how long they stay",
        ));
    }
    let Some(expiration) = &rule.expiration else {
        return match rule.abort_incomplete_multipart_upload {
            Some(_) => Ok(()),
            None => Err(s3_error!(InvalidRequest, "a lifecycle rule does nothing")),
        };
    };
    let is_midnight = |date: &Timestamp| {
        let date = time::OffsetDateTime::from(date.clone());
        date.unix_timestamp() % (DAY_MS / 1000) == 0
    };
    match (&expiration.days, &expiration.date) {
        (Some(..=0), _) => Err(s3_error!(
            InvalidArgument,
            "the days of an expiration must be more than 0"
        )),
        (_, Some(date)) if !is_midnight(date) => Err(s3_error!(
            InvalidArgument,
            "the date of an expiration must be midnight"
        )),
        _ => Ok(()),
    }
}

/// What a rule is about.
struct Filter {
    prefix: String,
    tags: Vec<Tag>,
    larger: Option<i64>,
    smaller: Option<i64>,
}

impl Filter {
    fn of(rule: &LifecycleRule) -> Self {
        let filter = rule.filter.clone().unwrap_or_default();
        let and = filter.and.unwrap_or_default();
        let prefix = filter.prefix.or(and.prefix).or_else(|| rule.prefix.clone());
        Filter {
            prefix: prefix.unwrap_or_default(),
            tags: filter
                .tag
                .into_iter()
                .chain(and.tags.unwrap_or_default())
                .collect(),
            larger: filter.object_size_greater_than.or(and.object_size_greater_than),
            smaller: filter.object_size_less_than.or(and.object_size_less_than),
        }
    }

    fn includes(&self, node: &Node) -> bool {
        let tags = Attributes::of(node).tags;
        let has = |tag: &Tag| tag.key.as_ref().and_then(|name| tags.get(name)) == tag.value.as_ref();
        let size = i64::try_from(node.size).unwrap_or(i64::MAX);
        self.tags.iter().all(has)
            && self.larger.is_none_or(|larger| size > larger)
            && self.smaller.is_none_or(|smaller| size < smaller)
    }
}

/// Whether an object that was written at `mtime_ms` has expired. AWS counts days from the midnight behind it.
fn has_expired(expiration: &LifecycleExpiration, mtime_ms: i64, now: i64) -> bool {
    let midnight = mtime_ms - mtime_ms.rem_euclid(DAY_MS) + DAY_MS;
    let by_days = expiration
        .days
        .is_some_and(|days| midnight + i64::from(days) * DAY_MS <= now);
    let date = expiration
        .date
        .clone()
        .map(|date| time::OffsetDateTime::from(date).unix_timestamp() * 1000);
    by_days || date.is_some_and(|date| date <= now)
}

/// Applies the rules of all buckets now, and then about every [`INTERVAL`].
pub(crate) async fn run(session: Session) {
    loop {
        if let Err(failure) = session.apply_rules(now_ms()).await {
            log::warn!("the lifecycle rules could not be applied: {failure}");
        }
        // Gateways that start together do not go on together.
        tokio::time::sleep(INTERVAL.mul_f64(0.9 + 0.2 * rand::random::<f64>())).await;
    }
}

impl Session {
    /// Deletes what has expired at `now`, Unix milliseconds.
    pub(crate) async fn apply_rules(&self, now: i64) -> S3Result<()> {
        let root = self.gateway.settings.root.clone();
        let nodes = match self.client().list(&root).await {
            // The first bucket creates it.
            Err(Error::NotFound(_)) => Vec::new(),
            listed => listed.map_err(crate::errors::of_client)?,
        };
        for node in nodes.into_iter().filter(|node| node.kind() == Kind::Directory) {
            if let Err(failure) = self.apply_rules_of(&node, now).await {
                log::warn!(
                    "the lifecycle rules of the bucket {} could not be applied: {failure}",
                    node.name
                );
            }
        }
        Ok(())
    }

    async fn apply_rules_of(&self, node: &Node, now: i64) -> S3Result<()> {
        let bucket = Bucket::of(node);
        let rules = bucket
            .lifecycle
            .map_or_else(Vec::new, |lifecycle| lifecycle.rules);
        let enabled = rules
            .iter()
            .filter(|rule| rule.status.as_str() == ExpirationStatus::ENABLED);
        for rule in enabled.clone() {
            if let Some(expiration) = &rule.expiration {
                self.expire(&node.name, &Filter::of(rule), expiration, now)
                    .await?;
            }
        }
        for (upload, directory) in self.uploads(&node.name).await? {
            let days = enabled.clone().filter_map(|rule| {
                let days = rule
                    .abort_incomplete_multipart_upload
                    .as_ref()?
                    .days_after_initiation?;
                upload.key.starts_with(&Filter::of(rule).prefix).then_some(days)
            });
            let days = days.min().unwrap_or(UPLOAD_DAYS);
            let began = Moment::of_change(directory.version).unix_ms();
            if began + i64::from(days) * DAY_MS <= now {
                self.abort_upload(&node.name, &upload.key, &directory.name)
                    .await?;
            }
        }
        Ok(())
    }

    /// Deletes these objects, except those that somebody has changed since they were listed.
    async fn delete_expired(&self, bucket: &str, old: Vec<FoundObject>) -> S3Result<()> {
        let versioning = self.bucket(bucket).await?.versioning;
        if !old.is_empty() {
            log::info!("{} objects of the bucket {bucket} have expired", old.len());
        }
        stream::iter(old)
            .for_each_concurrent(DELETED_AT_ONCE, |FoundObject { key, node, .. }| async move {
                let listed = node.unwrap_or_default().version;
                let deleted = self
                    .delete_if(bucket, &key, versioning, |object| object.node.version == listed)
                    .await;
                if let Err(failure) = deleted
                    && !matches!(
                        failure.code(),
                        S3ErrorCode::NoSuchKey | S3ErrorCode::PreconditionFailed
                    )
                {
                    log::warn!("{key} in the bucket {bucket} could not be deleted: {failure}");
                }
            })
            .await;
        Ok(())
    }

    async fn expire(
        &self,
        bucket: &str,
        filter: &Filter,
        expiration: &LifecycleExpiration,
        now: i64,
    ) -> S3Result<()> {
        let mut wanted = Wanted {
            prefix: filter.prefix.clone(),
            limit: 1000,
            ..Wanted::default()
        };
        loop {
            let (found, next) = self.list(bucket, &wanted).await?;
            let old = found.into_iter().filter(|found| {
                let node = found.node.as_ref().filter(|node| node.kind() == Kind::File);
                node.is_some_and(|node| has_expired(expiration, node.mtime_ms, now) && filter.includes(node))
            });
            self.delete_expired(bucket, old.collect()).await?;
            match next {
                Some(next) => wanted.after = next,
                None => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_counted_from_the_midnight_behind_the_change() {
        let after = |days| LifecycleExpiration {
            days: Some(days),
            ..LifecycleExpiration::default()
        };
        let noon = 100 * DAY_MS + DAY_MS / 2;
        assert!(!has_expired(&after(1), noon, 102 * DAY_MS - 1));
        assert!(has_expired(&after(1), noon, 102 * DAY_MS));
        assert!(!has_expired(&LifecycleExpiration::default(), noon, i64::MAX));
    }
}
