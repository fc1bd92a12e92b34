//! Finds the last change of each key of a bucket in the history of the cluster.
//!
//! Invariant: the stamp of a `KeyChange` is a moment at which the key really was in the reported state. So the change with
//! the highest stamp is the latest one, no matter which gateway found it, or how often.

use minfs_client::proto::objects::object_keys::IMPLICIT;
use minfs_client::proto::v1::{FoundObject, ListObjectsRequest, Position};
use minfs_client::{Client, Kind, Node, Reason, Result, Target};

use crate::store::attributes::stored_at;

/// The last state of a key.
#[derive(Debug, Clone)]
pub(crate) struct KeyChange {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// The entry of the object, or `None` if the key was removed.
    pub(crate) node: Option<Node>,
    pub(crate) stamp: u64,
}

/// Whether two versions differ only in their attributes.
pub(crate) fn is_same_object(one: &Node, other: &Node) -> bool {
    let identity = |node: &Node| match node.kind() {
        Kind::Directory => (node.inode, u64::from(node.extended.contains_key(IMPLICIT))),
        Kind::File | Kind::Symlink => (node.inode, stored_at(node)),
    };
    identity(one) == identity(other)
}

/// Returns the stamp from which a listed version has existed. `found.since` alone can be too early: if earlier versions
/// were thinned out of the history, the surviving version is listed with the start time of the first of them.
fn since_of(found: &FoundObject) -> u64 {
    found.node.as_ref().map_or(0, stored_at).max(found.since)
}

/// Lists the last change of each key with a prefix, in the order of the keys.
#[derive(Clone)]
pub(crate) struct Listing {
    request: ListObjectsRequest,
    bucket: String,
    /// The length of the `BUCKET/` prefix to strip from each listed key. It is 0 unless the bucket's parent directory
    /// is listed.
    above: usize,
    /// The key whose versions are being read, which may continue on the next page: its last change, the oldest version
    /// that belongs to that change so far, and whether still older versions can belong to it.
    open: Option<(KeyChange, FoundObject, bool)>,
    is_done: bool,
}

impl Listing {
    /// Prepares a listing. If `in_root` is set, `directory` is the bucket's parent directory instead of the bucket.
    /// Listing the parent also finds the keys of a bucket that was deleted or replaced.
    pub(crate) fn new(directory: Target, in_root: bool, bucket: &str, prefix: &str, limit: u32) -> Self {
        let above = if in_root {
            format!("{bucket}/")
        } else {
            String::new()
        };
        Listing {
            request: ListObjectsRequest {
                target: Some(directory),
                versions: true,
                prefix: format!("{above}{prefix}"),
                after: Some(Position::default()),
                limit,
                ..ListObjectsRequest::default()
            },
            bucket: bucket.to_owned(),
            above: above.len(),
            open: None,
            is_done: false,
        }
    }

    /// Returns the next page of changes, which may be empty. Returns `None` at the end of the listing.
    pub(crate) async fn next(&mut self, client: &Client) -> Result<Option<Vec<KeyChange>>> {
        if self.is_done {
            return Ok(None);
        }
        let page = match client.list_objects(self.request.clone()).await {
            // The bucket is gone. The watch will report that next, so treat the listing as empty.
            Err(error) if matches!(error.reason(), Some(Reason::NotFound | Reason::NotADirectory)) => {
                Default::default()
            }
            page => page?,
        };
        let mut changes = Vec::new();
        for found in page
            .found
            .into_iter()
            .filter(|found| found.key.len() > self.above)
        {
            match &mut self.open {
                Some((change, newer, goes_on)) if newer.key == found.key => {
                    let pair = newer.node.as_ref().zip(found.node.as_ref());
                    *goes_on &= found.until == newer.since
                        && pair.is_some_and(|(one, other)| is_same_object(one, other));
                    if *goes_on {
                        (change.stamp, *newer) = (since_of(&found), found);
                    }
                }
                _ => {
                    let is_there = found.until == 0;
                    let change = KeyChange {
                        bucket: self.bucket.clone(),
                        key: found.key[self.above..].to_owned(),
                        node: found.node.clone().filter(|_| is_there),
                        stamp: if is_there { since_of(&found) } else { found.until },
                    };
                    changes.extend(
                        self.open
                            .replace((change, found, is_there))
                            .map(|(change, ..)| change),
                    );
                }
            }
        }
        (self.is_done, self.request.after) = (page.next.is_none(), page.next);
        changes.extend(self.open.take_if(|_| self.is_done).map(|(change, ..)| change));
        Ok(Some(changes))
    }

    /// Returns whether the history may contain a key with the prefix.
    pub(crate) async fn has_any(mut self, client: &Client) -> Result<bool> {
        Ok(self
            .next(client)
            .await?
            .is_some_and(|changes| !changes.is_empty())
            || !self.is_done)
    }

    /// Returns the last change of the key that equals the prefix, or `None` if the history does not contain that key.
    pub(crate) async fn of_prefix(mut self, client: &Client) -> Result<Option<KeyChange>> {
        let key = self.request.prefix[self.above..].to_owned();
        while let Some(changes) = self.next(client).await? {
            let passed = self
                .open
                .as_ref()
                .filter(|(change, _, goes_on)| change.key != key || !goes_on);
            if let Some(first) = changes
                .into_iter()
                .next()
                .or(passed.map(|(change, ..)| change.clone()))
            {
                return Ok(Some(first).filter(|change| change.key == key));
            }
        }
        Ok(None)
    }
}
