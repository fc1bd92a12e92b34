//! The operations that are measured: their names, and the nodes that get the requests.
//!
//! This module has no side effects: `workload` does the operations, and `report` prints their names. The order
//! here is the order in a round. Operations that read come first. Operations that leave blocks without a report of a
//! DataServer come last, so that the MetaServer's checks of missing replicas disturb no other operation.

use clap::ValueEnum;

/// One kind of request, or a mix of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ValueEnum)]
pub enum Operation {
    /// Reads the attributes of a file, from the leader.
    Stat,
    /// Reads the attributes of a file, from a follower.
    StatFollower,
    /// Reads the attributes that a deleted file had, from the leader. etcd keeps no such past.
    StatAt,
    /// Lists a directory of 1,000 files, from the leader.
    List,
    /// Four stats for each create.
    Mixed,
    /// Creates a new, empty file.
    Create,
    /// Gives an empty file another name. etcd has no such request.
    Rename,
    /// Removes an empty file.
    Delete,
    /// Allocates two blocks with three replicas each for an empty file.
    Allocate,
    /// Sets the size and the MD5 of a file that has its blocks.
    Finalize,
}

/// The node that gets the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader.
    Leader,
    /// A follower; the same one for all clients.
    Follower,
}

impl Operation {
    /// The name in the report.
    pub fn label(self) -> &'static str {
        match self {
            Operation::Stat => "stat, leader",
            Operation::StatFollower => "stat, follower",
            Operation::StatAt => "stat of a deleted file",
            Operation::List => "list of 1,000",
            Operation::Mixed => "80 % stat, 20 % create",
            Operation::Create => "create",
            Operation::Rename => "rename",
            Operation::Delete => "delete",
            Operation::Allocate => "allocate two blocks",
            Operation::Finalize => "finalize",
        }
    }

    /// The node that gets the requests.
    pub fn role(self) -> Role {
        match self {
            Operation::StatFollower => Role::Follower,
            Operation::Stat
            | Operation::StatAt
            | Operation::List
            | Operation::Mixed
            | Operation::Create
            | Operation::Rename
            | Operation::Delete
            | Operation::Allocate
            | Operation::Finalize => Role::Leader,
        }
    }

    /// Whether the operation reads, at least in part.
    pub fn reads(self) -> bool {
        match self {
            Operation::Stat
            | Operation::StatFollower
            | Operation::StatAt
            | Operation::List
            | Operation::Mixed => true,
            Operation::Create
            | Operation::Rename
            | Operation::Delete
            | Operation::Allocate
            | Operation::Finalize => false,
        }
    }

    /// Whether etcd can do the same.
    pub fn is_in_etcd(self) -> bool {
        !matches!(self, Operation::Rename | Operation::StatAt)
    }

    /// The kind of files that the operation uses up, if any. They are made before the measurement.
    pub fn consumes(self) -> Option<Supply> {
        match self {
            Operation::Rename | Operation::Delete | Operation::Allocate => Some(Supply::Empty),
            Operation::Finalize => Some(Supply::Allocated),
            Operation::Stat
            | Operation::StatFollower
            | Operation::StatAt
            | Operation::List
            | Operation::Mixed
            | Operation::Create => None,
        }
    }
}

/// The kinds of files that an operation uses. Each file is used once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supply {
    /// Empty files.
    Empty,
    /// Files with blocks that are not finalized.
    Allocated,
}

impl std::fmt::Display for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().ok_or(std::fmt::Error)?.get_name())
    }
}
