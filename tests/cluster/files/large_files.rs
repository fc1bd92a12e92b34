//! Files with more blocks than one answer has.

use futures::TryStreamExt;
use minfs_client::Operation;
use minfs_client::files::{Files, Opened, TransferOptions};
use minfs_proto::blocks::PAGE_BLOCKS;
use minfs_proto::dfs::{FileType, GetNodeInfoRequest, GetReplicationInfoRequest};
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::{LocateRequest, Put, Replace};
use tonic::Code;

use crate::support::blocks::{DataServers, content};
use crate::support::claims::{claim, repeat};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::memory::{Memory, memory};
use crate::support::minfs::{done, ended, got, minfs};
use crate::support::requests;
use crate::support::wait::until;

pub async fn one_node() -> (Cluster, DataServers) {
    let setup = Setup {
        server: "{ request_timeout: 60s }",
        cluster: "{ default_replication: 1, max_file_size: 1125899906842624 }",
        ..Setup::with_nodes(1)
    };
    let cluster = Cluster::formed(setup).await;
    let data_servers = DataServers::started(&cluster, 1).await;
    (cluster, data_servers)
}

async fn read(files: &Files, opened: &Opened, range: std::ops::Range<u64>) -> Vec<u8> {
    let pieces: Vec<_> = files.stream(opened, range).try_collect().await.unwrap();
    pieces.concat()
}

#[tokio::test]
async fn a_file_of_625_tib_is_read_in_pages_checked_and_deleted() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = one_node().await;
    let client = cluster.any_client().await;
    let servers = cluster.servers();
    claim(&client, "/a", 64 << 30).await;
    repeat(&client, "/a", 1000, "/b").await;
    repeat(&client, "/b", 10, "/c").await;

    // Who knows no pages gets all blocks or none.
    let locate = async |path: &str| {
        let request = LocateRequest {
            target: Some(path.into()),
            ..LocateRequest::default()
        };
        FileSystemClient::new(cluster.channel(0)).locate(request).await
    };
    assert_eq!(locate("/a").await.unwrap().into_inner().blocks.len(), 16_384);
    let mut old = cluster.raw(0);
    let path = || "/c".to_owned();
    let blocks = requests::locations(&path(), 0);
    for refused in [
        locate("/c").await.map(drop),
        old.get_block_locations(blocks).await.map(drop),
        old.get_node_info(GetNodeInfoRequest { path: path() })
            .await
            .map(drop),
        old.get_replication_info(GetReplicationInfoRequest { path: path() })
            .await
            .map(drop),
    ] {
        assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    }
    let all = old
        .get_replication_info(GetReplicationInfoRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (all.total_files, all.files.len(), all.files[0].blocks.len()),
        (3, 1, 16_384)
    );

    let files = Files::new(client.clone(), TransferOptions::default());
    assert_eq!(files.open("/a").await.unwrap().blocks().len(), 16_384);
    let opened = files.open_paged("/c").await.unwrap();
    assert_eq!(opened.blocks().len(), PAGE_BLOCKS);
    let blocks = opened.whole_blocks(&((600 << 40)..(625 << 40))).await.unwrap();
    assert_eq!(blocks, Some((600 << 18)..(625 << 18)));
    assert_eq!(
        opened
            .whole_blocks(&((600 << 40) + 1..(625 << 40)))
            .await
            .unwrap(),
        None
    );

    let cat = ended(minfs(&servers, &["cat", "/c"]).spawn().unwrap(), "cat");
    let said = String::from_utf8_lossy(&cat.stderr);
    assert!(
        cat.status.code().is_some() && said.contains("cannot be read"),
        "{said}"
    );
    let fsck = ended(
        minfs(&servers, &["fsck", "--json", "/c"]).spawn().unwrap(),
        "fsck",
    );
    let said = String::from_utf8_lossy(&fsck.stdout);
    assert!(said.contains("163840000"), "{said}");
    done(&servers, &["rm", "/c"]);
    assert!(memory(cluster.process(0), Memory::Peak) < 256 << 20);
}

#[tokio::test]
async fn all_pages_have_the_content_that_was_opened() {
    let _turn = shared_turn();
    let (cluster, mut data_servers) = one_node().await;
    let client = cluster.any_client().await;
    let files = Files::new(client.clone(), TransferOptions::default());
    client.create("/d", FileType::Directory).await.unwrap();
    let piece = content(1, 7);
    let put = Operation::Put(Put {
        target: Some("/piece".into()),
        content: piece.clone().into(),
        crc32c: crc32c::crc32c(&piece),
        ..Put::default()
    });
    client.change(put).await.unwrap();
    // Without a DataServer no file is rewritten. The MetaServer has the content of this block.
    data_servers.kill(0);
    repeat(&client, "/piece", 700, "/some").await;
    let expected = piece.repeat(2100);
    let size = 7 * 2100;
    let mut opened = Vec::new();
    for path in ["/replaced", "/renamed", "/d/moved", "/rewritten"] {
        repeat(&client, "/some", 3, path).await;
        opened.push(files.open_paged(path).await.unwrap());
    }
    assert!(got(&cluster.servers(), "/replaced") == expected);

    repeat(&client, "/piece", 1, "/replaced").await;
    client
        .rename("/renamed", "/elsewhere", Replace::No)
        .await
        .unwrap();
    client.rename("/d", "/e", Replace::No).await.unwrap();
    data_servers.start(0);
    until("the file is rewritten", EVENTUALLY, async || {
        files.rewrite("/rewritten").await.ok()
    })
    .await;
    for opened in &opened {
        assert_eq!(opened.blocks().len(), PAGE_BLOCKS);
        for range in [7160..7170, size - 10..size] {
            let wanted = &expected[range.start as usize..range.end as usize];
            assert_eq!(
                read(&files, opened, range).await,
                wanted,
                "{}",
                opened.node().name
            );
        }
    }
}
