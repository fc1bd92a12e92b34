//! All nodes are killed with SIGKILL at the same time and start again. Everything that was acknowledged is there,
//! including the sizes of directories and the blocks of files.

use minfs_proto::dfs::FileType;
use minfs_proto::v1::{Block, Finalize};

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::data_servers::Fleet;
use crate::support::load::Load;

const BLOCK: u64 = 4 << 20;

#[tokio::test]
async fn no_acknowledged_change_is_lost_when_all_nodes_are_killed() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let fleet = Fleet::start(&cluster, 4).await;
    let client = cluster.any_client().await;
    client.create("/data", FileType::Directory).await.unwrap();
    client.create("/data/deep", FileType::Directory).await.unwrap();
    let mut written = Vec::new();
    for n in 0..20_u64 {
        let path = format!("/data/deep/{n:02}");
        let size = n * BLOCK / 2 + 1;
        client.create(&path, FileType::File).await.unwrap();
        let blocks = client.allocate(&path, size).await.unwrap();
        let content = Finalize {
            size,
            md5: format!("{n:032x}"),
            ..Finalize::default()
        };
        client.finalize(&path, &blocks, content).await.unwrap();
        written.push((path, size, blocks));
    }
    let total: u64 = written.iter().map(|(_, size, _)| size).sum();
    fleet.stop().await;

    for round in 0..2 {
        let load = Load::start(&cluster, &format!("/load-{round}"), &cluster.all(), 4).await;
        load.goes_on_through(&cluster.all(), 30).await;
        cluster.kill_each(cluster.all());
        let done = load.stop().await;
        cluster.start_each(cluster.all());
        cluster.complete().await;

        done.is_seen_through(&cluster, &cluster.all()).await;
        for n in cluster.all() {
            let client = cluster.client(n).await;
            for directory in ["/data", "/data/deep"] {
                assert_eq!(
                    client.stat(directory).await.unwrap().size,
                    total,
                    "{directory} through node {n}"
                );
            }
            for (path, size, blocks) in &written {
                let now = client.locate(path).await.unwrap();
                let stat = now.node.unwrap();
                assert_eq!(
                    (stat.size, stat.inode),
                    (*size, blocks.inode),
                    "{path} through node {n}"
                );
                let ids = |blocks: &[Block]| -> Vec<_> {
                    blocks
                        .iter()
                        .map(|block| {
                            let mut locations = block.locations.clone();
                            locations.sort_unstable();
                            (block.id, locations)
                        })
                        .collect()
                };
                let now = ids(&now.blocks);
                let then = ids(&blocks.blocks);
                assert_eq!(now, then, "{path} through node {n}");
            }
        }
    }
}
