//! Defines the commands that change the replicated state, and their answers.
//!
//! The MetaServer's services and its scheduler build commands, the leader writes them to the Raft log, and `apply`
//! executes them on every node. Begin with [`Command`] and [`Op`].
//!
//! There are three families of operations. A [`ClientOp`] is a change that a client requests. An [`UpkeepOp`] is
//! maintenance that the cluster does by itself or at an operator's request. A [`UserOp`] changes a user. Code that
//! handles only one family needs just one match arm for each other family.
//!
//! Invariant: a command is self-contained. It includes the leader's time, the block placement and the limits, so a node
//! needs only the state to apply it. [`crate::encoding`] defines the bytes of commands and answers.
//!
//! To add a command, define it here, add its rule to `apply` and to the module that `apply` calls, add its message to
//! `raft.proto` and `encoding/commands.rs`, and propose it. Compiler errors then point to the tests that must cover it.

use std::fmt;

use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::domain::state::Stamp;
use crate::domain::state::{SessionId, Tenure};

mod answer;
mod buckets;
mod caller;
mod client;
mod mounts;
mod upkeep;
mod user;

pub use answer::{Applied, Outcome, Refusal, RefusalKind};
pub use buckets::VersionChange;
pub use caller::{Caller, Credential, Limit, Subject};
pub use client::{
    AllocationPlan, AttributeChange, ClientOp, Condition, MAX_REPLICAS, NewKind, Part, Purpose, Replace,
};
pub use mounts::{Expected, Handle, LeaseOp, LockAction, MountOp, SessionGroup, Source, Write, WriteRange};
pub use upkeep::{Orphan, UpkeepOp};
pub use user::{UserChange, UserOp};

/// One change of the state, as the leader puts it into the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// The leader's clock when it proposed the command, Unix milliseconds.
    pub time_ms: i64,
    /// The client's idempotency key. If this id is already recorded, the command changes nothing and gets the recorded
    /// answer.
    pub request_id: Option<RequestId>,
    /// A hash of the request, which detects the reuse of `request_id` for a different request. See
    /// [`crate::encoding::digest`]. It is 0 if there is no request id.
    pub digest: u64,
    /// The caller who requested the command.
    pub caller: Caller,
    /// The maximum size in bytes of a file that the command composes or writes, or `None` for no limit. The leader sets
    /// this field.
    pub max_file_size: Option<u64>,
    /// How long the proposing leader has been leader. The leader sets this field, which advances the clock for object
    /// locks.
    pub tenure: Option<Tenure>,
    /// The operation to apply.
    pub op: Op,
}

impl Command {
    /// Creates an upkeep command, which has no caller and no request id. `time_ms` is in Unix milliseconds.
    pub fn upkeep(time_ms: i64, op: UpkeepOp) -> Command {
        Command {
            time_ms,
            request_id: None,
            digest: 0,
            caller: Caller::default(),
            max_file_size: None,
            tenure: None,
            op: op.into(),
        }
    }
}

/// What a command does.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// A single change that a client requested.
    Client(ClientOp),
    /// A client asked for several changes in one request.
    Group(Group),
    /// A mount asked for changes in its session.
    Session(SessionGroup),
    /// Maintenance that the cluster started by itself, or that an operator requested.
    Upkeep(UpkeepOp),
    /// A change to a user, or to the user's grants or keys.
    User(UserOp),
}

/// Several changes of one request.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The changes, in the order in which they are applied.
    pub ops: Vec<ClientOp>,
    /// If `true`, either all changes are applied or none. If `false`, each change succeeds or fails independently.
    pub atomic: bool,
}

/// The file or directory that a request refers to, given as a path relative to a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The directory at which the path starts: [`InodeId::ROOT`], or a directory that the client holds open. The inode
    /// stays valid when an ancestor of the directory is renamed.
    pub directory: InodeId,
    /// The path relative to `directory`. `/` means the directory itself.
    pub path: CleanPath,
}

impl From<CleanPath> for Target {
    fn from(path: CleanPath) -> Self {
        Target {
            directory: InodeId::ROOT,
            path,
        }
    }
}

impl From<InodeId> for Target {
    /// Returns a target that refers to the directory itself.
    fn from(directory: InodeId) -> Self {
        let path = CleanPath::root();
        Target { directory, path }
    }
}

impl fmt::Display for Target {
    /// Writes, for example, `/a/b` or `b in directory 17`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.directory {
            InodeId::ROOT => self.path.fmt(f),
            directory if self.path.is_root() => write!(f, "directory {directory}"),
            directory => write!(f, "{} in directory {directory}", &self.path.as_str()[1..]),
        }
    }
}

impl From<ClientOp> for Op {
    fn from(op: ClientOp) -> Self {
        Op::Client(op)
    }
}

impl From<UpkeepOp> for Op {
    fn from(op: UpkeepOp) -> Self {
        Op::Upkeep(op)
    }
}

impl From<UserOp> for Op {
    fn from(op: UserOp) -> Self {
        Op::User(op)
    }
}

impl Op {
    /// The changes that clients asked for.
    pub fn client_ops(&self) -> &[ClientOp] {
        match self {
            Op::Client(op) => std::slice::from_ref(op),
            Op::Group(group) => &group.ops,
            Op::Session(group) => &group.ops,
            Op::Upkeep(_) | Op::User(_) => &[],
        }
    }

    /// Returns the client's changes mutably, so that the leader can fill in its fields.
    pub fn client_ops_mut(&mut self) -> &mut [ClientOp] {
        match self {
            Op::Client(op) => std::slice::from_mut(op),
            Op::Group(group) => &mut group.ops,
            Op::Session(group) => &mut group.ops,
            Op::Upkeep(_) | Op::User(_) => &mut [],
        }
    }

    /// Returns whether the operation produces a file whose size is known only when the command is applied.
    pub fn decides_size(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::Compose { .. } | ClientOp::Write(_)))
    }

    /// Returns whether the operation creates a snapshot.
    pub fn creates_snapshot(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::CreateSnapshot { .. }))
    }

    /// Returns whether the operation creates a snapshot of the current state, rather than of an earlier moment.
    pub fn snapshots_the_present(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::CreateSnapshot { at, .. } if *at == Stamp::PRESENT))
    }

    /// Returns the mount session that sent the operation, if any.
    pub fn session(&self) -> Option<SessionId> {
        match self {
            Op::Session(group) => Some(group.session),
            Op::Client(_) | Op::Group(_) | Op::Upkeep(_) | Op::User(_) => None,
        }
    }

    /// Returns the name of the user who may lose a right through this operation, if any.
    pub fn restricted_user(&self) -> Option<&str> {
        match self {
            Op::User(UserOp { user, change }) if !matches!(change, UserChange::AddKey { .. }) => Some(user),
            Op::Client(_) | Op::Group(_) | Op::Session(_) | Op::Upkeep(_) | Op::User(_) => None,
        }
    }

    /// Returns whether the operation enlarges the state by more than a few bytes. A node whose database is full refuses
    /// such commands.
    pub fn grows_state(&self) -> bool {
        self.client_ops().iter().any(ClientOp::grows_state)
    }

    /// Estimates how many bytes the operation's variable-length parameters take in the Raft log.
    pub fn size_hint(&self) -> usize {
        match self {
            Op::Client(op) => op.size_hint(),
            Op::Group(Group { ops, .. }) | Op::Session(SessionGroup { ops, .. }) => {
                ops.iter().map(|op| 32 + op.size_hint()).sum()
            }
            Op::Upkeep(op) => op.size_hint(),
            Op::User(op) => op.size_hint(),
        }
    }
}

/// An idempotency key of 1 to 64 bytes. A client sends the same id with a request and with all its retries.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(Box<[u8]>);

impl RequestId {
    /// The longest id, in bytes.
    pub const MAX_BYTES: usize = 64;

    /// Creates a request id from the bytes that the client sent.
    ///
    /// # Errors
    /// Returns an `InvalidArgument` refusal if `bytes` is empty or longer than [`RequestId::MAX_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Self, Refusal> {
        if bytes.is_empty() || bytes.len() > Self::MAX_BYTES {
            return Err(Refusal::invalid_argument(format!(
                "request id must have 1 to {} bytes, has {}",
                Self::MAX_BYTES,
                bytes.len()
            )));
        }
        Ok(RequestId(bytes.into()))
    }

    /// Derives the id for command number `round` of a request that needs several commands. Command 0 uses the request's
    /// own id.
    pub fn of_round(self, round: u32) -> Self {
        match round {
            0 => self,
            _ => RequestId(xxh3_128_with_seed(&self.0, round.into()).to_be_bytes().into()),
        }
    }

    /// The id's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestId({})", self.0.escape_ascii())
    }
}
