//! The type parameters of openraft, and aliases for its types with these parameters.

use std::fmt;

use bytes::Bytes;
use minfs_state::domain::command::Applied;

/// A Raft node id: the incarnation of a data directory, a random number from its first start. So a node that lost its disk
/// is a new node.
pub type NodeId = u64;

/// A node in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Its name in `raft.peers`, such as `meta-9090`. It stays the same after a lost disk.
    pub name: String,
    /// Its address for peers, `host:port`.
    pub raft_addr: String,
    /// Its address for clients, `host:port`.
    pub grpc_addr: String,
    /// Whether it leaves the cluster.
    pub leaving: Leaving,
}

/// Whether a member leaves the cluster. An operator decides that, and any leader carries it out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leaving {
    /// It stays.
    #[default]
    No,
    /// As soon as possible.
    Now,
    /// As soon as the member of this name votes.
    ReplacedBy(String),
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.raft_addr)
    }
}

/// The commands of one log entry: an encoded `CommandBatch` of `raft.proto`. The leader encodes it once. Each node decodes it
/// when it applies the entry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Batch(pub Bytes);

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} bytes)", self.0.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcomes of the commands of one [`Batch`], in the same order. Empty for an entry without commands.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BatchOutcome(pub Vec<Applied>);

impl fmt::Display for BatchOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} outcomes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// MinFS's types for openraft. The others are openraft's defaults: terms of u64, and leader ids of (term, node).
    pub TypeConfig:
        D = Batch,
        R = BatchOutcome,
        NodeId = NodeId,
        Node = Node,
        AsyncRuntime = super::runtime::Runtime,
);

/// A log index, and the leader that wrote the entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A vote: the candidate, the term, and whether a majority granted it.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A leader: (term, node).
pub type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The content of a log entry.
pub type EntryPayload = openraft::EntryPayload<Batch, NodeId, Node>;
/// The voters and learners of the cluster.
pub type Membership = openraft::Membership<NodeId, Node>;
/// The membership, and the id of the log entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The last log entry and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
