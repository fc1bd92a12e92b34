//! The client's `Writer`, with real servers.

use std::io::SeekFrom;

use futures::TryStreamExt;
use minfs_client::files::{Files, TransferError, TransferOptions, WriteOptions, Writer, writes_given_up};
use minfs_client::proto::dfs::FileType;
use minfs_client::proto::v1::Condition;
use minfs_client::{Error, Quota, Reason, Target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncSeekExt, AsyncWriteExt};

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};

const BLOCK: usize = 100_000;

/// More than a writer holds without a size.
const LARGE: usize = (16 << 20) + 5;

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_writes_in_any_order_and_commits_all_or_nothing() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup {
        scheduler: "{ block_size: 100000 }",
        ..Setup::unreplicated()
    })
    .await;
    let _data_servers = DataServers::started(&cluster, 1).await;
    let client = cluster.any_client().await;
    let options = TransferOptions {
        jobs: 2,
        ..TransferOptions::default()
    };
    let files = Files::new(client, options);
    futures::future::join_all((0..4).map(|seed| random_writes_match_a_model(&files, seed))).await;
    shutdown_commits_a_stream(&files).await;
    a_dropped_or_failed_writer_leaves_nothing(&files).await;
    a_conflict_is_an_error(&files).await;
    readers_see_the_last_commit_of_concurrent_puts(&files).await;
    let in_turn = one_task_writes_more_files_than_there_are_permits(&files);
    tokio::time::timeout(EVENTUALLY, in_turn).await.unwrap();
}

async fn read(files: &Files, path: &str) -> Vec<u8> {
    let opened = files.open(path).await.unwrap();
    assert!(!opened.needs_rewrite(), "{path} has uneven blocks");
    let pieces = files.stream(&opened, 0..opened.node().size);
    pieces.try_collect::<Vec<_>>().await.unwrap().concat()
}

async fn create(files: &Files, path: &str, size: Option<usize>) -> Writer {
    let options = WriteOptions {
        size: size.map(|size| size as u64),
        ..WriteOptions::default()
    };
    files.create(path, options).await.unwrap()
}

async fn is_missing(files: &Files, path: &str) -> bool {
    matches!(files.stat_file(path).await, Err(Error::NotFound(_)))
}

/// An offset or a length. Most are at an edge: of a block, of inline content, or of the file.
fn number(random: &mut StdRng, size: usize) -> usize {
    let edge = match random.random_range(0..6) {
        0 => 0,
        1 => 16 << 10,
        2 => size.min(6 * BLOCK),
        3 => random.random_range(0..4 * BLOCK),
        _ => random.random_range(1..5) * BLOCK,
    };
    (edge + random.random_range(0..3)).saturating_sub(1)
}

async fn random_writes_match_a_model(files: &Files, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = Vec::new();
    let path = format!("/model-{seed}");
    for round in 0..25 {
        // With a hint, right or wrong, bytes are sent early. Later writes then land behind them.
        let options = WriteOptions {
            size: random.random_bool(0.7).then(|| number(&mut random, 0) as u64),
            ..WriteOptions::default()
        };
        let is_new = round % 3 == 0;
        let mut writer = if is_new {
            files.create(&path, options).await.unwrap()
        } else {
            files.edit(&path, options).await.unwrap()
        };
        model.truncate(if is_new { 0 } else { model.len() });
        let mut end = 0;
        for _ in 0..random.random_range(0..6) {
            let at = number(&mut random, model.len());
            let length = number(&mut random, 1);
            if random.random_bool(0.25) {
                writer.set_len(at as u64).await.unwrap();
                model.resize(at, 0);
                continue;
            }
            let at = if random.random_bool(0.3) { end } else { at };
            let bytes = content(random.random(), length);
            writer.write_at(at as u64, &bytes).await.unwrap();
            if length > 0 {
                end = at + length;
                model.resize(model.len().max(end), 0);
                model[at..end].copy_from_slice(&bytes);
            }
        }
        assert_eq!(writer.size(), model.len() as u64);
        let committed = writer.commit().await.unwrap();
        let node = files.stat_file(&path).await.unwrap();
        assert_eq!((committed.size, committed.version), (node.size, node.version));
        assert_eq!(committed.md5, is_new.then_some(node.md5));
        assert!(read(files, &path).await == model, "seed {seed}, round {round}");
    }
}

async fn shutdown_commits_a_stream(files: &Files) {
    let mut bytes = content(1, LARGE);
    files.client().create("/d", FileType::Directory).await.unwrap();
    let target = Target {
        directory: files.client().stat("/d").await.unwrap().inode,
        path: "stream".to_owned(),
    };
    let mut writer = files
        .create(target.clone(), WriteOptions::default())
        .await
        .unwrap();
    tokio::io::copy(&mut &bytes[..], &mut writer).await.unwrap();
    assert!(is_missing(files, "/d/stream").await, "a flush commits nothing");
    writer.shutdown().await.unwrap();
    assert!(read(files, "/d/stream").await == bytes);
    writer.write_all(b"late").await.unwrap_err();
    assert_eq!(writer.commit().await.unwrap().size, LARGE as u64);

    let before = files.open("/d/stream").await.unwrap();
    let mut writer = files.edit(target, WriteOptions::default()).await.unwrap();
    writer.write_all(b"first").await.unwrap();
    writer.seek(SeekFrom::End(-1)).await.unwrap();
    writer.write_all(b"last").await.unwrap();
    tokio::spawn(writer.commit()).await.unwrap().unwrap();
    bytes[..5].copy_from_slice(b"first");
    bytes.splice(LARGE - 1.., *b"last");
    assert!(read(files, "/d/stream").await == bytes);
    let after = files.open("/d/stream").await.unwrap();
    let pairs = before.blocks().iter().zip(after.blocks());
    assert_eq!(pairs.filter(|(old, new)| old.id != new.id).count(), 2);
}

async fn a_dropped_or_failed_writer_leaves_nothing(files: &Files) {
    let client = files.client();
    let size = 5 * BLOCK;
    client.create("/q", FileType::Directory).await.unwrap();
    let quota = Quota {
        bytes: Some(size as u64),
        files: None,
    };
    client.set_quota("/q", quota).await.unwrap();
    let whole_quota = || WriteOptions {
        size: Some(size as u64),
        ..WriteOptions::default()
    };
    let mut writer = files.create("/q/f", whole_quota()).await.unwrap();
    writer.write_at(0, &content(2, size)).await.unwrap();
    let refused = files.create("/q/g", whole_quota()).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::QuotaExceeded));
    drop(writer);
    writes_given_up().await;
    assert!(is_missing(files, "/q/f").await);

    // The open write is gone, or it would hold the quota.
    let mut writer = files.create("/q/g", whole_quota()).await.unwrap();
    let impossible = writer.write_at(u64::MAX - 1, b"abc").await.unwrap_err();
    std::assert_matches!(impossible, TransferError::Meta(Error::InvalidArgument(_)));
    let refused = writer.write_at(0, &content(3, 2 * size)).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::QuotaExceeded));
    writer.commit().await.unwrap_err();
    assert!(is_missing(files, "/q/g").await);
}

async fn readers_see_the_last_commit_of_concurrent_puts(files: &Files) {
    let contents = [5, 6, 7].map(|seed| content(seed, 4 * BLOCK));
    let mut writers = Vec::new();
    for bytes in &contents {
        let mut writer = create(files, "/shared", Some(bytes.len())).await;
        writer.write_all(bytes).await.unwrap();
        writer.flush().await.unwrap();
        writers.push(writer);
    }
    for bytes in [&contents[2], &contents[1]] {
        writers.pop().unwrap().commit().await.unwrap();
        assert!(read(files, "/shared").await == *bytes);
    }
    drop(writers);
    writes_given_up().await;
    assert!(read(files, "/shared").await == contents[1]);
}

async fn a_conflict_is_an_error(files: &Files) {
    let version = create(files, "/c", None).await.commit().await.unwrap().version;
    let mut first = files.edit("/c", WriteOptions::default()).await.unwrap();
    let mut second = files.edit("/c", WriteOptions::default()).await.unwrap();
    first.write_at(0, b"first").await.unwrap();
    second.write_at(0, b"second").await.unwrap();
    first.commit().await.unwrap();
    std::assert_matches!(second.commit().await, Err(TransferError::Changed(_)));
    let options = WriteOptions {
        condition: Some(Condition { version }),
        ..WriteOptions::default()
    };
    let stale = files.create("/c", options).await.unwrap().commit().await;
    assert_eq!(stale.unwrap_err().reason(), Some(Reason::ConditionFailed));
    assert_eq!(read(files, "/c").await, b"first");
}

async fn one_task_writes_more_files_than_there_are_permits(files: &Files) {
    let bytes = content(4, 4 * BLOCK);
    let mut writers = Vec::new();
    for n in 0..5 {
        writers.push(create(files, &format!("/turn-{n}"), Some(bytes.len())).await);
    }
    for piece in bytes.chunks(BLOCK * 2 / 3) {
        for writer in &mut writers {
            writer.write_all(piece).await.unwrap();
        }
    }
    for (n, writer) in writers.into_iter().enumerate() {
        writer.commit().await.unwrap();
        assert!(read(files, &format!("/turn-{n}")).await == bytes);
    }
}
