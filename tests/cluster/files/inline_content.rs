//! Small files, whose content the MetaServers take. They can be read while every DataServer and the leader are dead, and
//! DataServers get them as soon as they are there.

use minfs_client::files::{Files, TransferOptions};

use crate::support::blocks::{DataServers, content, impatient, put_bytes, read_block};
use crate::support::cluster::{Cluster, EVENTUALLY, shared_turn};
use crate::support::requests;
use crate::support::wait::until;

/// From one byte to the largest content that a MetaServer takes.
const SIZES: [usize; 4] = [1, 700, 4096, minfs_proto::blocks::MAX_INLINE_BYTES];

/// Reads a file as the first clients do: from the first DataServer that a MetaServer names.
async fn read_by_old_client(cluster: &Cluster, path: &str) -> Vec<u8> {
    let request = requests::locations(path, 0);
    let mut server = cluster.raw(cluster.running()[0]);
    let located = server.get_block_locations(request).await.unwrap().into_inner();
    let [block] = &located.block_locations[..] else {
        panic!("{located:?}");
    };
    read_block(&block.locations[0], block.block_id).await.unwrap()
}

async fn assert_readable(files: &Files, written: &[(String, Vec<u8>)]) {
    for (path, bytes) in written {
        let local = tempfile::NamedTempFile::new().unwrap();
        files.get(path, local.path(), &|_| ()).await.unwrap();
        assert!(std::fs::read(local.path()).unwrap() == *bytes, "{path}");
    }
}

#[tokio::test]
async fn contents_outlive_the_leader_and_reach_data_servers() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(impatient()).await;
    let mut data = DataServers::started(&cluster, 3).await;
    let leader = cluster.leader().await;
    let files = Files::new(cluster.any_client().await, TransferOptions::default());
    let client = files.client();

    let mut written = Vec::new();
    for (n, size) in SIZES.into_iter().enumerate() {
        let path = format!("/before-{n}");
        let bytes = content(n as u64, size);
        put_bytes(&files, &path, &bytes).await;
        // At once: it waits until DataServers have the block.
        assert!(read_by_old_client(&cluster, &path).await == bytes, "{path}");
        written.push((path, bytes));
    }

    (0..3).for_each(|n| data.kill(n));
    for (n, size) in SIZES.into_iter().enumerate() {
        let path = format!("/without-{n}");
        let bytes = content(100 + n as u64, size);
        put_bytes(&files, &path, &bytes).await;
        written.push((path, bytes));
    }
    cluster.kill(leader);
    assert_readable(&files, &written).await;

    (0..3).for_each(|n| data.start(n));
    data.alive(client, 3).await;
    data.healthy(client, 3 * EVENTUALLY).await;
    let replicas = until("every DataServer has every block", EVENTUALLY, async || {
        let replicas = data.replicas();
        let is_whole = replicas.len() == written.len() && replicas.values().all(|on| on.len() == 3);
        is_whole.then_some(replicas)
    });
    replicas.await;
    for (path, bytes) in &written {
        assert!(read_by_old_client(&cluster, path).await == *bytes, "{path}");
    }
    cluster.start(leader);
    cluster.level().await;
}
