//! The errors of a transfer.

use std::io;
use std::path::{Path, PathBuf};

use crate::{Error, Reason};

/// The suffix of a read error's message when every DataServer has reported its replica as missing or damaged.
pub(super) const NO_REPLICA: &str = "; no replica is left";

/// The suffix of a read error's message when an erasure-coded block has lost too many shards to be decoded.
pub(super) const NO_SHARDS: &str = "; too few good shards are left";

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// A MetaServer refused the request or did not answer.
    #[error(transparent)]
    Meta(#[from] Error),
    /// A local file could not be read or written.
    #[error("{}: {source}", path.display())]
    Local {
        /// The local file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Too few DataServers could store a block, or none could deliver it. No file has changed.
    #[error("{0}")]
    DataServers(String),
    /// Another client changed the file during the transfer.
    #[error("{0}")]
    Changed(String),
    /// The content does not match its MD5 digest or its length.
    #[error("{0}")]
    Damaged(String),
}

impl From<TransferError> for io::Error {
    fn from(error: TransferError) -> Self {
        let kind = match &error {
            TransferError::Local { source, .. } => source.kind(),
            TransferError::Damaged(_) => io::ErrorKind::InvalidData,
            TransferError::Meta(Error::Denied(_)) => io::ErrorKind::PermissionDenied,
            other => match other.reason() {
                Some(Reason::NotFound) => io::ErrorKind::NotFound,
                Some(Reason::AlreadyExists) => io::ErrorKind::AlreadyExists,
                Some(Reason::InvalidArgument) => io::ErrorKind::InvalidInput,
                Some(Reason::IsADirectory) => io::ErrorKind::IsADirectory,
                Some(Reason::NotADirectory) => io::ErrorKind::NotADirectory,
                Some(Reason::QuotaExceeded) => io::ErrorKind::QuotaExceeded,
                _ => io::ErrorKind::Other,
            },
        };
        io::Error::new(kind, error)
    }
}

impl TransferError {
    /// Returns the precise reason if the servers refused the transfer (see [`Error::reason`]).
    /// [`TransferError::Changed`] maps to [`Reason::ConditionFailed`].
    pub fn reason(&self) -> Option<Reason> {
        match self {
            TransferError::Meta(error) => error.reason(),
            TransferError::Changed(_) => Some(Reason::ConditionFailed),
            TransferError::Local { .. } | TransferError::DataServers(_) | TransferError::Damaged(_) => None,
        }
    }

    /// Returns whether the error is temporary: servers are unavailable, and the same transfer may succeed later.
    /// Returns `false` for refusals, local errors and lost data.
    pub fn may_pass(&self) -> bool {
        match self {
            TransferError::Meta(Error::Unavailable(_) | Error::OutcomeUnknown(_)) => true,
            TransferError::Meta(error) => error.reason() == Some(Reason::TooFewDataServers),
            TransferError::DataServers(_) => !self.is_loss(),
            TransferError::Local { .. } | TransferError::Changed(_) | TransferError::Damaged(_) => false,
        }
    }

    /// Returns whether the DataServers have answered that a block is missing or damaged everywhere.
    pub fn is_loss(&self) -> bool {
        matches!(self, TransferError::DataServers(why) if why.ends_with(NO_REPLICA) || why.ends_with(NO_SHARDS))
    }

    pub(super) fn local(path: &Path) -> impl FnOnce(io::Error) -> Self {
        |source| TransferError::Local {
            path: path.to_path_buf(),
            source,
        }
    }

    /// Prefixes the message of a `DataServers` error with the path of the file. Other errors are unchanged.
    pub(super) fn of_file(self, path: &str) -> Self {
        match self {
            TransferError::DataServers(message) => TransferError::DataServers(format!("{path}: {message}")),
            other => other,
        }
    }
}
