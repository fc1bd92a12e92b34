//! Erasure coding in a secured cluster, for the Rust client and for clients of the old contract. `tests/hardware/disks.py` has the
//! other doors.

use std::time::Duration;

use minfs_client::Client;
use minfs_dataserver::testing;
use minfs_proto::admin::Right;
use minfs_proto::ids::BlockId;
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Mode, Role};

use crate::files::patched_files::file::{BLOCK, PatchedFile};
use crate::files::patched_files::{read_as_old_client, whole};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, connect, shared_turn};
use crate::support::wait::until;

const PATIENCE: Duration = Duration::from_secs(90);

/// Waits until so many bytes are coded, or more, and nothing else is left to do.
async fn until_coded(client: &Client, bytes: std::ops::RangeInclusive<u64>) {
    until("the blocks have their form", PATIENCE, async || {
        let progress = client.erasure_coding().await.ok()?.progress?;
        (bytes.contains(&progress.coded_bytes) && progress.waiting_bytes + progress.surplus_blocks == 0)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reader_bears_each_loss_of_two_shards() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        scheduler: "{ block_size: 1500000, erasure_delay: 0s, fsck_interval: 1s }",
        history: "{ keep: 0 }",
        ..Setup::with_nodes(1)
    });
    cluster.certify(&["ds-0", "ds-1", "ds-2", "ds-3", "ds-4", "ds-5"].map(|id| (Role::DataServer, id)));
    cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
    cluster.form().await;
    let client = cluster.any_client().await;
    cluster.add_user("legacy", "/", Right::Write).await;
    let mut data = DataServers::new(cluster.servers(), 6);
    let options = ["--legacy-networks", "127.0.0.0/8"];
    (0..6).for_each(|n| data.start_secured(n, &cluster, Mode::Required, &options));
    data.alive(&client, 6).await;

    let mut file = PatchedFile::put(&client, "/f", 6 * BLOCK - 7).await;
    let refused = client.set_erasure_coding("8+3".parse().ok()).await.unwrap_err();
    assert!(refused.to_string().contains("11 DataServers"), "{refused}");
    client.set_erasure_coding("4+2".parse().ok()).await.unwrap();
    until_coded(&client, file.bytes.len() as u64..=u64::MAX).await;
    until("only the shards are left", PATIENCE, async || {
        let stored = data.replicas();
        (stored.len() == 36 && stored.keys().all(|number| BlockId(*number).shard().is_some())).then_some(())
    })
    .await;
    let ring = client
        .locate("/f")
        .await
        .unwrap()
        .blocks
        .remove(0)
        .shards
        .unwrap()
        .locations;
    let ring = Vec::from_iter(ring.iter().map(|addr| data.at(addr)));
    file.write(&[(5, 10), (BLOCK + 70_000, 4096)]).await;

    // The shards rotate from block to block, so these are all 15 pairs.
    let old = address_for_old_clients(&cluster.servers());
    data.terminate(ring[0]).await;
    for other in [ring[1], ring[2], ring[3]] {
        data.terminate(other).await;
        data.alive(&client, 4).await;
        assert!(whole(&client, "/f").await == file.bytes);
        assert!(read_as_old_client(connect(&old), testing::peer, "/f").await == file.bytes);
        data.start_secured(other, &cluster, Mode::Required, &options);
        data.alive(&client, 5).await;
    }

    // A damaged shard is read around, reported and made again.
    data.start_secured(ring[0], &cluster, Mode::Required, &options);
    data.alive(&client, 6).await;
    let (_, path) = data.blocks(ring[0]).pop_first().unwrap();
    let good = std::fs::read(&path).unwrap();
    let mut damaged = good.clone();
    damaged[good.len() / 2] ^= 1;
    std::fs::write(&path, damaged).unwrap();
    assert!(whole(&client, "/f").await == file.bytes);
    until("the shard is rebuilt", PATIENCE, async || {
        (std::fs::read(&path).ok()? == good).then_some(())
    })
    .await;

    client.set_erasure_coding(None).await.unwrap();
    until_coded(&client, 0..=0).await;
    assert!(whole(&client, "/f").await == file.bytes);
}
