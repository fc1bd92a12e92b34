//! Faults after which a node stops.

use std::collections::BTreeMap;

use actix::{Actor, Context, Handler};
use openraft::async_runtime::watch::WatchReceiver;
use tempfile::TempDir;

use super::cluster::{Cluster, LONG};
use crate::channels::Channels;
use crate::config::{RaftSettings, openraft_config};
use crate::identity::Identity;
use crate::log_dir;
use crate::log_store::{LogLimits, LogStore};
use crate::network::Network;
use crate::ports::ApplyEntries;
use crate::server::Raft;
use crate::state_machine::StateMachine;
use crate::testing::MemStore;
use crate::types::{Batch, Node};

fn reason_for_stop(raft: &Raft) -> String {
    let state = raft.metrics().borrow_watched().running_state.clone();
    state.unwrap_err().to_string()
}

#[actix_rt::test]
async fn a_log_that_cannot_be_written_stops_the_node() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    node.metrics("leads", |m| m.current_leader == Some(node.id()))
        .await;
    let mut last = 0;
    for i in 0..120 {
        last = node.write(format!("batch {i}")).await;
    }
    let mut chunks: Vec<_> = std::fs::read_dir(log_dir(node.dir.path()))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    chunks.retain(|path| path.extension().is_some_and(|ext| ext == "wal"));
    chunks.sort();
    std::fs::remove_file(&chunks[0]).unwrap();
    node.raft.trigger().snapshot().await.unwrap();
    node.metrics("snapshot", |m| m.snapshot.is_some_and(|id| id.index >= last))
        .await;
    node.raft.trigger().purge_log(last).await.unwrap();
    // The purge is written. The deletion of the chunk file fails.
    while node.raft.client_write(Batch("more".into())).await.is_ok() {}
    node.metrics("stopped", |m| m.running_state.is_err()).await;
    let stopped = reason_for_stop(&node.raft);
    assert!(stopped.contains("raft log"), "{stopped}");
}

#[actix_rt::test]
async fn a_stopped_state_machine_stops_the_node() {
    struct Stopped;
    impl Actor for Stopped {
        type Context = Context<Self>;
        fn started(&mut self, context: &mut Context<Self>) {
            actix::ActorContext::stop(context);
        }
    }
    impl Handler<ApplyEntries> for Stopped {
        type Result = <ApplyEntries as actix::Message>::Result;
        fn handle(&mut self, _: ApplyEntries, _: &mut Context<Self>) -> Self::Result {
            Ok(Vec::new())
        }
    }
    let dir = TempDir::new().unwrap();
    let mut port = MemStore::port(&MemStore::start_in(dir.path()));
    port.apply = Stopped.start().recipient();
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    let log = LogStore::open(&log_dir(dir.path()), LogLimits::default()).unwrap();
    let network = Network::new(identity.clone(), Channels::default());
    let config = openraft_config(&RaftSettings::default()).unwrap();
    let id = identity.incarnation();
    let state = StateMachine::new(port, log.clone());
    let raft = Raft::new(id, config, network, log, state).await.unwrap();
    raft.initialize(BTreeMap::from([(id, Node::default())]))
        .await
        .unwrap();
    raft.wait(Some(LONG))
        .metrics(|m| m.running_state.is_err(), "stopped")
        .await
        .unwrap();
    let stopped = reason_for_stop(&raft);
    assert!(stopped.contains("ApplyEntries was not answered"), "{stopped}");
}
