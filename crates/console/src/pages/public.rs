//! Shows what anonymous S3 clients may do with files and folders, and lets the share page make them public or private.

use minfs_client::{Error, Kind, Node};
use minfs_s3::public::{Bucket, Public, place_of};

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::response::{Response, redirect};
use crate::visit::Visit;

/// Looks up the public access of a path and of its direct children.
pub(super) struct Lookup<'v> {
    root: &'v str,
    bucket: Option<Bucket>,
}

impl<'v> Lookup<'v> {
    pub(super) async fn at(visit: &'v Visit, place: &PageLocation) -> Result<Self> {
        let root = &visit.request.console.settings.s3_root;
        let bucket = match place_of(root, place.path.as_str(), true).filter(|_| !place.is_past()) {
            Some((bucket, _)) => match Bucket::at(visit.client(), &bucket).await {
                Err(Error::Denied(_) | Error::NotFound(_)) => None,
                found => Some(found?),
            },
            None => None,
        };
        Ok(Self { root, bucket })
    }

    /// Returns what everybody may do with `node`, or `None` if it is not accessible through S3.
    pub(super) fn public(&self, place: &PageLocation, node: &Node) -> Option<Public> {
        let is_folder = node.kind() == Kind::Directory;
        let (path, key) = place_of(self.root, place.path.as_str(), is_folder)?;
        match &self.bucket {
            _ if place.is_past() || node.kind() == Kind::Symlink => None,
            Some(bucket) => Some(bucket.public(&key, (!is_folder).then_some(node))),
            None => key
                .is_empty()
                .then(|| Bucket::new(&path, node.clone()).public("", None)),
        }
    }

    /// Returns the label that describes the public access of `node`. The label is empty if `node` is private.
    pub(super) fn tag(&self, place: &PageLocation, node: &Node) -> String {
        let public = self.public(place, node).filter(|public| public.is_any());
        public.map(|public| public.to_string()).unwrap_or_default()
    }
}

pub(crate) async fn switch(visit: &Visit) -> Result<Response> {
    let place = visit.params().present_place()?;
    let root = &visit.request.console.settings.s3_root;
    let kind = place.stat(visit.client()).await?.kind();
    let found =
        place_of(root, place.path.as_str(), kind == Kind::Directory).filter(|_| kind != Kind::Symlink);
    let (bucket, key) = found.ok_or_else(|| Failure::invalid("only what is in a bucket can be public"))?;
    Bucket::switch(visit.client(), &bucket, &key, visit.params().get("to") == "on").await?;
    Ok(redirect(&place.url("files")))
}
