//! The messages of the Raft node actor.

use std::time::Instant;

use actix::Message;
use minfs_raft::types::{Node, NodeId};
use minfs_state::domain::command::{Applied, Caller, Op, Refusal, RequestId};
use minfs_state::space::SpaceStatus;

/// The current leader, as far as this node knows. Each subscriber receives this message when it subscribes, and after
/// every change.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct LeadershipChanged {
    /// The current term of this node.
    pub term: u64,
    /// The role of this node in that term.
    pub role: Role,
    /// The leader of that term, if this node knows it.
    pub leader: Option<Leader>,
}

impl LeadershipChanged {
    /// The first value: a learner that knows no leader, in term 0.
    pub const UNKNOWN: LeadershipChanged = LeadershipChanged {
        term: 0,
        role: Role::Learner,
        leader: None,
    };

    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Replaces `self` unless `now` is from an older term. Returns whether it did.
    pub fn accept(&mut self, now: LeadershipChanged) -> bool {
        let accepted = now.term >= self.term;
        if accepted {
            *self = now;
        }
        accepted
    }
}

/// The role of a node in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node does not vote. It is still catching up, or belongs to no cluster.
    Learner,
    /// The node follows the leader, or waits for a leader.
    Follower,
    /// The node is asking for votes.
    Candidate,
    /// The node is the leader.
    Leader,
}

/// The leader of a term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's Raft node id.
    pub id: NodeId,
    /// The leader's name and addresses.
    pub node: Node,
}

/// Puts a command into the log and answers with its result. A follower forwards it to the leader.
#[derive(Clone, Debug, Message)]
#[rtype(result = "Result<Applied, ProposeError>")]
pub struct Propose {
    /// The operation to apply. The leader adds the current time and, for an allocation, the chosen DataServers.
    pub op: Op,
    /// The client's id for this request and its repeats, if it sent one.
    pub request_id: Option<RequestId>,
    /// The caller whose rights are checked when the command is applied.
    pub caller: Caller,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// If true, the proposal is not forwarded to another node. It is set when a peer has already forwarded the
    /// proposal, and for decisions that this node made as the leader.
    pub forwarded: bool,
}

/// Why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was changed. The caller can try again at the leader, if one is known.
    #[error("not the leader")]
    NotLeader(Option<Leader>),
    /// Nothing was changed. The caller can try again later.
    #[error("{0}")]
    Unavailable(String),
    /// The change may have been made, or may still be made.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The leader refused the command before it entered the log. Nothing was changed.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// Too many proposals wait. Nothing was changed.
    #[error("too many proposals in flight")]
    Overloaded,
    /// There is not enough disk space. Nothing was changed.
    #[error("{0}")]
    NoSpace(String),
}

/// Asks for a read permit. After the answer `Ok`, a new LMDB read transaction on this node sees every change that
/// was acknowledged before this message was sent (unless `reads: local` is set).
#[derive(Clone, Debug, Message)]
#[rtype(result = "Result<(), ReadError>")]
pub struct AwaitRead {
    /// If true, the read is linearizable even if the setting `reads` allows stale reads.
    pub is_linearizable: bool,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

/// Waits until a leader has confirmed its leadership: the leader that this node knows, or else the next one.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "Result<(), ReadError>")]
pub struct AwaitLeader {
    /// When the caller stops waiting.
    pub deadline: Instant,
}

/// Why there is no read permit. The caller can always try again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed its leadership in time. Contains the leader that this node last knew, if any.
    #[error("no leader can be reached")]
    NoLeader(Option<Leader>),
    /// The node is stopping, or it cannot apply the log in time.
    #[error("{0}")]
    Unavailable(String),
    /// Too many reads wait.
    #[error("too many reads in flight")]
    Overloaded,
}

/// Asks the leader for the read index: a linearizable read may start on a node that has applied the log up to it.
/// Followers send it for their clients.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "Result<u64, ReadError>")]
pub struct GetReadIndex {
    /// When the caller stops waiting.
    pub deadline: Instant,
}

/// Transfers leadership before a clean shutdown. The answer is `true` if another node leads afterwards, or if there is
/// no other voter.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "bool")]
pub struct HandOver {
    /// How long the transfer may take.
    pub within: std::time::Duration,
}

/// How much disk space this node has. Sent several times a second.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub struct SpaceMeasured(pub SpaceStatus);

/// The disk space of all peers that answered the leader.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub struct PeerSpaceReports(pub Vec<(NodeId, PeerSpace)>);

/// The disk space of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSpace {
    /// Describes the shortage, if the peer has too little space.
    pub shortage: Option<String>,
    /// Whether the peer, despite its shortage, still accepts commands that do not grow the state, such as deletes.
    pub takes_deletes: bool,
}

/// The names of the peers that answer, but whose release is too old to run in one cluster with this release. Sent when
/// the names change.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub struct OutdatedPeers(pub Vec<String>);

/// Asks for a [`LeadershipChanged`] now and after every change.
#[derive(Clone, Message)]
#[rtype(result = "()")]
pub struct Subscribe(pub actix::Recipient<LeadershipChanged>);

/// Asks for the status of this node, for operators.
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "NodeStatus")]
pub struct GetStatus;

/// The answer to [`GetStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// This node's name.
    pub name: String,
    /// The id of this node's cluster, if it has joined one.
    pub cluster_id: Option<String>,
    /// The status of Raft.
    pub raft: RaftStatus,
    /// This node's disk space.
    pub space: SpaceStatus,
    /// Why this node currently refuses writes, if it does.
    pub writes_refused: Option<String>,
}

/// The status of Raft on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's Raft node id.
    pub incarnation: NodeId,
    /// This node's role in the current term.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader's name, when one is known.
    pub leader: Option<String>,
    /// Index of the last log entry.
    pub last_log: Option<u64>,
    /// Index of the last entry known to be committed.
    pub committed: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Index of the last entry that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Index of the last entry purged from the log.
    pub purged: Option<u64>,
    /// Voters and learners.
    pub members: Vec<MemberStatus>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's name.
    pub name: String,
    /// The member's Raft node id.
    pub incarnation: NodeId,
    /// The address at which other MetaServers reach the member.
    pub raft_addr: String,
    /// The address at which clients reach the member.
    pub grpc_addr: String,
    /// True for a voter, and false for a learner.
    pub voter: bool,
    /// Whether an operator has removed or replaced the member.
    pub leaving: bool,
    /// The index of the last log entry that is known to be on the member's disk. A node that does not lead knows this
    /// only for itself.
    pub matched: Option<u64>,
}
