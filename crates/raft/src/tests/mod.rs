//! Tests of the Raft module: formats on the disk, identity, and small clusters over real connections.

mod admission;
mod calls;
mod channels;
mod cluster;
mod convert;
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
use minfs_daemon::connections::{ConnectionLimits, Grpc, Port, Routes};
use tokio::net::TcpListener;

use super::admission::connection_limits;
use super::types::{Batch, Entry, EntryPayload, LeaderId, LogId};

/// Serves as a peer does, but without the admission layer that marks connections as verified.
fn serve_without_admission(listener: TcpListener, routes: Routes) {
    let limits = ConnectionLimits {
        verify_timeout: None,
        ..connection_limits(100)
    };
    let grpc = Grpc::new(minfs_security::Tls::off(), routes, limits);
    let port = Port::new("raft", listener, 100, &Default::default());
    tokio::spawn(port.serve(grpc, Box::pin(std::future::pending())));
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
