//! What the cluster does for itself, or at an operator's request.

use minfs_leases::Need;
use minfs_leases::table::Revocation;
use minfs_proto::ids::{BlockId, ServerId};

use crate::domain::state::{BlockRun, Erasure, ExpiryKey, Piece, ServerMode, ServerStatus, SessionId, Stamp};

/// A change that keeps the cluster in order.
#[derive(Clone, Debug, PartialEq)]
pub enum UpkeepOp {
    /// Frees the blocks of writes that were never finalized.
    AbandonWrites {
        /// The first block of each write.
        runs: Vec<BlockId>,
    },
    /// Lets plain writes count for quotas, because DataServers have blocks of them. Abandons writes that hold a quota although their
    /// directory is deleted.
    ReviewWrites {
        /// The first block of each write.
        runs: Vec<BlockId>,
    },
    /// Lets these past entries expire before older ones of other directories, or the first of them.
    ExpireEarly {
        /// The oldest first.
        entries: Vec<ExpiryKey>,
    },
    /// Replaces the encrypted secret of a key by the same one under the cluster's present secret.
    ResealKey {
        /// Who has the key.
        user: String,
        /// The key's public name.
        id: String,
        /// See [`Key::sealed`](crate::domain::state::Key::sealed).
        sealed: Vec<u8>,
    },
    /// Records that DataServers have stored blocks whose content the MetaServers have, and removes such content.
    RecordDelivery {
        /// These blocks are on DataServers now.
        delivered: Vec<BlockId>,
        /// The MetaServers do not keep the content of these any longer.
        dropped: Vec<BlockId>,
    },
    /// Replaces one replica or shard of a block in its record.
    MoveReplica {
        /// The block, or the shard.
        block: BlockId,
        /// The DataServer that no longer has the replica.
        from: ServerId,
        /// The DataServer that has it now.
        to: ServerId,
    },
    /// Adds one replica to the record of a block that has too few.
    AddReplica {
        /// The block.
        block: BlockId,
        /// The DataServer that has the new replica.
        to: ServerId,
    },
    /// Gives blocks that have lost all their replicas other DataServers, so that a backup can bring them back.
    PlaceBlocks {
        /// The blocks, and the rule that places them. Each is a written run, or a part of one.
        runs: Vec<BlockRun>,
    },
    /// Changes the replication factor of blocks, whichever files have them.
    SetReplication {
        /// The blocks. Each piece was one run when the command was made.
        runs: Vec<Piece>,
        /// The new factor.
        replicas: u32,
    },
    /// Sets the scheme of erasure coding, or turns it off.
    SetErasure(Option<Erasure>),
    /// Records that blocks have shards in the place of replicas, or the other way round.
    SetStorage {
        /// The blocks, their scheme and their DataServers. Each is a written run, or a part of one.
        runs: Vec<BlockRun>,
    },
    /// Registers a DataServer, or its new address. It is healthy from then on.
    RegisterDataServer {
        /// The id that the DataServer has in its own configuration.
        id: String,
        /// `host:port`.
        addr: String,
        /// [`DataServer::own_from`](crate::domain::state::DataServer::own_from) for a new DataServer. A registered one keeps
        /// its value.
        own_from: Option<BlockId>,
    },
    /// Lets a DataServer take blocks although it holds blocks of another cluster.
    AdmitDataServer {
        /// The DataServer.
        server: ServerId,
        /// A number above every block that it holds.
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
    /// Records the zone that a DataServer says that it is in.
    SetDataServerZone {
        /// The DataServer.
        server: ServerId,
        /// See [`DataServer::zone`](crate::domain::state::DataServer::zone).
        zone: String,
    },
    /// Records whether a DataServer says that it assembles patched blocks.
    SetDataServerAssembles {
        /// The DataServer.
        server: ServerId,
        /// What it says.
        assembles: bool,
        /// See [`DataServer::assembles_wide`](crate::domain::state::DataServer::assembles_wide).
        wide: bool,
    },
    /// Records how a DataServer says that it encrypts.
    SetDataServerEncryption {
        /// The DataServer.
        server: ServerId,
        /// `None`: it does not.
        encryption: Option<minfs_proto::admin::Encryption>,
    },
    /// Sets or ends the rule that all servers encrypt.
    RequireEncryption(bool),
    /// Records what an operator has decided about a DataServer.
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
    /// Turns orphans into garbage.
    DiscardOrphans {
        /// The orphans.
        orphans: Vec<Orphan>,
    },
    /// Removes past entries that have expired, and the records below deleted directories.
    Reclaim {
        /// The most records to remove.
        limit: u32,
        /// Everything that ended before expires. [`Stamp::default`] lets nothing more expire.
        horizon: Stamp,
    },
    /// Records that leaders have served for some more time. The age of past entries is measured in it, so neither a
    /// jump of a clock nor an outage lets anything expire early.
    AddServedTime {
        /// The time since the last such command, in milliseconds of the leader's monotonic clock.
        ms: u64,
    },
    /// Begins an epoch, after a recovery or a restore. See [`epoch`](crate::domain::blocks::epoch).
    BeginEpoch {
        /// How many numbers of inodes and of blocks are skipped.
        skip: u64,
    },
    /// Skips block numbers, because a MetaServer moves. See [`epoch`](crate::domain::blocks::epoch).
    SkipBlocks {
        /// How many numbers are skipped.
        skip: u64,
    },
    /// Ends sessions, and clears a part of what they have held and of the forwards that nobody needs.
    TidySessions {
        /// These are silent, or have ended already.
        ended: Vec<SessionId>,
        /// All sessions have acknowledged the changes up to here.
        through: Stamp,
    },
    /// Recalls the leases that are in the way of a read or a snapshot.
    RecallLeases {
        /// Where.
        directories: Vec<minfs_proto::ids::InodeId>,
        /// What is needed there.
        need: Need,
    },
    /// Takes leases away that were not given back in time.
    RevokeLeases(Revocation),
    /// All members can read this format of commands and records now.
    RaiseFormat {
        /// Its number.
        format: u32,
    },
}

/// A block that DataServers hold and no record names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// Its number.
    pub block: BlockId,
    /// The DataServers that reported it; at least one.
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
            UpkeepOp::ExpireEarly { entries } => entries.iter().map(|key| 24 + key.name.len()).sum(),
            UpkeepOp::PlaceBlocks { runs } | UpkeepOp::SetStorage { runs } => {
                runs.iter().map(|run| 32 + 5 * run.servers.len()).sum()
            }
            UpkeepOp::SetReplication { runs, .. } => 20 * runs.len(),
            UpkeepOp::TidySessions { ended, .. } => 10 * ended.len(),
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
