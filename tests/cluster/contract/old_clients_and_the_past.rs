//! Deployed clients know neither the past nor symbolic links. They write, overwrite, read and delete as before, and see
//! what a link points to. The clients here do what the SDK does, with real DataServers.

use std::collections::BTreeSet;

use minfs_client::files::{Files, TransferOptions};
use minfs_dataserver::testing::{metadata, peer, read, write};
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FileType, GetReplicationInfoRequest, StatInfo};
use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation::Operation as Op;
use object_store::ObjectStoreExt;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, got};
use crate::support::requests;
use crate::support::s3_gateway::{self, Gateway};
use crate::support::wait::until;

const BLOCK: usize = 4 << 20;

/// A deployed client. It does not retry.
struct Sdk(MetaServerServiceClient<Channel>);

impl Sdk {
    async fn create(&self, path: &str, kind: FileType) -> Result<(), Status> {
        let request = requests::create(path, kind);
        self.0.clone().create_node(request).await.map(drop)
    }

    /// Writes a new file. The client cuts it into blocks of 4 MiB, whatever the server thinks.
    async fn write(&self, path: &str, bytes: &[u8]) {
        self.create(path, FileType::File).await.unwrap();
        let request = requests::locations(path, bytes.len() as i64);
        let allocated = self.0.clone().get_block_locations(request).await.unwrap();
        let allocated = allocated.into_inner();
        let blocks = &allocated.block_locations;
        assert_eq!(blocks.len(), bytes.len().div_ceil(BLOCK));
        for (block, data) in blocks.iter().zip(bytes.chunks(BLOCK)) {
            let all: Vec<_> = block.locations.iter().map(String::as_str).collect();
            let written = write(&peer(all[0]), metadata(block.block_id, &all), data).await;
            assert!(written.unwrap().success);
        }
        let request = requests::finalize(
            path,
            allocated.inode,
            bytes.len() as i64,
            &format!("{:032x}", bytes.len()),
        );
        self.0.clone().finalize_write(request).await.unwrap();
    }

    /// Reads a file from the first location of each block.
    async fn read(&self, path: &str) -> Vec<u8> {
        self.try_to_read(path).await.unwrap()
    }

    async fn try_to_read(&self, path: &str) -> Result<Vec<u8>, Status> {
        let size = self.stat(path).await?.size;
        let request = requests::locations(path, size);
        let located = self.0.clone().get_block_locations(request).await?;
        let mut bytes = vec![0; size as usize];
        // The client computes where the content of a block is.
        for (block, part) in located
            .into_inner()
            .block_locations
            .iter()
            .zip(bytes.chunks_mut(BLOCK))
        {
            let content = read(&peer(&block.locations[0]), block.block_id).await.unwrap();
            part.copy_from_slice(&content);
        }
        Ok(bytes)
    }

    async fn stat(&self, path: &str) -> Result<StatInfo, Status> {
        let request = requests::stat(path);
        let answer = self.0.clone().get_node_info(request).await?;
        Ok(answer.into_inner().stat_info.unwrap())
    }

    /// The path, type and size of each child.
    async fn list(&self, path: &str) -> Vec<(String, FileType, i64)> {
        let request = requests::list(path);
        let listed = self.0.clone().list_directory(request).await.unwrap();
        let nodes = listed.into_inner().nodes.into_iter();
        nodes
            .map(|node| (node.path.clone(), node.r#type(), node.size))
            .collect()
    }

    async fn delete(&self, path: &str) -> Result<(), Status> {
        let request = requests::delete(path, false);
        self.0.clone().delete_node(request).await.map(drop)
    }

    /// The paths of the files that the cluster keeps replicas of.
    async fn replicated(&self, path: &str) -> Vec<String> {
        let request = GetReplicationInfoRequest {
            path: path.to_owned(),
        };
        let answer = self.0.clone().get_replication_info(request).await.unwrap();
        let files = answer.into_inner().files.into_iter();
        files.map(|file| file.path).collect()
    }
}

/// Carries out one operation that old clients do not have.
async fn change(cluster: &Cluster, n: usize, operation: Op) {
    let request = requests::change([operation]);
    let answer = FileSystemClient::new(cluster.channel(n)).change(request).await;
    assert_eq!(answer.unwrap().into_inner().results.len(), 1);
}

fn target(path: &str) -> Option<v1::Target> {
    Some(path.into())
}

async fn link(cluster: &Cluster, n: usize, path: &str, to: &str) {
    let link = v1::Create {
        target: target(path),
        kind: v1::Kind::Symlink.into(),
        link_to: to.to_owned(),
        attributes: None,
    };
    change(cluster, n, Op::Create(link)).await;
}

fn file(path: &str, size: usize) -> (String, FileType, i64) {
    (path.to_owned(), FileType::File, size as i64)
}

fn directory(path: &str, size: usize) -> (String, FileType, i64) {
    (path.to_owned(), FileType::Directory, size as i64)
}

#[tokio::test]
async fn an_old_client_overwrites_and_deletes_and_sees_nothing_of_the_past() {
    let _turn = shared_turn();
    let setup = Setup {
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s }",
        ..Setup::default()
    };
    let (cluster, leader) = Cluster::led(setup).await;
    let data = DataServers::started(&cluster, 3).await;
    let follower = cluster.others(leader)[0];
    let sdk = Sdk(cluster.raw(follower));
    sdk.create("/d", FileType::Directory).await.unwrap();

    let first = content(1, BLOCK + 5);
    let second = content(2, 9);
    sdk.write("/d/f", &first).await;
    assert!(sdk.read("/d/f").await == first);
    let old = sdk.stat("/d/f").await.unwrap();
    // To overwrite a file, a client deletes it and writes a new one.
    sdk.delete("/d/f").await.unwrap();
    sdk.write("/d/f", &second).await;

    let new = sdk.stat("/d/f").await.unwrap();
    assert_eq!((new.size, new.replica_data.len()), (9, 3));
    assert!(
        new.replica_data
            .iter()
            .all(|replica| !old.replica_data.contains(replica))
    );
    assert!(sdk.read("/d/f").await == second);
    assert_eq!(sdk.list("/d").await, [file("/d/f", 9)]);
    assert_eq!(sdk.list("/").await, [directory("/d", 9)]);
    assert_eq!(sdk.replicated("").await, ["/d/f"]);

    sdk.delete("/d/f").await.unwrap();
    assert_eq!(sdk.stat("/d/f").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(sdk.delete("/d/f").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(sdk.list("/d").await, []);
    assert_eq!(sdk.list("/").await, [directory("/d", 0)]);
    assert_eq!(sdk.replicated("").await, [""; 0]);

    // Garbage collection leaves the blocks of the past alone.
    let client = cluster.client(leader).await;
    for _ in 0..2 {
        let begun = std::time::Instant::now();
        until("garbage is collected once more", EVENTUALLY, async || {
            let ago = client.upkeep().await.ok()?.gc_ms_ago?;
            (ago < begun.elapsed().as_millis() as u64).then_some(())
        })
        .await;
    }
    let replicas = data.replicas();
    assert_eq!(replicas.len(), 3, "{replicas:?}");
    assert!(
        replicas.values().all(|holders| holders.len() == 3),
        "{replicas:?}"
    );

    // The last version comes back, and is a file like any other.
    let restore = v1::Restore {
        from: target("/d/f"),
        to: None,
    };
    change(&cluster, leader, Op::Restore(restore)).await;
    assert!(sdk.read("/d/f").await == second);
    assert_eq!(sdk.list("/").await, [directory("/d", 9)]);
}

#[tokio::test]
async fn an_old_client_reads_a_joined_file_after_a_data_server_has_written_it_anew() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let client = cluster.client(leader).await;
    let mut data = DataServers::new(cluster.servers(), 3);
    for n in 0..3 {
        // A DataServer sends the next heartbeat when its blocks have changed.
        data.start_with(n, &["--heartbeat-interval", "1h"]);
    }
    data.alive(&client, 3).await;
    let sdk = Sdk(cluster.raw(leader));
    let one = content(1, BLOCK + 5);
    let two = content(2, BLOCK + 9);
    sdk.write("/one", &one).await;
    sdk.write("/two", &two).await;
    data.healthy(&client, EVENTUALLY).await;

    done(&cluster.servers(), &["join", "/one", "/two", "/both"]);
    let both = [one, two].concat();
    assert!(
        got(&cluster.servers(), "/both") == both,
        "our own client reads it at once"
    );
    let refused = sdk.try_to_read("/both").await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    let before = client.stat("/both").await.unwrap();

    sdk.write("/more", b"blocks").await;
    let read = until("an old client reads the joined file", EVENTUALLY, async || {
        sdk.try_to_read("/both").await.ok()
    });
    assert!(read.await == both);
    let after = client.stat("/both").await.unwrap();
    assert_eq!(after.mtime_ms, before.mtime_ms);
    let appended = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(appended.path(), b"!").unwrap();
    done(
        &cluster.servers(),
        &["append", appended.path().to_str().unwrap(), "/both"],
    );
    assert!(sdk.read("/both").await == [&both[..], b"!"].concat());
}

#[tokio::test]
async fn a_multipart_object_is_stored_once_and_an_old_client_reads_it_at_once() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let client = cluster.client(leader).await;
    let _data = DataServers::started(&cluster, 3).await;
    let sdk = Sdk(cluster.raw(cluster.others(leader)[0]));
    sdk.create("/films", FileType::Directory).await.unwrap();
    let gateway = Gateway::start(&cluster.servers(), &[]);
    let store = s3_gateway::client(&gateway.endpoint, "films");
    let key = "film".into();
    let bytes = content(1, 11 << 20);
    let mut upload = store.put_multipart(&key).await.unwrap();
    for part in bytes.chunks(5 << 20) {
        upload.put_part(part.to_vec().into()).await.unwrap();
    }
    upload.complete().await.unwrap();
    let before = store.head(&key).await.unwrap();
    let folder = client.stat("/films").await.unwrap();
    let files = Files::new(client.clone(), TransferOptions::default());
    let stored = async || {
        let mut ids = BTreeSet::new();
        for block in files.open("/films/film").await.unwrap().blocks() {
            ids.extend(block.extents.is_empty().then_some(block.id));
            ids.extend(
                block
                    .extents
                    .iter()
                    .map(|extent| extent.stored.as_ref().unwrap().id),
            );
        }
        ids
    };
    let uploaded = stored().await;
    assert_eq!(uploaded.len(), 5);

    assert!(sdk.try_to_read("/films/film").await.unwrap() == bytes);
    assert_eq!(stored().await, uploaded);
    assert_eq!(client.stat("/films").await.unwrap().mtime_ms, folder.mtime_ms);
    assert_eq!(store.head(&key).await.unwrap(), before);
    assert!(store.get(&key).await.unwrap().bytes().await.unwrap() == bytes);
}

#[tokio::test]
async fn an_old_client_sees_what_a_link_points_to() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let _data = DataServers::started(&cluster, 3).await;
    let sdk = Sdk(cluster.raw(leader));
    sdk.create("/d", FileType::Directory).await.unwrap();
    let bytes = content(1, 1000);
    sdk.write("/d/f", &bytes).await;
    link(&cluster, leader, "/link", "d/f").await;
    link(&cluster, leader, "/d/up", "..").await;
    link(&cluster, leader, "/dir", "/d").await;
    link(&cluster, leader, "/lost", "nowhere").await;

    let seen = sdk.stat("/link").await.unwrap();
    let pointed_to = sdk.stat("/d/f").await.unwrap();
    let expected = StatInfo {
        path: "/link".to_owned(),
        ..pointed_to
    };
    assert_eq!(seen, expected);
    assert!(sdk.read("/link").await == bytes);
    assert_eq!(sdk.replicated("/link").await, ["/link"]);
    // A link to nothing is not there.
    assert_eq!(sdk.stat("/lost").await.unwrap_err().code(), Code::NotFound);
    let root = [
        directory("/d", 1000),
        directory("/dir", 1000),
        file("/link", 1000),
    ];
    assert_eq!(sdk.list("/").await, root);
    let inside = [file("/dir/f", 1000), directory("/dir/up", 1000)];
    assert_eq!(sdk.list("/dir").await, inside);

    // Overwriting a link makes it a file. What it pointed to stays.
    sdk.delete("/link").await.unwrap();
    sdk.write("/link", b"new").await;
    assert!(sdk.read("/link").await == b"new");
    assert!(sdk.read("/dir/f").await == bytes);
}
