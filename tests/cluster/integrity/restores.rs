//! What is called sound can be read, and an undo never makes a file worse.

use std::fs;

use super::setup;
use super::site::Site;
use crate::support::blocks::content;
use crate::support::cluster::{EVENTUALLY, shared_turn};
use crate::support::minfs::{ended, got, minfs, put};

use crate::support::wait::until;

#[tokio::test(flavor = "multi_thread")]
async fn a_version_without_content_does_not_replace_a_readable_file() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let (servers, local) = (site.cluster.servers(), site.cluster.dir().join("local"));
    let mut blocks = Vec::new();
    for seed in [1, 2] {
        fs::write(&local, content(seed, 400_000)).unwrap();
        put(&servers, &local, "/f");
        blocks.push(site.client.locate("/f").await.unwrap().blocks[0].id);
    }
    site.data.healthy(&site.client, EVENTUALLY).await;
    for n in 0..site.data.len() {
        site.data
            .blocks(n)
            .get(&blocks[0])
            .into_iter()
            .for_each(|file| fs::remove_file(file).unwrap());
    }
    until("the leader knows of the loss", EVENTUALLY, async || {
        let servers = site.client.upkeep().await.unwrap().data_servers;
        (servers.iter().map(|server| server.blocks).sum::<u64>() == 3).then_some(())
    })
    .await;

    let restored = ended(minfs(&servers, &["restore", "/f"]).spawn().unwrap(), "restore");
    let said = String::from_utf8_lossy(&restored.stderr);
    assert!(
        !restored.status.success() && said.contains("so the file is kept"),
        "{restored:?}"
    );
    assert!(got(&servers, "/f") == content(2, 400_000));
}
