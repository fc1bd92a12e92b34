//! Blocks whose writer has sent no checksum, as the Java SDK writes them.

use minfs_dataserver::testing::{metadata, peer, write};
use minfs_proto::admin::CheckFilesRequest;
use tonic::Code;

use super::setup;
use super::site::{Site, until_sealed};
use crate::support::blocks::{content, read_block};
use crate::support::cluster::{EVENTUALLY, shared_turn};
use crate::support::link::Way;
use crate::support::minfs::{done, ended, got, minfs};
use crate::support::wait::until;
use crate::written_blocks::OldWrite;

#[tokio::test(flavor = "multi_thread")]
async fn they_are_sealed_and_an_old_client_then_gets_no_wrong_replica() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let mut blocks = Vec::new();
    for size in [1000, 400_000] {
        let (path, bytes) = (format!("/{size}"), content(1, size));
        let old = OldWrite::begin(&site.cluster, 0, &path, size).await;
        assert_eq!(old.send(&bytes).await, Ok(true));
        old.finalize(&bytes).await.unwrap();
        blocks.push((old.block, path.clone(), bytes));
    }
    until_sealed(&site.client).await;
    for (_, path, bytes) in &blocks {
        assert_eq!(
            site.client.locate(path).await.unwrap().blocks[0].crc32c,
            Some(crc32c::crc32c(bytes))
        );
    }

    site.plant(|_, position| position < 2).await;
    for (block, _, bytes) in blocks {
        let mut served = 0;
        for addr in &block.locations {
            match read_block(addr, block.block_id).await {
                Ok(read) => {
                    assert!(read == bytes, "{addr} sends wrong bytes");
                    served += 1;
                }
                Err(arrived) => assert!(arrived.is_empty(), "{addr} sends wrong bytes first"),
            }
        }
        assert!(served >= 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_differ_stay_unsealed_until_the_checksum_of_their_file_decides() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let (right, wrong, servers) = (content(1, 400_000), content(2, 400_000), site.cluster.servers());
    let old = OldWrite::begin(&site.cluster, 0, "/f", right.len()).await;
    // The majority is wrong.
    for (addr, bytes) in old.block.locations.iter().zip([&wrong, &right, &wrong]) {
        assert!(
            write(&peer(addr), metadata(old.block.block_id, &[addr]), bytes)
                .await
                .unwrap()
                .success
        );
    }
    old.finalize(&right).await.unwrap();
    site.cluster.logged(0, "differ: run `minfs fsck --deep`").await;
    let counts = site
        .client
        .check_files(CheckFilesRequest::default())
        .await
        .unwrap()
        .counts
        .unwrap();
    assert_eq!(counts.unsealed_blocks, 1);
    let read = ended(
        minfs(
            &servers,
            &["get", "/f", &site.cluster.dir().join("got").to_string_lossy()],
        )
        .spawn()
        .unwrap(),
        "get",
    );
    assert!(!read.status.success() || std::fs::read(site.cluster.dir().join("got")).unwrap() == right);

    let deep = ended(minfs(&servers, &["fsck", "--deep"]).spawn().unwrap(), "fsck");
    assert!(
        String::from_utf8_lossy(&deep.stdout).contains("/f: can be read, but"),
        "{deep:?}"
    );
    site.data.healthy(&site.client, EVENTUALLY).await;
    until("the block is sealed", 3 * EVENTUALLY, async || {
        site.client.locate("/f").await.unwrap().blocks[0].crc32c
    })
    .await;
    done(&servers, &["fsck", "--deep"]);
    assert!(got(&servers, "/f") == right);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_fails_if_a_bit_flips_while_a_data_server_forwards_it() {
    let _turn = shared_turn();
    let site = Site::start(setup(), None).await;
    let bytes = content(1, 400_000);
    let old = OldWrite::begin(&site.cluster, 0, "/f", bytes.len()).await;
    let last = site
        .links
        .iter()
        .position(|link| link.addr == old.block.locations[2]);
    site.flip(&[last.unwrap()], Way::In);
    assert_eq!(old.send(&bytes).await, Err(Code::DataLoss));

    site.flip(&[], Way::In);
    assert_eq!(old.send(&bytes).await, Ok(true));
    old.finalize(&bytes).await.unwrap();
    until_sealed(&site.client).await;
}
