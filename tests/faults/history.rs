//! The history: what the clients requested and what the servers answered, with times of one monotonic clock. The
//! checker reads it.
//!
//! A client writes a record before it sends the request, with an unknown outcome. It completes the record after the
//! answer. So the interval of a record always contains the moment when the operation took effect. An operation
//! without an answer stays open to the end. A record never contains more than the client knows.

use std::fmt;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// An operation in a unit. The path is relative to the unit's directory: `""` is the directory itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// CreateNode.
    Create { path: String, directory: bool },
    /// DeleteNode.
    Delete { path: String, recursive: bool },
    /// GetNodeInfo.
    Stat { path: String },
    /// ListDirectory.
    List { path: String },
    /// GetBlockLocations with size 0.
    Blocks { path: String },
    /// GetBlockLocations with a size that no file ever has. So it always allocates blocks.
    Allocate { path: String, size: u64 },
    /// FinalizeWrite. Each one has a different MD5.
    Finalize {
        path: String,
        inode: u64,
        size: u64,
        md5: String,
    },
    /// A rename, of the service `minfs.v1` like all that follow.
    Rename {
        from: String,
        to: String,
        replace: Replace,
    },
    /// A copy of the present.
    Copy { from: String, to: String, replace: bool },
    /// A restore to the old place. The path has one part: it says nothing about directories that are deleted, too.
    Restore { path: String },
    /// A stat, for the version.
    Version { path: String },
    /// The end of a staged write. Its blocks were allocated before, which no other client sees. The path has one part.
    Write {
        path: String,
        inode: u64,
        blocks: Vec<u64>,
        size: u64,
        md5: String,
        condition: Condition,
    },
    /// `ftruncate` in a mount, of a file that is never deleted or renamed.
    Resize { path: String, size: u64 },
}

/// What a rename does with something that has the new name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    No,
    Yes,
    Exchange,
}

/// Which version a write must replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There must be none.
    Missing,
    /// This one.
    Version(u64),
}

impl Op {
    /// Whether the operation can change the state.
    pub fn mutates(&self) -> bool {
        match self {
            Op::Create { .. }
            | Op::Delete { .. }
            | Op::Allocate { .. }
            | Op::Finalize { .. }
            | Op::Rename { .. }
            | Op::Copy { .. }
            | Op::Restore { .. }
            | Op::Resize { .. }
            | Op::Write { .. } => true,
            Op::Stat { .. } | Op::List { .. } | Op::Blocks { .. } | Op::Version { .. } => false,
        }
    }

    /// The paths that it changes or reads.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let (first, second) = match self {
            Op::Create { path, .. }
            | Op::Delete { path, .. }
            | Op::Stat { path }
            | Op::List { path }
            | Op::Blocks { path }
            | Op::Allocate { path, .. }
            | Op::Finalize { path, .. }
            | Op::Restore { path }
            | Op::Version { path }
            | Op::Resize { path, .. }
            | Op::Write { path, .. } => (path, None),
            Op::Rename { from, to, .. } | Op::Copy { from, to, .. } => (from, Some(to)),
        };
        std::iter::once(first).chain(second).map(String::as_str)
    }
}

/// The attributes of an entry that a client sees, without the times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Whether the entry is a directory.
    pub directory: bool,
    /// Bytes.
    pub size: u64,
    /// The MD5 of the last finalize.
    pub md5: String,
    /// The numbers of the blocks, in order. Listings do not have them.
    pub blocks: Option<Vec<u64>>,
}

/// The content of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Success, without further content.
    Done,
    /// The answer to a stat.
    Found(Attributes),
    /// The answer to a listing: names and attributes, in the order of the answer.
    Entries(Vec<(String, Attributes)>),
    /// The answer to an allocation, or to a request for the blocks.
    Blocks { inode: u64, blocks: Vec<u64> },
    /// The inode of a copy.
    Copied { inode: u64 },
    /// The version of a file. Those of directories are left out.
    Version(Option<u64>),
}

/// The errors of the contract that a client can cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// `NOT_FOUND`.
    NotFound,
    /// `ALREADY_EXISTS`.
    AlreadyExists,
    /// `FAILED_PRECONDITION`.
    FailedPrecondition,
    /// `INVALID_ARGUMENT`. Only a rename of a directory into itself gets it, because these clients send only valid
    /// arguments otherwise.
    InvalidArgument,
}

/// The outcome of an operation, as far as its client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect and had this answer.
    Ok(Answer),
    /// The server refused the operation because the rules forbid it. The checker checks this answer like every other
    /// one.
    Refused(Refused),
    /// The server promised that nothing happened, or the request was never sent.
    NotDone,
    /// The operation may have taken effect, may still do so later, or may never do so.
    Unknown,
}

/// One operation.
#[derive(Clone, Debug)]
pub struct Record {
    /// The number of the client.
    pub process: u32,
    /// The node that got the request.
    pub node: usize,
    /// The directory that the operation's path is relative to.
    pub base: Arc<str>,
    /// The unit of the operation. Operations on different units do not affect each other, so each unit can be checked
    /// separately.
    pub unit: Arc<str>,
    /// The operation.
    pub op: Op,
    /// The time of the request, since the start of the history.
    pub invoked: Duration,
    /// The time of the answer. An unknown outcome has no end.
    pub completed: Option<Duration>,
    /// The outcome.
    pub outcome: Outcome,
    /// The error message of the server or of the transport, when the operation was not done or is unknown.
    pub note: String,
}

impl Record {
    /// The time of the acknowledgement, if this is an acknowledged change.
    pub fn acknowledged(&self) -> Option<Duration> {
        match &self.outcome {
            Outcome::Ok(_) if self.op.mutates() => self.completed,
            Outcome::Ok(_) | Outcome::Refused(_) | Outcome::NotDone | Outcome::Unknown => None,
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record {
            process, node, op, ..
        } = self;
        let end = match self.completed {
            Some(at) => format!("{:10.6}", at.as_secs_f64()),
            None => format!("{:>10}", "-"),
        };
        let begin = self.invoked.as_secs_f64();
        write!(
            f,
            "{begin:10.6} {end} p{process:02} n{node} {} {op:?} => {:?}",
            self.base, self.outcome
        )?;
        match self.note.as_str() {
            "" => Ok(()),
            note => write!(f, " [{note}]"),
        }
    }
}

/// The records of a run. All clients share it.
#[derive(Debug)]
pub struct History {
    begun: Instant,
    records: Mutex<Vec<Record>>,
}

/// Identifies a record that has no outcome yet.
#[derive(Debug)]
pub struct Pending(usize);

impl History {
    /// An empty history. Its clock starts now.
    pub fn new() -> History {
        History {
            begun: Instant::now(),
            records: Mutex::default(),
        }
    }

    /// The time since the start of the history.
    pub fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Records a request that the client is about to send.
    pub fn invoke(&self, process: u32, node: usize, base: &Arc<str>, unit: &Arc<str>, op: Op) -> Pending {
        let mut records = self.records.lock().unwrap();
        records.push(Record {
            process,
            node,
            base: base.clone(),
            unit: unit.clone(),
            op,
            invoked: self.now(),
            completed: None,
            outcome: Outcome::Unknown,
            note: String::new(),
        });
        Pending(records.len() - 1)
    }

    /// Records the outcome of a request.
    pub fn complete(&self, pending: Pending, outcome: Outcome, note: String) {
        let mut records = self.records.lock().unwrap();
        let record = &mut records[pending.0];
        record.completed = (outcome != Outcome::Unknown).then(|| self.now());
        record.outcome = outcome;
        record.note = note;
    }

    /// Whether a change that was requested after `moment` is acknowledged.
    pub fn written_since(&self, moment: Duration) -> bool {
        let records = self.records.lock().unwrap();
        // No request takes this long, and the records are in the order in which the requests began.
        records
            .iter()
            .rev()
            .take_while(|record| record.invoked >= moment)
            .any(|record| record.acknowledged().is_some())
    }

    /// All records, in the order in which the operations began.
    pub fn records(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }

    /// Writes all records, one line for each.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        for record in self.records() {
            writeln!(to, "{record}")?;
        }
        to.flush()
    }
}
