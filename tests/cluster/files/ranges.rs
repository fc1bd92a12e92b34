//! A file is read piece by piece, as the S3 gateway does it: with readers that pause, damaged replicas and a DataServer that dies.

use std::os::unix::fs::FileExt;

use futures::{StreamExt, TryStreamExt};
use minfs_client::files::{Files, TransferOptions};

use crate::support::blocks::{DataServers, content, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};

const BLOCK: usize = 4 << 20;
const SIZE: usize = 3 * BLOCK + 1000;

#[tokio::test]
async fn each_byte_comes_once_whatever_happens_in_the_middle_of_a_block() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let mut data = DataServers::started(&cluster, 3).await;
    let files = Files::new(cluster.any_client().await, TransferOptions::default());
    let bytes = content(1, SIZE);
    put_bytes(&files, "/file", &bytes).await;
    let opened = files.open("/file").await.unwrap();

    // They are more than the blocks that may be in memory.
    let mut paused = Vec::new();
    for _ in 0..6 {
        let mut stream = files.stream(&opened, 0..SIZE as u64);
        let first = tokio::time::timeout(EVENTUALLY, stream.next())
            .await
            .expect("a reader that pauses delays nobody");
        paused.push(futures::stream::iter(first).chain(stream));
    }

    let first = &opened.blocks()[0];
    let n = data.at(&first.locations[0]);
    let replica = std::fs::File::options()
        .write(true)
        .open(&data.blocks(n)[&first.id])
        .unwrap();
    replica
        .write_all_at(&[!bytes[BLOCK / 2]], BLOCK as u64 / 2)
        .unwrap();
    for range in [
        0..1,
        0..SIZE,
        70_001..BLOCK,
        BLOCK - 1..BLOCK + 1,
        2 * BLOCK + 300_000..SIZE - 1,
        5..5,
    ] {
        let pieces: Vec<_> = files
            .stream(&opened, range.start as u64..range.end as u64)
            .try_collect()
            .await
            .unwrap();
        assert!(pieces.concat() == bytes[range.clone()], "{range:?}");
    }

    data.kill(n);
    for stream in paused {
        assert!(stream.try_collect::<Vec<_>>().await.unwrap().concat() == bytes);
    }
}
