//! Clients that write continuously and retry failed attempts, as applications do. Every request must succeed in the
//! end, whatever the test does to the servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use minfs_client::Client;
use minfs_proto::dfs::FileType;
use tokio::task::JoinHandle;

use super::cluster::{Cluster, EVENTUALLY};
use super::load::list;
use super::wait::{eventually, until};

/// A group of running clients, each of which creates one file after the other in `/written`.
pub struct Writers {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    clients: Vec<(Client, JoinHandle<Vec<String>>)>,
}

impl Writers {
    /// Starts clients that know the addresses of the present nodes.
    pub async fn start(cluster: &Cluster, clients: usize) -> Writers {
        let client = cluster.any_client().await;
        client.create("/written", FileType::Directory).await.unwrap();
        let stop = Arc::<AtomicBool>::default();
        let count = Arc::<AtomicU64>::default();
        let mut tasks = Vec::new();
        for n in 0..clients {
            let client = cluster.any_client().await;
            let stop = stop.clone();
            let count = count.clone();
            let kept = client.clone();
            let task = tokio::spawn(async move {
                let mut written = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let path = format!("/written/{n}-{:06}", written.len());
                    if let Err(error) = client.create(&path, FileType::File).await {
                        panic!("a request failed: {path}: {error}");
                    }
                    written.push(path);
                    count.fetch_add(1, Ordering::Relaxed);
                    // Otherwise they take all CPU time for as long as a test waits for its servers.
                    tokio::time::sleep(std::time::Duration::from_millis(15)).await;
                }
                written
            });
            tasks.push((kept, task));
        }
        Writers {
            stop,
            count,
            clients: tasks,
        }
    }

    /// Waits until `more` further files are written.
    pub async fn go_on(&self, more: u64) {
        let goal = self.count.load(Ordering::Relaxed) + more;
        eventually(&format!("{more} more files"), async || {
            self.count.load(Ordering::Relaxed) >= goal
        })
        .await;
    }

    /// Waits until each client knows the MetaServer at `address`. A client asks for the members only every few seconds.
    pub async fn learn(&self, address: &String) {
        let all_know = async || {
            self.clients
                .iter()
                .all(|(it, _)| it.addresses().contains(address))
                .then_some(())
        };
        until("the clients know the new address", EVENTUALLY, all_know).await;
    }

    /// Stops the clients. Asserts that no request failed and that each of these nodes has every file. Returns the number of
    /// files.
    pub async fn lost_nothing(self, cluster: &Cluster, nodes: &[usize]) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = BTreeSet::new();
        for (_, task) in self.clients {
            written.extend(task.await.unwrap());
        }
        for n in nodes {
            let there: BTreeSet<_> = list(cluster, *n, "/written").await.into_iter().collect();
            let lost: Vec<_> = written.difference(&there).take(10).collect();
            assert!(lost.is_empty(), "not there through node {n}: {lost:?}");
        }
        written.len()
    }
}
