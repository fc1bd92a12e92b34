//! Test nodes and clusters in one process, with real connections and directories.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::time::Duration;

use actix::Addr;
use bytes::Bytes;
use minfs_daemon::connections::{Grpc, Limited, Port, Routes};
use minfs_proto::raft::raft_service_client::RaftServiceClient;
use minfs_state::space::SpaceStatus;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::{RaftMetrics, ReadPolicy};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};

use crate::admission::{PeerAdmission, connection_limits};
use crate::channels::{Channels, ConnectionClass};
use crate::config::{RaftSettings, openraft_config};
use crate::identity::{ClusterId, Identity};
use crate::log_store::{LogLimits, LogStore};
use crate::network::Network;
use crate::read_index::Confirmations;
use crate::server::{Raft, RaftServer};
use crate::state_machine::StateMachine;
use crate::testing::{Batches, MemStore};
use crate::types::{Batch, Node, NodeId, TypeConfig};
use crate::{log_dir, snapshot_dir};

/// How long a test waits for a condition before it fails. The limit allows for a busy machine.
pub(super) const LONG: Duration = Duration::from_secs(30);

pub(super) struct TestNode {
    pub(super) dir: TempDir,
    pub(super) identity: Identity,
    pub(super) node: Node,
    pub(super) raft: Raft,
    pub(super) confirmations: Confirmations,
    pub(super) store: Addr<MemStore>,
    pub(super) space: watch::Sender<SpaceStatus>,
    stop: oneshot::Sender<()>,
}

impl TestNode {
    pub(super) async fn start(name: &str, cluster: Option<ClusterId>) -> TestNode {
        TestNode::start_in(TempDir::new().unwrap(), name, "127.0.0.1:0", cluster).await
    }

    pub(super) async fn start_in(
        dir: TempDir,
        name: &str,
        addr: &str,
        cluster: Option<ClusterId>,
    ) -> TestNode {
        // An earlier node in this directory may still have its files open.
        let identity = until(|| async { Identity::open(dir.path(), name).ok() }).await;
        if let Some(cluster) = cluster {
            identity.claim(cluster).unwrap();
        }
        let limits = LogLimits {
            chunk_records: 50,
            ..LogLimits::default()
        };
        let log = until(|| async { LogStore::open(&log_dir(dir.path()), limits.clone()).ok() }).await;
        let store = MemStore::start_in(dir.path());
        let state = StateMachine::new(MemStore::port(&store), log.clone());
        let settings = RaftSettings {
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            entries_kept: 0,
            ..RaftSettings::default()
        };
        let config = openraft_config(&settings).unwrap();
        let network = Network::new(identity.clone(), Channels::default());
        let confirmations = network.confirmations();
        let raft = Raft::build(identity.incarnation(), config, network, log, state)
            .await
            .unwrap();

        let listener = TcpListener::bind(addr).await.unwrap();
        let raft_addr = listener.local_addr().unwrap().to_string();
        let node = super::node_at(name, raft_addr);
        let (space, watched) = watch::channel(SpaceStatus::with(u64::MAX, 0));
        let snapshots = snapshot_dir(dir.path());
        let server = RaftServer::new(raft.clone(), identity.clone(), &snapshots, watched).unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let service = Limited::new(
            server.into_service(),
            PeerAdmission::new(
                identity.clone(),
                minfs_security::Mode::Off,
                Default::default(),
                100,
            ),
        );
        let stopped = async {
            stopped.await.ok();
        };
        let routes = Routes::default().with(service);
        let grpc = Grpc::new(minfs_security::Tls::off(), routes, connection_limits(100));
        tokio::spawn(Port::new("raft", listener, 100, &Default::default()).serve(grpc, Box::pin(stopped)));
        raft.run();
        TestNode {
            dir,
            identity,
            node,
            raft,
            confirmations,
            store,
            space,
            stop,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.identity.incarnation()
    }

    pub(super) async fn stop(self) -> (TempDir, Node) {
        self.raft.shutdown().await.unwrap();
        self.stop.send(()).unwrap();
        (self.dir, self.node)
    }

    /// Proposes a batch until the leader accepts it. The leader refuses, without any effect, while its lease has ended. That
    /// happens on a busy disk.
    pub(super) async fn write(&self, batch: impl Into<Bytes>) -> u64 {
        let batch = Batch(batch.into());
        let attempt = || async {
            match self.raft.client_write(batch.clone()).await {
                Ok(written) => Some(written.log_id.index),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refused)))
                    if refused.reason == ForwardReason::LeaseExpired =>
                {
                    None
                }
                Err(e) => panic!("{e}"),
            }
        };
        until(attempt).await
    }

    pub(super) async fn applied(&self, index: u64) {
        self.raft
            .wait(Some(LONG))
            .applied_index_at_least(Some(index), "applied")
            .await
            .unwrap();
    }

    pub(super) async fn metrics(&self, what: &str, fact: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send) {
        self.raft.wait(Some(LONG)).metrics(fact, what).await.unwrap();
    }

    pub(super) async fn batches(&self) -> Vec<Bytes> {
        self.store.send(Batches).await.unwrap()
    }

    pub(super) async fn client(&self) -> RaftServiceClient<tonic::transport::Channel> {
        let channels = Channels::default();
        channels.update_members([&self.node]);
        RaftServiceClient::new(channels.get(&self.node.name, ConnectionClass::Control))
    }
}

/// Polls `fact` until it returns a value. Use this for conditions that no event announces.
pub(super) async fn until<T, F: Future<Output = Option<T>>>(mut fact: impl FnMut() -> F) -> T {
    let wait = async {
        loop {
            if let Some(fact) = fact().await {
                return fact;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, wait)
        .await
        .expect("the fact did not come true in time")
}

pub(super) struct Cluster {
    pub(super) id: ClusterId,
    pub(super) nodes: Vec<TestNode>,
}

impl Cluster {
    pub(super) async fn start(count: usize) -> Cluster {
        let id = ClusterId::random();
        let mut nodes = Vec::new();
        for number in 0..count {
            nodes.push(TestNode::start(&format!("meta-{number}"), Some(id)).await);
        }
        let members: BTreeMap<_, _> = nodes.iter().map(|node| (node.id(), node.node.clone())).collect();
        nodes[0].raft.initialize(members).await.unwrap();
        Cluster { id, nodes }
    }

    /// Waits until all nodes know the leader and the leader can commit, and returns it.
    pub(super) async fn leader(&self) -> &TestNode {
        let find = || async {
            let leaders: Vec<_> = self
                .nodes
                .iter()
                .map(|node| node.raft.metrics().borrow_watched().current_leader)
                .collect();
            let leader = leaders[0]?;
            leaders
                .iter()
                .all(|known| *known == Some(leader))
                .then_some(leader)
        };
        loop {
            let leader = until(find).await;
            let node = self
                .nodes
                .iter()
                .find(|node| node.id() == leader)
                .expect("the leader is a node of this cluster");
            if node.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok() {
                return node;
            }
        }
    }
}

/// The files of snapshots that are being received.
pub(super) fn unfinished_snapshots(data_dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(snapshot_dir(data_dir)).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("incoming-")).collect()
}
