//! Constructors of commands and log entries, for the tests of this crate and of the crates above it.

use std::path::Path;

use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::path::CleanPath;
use minfs_proto::raft as pb;

use super::{LogRecord, RecordContent, StorageOptions};
use crate::domain::command::{
    AllocationPlan, AttributeChange, ClientOp, Command, Condition, NewKind, Op, Part, Replace, Target,
    UpkeepOp,
};
use crate::domain::state::{ALL_OWN, Checksums, ServerStatus, Stamp};
use crate::encoding::encode_batch;

/// The options of a storage that can grow to `map_size` bytes, and is verified when it is opened.
pub fn storage_options(dir: &Path, map_size: u64) -> StorageOptions {
    StorageOptions {
        dir: dir.to_owned(),
        map_size,
        verify: true,
    }
}

/// A log entry of the first term.
pub fn log_record(index: u64, commands: &[Command]) -> LogRecord {
    let leader = Some(pb::LeaderId { term: 1, node: 1 });
    LogRecord {
        log_id: pb::LogId { leader, index },
        content: RecordContent::Batch(encode_batch(commands)),
    }
}

/// A command without a request id, from a caller who may do everything.
pub fn command_at(time_ms: i64, op: Op) -> Command {
    Command {
        max_file_size: None,
        tenure: None,
        time_ms,
        request_id: None,
        digest: 0,
        caller: Default::default(),
        op,
    }
}

/// A path from the root. Panics if the path is invalid.
pub fn target(raw: &str) -> Target {
    CleanPath::parse(raw).expect("invalid path").into()
}

/// Creates an entry with the default attributes.
pub fn create_at(target: Target, kind: NewKind) -> Op {
    Op::Client(ClientOp::Create {
        target,
        kind,
        attributes: AttributeChange::default(),
    })
}

/// Creates a directory.
pub fn mkdir(raw: &str) -> Op {
    create_at(target(raw), NewKind::Directory)
}

/// Creates an empty file.
pub fn touch(raw: &str) -> Op {
    create_at(target(raw), NewKind::File)
}

/// Creates a symbolic link.
pub fn link(raw: &str, to: &str) -> Op {
    create_at(target(raw), NewKind::Symlink(to.to_owned()))
}

/// Deletes an entry.
pub fn remove(raw: &str, recursive: bool) -> Op {
    Op::Client(ClientOp::Delete {
        target: target(raw),
        recursive,
    })
}

/// Renames an entry.
pub fn rename(from: &str, to: &str, replace: Replace) -> Op {
    Op::Client(ClientOp::Rename {
        from: target(from),
        to: target(to),
        replace,
    })
}

/// Makes one file of several.
pub fn join(raw: &str, sources: &[&str]) -> Op {
    let whole = |source: &&str| Part::File {
        file: target(source),
        at: Stamp::PRESENT,
        blocks: 0..u64::MAX,
    };
    Op::Client(ClientOp::Compose {
        target: target(raw),
        parts: sources.iter().map(whole).collect(),
        checksums: Checksums::default(),
        attributes: AttributeChange::default(),
        condition: Condition::Any,
        block_checksums: Vec::new(),
    })
}

/// Records that a replica has moved to another DataServer.
pub fn move_replica(block: u64, from: u32, to: u32) -> Op {
    Op::Upkeep(UpkeepOp::MoveReplica {
        block: BlockId(block),
        from: ServerId(from),
        to: ServerId(to),
    })
}

/// Sets the status of the DataServer with this number.
pub fn set_status(server: u32, status: ServerStatus) -> Op {
    let server = ServerId(server);
    Op::Upkeep(UpkeepOp::SetDataServerStatus { server, status })
}

/// Forgets the garbage whose runs begin with these blocks.
pub fn release(runs: &[u64]) -> Op {
    let runs = runs.iter().copied().map(BlockId).collect();
    Op::Upkeep(UpkeepOp::ReleaseGarbage { runs })
}

/// Creates a snapshot of the moment `at`.
pub fn snapshot_of(name: &str, at: Stamp) -> Op {
    Op::Client(ClientOp::CreateSnapshot {
        name: name.to_owned(),
        at,
    })
}

/// A plan for replicated blocks on the DataServers with these numbers.
pub fn plan_of(block_size: u64, replication: u32, servers: &[u32]) -> AllocationPlan {
    AllocationPlan {
        block_size,
        replication,
        servers: servers.iter().copied().map(ServerId).collect(),
        scheme: None,
    }
}

/// Allocates the first blocks of a write.
pub fn allocation(target: Target, size: u64, plan: Option<AllocationPlan>, staged: bool) -> ClientOp {
    ClientOp::Allocate {
        before: 0,
        target,
        size,
        plan,
        staged,
        wishes: Default::default(),
        block_checksums: Vec::new(),
    }
}

/// Ends a write of an old client.
pub fn finalize_with(raw: &str, inode: InodeId, size: u64, checksums: Checksums) -> Op {
    Op::Client(ClientOp::Finalize {
        target: target(raw),
        inode,
        size,
        checksums,
        staged: None,
        attributes: AttributeChange::default(),
        condition: Condition::Any,
        block_checksums: Vec::new(),
    })
}

/// Registers a DataServer that has only blocks of this cluster.
pub fn register_server(id: &str, addr: &str) -> Op {
    Op::Upkeep(UpkeepOp::RegisterDataServer {
        id: id.to_owned(),
        addr: addr.to_owned(),
        own_from: ALL_OWN,
    })
}
