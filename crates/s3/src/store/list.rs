//! Lists the objects of a bucket.

use minfs_client::proto::v1::{FoundObject, ListObjectsRequest, Position};

use crate::store::directories::is_about_the_way;
use crate::store::error::{Result, StoreError};
use crate::store::session::Session;

/// What a list is about.
#[derive(Debug, Clone, Default)]
pub(crate) struct Wanted {
    pub(crate) prefix: String,
    pub(crate) delimiter: String,
    pub(crate) after: Position,
    pub(crate) versions: bool,
    /// 0 to 1,000.
    pub(crate) limit: i32,
}

impl Wanted {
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
    let (mut found, mut after) = (Vec::new(), wanted.after.clone());
    // A page may be short, because the servers read only so much at once.
    loop {
        let missing = u32::try_from(wanted.limit).unwrap_or(0) - found.len() as u32;
        if missing == 0 {
            return Ok((found, Some(after).filter(|_| wanted.limit > 0)));
        }
        let request = ListObjectsRequest {
            target: Some(session.bucket_path(bucket).as_str().into()),
            versions: wanted.versions,
            prefix: wanted.prefix.clone(),
            delimiter: wanted.delimiter.clone(),
            after: Some(after),
            limit: missing,
            ..ListObjectsRequest::default()
        };
        let page = match session.client().list_objects(request).await {
            Ok(page) => page,
            Err(failure) if is_about_the_way(&failure) => {
                return Err(StoreError::NoSuchBucket(bucket.to_owned()));
            }
            Err(failure) => return Err(StoreError::from(failure)),
        };
        found.extend(page.found);
        match page.next {
            Some(next) => after = next,
            None => return Ok((found, None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
