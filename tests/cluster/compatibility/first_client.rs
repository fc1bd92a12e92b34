//! A program for `minfs::client` of the first release (7fa99fd). It uses every public item of that module, and compiles with that release, too.
//! Do not edit it to make it compile.

use std::io::{self, Cursor};
use std::path::Path;
use std::time::Duration;

use minfs::client::files::{Content, Fetched, Files, Progress, Stored, TransferError, TransferOptions};
use minfs::client::{Client, Error, NODES, Options, Result, Source, host_port};
use minfs::proto::admin::CheckFilesRequest;
use minfs::proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs::proto::dfs::write_block_request::Content as Part;
use minfs::proto::dfs::{
    FileType, GetBlockLocationsResponse, HeartbeatRequest, StatInfo, WriteBlockMetadata, WriteBlockRequest,
};

const HELLO_MD5: &str = "5d41402abc4b2a76b9719d911017c592";
const LIMIT: Duration = Duration::from_secs(20);

/// Needs an empty cluster with DataServers, and a local directory.
pub async fn run(servers: &str, local: &Path) -> Result<(), TransferError> {
    let options = Options {
        timeout: LIMIT,
        attempt_timeout: LIMIT,
        pinned: false,
    };
    let client = Client::connect(Source::servers(servers)?, options)
        .await?
        .with_timeout(LIMIT);
    assert_eq!(client.create_with_parents("/a/b").await?, ["/a", "/a/b"]);
    client.create("/a/empty", FileType::File).await?;
    let listed: Vec<StatInfo> = client.list("/a").await?;
    assert_eq!(
        (listed[0].path.as_str(), listed[1].r#type()),
        ("/a/b", FileType::File)
    );

    let staged = client.stage("/a/staged", 5).await?;
    let missing = client.stat("/a/staged").await.unwrap_err();
    assert!(is_not_found(&missing) && missing.is_user_mistake() && missing.kind() == "not_found");
    let block = write_hello(&staged).await;
    client
        .finalize_staged("/a/staged", staged.inode, block, 5, HELLO_MD5)
        .await?;
    assert_eq!(
        client.block_locations("/a/staged").await?.block_locations[0].block_id,
        block
    );
    let plain = client.allocate("/a/plain", 5).await?;
    write_hello(&plain).await;
    client.finalize("/a/plain", plain.inode, 5, HELLO_MD5).await?;
    assert_eq!(client.stat("/a/plain").await?.md5, HELLO_MD5);

    transfers(&client, local).await?;
    operators(&client).await?;
    client.delete("/a", true).await?;
    assert_eq!(client.list("/").await?, []);
    Ok(())
}

async fn transfers(client: &Client, local: &Path) -> Result<(), TransferError> {
    let TransferOptions { jobs, stall, pause } = TransferOptions::default();
    let files = Files::new(client.clone(), TransferOptions { jobs, stall, pause });
    let (progress, local): (Progress<'_>, _) = (&|_: i64| (), local.join("hello"));
    let Fetched { size, md5, verified } = files.get("/a/staged", &local, progress).await?;
    assert_eq!((size, md5.as_str(), verified), (5, HELLO_MD5, true));
    files
        .put(Content::open(&local).await?, "/a/put", progress)
        .await?;
    let content = Content {
        reader: Box::new(Cursor::new("hello")),
        size: 5,
        name: "memory".into(),
        md5: Some(md5),
    };
    files.put(content, "/a/put", progress).await?;
    let Stored {
        size,
        md5,
        under_replicated_blocks: _,
    } = files.copy("/a/put", "/a/copy", progress).await?;
    assert_eq!((size, md5.as_str()), (5, HELLO_MD5));
    assert_eq!(
        files.read_to("/a/copy", io::sink(), &local, progress).await?.size,
        5
    );
    assert_eq!(files.stat_file("/a/copy").await?.size, 5_i64);
    match files.stat_file("/a").await.unwrap_err() {
        TransferError::Meta(error) => assert_eq!(error.kind(), "failed_precondition"),
        TransferError::Local { path: _, source: _ }
        | TransferError::DataServers(_)
        | TransferError::Changed(_)
        | TransferError::Damaged(_) => {
            panic!("a directory is no file")
        }
    }
    Ok(())
}

async fn operators(client: &Client) -> Result<()> {
    client.prefer_leader().await;
    let leader = host_port(&client.leader().await?.leader.unwrap());
    assert!(client.addresses().contains(&leader) && client.timeout() == LIMIT);
    assert!(!client.node_status(&leader, LIMIT).await?.members.is_empty());
    client.verify_state(&leader, false, LIMIT).await?;
    assert_eq!(
        client.cluster_info().await?.data_server.len(),
        client.upkeep().await?.data_servers.len()
    );
    assert_eq!(client.replication_info("/a/plain").await?.total_files, 1);
    client
        .check_files(CheckFilesRequest {
            path: "/a".into(),
            ..CheckFilesRequest::default()
        })
        .await?;
    assert_eq!(client.allow_mass_delete().await?, 0);
    assert!(matches!(
        client.heartbeat(HeartbeatRequest::default()).await,
        Err(Error::InvalidArgument(_))
    ));
    assert_eq!(
        Source::etcd("nonsense"),
        Err(Error::Address("nonsense".to_owned()))
    );
    assert_eq!(NODES, "/minfs/metaServer/nodes/");
    Ok(())
}

/// Writes the only block of an allocation. Returns its id.
async fn write_hello(allocated: &GetBlockLocationsResponse) -> u64 {
    let block = &allocated.block_locations[0];
    let metadata = WriteBlockMetadata {
        block_id: block.block_id,
        replica_locations: block.locations.clone(),
        ..WriteBlockMetadata::default()
    };
    let parts = [
        Part::Metadata(metadata),
        Part::ChunkData(b"hello".to_vec().into()),
    ];
    let requests = parts.map(|part| WriteBlockRequest { content: Some(part) });
    let mut server = DataServerServiceClient::connect(format!("http://{}", block.locations[0]))
        .await
        .unwrap();
    assert!(
        server
            .write_block(tokio_stream::iter(requests))
            .await
            .unwrap()
            .into_inner()
            .success
    );
    block.block_id
}

fn is_not_found(error: &Error) -> bool {
    match error {
        Error::NotFound(_) => true,
        Error::AlreadyExists(_)
        | Error::InvalidArgument(_)
        | Error::FailedPrecondition(_)
        | Error::Unavailable(_)
        | Error::OutcomeUnknown(_)
        | Error::Server { code: _, message: _ }
        | Error::Address(_) => false,
    }
}
