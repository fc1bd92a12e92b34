//! Defines the maintenance commands that the cluster issues by itself or at an operator's request.

use minfs_leases::Need;
use minfs_leases::table::Revocation;
use minfs_proto::admin::ConsoleSession;
use minfs_proto::admin::SignOnRules;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::raft::{RecordToken, RevokePeople};
use minfs_proto::v1::BlockChecksums;
use prost::Message;

use super::client::size_of_checksums;
use crate::domain::state::{BlockRun, Erasure, ExpiryKey, Piece, ServerMode, ServerStatus, SessionId, Stamp};

/// A maintenance operation, such as a repair, a garbage collection step or the update of a DataServer's record.
#[derive(Clone, Debug, PartialEq)]
pub enum UpkeepOp {
    /// Frees the blocks of writes that were never finalized.
    AbandonWrites {
        /// The first block of each write.
        runs: Vec<BlockId>,
    },
    /// Reserves quota for plain (unstaged) writes whose blocks have appeared on DataServers. Also abandons writes that
    /// still reserve quota although their directory has been deleted.
    ReviewWrites {
        /// The first block of each write.
        runs: Vec<BlockId>,
    },
    /// Expires the given history entries early, ahead of older entries in other directories. If the work budget runs
    /// out, only the first entries expire.
    ExpireEarly {
        /// The entries to expire, oldest first.
        entries: Vec<ExpiryKey>,
    },
    /// Drops versions of files that were saved very often. The next version stands in for each of them.
    Thin {
        /// The entries to drop, oldest first.
        entries: Vec<ExpiryKey>,
    },
    /// Frees the content of history entries, because space is short. Reads of these entries fail from then on.
    ShedContent {
        /// The entries that lose their content.
        entries: Vec<ExpiryKey>,
    },
    /// Stores the secret of an access key again, encrypted with the cluster's current secret.
    ResealKey {
        /// The name of the user who owns the key.
        user: String,
        /// The key's public name.
        id: String,
        /// See [`Key::sealed`](crate::domain::state::Key::sealed).
        sealed: Vec<u8>,
    },
    /// Records that the inline content of small files has reached the DataServers, and removes inline content that the
    /// MetaServers need not keep.
    RecordDelivery {
        /// The blocks that DataServers have stored.
        delivered: Vec<BlockId>,
        /// The blocks whose inline content is removed from the MetaServers.
        dropped: Vec<BlockId>,
    },
    /// Records that one replica or shard of a block has moved to another DataServer.
    MoveReplica {
        /// The block, or the shard.
        block: BlockId,
        /// The DataServer that is removed from the block's record.
        from: ServerId,
        /// The DataServer that holds the new replica.
        to: ServerId,
    },
    /// Adds one replica to the record of a block that has too few.
    AddReplica {
        /// The block.
        block: BlockId,
        /// The DataServer that has the new replica.
        to: ServerId,
    },
    /// Assigns new DataServers to blocks that have lost all their replicas, so that the blocks can be restored from a
    /// backup.
    PlaceBlocks {
        /// The blocks with their new DataServers. Each element covers a finalized block run, or a part of one.
        runs: Vec<BlockRun>,
    },
    /// Records the checksums of written blocks that have none. This ends their disputes.
    SealBlocks {
        /// The checksums. Each list lies within one block run.
        checksums: Vec<BlockChecksums>,
    },
    /// Recalls all write leases softly: a mount that does not answer keeps its leases and its queued changes.
    AskMountsToFlush,
    /// Replaces the rules of single sign-on.
    SetSignOnRules(SignOnRules),
    /// Records what a token says about its person and, if it was admitted, the sign-in.
    RecordToken(Box<RecordToken>),
    /// Revokes the people whom a deleted name means, although they have no user of that name.
    RevokePeople(RevokePeople),
    /// Ends a session of the console.
    SignOut(ConsoleSession),
    /// Records that access keys have just been used.
    NoteKeyUses {
        /// The user and the id of each key.
        keys: Vec<(String, String)>,
    },
    /// Marks written blocks without a checksum as [disputed](crate::domain::state::Seal::Disputed).
    DisputeBlocks {
        /// The blocks.
        blocks: Vec<BlockId>,
    },
    /// Changes the replication factor of blocks, regardless of which files use them.
    SetReplication {
        /// The ranges of blocks to change. Each range was exactly one block run when the leader built the command.
        runs: Vec<Piece>,
        /// The new factor.
        replicas: u32,
    },
    /// Sets the scheme of erasure coding, or turns it off.
    SetErasure(Option<Erasure>),
    /// Records that blocks were converted from replicas to erasure-coded shards, or back.
    SetStorage {
        /// The blocks with their new scheme and DataServers. Each element covers a finalized block run, or a part of
        /// one.
        runs: Vec<BlockRun>,
    },
    /// Registers a DataServer or updates its address, and marks the DataServer as healthy.
    RegisterDataServer {
        /// The id that the DataServer has in its own configuration.
        id: String,
        /// The DataServer's address, as `host:port`.
        addr: String,
        /// The value of [`DataServer::own_from`](crate::domain::state::DataServer::own_from) for a new DataServer. A
        /// DataServer that is already registered keeps its value.
        own_from: Option<BlockId>,
    },
    /// Lets a DataServer take blocks although it holds blocks of another cluster.
    AdmitDataServer {
        /// The DataServer.
        server: ServerId,
        /// A number that is higher than the number of every block on this DataServer.
        own_from: BlockId,
        /// No block number below this one is allocated from now on: a DataServer may hold another cluster's block with
        /// that number.
        next_block: BlockId,
    },
    /// Records the health of a DataServer, as the leader sees it.
    SetDataServerStatus {
        /// The DataServer.
        server: ServerId,
        /// The new status.
        status: ServerStatus,
    },
    /// Records the zone that a DataServer has reported.
    SetDataServerZone {
        /// The DataServer.
        server: ServerId,
        /// See [`DataServer::zone`](crate::domain::state::DataServer::zone).
        zone: String,
    },
    /// Records whether a DataServer can assemble patched blocks for old clients.
    SetDataServerAssembles {
        /// The DataServer.
        server: ServerId,
        /// Whether the DataServer has reported that it can assemble patched blocks.
        assembles: bool,
        /// See [`DataServer::assembles_wide`](crate::domain::state::DataServer::assembles_wide).
        wide: bool,
    },
    /// Records the encryption status that a DataServer has reported.
    SetDataServerEncryption {
        /// The DataServer.
        server: ServerId,
        /// The reported status, or `None` if the DataServer does not encrypt its data.
        encryption: Option<minfs_proto::admin::Encryption>,
    },
    /// Turns on or off the requirement that all servers encrypt their data.
    RequireEncryption(bool),
    /// Records the mode that an operator has chosen for a DataServer, such as draining or maintenance.
    SetDataServerMode {
        /// The DataServer.
        server: ServerId,
        /// The new mode.
        mode: ServerMode,
    },
    /// Removes garbage records whose blocks no DataServer holds any more.
    ReleaseGarbage {
        /// The first block of each garbage record.
        runs: Vec<BlockId>,
    },
    /// Creates garbage records for orphans (blocks that no record refers to), so that they can be deleted.
    DiscardOrphans {
        /// The orphans.
        orphans: Vec<Orphan>,
    },
    /// Removes expired history entries, and the contents of deleted directories that have expired.
    Reclaim {
        /// The maximum number of records to remove.
        limit: u32,
        /// All history entries that ended at or before this stamp expire. [`Stamp::default`] expires no additional
        /// entries.
        horizon: Stamp,
    },
    /// Adds to the total time for which the cluster has had a working leader. The age of history entries is measured by
    /// this total, so neither a clock jump nor an outage makes them expire early.
    AddServedTime {
        /// The time since the last such command, in milliseconds of the leader's monotonic clock.
        ms: u64,
    },
    /// Begins an epoch, after a recovery or a restore. See [`epoch`](crate::domain::blocks::epoch).
    BeginEpoch {
        /// How many inode numbers and block numbers are skipped.
        skip: u64,
    },
    /// Skips block numbers, because a MetaServer moves. See [`epoch`](crate::domain::blocks::epoch).
    SkipBlocks {
        /// How many block numbers are skipped.
        skip: u64,
    },
    /// Ends sessions and releases a batch of their pins and locks. Also removes *forwards* (records that lead to a
    /// renamed or deleted file) that no session needs.
    TidySessions {
        /// The sessions that have stopped renewing, or that have already ended.
        ended: Vec<SessionId>,
        /// The stamp up to which all sessions have acknowledged the changes. Forwards up to this stamp can be removed.
        through: Stamp,
    },
    /// Recalls the leases that block a read or a snapshot.
    RecallLeases {
        /// The directories that the read or the snapshot needs.
        directories: Vec<minfs_proto::ids::InodeId>,
        /// The kind of access that is needed in these directories.
        need: Need,
        /// Whether a mount that does not answer keeps its leases and its session.
        is_soft: bool,
    },
    /// Revokes leases that a mount did not return in time.
    RevokeLeases(Revocation),
    /// Switches the state to a newer format of commands and records, after all members have become able to read it.
    RaiseFormat {
        /// The version number of the new format.
        format: u32,
    },
}

/// A block that DataServers hold, but that no record in the state refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// The block number.
    pub block: BlockId,
    /// The DataServers that reported the block; at least one.
    pub holders: Vec<ServerId>,
}

impl UpkeepOp {
    pub(super) fn size_hint(&self) -> usize {
        match self {
            UpkeepOp::RegisterDataServer { id, addr, .. } => id.len() + addr.len(),
            UpkeepOp::SetDataServerZone { zone, .. } => zone.len(),
            UpkeepOp::RecordDelivery { delivered, dropped } => 10 * (delivered.len() + dropped.len()),
            UpkeepOp::ReleaseGarbage { runs }
            | UpkeepOp::AbandonWrites { runs }
            | UpkeepOp::ReviewWrites { runs } => 10 * runs.len(),
            UpkeepOp::ExpireEarly { entries }
            | UpkeepOp::Thin { entries }
            | UpkeepOp::ShedContent { entries } => entries.iter().map(|key| 24 + key.name.len()).sum(),
            UpkeepOp::PlaceBlocks { runs } | UpkeepOp::SetStorage { runs } => {
                runs.iter().map(|run| 32 + 5 * run.servers.len()).sum()
            }
            UpkeepOp::DisputeBlocks { blocks } => 8 * blocks.len(),
            UpkeepOp::SealBlocks { checksums } => size_of_checksums(checksums),
            UpkeepOp::SetReplication { runs, .. } => 20 * runs.len(),
            UpkeepOp::TidySessions { ended, .. } => 10 * ended.len(),
            UpkeepOp::AskMountsToFlush => 1,
            UpkeepOp::SetSignOnRules(rules) => rules.encoded_len(),
            UpkeepOp::RecordToken(token) => token.encoded_len(),
            UpkeepOp::RevokePeople(people) => people.encoded_len(),
            UpkeepOp::SignOut(session) => session.encoded_len(),
            UpkeepOp::NoteKeyUses { keys } => keys.iter().map(|(user, id)| user.len() + id.len()).sum(),
            UpkeepOp::ResealKey { user, id, sealed } => user.len() + id.len() + sealed.len(),
            UpkeepOp::DiscardOrphans { orphans } => {
                orphans.iter().map(|orphan| 16 + 5 * orphan.holders.len()).sum()
            }
            UpkeepOp::RecallLeases { directories, .. } => 10 * directories.len(),
            UpkeepOp::SetDataServerEncryption { encryption, .. } => {
                encryption.as_ref().map_or(0, |it| 64 + it.problem.len())
            }
            UpkeepOp::RevokeLeases(_)
            | UpkeepOp::RequireEncryption(_)
            | UpkeepOp::SetErasure(_)
            | UpkeepOp::MoveReplica { .. }
            | UpkeepOp::AddReplica { .. }
            | UpkeepOp::SetDataServerStatus { .. }
            | UpkeepOp::SetDataServerMode { .. }
            | UpkeepOp::SetDataServerAssembles { .. }
            | UpkeepOp::AdmitDataServer { .. }
            | UpkeepOp::Reclaim { .. }
            | UpkeepOp::AddServedTime { .. }
            | UpkeepOp::BeginEpoch { .. }
            | UpkeepOp::SkipBlocks { .. }
            | UpkeepOp::RaiseFormat { .. } => 0,
        }
    }
}
