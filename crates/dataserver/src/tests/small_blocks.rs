//! Several small blocks in one call.

use bytes::Bytes;
use futures::stream;
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::blocks::*;
use minfs_proto::dfs::data_server_service_server::DataServerServiceServer;
use minfs_security::Tls;
use tokio::sync::Semaphore;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint};

use super::*;
use crate::serving::service::Service;

fn client(addr: &str) -> BlocksClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    BlocksClient::new(endpoint.connect_lazy())
}

fn block(id: u64, replicas: &[&str], data: &[u8]) -> NewBlock {
    NewBlock {
        id,
        replicas: replicas.iter().map(|&addr| addr.to_owned()).collect(),
        crc32c: crc32c::crc32c(data),
        data: Bytes::copy_from_slice(data),
        ..NewBlock::default()
    }
}

pub(super) async fn write_all(node: &Node, blocks: Vec<NewBlock>) -> Result<Vec<WriteResult>, tonic::Status> {
    let request = stream::iter([WriteRequest { blocks }]);
    let answer = client(node.addr()).write(request).await?;
    Ok(answer.into_inner().results)
}

async fn read_all(node: &Node, block_ids: Vec<u64>) -> Result<Vec<ReadResult>, tonic::Status> {
    let answer = client(node.addr())
        .read(ReadRequest {
            block_ids,
            ..ReadRequest::default()
        })
        .await?;
    Ok(answer.into_inner().results)
}

#[tokio::test]
async fn each_block_of_a_call_goes_to_its_own_replicas() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let data = some_bytes(100_000, 1);
    let blocks = vec![
        block(1, &[a.addr(), b.addr(), c.addr()], &data),
        block(2, &[a.addr(), b.addr()], b"two"),
        block(3, &[c.addr(), a.addr()], b""),
        block(4, &[], b"alone"),
    ];
    let results = write_all(&a, blocks).await.unwrap();
    assert_eq!(results, vec![WriteResult::default(); 4]);
    for (node, expected) in [(&a, vec![1, 2, 3, 4]), (&b, vec![1, 2]), (&c, vec![1, 3])] {
        assert_eq!(node.blocks().0, expected);
        assert_eq!(node.read(1).await.unwrap(), data);
        assert_eq!(unfinished(node.path()), 0);
    }
    let read = read_all(&a, vec![3, 1, 2]).await.unwrap();
    let read: Vec<&[u8]> = read.iter().map(|result| &*result.data).collect();
    assert_eq!(read, [b"", &data[..], b"two"]);
}

#[tokio::test]
async fn a_block_that_fails_does_not_harm_the_others() {
    let meta = MetaServer::start();
    let [a, b, _] = three(&meta).await;
    let (gone, _socket) = nobody();
    let both = [a.addr(), b.addr()];
    let damaged = NewBlock {
        crc32c: 1,
        ..block(2, &both, b"damaged on its way")
    };
    let blocks = vec![
        block(1, &both, b"one"),
        damaged,
        block(3, &[a.addr(), &gone, b.addr()], b"three"),
        block(0, &both, b"no id"),
        block(5, &["nonsense"], b"five"),
        block(6, &both, &some_bytes(MAX_BLOCK_BYTES + 1, 0)),
    ];
    let results = write_all(&a, blocks).await.unwrap();
    let codes: Vec<Code> = results
        .iter()
        .map(|result| Code::from_i32(result.code as i32))
        .collect();
    let invalid = Code::InvalidArgument;
    assert_eq!(
        codes,
        [Code::Ok, Code::DataLoss, Code::Ok, invalid, invalid, invalid]
    );
    assert_eq!(results[0], WriteResult::default());
    assert_eq!(results[2].failed_replicas, [gone]);
    assert_eq!((a.blocks().0, b.blocks().0), (vec![1, 3], vec![1, 3]));

    // Small blocks share a pack.
    let pack = &stored_blocks(a.path())[&3];
    let mut bytes = std::fs::read(pack).unwrap();
    let at = bytes.windows(5).position(|part| part == b"three").unwrap();
    bytes[at] ^= 1;
    std::fs::write(pack, bytes).unwrap();
    let read = read_all(&a, vec![1, 3, 9]).await.unwrap();
    let codes: Vec<Code> = read
        .iter()
        .map(|result| Code::from_i32(result.code as i32))
        .collect();
    assert_eq!(
        (&*read[0].data, codes),
        (&b"one"[..], vec![Code::Ok, Code::DataLoss, Code::NotFound])
    );
    meta.reported(a.server.id(), &[1], &[3]).await;
}

/// A Go DataServer, which lacks the batch service for small blocks.
async fn old_server(dir: &Path) -> (String, BlockStore) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listening = listener.local_addr().unwrap();
    let own_address = OwnAddress {
        advertised: listening.to_string(),
        listening,
    };
    let store = BlockStore::open(dir, Some(0)).unwrap();
    let copies = Arc::new(Semaphore::new(1));
    let stall = Duration::from_secs(10);
    let service = Service::new(
        store.clone(),
        Peers::new(own_address, Tls::off(), Members::default()),
        256,
        copies,
        stall,
        Default::default(),
    );
    let server = Server::builder().add_service(DataServerServiceServer::new(service));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    (listening.to_string(), store)
}

#[tokio::test]
async fn a_replica_of_the_release_before_gets_one_block_at_a_time() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let dir = TempDir::new().unwrap();
    let (old, store) = old_server(dir.path()).await;
    let data = some_bytes(150_000, 0);
    for ids in [[1, 2], [3, 4]] {
        let blocks = ids.map(|id| block(id, &[a.addr(), &old], &data));
        let results = write_all(&a, blocks.to_vec()).await.unwrap();
        assert_eq!(results, vec![WriteResult::default(); 2]);
    }
    assert_eq!(
        (a.blocks().0, store.inventory().good),
        (vec![1, 2, 3, 4], vec![1, 2, 3, 4])
    );
}

#[tokio::test]
async fn the_size_and_the_number_of_calls_are_limited() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| settings.max_writes = 1).await;
    let large = some_bytes(MAX_BLOCK_BYTES, 0);
    let too_much = (1..6).map(|id| block(id, &[], &large)).collect();
    let too_many = (1..=MAX_BLOCKS as u64 + 1)
        .map(|id| block(id, &[], b""))
        .collect();
    for (blocks, named) in [(too_much, "bytes"), (too_many, "has 129"), (vec![], "has 0")] {
        let status = write_all(&a, blocks).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains(named), "{status}");
    }
    assert_eq!(
        read_all(&a, vec![1; 129]).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    assert_eq!(a.blocks().0, [0; 0]);

    // A larger block is read with the older call.
    let written = write(&a.peer, metadata(7, &[]), &some_bytes(MAX_BLOCK_BYTES + 1, 0)).await;
    assert!(written.unwrap().success);
    assert_eq!(
        read_all(&a, vec![7]).await.unwrap()[0].code,
        Code::OutOfRange as u32
    );

    // An idle call holds the only permit, so the next call is rejected before it sends any data.
    let mut one = client(a.addr());
    // If a call below was faster, this one is refused and tries again.
    let waits = tokio::spawn(async move { while one.write(stream::pending()).await.is_err() {} });
    eventually("the second call is refused", async || {
        let answer = timeout(
            Duration::from_millis(100),
            client(a.addr()).write(stream::pending()),
        )
        .await;
        answer.is_ok_and(|answer| answer.unwrap_err().code() == Code::ResourceExhausted)
    })
    .await;
    waits.abort();
    until("the permit is free again", async || {
        write_all(&a, vec![block(8, &[], b"eight")]).await.ok()
    })
    .await;
    assert_eq!(a.blocks().0, [7, 8]);
}

#[tokio::test]
async fn a_read_gets_only_its_range_and_the_whole_block_if_that_lacks_the_range() {
    let meta = MetaServer::start();
    let [a, ..] = three(&meta).await;
    write_all(&a, vec![block(1, &[], b"0123456789")]).await.unwrap();
    let ranges = [(2, 5), (8, 11), (5, 2)].map(|(start, end)| ByteRange { start, end });
    let request = ReadRequest {
        block_ids: vec![1; 4],
        ranges: ranges.to_vec(),
        ..ReadRequest::default()
    };
    let results = client(a.addr()).read(request).await.unwrap().into_inner().results;
    let whole = (&b"0123456789"[..], 0);
    assert_eq!(
        Vec::from_iter(results.iter().map(|result| (&result.data[..], result.cut_from))),
        [(&b"234"[..], 10), whole, whole, whole]
    );
}
