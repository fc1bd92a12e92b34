//! Commands: every change of the replicated state, and the answer to each.
//!
//! There are three families. A [`ClientOp`] is what a client asks for. An [`UpkeepOp`] is what the cluster does for
//! itself or at an operator's request. A [`UserOp`] changes a user. Code that handles only one family needs one match arm
//! for each other one.
//!
//! Invariant: a command is complete. The leader's time, the placement and the limits are inside it, so a node needs
//! only the state to apply it. [`crate::encoding`] defines the bytes of commands and answers.
//!
//! To add a command: add it here, its rule in `apply` and the module that it calls, its message in `raft.proto`
//! and `encoding/commands.rs`, and propose it. Then the compiler names the tests that need it, too.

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
    /// A command with an id that is already recorded changes nothing and gets the first answer.
    pub request_id: Option<RequestId>,
    /// The digest of the request that the id belongs to, see [`crate::encoding::digest`]. 0 without an id.
    pub digest: u64,
    /// Who asks.
    pub caller: Caller,
    /// The largest file that it may compose or write, in bytes. The leader fills it in. `None`: no limit.
    pub max_file_size: Option<u64>,
    /// The leader fills it in, for the clock of object locks.
    pub tenure: Option<Tenure>,
    /// What to do.
    pub op: Op,
}

impl Command {
    /// A command of the cluster itself. `time_ms`: Unix milliseconds.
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
    /// A client asked for it.
    Client(ClientOp),
    /// A client asked for several changes in one request.
    Group(Group),
    /// A mount asked for changes in its session.
    Session(SessionGroup),
    /// The cluster does it for itself, or an operator asked for it.
    Upkeep(UpkeepOp),
    /// Somebody changes a user.
    User(UserOp),
}

/// Several changes of one request.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// In the order in which they happen.
    pub ops: Vec<ClientOp>,
    /// All happen, or none. Otherwise each is by itself.
    pub atomic: bool,
}

/// What a request names: a path, seen from a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Where the path begins: [`InodeId::ROOT`], or a directory that the client holds open. Such a client does not lose
    /// it when a directory above is renamed.
    pub directory: InodeId,
    /// The path from there. `/` is the directory itself.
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
    /// The directory itself.
    fn from(directory: InodeId) -> Self {
        let path = CleanPath::root();
        Target { directory, path }
    }
}

impl fmt::Display for Target {
    /// `/a/b`, or `b in directory 17`.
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

    /// The same, to complete them.
    pub fn client_ops_mut(&mut self) -> &mut [ClientOp] {
        match self {
            Op::Client(op) => std::slice::from_mut(op),
            Op::Group(group) => &mut group.ops,
            Op::Session(group) => &mut group.ops,
            Op::Upkeep(_) | Op::User(_) => &mut [],
        }
    }

    /// Whether it makes a file whose size only the state knows.
    pub fn decides_size(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::Compose { .. } | ClientOp::Write(_)))
    }

    /// Whether it creates a snapshot.
    pub fn creates_snapshot(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::CreateSnapshot { .. }))
    }

    /// Whether it makes a snapshot of the present, and not of an earlier moment.
    pub fn snapshots_the_present(&self) -> bool {
        let mut ops = self.client_ops().iter();
        ops.any(|op| matches!(op, ClientOp::CreateSnapshot { at, .. } if *at == Stamp::PRESENT))
    }

    /// The session that asks for it.
    pub fn session(&self) -> Option<SessionId> {
        match self {
            Op::Session(group) => Some(group.session),
            Op::Client(_) | Op::Group(_) | Op::Upkeep(_) | Op::User(_) => None,
        }
    }

    /// The user who may lose a right by it.
    pub fn restricted_user(&self) -> Option<&str> {
        match self {
            Op::User(UserOp { user, change }) if !matches!(change, UserChange::AddKey { .. }) => Some(user),
            Op::Client(_) | Op::Group(_) | Op::Session(_) | Op::Upkeep(_) | Op::User(_) => None,
        }
    }

    /// Whether it makes the state larger by more than a few bytes. A node whose state is full refuses such commands.
    pub fn grows_state(&self) -> bool {
        self.client_ops().iter().any(ClientOp::grows_state)
    }

    /// The approximate size of its parameters in the log, in bytes, without those of fixed size.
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

/// A client's id for one request and its repeats: 1 to 64 bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(Box<[u8]>);

impl RequestId {
    /// The longest id, in bytes.
    pub const MAX_BYTES: usize = 64;

    /// Takes an id as the client sent it.
    ///
    /// # Errors
    /// `InvalidArgument` when it is empty or longer than [`RequestId::MAX_BYTES`].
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

    /// The id of a later command of the same request. The first one, 0, has this id.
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
