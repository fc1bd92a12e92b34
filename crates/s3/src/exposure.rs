//! Finds the paths that a restore from the history would make publicly accessible through S3.

use std::sync::Arc;

use minfs_client::proto::objects::object_keys::RESTORING;
use minfs_client::tree::{Action, Step, is_folder};
use minfs_client::{Client, Kind, Moment, Node};
use xxhash_rust::xxh3::xxh3_64;

use crate::public::{Bucket, Public, place_of};
use crate::store::attributes::Attributes;

/// The maximum number of paths in `Exposure::named`.
const NAMED: usize = 20;

/// A summary of the files and folders that a restore makes accessible to everybody.
#[derive(Debug, Default)]
pub struct Exposure {
    /// The first paths that become public. The contents of a listed folder are not listed separately.
    pub named: Vec<(String, Public)>,
    /// The number of further paths that become public but do not fit into `named`.
    pub others: u64,
    /// The number of non-public paths that get back an ACL or a policy, which may give access to individual users.
    pub grants: u64,
    /// A hash of the affected paths and their public access. It does not depend on the order of the paths.
    pub digest: u64,
    /// The path and bucket of the previous step, cached because parsing a policy is slow.
    last: Option<(String, Arc<Bucket>)>,
    /// The named files that have an ACL, each with its path, its bucket and its key.
    by_acl: Vec<(String, Node, Arc<Bucket>, String)>,
}

impl Exposure {
    /// Takes back the paths that only an ACL would make public, if a rename of a folder above them has ended that ACL.
    /// The steps do not show such a rename, so call this after the last one.
    pub async fn drop_ended_acls(&mut self, client: &Client) {
        for (path, file, bucket, key) in std::mem::take(&mut self.by_acl) {
            let mut above = path.as_str();
            let mut renamed = None;
            while renamed.is_none()
                && let Some((parent, _)) = above.rsplit_once('/').filter(|(parent, _)| !parent.is_empty())
            {
                let last = client
                    .lagging()
                    .timeline(parent.into(), 1)
                    .await
                    .unwrap_or_default()
                    .pop();
                // A folder that is missing in a preview may come back as a copy, which was never renamed.
                renamed = last.filter(|last| last.until == 0).map(|last| last.renamed);
                above = parent;
            }
            let renamed = renamed.unwrap_or(0);
            if !bucket.public(&key, Some(&Node { renamed, ..file })).is_any() {
                self.named.retain(|(named, _)| *named != path);
            }
        }
    }

    /// Adds `path` if the current settings of its bucket make it public. Does nothing if the user may not read those
    /// settings. This is used for a copy.
    pub async fn add_present(&mut self, client: &Client, root: &str, path: &str, is_folder: bool) {
        if let Some((bucket, key)) = place_of(root, path, is_folder)
            // Mounts never queue a change of a bucket's settings, so this read need not wait for their queued changes.
            && let Ok(bucket) = Bucket::at(&client.lagging(), &bucket).await
            && let Ok(node) = client.find(path).await
            && let public = bucket.public(&key, node.as_ref().filter(|_| !is_folder))
            && public.is_any()
        {
            self.named.push((path.to_owned(), public));
        }
    }

    /// Adds whatever one step of an in-place restore makes public. `root` is the directory that contains the buckets.
    pub fn add(&mut self, root: &str, step: &Step) {
        let (Action::Create | Action::Replace | Action::Skip, Some(node)) = (step.effect(), step.pair.then())
        else {
            return;
        };
        let Some((path, key)) = place_of(root, &step.to.path, is_folder(node)) else {
            return;
        };
        if self.last.as_ref().is_none_or(|(last, _)| *last != path) {
            // An existing bucket keeps its current settings, unless these are the `RESTORING` placeholder with which a
            // restore blocks access.
            let pair = step
                .and_above()
                .find(|step| step.to.path == path)
                .map(|step| &step.pair);
            let bucket = pair.map(|pair| {
                pair.now()
                    .filter(|now| is_folder(now) && now.access != RESTORING)
                    .unwrap_or(pair.node())
            });
            self.last = bucket.map(|bucket| (path.clone(), Arc::new(Bucket::new(&path, bucket.clone()))));
        }
        let is_new = node.kind() == Kind::File || is_folder(node) && !step.pair.now().is_some_and(is_folder);
        let Some((_, bucket)) = self.last.as_ref().filter(|_| is_new) else {
            return;
        };
        let public = bucket.public(&key, Some(node).filter(|node| !is_folder(node)));
        let is_named = |above: &Step| {
            self.named
                .iter()
                .any(|(path, has)| *path == above.to.path && has.read)
        };
        if public.is_any() && !step.and_above().any(is_named) {
            if self.named.len() < NAMED {
                self.named.push((step.to.path.clone(), public));
                if !is_folder(node) && Attributes::of(node).acl.is_some() {
                    self.by_acl
                        .push((step.to.path.clone(), node.clone(), bucket.clone(), key));
                }
            } else {
                self.others += 1;
            }
        }
        let acl_of = |node| Attributes::of(node).acl;
        let has_other_acl = acl_of(node).is_some_and(|acl| Some(acl) != step.pair.now().and_then(acl_of));
        let has_grants = has_other_acl || !node.access.is_empty();
        self.grants += u64::from(has_grants && !public.is_any());
        if has_grants || public.is_any() {
            self.digest ^= xxh3_64(format!("{public} {}", step.to.path).as_bytes());
        }
    }
}

/// Whether the bucket of the folder `path` has other access settings than at the moment `at`.
pub async fn has_other_access(client: &Client, root: &str, path: &str, at: Moment) -> bool {
    let Some((bucket, _)) = place_of(root, path, true) else {
        return false;
    };
    let then = client.at(at).stat(&bucket).await;
    let now = client.lagging().stat(&bucket).await;
    then.is_ok_and(|then| now.is_ok_and(|now| then.access != now.access))
}
