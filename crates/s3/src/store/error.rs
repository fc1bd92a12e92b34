//! Why the store did not do what was asked. `handlers::errors` has the one map from these errors to those of S3.

use minfs_client::Reason;
use minfs_client::files::TransferError;

/// The result of an operation of the store.
pub(crate) type Result<T, E = StoreError> = std::result::Result<T, E>;

/// See the [module](self).
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("the bucket does not exist: {0}")]
    NoSuchBucket(String),
    #[error("the bucket exists: {0}")]
    BucketExists(String),
    #[error("the bucket is not empty: {0}")]
    BucketNotEmpty(String),
    /// `marker`: the id of the delete marker that stands in place of the object.
    #[error("the key does not exist: {key}")]
    NoSuchKey { key: String, marker: Option<String> },
    #[error("the object has no version {id}: {key}")]
    NoSuchVersion { key: String, id: String },
    #[error("the version {id} is a delete marker: {key}")]
    IsDeleteMarker { key: String, id: String },
    #[error("the upload does not exist, or has ended: {0}")]
    NoSuchUpload(String),
    #[error("a condition of the request is not fulfilled")]
    ConditionFailed,
    #[error("the parts are not in ascending order")]
    InvalidPartOrder,
    #[error("{0}")]
    InvalidPart(String),
    /// The content has another checksum than the client says.
    #[error("{0}")]
    BadDigest(String),
    /// Something is missing in a document, or is there beside what excludes it.
    #[error("{0}")]
    Malformed(String),
    /// A single value is wrong.
    #[error("{0}")]
    InvalidArgument(String),
    /// The request as a whole cannot be carried out.
    #[error("{0}")]
    InvalidRequest(String),
    /// The bucket's settings do not go with it.
    #[error("{0}")]
    InvalidBucketState(String),
    #[error("the offset of an append must be the size of the object")]
    InvalidWriteOffset,
    #[error("content with a customer's key (SSE-C) must come with its length")]
    MissingLength,
    /// S3 has this, and MinFS has not.
    #[error("{0}")]
    Unsupported(&'static str),
    /// Others changed the same things meanwhile. The same request may succeed.
    #[error("{0}")]
    Contended(String),
    /// An answer of the MetaServers that the store has no word for.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl StoreError {
    /// Whether the user lacks a right.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Cluster(failure) if failure.reason() == Some(Reason::PermissionDenied))
    }
}
