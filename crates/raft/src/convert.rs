//! Converts between openraft's types and the messages of `raft.proto`.
//!
//! This file covers the types that are used both on the wire and on disk: ids, votes, memberships, entries and snapshot
//! metadata. `calls` covers the requests and responses between peers.
//!
//! Decoding validates what a peer sent, and returns an error that describes the fault. Decoded numbers cannot cause an
//! overflow in openraft, and decoded entries have consecutive indexes.

use std::collections::{BTreeMap, BTreeSet};

pub(super) use calls::{AppendOutcome, Span, TransferOutcome, append_result};
use minfs_proto::raft as pb;
use openraft::EntryPayload as OpenraftPayload;

use super::ports::{Snapshot, SnapshotData};
use super::types::{
    Batch, Entry, EntryPayload, LeaderId, Leaving, LogId, Membership, Node, SnapshotMeta, StoredMembership,
    Vote,
};

mod calls;

/// Terms and log indexes must be below this. No cluster reaches it, and openraft can still increment such a number.
const COUNTER_LIMIT: u64 = 1 << 63;

/// Why a message of a peer or a record on the disk is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The entries of a request do not match its checksum. The leader sends them again.
    #[error("the log entries were damaged on their way")]
    Damaged,
    /// A required field is missing.
    #[error("{message} lacks its {field}")]
    Missing {
        /// The message's name in `raft.proto`.
        message: &'static str,
        /// The name of the missing field in `raft.proto`.
        field: &'static str,
    },
    /// A term or index is 2^63 or more.
    #[error("{what} {value} is out of range")]
    OutOfRange {
        /// `term` or `index`.
        what: &'static str,
        /// The received number.
        value: u64,
    },
    /// openraft refuses the membership.
    #[error("invalid membership: {0}")]
    Membership(String),
    /// The entries do not follow `prev_log_id` without a gap and in order.
    #[error("entry {found} does not follow {previous}")]
    Gap {
        /// The log id that the entry should follow, or `none`.
        previous: String,
        /// The entry's log id.
        found: String,
    },
    /// The vote of an append request is not that of an elected leader, or it is older than the entries.
    #[error("append request without the vote of a leader: {0}")]
    NotALeader(String),
    /// A response is impossible for its request.
    #[error("the response does not match the request: {0}")]
    Mismatch(&'static str),
}

fn require<T>(value: Option<T>, message: &'static str, field: &'static str) -> Result<T, DecodeError> {
    value.ok_or(DecodeError::Missing { message, field })
}

fn in_range(what: &'static str, value: u64) -> Result<u64, DecodeError> {
    if value < COUNTER_LIMIT {
        Ok(value)
    } else {
        Err(DecodeError::OutOfRange { what, value })
    }
}

/// Converts an openraft type into its protobuf message. The orphan rule forbids a `From` impl, because both types
/// belong to other crates.
pub trait ToProto {
    /// The protobuf message type.
    type Proto;

    /// Converts the value into its protobuf message.
    fn to_proto(self) -> Self::Proto;
}

/// Converts a message of `raft.proto` to a type of openraft.
pub trait FromProto<P>: Sized {
    /// Validates the protobuf message, and converts it.
    ///
    /// # Errors
    /// The message lacks a field or is invalid.
    fn from_proto(message: P) -> Result<Self, DecodeError>;
}

// --- ids and votes ---

impl ToProto for LeaderId {
    type Proto = pb::LeaderId;

    fn to_proto(self) -> pb::LeaderId {
        pb::LeaderId {
            term: self.term,
            node: self.node_id,
        }
    }
}

impl FromProto<pb::LeaderId> for LeaderId {
    fn from_proto(id: pb::LeaderId) -> Result<Self, DecodeError> {
        Ok(LeaderId {
            term: in_range("term", id.term)?,
            node_id: id.node,
        })
    }
}

impl ToProto for LogId {
    type Proto = pb::LogId;

    fn to_proto(self) -> pb::LogId {
        pb::LogId {
            leader: Some(self.leader_id.to_proto()),
            index: self.index,
        }
    }
}

impl FromProto<pb::LogId> for LogId {
    fn from_proto(id: pb::LogId) -> Result<Self, DecodeError> {
        let leader = require(id.leader, "LogId", "leader")?;
        Ok(LogId {
            leader_id: LeaderId::from_proto(leader)?,
            index: in_range("index", id.index)?,
        })
    }
}

fn optional_log_id(id: Option<pb::LogId>) -> Result<Option<LogId>, DecodeError> {
    id.map(LogId::from_proto).transpose()
}

impl ToProto for Vote {
    type Proto = pb::Vote;

    fn to_proto(self) -> pb::Vote {
        pb::Vote {
            leader: Some(self.leader_id.to_proto()),
            committed: self.committed,
        }
    }
}

impl FromProto<pb::Vote> for Vote {
    fn from_proto(vote: pb::Vote) -> Result<Self, DecodeError> {
        let leader = require(vote.leader, "Vote", "leader")?;
        Ok(Vote {
            leader_id: LeaderId::from_proto(leader)?,
            committed: vote.committed,
        })
    }
}

// --- membership ---

impl From<&Node> for pb::Node {
    fn from(node: &Node) -> Self {
        pb::Node {
            name: node.name.clone(),
            raft_addr: node.raft_addr.clone(),
            grpc_addr: node.grpc_addr.clone(),
            leaving: node.leaving != Leaving::No,
            replaced_by: match &node.leaving {
                Leaving::No | Leaving::Now => String::new(),
                Leaving::ReplacedBy(name) => name.clone(),
            },
        }
    }
}

impl From<pb::Node> for Node {
    fn from(node: pb::Node) -> Self {
        Node {
            name: node.name,
            raft_addr: node.raft_addr,
            grpc_addr: node.grpc_addr,
            leaving: match (node.leaving, node.replaced_by) {
                (false, _) => Leaving::No,
                (true, name) if name.is_empty() => Leaving::Now,
                (true, name) => Leaving::ReplacedBy(name),
            },
        }
    }
}

impl ToProto for &Membership {
    type Proto = pb::Membership;

    fn to_proto(self) -> pb::Membership {
        let configs = self
            .get_joint_config()
            .iter()
            .map(|voters| pb::membership::Config {
                voters: voters.iter().copied().collect(),
            })
            .collect();
        let nodes = self.nodes().map(|(id, node)| (*id, node.into())).collect();
        pb::Membership { configs, nodes }
    }
}

impl FromProto<pb::Membership> for Membership {
    fn from_proto(membership: pb::Membership) -> Result<Self, DecodeError> {
        if membership.configs.is_empty() && membership.nodes.is_empty() {
            return Ok(Membership::default()); // before the cluster was formed
        }
        let configs: Vec<BTreeSet<u64>> = membership
            .configs
            .into_iter()
            .map(|config| config.voters.into_iter().collect())
            .collect();
        // No majority exists among no voters, and openraft checks that only for the memberships that it makes itself.
        if configs.iter().any(BTreeSet::is_empty) {
            return Err(DecodeError::Membership("a set of voters is empty".to_owned()));
        }
        let nodes: BTreeMap<u64, Node> = membership
            .nodes
            .into_iter()
            .map(|(id, node)| (id, node.into()))
            .collect();
        Membership::new(configs, nodes).map_err(|e| DecodeError::Membership(e.to_string()))
    }
}

impl ToProto for &StoredMembership {
    type Proto = pb::StoredMembership;

    fn to_proto(self) -> pb::StoredMembership {
        pb::StoredMembership {
            log_id: self.log_id().map(ToProto::to_proto),
            membership: Some(self.membership().to_proto()),
        }
    }
}

impl FromProto<pb::StoredMembership> for StoredMembership {
    fn from_proto(stored: pb::StoredMembership) -> Result<Self, DecodeError> {
        let membership = require(stored.membership, "StoredMembership", "membership")?;
        Ok(StoredMembership::new(
            optional_log_id(stored.log_id)?,
            Membership::from_proto(membership)?,
        ))
    }
}

// --- entries ---

impl ToProto for Entry {
    type Proto = pb::Entry;

    fn to_proto(self) -> pb::Entry {
        let payload = match self.payload {
            OpenraftPayload::Blank => None,
            OpenraftPayload::Normal(Batch(bytes)) => Some(pb::entry::Payload::Batch(bytes)),
            OpenraftPayload::Membership(membership) => {
                Some(pb::entry::Payload::Membership((&membership).to_proto()))
            }
        };
        pb::Entry {
            log_id: Some(self.log_id.to_proto()),
            payload,
        }
    }
}

// This is a plain function because a `TryFrom` impl would conflict with openraft's own conversions into entries.
fn entry(entry: pb::Entry) -> Result<Entry, DecodeError> {
    let log_id = require(entry.log_id, "Entry", "log_id")?;
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(pb::entry::Payload::Batch(bytes)) => EntryPayload::Normal(Batch(bytes)),
        Some(pb::entry::Payload::Membership(membership)) => {
            EntryPayload::Membership(Membership::from_proto(membership)?)
        }
    };
    Ok(Entry {
        log_id: LogId::from_proto(log_id)?,
        payload,
    })
}

// --- snapshots ---

impl ToProto for &Snapshot {
    type Proto = pb::SnapshotMeta;

    fn to_proto(self) -> pb::SnapshotMeta {
        pb::SnapshotMeta {
            last_log_id: self.meta.last_log_id.map(ToProto::to_proto),
            last_membership: Some((&self.meta.last_membership).to_proto()),
            bytes: self.data.bytes,
            checksum: self.data.checksum,
            version: self.data.version,
            state_hash: self.data.state_hash.clone(),
        }
    }
}

/// Builds a `Snapshot` from its metadata. `path` is the location of its file, which need not exist yet.
///
/// # Errors
/// The description lacks a field or is invalid. The file is not read.
pub fn snapshot_from_meta(meta: pb::SnapshotMeta, path: std::path::PathBuf) -> Result<Snapshot, DecodeError> {
    let last_membership =
        FromProto::from_proto(require(meta.last_membership, "SnapshotMeta", "last_membership")?)?;
    Ok(Snapshot {
        meta: SnapshotMeta {
            last_log_id: optional_log_id(meta.last_log_id)?,
            last_membership,
        },
        data: SnapshotData {
            path,
            bytes: meta.bytes,
            checksum: meta.checksum,
            version: meta.version,
            state_hash: meta.state_hash,
        },
    })
}
