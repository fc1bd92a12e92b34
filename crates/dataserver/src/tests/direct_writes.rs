//! Writes of blocks and shards without gRPC.

use futures::stream;
use minfs_client::data_servers::direct_writes::DirectWrites;
use minfs_net::link::Movement;
use minfs_proto::data::direct_writes::{PREFACE, READY, head};
use minfs_proto::data::shards::Scheme;
use minfs_proto::dfs::WriteBlockResponse;
use minfs_proto::ids::BlockId;
use minfs_security::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Status;

use super::*;

async fn write_directly(
    writes: &DirectWrites,
    to: &Node,
    metadata: &WriteBlockMetadata,
    data: &[u8],
) -> Result<WriteBlockResponse, Status> {
    let pieces = stream::iter([Ok(data.to_vec().into())]);
    let connection = writes.connect(to.addr()).await?.unwrap();
    connection.send(metadata, pieces, &Movement::default()).await
}

#[tokio::test]
async fn blocks_of_every_size_reach_all_replicas_and_a_failed_one_is_named() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let (dead, _socket) = nobody();
    let writes = DirectWrites::new(Tls::off());
    let all = [a.addr(), b.addr(), c.addr()];
    for (id, size) in [(1, 1), (2, 256 << 10), (3, (256 << 10) + 1), (4, (4 << 20) + 7)] {
        let data = some_bytes(size, id as u8);
        let written = write_directly(&writes, &a, &declared(id, &all, &data), &data).await;
        assert!(written.unwrap().success);
        for node in [&a, &b, &c] {
            assert!(node.read(id).await.unwrap() == data, "{size}");
        }
    }
    let answer = write_directly(&writes, &a, &declared(5, &[a.addr(), &dead], b"x"), b"x").await;
    assert_eq!(answer.unwrap().failed_replicas, [dead]);
}

#[tokio::test]
async fn wrong_and_incomplete_data_are_stored_nowhere() {
    let meta = MetaServer::start();
    let nodes = three(&meta).await;
    let writes = DirectWrites::new(Tls::off());
    let data = some_bytes(1 << 20, 1);
    let right = declared(1, &nodes.each_ref().map(Node::addr), &data);
    for (length, crc32c, code) in [
        (right.length, Some(0), Code::DataLoss),
        (right.length, None, Code::InvalidArgument),
        (Some(1 << 40), right.crc32c, Code::InvalidArgument),
    ] {
        let wrong = WriteBlockMetadata {
            length,
            crc32c,
            ..right.clone()
        };
        assert_eq!(
            write_directly(&writes, &nodes[0], &wrong, &data)
                .await
                .unwrap_err()
                .code(),
            code
        );
    }
    // The last request is complete except for its final commit byte.
    for length in [0, 300_000, data.len()] {
        let mut stream = TcpStream::connect(nodes[0].addr()).await.unwrap();
        stream
            .write_all(&[&PREFACE[..], &head(&right, None), &data[..length]].concat())
            .await
            .unwrap();
        // The server can tell the caller's account only while the connection is open in both directions.
        assert_eq!(stream.read_u8().await.unwrap(), READY);
        stream.shutdown().await.unwrap();
        let mut said = Vec::new();
        stream.read_to_end(&mut said).await.unwrap();
        assert!(String::from_utf8_lossy(&said).contains("has ended before the block"));
    }
    assert!(nodes.iter().all(|node| node.blocks().0.is_empty()));
    let written = write_directly(&writes, &nodes[0], &right, &data).await;
    assert!(written.unwrap().success);
}

#[tokio::test]
async fn a_shard_is_written_once_and_is_not_forwarded() {
    let meta = MetaServer::start();
    let [a, b, _] = three(&meta).await;
    let writes = DirectWrites::new(Tls::off());
    let shard = "4+2".parse::<Scheme>().unwrap().shard(BlockId(1), 5).0;
    let data = some_bytes(300_000, 1);
    let other = some_bytes(300_000, 2);
    let forwarded = write_directly(&writes, &a, &declared(shard, &[b.addr()], &data), &data).await;
    assert_eq!(forwarded.unwrap_err().code(), Code::InvalidArgument);
    let through_grpc = write(&a.peer, declared(shard, &[], &data), &data).await;
    assert_eq!(through_grpc.unwrap_err().code(), Code::InvalidArgument);
    for _ in 0..2 {
        let written = write_directly(&writes, &a, &declared(shard, &[], &data), &data).await;
        assert!(written.unwrap().success);
    }
    let replaced = write_directly(&writes, &a, &declared(shard, &[], &other), &other).await;
    assert_eq!(replaced.unwrap_err().code(), Code::PermissionDenied);
    assert!(a.read(shard).await.unwrap() == data);
}
