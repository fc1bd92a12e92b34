//! Buckets are the directories directly below the root of the gateway.

use minfs_client::proto::object_keys::{MAX_KEY_BYTES, UPLOADS};
use minfs_client::proto::v1::{FoundObject, SetRules};
use minfs_client::{AttributeChange, Error, Kind, Moment, Operation};
use s3s::dto::*;
use s3s::validation::NameValidation;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use serde::Serialize;

use crate::errors::of_client;
use crate::gateway::{Session, Versioning, bucket_attributes};
use crate::list::{Wanted, owner};
use crate::place::{create_directory, delete};
use crate::read::last_modified;
use crate::write::set_attributes;

/// The directories removed in one request.
const REMOVED_AT_ONCE: usize = 500;

/// Users also create directories that AWS would not take as buckets. Programs can use them if their names can be in a URL.
pub(crate) struct BucketNames;

impl NameValidation for BucketNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (1..=255).contains(&name.len())
            && name.bytes().all(is_allowed)
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
    }
}

impl Session {
    /// Sets or removes a setting of a bucket, which is an extended attribute of its directory.
    pub(crate) async fn set_bucket<T: Serialize>(
        &self,
        bucket: &str,
        name: &str,
        value: Option<&T>,
    ) -> S3Result<()> {
        self.bucket_node(bucket).await?;
        let mut change = AttributeChange::default();
        match value {
            Some(value) => {
                let value = serde_json::to_vec(value).map_err(s3s::S3Error::internal_error)?;
                change.set_extended.insert(name.to_owned(), value);
            }
            None => change.remove_extended.push(name.to_owned()),
        }
        let change = set_attributes(&self.gateway.bucket_path(bucket), change);
        let changed = self.client().change(change).await;
        self.gateway.forget_bucket(bucket);
        changed.map(drop).map_err(of_client)
    }

    pub(crate) async fn list_buckets(
        &self,
        request: S3Request<ListBucketsInput>,
    ) -> S3Result<S3Response<ListBucketsOutput>> {
        let input = request.input;
        let most = usize::try_from(input.max_buckets.unwrap_or(10_000)).unwrap_or(10_000);
        let (prefix, after) = (input.prefix.clone().unwrap_or_default(), input.continuation_token);
        let root = self.gateway.settings.root.as_str();
        let nodes = match self.client().list(root).await {
            Ok(nodes) => nodes,
            Err(Error::NotFound(_)) => Vec::new(),
            Err(failure) => return Err(of_client(failure)),
        };
        let buckets = nodes.into_iter().filter(|node| {
            node.kind() == Kind::Directory
                && BucketNames.validate_bucket_name(&node.name)
                && node.name.starts_with(&prefix)
                && after.as_ref().is_none_or(|after| node.name > *after)
        });
        let mut buckets: Vec<Bucket> = buckets
            .take(most + 1)
            .map(|node| Bucket {
                creation_date: Some(last_modified(&minfs_client::Node {
                    mtime_ms: Moment::of_change(node.version).unix_ms(),
                    ..minfs_client::Node::default()
                })),
                name: Some(node.name),
                bucket_region: None,
            })
            .collect();
        let has_more = buckets.len() > most;
        buckets.truncate(most);
        let last = buckets.last().and_then(|last| last.name.clone());
        Ok(S3Response::new(ListBucketsOutput {
            buckets: Some(buckets),
            continuation_token: last.filter(|_| has_more),
            owner: Some(owner()),
            prefix: input.prefix,
        }))
    }

    pub(crate) async fn create_bucket(
        &self,
        request: S3Request<CreateBucketInput>,
    ) -> S3Result<S3Response<CreateBucketOutput>> {
        let input = request.input;
        let bucket = input.bucket.as_str();
        // Each part of the name must be able to stand in a host name.
        if !s3s::path::check_bucket_name(bucket) || bucket.contains(".-") || bucket.contains("-.") {
            return Err(s3_error!(
                InvalidBucketName,
                "not a valid name for a new bucket: {bucket}"
            ));
        }
        if input.object_lock_enabled_for_bucket == Some(true) {
            return Err(crate::errors::not_implemented("object lock"));
        }
        let path = self.gateway.bucket_path(bucket);
        let create = || create_directory(&path, AttributeChange::default());
        let mut created = self.client().change(create()).await;
        if let Err(Error::NotFound(_)) = created {
            let root = self
                .client()
                .create_with_parents(&self.gateway.settings.root)
                .await;
            root.map_err(of_client)?;
            created = self.client().change(create()).await;
        }
        self.gateway.forget_bucket(bucket);
        match created {
            Ok(_) => Ok(S3Response::new(CreateBucketOutput {
                location: Some(format!("/{bucket}")),
            })),
            Err(Error::AlreadyExists(_)) => {
                Err(s3_error!(BucketAlreadyOwnedByYou, "the bucket exists: {bucket}"))
            }
            Err(failure) => Err(of_client(failure)),
        }
    }

    pub(crate) async fn head_bucket(
        &self,
        request: S3Request<HeadBucketInput>,
    ) -> S3Result<S3Response<HeadBucketOutput>> {
        self.bucket_node(&request.input.bucket).await?;
        Ok(S3Response::new(HeadBucketOutput {
            bucket_region: Some(self.gateway.settings.region.clone()),
            ..HeadBucketOutput::default()
        }))
    }

    pub(crate) async fn delete_bucket(
        &self,
        request: S3Request<DeleteBucketInput>,
    ) -> S3Result<S3Response<DeleteBucketOutput>> {
        let bucket = request.input.bucket.as_str();
        let node = self.bucket_node(bucket).await?;
        let not_empty = || s3_error!(BucketNotEmpty, "the bucket is not empty: {bucket}");
        let mut wanted = Wanted {
            limit: 100,
            // They would go with the bucket, and the owner has asked to keep them.
            versions: crate::gateway::Bucket::of(&node).versioning != Versioning::Never,
            ..Wanted::default()
        };
        // Earlier versions of folders have no content, and cannot be deleted.
        let counts = |found: &FoundObject| {
            found.until == 0
                || found
                    .node
                    .as_ref()
                    .is_some_and(|node| node.kind() != Kind::Directory)
        };
        loop {
            match self.list(bucket, &wanted).await? {
                (found, _) if found.iter().any(counts) => return Err(not_empty()),
                (_, Some(next)) => wanted.after = next,
                (_, None) => break,
            }
        }
        let path = self.gateway.bucket_path(bucket);
        // Unfinished uploads do not keep a bucket.
        let uploads = self.removal_of(&format!("{path}/{UPLOADS}")).await?;
        let _ = self.client().change_each(vec![uploads]).await;
        let mut deleted = self.client().delete(&path, false).await;
        if let Err(Error::FailedPrecondition(_)) = deleted {
            self.remove_directories_below(&path).await?;
            deleted = self.client().delete(&path, false).await;
        }
        self.gateway.forget_bucket(bucket);
        match deleted {
            Ok(()) => Ok(S3Response::with_status(
                DeleteBucketOutput {},
                http::StatusCode::NO_CONTENT,
            )),
            Err(Error::NotFound(_)) => Err(s3_error!(NoSuchBucket, "the bucket does not exist: {bucket}")),
            Err(Error::FailedPrecondition(_)) => Err(not_empty()),
            Err(failure) => Err(of_client(failure)),
        }
    }

    /// Removes the empty directories that keys have left. What somebody puts meanwhile stays.
    async fn remove_directories_below(&self, path: &str) -> S3Result<()> {
        // The lowest ones are last.
        let mut all = vec![path.to_owned()];
        let mut next = 0;
        while next < all.len() {
            let directory = all[next].clone();
            next += 1;
            let names = self.client().list(&directory).await.map_err(of_client)?;
            let directories = names.into_iter().filter(|node| node.kind() == Kind::Directory);
            all.extend(directories.map(|node| format!("{directory}/{}", node.name)));
            if directory.len() > path.len() + 4 * MAX_KEY_BYTES {
                break;
            }
        }
        all.reverse();
        all.pop();
        for some in all.chunks(REMOVED_AT_ONCE) {
            let deletes = some.iter().map(|path| delete(path, false)).collect();
            self.client().change_each(deletes).await.map_err(of_client)?;
        }
        Ok(())
    }

    pub(crate) async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> S3Result<S3Response<GetBucketVersioningOutput>> {
        let node = self.bucket_node(&request.input.bucket).await?;
        let status = match crate::gateway::Bucket::of(&node).versioning {
            Versioning::Never => None,
            Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
            Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
        };
        Ok(S3Response::new(GetBucketVersioningOutput {
            status: status.map(BucketVersioningStatus::from_static),
            mfa_delete: None,
        }))
    }

    pub(crate) async fn put_bucket_versioning(
        &self,
        request: S3Request<PutBucketVersioningInput>,
    ) -> S3Result<S3Response<PutBucketVersioningOutput>> {
        let PutBucketVersioningInput {
            bucket,
            versioning_configuration: wanted,
            ..
        } = request.input;
        self.bucket_node(&bucket).await?;
        let status = wanted.status.as_ref().map(|status| status.as_str());
        let status = match status {
            Some(status @ (BucketVersioningStatus::ENABLED | BucketVersioningStatus::SUSPENDED)) => status,
            Some(_) | None => {
                return Err(s3_error!(
                    IllegalVersioningConfigurationException,
                    "the status must be Enabled or Suspended"
                ));
            }
        };
        let path = self.gateway.bucket_path(&bucket);
        let steps = vec![
            set_attributes(
                &path,
                AttributeChange {
                    set_extended: [(
                        bucket_attributes::VERSIONING.to_owned(),
                        status.as_bytes().to_vec(),
                    )]
                    .into(),
                    ..AttributeChange::default()
                },
            ),
            Operation::SetRules(SetRules {
                target: Some(path.as_str().into()),
                quota: None,
                // Also while it is suspended: the versions that exist must stay.
                keeps_versions: Some(true),
            }),
        ];
        let changed = self.client().change_all(steps).await;
        self.gateway.forget_bucket(&bucket);
        changed.map_err(of_client)?;
        Ok(S3Response::new(PutBucketVersioningOutput {}))
    }

    pub(crate) async fn get_bucket_location(
        &self,
        request: S3Request<GetBucketLocationInput>,
    ) -> S3Result<S3Response<GetBucketLocationOutput>> {
        self.bucket_node(&request.input.bucket).await?;
        let region = self.gateway.settings.region.clone();
        // AWS answers with nothing for this region.
        let region = Some(region).filter(|region| region != crate::DEFAULT_REGION);
        Ok(S3Response::new(GetBucketLocationOutput {
            location_constraint: region.map(BucketLocationConstraint::from),
        }))
    }
}
