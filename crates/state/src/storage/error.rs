//! The errors of the storage, and which of them mean that bytes on disk are damaged.

use std::io;
use std::path::{Path, PathBuf};

use heed::MdbError;
use minfs_proto::cluster::state_hash::StateHash;

use crate::encoding::DecodeError;

/// The advice that error messages give the operator when a file is damaged and the node cannot rebuild it.
pub const REFILL_HINT: &str =
    "to refill this node from its peers, stop it, move its data directory away and start it";

/// An error in reading or writing the state on disk. All variants except `OverBudget` are fatal to the node, because
/// its state may not match the Raft log afterwards.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// LMDB returned an error.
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
        /// A description of the record, for the error message.
        what: String,
        /// The decoder's error.
        source: DecodeError,
    },
    /// A read has used up the work budget that its caller set. Unlike the other errors, this one does not stop the
    /// node.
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

    /// Creates the error for a file whose records do not add up to the expected state hash.
    pub(super) fn hash_mismatch(path: &Path, expected: StateHash, found: StateHash) -> StorageError {
        StorageError::Damaged {
            path: path.to_owned(),
            what: format!("its records have the hash {found} instead of {expected}"),
        }
    }

    /// Returns whether this error means that bytes on disk are damaged, as opposed to a problem with the system or its
    /// configuration.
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
