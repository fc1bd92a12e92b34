//! Backups of a cluster: the metadata of all files at one moment, and their content unless the operator leaves it out.
//!
//! `minfs backup`, the backup schedule of the MetaServers, and the restore commands use this crate. Begin with
//! [`BackupLocation`], the *backup location*: a directory, or a prefix in an S3 bucket. `docs/reference/backup-format.md`
//! describes the objects stored there.
//!
//! - `place` finds the backups in a location. `order` lists them by age, and chooses the one to restore.
//!   `sequels` finds what was stored after that one.
//! - `objects` reads and writes objects, through `directory` or `s3` (which uses `aws`, `credentials` and `http`).
//!   Both return a `listing`.
//! - [`remote`] reads from another S3 server with the same credentials and transport, for `minfs import`.
//! - `manifest` defines the JSON file that describes a backup. `settings` stores the site's settings in it.
//! - `state` and [`records`] write and read the metadata.
//! - `content` copies, verifies, extracts and restores the blocks. Its header explains incremental backups.
//! - `retention` decides which backups to keep, and `prune` deletes the others.
//! - `cipher` encrypts backups.
//! - `catalog` is the interface to the MetaServer's code that interprets the metadata.
//!
//! Invariant: the manifest is written last and deleted first. So every backup that [`BackupLocation::names`] returns was
//! complete and undamaged when it was made.

mod aws;
pub mod catalog;
mod cipher;
mod content;
mod credentials;
mod directory;
mod http;
mod listing;
mod manifest;
mod mounted;
mod objects;
mod order;
mod place;
mod prune;
pub mod records;
pub mod remote;
mod retention;
mod s3;
mod sequels;
mod settings;
mod state;

pub use self::aws::{AwsCli, aws_cli};
pub use self::cipher::Key;
pub use self::content::{
    Damage, Extraction, FollowerStatus, Following, Hold, Job, LAG_HELP, Progress, Report, Step, Steps,
};
pub use self::manifest::{ContentSummary, Followed, Manifest, name_at, time_of};
pub use self::order::{Chosen, Listed, rival_of};
pub use self::place::BackupLocation;
pub use self::prune::{Deleted, Outdated};
pub use self::retention::Keep;
pub use self::sequels::Sequel;
pub use self::settings::StoredSettings;

/// The warning that is shown whenever a metadata-only backup is made or listed.
pub const NO_CONTENT: &str = "a metadata-only backup holds no content of files, only names, attributes and block locations: it cannot bring back a file whose disks are lost";

/// Why a backup cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster refused the request or did not answer.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
    /// The request is invalid, for example because its backup location is malformed or belongs to another cluster.
    #[error("{0}")]
    Usage(String),
    /// The backup location cannot be read or written.
    #[error("{place}: {why}")]
    Place {
        /// The backup location.
        place: String,
        /// The error message from the file system or the S3 server.
        why: String,
    },
    /// The backup location has no free space.
    #[error("{place}: {why}")]
    Full {
        /// The backup location.
        place: String,
        /// The error message from the file system or the S3 server.
        why: String,
    },
    /// Blocks could not be transferred, for example because the DataServers do not accept them.
    #[error("{0}")]
    NotMoved(String),
    /// The encryption key is missing or wrong.
    #[error("{0}")]
    Key(String),
    /// There is no such backup, or it has no such file.
    #[error("{0}")]
    NotFound(String),
    /// The stored data of a backup is missing, or differs from what was written.
    #[error("backup {name} is damaged: {what}")]
    Damaged {
        /// The name of the backup.
        name: String,
        /// A description of the damage.
        what: String,
    },
}

impl Error {
    fn damaged(name: &str, what: impl ToString) -> Error {
        let name = name.to_owned();
        let what = what.to_string();
        Error::Damaged { name, what }
    }

    /// Returns whether the backup location has run out of space.
    pub fn is_full(&self) -> bool {
        matches!(self, Error::Full { .. })
    }

    /// Creates the error for a failed access to a local file or directory.
    pub fn local(path: &std::path::Path, why: impl ToString) -> Error {
        let place = path.display().to_string();
        let why = why.to_string();
        Error::Place { place, why }
    }
}

/// Runs `work` on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The task was cancelled because the runtime is shutting down, which will drop this future too.
        Err(Err(_)) => std::future::pending().await,
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        std::io::Error::other(error)
    }
}

/// The result of a function of this crate.
pub type Result<T> = std::result::Result<T, Error>;
