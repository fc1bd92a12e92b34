//! Backups of a cluster's state: the names, attributes and block locations of all files, without their content.
//!
//! `minfs backup`, the schedule of the MetaServers and `metaserver restore` use this crate. A backup is two objects in a
//! [`Place`], which is a directory or a part of an S3 bucket:
//!
//! | object | content |
//! |---|---|
//! | `<name>.state` | the [records] of the state at one moment |
//! | `<name>.json` | the [`Manifest`]. It is written last, when the state was read back and is sound |
//!
//! The content of the files stays on the DataServers. A snapshot of the same name keeps it there.
//!
//! Invariant: a backup that [`Place::names`] returns was complete and sound when it was made.

mod aws;
mod manifest;
mod place;
mod private_file;
pub mod records;
mod s3;

pub use self::aws::{AwsCli, aws_cli};
pub use self::manifest::{Manifest, name_at, time_of};
pub use self::place::{Listed, Place};

/// What a user is told whenever a backup is made or listed.
pub const NO_CONTENT: &str = "a backup holds no content of files, only names, attributes and block locations: it does not replace a lost DataServer";

/// Why a backup cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster refused the request or did not answer.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    /// This is no place for backups.
    #[error("{0}")]
    Usage(String),
    /// The place cannot be read or written.
    #[error("{place}: {why}")]
    Place {
        /// The place.
        place: String,
        /// What its directory or server says.
        why: String,
    },
    /// There is no such backup.
    #[error("{0}")]
    NotFound(String),
    /// The bytes are not those that were written.
    #[error("backup {name} is damaged: {what}")]
    Damaged {
        /// The backup.
        name: String,
        /// How the damage was found.
        what: String,
    },
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        std::io::Error::other(error)
    }
}

/// The result of a function of this crate.
pub type Result<T> = std::result::Result<T, Error>;
