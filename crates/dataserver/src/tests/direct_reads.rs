//! Reads of large blocks without gRPC.

use minfs_proto::blocks::CHUNK;
use minfs_proto::data::direct_reads::{PREFACE, REFUSED, range_request, request};
use minfs_security::{Authority, Identity, Mode, Role, Settings as Security, Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// Opens a connection for direct reads.
async fn connect(tls: &Tls, node: &Node) -> Stream {
    let mut stream = tls.connect_to(node.addr(), Role::DataServer).await.unwrap();
    stream.write_all(&PREFACE).await.unwrap();
    stream
}

/// Reads a block. Returns `None` if the server refuses the direct read.
async fn read_directly(stream: &mut Stream, block: u64) -> Option<Vec<u8>> {
    stream.write_all(&request(block, b"").unwrap()).await.unwrap();
    let length = stream.read_u64().await.unwrap();
    if length == REFUSED {
        return None;
    }
    let mut checksums = Vec::new();
    for _ in 0..length.div_ceil(CHUNK as u64) {
        checksums.push(stream.read_u32().await.unwrap());
    }
    let mut data = vec![0; length as usize];
    stream.read_exact(&mut data).await.unwrap();
    let found: Vec<_> = data.chunks(CHUNK).map(crc32c::crc32c).collect();
    assert_eq!(found, checksums);
    Some(data)
}

async fn reads_blocks_of_every_size(tls: &Tls, node: &Node) {
    let mut stream = connect(tls, node).await;
    for (id, size) in [(1, WITH_FILE), (2, WITH_FILE + 1), (3, 5 << 20)] {
        let data = some_bytes(size, id as u8);
        let written = write(&node.peer, metadata(id, &[]), &data).await;
        assert!(written.unwrap().success);
        assert!(read_directly(&mut stream, id).await.unwrap() == data, "{size}");
    }
    // A missing block and a packed block are both refused, so the client must use gRPC for them.
    let written = write(&node.peer, metadata(4, &[]), b"small").await;
    assert!(written.unwrap().success);
    for id in [4, 5, 0] {
        assert_eq!(read_directly(&mut stream, id).await, None);
    }
    assert!(
        read_directly(&mut stream, 1).await.is_some(),
        "it can still be used"
    );
    // Refused ranges: outside the block, reversed, long but not chunk-aligned, and in a missing block.
    let end = 5 << 20;
    for (id, start, end) in [
        (3, end - 1, end + 1),
        (3, 0, u64::MAX),
        (3, u64::MAX, 0),
        (3, 1, end),
        (4, 0, 6),
        (5, 0, 1),
    ] {
        stream
            .write_all(&range_request(id, &(start..end), b"").unwrap())
            .await
            .unwrap();
        assert_eq!(stream.read_u64().await.unwrap(), REFUSED, "{id}: {start}..{end}");
    }
    stream
        .write_all(&range_request(4, &(1..4), b"").unwrap())
        .await
        .unwrap();
    let mut answer = [0; 15];
    stream.read_exact(&mut answer).await.unwrap();
    let checksum = crc32c::crc32c(b"mal").to_be_bytes();
    assert_eq!(answer[..], [&5_u64.to_be_bytes()[..], &checksum, b"mal"].concat());
}

#[tokio::test]
async fn large_blocks_are_read_with_their_checksums() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    reads_blocks_of_every_size(&Tls::off(), &node).await;
}

#[tokio::test]
async fn they_can_be_read_over_tls() {
    let meta = MetaServer::start();
    let dir = TempDir::new().unwrap();
    let authority = Authority::create(dir.path()).unwrap();
    let security = |role, name: &str| {
        let name = name.to_owned();
        let valid = Duration::from_hours(1);
        let dir = authority.issue(&Identity { role, name }, &[], valid).unwrap();
        Security {
            tls: Mode::Optional,
            dir,
        }
    };
    let node = Node::with(&meta, |settings| {
        settings.id = Some("data-1".to_owned());
        settings.security = security(Role::DataServer, "data-1");
    })
    .await;
    let tls = Tls::open(&security(Role::User, "anna")).unwrap();
    std::assert_matches!(connect(&tls, &node).await, Stream::Tls(_));
    reads_blocks_of_every_size(&tls, &node).await;
}

#[tokio::test]
async fn a_reader_that_takes_nothing_is_disconnected() {
    let meta = MetaServer::start();
    let (node, data) = impatient(&meta).await;
    let mut stream = connect(&Tls::off(), &node).await;
    stream.write_all(&request(1, b"").unwrap()).await.unwrap();
    assert_eq!(stream.read_u64().await.unwrap(), data.len() as u64);
    eventually("it is given up", async || !is_open(&node, 1)).await;
    let mut rest = Vec::new();
    let ended = stream.read_to_end(&mut rest).await;
    assert!(ended.is_err() || rest.len() < data.len(), "{ended:?}");
}
