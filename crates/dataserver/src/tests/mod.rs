//! Several DataServers in one process, with real connections. `leader` tests heartbeats and orders,
//! `small_blocks` calls with several blocks, `direct_reads` reads without gRPC, `limits` what one client can take.

mod direct_reads;
mod direct_writes;
mod disks;
mod leader;
mod limits;
mod small_blocks;
mod written;

use std::time::Duration;

use minfs_proto::dfs::command::Action;
use minfs_proto::dfs::{CopyBlockRequest, DeleteBlockRequest, WriteBlockMetadata, WriteBlockRequest};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::Code;

use super::testing::*;
use super::*;
use crate::transfers::members::Members;
use crate::transfers::peers::{OwnAddress, Peers};

/// One DataServer with its own disk.
struct Node {
    dir: TempDir,
    server: DataServer,
    peer: Peer,
}

impl Node {
    async fn start(meta: &MetaServer) -> Node {
        Node::with(meta, |_| ()).await
    }

    async fn with(meta: &MetaServer, change: impl FnOnce(&mut Settings)) -> Node {
        let dir = TempDir::new().unwrap();
        let mut settings = settings(dir.path(), meta);
        change(&mut settings);
        let server = DataServer::start(settings).await.unwrap();
        let peer = peer(&server.local_addr().to_string());
        Node { dir, server, peer }
    }

    fn addr(&self) -> &str {
        self.server.addr()
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The good and the corrupt blocks.
    fn blocks(&self) -> (Vec<u64>, Vec<u64>) {
        let inventory = self.server.store().inventory();
        (inventory.good, inventory.corrupt)
    }

    async fn read(&self, block: u64) -> Result<Vec<u8>, Code> {
        read(&self.peer, block).await.map_err(|status| status.code())
    }
}

fn settings(dir: &Path, meta: &MetaServer) -> Settings {
    Settings {
        reserved_space: Some(0),
        // Only changes trigger heartbeats, unless a test changes this.
        heartbeat_interval: Duration::from_mins(10),
        scrub_rate: 0,
        ..Settings::new(dir, vec![meta.addr.clone()])
    }
}

async fn three(meta: &MetaServer) -> [Node; 3] {
    [
        Node::start(meta).await,
        Node::start(meta).await,
        Node::start(meta).await,
    ]
}

/// An address that refuses connections. The socket reserves the port.
fn nobody() -> (String, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}

#[tokio::test]
async fn a_block_is_sent_to_every_replica_once() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let all = [a.addr(), b.addr(), c.addr()];
    for (id, size) in [(1, 1), (2, 64 << 10), (3, (64 << 10) + 1), (4, 4 << 20)] {
        let data = some_bytes(size, id as u8);
        let answer = write(&a.peer, metadata(id, &all), &data).await.unwrap();
        assert!(answer.success && answer.failed_replicas.is_empty(), "{answer:?}");
        for node in [&a, &b, &c] {
            assert_eq!(node.read(id).await.unwrap(), data);
        }
    }
    // DataServers that receive a forwarded block do not forward it again.
    let answer = write(&b.peer, metadata(5, &[]), b"alone").await.unwrap();
    assert!(answer.success);
    assert_eq!(a.blocks().0, [1, 2, 3, 4]);
    assert_eq!(b.blocks().0, [1, 2, 3, 4, 5]);
    for node in [&a, &b, &c] {
        assert_eq!(unfinished(node.path()), 0);
    }
}

#[tokio::test]
async fn the_advertised_address_defaults_to_the_listen_address() {
    let meta = MetaServer::start();
    for (ip, host) in [("127.0.0.21", "127.0.0.21"), ("127.0.0.1", "localhost")] {
        let node = Node::with(&meta, |settings| {
            settings.listen = format!("{ip}:0").parse().unwrap()
        })
        .await;
        let port = node.server.local_addr().port();
        assert_eq!(node.addr(), format!("{host}:{port}"));
    }
}

/// Every form of the receiver's own address means the local disk. Only one write at a time is allowed here,
/// so a second write of the same block would fail.
#[tokio::test]
async fn a_block_is_written_once_to_the_own_disk() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| settings.max_writes = 1).await;
    let b = Node::start(&meta).await;
    let port = a.server.local_addr().port();
    let forms = [
        format!("localhost:{port}"),
        format!("127.0.0.1:{port}"),
        format!("0.0.0.0:{port}"),
        b.addr().to_owned(),
        b.addr().to_owned(),
    ];
    let forms: Vec<&str> = forms.iter().map(String::as_str).collect();
    let answer = write(&a.peer, metadata(1, &forms), b"data").await.unwrap();
    assert!(answer.success, "{answer:?}");
    assert_eq!((a.blocks().0, b.blocks().0), (vec![1], vec![1]));
}

#[tokio::test]
async fn the_answer_names_a_replica_that_is_down() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let (gone, _socket) = nobody();
    let data = some_bytes(1 << 20, 0);
    let all = [a.addr(), &gone, b.addr()];
    let answer = write(&a.peer, declared(1, &all, &data), &data).await.unwrap();
    assert!(!answer.success);
    assert_eq!(answer.failed_replicas, [gone.as_str()]);
    assert_eq!(a.read(1).await.unwrap(), data);
    assert_eq!(b.read(1).await.unwrap(), data);
    assert_eq!(c.read(1).await, Err(Code::NotFound));
}

/// A server that accepts the connection and then reads nothing.
#[tokio::test]
async fn a_stalled_replica_is_dropped() {
    let meta = MetaServer::start();
    let short = |settings: &mut Settings| settings.stall_timeout = Duration::from_secs(1);
    let a = Node::with(&meta, short).await;
    let b = Node::start(&meta).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_addr = silent.local_addr().unwrap().to_string();
    for (id, size) in [(1, 4 << 20), (2, 10)] {
        let data = some_bytes(size, 0);
        let all = [a.addr(), silent_addr.as_str(), b.addr()];
        let writing = write(&a.peer, metadata(id, &all), &data);
        let answer = timeout(EVENTUALLY, writing).await.unwrap().unwrap();
        assert!(!answer.success);
        assert_eq!(answer.failed_replicas, [silent_addr.as_str()]);
        assert_eq!(a.read(id).await.unwrap(), data);
        assert_eq!(b.read(id).await.unwrap(), data);
    }
}

#[tokio::test]
async fn a_cancelled_write_leaves_no_file_on_any_server() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let all = [a.addr(), b.addr(), c.addr()];
    // The length is not declared, so only the broken stream shows that data are missing.
    let writing = write_and_wait(&a.peer, metadata(1, &all), some_bytes(1 << 20, 0));
    eventually("all servers are writing", async || {
        [&a, &b, &c].iter().all(|node| unfinished(node.path()) == 1)
    })
    .await;
    writing.abort();
    eventually("all partial files are gone", async || {
        [&a, &b, &c].iter().all(|node| unfinished(node.path()) == 0)
    })
    .await;
    for node in [&a, &b, &c] {
        assert_eq!(node.blocks(), (vec![], vec![]));
    }
}

#[tokio::test]
async fn data_that_differ_from_the_declaration_are_not_stored() {
    let meta = MetaServer::start();
    let [a, b, _] = three(&meta).await;
    let all = [a.addr(), b.addr()];
    let data = some_bytes(200_000, 0);
    let right = declared(1, &all, &data);
    for (metadata, code, named) in [
        (
            WriteBlockMetadata {
                length: Some(200_001),
                ..right.clone()
            },
            Code::InvalidArgument,
            "declared with 200001 bytes, 200000 were received",
        ),
        (
            WriteBlockMetadata {
                length: Some(100_000),
                ..right.clone()
            },
            Code::InvalidArgument,
            "declared with 100000 bytes, at least 131072 were received",
        ),
        (
            WriteBlockMetadata {
                crc32c: Some(1),
                ..right.clone()
            },
            Code::DataLoss,
            "declared with checksum 0x00000001, the received data have 0x",
        ),
        (
            WriteBlockMetadata {
                length: Some(u64::MAX),
                ..right.clone()
            },
            Code::InvalidArgument,
            "at most 1073741824",
        ),
    ] {
        let status = write(&a.peer, metadata, &data).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(named), "{status}");
        eventually("nothing is kept", async || {
            let nothing = |node: &Node| unfinished(node.path()) == 0 && node.blocks().0.is_empty();
            nothing(&a) && nothing(&b)
        })
        .await;
    }
    assert!(write(&a.peer, right, &data).await.unwrap().success);
}

#[tokio::test]
async fn wrong_requests_are_refused_with_a_reason() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let send = async |messages: Vec<WriteBlockRequest>| {
        let answer = a.peer.clone().write_block(futures::stream::iter(messages)).await;
        answer.unwrap_err()
    };
    for (messages, named) in [
        (vec![], "first message"),
        (vec![chunk("data")], "first message"),
        (vec![WriteBlockRequest { content: None }], "first message"),
        (vec![first(metadata(0, &[]))], "block id: 0"),
        (vec![first(metadata(1 << 63, &[]))], "block id"),
        (vec![first(metadata(7, &["nonsense"]))], "replica_locations"),
        (
            vec![first(metadata(7, &[])), first(metadata(7, &[]))],
            "without data",
        ),
        (vec![first(metadata(7, &[]))], "block 7 has no data"),
        (vec![first(metadata(7, &[])), chunk("")], "block 7 has no data"),
    ] {
        let status = send(messages).await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(named), "{status}");
    }
    // An empty block must be declared as empty.
    assert!(write(&a.peer, declared(8, &[], b""), b"").await.unwrap().success);
    assert_eq!(a.read(8).await.unwrap(), b"");
    assert_eq!(a.read(9).await, Err(Code::NotFound));
    assert_eq!(a.read(0).await, Err(Code::InvalidArgument));
    let request = copy_request(9, a.addr().to_owned());
    let status = a.peer.clone().copy_block(request).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert_eq!(a.blocks().0, [8]);
}

#[tokio::test]
async fn a_damaged_block_is_reported_and_replaced() {
    let meta = MetaServer::start();
    let [a, b, _] = three(&meta).await;
    let data = some_bytes(1 << 20, 0);
    let all = [a.addr(), b.addr()];
    assert!(write(&a.peer, metadata(7, &all), &data).await.unwrap().success);
    meta.reported(a.server.id(), &[7], &[]).await;
    let mut content = std::fs::read(block_file(a.path(), 7)).unwrap();
    content[700_000] ^= 1;
    std::fs::write(block_file(a.path(), 7), content).unwrap();

    let mut stream = begin_read(&a.peer, 7).await.unwrap();
    let mut got = Vec::new();
    let status = loop {
        match stream.message().await {
            Ok(message) => got.extend_from_slice(&message.unwrap().chunk_data),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::DataLoss);
    assert!(status.message().starts_with("block 7 is damaged: "), "{status}");
    assert!(got.len() < 700_000 && data.starts_with(&got));
    assert_eq!(a.read(7).await, Err(Code::DataLoss));
    // The report comes soon, before the next regular heartbeat.
    meta.reported(a.server.id(), &[], &[7]).await;

    meta.order(a.server.id(), Action::CopyBlock, 7, &[b.addr()]);
    // A change triggers the next heartbeat, whose answer has the order.
    assert!(write(&a.peer, metadata(8, &[]), b"x").await.unwrap().success);
    meta.reported(a.server.id(), &[7, 8], &[]).await;
    assert_eq!(a.read(7).await.unwrap(), data);
}

#[tokio::test]
async fn copy_and_delete_by_request() {
    let meta = MetaServer::start();
    let [a, b, c] = three(&meta).await;
    let data = some_bytes(1 << 20, 0);
    assert!(write(&a.peer, metadata(7, &[]), &data).await.unwrap().success);
    let copy = async |to: &Node, block_id: u64, from: &str| {
        let request = copy_request(block_id, from.to_owned());
        let answer = to.peer.clone().copy_block(request).await;
        answer.map(|answer| assert!(answer.into_inner().success))
    };
    copy(&b, 7, a.addr()).await.unwrap();
    assert_eq!(b.read(7).await.unwrap(), data);
    // The block exists here, so the source is not contacted.
    let (gone, _socket) = nobody();
    copy(&b, 7, &gone).await.unwrap();
    assert_eq!(copy(&c, 7, &gone).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(copy(&c, 8, a.addr()).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(
        copy(&c, 7, "nonsense").await.unwrap_err().code(),
        Code::InvalidArgument
    );

    // Data that a source sends before it detects its damage are not kept.
    let mut content = std::fs::read(block_file(a.path(), 7)).unwrap();
    content[1_000_000] ^= 1;
    std::fs::write(block_file(a.path(), 7), content).unwrap();
    assert_eq!(copy(&c, 7, a.addr()).await.unwrap_err().code(), Code::DataLoss);
    eventually("nothing is kept", async || unfinished(c.path()) == 0).await;
    assert_eq!(c.blocks().0, [0; 0]);

    for _ in 0..2 {
        let request = DeleteBlockRequest {
            block_id: 7,
            ..Default::default()
        };
        let answer = b.peer.clone().delete_block(request).await;
        assert!(answer.unwrap().get_ref().success);
        assert_eq!(b.read(7).await, Err(Code::NotFound));
    }
}

#[tokio::test]
async fn a_full_disk_refuses_a_write_at_once() {
    let meta = MetaServer::start();
    let full = Node::with(&meta, |settings| settings.reserved_space = Some(u64::MAX)).await;
    let a = Node::start(&meta).await;
    let data = some_bytes(1000, 0);
    let status = write(&full.peer, metadata(1, &[a.addr()]), &data)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("nearly full"), "{status}");
    assert_eq!(
        status
            .metadata()
            .get(minfs_proto::transport::metadata::CAUSE)
            .unwrap(),
        "disk_full"
    );
    assert_eq!(a.blocks().0, [0; 0]);
    // If the full disk belongs to a replica, the answer names it, and the others store the block.
    let answer = write(&a.peer, metadata(1, &[a.addr(), full.addr()]), &data)
        .await
        .unwrap();
    assert_eq!(
        (answer.success, answer.failed_replicas),
        (false, vec![full.addr().to_owned()])
    );
    assert_eq!(a.read(1).await.unwrap(), data);
    let beat = meta.reported(full.server.id(), &[], &[]).await;
    assert_eq!(beat.free_space, 0);
    assert!(beat.total_capacity > 0);
    let request = copy_request(1, a.addr().to_owned());
    let status = full.peer.clone().copy_block(request).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn too_many_writes_at_once_are_refused() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| settings.max_writes = 2).await;
    let writing = [1, 2].map(|block| write_and_wait(&a.peer, metadata(block, &[]), vec![0; WITH_FILE]));
    eventually("both write", async || unfinished(a.path()) == 2).await;
    let status = write(&a.peer, metadata(3, &[]), b"x").await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    for write in writing {
        write.abort();
    }
    eventually("there is room again", async || {
        write(&a.peer, metadata(3, &[]), b"x").await.is_ok()
    })
    .await;
}

/// A client that sends nothing more does not hold resources forever.
#[tokio::test]
async fn a_silent_client_is_disconnected() {
    let meta = MetaServer::start();
    let short = |settings: &mut Settings| settings.stall_timeout = Duration::from_millis(200);
    let a = Node::with(&meta, short).await;
    let b = Node::start(&meta).await;
    let writing = write_and_wait(&a.peer, metadata(1, &[b.addr()]), vec![0; WITH_FILE]);
    let status = writing.await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::Cancelled, "{status}");
    eventually("nothing is left", async || {
        unfinished(a.path()) + unfinished(b.path()) == 0
    })
    .await;
    assert_eq!((a.blocks().0, b.blocks().0), (vec![], vec![]));
}

/// Starts a DataServer with a short stall timeout. Also returns its block 1, which exceeds a connection's buffers.
async fn impatient(meta: &MetaServer) -> (Node, Vec<u8>) {
    let short = |settings: &mut Settings| settings.stall_timeout = Duration::from_millis(200);
    let node = Node::with(meta, short).await;
    let data = some_bytes(24 << 20, 0);
    // Write to the store directly, because a busy machine could exceed the server's short timeout.
    let block = minfs_proto::ids::BlockId(1);
    let writer = node.server.store().write(block, data.len() as u64).unwrap();
    let writer = writer.append(vec![data.clone().into()]).await.unwrap();
    writer
        .finish(block_store::Checksums::of(&[data.clone().into()]))
        .await
        .unwrap();
    (node, data)
}

/// Returns whether a block's file is open, which is the case while a client is reading it.
fn is_open(node: &Node, block: u64) -> bool {
    let file = std::fs::canonicalize(block_file(node.path(), block)).unwrap();
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok())
        .any(|path| path == file)
}

/// A reader that takes no data receives an error, not a regular end of the block.
#[tokio::test]
async fn a_stalled_reader_is_disconnected() {
    let meta = MetaServer::start();
    let (a, _) = impatient(&meta).await;
    let mut stream = begin_read(&a.peer, 1).await.unwrap();
    stream.message().await.unwrap().unwrap();
    eventually("it is given up", async || !is_open(&a, 1)).await;
    let status = loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some(), "a regular end"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::Cancelled, "{status}");
}

#[tokio::test]
async fn a_clean_stop_finishes_writes_and_releases_the_directory() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let (more, rest) = tokio::sync::mpsc::channel::<WriteBlockRequest>(1);
    more.send(first(metadata(1, &[]))).await.unwrap();
    let mut peer = a.peer.clone();
    let writing = tokio::spawn(async move {
        let stream = tokio_stream::wrappers::ReceiverStream::new(rest);
        peer.write_block(stream).await
    });
    more.send(chunk(vec![1; WITH_FILE])).await.unwrap();
    eventually("it is being written", async || unfinished(a.path()) == 1).await;
    let Node { dir, server, .. } = a;
    let addr = server.local_addr();
    let stopping = tokio::spawn(server.stop());
    eventually("new requests are refused", async || {
        tokio::net::TcpStream::connect(addr).await.is_err()
    })
    .await;
    more.send(chunk("the end")).await.unwrap();
    drop(more);
    assert!(writing.await.unwrap().unwrap().into_inner().success);
    stopping.await.unwrap();
    let again = DataServer::start(settings(dir.path(), &meta)).await.unwrap();
    assert_eq!(again.store().counts(), (1, 0));
}

#[tokio::test]
async fn a_failed_start_reports_the_reason() {
    let meta = MetaServer::start();
    let a = Node::start(&meta).await;
    let error = DataServer::start(settings(a.path(), &meta)).await.unwrap_err();
    assert!(error.to_string().contains("is in use by process"), "{error}");
    let dir = TempDir::new().unwrap();
    let taken = Settings {
        listen: a.server.local_addr(),
        ..settings(dir.path(), &meta)
    };
    let error = DataServer::start(taken).await.unwrap_err().to_string();
    assert!(
        error.starts_with(&format!("cannot listen on {}", a.server.local_addr())),
        "{error}"
    );
    let lonely = Settings::new(dir.path(), Vec::new());
    let error = DataServer::start(lonely).await.unwrap_err();
    std::assert_matches!(error, StartError::NobodyToReportTo);
}

fn copy_request(block_id: u64, source_address: String) -> CopyBlockRequest {
    CopyBlockRequest {
        block_id,
        source_address,
        ..Default::default()
    }
}
