//! Tests how the Rust client writes and reads the content of files.
//!
//! Begin with this file. `edit` tests changes to a part of a file, `session` tests sessions and changes in place, and
//! `together` tests transfers of many small files at once.

mod edit;
mod session;
mod together;

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use minfs_client::files::{Content, Files, Stored, TransferError, TransferOptions};
use minfs_client::testing::transfers::*;
use minfs_client::{Error, Kind, Options, Reason};
use tempfile::TempDir;

use crate::servers::{BLOCK, Cluster, connect};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Servers, a directory, and the files of both.
struct TestCluster {
    cluster: Cluster,
    directory: TempDir,
    files: Files,
}

impl TestCluster {
    async fn new() -> Self {
        Self::with(Cluster::shared(), TransferOptions::default()).await
    }

    /// With servers of its own.
    async fn with_blocks_of(size: usize) -> Self {
        let cluster = Cluster::own(|config| config.scheduler.block_size = size as u64);
        Self::with(cluster, TransferOptions::default()).await
    }

    async fn with(cluster: Cluster, options: TransferOptions) -> Self {
        TestCluster {
            files: Files::new(connect(&cluster.addr, Options::default()).await, options),
            directory: TempDir::new().unwrap(),
            cluster,
        }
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

// --- Writing ---

#[tokio::test]
async fn files_of_all_sizes_are_read_back_unchanged() {
    let test = TestCluster::with_blocks_of(4 * MIB).await;
    for size in [0, 1, 512 * KIB, 4 * MIB, 8 * MIB, 10 * MIB + 1] {
        let content = bytes(size);
        let stored = test.put(&content, "/f").await.unwrap();
        let expected = Stored {
            size: size as u64,
            md5: md5(&content),
            under_replicated_blocks: 0,
        };
        assert_eq!(stored, expected);
        let stat = test.files.stat_file("/f").await.unwrap();
        assert_eq!((stat.size, stat.md5), (size as u64, md5(&content)));
        let blocks = test.cluster.blocks("/f");
        assert_eq!(blocks.len(), size.div_ceil(4 * MIB));
        // The MetaServers keep a small file until DataServers have it.
        assert!(
            blocks
                .iter()
                .all(|block| !block.content.is_empty() || test.cluster.replicas(block.id) == 3)
        );
        assert!(test.get("/f").await.unwrap() == content, "{size} bytes");
    }
}

#[tokio::test]
async fn the_servers_decide_the_block_size() {
    for block_size in [1, MIB, 3 * MIB, 8 * MIB] {
        let test = TestCluster::with_blocks_of(block_size).await;
        let content = bytes(if block_size == 1 { 3 } else { 9 * MIB });
        test.put(&content, "/f").await.unwrap();
        assert_eq!(
            test.cluster.blocks("/f").len(),
            content.len().div_ceil(block_size)
        );
        assert!(test.get("/f").await.unwrap() == content);
    }
}

#[tokio::test]
async fn an_overwrite_is_visible_only_when_it_is_complete() {
    let test = TestCluster::new().await;
    // The progress of a small file is reported only at its end.
    let old = bytes(100 * KIB);
    let new = bytes(300 * KIB);
    test.put(&old, "/f").await.unwrap();
    let before = test.cluster.blocks("/f");
    let source = test.local("source");
    fs::write(&source, &new).unwrap();
    let check_old_content = |_| assert_eq!(test.cluster.blocks("/f"), before);
    let content = Content::open(&source).await.unwrap();
    test.files.put(content, "/f", &check_old_content).await.unwrap();
    fs::remove_file(&source).unwrap();
    assert_ne!(test.cluster.blocks("/f"), before);
    assert!(test.get("/f").await.unwrap() == new);
    test.put(&[], "/f").await.unwrap();
    assert_eq!(test.get("/f").await.unwrap(), [0; 0]);
    assert_eq!(test.cluster.paths(), ["/f"]);
}

#[tokio::test]
async fn content_with_another_length_than_announced_is_refused() {
    let test = TestCluster::new().await;
    for (size, words) in [(200 * KIB, "shorter"), (64 * KIB, "longer"), (0, "longer")] {
        let source = Box::new(io::Cursor::new(bytes(100 * KIB)));
        let content = Content::new(source, Some(size as u64), "log");
        let error = test.files.put(content, "/f", &|_| ()).await.unwrap_err();
        assert!(
            error
                .to_string()
                .contains(&format!("log: the file became {words}")),
            "{error}"
        );
    }
    assert_eq!(test.cluster.paths(), [""; 0]);
    let kind = async |path: &Path| match Content::open(path).await {
        Err(TransferError::Local { source, .. }) => source.kind(),
        other => panic!("{other:?}"),
    };
    assert_eq!(kind(&test.local("no")).await, io::ErrorKind::NotFound);
    assert_eq!(kind(test.directory.path()).await, io::ErrorKind::IsADirectory);
    assert_eq!(kind(Path::new("/dev/null")).await, io::ErrorKind::InvalidInput);
}

#[tokio::test]
async fn a_local_file_keeps_its_permissions_and_its_time_there_and_back() {
    use std::os::unix::fs::PermissionsExt;
    let test = TestCluster::new().await;
    let local = test.local("f");
    let back = test.local("g");
    fs::write(&local, b"x").unwrap();
    fs::set_permissions(&local, fs::Permissions::from_mode(0o640)).unwrap();
    let time = std::time::UNIX_EPOCH + Duration::from_millis(1_234_567_890_123);
    fs::File::open(&local).unwrap().set_modified(time).unwrap();
    let content = Content::open(&local).await.unwrap();
    test.files.put(content, "/f", &|_| ()).await.unwrap();
    let node = test.cluster.node("/f");
    assert_eq!((node.mode, node.mtime_ms), (0o640, 1_234_567_890_123));
    test.files.get("/f", &back, &|_| ()).await.unwrap();
    let metadata = fs::metadata(&back).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o7777, 0o640);
    assert_eq!(metadata.modified().unwrap(), time);
}

#[tokio::test]
async fn a_write_can_name_the_version_that_it_replaces() {
    use minfs_proto::v1::Condition;
    let test = TestCluster::new().await;
    let put = async |condition| {
        let mut content = Content::new(Box::new(io::Cursor::new(b"x")), Some(1), "x");
        content.condition = Some(condition);
        test.files.put(content, "/f", &|_| ()).await
    };
    put(Condition::MISSING).await.unwrap();
    std::assert_matches!(
        put(Condition::MISSING).await,
        Err(TransferError::Meta(Error::AlreadyExists(_)))
    );
    let version = test.cluster.node("/f").version;
    put(Condition { version }).await.unwrap();
    let lost = put(Condition { version }).await.unwrap_err();
    std::assert_matches!(lost, TransferError::Meta(Error::FailedPrecondition(_)));
    assert_eq!(lost.reason(), Some(Reason::ConditionFailed));
}

// --- Reading ---

#[tokio::test]
async fn a_file_without_a_digest_is_read_as_unverified() {
    let test = TestCluster::new().await;
    let content = bytes(10);
    test.put(&content, "/f").await.unwrap();
    test.cluster.set_md5("/f", "");
    let fetched = test.files.get("/f", &test.local("f"), &|_| ()).await.unwrap();
    assert!(!fetched.verified);
    assert_eq!(fetched.md5, md5(&content));
    test.cluster.set_md5("/f", &md5(&content).to_uppercase());
    assert!(
        test.files
            .get("/f", &test.local("f"), &|_| ())
            .await
            .unwrap()
            .verified
    );
}

#[tokio::test]
async fn a_directory_is_refused() {
    let test = TestCluster::new().await;
    test.cluster.put("/d", Kind::Directory);
    let error = test.get("/d").await.unwrap_err();
    assert_eq!(error.to_string(), "is a directory: /d");
    std::assert_matches!(test.get("/x").await, Err(TransferError::Meta(Error::NotFound(_))));
}

#[tokio::test]
async fn an_earlier_version_is_read() {
    let test = TestCluster::with_blocks_of(BLOCK).await;
    let old = bytes(64 * KIB * 3);
    let new = bytes(10);
    test.put(&old, "/f").await.unwrap();
    let then = test.files.client().create_snapshot("then").await.unwrap();
    test.put(&new, "/f").await.unwrap();
    let files = Files::new(test.files.client().at(then), TransferOptions::default());
    files.get("/f", &test.local("f"), &|_| ()).await.unwrap();
    assert!(fs::read(test.local("f")).unwrap() == old);
}

#[tokio::test]
async fn a_local_write_error_leaves_no_file() {
    let test = TestCluster::new().await;
    test.put(&bytes(64 * KIB * 9), "/f").await.unwrap();
    let kind = |error| match error {
        TransferError::Local { source, .. } => source.kind(),
        other => panic!("{other}"),
    };
    let nowhere = test.local("no/f");
    let error = test.files.get("/f", &nowhere, &|_| ()).await.unwrap_err();
    assert_eq!(kind(error), io::ErrorKind::NotFound);
    // A device that is always full.
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let error = test
        .files
        .read_to("/f", full, Path::new("full"), &|_| ())
        .await
        .unwrap_err();
    assert_eq!(kind(error), io::ErrorKind::StorageFull);
    assert_eq!(test.names(), [""; 0]);
}
