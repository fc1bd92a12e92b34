//! Lists the objects or the versions of a bucket, one page at a time.
//!
//! # How a listing works
//!
//! S3 lists a flat set of keys in byte order, but MinFS stores a tree, and the two orders differ: the key `a.txt` comes
//! before `a/b`, although the directory `a` comes before the file `a.txt`. The MetaServers solve this. They walk the
//! tree in key order, and group keys into common prefixes (see `domain::objects::listing` in the state crate).
//!
//! A MetaServer limits how much it reads for one call, so it may return a short or empty page, with the `Position` at
//! which to continue. This module repeats the call until the client's page is full, or the bucket ends.
//!
//! Take the keys `a.txt`, `a/b`, `a/c` and `d`, listed with the delimiter `/` and two entries a page:
//!
//! ```text
//! page  starts after                  entries    next position
//! 1     (the beginning)               a.txt, a/  key "a/", whole_prefix
//! 2     all keys that begin with a/   d          none
//! ```
//!
//! Without the flag `whole_prefix`, page 2 would start at `a/b`, and report the common prefix `a/` again. The
//! continuation token of `ListObjectsV2` contains the flag. Other listings send only a key as their marker, so
//! `ListParameters::begin_behind` infers the flag from the delimiter.
//!
//! Invariant: the position is the only state of a listing, and it moves forward with each page. So any gateway can
//! serve the next page. The trade-off is that a listing is not a snapshot: a key that is put during the listing appears
//! only if it sorts after the position. Also, a page can be short or empty when it reaches `TIME_LIMIT`.

use std::time::Duration;

use minfs_client::proto::objects::object_keys::{MAX_KEY_BYTES, version_id};
use minfs_client::proto::v1::{FoundObject, ListObjectsRequest, ObjectVersion, Position, Target};
use minfs_client::{Node, Reason};
use tokio::time::Instant;

use crate::store::attributes::{Attributes, is_token};
use crate::store::error::{Result, StoreError};
use crate::store::session::Session;

/// How long the listing for one client request may take. A listing skips entries that are not objects, such as empty
/// folders and symbolic links, and a bucket can have millions of those in a row.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(5);

/// The parameters of a listing.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListParameters {
    pub(crate) prefix: String,
    pub(crate) delimiter: String,
    pub(crate) after: Position,
    /// The maximum number of entries to return, from 0 to 1,000.
    pub(crate) limit: i32,
    /// Whether to keep all extended attributes of each entry. Otherwise the attributes that a listing does not show may
    /// be dropped.
    pub(crate) with_all_attributes: bool,
    /// After this time, the page is returned even if it is short or empty. The client then continues from the marker,
    /// as it does with AWS.
    pub(crate) time_limit: Option<Duration>,
}

impl ListParameters {
    fn shorten(&self, node: &mut Option<Node>) {
        if let Some(node) = node.as_mut().filter(|_| !self.with_all_attributes) {
            Attributes::shorten(node);
        }
    }

    /// Returns whether a client that continues from `position` would make progress. The client's marker can carry only
    /// a key and a version.
    fn can_resume_at(&self, position: &Position) -> bool {
        (position.key > self.after.key || position.version > 0) && position.key.len() <= MAX_KEY_BYTES
    }

    /// Makes the listing start after `key`. If `key` is a common prefix, the listing also skips all keys that begin
    /// with it.
    pub(crate) fn begin_behind(&mut self, key: Option<&String>) {
        let Some(key) = key else {
            return;
        };
        let rest = key.strip_prefix(self.prefix.as_str()).unwrap_or_default();
        let ends = rest
            .find(self.delimiter.as_str())
            .map(|at| at + self.delimiter.len());
        self.after = Position {
            key: key.clone(),
            whole_prefix: !self.delimiter.is_empty() && ends == Some(rest.len()),
            version: 0,
        };
    }
}

/// Lists one page of objects and common prefixes. Also returns the position of the next page, if there is one.
pub(crate) async fn list(
    session: &Session,
    bucket: &str,
    wanted: &ListParameters,
) -> Result<(Vec<FoundObject>, Option<Position>)> {
    let page = |request| async {
        let mut page = session.client().list_objects(request).await?;
        page.found
            .iter_mut()
            .for_each(|found| wanted.shorten(&mut found.node));
        Ok((page.found, page.next))
    };
    pages(session.bucket_target(bucket), bucket, wanted, page).await
}

/// Lists one page of versions and delete markers. Also returns the position of the next page, if there is one.
pub(crate) async fn list_versions(
    session: &Session,
    bucket: &str,
    wanted: &ListParameters,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    let page = |request| async {
        let mut page = session.client().list_versions(request).await?;
        for version in &mut page.versions {
            wanted.shorten(&mut version.node);
            // A version id in the format of release 0.3.0 comes from an attribute, in which a writer can store any
            // text. Replace an invalid id with the stamp-based id, which works for every version.
            if version.node.is_some() && !is_token(&version.id) {
                version.id = version_id(version.stored);
            }
        }
        Ok((page.versions, page.next))
    };
    pages(session.bucket_target(bucket), bucket, wanted, page).await
}

/// Returns all versions and delete markers of one key, newest first, with all their attributes.
pub(crate) async fn versions_of(session: &Session, bucket: &str, key: &str) -> Result<Vec<ObjectVersion>> {
    // Other keys with this prefix follow, so the pages begin small.
    let mut wanted = ListParameters {
        prefix: key.to_owned(),
        limit: 4,
        with_all_attributes: true,
        ..ListParameters::default()
    };
    let mut versions = Vec::new();
    loop {
        let (found, next) = list_versions(session, bucket, &wanted).await?;
        versions.extend(found.into_iter().filter(|version| version.key == key));
        let Some(next) = next.filter(|next| next.key == key) else {
            return Ok(versions);
        };
        wanted.after = next;
        wanted.limit = 1000.min(4 * wanted.limit);
    }
}

/// Calls `page` repeatedly until the client's page is full, the listing ends, or the time limit passes. One call may
/// return too few entries, because a MetaServer limits how much it reads at once.
async fn pages<T, F: Future<Output = minfs_client::Result<(Vec<T>, Option<Position>)>>>(
    target: Target,
    bucket: &str,
    wanted: &ListParameters,
    page: impl Fn(ListObjectsRequest) -> F,
) -> Result<(Vec<T>, Option<Position>)> {
    let mut found = Vec::new();
    let mut after = wanted.after.clone();
    let begun = Instant::now();
    loop {
        let missing = u32::try_from(wanted.limit).unwrap_or(0) - found.len() as u32;
        if missing == 0 {
            return Ok((found, (wanted.limit > 0).then_some(after)));
        }
        let request = ListObjectsRequest {
            target: Some(target.clone()),
            prefix: wanted.prefix.clone(),
            delimiter: wanted.delimiter.clone(),
            after: Some(after),
            limit: missing,
            ..ListObjectsRequest::default()
        };
        let (more, next) = page(request).await.map_err(|failure| match failure.reason() {
            Some(Reason::NotFound | Reason::NotADirectory) => StoreError::NoSuchBucket(bucket.to_owned()),
            _ => failure.into(),
        })?;
        found.extend(more);
        match next {
            Some(next)
                if wanted.time_limit.is_some_and(|limit| begun.elapsed() >= limit)
                    && wanted.can_resume_at(&next) =>
            {
                return Ok((found, Some(next)));
            }
            Some(next) => after = next,
            None => return Ok((found, None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_that_finds_nothing_ends_at_its_time_limit_and_gets_further_each_time() {
        let mut wanted = ListParameters {
            limit: 1000,
            time_limit: Some(Duration::from_millis(20)),
            ..ListParameters::default()
        };
        let endless = |request: ListObjectsRequest| async move {
            let mut next = request.after.unwrap();
            next.key = format!("{:020}", next.key.parse().unwrap_or(0_u64) + 1);
            Ok((Vec::<()>::new(), Some(next)))
        };
        for _ in 0..2 {
            let (found, next) = pages(Target::default(), "bucket", &wanted, endless)
                .await
                .unwrap();
            let next = next.unwrap();
            assert!(found.is_empty() && next.key > wanted.after.key);
            wanted.after = next;
        }
    }

    #[test]
    fn a_marker_that_is_a_common_prefix_is_behind_all_of_it() {
        let mut wanted = ListParameters {
            prefix: "a/".to_owned(),
            delimiter: "/".to_owned(),
            ..ListParameters::default()
        };
        for (marker, whole) in [("a/b/", true), ("a/b/c", false), ("a/b/c/", false), ("a/", false)] {
            wanted.begin_behind(Some(&marker.to_owned()));
            assert_eq!(wanted.after.whole_prefix, whole, "{marker}");
        }
    }
}
