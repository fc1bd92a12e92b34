//! Tests of the Raft module: formats on the disk, identity, and small clusters over real connections.

mod admission;
mod calls;
mod channels;
mod cluster;
mod convert;
mod follower;
mod heartbeats;
mod identity;
mod log_store;
mod log_tail;
mod pipeline;
mod read_index;
mod replication;
mod space;
mod stopping;

use bytes::Bytes;

use super::types::{Batch, Entry, EntryPayload, LeaderId, LogId, Node};

fn node_at(name: &str, raft_addr: String) -> Node {
    Node {
        name: name.to_owned(),
        raft_addr,
        ..Node::default()
    }
}

fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: node },
        index,
    }
}

fn batch(index: u64, bytes: impl Into<Bytes>) -> Entry {
    Entry {
        log_id: log_id(1, 1, index),
        payload: EntryPayload::Normal(Batch(bytes.into())),
    }
}
