//! Reaches and then exceeds each per-client limit. `tests/cluster/access/block_tickets.rs` tests the per-user limits.

use bytes::Bytes;
use futures::{StreamExt, stream};
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::blocks::{MAX_BLOCK_BYTES, NewBlock, ReadRequest, WriteRequest};
use minfs_proto::data::direct_reads::MAX_TICKET;
use tonic::transport::{Channel, Endpoint};

use super::*;
use crate::access::admission::{MAX_BATCH, MAX_PIECE, MAX_REQUEST};

fn endpoint(node: &Node) -> Endpoint {
    Endpoint::from_shared(format!("http://{}", node.addr())).unwrap()
}

fn code<T>(answer: Result<T, tonic::Status>) -> Code {
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn messages_and_their_fields_have_a_largest_size() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let mut blocks = BlocksClient::new(endpoint(&a).connect_lazy());
    let own = vec![a.addr(); 34];
    for (more, expected) in [(0, Code::Ok), (1, Code::InvalidArgument)] {
        // The numbers that are subtracted are the tags and lengths of the fields.
        let piece = stream::iter([first(metadata(1, &[])), chunk(vec![7; MAX_PIECE - 5 + more])]);
        assert_eq!(code(a.peer.clone().write_block(piece).await), expected);
        let delete = DeleteBlockRequest {
            block_id: 1,
            ticket: vec![0; MAX_REQUEST - 6 + more].into(),
        };
        assert_eq!(code(a.peer.clone().delete_block(delete).await), expected);
        let batch = vec![NewBlock {
            ticket: vec![0; MAX_BATCH - 8 + more].into(),
            ..NewBlock::default()
        }];
        let batch = stream::iter([WriteRequest { blocks: batch }]);
        assert_eq!(code(blocks.write(batch).await), expected);

        let ticket = WriteBlockMetadata {
            ticket: vec![0; MAX_TICKET + more].into(),
            ..metadata(2, &[])
        };
        assert_eq!(code(write(&a.peer, ticket, b"x").await), expected);
        assert_eq!(
            code(write(&a.peer, metadata(3, &own[..33 + more]), b"x").await),
            expected
        );
        let port = a.server.local_addr().port();
        let long = format!("localhost:{port:0>width$}", width = 251 + more);
        assert_eq!(code(write(&a.peer, metadata(4, &[&long]), b"x").await), expected);
    }
}

#[tokio::test]
async fn data_arrive_whole_in_pieces_of_any_size() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let b = Node::start(&meta).await;
    let sizes = [1, 0, 65_535, 65_536, 3, 65_536, 1 << 20, 65_536, 9];
    let data = some_bytes(sizes.iter().sum(), 0);
    let mut rest = Bytes::from(data.clone());
    let pieces = sizes.map(|size| chunk(rest.split_to(size)));
    let messages = stream::iter([first(metadata(1, &[b.addr()]))]).chain(stream::iter(pieces));
    let answer = a.peer.clone().write_block(messages).await;
    assert!(answer.unwrap().get_ref().success);
    assert!(a.read(1).await.unwrap() == data && b.read(1).await.unwrap() == data);
}

#[tokio::test]
async fn a_write_that_trickles_ends_and_a_slow_one_does_not() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| {
        settings.stall_timeout = Duration::from_millis(300)
    })
    .await;
    let send = async |block, piece: usize| {
        let pieces = stream::iter(0..30).then(move |_| async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            chunk(vec![0; piece])
        });
        let begun = stream::iter([first(metadata(block, &[])), chunk(vec![0; WITH_FILE])]);
        code(a.peer.clone().write_block(begun.chain(pieces)).await)
    };
    assert_eq!(
        tokio::join!(send(1, 1), send(2, 4096)),
        (Code::Cancelled, Code::Ok)
    );
    eventually("nothing is left", async || unfinished(a.path()) == 0).await;
    assert_eq!(a.blocks().0, [2]);
}

#[tokio::test]
async fn a_block_that_is_named_again_and_again_fills_one_answer() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    write(&a.peer, metadata(1, &[]), &vec![0; MAX_BLOCK_BYTES - 1])
        .await
        .unwrap();
    let request = ReadRequest {
        block_ids: [vec![1; 127], vec![2]].concat(),
        ..ReadRequest::default()
    };
    let answer = BlocksClient::new(endpoint(&a).connect_lazy()).read(request).await;
    let codes: Vec<_> = answer
        .unwrap()
        .get_ref()
        .results
        .iter()
        .map(|result| result.code)
        .collect();
    // The server stopped before it looked up the missing block at the end.
    assert_eq!(codes, [vec![0; 4], vec![Code::OutOfRange as u32; 124]].concat());
}

#[tokio::test]
async fn answers_that_nobody_reads_keep_their_memory_reserved() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    write(&a.peer, metadata(1, &[]), &[0; 100]).await.unwrap();
    let request = ReadRequest {
        block_ids: vec![1],
        ..ReadRequest::default()
    };
    // The flow control window admits only the first byte of each response.
    let deaf: Channel = endpoint(&a).initial_stream_window_size(1).connect_lazy();
    let mut unread = Vec::new();
    let refused = loop {
        let mut call = tonic::client::Grpc::new(deaf.clone());
        call.ready().await.unwrap();
        let path = "/minfs.blocks.Blocks/Read".parse().unwrap();
        let codec =
            minfs_proto::transport::codec::ContractCodec::<_, minfs_proto::blocks::ReadResponse>::default();
        match call
            .server_streaming(tonic::Request::new(request.clone()), path, codec)
            .await
        {
            Ok(answer) => unread.push(answer),
            Err(status) => break status,
        }
        assert!(unread.len() < 1000, "no call is refused");
    };
    assert_eq!((refused.code(), unread.len()), (Code::ResourceExhausted, 599));
    drop(unread);
    let mut blocks = BlocksClient::new(deaf);
    until("the memory is free again", async || {
        blocks.read(request.clone()).await.ok()
    })
    .await;
}
