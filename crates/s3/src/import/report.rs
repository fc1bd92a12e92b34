//! What an import tells its caller, and why a part of it can fail.

use std::sync::Arc;

use minfs_backup::remote::Failure;
use minfs_client::Error;
use minfs_client::files::TransferError;

use crate::store::error::StoreError;

/// Receives the events of an import, from any thread.
pub type Listener = Arc<dyn Fn(Event) + Send + Sync>;

/// Something that an import has done, or in a dry run would do. A text names a bucket, a setting, an object or a version.
#[derive(Debug)]
pub enum Event {
    /// The source has listed this many further bytes.
    Listed(u64),
    /// This many of the listed bytes have been read, or need not be read.
    Passed(u64),
    /// A version or a delete marker was copied. It has this many bytes.
    Copied(String, u64),
    /// The source has neither an ETag nor a checksum with which this copy could be checked.
    Unproven(String),
    /// A setting of a bucket was changed, or the tags or the lock of a version.
    Updated(String),
    /// A version or a delete marker is there already.
    Unchanged,
    /// All bytes of a version are equal on both sides.
    Verified,
    /// The source has deleted this version, so it was deleted here.
    Deleted(String),
    /// The source has deleted this version, but it stays here.
    Kept(String),
    /// The ACL of a version gives others access, and has not come across.
    DroppedAcl {
        /// The version.
        what: String,
        /// What the ACL gives to whom.
        grants: String,
    },
    /// Something differs from the source, but needs no action.
    Note(String),
    /// Something has not come across.
    Failed {
        /// What has not come across.
        what: String,
        /// The reason.
        why: String,
    },
}

pub(super) type Result<T, E = ImportError> = std::result::Result<T, E>;

/// What is known about an ETag that looks like an MD5, or like the MD5 of the parts' MD5s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EtagMeaning {
    /// The source documents it as that digest.
    Digest,
    /// It is a digest if the other ETags of its bucket are.
    AsInBucket,
    /// It may be a digest, whatever the other ETags are.
    Unknown,
    /// It is not expected to match.
    Opaque,
}

/// Why a bucket, a setting or a version was not imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    #[error(transparent)]
    Source(#[from] Failure),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("it has changed at the source while it was read: run the import again")]
    Changed,
    #[error("its content does not match its checksum")]
    OtherChecksum,
    #[error("its content does not match its ETag. If the source's ETags are no MD5s, use --ignore-etags")]
    OtherEtag {
        /// The MD5 of the content that was read.
        md5: String,
        meaning: EtagMeaning,
    },
    #[error("its copy has other {0}: --overwrite copies it again")]
    Differs(&'static str),
    #[error("{0}")]
    Refused(String),
}

impl ImportError {
    pub(super) fn refused(why: impl ToString) -> Self {
        Self::Refused(why.to_string())
    }

    /// Returns the refusal to undo what somebody has done at MinFS. `what` is a clause such as "it was written".
    pub(super) fn conflict(what: &str) -> Self {
        Self::Refused(format!("{what} at MinFS: --overwrite takes the source's state"))
    }

    /// Returns the HTTP status, if the source has refused a request.
    pub(super) fn status(&self) -> Option<u16> {
        match self {
            Self::Source(failure) => failure.status,
            Self::Store(_)
            | Self::Changed
            | Self::OtherChecksum
            | Self::OtherEtag { .. }
            | Self::Differs(_)
            | Self::Refused(_) => None,
        }
    }

    /// Returns whether the key lacks the permission for a request. A wrong or expired key has other codes.
    pub(super) fn is_denied(&self) -> bool {
        matches!(self, Self::Source(Failure { status: Some(403), code, .. }) if code == "AccessDenied" || code == "Forbidden")
    }

    /// Returns whether the source, or a proxy before it, has given no answer about the request.
    pub(super) fn is_unanswered(&self) -> bool {
        matches!(
            self,
            Self::Source(Failure {
                status: None | Some(502..=504),
                ..
            })
        )
    }

    /// Returns whether another attempt may succeed, because one side has changed since it was listed, or because the
    /// content may have been damaged on its way.
    pub(super) fn may_pass(&self) -> bool {
        matches!(self.status(), Some(404 | 412))
            || matches!(
                self,
                Self::Changed
                    | Self::OtherChecksum
                    | Self::OtherEtag { .. }
                    | Self::Store(StoreError::ConditionFailed | StoreError::NoSuchKey { .. })
            )
    }

    /// Returns whether the cluster is away, so that every other object would fail, too.
    pub(super) fn ends_the_run(&self) -> bool {
        let Self::Store(StoreError::Cluster(error) | StoreError::Transfer(TransferError::Meta(error))) = self
        else {
            return false;
        };
        matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_))
    }
}

impl From<TransferError> for ImportError {
    fn from(error: TransferError) -> Self {
        Self::Store(error.into())
    }
}

impl From<Error> for ImportError {
    fn from(error: Error) -> Self {
        Self::Store(error.into())
    }
}

impl From<s3s::S3Error> for ImportError {
    fn from(error: s3s::S3Error) -> Self {
        Self::refused(error.message().unwrap_or(error.code().as_str()))
    }
}

impl From<ImportError> for Error {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Store(
                StoreError::Cluster(error) | StoreError::Transfer(TransferError::Meta(error)),
            ) => error,
            _ if error.is_unanswered() => Error::Unavailable(error.to_string()),
            _ if error.status() == Some(403) => Error::Denied(error.to_string()),
            _ => Error::FailedPrecondition(error.to_string()),
        }
    }
}
