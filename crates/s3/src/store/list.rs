//! Lists the objects of a bucket.

use std::time::Duration;

use minfs_client::proto::object_keys::{MAX_KEY_BYTES, version_id};
use minfs_client::proto::v1::{FoundObject, ListObjectsRequest, ObjectVersion, Position, Target};
use minfs_client::{Node, Reason};
use tokio::time::Instant;

use crate::store::attributes::{Attributes, is_token};
use crate::store::error::{Result, StoreError};
use crate::store::session::Session;

/// How long the listing for one request of a client may take. It skips what is no object, such as empty folders and symbolic links,
/// and a bucket can have millions of those in a row.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(5);

/// What a list is about.
#[derive(Debug, Clone, Default)]
pub(crate) struct Wanted {
    pub(crate) prefix: String,
    pub(crate) delimiter: String,
    pub(crate) after: Position,
    /// 0 to 1,000.
    pub(crate) limit: i32,
    /// Else the nodes may have only the attributes that a listing shows.
    pub(crate) with_all_attributes: bool,
    /// After this time, a page ends although it is short or empty. The client goes on with its marker, as it does at AWS.
    pub(crate) time_limit: Option<Duration>,
}

impl Wanted {
    fn shorten(&self, node: &mut Option<Node>) {
        if let Some(node) = node.as_mut().filter(|_| !self.with_all_attributes) {
            Attributes::shorten(node);
        }
    }

    /// Whether a client's next request would get further from the marker of this position. A marker has only a key and a version.
    fn can_resume_at(&self, position: &Position) -> bool {
        (position.key > self.after.key || position.version > 0) && position.key.len() <= MAX_KEY_BYTES
    }

    /// The position behind a key. If that is a common prefix, also behind everything that begins so.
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

/// Lists what is in a bucket. Returns where the rest begins, if there is more.
pub(crate) async fn list(
    session: &Session,
    bucket: &str,
    wanted: &Wanted,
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

/// The same with all versions and delete markers.
pub(crate) async fn list_versions(
    session: &Session,
    bucket: &str,
    wanted: &Wanted,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    let page = |request| async {
        let mut page = session.client().list_versions(request).await?;
        for version in &mut page.versions {
            wanted.shorten(&mut version.node);
            // A writer can store any text as the id of the release 0.3.0. The stamp names each version, too.
            if version.node.is_some() && !is_token(&version.id) {
                version.id = version_id(version.stored);
            }
        }
        Ok((page.versions, page.next))
    };
    pages(session.bucket_target(bucket), bucket, wanted, page).await
}

/// A page of the servers may be short, because they read only so much at once.
async fn pages<T, F: Future<Output = minfs_client::Result<(Vec<T>, Option<Position>)>>>(
    target: Target,
    bucket: &str,
    wanted: &Wanted,
    page: impl Fn(ListObjectsRequest) -> F,
) -> Result<(Vec<T>, Option<Position>)> {
    let (mut found, mut after, begun) = (Vec::new(), wanted.after.clone(), Instant::now());
    loop {
        let missing = u32::try_from(wanted.limit).unwrap_or(0) - found.len() as u32;
        if missing == 0 {
            return Ok((found, Some(after).filter(|_| wanted.limit > 0)));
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
        let mut wanted = Wanted {
            limit: 1000,
            time_limit: Some(Duration::from_millis(20)),
            ..Wanted::default()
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
        let mut wanted = Wanted {
            prefix: "a/".to_owned(),
            delimiter: "/".to_owned(),
            ..Wanted::default()
        };
        for (marker, whole) in [("a/b/", true), ("a/b/c", false), ("a/b/c/", false), ("a/", false)] {
            wanted.begin_behind(Some(&marker.to_owned()));
            assert_eq!(wanted.after.whole_prefix, whole, "{marker}");
        }
    }
}
