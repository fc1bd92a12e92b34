//! The errors of the storage, and which of them mean that bytes on disk are damaged.

use std::io;
use std::path::{Path, PathBuf};

use heed::MdbError;
use minfs_proto::state_hash::StateHash;

use crate::encoding::DecodeError;

/// What an operator does about a damaged file that the node cannot rebuild.
pub const REFILL_HINT: &str =
    "to refill this node from its peers, stop it, move its data directory away and start it";

/// An error of the state on disk. Every one is fatal to the node, because its state no longer follows the log.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An error of LMDB.
    #[error("state database: {0}")]
    Database(#[from] heed::Error),
    /// A file operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A file operation failed, and the message already names the file.
    #[error("{0}")]
    File(#[from] io::Error),
    /// A record does not decode.
    #[error("{what}: {source}")]
    Decode {
        /// The record.
        what: String,
        /// Why it does not decode.
        source: DecodeError,
    },
    /// A read has used up the budget that its caller gave it. This one is not fatal.
    #[error("the read exceeds its budget")]
    OverBudget,
    /// Something required is missing, or a value is impossible.
    #[error("{0}")]
    Corrupt(String),
    /// The bytes on disk are not the bytes that were written.
    #[error("{} is damaged: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// How the damage was found.
        what: String,
    },
}

impl StorageError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> StorageError + '_ {
        move |source| StorageError::Io {
            path: path.to_owned(),
            source,
        }
    }

    /// The error of a file whose records do not have the expected state hash.
    pub(super) fn hash_mismatch(path: &Path, expected: StateHash, found: StateHash) -> StorageError {
        StorageError::Damaged {
            path: path.to_owned(),
            what: format!("its records have the hash {found} instead of {expected}"),
        }
    }

    /// Whether bytes on disk are damaged. `false` means a problem of the system or of its configuration.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            StorageError::Damaged { .. } | StorageError::Decode { .. } => true,
            StorageError::Database(heed::Error::Mdb(error)) => !matches!(
                error,
                MdbError::MapFull | MdbError::DbsFull | MdbError::ReadersFull | MdbError::TlsFull
            ),
            StorageError::Database(_)
            | StorageError::Io { .. }
            | StorageError::File(_)
            | StorageError::OverBudget
            | StorageError::Corrupt(_) => false,
        }
    }

    /// Describes the damage without the file's name.
    pub(super) fn damage(self) -> String {
        match self {
            StorageError::Damaged { what, .. } => what,
            other => other.to_string(),
        }
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { ref source, .. } => io::Error::new(source.kind(), error.to_string()),
            StorageError::File(error) => error,
            StorageError::Decode { .. } | StorageError::Corrupt(_) | StorageError::Damaged { .. } => {
                io::Error::new(io::ErrorKind::InvalidData, error.to_string())
            }
            // Keeps the error kind: the caller must recognize a full disk.
            StorageError::Database(heed::Error::Io(ref source)) => {
                io::Error::new(source.kind(), error.to_string())
            }
            StorageError::Database(_) | StorageError::OverBudget => io::Error::other(error.to_string()),
        }
    }
}
