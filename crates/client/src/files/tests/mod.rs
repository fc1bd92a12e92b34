//! Transfers with DataServers that stop, hang, return wrong data or lose blocks, and what they ask of the servers.
//! `tests/doors` has the transfers with real servers.

mod arrival;
mod edit;
mod get;
mod put;
mod together;

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use tempfile::TempDir;
use tonic::Code;

use super::*;
use crate::testing::transfers::*;
use crate::testing::{Cluster, DataFault, DataServer, DeadAddress, Fault, Server};
use crate::{Error, Options, Source as Servers};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A mock cluster with three DataServers, a local directory, and a `Files` to transfer between them.
struct TestCluster {
    cluster: Cluster,
    meta: Server,
    data: Vec<DataServer>,
    directory: TempDir,
    files: Files,
}

impl TestCluster {
    async fn new(block_size: usize) -> Self {
        Self::with(block_size, TransferOptions::default()).await
    }

    /// Short pauses. A stall occurs only where a test tells a server to hang.
    async fn with_short_timeouts() -> Self {
        let options = TransferOptions {
            stall: Duration::from_millis(700),
            pause: Duration::from_millis(1),
            ..TransferOptions::default()
        };
        Self::with(64 * KIB, options).await
    }

    async fn with(block_size: usize, options: TransferOptions) -> Self {
        let cluster = Cluster::default();
        cluster.state().block_size = i64::try_from(block_size).unwrap();
        let meta = cluster.serve();
        let data = DataServer::start_for(&cluster, 3);
        let source = Servers::servers(&meta.addr).unwrap();
        let client = Client::connect(source, Options::default()).await.unwrap();
        TestCluster {
            cluster,
            meta,
            data,
            directory: TempDir::new().unwrap(),
            files: Files::new(client, options),
        }
    }

    /// The number of DataServers that have the block.
    fn replicas(&self, block: u64) -> usize {
        let holds = |server: &&DataServer| server.blocks().contains_key(&block);
        self.data.iter().filter(holds).count()
    }
}

impl Transfers for TestCluster {
    fn directory(&self) -> &Path {
        self.directory.path()
    }

    fn files(&self) -> &Files {
        &self.files
    }
}

#[tokio::test]
async fn at_most_eight_blocks_are_in_transfer_at_once() {
    // These blocks are too large to be batched into one call.
    const BLOCK: usize = 320 * KIB;
    let test = TestCluster::new(BLOCK).await;
    let content = bytes(24 * BLOCK);
    // Every third block goes to each server first, so three of eight concurrent blocks meet at the first server.
    test.data[0].gate(3);
    let moved = AtomicI64::new(0);
    let steps = Mutex::new(0);
    let progress = |bytes| {
        moved.fetch_add(bytes, Ordering::Relaxed);
        *steps.lock().unwrap() += 1;
    };
    let source = test.local("source");
    fs::write(&source, &content).unwrap();
    let local = Content::open(&source).await.unwrap();
    test.files.put(local, "/f", &progress).await.unwrap();
    assert_eq!(
        (moved.load(Ordering::Relaxed), *steps.lock().unwrap()),
        (content.len() as i64, 24)
    );
    fs::remove_file(&source).unwrap();
    test.data[0].gate(2);
    assert!(test.get("/f").await.unwrap() == content);
    for server in &test.data {
        assert!(server.max_concurrent() <= 8, "{}", server.max_concurrent());
        assert_eq!(server.read().len(), 8, "reads are spread over the replicas");
    }
    assert_eq!(test.files.blocks.free(), 8);
}

#[tokio::test]
async fn many_files_share_the_permits() {
    let options = TransferOptions {
        jobs: 4,
        ..TransferOptions::default()
    };
    let test = TestCluster::with(64 * KIB, options).await;
    let contents: Vec<_> = (1..20).map(|i| bytes(i * 30 * KIB)).collect();
    let paths: Vec<_> = (1..20).map(|i| format!("/f{i}")).collect();
    let put = contents
        .iter()
        .zip(&paths)
        .map(|(content, path)| test.put(content, path));
    futures::future::try_join_all(put).await.unwrap();
    let locals: Vec<_> = (1..20).map(|i| test.local(&i.to_string())).collect();
    let get = paths
        .iter()
        .zip(&locals)
        .map(|(path, local)| test.files.get(path, local, &|_| ()));
    futures::future::try_join_all(get).await.unwrap();
    for (content, local) in contents.iter().zip(&locals) {
        assert!(fs::read(local).unwrap() == *content);
    }
    assert!(test.data.iter().all(|server| server.max_concurrent() <= 4));
}

#[tokio::test]
async fn a_copy_has_the_same_content_and_a_damaged_source_is_not_copied() {
    let test = TestCluster::with_short_timeouts().await;
    let content = bytes(64 * KIB * 9 + 5);
    test.put(&content, "/f").await.unwrap();
    test.put(&[], "/empty").await.unwrap();
    let stored = test.files.copy(&test.files, "/f", "/g", &|_| ()).await.unwrap();
    assert_eq!(stored.md5, md5(&content));
    test.files
        .copy(&test.files, "/empty", "/e", &|_| ())
        .await
        .unwrap();
    assert!(test.get("/g").await.unwrap() == content);
    test.cluster.set_size("/f", content.len() as u64, "0123");
    let error = test
        .files
        .copy(&test.files, "/f", "/h", &|_| ())
        .await
        .unwrap_err();
    std::assert_matches!(error, TransferError::Damaged(_));
    test.cluster.set_blocks("/f", Vec::new());
    let error = test
        .files
        .copy(&test.files, "/f", "/h", &|_| ())
        .await
        .unwrap_err();
    assert!(
        error.to_string().starts_with("/f: "),
        "the reader's error, not the writer's: {error}"
    );
    assert_eq!(test.cluster.paths(), ["/e", "/empty", "/f", "/g"]);
}
