//! Deletes objects and single versions.

use minfs_client::proto::object_keys::{IMPLICIT, ITSELF};
use minfs_client::proto::v1::{Create, ForgetChange, Target};
use minfs_client::{AttributeChange, Error, Kind, Operation};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::errors::of_client;
use crate::gateway::{Session, Versioning};
use crate::place::{TRIES, delete, implicit, require};
use crate::read::{Find, Object, matches};
use crate::versions::{MARKED, NULL};
use crate::write::{precondition_failed, set_attributes};

/// The most objects of one request, as in AWS.
const MAX_DELETED: usize = 1000;

fn forget(path: &str, change: u64) -> Operation {
    let target = Some(path.into());
    Operation::ForgetChange(ForgetChange { target, change })
}

/// What deleting one object did.
#[derive(Debug, Default)]
struct Deleted {
    /// The delete marker that stands for it now, or that was removed.
    marker: bool,
    version: Option<String>,
}

impl Session {
    /// What is at these paths, if they are files.
    async fn files_at(&self, paths: &[String]) -> S3Result<Vec<Result<u64, Error>>> {
        if let [path] = paths {
            return Ok(vec![self.files.stat_file(path).await.map(|node| node.version)]);
        }
        let targets = paths.iter().map(Target::from).collect();
        let located = self.client().locate_each(targets).await.map_err(of_client)?;
        let version =
            |located: minfs_client::proto::v1::LocateResponse| located.node.unwrap_or_default().version;
        Ok(located.into_iter().map(|result| result.map(version)).collect())
    }

    /// Deletes the present versions of objects. It is no error if there is none.
    async fn delete_present(
        &self,
        bucket: &str,
        keys: &[String],
        versioning: Versioning,
    ) -> S3Result<Vec<S3Result<()>>> {
        let mut paths: Vec<String> = keys.iter().map(|key| self.path(bucket, key)).collect();
        let mut found = self.files_at(&paths).await?;
        let mut operations = Vec::new();
        for ((key, path), found) in keys.iter().zip(&mut paths).zip(&mut found) {
            if let Err(Error::FailedPrecondition(_)) = found {
                *path = format!("{path}/{ITSELF}");
                *found = self.files.stat_file(path).await.map(|node| node.version);
            }
            match found {
                Ok(_) => operations.push(delete(path, false)),
                // Not a file: perhaps the directory with this key.
                Err(Error::NotFound(_)) if key.ends_with('/') => {
                    *found = self.delete_folder(path).await;
                }
                Err(_) => (),
            }
        }
        let results = self.client().change_each(operations).await.map_err(of_client)?;
        let mut results = results.into_iter();
        let deleted = found.into_iter().map(|found| {
            let result = match found {
                Ok(0) => Ok(()),
                Ok(_) => results.next().map_or(Ok(()), |result| result.map(drop)),
                Err(failure) => Err(failure),
            };
            match result {
                Ok(()) | Err(Error::NotFound(_)) => Ok(()),
                Err(failure) => Err(of_client(failure)),
            }
        });
        let deleted = deleted.collect();
        // Versions are in the directories of their keys.
        if versioning == Versioning::Never {
            self.remove_empty_directories(bucket, &paths).await;
        }
        Ok(deleted)
    }

    /// The directory is no object any more. It goes if it is empty. `content`: the path that its content would have.
    async fn delete_folder(&self, content: &str) -> Result<u64, Error> {
        let path = content.strip_suffix("/%").unwrap_or(content);
        let node = self.client().stat(path).await?;
        if node.kind() == Kind::Directory && !node.extended.contains_key(IMPLICIT) {
            self.client().change(set_attributes(path, implicit())).await?;
        }
        Ok(0)
    }

    /// Deletes the present version of an object, if it fulfils a condition at that moment.
    ///
    /// # Errors
    /// `PreconditionFailed`, `NoSuchKey`.
    pub(crate) async fn delete_if(
        &self,
        bucket: &str,
        key: &str,
        versioning: Versioning,
        is_meant: impl Fn(&Object) -> bool,
    ) -> S3Result<()> {
        for _ in 0..TRIES {
            let object = self.existing(bucket, key, None, Find::Attributes).await?;
            if !is_meant(&object) {
                return Err(precondition_failed());
            }
            let deletion = match object.node.kind() {
                Kind::Directory => set_attributes(&object.path, implicit()),
                Kind::File | Kind::Symlink => delete(&object.path, false),
            };
            let steps = vec![require(&object.path, object.node.version), deletion];
            match self.client().change_all(steps).await {
                Ok(_) => (),
                Err(Error::NotFound(_) | Error::FailedPrecondition(_)) => continue,
                Err(failure) => return Err(of_client(failure)),
            }
            if versioning == Versioning::Never {
                self.remove_empty_directories(bucket, &[self.path(bucket, key), object.path])
                    .await;
            }
            return Ok(());
        }
        Err(s3_error!(
            ServiceUnavailable,
            "others change the same object: {key}"
        ))
    }

    /// Deletes the present version, or makes a delete marker.
    async fn delete_one(&self, bucket: &str, key: &str, versioning: Versioning) -> S3Result<Deleted> {
        let exists =
            versioning == Versioning::Never || self.find(bucket, key, Find::Attributes).await?.is_some();
        if exists {
            let mut results = self.delete_present(bucket, &[key.to_owned()], versioning).await?;
            results.pop().unwrap_or(Ok(()))?;
        } else {
            self.mark_deleted(bucket, key).await?;
        }
        self.marker(bucket, key, versioning).await
    }

    /// The delete marker of an object that was deleted a moment ago.
    async fn marker(&self, bucket: &str, key: &str, versioning: Versioning) -> S3Result<Deleted> {
        if versioning == Versioning::Never {
            return Ok(Deleted::default());
        }
        let newest = self.newest_version(bucket, key).await?;
        let newest = newest.filter(|newest| newest.node.is_none());
        Ok(Deleted {
            marker: newest.is_some(),
            version: newest.map(|newest| newest.id),
        })
    }

    /// Makes a delete marker for a key that stands for nothing: something was there for a moment.
    async fn mark_deleted(&self, bucket: &str, key: &str) -> S3Result<()> {
        let path = self.path(bucket, key);
        let create = Operation::Create(Create {
            target: Some(path.as_str().into()),
            kind: Kind::File.into(),
            attributes: Some(AttributeChange {
                set_extended: [(MARKED.to_owned(), Vec::new())].into(),
                ..AttributeChange::default()
            }),
            ..Create::default()
        });
        let steps = vec![create, delete(&path, false)];
        let mut made = self.client().change_all(steps.clone()).await;
        if let Err(Error::NotFound(_)) = made {
            self.make_way(bucket, &path).await?;
            made = self.client().change_all(steps).await;
        }
        match made {
            // Somebody has put it.
            Ok(_) | Err(Error::AlreadyExists(_) | Error::FailedPrecondition(_)) => Ok(()),
            Err(failure) => Err(of_client(failure)),
        }
    }

    pub(crate) async fn delete_object(
        &self,
        request: S3Request<DeleteObjectInput>,
    ) -> S3Result<S3Response<DeleteObjectOutput>> {
        let input = request.input;
        let (bucket, key) = (input.bucket.as_str(), input.key.as_str());
        let versioning = self.bucket(bucket).await?.versioning;
        let deleted = self
            .delete_named(
                (bucket, key),
                input.version_id.as_deref(),
                input.if_match,
                versioning,
            )
            .await?;
        let output = DeleteObjectOutput {
            delete_marker: deleted.marker.then_some(true),
            version_id: deleted.version,
            ..DeleteObjectOutput::default()
        };
        Ok(S3Response::with_status(output, http::StatusCode::NO_CONTENT))
    }

    /// Deletes one version for good, or takes back a deletion.
    async fn delete_version(
        &self,
        bucket: &str,
        key: &str,
        id: &str,
        versioning: Versioning,
    ) -> S3Result<Deleted> {
        let deleted = |marker| Deleted {
            marker,
            version: Some(id.to_owned()),
        };
        let versions = self.versions(bucket, key).await?;
        let Some(version) = versions.into_iter().find(|version| version.is(id)) else {
            return Ok(deleted(false));
        };
        let path = self.path(bucket, key);
        if version
            .node
            .as_ref()
            .is_some_and(|node| node.kind() == Kind::Directory)
        {
            if version.until == 0 {
                self.delete_folder(&path).await.map_err(of_client)?;
            }
            return Ok(deleted(false));
        }
        let mut is_forgotten = self.forget_changes(&path, &version.changes).await?;
        // Its directory may have gone with the last object. That can be the directory with the object's own name.
        let inside = format!("{path}/{ITSELF}");
        if !is_forgotten {
            self.bring_back_directories(bucket, &inside).await;
            is_forgotten = self.forget_changes(&path, &version.changes).await?;
        }
        if versioning == Versioning::Never {
            self.remove_empty_directories(bucket, &[path, inside]).await;
        }
        // The past forgets by itself what stood for less than a minute, and keeps the changes of folders.
        if !is_forgotten
            && !key.ends_with('/')
            && self
                .versions(bucket, key)
                .await?
                .iter()
                .any(|version| version.is(id))
        {
            return Err(s3_error!(
                InvalidRequest,
                "the directory of this version was deleted or renamed, see `minfs restore`: {key}"
            ));
        }
        Ok(deleted(version.node.is_none()))
    }

    /// Takes changes of the object at `path` out of the past. Returns whether any was found.
    async fn forget_changes(&self, path: &str, changes: &[u64]) -> S3Result<bool> {
        let mut any = false;
        for change in changes {
            for path in [path, &format!("{path}/{ITSELF}")] {
                match self.client().change(forget(path, *change)).await {
                    Ok(_) => {
                        any = true;
                        break;
                    }
                    Err(Error::FailedPrecondition(_)) if !path.ends_with(ITSELF) => (),
                    Err(Error::NotFound(_)) => (),
                    Err(failure) => return Err(of_client(failure)),
                }
            }
        }
        Ok(any)
    }

    /// Deletes an object or one of its versions. With `wanted`, it must have this ETag.
    async fn delete_named(
        &self,
        (bucket, key): (&str, &str),
        version: Option<&str>,
        wanted: Option<ETagCondition>,
        versioning: Versioning,
    ) -> S3Result<Deleted> {
        // For AWS such a bucket has no other version.
        let is_present = |id| versioning == Versioning::Never && id == NULL;
        let deleted = match (version.filter(|id| !is_present(*id)), wanted) {
            (None, None) => self.delete_one(bucket, key, versioning).await?,
            (None, Some(wanted)) => {
                self.delete_if(bucket, key, versioning, |object| matches(&wanted, &object.etag()))
                    .await?;
                self.marker(bucket, key, versioning).await?
            }
            (Some(id), wanted) => {
                if let Some(wanted) = wanted
                    && !matches(
                        &wanted,
                        &self.version(bucket, key, id, Find::Attributes).await?.etag(),
                    )
                {
                    return Err(precondition_failed());
                }
                self.delete_version(bucket, key, id, versioning).await?
            }
        };
        let version = deleted.version.or(version.map(str::to_owned));
        Ok(Deleted { version, ..deleted })
    }

    pub(crate) async fn delete_objects(
        &self,
        request: S3Request<DeleteObjectsInput>,
    ) -> S3Result<S3Response<DeleteObjectsOutput>> {
        let DeleteObjectsInput { bucket, delete, .. } = request.input;
        let versioning = self.bucket(&bucket).await?.versioning;
        let (objects, quiet) = (delete.objects, delete.quiet.unwrap_or(false));
        if objects.is_empty() || objects.len() > MAX_DELETED {
            return Err(s3_error!(
                MalformedXML,
                "a request must name 1 to {MAX_DELETED} objects"
            ));
        }
        let is_simple = versioning == Versioning::Never
            && objects
                .iter()
                .all(|object| object.version_id.is_none() && object.e_tag.is_none());
        let mut results: Vec<S3Result<Deleted>> = Vec::new();
        if is_simple {
            let keys: Vec<String> = objects.iter().map(|object| object.key.clone()).collect();
            let deleted = self.delete_present(&bucket, &keys, versioning).await?;
            results.extend(
                deleted
                    .into_iter()
                    .map(|result| result.map(|()| Deleted::default())),
            );
        } else {
            for object in &objects {
                let wanted = object.e_tag.clone().map(|etag| match etag.value() {
                    "*" => ETagCondition::Any,
                    _ => ETagCondition::ETag(etag),
                });
                results.push(
                    self.delete_named(
                        (&bucket, &object.key),
                        object.version_id.as_deref(),
                        wanted,
                        versioning,
                    )
                    .await,
                );
            }
        }
        let (mut deleted, mut errors) = (Vec::new(), Vec::new());
        for (object, result) in objects.into_iter().zip(results) {
            match result {
                Ok(Deleted { marker, version }) => deleted.push(DeletedObject {
                    delete_marker: marker.then_some(true),
                    delete_marker_version_id: version.filter(|_| marker),
                    key: Some(object.key),
                    version_id: object.version_id,
                }),
                Err(failure) => errors.push(failed(object, &failure)),
            }
        }
        Ok(S3Response::new(DeleteObjectsOutput {
            deleted: Some(deleted).filter(|_| !quiet),
            errors: Some(errors),
            request_charged: None,
        }))
    }
}

fn failed(object: ObjectIdentifier, failure: &S3Error) -> s3s::dto::Error {
    s3s::dto::Error {
        code: Some(failure.code().as_str().to_owned()),
        key: Some(object.key),
        message: failure.message().map(str::to_owned),
        version_id: object.version_id,
    }
}
