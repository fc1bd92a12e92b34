//! The messages from Raft to the state machine. The store actor handles them.

use std::io;
use std::path::PathBuf;

use actix::Message;

use super::types::{BatchOutcome, Entry, LogId, SnapshotMeta, StoredMembership};

/// Asks for the last applied entry and the membership.
#[derive(Debug, Message)]
#[rtype(result = "io::Result<AppliedState>")]
pub struct GetAppliedState;

/// The answer to [`GetAppliedState`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedState {
    /// The last applied entry.
    pub last_applied: Option<LogId>,
    /// The cluster's membership as of the last applied entry.
    pub membership: StoredMembership,
}

/// Applies committed entries in order, in one transaction: their effects, the applied index and the membership are stored
/// together or not at all. Returns one outcome for each entry.
///
/// # Errors
/// `StorageFull`: nothing was applied, and the caller may retry. Any other error is fatal: the node must stop, because its
/// state no longer follows the log.
#[derive(Clone, Debug, Message)]
#[rtype(result = "io::Result<Vec<BatchOutcome>>")]
pub struct ApplyEntries(pub Vec<Entry>);

/// Makes a snapshot of the present state, as background work. When the reply comes, the snapshot is on disk with its
/// checksum, and it is the current one.
///
/// # Errors
/// No part of the snapshot remains. `StorageFull`: the disk has too little space.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "io::Result<Snapshot>")]
pub struct BuildSnapshot;

/// Replaces the state with a received snapshot, and makes that snapshot the current one. The handler moves its file before
/// it replies. The caller then removes a file that is still under the temporary name.
///
/// # Errors
/// The old state stays. `InvalidData`: the file does not match its checksum. `StorageFull`: the file is still in its place,
/// and the caller may retry.
#[derive(Clone, Debug, Message)]
#[rtype(result = "io::Result<()>")]
pub struct InstallSnapshot(pub Snapshot);

/// Asks for the newest snapshot on disk.
#[derive(Debug, Message)]
#[rtype(result = "io::Result<Option<Snapshot>>")]
pub struct GetCurrentSnapshot;

/// A snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The last log entry and the membership that the snapshot covers.
    pub meta: SnapshotMeta,
    /// The file that contains the snapshot.
    pub data: SnapshotData,
}

/// The file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotData {
    /// The path of the file. A file that was just received has a temporary name in the snapshot folder.
    pub path: PathBuf,
    /// The length of the file, in bytes.
    pub bytes: u64,
    /// The XXH3-64 hash of the file's content.
    pub checksum: u64,
    /// The format of the state.
    pub version: u32,
    /// The state's hash, 16 bytes.
    pub state_hash: Vec<u8>,
}
