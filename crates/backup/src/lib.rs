//! Backups of a cluster: the metadata of all files at one moment, and their content if it is asked for.
//!
//! `minfs backup`, the schedule of the MetaServers and the restores use this crate. Backups lie in a [`Place`], which is a
//! directory or a part of an S3 bucket. `docs/reference/backup-format.md` describes its objects.
//!
//! - `place`: finds backups. `order`: which is newer, and which a restore takes
//! - `objects`: reads and writes objects, in a `directory` or in `s3` (with `aws`, `credentials` and `http`)
//! - `manifest`: what a backup is
//! - `state`, [`records`]: the metadata
//! - `content`: the blocks: copies, verifies, extracts and repairs
//! - `retention`: which backups the rules keep. `prune`: deletes the others
//! - `cipher`: encryption
//! - `catalog`: what this crate asks the MetaServer's code about a state
//!
//! Invariant: the manifest is written last and deleted first. So a backup that [`Place::names`] returns was complete and sound
//! when it was made.

mod aws;
pub mod catalog;
mod cipher;
mod content;
mod credentials;
mod directory;
mod http;
mod manifest;
mod mounted;
mod objects;
mod order;
mod place;
mod prune;
pub mod records;
mod retention;
mod s3;
mod state;

pub use self::aws::{AwsCli, aws_cli};
pub use self::cipher::Key;
pub use self::content::{Damage, Extraction, Hold, Job, Progress, Report};
pub use self::manifest::{Content, Manifest, name_at, time_of};
pub use self::order::{Chosen, rival_of};
pub use self::place::{Listed, Place};
pub use self::prune::{Deleted, Outdated};
pub use self::retention::Keep;

/// What a user is told whenever a backup without content is made or listed.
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
    /// The place has no room.
    #[error("{place}: {why}")]
    Full {
        /// The place.
        place: String,
        /// What its directory or server says.
        why: String,
    },
    /// DataServers do not take the blocks.
    #[error("{0}")]
    NotMoved(String),
    /// The key is missing or wrong.
    #[error("{0}")]
    Key(String),
    /// There is no such backup, or it has no such file.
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

impl Error {
    fn damaged(name: &str, what: impl ToString) -> Error {
        let (name, what) = (name.to_owned(), what.to_string());
        Error::Damaged { name, what }
    }

    /// Whether the place has no room.
    pub fn is_full(&self) -> bool {
        matches!(self, Error::Full { .. })
    }

    /// The error of a local file or directory.
    pub fn local(path: &std::path::Path, why: impl ToString) -> Error {
        let (place, why) = (path.display().to_string(), why.to_string());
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
        // The runtime ends, and drops this future.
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
