//! Reading while DataServers fail.

use super::*;

#[tokio::test]
async fn another_replica_is_read_when_one_fails() {
    for fault in [
        DataFault::Refuse(Code::NotFound),
        DataFault::Refuse(Code::Internal),
        DataFault::Short,
        DataFault::Long,
        DataFault::Hang,
    ] {
        let test = TestCluster::with_short_timeouts().await;
        let content = bytes(64 * KIB * 4 - 1);
        test.put(&content, "/f").await.unwrap();
        test.data[0].fail_reads([fault.clone(), fault.clone(), fault.clone()]);
        assert!(test.get("/f").await.unwrap() == content, "{fault:?}");
    }
}

#[tokio::test]
async fn a_dead_replica_is_tried_once_and_the_others_are_read() {
    let test = TestCluster::with_short_timeouts().await;
    let content = bytes(64 * KIB * 12);
    test.put(&content, "/f").await.unwrap();
    let dead = DeadAddress::new();
    let mut blocks = test.cluster.blocks("/f");
    for block in &mut blocks {
        block.locations.retain(|addr| *addr != test.data[0].addr);
        block.locations.insert(0, dead.addr.clone());
    }
    test.cluster.set_blocks("/f", blocks);
    assert!(test.get("/f").await.unwrap() == content);
    assert!(test.data[0].read().is_empty());
}

#[tokio::test]
async fn the_error_names_a_block_without_a_readable_replica() {
    let test = TestCluster::with_short_timeouts().await;
    test.put(&bytes(64 * KIB * 3), "/f").await.unwrap();
    let block = test.cluster.blocks("/f")[1].id;
    test.data[0].forget(block);
    test.data[1].fail_always(DataFault::Short);
    test.data[2].fail_always(DataFault::Refuse(Code::Unavailable));
    let error = test.get("/f").await.unwrap_err();
    let message = error.to_string();
    std::assert_matches!(error, TransferError::DataServers(_), "{message}");
    for part in [
        format!("/f: block {block} cannot be read"),
        format!("{}: the DataServer does not have it", test.data[0].addr),
        format!(
            "{}: block {block} has 65535 bytes instead of 65536",
            test.data[1].addr
        ),
        format!("{}: told to refuse", test.data[2].addr),
    ] {
        assert!(message.contains(&part), "{part}: {message}");
    }
}

#[tokio::test]
async fn damaged_content_does_not_replace_the_local_file() {
    let test = TestCluster::with_short_timeouts().await;
    let content = bytes(64 * KIB);
    test.put(&content, "/f").await.unwrap();
    let local = test.local("mine");
    fs::write(&local, b"before").unwrap();
    for server in &test.data {
        server.fail_reads([DataFault::Altered]);
    }
    let error = test.files.get("/f", &local, &|_| ()).await.unwrap_err();
    let altered = [&[content[0] ^ 1], &content[1..]].concat();
    let [found, expected] = [&altered, &content].map(|bytes| crc32c::crc32c(bytes));
    let expected = format!("/f: damaged: CRC-32C {found:08x} instead of {expected:08x}");
    assert_eq!(error.to_string(), expected);
    assert_eq!(
        (fs::read(&local).unwrap(), test.names()),
        (b"before".to_vec(), vec!["mine".into()])
    );
}

#[tokio::test]
async fn a_file_that_changes_during_the_download_is_downloaded_again() {
    let test = TestCluster::with_short_timeouts().await;
    let old = bytes(64 * KIB * 3);
    let new = bytes(64 * KIB * 4);
    test.put(&new, "/g").await.unwrap();
    test.put(&old, "/f").await.unwrap();
    let gone: Vec<u64> = test.cluster.blocks("/f").iter().map(|block| block.id).collect();
    let digest = md5(&new);
    let overwritten = Mutex::new(false);
    let overwrite = |bytes: i64| {
        let mut overwritten = overwritten.lock().unwrap();
        if bytes > 0 && !std::mem::replace(&mut *overwritten, true) {
            // The blocks that would be read next are deleted.
            for block in &gone {
                test.data.iter().for_each(|server| server.forget(*block));
            }
            test.cluster.set_blocks("/f", test.cluster.blocks("/g"));
            test.cluster.set_size("/f", new.len() as u64, &digest);
        }
    };
    let files = with_one_job(&test.files);
    files.get("/f", &test.local("f"), &overwrite).await.unwrap();
    assert!(fs::read(test.local("f")).unwrap() == new);
    assert_eq!(test.names(), ["f"]);
}

#[tokio::test]
async fn a_file_that_changes_again_is_reported_as_changed() {
    let test = TestCluster::with_short_timeouts().await;
    let change = |bytes: i64| {
        if bytes > 0 {
            let blocks = test.cluster.blocks("/f");
            for server in &test.data {
                server.forget(blocks[1].id);
            }
            test.cluster.set_blocks("/f", blocks);
        }
    };
    let files = with_one_job(&test.files);
    test.put(&bytes(64 * KIB * 3), "/f").await.unwrap();
    let error = files.get("/f", &test.local("f"), &change).await.unwrap_err();
    std::assert_matches!(error, TransferError::Changed(_));
    test.put(&bytes(64 * KIB * 3), "/f").await.unwrap();
    let error = files
        .read_to("/f", io::sink(), Path::new("sink"), &change)
        .await
        .unwrap_err();
    std::assert_matches!(error, TransferError::Changed(_));
    assert_eq!(test.names(), [""; 0]);
}

#[tokio::test]
async fn a_range_is_cut_from_the_whole_block_that_an_old_data_server_sends() {
    let test = TestCluster::new(MIB).await;
    let content = bytes(2 * MIB + 100 * KIB);
    test.put(&content, "/f").await.unwrap();
    test.data.iter().for_each(DataServer::becomes_old);
    // These MetaServers ignore the range, too.
    let opened = test
        .files
        .open_range("/f", (2 << 20..3 << 20).into())
        .await
        .unwrap();
    test.data[0].fail_reads([DataFault::Short]);
    for (offset, length) in [
        (0, 10),
        (70_000, 4096),
        (MIB - 1, 2),
        (5, 2 * MIB),
        (2 * MIB + 9, 70_000),
    ] {
        let read = opened.read_at(offset as u64, length).await.unwrap();
        assert!(read == content[offset..offset + length], "{offset}, {length}");
    }
}

#[tokio::test]
async fn the_block_of_an_old_data_server_must_match_its_writers_checksum() {
    let test = TestCluster::with_short_timeouts().await;
    let content = bytes(60 * KIB);
    test.put(&content, "/f").await.unwrap();
    test.data.iter().for_each(DataServer::becomes_old);
    let mut block = test.files.client().locate("/f").await.unwrap().blocks.remove(0);
    for flipped in [0, 1] {
        block.crc32c = Some(crc32c::crc32c(&content) ^ flipped);
        let loaded = Arc::new(test.files.clone()).load(block.clone()).await;
        assert_eq!(loaded.is_ok(), flipped == 0);
    }
}

#[tokio::test]
async fn each_way_to_read_a_whole_file_compares_its_checksum() {
    let test = TestCluster::with_short_timeouts().await;
    test.put(&bytes(64 * KIB * 3), "/f").await.unwrap();
    test.data
        .iter()
        .for_each(|server| server.fail_always(DataFault::Altered));
    let mut opened = test.files.open("/f").await.unwrap();
    let error = opened.read_at(0, usize::MAX).await.unwrap_err();
    std::assert_matches!(error, TransferError::Damaged(_));
    let error = tokio::io::copy(&mut opened, &mut tokio::io::sink())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

#[tokio::test]
async fn extents_are_read_from_old_data_servers_with_one_permit() {
    use minfs_proto::ids::PATCHED_FROM;
    use minfs_proto::v1::{Block, Extent};

    let test = TestCluster::new(MIB).await;
    let content = bytes(2 * MIB);
    test.put(&content, "/f").await.unwrap();
    test.data.iter().for_each(DataServer::becomes_old);
    let stored = test.files.client.locate("/f").await.unwrap().blocks;
    let mut extents = Vec::new();
    let mut expected = vec![0; MIB];
    for (offset, length, from) in [(10, 400_000, MIB + 5), (400_010, 7, 0), (500_000, 300_000, 100)] {
        expected[offset..offset + length].copy_from_slice(&content[from..from + length]);
        extents.push(Extent {
            offset: offset as u64,
            length: length as u64,
            stored: Some(stored[from / MIB].clone()),
            stored_offset: (from % MIB) as u64,
        });
    }
    let patched = Block {
        id: PATCHED_FROM,
        size: MIB as u64,
        extents,
        ..Block::default()
    };
    let files = with_one_job(&test.files);
    assert!(files.read_block(&patched, 3..u64::MAX).await.unwrap() == expected[3..]);
}

fn with_one_job(files: &Files) -> Files {
    let options = TransferOptions {
        jobs: 1,
        ..files.options.clone()
    };
    Files::new(files.client.clone(), options)
}
