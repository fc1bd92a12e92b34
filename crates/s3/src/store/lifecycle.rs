//! Lifecycle rules: deletes what is old enough, and uploads that nobody completes.
//!
//! Every gateway looks at all buckets now and then. Several gateways do the same work twice at worst: a rule says the same to
//! each of them.

use std::time::Duration;

use futures::{StreamExt, stream};
use minfs_client::proto::v1::FoundObject;
use minfs_client::{Kind, Moment, Node};

use crate::store::attributes::Attributes;
use crate::store::clock::now_ms;
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, Wanted};
use crate::store::objects::last_modified_ms;
use crate::store::rules::{DAY_MS, Expiration, Filter, Rule};
use crate::store::session::Session;
use crate::store::settings::BucketSettings;
use crate::store::{buckets, delete, uploads};

/// How often the rules are applied.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Uploads that nobody completes in this time are removed, if no rule says another one.
const UPLOAD_DAYS: u32 = 7;

/// Expired objects that are deleted at the same time.
const DELETED_AT_ONCE: usize = 16;

/// Whether an object that was stored at `stored_ms` has expired. AWS counts days from the midnight behind it.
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
        let (id, bucket) = (rule.id.as_deref().unwrap_or_default(), &bucket.name);
        let warn = |why: &StoreError| {
            log::warn!("the lifecycle rule {id:?} of the bucket {bucket:?} is not applied: {why}")
        };
        rule.checked().inspect_err(warn).ok()
    });
    valid.filter(|rule| rule.is_enabled).collect()
}

/// Applies the rules of all buckets now, and then about every [`INTERVAL`].
pub(crate) async fn run(session: Session) {
    loop {
        if let Err(failure) = apply_rules(&session, now_ms()).await {
            log::warn!("the lifecycle rules could not be applied: {failure}");
        }
        // Gateways that start together do not go on together.
        tokio::time::sleep(INTERVAL.mul_f64(0.9 + 0.2 * rand::random::<f64>())).await;
    }
}

/// Deletes what has expired at `now`, Unix milliseconds.
pub(crate) async fn apply_rules(session: &Session, now: i64) -> Result<()> {
    for node in buckets::all_buckets(session).await? {
        if let Err(failure) = apply_rules_of(session, &node, now).await {
            log::warn!(
                "the lifecycle rules of the bucket {} could not be applied: {failure}",
                node.name
            );
        }
    }
    Ok(())
}

async fn apply_rules_of(session: &Session, node: &Node, now: i64) -> Result<()> {
    let rules = rules_of(node);
    for rule in &rules {
        if let Some(expiration) = rule.expiration {
            expire(session, &node.name, &rule.filter, expiration, now).await?;
        }
    }
    for (upload, directory) in uploads::uploads(session, &node.name).await? {
        let meant = rules
            .iter()
            .filter(|rule| upload.key.starts_with(&rule.filter.prefix));
        let days = meant.filter_map(|rule| rule.upload_days);
        let days = days.min().unwrap_or(UPLOAD_DAYS);
        let began = Moment::of_change(directory.version).unix_ms();
        if began + i64::from(days) * DAY_MS <= now {
            uploads::expire_upload(session, &node.name, &upload.key, &directory.name).await?;
        }
    }
    Ok(())
}

/// Deletes these objects, except those that somebody has changed since they were listed.
async fn delete_expired(session: &Session, bucket: &str, old: Vec<FoundObject>) -> Result<()> {
    let versioning = session.bucket(bucket).await?.versioning;
    if !old.is_empty() {
        log::info!("{} objects of the bucket {bucket} have expired", old.len());
    }
    stream::iter(old)
        .for_each_concurrent(DELETED_AT_ONCE, |FoundObject { key, node, .. }| async move {
            let listed = node.unwrap_or_default().version;
            let deleted = delete::delete_if(session, bucket, &key, versioning, |object| {
                object.node.version == listed
            })
            .await;
            if let Err(failure) = deleted
                && !matches!(
                    failure,
                    StoreError::NoSuchKey { .. } | StoreError::ConditionFailed
                )
            {
                log::warn!("{key} in the bucket {bucket} could not be deleted: {failure}");
            }
        })
        .await;
    Ok(())
}

async fn expire(
    session: &Session,
    bucket: &str,
    filter: &Filter,
    expiration: Expiration,
    now: i64,
) -> Result<()> {
    let mut wanted = Wanted {
        prefix: filter.prefix.clone(),
        limit: 1000,
        ..Wanted::default()
    };
    loop {
        let (found, next) = list::list(session, bucket, &wanted).await?;
        let old = found.into_iter().filter(|found| {
            let node = found.node.as_ref().filter(|node| node.kind() == Kind::File);
            node.is_some_and(|node| {
                has_expired(expiration, last_modified_ms(node), now)
                    && filter.includes(&Attributes::of(node).tags, node.size)
            })
        });
        delete_expired(session, bucket, old.collect()).await?;
        match next {
            Some(next) => wanted.after = next,
            None => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_counted_from_the_midnight_behind_the_change() {
        let noon = 100 * DAY_MS + DAY_MS / 2;
        assert!(!has_expired(Expiration::Days(1), noon, 102 * DAY_MS - 1));
        assert!(has_expired(Expiration::Days(1), noon, 102 * DAY_MS));
        assert!(!has_expired(Expiration::ExpiredDeleteMarker, noon, i64::MAX));
    }
}
