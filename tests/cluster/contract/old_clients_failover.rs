//! Counts the calls of deployed clients that fail although the client repeats them, while leaders are killed.
//!
//! These clients ask every MetaServer in turn for the leader. They repeat a failed call once, but never a delete.
//! `MINFS_FAILOVERS=20` kills twenty leaders; the default is three. With `MINFS_METASERVER=…/metaserver`, the test
//! measures another server program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use minfs_client::host_port;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FileType, GetLeaderRequest, GetNodeInfoRequest};

use crate::support::cluster::{Cluster, Setup, connect, turn};
use crate::support::requests;
use crate::support::wait::eventually;
use tonic::transport::Channel;
use tonic::{Code, Status};

const CLIENTS: usize = 8;

/// The pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(10);

type Meta = MetaServerServiceClient<Channel>;

/// The results of all clients of a test.
#[derive(Default)]
struct Seen {
    succeeded: AtomicU64,
    failed: Mutex<BTreeMap<String, u64>>,
    /// The duration of each `GetLeader` call.
    asked: Mutex<Vec<Duration>>,
}

/// A client that behaves like the deployed clients.
struct OldClient {
    /// The addresses of the MetaServers, in the order of their keys in etcd.
    servers: Vec<String>,
    meta: Meta,
    seen: Arc<Seen>,
}

impl OldClient {
    async fn connect(servers: Vec<String>, seen: Arc<Seen>) -> OldClient {
        let meta = MetaServerServiceClient::new(connect(&servers[0]));
        let mut client = OldClient { servers, meta, seen };
        client.find_leader().await;
        client
    }

    /// Connects to the first leader that a MetaServer names, or else to the first MetaServer.
    async fn find_leader(&mut self) {
        let mut found = None;
        for server in &self.servers {
            let begun = Instant::now();
            let mut meta = MetaServerServiceClient::new(connect(server));
            let answer = meta.get_leader(GetLeaderRequest {}).await;
            self.seen.asked.lock().unwrap().push(begun.elapsed());
            if let Ok(answer) = answer
                && let Some(leader) = answer.into_inner().leader
            {
                found = Some(host_port(&leader));
                break;
            }
        }
        self.meta = MetaServerServiceClient::new(connect(&found.unwrap_or_else(|| self.servers[0].clone())));
    }

    async fn call<T>(
        &mut self,
        name: &'static str,
        repeats: bool,
        call: impl AsyncFn(&mut Meta) -> Result<T, Status>,
    ) {
        let mut answer = call(&mut self.meta).await;
        if let Err(status) = &answer
            && repeats
            && is_repeated(status)
        {
            self.find_leader().await;
            answer = call(&mut self.meta).await;
        }
        match answer {
            Ok(_) => {
                self.seen.succeeded.fetch_add(1, Ordering::Relaxed);
            }
            Err(status) => {
                *self
                    .seen
                    .failed
                    .lock()
                    .unwrap()
                    .entry(format!("{name}: {:?}", status.code()))
                    .or_default() += 1;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }

    /// Creates, reads and deletes files in an endless loop.
    async fn work(mut self, number: usize) {
        for n in 0..=u32::MAX {
            let path = format!("/{number}-{n}");
            self.call("create", true, async |meta| {
                meta.create_node(requests::create(&path, FileType::File)).await
            })
            .await;
            self.call("stat", true, async |meta| {
                meta.get_node_info(GetNodeInfoRequest { path: "/".to_owned() })
                    .await
            })
            .await;
            self.call("delete", false, async |meta| {
                let recursive = false;
                meta.delete_node(requests::delete(&path, recursive)).await
            })
            .await;
        }
    }
}

/// Which errors a client repeats, by the contract. tonic reports `Unknown` or `Cancelled` for a connection that broke
/// during a call. The deployed clients see `Unavailable` in this case.
fn is_repeated(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::Internal
            | Code::Unknown
            | Code::Cancelled
    )
}

#[tokio::test]
async fn repeated_calls_succeed_after_the_leader_is_killed() {
    let _turn = turn();
    let failovers = std::env::var("MINFS_FAILOVERS").map_or(3, |count| count.parse().unwrap());
    let mut cluster = Cluster::new(Setup::default());
    for n in cluster.all() {
        if let Some(binary) = std::env::var_os("MINFS_METASERVER") {
            cluster.binary(n, &PathBuf::from(binary));
        }
        cluster.bootstrap(n);
    }
    cluster.complete().await;
    let mut servers: Vec<_> = cluster.nodes().map(|node| node.grpc_addr.clone()).collect();
    servers.sort();
    let seen = Arc::new(Seen::default());
    let clients = (0..CLIENTS).map(async |number| {
        OldClient::connect(servers.clone(), seen.clone())
            .await
            .work(number)
            .await;
    });
    let clients = futures::future::join_all(clients);
    let goes_on = async || {
        let before = seen.succeeded.load(Ordering::Relaxed);
        eventually("calls succeed", async || {
            seen.succeeded.load(Ordering::Relaxed) > before + 100
        })
        .await;
    };
    let kills = async {
        for _ in 0..failovers {
            let leader = cluster.leader().await;
            goes_on().await;
            let term = cluster.answers(leader).await.term;
            cluster.kill(leader);
            cluster.new_leader(&cluster.others(leader), term).await;
            goes_on().await;
            cluster.start(leader);
            cluster.complete().await;
        }
    };
    tokio::select! {
        _ = clients => unreachable!("they work for ever"),
        () = kills => {}
    }
    let mut asked = std::mem::take(&mut *seen.asked.lock().unwrap());
    asked.sort_unstable();
    println!(
        "{failovers} failovers, {CLIENTS} clients: {} calls succeeded; failed: {:?}; GetLeader took {:.1?} (median), {:.1?} (most)",
        seen.succeeded.load(Ordering::Relaxed),
        seen.failed.lock().unwrap(),
        asked[asked.len() / 2],
        asked[asked.len() - 1],
    );
    // When a create succeeded and its answer was lost, the repeated create gets "already exists".
    let failed = seen.failed.lock().unwrap();
    let lost: Vec<_> = ["create", "stat"]
        .iter()
        .flat_map(|call| ["Unavailable", "DeadlineExceeded"].map(|code| format!("{call}: {code}")))
        .filter(|lost| failed.contains_key(lost))
        .collect();
    assert!(lost.is_empty(), "{failed:?}");
}
