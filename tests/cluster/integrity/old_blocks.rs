//! Blocks whose writer has sent no checksum, as the Java SDK writes them.

use minfs_client::Operation;
use minfs_client::files::{Files, TransferOptions};
use tonic::Code;

use super::disputes::store_at;
use super::setup;
use super::site::{SERVERS, Site, until_sealed};
use crate::contract::written_blocks::OldWrite;
use crate::support::blocks::{content, read_block};
use crate::support::cluster::{EVENTUALLY, Setup, shared_turn};
use crate::support::link::Way;
use crate::support::minfs::{ended, got, minfs};
use crate::support::wait::until;

#[tokio::test(flavor = "multi_thread")]
async fn they_are_sealed_and_an_old_client_then_gets_no_wrong_replica() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let mut blocks = Vec::new();
    for size in [1000, 400_000] {
        let path = format!("/{size}");
        let bytes = content(1, size);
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

#[tokio::test(flavor = "multi_thread")]
async fn the_checksum_of_a_file_overrules_its_unsealed_replicas() {
    const BLOCK: usize = 100_000;
    let _turn = shared_turn();
    let mut site = Site::start(
        Setup {
            scheduler: "{ block_size: 100000, fsck_interval: 1s }",
            ..setup()
        },
        None,
    )
    .await;
    // The numbers of the blocks of each file, and of the wrong replicas of its last block.
    let cases = [(1, 2), (3, 2), (1, 3), (3, 3)];
    let mut finalizes = Vec::new();
    for (count, wrong) in cases {
        let path = format!("/{count}-{wrong}");
        let bytes = content(1, count * BLOCK);
        let (_, mut finalize) = store_at(&site, &path, &bytes, &Vec::from_iter(wrong..3)).await;
        finalize.crc32c = Some(crc32c::crc32c(&bytes));
        finalizes.push(Operation::Finalize(finalize));
    }
    // As after an upgrade, the blocks are older than the leader, and not sealed.
    site.stop();
    for finalize in finalizes {
        site.client.change(finalize).await.unwrap();
    }
    site.cluster.kill(0);
    site.cluster.start(0);
    (0..SERVERS).for_each(|n| site.start_data_server(n));
    site.cluster
        .logged(0, "does not match its checksum: run `minfs fsck --deep`")
        .await;
    let sealed = async |path: &str| {
        site.client
            .locate(path)
            .await
            .unwrap()
            .blocks
            .pop()
            .unwrap()
            .crc32c
    };
    for (count, wrong) in &cases[..2] {
        let path = format!("/{count}-{wrong}");
        let bytes = content(1, count * BLOCK);
        let found = until("it is sealed", 3 * EVENTUALLY, async || sealed(&path).await).await;
        assert_eq!(found, crc32c::crc32c(&bytes[bytes.len() - BLOCK..]), "{path}");
    }
    assert_eq!([sealed("/1-3").await, sealed("/3-3").await], [None; 2]);
    // No reader gets a part of the damaged file, until an operator asks for what is left of it.
    let files = Files::new(site.client.clone(), TransferOptions::default());
    let last_byte = async || {
        files
            .open("/3-3")
            .await
            .unwrap()
            .read_at(3 * BLOCK as u64 - 1, 1)
            .await
    };
    until("it is disputed", EVENTUALLY, async || last_byte().await.err()).await;
    let trusted = minfs(
        &site.cluster.servers(),
        &["fsck", "--deep", "--trust", "ds-0", "/3-3"],
    )
    .spawn();
    assert_eq!(ended(trusted.unwrap(), "fsck").status.code(), Some(10));
    last_byte().await.unwrap();
    assert!(got(&site.cluster.servers(), "/3-2") == content(1, 3 * BLOCK));
}
