//! Generates load with clients that create files one after the other, without retries, and record which requests were
//! acknowledged and which failed.
//!
//! After each acknowledged create, the client immediately looks the file up through another node. The answer "no such
//! file" then always indicates a bug in the cluster, whatever faults the test has injected.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FileType, GetNodeInfoRequest};
use tokio::task::{JoinHandle, JoinSet};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::cluster::{Cluster, EVENTUALLY};
use super::requests;
use super::wait::{eventually, until};

/// A request that was answered with OK.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    /// The path that was created.
    pub path: String,
    /// The node that got the request.
    pub node: usize,
    /// The time when the request was sent.
    pub asked: Instant,
    /// The time of the answer.
    pub answered: Instant,
}

/// A request that failed.
#[derive(Clone, Debug)]
pub struct Failed {
    /// The node that got the request.
    pub node: usize,
    /// The time when the request was sent.
    pub asked: Instant,
    /// The time until the error.
    pub took: Duration,
    /// The error.
    pub status: Status,
}

/// The results of all requests.
#[derive(Default)]
pub struct Book {
    /// Acknowledged requests, in the order of their answers.
    pub acknowledged: Vec<Acknowledged>,
    /// Failed requests, in the order of their answers.
    pub failed: Vec<Failed>,
}

/// A group of running clients that keep creating files.
pub struct Load {
    directory: String,
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    book: Mutex<Book>,
    stop: AtomicBool,
}

impl Load {
    /// Creates `directory`, and starts `clients` clients for each of `nodes`. Each client checks its files through the
    /// next node in `nodes`.
    pub async fn start(cluster: &Cluster, directory: &str, nodes: &[usize], clients: usize) -> Load {
        cluster.create(directory, FileType::Directory).await;
        let shared = Arc::<Shared>::default();
        let clients = nodes
            .iter()
            .enumerate()
            .flat_map(|(at, node)| {
                (0..clients).map(move |client| (*node, nodes[(at + 1) % nodes.len()], client))
            })
            .map(|(node, other, client)| {
                let prefix = format!("{directory}/n{node}-c{client}");
                let writer = (node, cluster.raw(node));
                let reader = (other, cluster.raw(other));
                tokio::spawn(create_files(writer, reader, prefix, shared.clone()))
            })
            .collect();
        Load {
            directory: directory.to_owned(),
            shared,
            clients,
        }
    }

    /// The number of creates that were acknowledged so far.
    pub fn count(&self) -> usize {
        self.shared.book.lock().unwrap().acknowledged.len()
    }

    /// The number of creates that were acknowledged through this node so far.
    pub fn count_of(&self, node: usize) -> usize {
        self.shared
            .book
            .lock()
            .unwrap()
            .acknowledged
            .iter()
            .filter(|done| done.node == node)
            .count()
    }

    /// Waits until `more` further creates are acknowledged.
    pub async fn goes_on(&self, more: usize) {
        let goal = self.count() + more;
        eventually(&format!("{more} more creates"), async || self.count() >= goal).await;
    }

    /// Waits until `more` further creates are acknowledged through each of these nodes.
    pub async fn goes_on_through(&self, nodes: &[usize], more: usize) {
        let goals: Vec<_> = nodes.iter().map(|node| self.count_of(*node) + more).collect();
        for (node, goal) in nodes.iter().zip(goals) {
            eventually(&format!("{more} more creates through node {node}"), async || {
                self.count_of(*node) >= goal
            })
            .await;
        }
    }

    /// Waits until a request that was sent after `moment` is acknowledged, and returns the time of the first such
    /// acknowledgement.
    pub async fn first_after(&self, moment: Instant) -> Instant {
        until(
            "a create that began after it is acknowledged",
            EVENTUALLY,
            async || {
                let book = self.shared.book.lock().unwrap();
                book.acknowledged
                    .iter()
                    .rev()
                    .filter(|done| done.asked > moment)
                    .map(|done| done.answered)
                    .min()
            },
        )
        .await
    }

    /// The longest time without an acknowledgement, from `since` on.
    pub fn longest_pause(&self, since: Instant) -> Duration {
        let book = self.shared.book.lock().unwrap();
        let mut moments: Vec<_> = book
            .acknowledged
            .iter()
            .map(|done| done.answered)
            .filter(|at| *at >= since)
            .collect();
        moments.insert(0, since);
        moments
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap_or_default()
    }

    /// Stops the clients after their current requests, and returns the results of all requests.
    pub async fn stop(self) -> Done {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        let book = std::mem::take(&mut *self.shared.book.lock().unwrap());
        Done {
            directory: self.directory,
            book,
        }
    }
}

/// The results of a [`Load`] that has stopped.
pub struct Done {
    /// The directory of the files.
    pub directory: String,
    /// The results of the requests.
    pub book: Book,
}

impl Done {
    /// Asserts that each of these nodes shows every acknowledged file.
    pub async fn is_seen_through(&self, cluster: &Cluster, nodes: &[usize]) {
        for n in nodes {
            let seen: BTreeSet<_> = list(cluster, *n, &self.directory).await.into_iter().collect();
            let missing: Vec<_> = self
                .book
                .acknowledged
                .iter()
                .filter(|done| !seen.contains(&done.path))
                .take(10)
                .collect();
            assert!(
                missing.is_empty(),
                "acknowledged, but not seen through node {n}: {missing:#?}"
            );
        }
    }
}

/// Lists `directory` through node `n`, and returns the paths in it.
pub async fn list(cluster: &Cluster, n: usize, directory: &str) -> Vec<String> {
    let client = cluster.client(n).await;
    client
        .list(directory)
        .await
        .unwrap()
        .into_iter()
        .map(|entry| format!("{}/{}", directory.trim_end_matches('/'), entry.name))
        .collect()
}

/// A node, and a client that uses only this node.
type At = (usize, MetaServerServiceClient<Channel>);

/// The maximum number of lookups of newly created files that one client may have in flight. They run in the background,
/// so an unresponsive node does not stop the client from writing.
const LOOKS: usize = 4;

async fn create_files(mut writer: At, reader: At, prefix: String, shared: Arc<Shared>) {
    let mut looks = JoinSet::new();
    let mut number = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        number += 1;
        let path = format!("{prefix}-{number:06}");
        let request = requests::create(&path, FileType::File);
        let asked = Instant::now();
        if let Err(status) = writer.1.create_node(request).await {
            shared.fails(writer.0, &path, asked, status).await;
            continue;
        }
        let done = Acknowledged {
            path: path.clone(),
            node: writer.0,
            asked,
            answered: Instant::now(),
        };
        shared.book.lock().unwrap().acknowledged.push(done);
        while let Some(look) = looks.try_join_next() {
            look.unwrap();
        }
        if looks.len() < LOOKS {
            looks.spawn(look(reader.clone(), path, shared.clone()));
        }
    }
    while let Some(look) = looks.join_next().await {
        look.unwrap();
    }
}

async fn look(mut reader: At, path: String, shared: Arc<Shared>) {
    let asked = Instant::now();
    if let Err(status) = reader
        .1
        .get_node_info(GetNodeInfoRequest { path: path.clone() })
        .await
    {
        shared.fails(reader.0, &path, asked, status).await;
    }
}

impl Shared {
    async fn fails(&self, node: usize, path: &str, asked: Instant, status: Status) {
        let failed = Failed {
            node,
            asked,
            took: asked.elapsed(),
            status,
        };
        // "No such file" would be a wrong answer.
        let honest = [
            Code::Unavailable,
            Code::DeadlineExceeded,
            Code::Unknown,
            Code::Cancelled,
            Code::Internal,
            Code::ResourceExhausted,
        ];
        assert!(honest.contains(&failed.status.code()), "{path}: {failed:?}");
        self.book.lock().unwrap().failed.push(failed);
        // A stopped server refuses the connection at once. The pause prevents a busy loop.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
