//! The protobuf records and commands of format 3, without the fields that the conversion does not need. These
//! definitions never change.
//!
//! Block runs, memberships and snapshot metadata are not defined here, because the current `raft.proto` encodes them in
//! the same way.

use minfs_proto::raft::BlockRun;
use prost::{Message, Oneof};

/// A file or directory. `blocks` is the first block number of the file's block run, or 0 if it has no blocks.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(uint64, tag = "1")]
    pub inode: u64,
    #[prost(int64, tag = "2")]
    pub mtime_ms: i64,
    #[prost(uint64, tag = "3")]
    pub size: u64,
    #[prost(bool, tag = "4")]
    pub directory: bool,
    #[prost(string, tag = "5")]
    pub md5: String,
    #[prost(uint64, tag = "6")]
    pub blocks: u64,
}

/// The block run of a file: its consecutively numbered blocks.
#[derive(Clone, PartialEq, Message)]
pub struct Run {
    #[prost(uint64, tag = "1")]
    pub inode: u64,
    #[prost(message, optional, tag = "2")]
    pub run: Option<BlockRun>,
    #[prost(message, optional, tag = "3")]
    pub open: Option<OpenWrite>,
    #[prost(int64, tag = "4")]
    pub written_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct OpenWrite {
    #[prost(uint64, tag = "2")]
    pub parent: u64,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(bool, tag = "4")]
    pub staged: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Garbage {
    #[prost(message, optional, tag = "1")]
    pub run: Option<BlockRun>,
}

/// The DataServers of a block whose replicas were moved.
#[derive(Clone, PartialEq, Message)]
pub struct Moved {
    #[prost(uint32, repeated, tag = "1")]
    pub servers: Vec<u32>,
}

/// The record of a DataServer. The command that registers a DataServer uses the same message without `status`.
#[derive(Clone, PartialEq, Message)]
pub struct Server {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub addr: String,
    #[prost(int32, tag = "3")]
    pub status: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Counters {
    #[prost(uint64, tag = "1")]
    pub next_inode: u64,
    #[prost(uint64, tag = "2")]
    pub next_block: u64,
    #[prost(uint32, tag = "3")]
    pub next_server: u32,
}

/// The content of a log entry.
#[derive(Clone, PartialEq, Message)]
pub struct Batch {
    #[prost(uint32, tag = "1")]
    pub version: u32,
    #[prost(message, repeated, tag = "2")]
    pub commands: Vec<Command>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Command {
    #[prost(int64, tag = "1")]
    pub time_ms: i64,
    #[prost(bytes = "vec", tag = "2")]
    pub request_id: Vec<u8>,
    #[prost(oneof = "Op", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub op: Option<Op>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Op {
    #[prost(message, tag = "3")]
    Create(Create),
    #[prost(message, tag = "4")]
    Delete(Delete),
    #[prost(message, tag = "5")]
    Allocate(Allocate),
    #[prost(message, tag = "6")]
    Finalize(Finalize),
    #[prost(message, tag = "7")]
    MoveReplica(MoveReplica),
    #[prost(message, tag = "8")]
    RegisterDataServer(Server),
    #[prost(message, tag = "9")]
    SetDataServerStatus(SetStatus),
    #[prost(message, tag = "10")]
    ReleaseGarbage(Blocks),
    #[prost(message, tag = "11")]
    Reclaim(()),
    #[prost(message, tag = "12")]
    AbandonWrites(Blocks),
    #[prost(message, tag = "13")]
    Condemn(()),
}

#[derive(Clone, PartialEq, Message)]
pub struct Create {
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(bool, tag = "2")]
    pub directory: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Delete {
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(bool, tag = "2")]
    pub recursive: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Allocate {
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    #[prost(message, optional, tag = "3")]
    pub plan: Option<Plan>,
    #[prost(bool, tag = "4")]
    pub staged: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Plan {
    #[prost(uint64, tag = "1")]
    pub block_size: u64,
    #[prost(uint32, tag = "2")]
    pub replication: u32,
    #[prost(uint32, repeated, tag = "3")]
    pub servers: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Finalize {
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(uint64, tag = "2")]
    pub inode: u64,
    #[prost(uint64, tag = "3")]
    pub size: u64,
    #[prost(string, tag = "4")]
    pub md5: String,
    #[prost(uint64, tag = "5")]
    pub staged_block: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct MoveReplica {
    #[prost(uint64, tag = "1")]
    pub block: u64,
    #[prost(uint32, tag = "2")]
    pub from: u32,
    #[prost(uint32, tag = "3")]
    pub to: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct SetStatus {
    #[prost(uint32, tag = "1")]
    pub server: u32,
    #[prost(int32, tag = "2")]
    pub status: i32,
}

/// A list of block runs, each identified by its first block.
#[derive(Clone, PartialEq, Message)]
pub struct Blocks {
    #[prost(uint64, repeated, tag = "1")]
    pub blocks: Vec<u64>,
}
