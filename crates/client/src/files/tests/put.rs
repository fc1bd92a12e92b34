//! Writing while DataServers fail.

use minfs_proto::blocks::MAX_INLINE_BYTES;

use super::*;

#[tokio::test]
async fn a_dead_first_data_server_is_skipped() {
    let test = TestCluster::with_short_timeouts().await;
    let dead = DeadAddress::new();
    test.cluster.state().data_servers[0] = dead.addr.clone();
    let content = bytes(64 * KIB * 6);
    let stored = test.put(&content, "/f").await.unwrap();
    assert_eq!(stored.under_replicated_blocks, 6);
    for block in test.cluster.blocks("/f") {
        assert_eq!(test.replicas(block.id), 2);
    }
    assert!(test.get("/f").await.unwrap() == content);
}

#[tokio::test]
async fn a_small_file_goes_to_the_metaservers_in_one_request() {
    let test = TestCluster::new(4 * MIB).await;
    test.cluster.state().takes_contents = true;
    for size in [0, 1, MAX_INLINE_BYTES] {
        let content = bytes(size);
        let stored = test.put(&content, "/f").await.unwrap();
        assert_eq!((stored.size, stored.md5), (size as u64, md5(&content)));
        assert!(test.get("/f").await.unwrap() == content);
    }
    assert_eq!(test.meta.asked().len(), 6);
    let on_data_servers = || {
        test.data
            .iter()
            .map(|server| server.blocks().len())
            .sum::<usize>()
    };
    assert_eq!(on_data_servers(), 0);
    let larger = bytes(MAX_INLINE_BYTES + 1);
    test.put(&larger, "/g").await.unwrap();
    assert_eq!(on_data_servers(), 3);
    assert!(test.get("/g").await.unwrap() == larger);
}

#[tokio::test]
async fn a_server_that_refuses_or_hangs_is_tried_last_from_then_on() {
    for fault in [DataFault::Refuse(Code::Internal), DataFault::Hang] {
        let test = TestCluster::with_short_timeouts().await;
        test.data[0].fail_writes([fault]);
        test.put(&bytes(1), "/a").await.unwrap();
        assert_eq!(test.data[0].written(), []);
        assert_eq!(test.data[1].written()[0].1, 2, "without the one that failed");
        test.put(&bytes(1), "/b").await.unwrap();
        assert_eq!(test.data[0].written(), [], "it is not the first again");
        assert_eq!(test.data[0].blocks().len(), 1, "but it gets its replica");
        assert_eq!(test.data[1].written()[1].1, 3);
    }
}

#[tokio::test]
async fn two_stored_replicas_are_enough_and_one_is_not() {
    let test = TestCluster::with_short_timeouts().await;
    let [a, b, c] = [0, 1, 2].map(|i| test.data[i].addr.clone());
    // The first server has stored the block and names one that failed: two of three have it.
    test.data[0].fail_writes([DataFault::Failed(vec![c.clone()])]);
    assert_eq!(
        test.put(&bytes(1), "/a").await.unwrap().under_replicated_blocks,
        1
    );
    assert_eq!(test.data[1].written(), []);
    // The first server names both others. The client sends the block to them itself; one success is enough.
    test.data[0].fail_writes([DataFault::Failed(vec![b.clone(), c.clone()])]);
    test.data[1].fail_writes([DataFault::Refuse(Code::Unavailable)]);
    assert_eq!(
        test.put(&bytes(1), "/b").await.unwrap().under_replicated_blocks,
        1
    );
    assert_eq!(test.replicas(test.cluster.blocks("/b")[0].id), 2);
    // Both refuse every attempt.
    for server in &test.data[1..] {
        server.fail_always(DataFault::Refuse(Code::Unavailable));
    }
    let error = test.put(&bytes(1), "/c").await.unwrap_err();
    let message = error.to_string();
    std::assert_matches!(error, TransferError::DataServers(_), "{message}");
    for part in [
        "is stored on 1 of 3 DataServers",
        "2 must store it",
        &b,
        &c,
        "told to refuse",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
    assert!(!message.contains(&a), "{message}");
    assert_eq!(test.cluster.paths(), ["/a", "/b"]);
}

#[tokio::test]
async fn a_block_that_was_not_forwarded_does_not_wait_for_the_server_that_still_hangs() {
    let test = TestCluster::new(4 * MIB).await;
    let others = [1, 2].map(|i| test.data[i].addr.clone());
    test.data[0].fail_writes([DataFault::Failed(others.to_vec())]);
    test.data[1].fail_always(DataFault::Hang);
    let content = bytes(1);
    let stored = tokio::time::timeout(TransferOptions::default().stall / 2, test.put(&content, "/f")).await;
    assert_eq!(stored.unwrap().unwrap().under_replicated_blocks, 1);
    assert_eq!(test.data[2].blocks().len(), 1);
}

#[tokio::test]
async fn one_replica_is_enough_with_replication_1() {
    let test = TestCluster::with_short_timeouts().await;
    test.cluster.state().replication = 1;
    let content = bytes(64 * KIB * 3);
    assert_eq!(test.put(&content, "/f").await.unwrap().under_replicated_blocks, 0);
    assert!(test.get("/f").await.unwrap() == content);
    test.data
        .iter()
        .for_each(|data| data.fail_always(DataFault::Refuse(Code::Internal)));
    assert!(test.put(&content, "/g").await.is_err());
}

#[tokio::test]
async fn two_replicas_are_required_even_when_the_cluster_has_few_data_servers() {
    let test = TestCluster::with_short_timeouts().await;
    test.cluster.state().min_write_replicas = 1;
    let addresses = test.cluster.state().data_servers.clone();
    test.cluster.state().data_servers.truncate(2);
    let stored = test.put(&bytes(1), "/f").await.unwrap();
    assert_eq!(stored.under_replicated_blocks, 1, "the third is repaired");
    test.cluster.state().data_servers.truncate(1);
    let error = test.put(&bytes(1), "/g").await.unwrap_err();
    assert!(error.to_string().contains("2 must store it"), "{error}");
    assert_eq!(test.cluster.paths(), ["/f"]);
    test.cluster.state().data_servers = addresses;
    assert_eq!(
        test.put(&bytes(1), "/g").await.unwrap().under_replicated_blocks,
        0
    );
}

#[tokio::test]
async fn the_block_is_sent_to_each_server_when_an_old_server_names_no_failed_replica() {
    let test = TestCluster::with_short_timeouts().await;
    test.data[0].becomes_old();
    test.data[0].fail_writes([DataFault::Unclear]);
    let stored = test.put(&bytes(1), "/f").await.unwrap();
    let block = test.cluster.blocks("/f")[0].id;
    assert_eq!((stored.under_replicated_blocks, test.replicas(block)), (1, 2));
    // An unknown name in the answer is treated the same way.
    test.data[0].fail_writes([DataFault::Failed(vec!["elsewhere:1".into()])]);
    test.put(&bytes(1), "/g").await.unwrap();
    assert_eq!(test.replicas(test.cluster.blocks("/g")[0].id), 2);
}

#[tokio::test]
async fn a_write_succeeds_when_the_servers_come_back_during_the_retries() {
    let test = TestCluster::with_short_timeouts().await;
    for server in &test.data {
        server.fail_writes([
            DataFault::Refuse(Code::Unavailable),
            DataFault::Refuse(Code::Unavailable),
        ]);
    }
    test.put(&bytes(1), "/f").await.unwrap();
}

#[tokio::test]
async fn a_failed_put_changes_nothing() {
    let test = TestCluster::with_short_timeouts().await;
    let old = bytes(1000);
    test.put(&old, "/f").await.unwrap();
    let finalized = test.meta.count("Finalize");
    for server in &test.data {
        server.fail_always(DataFault::Refuse(Code::ResourceExhausted));
    }
    for path in ["/f", "/g"] {
        let error = test.put(&bytes(64 * KIB * 5), path).await.unwrap_err();
        std::assert_matches!(error, TransferError::DataServers(_));
    }
    assert_eq!(test.meta.count("Finalize"), finalized);
    assert_eq!(test.cluster.paths(), ["/f"]);
    let error = test.put(&bytes(1), "/no/such/f").await.unwrap_err();
    std::assert_matches!(error, TransferError::Meta(Error::NotFound(_)));
    test.cluster.state().data_servers.clear();
    test.cluster.state().data_servers.push("ds:1".into());
    let error = test.put(&bytes(1), "/g").await.unwrap_err();
    std::assert_matches!(error, TransferError::Meta(Error::FailedPrecondition(_)));
    assert_eq!(test.files.stat_file("/f").await.unwrap().md5, md5(&old));
}

#[tokio::test]
async fn a_lost_answer_to_finalize_is_reported_as_unknown_outcome() {
    let mut test = TestCluster::with_short_timeouts().await;
    test.files.client = test.files.client.with_timeout(Duration::from_secs(3));
    test.meta.fail_rpc("Finalize", Fault::Lost);
    for content in [bytes(1), bytes(0)] {
        let error = test.put(&content, "/f").await.unwrap_err();
        std::assert_matches!(error, TransferError::Meta(Error::OutcomeUnknown(_)));
    }
}

#[tokio::test]
async fn a_pipe_is_written_whatever_its_length() {
    let mut test = TestCluster::with_short_timeouts().await;
    // Up to 16 KiB are read ahead. Larger content is written in parts of 1, 1, 2, 4 MiB.
    test.files.part = MIB as u64;
    for (size, allocations) in [
        (0, 1),
        (100, 1),
        (16 * KIB, 1),
        (500 * KIB, 1),
        (MIB, 1),
        (MIB + 1, 2),
        (3 * MIB, 3),
        (4 * MIB + 7, 4),
    ] {
        let before = test.meta.count("Allocate");
        let content = bytes(size);
        let source = Box::new(io::Cursor::new(content.clone()));
        let piped = Content::new(source, None, "pipe");
        let moved = AtomicI64::new(0);
        let progress = |bytes| {
            moved.fetch_add(bytes, Ordering::Relaxed);
        };
        let stored = test.files.put(piped, "/f", &progress).await.unwrap();
        assert_eq!((stored.size, stored.md5), (size as u64, md5(&content)));
        assert_eq!(moved.into_inner(), size as i64);
        assert_eq!(test.cluster.blocks("/f").len(), size.div_ceil(64 * KIB));
        assert!(test.get("/f").await.unwrap() == content, "{size} bytes");
        assert_eq!(test.meta.count("Allocate") - before, allocations, "{size} bytes");
    }
    // A smaller limit for files.
    test.cluster.state().max_file_size = 2 * MIB as u64;
    let endless = Content::new(Box::new(io::repeat(7)), None, "pipe");
    let error = test.files.put(endless, "/g", &|_| ()).await.unwrap_err();
    std::assert_matches!(error, TransferError::Meta(Error::InvalidArgument(_)));
    let piped = Content::new(Box::new(io::Cursor::new(bytes(2 * MIB - 1))), None, "pipe");
    test.files.put(piped, "/g", &|_| ()).await.unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_local_file_is_the_same_in_memory_and_on_the_disk() {
    use rustix::fs::{Advice, CWD, Mode, fadvise, mkfifoat};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    for length in [0, 1, 40_000, 64 << 10, (64 << 10) + 1] {
        fs::write(&path, bytes(length)).unwrap();
        let file = fs::File::open(&path).unwrap();
        file.sync_all().unwrap();
        // Test with the whole file, only its beginning, and none of it in the page cache.
        for kept in [1 << 20, 32 << 10, 0] {
            fadvise(&file, kept, None, Advice::DontNeed).unwrap();
            let mut content = Content::open(&path).await.unwrap();
            let mut read = Vec::new();
            io::copy(&mut content.source, &mut read).unwrap();
            assert!(read == bytes(length), "{length} bytes, {kept} in memory");
            assert_eq!(content.size, Some(length as u64));
            assert_eq!(content.attributes, attributes_of(&file.metadata().unwrap()));
        }
    }
    let pipe = dir.path().join("pipe");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let refused = Content::open(&pipe).await.unwrap_err().to_string();
    assert!(refused.contains("not a regular file"), "{refused}");
}
