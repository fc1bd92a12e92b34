//! Tests writes without a ticket to blocks that are already stored or already finalized.

use futures::channel::mpsc;

use super::small_blocks::write_all;
use super::*;

const SIZE: usize = 600_000;

async fn send(node: &Node, block: u64, data: &[u8]) -> Result<bool, Code> {
    let answer = write(&node.peer, metadata(block, &[]), data).await;
    answer
        .map(|answer| answer.success)
        .map_err(|status| status.code())
}

#[tokio::test]
async fn a_written_block_takes_only_its_own_bytes() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    assert_eq!(send(&node, 1, b"open").await, Ok(true));
    assert_eq!(send(&node, 1, b"data").await, Ok(true));
    meta.state().written.push(1);
    for (data, code) in [
        (&b"date"[..], Code::PermissionDenied),
        (b"dat", Code::PermissionDenied),
        (b"data2", Code::PermissionDenied),
        (b"data", Code::Ok),
    ] {
        assert_eq!(send(&node, 1, data).await.err().unwrap_or(Code::Ok), code);
        let block = minfs_proto::blocks::NewBlock {
            id: 1,
            crc32c: crc32c::crc32c(data),
            data: data.into(),
            ..Default::default()
        };
        let results = write_all(&node, vec![block]).await.unwrap();
        assert_eq!(i64::from(results[0].code), code as i64);
        assert_eq!(node.read(1).await.unwrap(), b"data");
    }
}

#[tokio::test]
async fn a_damaged_replica_is_repaired_but_not_by_an_old_client() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    let data = some_bytes(SIZE, 0);
    for block in [1, 2] {
        assert_eq!(send(&node, block, &data).await, Ok(true));
        meta.state().written.push(block);
        let mut content = std::fs::read(block_file(node.path(), block)).unwrap();
        content[0] ^= 1;
        std::fs::write(block_file(node.path(), block), content).unwrap();
    }
    // The first write finds the damage.
    for _ in 0..2 {
        assert_eq!(
            send(&node, 1, &some_bytes(SIZE, 1)).await,
            Err(Code::PermissionDenied)
        );
    }
    for block in [1, 2] {
        write(&node.peer, declared(block, &[], &data), &data)
            .await
            .unwrap();
        assert!(node.read(block).await.unwrap() == data);
    }
}

#[tokio::test]
async fn a_slow_write_does_not_replace_what_was_finalized_meanwhile() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    let slow = some_bytes(SIZE, 0);
    let fast = some_bytes(SIZE, 1);
    // For block 2, the slow write is a retry.
    assert_eq!(send(&node, 2, &slow).await, Ok(true));
    for block in [1, 2] {
        eventually("no write is under way", async || unfinished(node.path()) == 0).await;
        let (sender, messages) = mpsc::unbounded();
        let mut peer = node.peer.clone();
        sender.unbounded_send(first(metadata(block, &[]))).unwrap();
        for data in slow.chunks(64 << 10) {
            sender.unbounded_send(chunk(data.to_vec())).unwrap();
        }
        let call = tokio::spawn(async move { peer.write_block(messages).await });
        eventually("it has begun", async || unfinished(node.path()) == 1).await;
        assert_eq!(send(&node, block, &fast).await, Ok(true));
        meta.state().written.push(block);
        drop(sender);
        assert_eq!(call.await.unwrap().is_ok(), block == 2);
        assert!(node.read(block).await.unwrap() == fast);
    }
}

#[tokio::test]
async fn without_a_meta_server_blocks_are_added_and_not_replaced() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    assert_eq!(send(&node, 1, b"data").await, Ok(true));
    drop(meta);
    let answers = tokio::join!(
        send(&node, 1, b"data"),
        send(&node, 1, b"else"),
        send(&node, 2, b"new")
    );
    assert_eq!(answers, (Ok(true), Err(Code::Unavailable), Ok(true)));
    assert_eq!(node.read(1).await.unwrap(), b"data");
}

#[tokio::test]
async fn a_replica_is_kept_if_its_block_is_sealed_while_its_deletion_is_checked() {
    let meta = MetaServer::start();
    let quick = |settings: &mut Settings| settings.heartbeat_interval = Duration::from_millis(100);
    let node = Node::with(&meta, quick).await;
    for block in [1, 2] {
        assert_eq!(send(&node, block, b"data").await, Ok(true));
        meta.state().written.push(block);
    }
    meta.reported(node.server.id(), &[1, 2], &[]).await;
    meta.state().being_sealed.push(1);
    for block in [1, 2] {
        meta.order(node.server.id(), Action::DeleteBlock, block, &[]);
    }
    eventually("the unsealed block is deleted", async || {
        !node.blocks().0.contains(&2)
    })
    .await;
    assert_eq!(node.blocks().0, [1]);
}
