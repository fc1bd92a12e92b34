//! A typical sequence of requests from a deployed client. The client does not use this project's library and does not
//! retry. It talks to a follower. The DataServers advertise `0.0.0.0`, and the leader is killed in the middle.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FileType, GetBlockLocationsResponse, GetNodeInfoRequest, StatInfo};
use tonic::Code;
use tonic::transport::Channel;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::data_servers::{Fleet, addresses};
use crate::support::requests::{self, block_ids};

const BLOCK: i64 = 4 << 20;

/// Asserts that each block is on three different DataServers and that all DataServers have about the same number of
/// blocks.
fn spread(blocks: &GetBlockLocationsResponse) {
    let known: BTreeSet<_> = addresses(4).into_iter().collect();
    let mut load = BTreeMap::<&str, usize>::new();
    for block in &blocks.block_locations {
        let different: BTreeSet<_> = block.locations.iter().cloned().collect();
        assert_eq!((block.locations.len(), different.len()), (3, 3), "{block:?}");
        assert!(different.is_subset(&known), "{block:?}");
        for location in &block.locations {
            *load.entry(location).or_default() += 1;
        }
    }
    let fair = 3 * blocks.block_locations.len() / 4;
    assert!(load.values().all(|count| count.abs_diff(fair) <= 1), "{load:?}");
}

#[tokio::test]
async fn an_old_client_works_through_a_follower() {
    let _turn = shared_turn();
    let (mut cluster, leader) = Cluster::led(Setup::default()).await;
    let rest = cluster.others(leader);
    let fleet = Fleet::start(&cluster, 4).await;
    let mut meta = cluster.raw(rest[0]);

    // The client makes a directory and a file of eight and a half blocks.
    let directory = requests::create("/photos", FileType::Directory);
    assert!(meta.create_node(directory).await.unwrap().into_inner().success);
    let path = "/photos/cat.raw".to_owned();
    let file = requests::create(&path, FileType::File);
    assert!(meta.create_node(file).await.unwrap().into_inner().success);
    let size = 8 * BLOCK + BLOCK / 2;
    let allocate = requests::locations(&path, size);
    let blocks = meta.get_block_locations(allocate).await.unwrap().into_inner();
    assert_eq!(blocks.block_locations.len(), 9);
    assert!(blocks.inode > 0);
    spread(&blocks);
    let md5 = "0123456789abcdef0123456789abcdef".to_owned();
    let finalize = requests::finalize(&path, blocks.inode, size, &md5);
    assert!(meta.finalize_write(finalize).await.unwrap().into_inner().success);

    // The client reads the metadata that it has written.
    let info_of = async |meta: &mut MetaServerServiceClient<Channel>, path: &str| {
        let answer = meta.get_node_info(requests::stat(path)).await.unwrap();
        answer.into_inner().stat_info.unwrap()
    };
    let info = info_of(&mut meta, &path).await;
    assert_eq!(
        (info.path.as_str(), info.size, info.r#type(), &info.md5),
        (path.as_str(), size, FileType::File, &md5)
    );
    let replicas: BTreeSet<_> = info
        .replica_data
        .iter()
        .map(|replica| (replica.id.clone(), replica.ds_node.clone(), replica.path.clone()))
        .collect();
    let expected: BTreeSet<_> = blocks
        .block_locations
        .iter()
        .flat_map(|block| {
            let id = block.block_id;
            block
                .locations
                .iter()
                .map(move |at| (id.to_string(), at.clone(), format!("{id}.dat")))
        })
        .collect();
    assert_eq!(replicas, expected);
    let read = requests::locations(&path, 0);
    let again = meta.get_block_locations(read).await.unwrap().into_inner();
    assert_eq!(
        (again.inode, block_ids(&again)),
        (blocks.inode, block_ids(&blocks))
    );
    let list = requests::list("/photos");
    let listed = meta.list_directory(list).await.unwrap().into_inner().nodes;
    let [entry] = listed
        .try_into()
        .unwrap_or_else(|listed: Vec<StatInfo>| panic!("one file, not {listed:?}"));
    assert_eq!(
        (entry.path.as_str(), entry.size, entry.replica_data.len()),
        (path.as_str(), size, 0)
    );
    let directory = info_of(&mut meta, "/photos").await;
    assert_eq!((directory.size, directory.r#type()), (size, FileType::Directory));

    // No DataServer sends a heartbeat, and the leader is killed. The new leader still knows all DataServers.
    fleet.stop().await;
    cluster.level().await;
    let term = cluster.answers(leader).await.term;
    cluster.kill(leader);
    let (leader, _) = cluster.new_leader(&rest, term).await;
    let mut meta = cluster.raw(leader);
    let second = "/photos/dog.raw".to_owned();
    let allocate = requests::locations(&second, 4 * BLOCK);
    let blocks = meta.get_block_locations(allocate).await.unwrap().into_inner();
    assert_eq!(blocks.block_locations.len(), 4);
    spread(&blocks);
    assert!(
        block_ids(&blocks)
            .iter()
            .all(|id| !block_ids(&again).contains(id)),
        "block numbers never repeat"
    );

    // The client deletes its files.
    for path in [path, second] {
        let delete = requests::delete(&path, false);
        assert!(meta.delete_node(delete).await.unwrap().into_inner().success);
        assert_eq!(
            meta.get_node_info(requests::stat(&path))
                .await
                .unwrap_err()
                .code(),
            Code::NotFound
        );
    }
    let directory = info_of(&mut meta, "/photos").await;
    assert_eq!(directory.size, 0);
}

/// The SDK requests the blocks of a file with the size that the file had when the SDK opened it.
#[tokio::test]
async fn a_read_request_with_an_outdated_size_changes_nothing() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let fleet = Fleet::start(&cluster, 3).await;
    let meta = cluster.raw(cluster.others(leader)[0]);
    let path = || "/report".to_owned();
    let blocks = async |size| {
        let request = requests::locations(&path(), size);
        let answer = meta
            .clone()
            .get_block_locations(request)
            .await
            .unwrap()
            .into_inner();
        (answer.inode, block_ids(&answer))
    };
    let stat = async || {
        let request = GetNodeInfoRequest { path: path() };
        let answer = meta.clone().get_node_info(request).await.unwrap();
        answer.into_inner().stat_info.unwrap()
    };
    let old = 3 * BLOCK;
    let new = 2 * BLOCK;
    // To overwrite a file, a client deletes it and writes a new one. The reader also sends its request between these
    // steps.
    for size in [old, new] {
        let create = requests::create(&path(), FileType::File);
        meta.clone().create_node(create).await.unwrap();
        if size == new {
            blocks(old).await;
        }
        let (inode, written) = blocks(size).await;
        if size == new {
            blocks(BLOCK).await;
        }
        let finalize = requests::finalize(&path(), inode, size, &format!("{size:032x}"));
        meta.clone().finalize_write(finalize).await.unwrap();
        assert_eq!(blocks(0).await, (inode, written));
        if size == old {
            let delete = requests::delete(&path(), false);
            meta.clone().delete_node(delete).await.unwrap();
        }
    }

    let before = stat().await;
    let content = blocks(0).await;
    assert_eq!((before.size, content.1.len()), (new, 2));
    let (inode, others) = blocks(old).await;
    assert!(inode == content.0 && others.iter().all(|block| !content.1.contains(block)));
    assert_eq!(blocks(old).await, (inode, others));
    assert_eq!(stat().await, before);
    assert_eq!((blocks(0).await, blocks(new).await), (content.clone(), content));
    fleet.stop().await;
}
