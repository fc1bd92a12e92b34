//! The errors of the store. `handlers::errors` converts them into S3 errors.

use minfs_client::Reason;
use minfs_client::files::TransferError;

/// The result of an operation of the store.
pub(crate) type Result<T, E = StoreError> = std::result::Result<T, E>;

/// The reason why an operation of the store has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("the bucket does not exist: {0}")]
    NoSuchBucket(String),
    #[error("the bucket exists: {0}")]
    BucketExists(String),
    #[error("the bucket is not empty: {0}")]
    BucketNotEmpty(String),
    /// The key has no current object. `marker` is the id of the delete marker that hides the object, if there is one.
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
    /// The content's checksum differs from the checksum that the client sent.
    #[error("{0}")]
    BadDigest(String),
    /// A document lacks a required element, or contains elements that exclude each other.
    #[error("{0}")]
    Malformed(String),
    /// A single value is wrong.
    #[error("{0}")]
    InvalidArgument(String),
    /// The request as a whole cannot be carried out.
    #[error("{0}")]
    InvalidRequest(String),
    /// The request conflicts with the bucket's settings.
    #[error("{0}")]
    InvalidBucketState(String),
    #[error("the offset of an append must be the size of the object")]
    InvalidWriteOffset,
    #[error("content with a customer's key (SSE-C) must come with its length")]
    MissingLength,
    /// The request uses an S3 feature that MinFS does not support.
    #[error("{0}")]
    Unsupported(&'static str),
    /// Concurrent requests kept changing the same objects or directories. A retry may succeed.
    #[error("{0}")]
    Contended(String),
    /// An error of the MetaServers that has no more specific variant here.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl StoreError {
    /// Returns whether the MetaServers refused the operation because the user lacks a right.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Cluster(failure) if failure.reason() == Some(Reason::PermissionDenied))
    }
}
