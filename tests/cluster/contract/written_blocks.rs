//! An old client cannot change a block after its write has ended, and can until then.

use md5::{Digest, Md5};
use minfs_dataserver::testing::{metadata, peer, write};
use minfs_proto::dfs::BlockLocations;
use tonic::Code;

use crate::support::blocks::delete_request;
use crate::support::blocks::{DataServers, content, read_block};
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::data_servers::Fleet;
use crate::support::minfs::{done, got, put};
use crate::support::requests;

/// An old client's write of one block, through one MetaServer.
pub struct OldWrite<'a> {
    cluster: &'a Cluster,
    node: usize,
    path: &'a str,
    inode: u64,
    pub block: BlockLocations,
}

impl<'a> OldWrite<'a> {
    pub async fn begin(cluster: &'a Cluster, node: usize, path: &'a str, size: usize) -> Self {
        let request = requests::locations(path, size as i64);
        let located = cluster.raw(node).get_block_locations(request).await;
        let mut located = located.unwrap().into_inner();
        OldWrite {
            cluster,
            node,
            path,
            inode: located.inode,
            block: located.block_locations.remove(0),
        }
    }

    pub async fn send(&self, bytes: &[u8]) -> Result<bool, Code> {
        let all: Vec<_> = self.block.locations.iter().map(String::as_str).collect();
        let answer = write(&peer(all[0]), metadata(self.block.block_id, &all), bytes).await;
        answer
            .map(|answer| answer.success)
            .map_err(|status| status.code())
    }

    pub async fn finalize(&self, bytes: &[u8]) -> Result<(), Code> {
        let request = requests::finalize(
            self.path,
            self.inode,
            bytes.len() as i64,
            &minfs_security::hex(&Md5::digest(bytes)),
        );
        let answer = self.cluster.raw(self.node).finalize_write(request).await;
        answer.map(drop).map_err(|status| status.code())
    }
}

#[tokio::test]
async fn an_overwrite_in_place_is_refused_and_all_other_writes_work() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::default()).await;
    let servers = cluster.servers();
    let _data = DataServers::started(&cluster, 2).await;
    // Inline content, a pack and a block file; the leader and the followers.
    for (node, size) in [1000, 100_000, 400_000].into_iter().enumerate() {
        let path = format!("/{size}");
        let copy = format!("/copy-{size}");
        let old = content(1, size);
        let new = content(2, size);
        let local = cluster.dir().join("local");
        std::fs::write(&local, &old).unwrap();
        put(&servers, &local, &path);
        done(
            &servers,
            &["cp", &format!("minfs:{path}"), &format!("minfs:{copy}")],
        );

        let in_place = OldWrite::begin(&cluster, node, &path, size).await;
        let BlockLocations {
            block_id, locations, ..
        } = in_place.block.clone();
        assert_eq!(in_place.send(&new).await, Err(Code::PermissionDenied));
        let lose = delete_request(block_id);
        peer(&locations[0]).delete_block(lose).await.unwrap();
        assert_eq!(in_place.send(&new).await, Err(Code::PermissionDenied));
        assert_eq!(in_place.finalize(&new).await, Err(Code::FailedPrecondition));
        assert!(got(&servers, &path) == old);

        let delete = requests::delete(&path, false);
        cluster.raw(node).delete_node(delete).await.unwrap();
        let abandoned = OldWrite::begin(&cluster, node, &path, size).await;
        assert_eq!(abandoned.send(&content(3, size)).await, Ok(true));
        let again = OldWrite::begin(&cluster, node, &path, size).await;
        assert_eq!(again.block.block_id, abandoned.block.block_id);
        for _retry in 0..2 {
            assert_eq!(again.send(&new).await, Ok(true));
            assert_eq!(again.finalize(&new).await, Ok(()));
        }
        assert_eq!(abandoned.finalize(&old).await, Err(Code::FailedPrecondition));
        for addr in &again.block.locations {
            assert!(read_block(addr, again.block.block_id).await.as_ref() == Ok(&new));
        }
        assert!(got(&servers, &path) == new && got(&servers, &copy) == old);
    }
}

#[tokio::test]
async fn a_file_that_only_old_data_servers_have_gets_the_md5_of_its_new_bytes() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let fleet = Fleet::start(&cluster, 2).await;
    for bytes in [b"old", b"new"] {
        let write = OldWrite::begin(&cluster, 0, "/file", bytes.len()).await;
        assert_eq!(write.finalize(bytes).await, Ok(()));
    }
    fleet.stop().await;
}
