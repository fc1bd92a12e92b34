//! The content of backups. Blocks never change, so a backup copies only those that the place lacks.
//!
//! - `bundle`: an object with many blocks. `index`: says which bundle has each block of a backup
//! - `create`, `reuse`, `copy`: make a backup. `hold`: the snapshot that keeps its blocks meanwhile
//! - `sweep`: frees what no backup needs. `leftovers`: removes what killed commands have left. `lease`: lets backups and sweeps run at the same time
//! - `read`: reads bundles, and names the damage. `verify`, `repair` and `extract` use it
//!
//! Invariant: a block is known by its cluster, its number, its length and the time of its write. So what two epochs or two copies
//! of a cluster stored under one number is never mixed up.

mod bundle;
mod copy;
mod create;
mod extract;
mod hold;
mod index;
mod lease;
mod leftovers;
mod local_tree;
mod read;
mod repair;
mod reuse;
mod sweep;
#[cfg(test)]
mod tests;
mod verify;

use std::path::PathBuf;

use serde::Serialize;

pub use self::extract::Extraction;
pub use self::hold::Hold;
pub(crate) use self::lease::Lease;
use crate::catalog::NewCatalog;

/// [`Content::format`](crate::Content::format).
const FORMAT: u32 = 1;

/// How many bundles are in memory at a time.
const BUNDLES: usize = 3;

/// Follows a transfer, in bytes.
pub trait Progress: Sync {
    /// So many more are to be moved.
    fn expect(&self, _bytes: u64) {}
    /// So many more were moved.
    fn moved(&self, _bytes: u64) {}
}

impl Progress for () {}

/// What the work with content needs.
pub struct Job<'a> {
    /// Reads states.
    pub catalog: NewCatalog,
    /// A directory with room for a state.
    pub scratch: PathBuf,
    /// Follows the transfer.
    pub progress: &'a dyn Progress,
}

/// What was done with the content of a backup.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The blocks that were moved.
    pub blocks: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// What could not be read. Everything else is done.
    pub damage: Vec<Damage>,
    /// The blocks that a repair has stored without all their replicas or shards.
    #[serde(skip)]
    pub degraded: usize,
}

impl Report {
    /// What the operator must know about [`Self::degraded`] blocks, if there are any.
    pub fn warning(&self) -> Option<String> {
        (self.degraded > 0).then(|| {
            format!(
                "warning: {} blocks lack replicas or shards, because a DataServer has not stored them. \
                 The cluster makes them later: keep the backup until `minfs fsck` is healthy",
                self.degraded
            )
        })
    }
}

/// Blocks that cannot be read.
#[derive(Debug, Serialize)]
pub struct Damage {
    /// The path of their bundle in the place. `None`: the backup has never had them.
    pub bundle: Option<String>,
    /// What is wrong.
    pub what: String,
    /// The files that have them. None if only the past does.
    pub files: Vec<String>,
    #[serde(skip)]
    blocks: Vec<u64>,
}

impl Damage {
    fn new(bundle: Option<&str>, what: impl ToString, blocks: Vec<u64>) -> Damage {
        Damage {
            bundle: bundle.map(str::to_owned),
            what: what.to_string(),
            files: Vec::new(),
            blocks,
        }
    }
}
