//! The most expensive requests that a user may send who can write in `/anna`, and the files that they need.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::{Client, MAX_OPERATIONS, Operation};
use minfs_proto::dfs;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::limits::MAX_DEPTH;
use minfs_proto::transport::metadata;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::{self, Target};
use object_store::aws::AmazonS3;
use object_store::{ObjectStore, ObjectStoreExt};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::support::claims::{claim, repeat};
use crate::support::minfs::extended;
use crate::support::requests;

/// One connection of the user.
#[derive(Clone)]
pub struct Door {
    pub channel: Channel,
    pub s3: AmazonS3,
    /// The time of each request.
    pub timeout: Duration,
    /// The inode of the deepest directory.
    pub bottom: u64,
}

/// Its name, and how it is sent.
pub type Kind = (&'static str, fn(Door) -> BoxFuture<'static, Result<(), Status>>);

macro_rules! kinds {
    ($door:ident: $($name:literal => $send:expr,)*) => {
        &[$(($name, |$door| async move { $send.await.map(drop) }.boxed())),*]
    };
}

const HUGE: &str = "/anna/huge";

pub const KINDS: &[Kind] = kinds! { door:
    "Locate, 16 TiB" => door.files().locate(door.request(locate(HUGE))),
    "LocateEach, 1,000 times 16 TiB, paged" => door.files().locate_each(paged(door.request(each(HUGE)))),
    "LocateEach, 1,000 paths with 40 links" => door.files().locate_each(door.request(each("/anna/link39"))),
    "LocateEach, 1,000 times 64 KiB" => door.files().locate_each(door.request(each("/anna/fat/0"))),
    "Locate, 10,000 pieces" => door.files().locate(door.request(locate("/anna/pieces"))),
    "GetBlockLocations, 16 TiB" => door.old().get_block_locations(door.request(requests::locations(HUGE, 0))),
    "GetNodeInfo, 16 TiB" => door.old().get_node_info(door.request(dfs::GetNodeInfoRequest { path: HUGE.into() })),
    "GetReplicationInfo, 16 TiB" =>
        door.old().get_replication_info(door.request(dfs::GetReplicationInfoRequest { path: HUGE.into() })),
    "ListDirectory, links" => door.old().list_directory(door.request(dfs::ListDirectoryRequest { path: "/anna".into() })),
    "Stat, deepest directory" => door.files().stat(door.request(v1::StatRequest {
        target: Some(Target { directory: door.bottom, path: String::new() }),
        ..Default::default()
    })),
    "List, 64 KiB an entry" => door.list_whole(),
    "List, 100 streams that are not read" => door.list_unread(),
    "ListObjects, 64 KiB an entry" => door.files().list_objects(door.request(v1::ListObjectsRequest {
        target: Some("/anna/fat".into()),
        versions: true,
        limit: 1000,
        ..Default::default()
    })),
    "Change, 500,000 empty attribute names" => door.change(vec![attributes(500_000)]),
    "Change, 1,000 copies of 10,000 pieces" => door.change(vec![copy(); MAX_OPERATIONS]),
    "Change, 1 copy of 10,000 pieces" => door.change(vec![copy()]),
    "Change, 1,000 mkdirs at the bottom" =>
        door.change((0..MAX_OPERATIONS).map(|_| mkdir(door.bottom, &rand::random::<u64>().to_string())).collect()),
    "Change, 1,000 paths with 40 links" => door.change(vec![mkdir(0, "/anna/link39/x"); MAX_OPERATIONS]),
    "Change, the largest allocation" => door.change(vec![Operation::Allocate(v1::Allocate {
        target: Some("/anna/new".into()),
        size: 256 << 30,
        ..Default::default()
    })]),
    "S3 GET, a range of 16 TiB" => over_s3(door.s3.get_range(&"huge".into(), (15 << 40)..(15 << 40) + 10)),
    "S3 list, 64 KiB an entry" => over_s3(door.s3.list(Some(&"fat".into())).try_collect::<Vec<_>>()),
    "S3 delete, 1,000 keys" => over_s3(door.s3.delete_stream(
        stream::iter(0..1000).map(|n| Ok(format!("none/{n}").into())).boxed()
    ).try_collect::<Vec<_>>()),
};

impl Door {
    fn files(&self) -> FileSystemClient<Channel> {
        FileSystemClient::new(self.channel.clone())
    }

    fn old(&self) -> MetaServerServiceClient<Channel> {
        MetaServerServiceClient::new(self.channel.clone())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    async fn change(&self, operations: Vec<Operation>) -> Result<(), Status> {
        let request = requests::change(operations);
        self.files().change(self.request(request)).await.map(drop)
    }

    async fn list(&self) -> Result<tonic::Streaming<v1::ListPage>, Status> {
        let request = v1::ListRequest {
            target: Some("/anna/fat".into()),
            ..Default::default()
        };
        Ok(self.files().list(self.request(request)).await?.into_inner())
    }

    async fn list_whole(&self) -> Result<(), Status> {
        self.list().await?.try_for_each(async |_| Ok(())).await
    }

    async fn list_unread(&self) -> Result<(), Status> {
        let _streams = futures::future::try_join_all((0..100).map(|_| self.list())).await?;
        tokio::time::sleep(self.timeout / 4).await;
        Ok(())
    }
}

async fn over_s3<T>(sent: impl Future<Output = object_store::Result<T>>) -> Result<T, Status> {
    sent.await.map_err(|error| Status::aborted(error.to_string()))
}

fn paged<T>(mut request: Request<T>) -> Request<T> {
    request
        .metadata_mut()
        .insert(metadata::PAGED, "1".parse().unwrap());
    request
}

fn locate(path: &str) -> v1::LocateRequest {
    v1::LocateRequest {
        target: Some(path.into()),
        contents: true,
        ..v1::LocateRequest::default()
    }
}

fn each(path: &str) -> v1::LocateEachRequest {
    let files = vec![locate(path); 1000];
    v1::LocateEachRequest { files }
}

fn attributes(names: usize) -> Operation {
    Operation::SetAttributes(v1::SetAttributes {
        target: Some(HUGE.into()),
        attributes: Some(v1::AttributeChange {
            remove_extended: vec![String::new(); names],
            ..Default::default()
        }),
    })
}

fn copy() -> Operation {
    Operation::Copy(v1::Copy {
        from: Some("/anna/pieces".into()),
        at: 0,
        to: Some("/anna/copy".into()),
        replace: true,
        ..v1::Copy::default()
    })
}

fn create(directory: u64, path: &str, kind: v1::Kind) -> v1::Create {
    let path = path.to_owned();
    v1::Create {
        target: Some(Target { directory, path }),
        kind: kind.into(),
        ..Default::default()
    }
}

fn mkdir(directory: u64, path: &str) -> Operation {
    Operation::Create(create(directory, path, v1::Kind::Directory))
}

/// Makes the files, `fat` of them with 64 KiB of attributes, and a tree of `levels`. Returns the inode of its last directory.
pub async fn prepare(anna: &Client, fat: usize, levels: u64) -> u64 {
    claim(anna, "/anna/part", 64 << 30).await;
    repeat(anna, "/anna/part", 256, HUGE).await;
    claim(anna, "/anna/byte", 1).await;
    repeat(anna, "/anna/byte", 1000, "/anna/some").await;
    repeat(anna, "/anna/some", 10, "/anna/pieces").await;

    let mut operations = vec![mkdir(0, "/anna/fat"), mkdir(0, "/anna/d")];
    for n in 0..40 {
        let to = if n == 0 {
            "d".to_owned()
        } else {
            format!("link{}", n - 1)
        };
        operations.push(Operation::Create(v1::Create {
            link_to: "d/../".repeat(800) + &to,
            ..create(0, &format!("/anna/link{n}"), v1::Kind::Symlink)
        }));
    }
    anna.change_all(operations).await.unwrap();
    let fat = (0..fat).map(|n| {
        Operation::Create(v1::Create {
            attributes: Some(extended("user.fat", vec![7; 65_000])),
            ..create(0, &format!("/anna/fat/{n}"), v1::Kind::File)
        })
    });
    for some in fat.collect::<Vec<_>>().chunks(15) {
        anna.change_all(some.to_vec()).await.unwrap();
    }

    let mut bottom = anna.stat("/anna/d").await.unwrap().inode;
    // Two levels are above it, and one stays free.
    for _ in 0..levels.min(MAX_DEPTH - 3) / 20 {
        let path = |levels: usize| "/d".repeat(levels);
        anna.change_each((1..=20).map(|levels| mkdir(bottom, &path(levels))).collect())
            .await
            .unwrap();
        let last = Target {
            directory: bottom,
            path: path(20),
        };
        bottom = anna.stat(last).await.unwrap().inode;
    }
    bottom
}
