//! The file content in backups. This module adds the methods of `BackupLocation` that copy, verify, extract and restore blocks.
//! Begin with `create`.
//!
//! # How an incremental backup works
//!
//! Copying all content for every backup would take too long, and a chain of differences would make each backup depend
//! on the ones before it. But a block never changes once it is written. So a backup copies only the blocks that the
//! backup location does not have yet, packed into *bundles* of about 8 MiB. Each backup also stores the complete
//! metadata, and an *index* that maps all of its blocks to bundles, whichever backup wrote them.
//!
//! ```text
//! backup   blocks in use  writes the bundle       index
//! Monday   1 2 3          mon/000000 (1, 2, 3)    1, 2, 3 in mon/000000
//! Tuesday  1 3 4          tue/000000 (4)          1, 3 in mon/000000; 4 in tue/000000
//! ```
//!
//! Tuesday's backup first gets the metadata from a MetaServer, together with a snapshot that keeps the blocks from
//! being deleted. It finds blocks 1 and 3 in Monday's index, and copies only block 4. Then it writes its index, and
//! last its manifest. If it is killed earlier, the next backup finds block 4 in the header of the leftover bundle. A
//! restore of Tuesday needs Monday's bundle, but not Monday's index or manifest.
//!
//! Invariant: a block is identified by its cluster, its number, its length and its write time (or its checksum, for the
//! inline content of a small file). A restored or cloned cluster can use the same number for different content, and
//! such blocks are never confused.
//!
//! The trade-off is that backups share bundles. One damaged bundle can affect several backups, and deleting a backup
//! needs a sweep to find the unused blocks. Equal content in two different blocks is stored twice.
//!
//! # Modules
//!
//! - `bundle` and `index` define the two stored formats.
//! - `create` makes a backup: `reuse` finds the blocks that are already stored, `copy` copies the rest, and `hold`
//!   renews the snapshot.
//! - `follow` adds a `step` to a backup every few seconds, and `chain` reads a backup together with its steps.
//! - `sweep` frees the content that no backup needs, and `leftovers` removes what killed commands have left.
//! - `lease` lets backups and sweeps run at the same time.
//! - `read` reads bundles and reports damage, for `verify`, `repair` (into a cluster) and `extract` (into a local
//!   directory).

mod bundle;
mod chain;
mod copy;
mod create;
mod extract;
mod follow;
mod hold;
mod index;
mod lease;
mod leftovers;
mod local_tree;
mod read;
mod repair;
mod reuse;
mod step;
mod sweep;
#[cfg(test)]
mod tests;
mod verify;

use std::path::PathBuf;

use serde::Serialize;

pub use self::chain::{Step, Steps};
pub use self::follow::{FollowerStatus, Following, LAG_HELP};
pub use self::hold::Hold;
pub(crate) use self::lease::Lease;
pub use self::local_tree::Extraction;
use crate::catalog::NewCatalog;

/// The version of the index and bundle formats, stored in [`ContentSummary::format`](crate::ContentSummary::format).
const FORMAT: u32 = 1;

/// The version for a follower's backup. It has the same formats, but steps need further bundles in its folder. Releases
/// that do not know steps refuse to sweep a backup location with this version.
const FORMAT_WITH_STEPS: u32 = 2;

/// The number of bundles (backup objects that contain many blocks) that are processed, and held in memory, at the same
/// time.
const BUNDLES: usize = 3;

/// Receives progress reports during a transfer.
pub trait Progress: Sync {
    /// Adds this many bytes to the expected total.
    fn expect(&self, _bytes: u64) {}
    /// Reports that this many more bytes have been transferred.
    fn moved(&self, _bytes: u64) {}
}

impl Progress for () {}

/// The resources that an operation on the content of a backup needs from its caller.
pub struct Job<'a> {
    /// Creates the catalog that interprets the backup's metadata.
    pub catalog: NewCatalog,
    /// A directory for temporary files, with enough space for the backup's metadata.
    pub scratch: PathBuf,
    /// Receives the progress reports.
    pub progress: &'a dyn Progress,
}

/// The result of verifying, extracting or restoring the content of a backup.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The number of blocks that were transferred.
    pub blocks: u64,
    /// The total size of the transferred blocks in bytes.
    pub bytes: u64,
    /// The blocks that could not be read. All other blocks were processed.
    pub damage: Vec<Damage>,
    /// The number of blocks that a repair has stored without all of their replicas or shards.
    #[serde(skip)]
    pub degraded: usize,
}

impl Report {
    /// Returns a warning for the operator if there are any [`Self::degraded`] blocks.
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

/// A group of blocks that cannot be read, and the files that this affects.
#[derive(Debug, Serialize)]
pub struct Damage {
    /// The path of the damaged bundle in the backup location. `None` if the blocks were never copied into the backup.
    pub bundle: Option<String>,
    /// A description of the damage.
    pub what: String,
    /// The files that use these blocks. The list is empty if only the history uses them.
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
