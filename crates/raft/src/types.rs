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
    /// The node's name in `raft.peers`, such as `meta-9090`. It stays the same after a lost disk.
    pub name: String,
    /// The `host:port` at which other MetaServers reach the node.
    pub raft_addr: String,
    /// The `host:port` at which clients reach the node.
    pub grpc_addr: String,
    /// Whether an operator has asked for the node to leave the cluster.
    pub leaving: Leaving,
}

/// Whether a member leaves the cluster. An operator decides that, and any leader carries it out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leaving {
    /// The member stays.
    #[default]
    No,
    /// The member leaves as soon as possible.
    Now,
    /// The member leaves as soon as the member with this name has become a voter.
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
    /// MinFS's type parameters for openraft. All remaining types are openraft's defaults: a term is a `u64`, and a
    /// leader id is a pair of term and node.
    pub TypeConfig:
        D = Batch,
        R = BatchOutcome,
        NodeId = NodeId,
        Node = Node,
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
pub type EntryPayload = openraft::EntryPayload<Batch, Membership>;
/// The voters and learners of the cluster.
pub type Membership = openraft::Membership<NodeId, Node>;
/// The membership, and the id of the log entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// The last log entry and the membership that a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
