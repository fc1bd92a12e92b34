//! Tests failing disks, and hanging or slow destinations. `tests/faults/data_disks.rs` does so with real processes.

use futures::FutureExt;
use minfs_proto::ids::BlockId;
use minfs_security::Tls;

use super::*;
use crate::transfers::liveness::Liveness;

#[tokio::test]
async fn a_disk_that_cannot_write_serves_reads_and_gives_up_deleted_blocks() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    let id = node.server.id();
    let data = some_bytes(WITH_FILE, 1);
    for block in [1, 2] {
        write(&node.peer, metadata(block, &[]), &data).await.unwrap();
    }
    let temporary = node.path().join("tmp");
    let away = node.path().join("away");
    std::fs::rename(&temporary, &away).unwrap();
    write(&node.peer, metadata(3, &[]), &data).await.unwrap_err();
    let refused = write(&node.peer, metadata(4, &[]), b"small").await.unwrap_err();
    assert!(refused.message().contains("the disk has failed"), "{refused}");
    assert_eq!(node.read(1).await.unwrap(), data);

    node.server.store().delete(BlockId(2)).await.unwrap_err();
    let beat = until("the failure is reported", async || {
        let beat = meta.reported(id, &[1], &[]).await;
        (!beat.disk_failure.is_empty()).then_some(beat)
    })
    .await;
    assert!(beat.disk_failure.contains("/tmp/3-"), "{beat:?}");
    assert!(beat.free_space == 0 && beat.total_capacity > 0, "{beat:?}");

    std::fs::rename(&away, &temporary).unwrap();
    assert_eq!(meta.reported(id, &[1, 2], &[]).await.disk_failure, "");
    assert!(write(&node.peer, metadata(3, &[]), &data).await.unwrap().success);
}

#[tokio::test]
async fn an_idle_server_notices_that_its_disk_is_gone_and_forgets_no_block() {
    let meta = MetaServer::start();
    let parent = TempDir::new().unwrap();
    let dir = parent.path().join("data");
    let away = parent.path().join("away");
    let server = DataServer::start(Settings {
        heartbeat_interval: Duration::from_secs(1),
        ..settings(&dir, &meta)
    });
    let server = server.await.unwrap();
    for (block, size) in [(1, 10), (2, WITH_FILE)] {
        write(&peer(server.addr()), metadata(block, &[]), &some_bytes(size, 1))
            .await
            .unwrap();
    }
    meta.reported(server.id(), &[1, 2], &[]).await;
    std::fs::rename(&dir, &away).unwrap();
    std::fs::create_dir(&dir).unwrap();
    let beat = meta.reported(server.id(), &[], &[]).await;
    assert!(beat.disk_failure.contains("unmounted"), "{beat:?}");
    server.store().rescan().unwrap();
    server.store().read(BlockId(2)).unwrap_err();
    std::fs::rename(&away, &dir).unwrap();
    meta.reported(server.id(), &[1, 2], &[]).await;
}

#[tokio::test]
async fn only_a_destination_that_hangs_and_is_not_needed_is_left_out() {
    let meta = MetaServer::start();
    let [own, slow, _] = three(&meta).await;
    // This listener accepts connections and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_addr = silent.local_addr().unwrap().to_string();
    let own_address = OwnAddress {
        advertised: own.addr().to_owned(),
        listening: own.server.local_addr(),
    };
    let peers = Peers::new(own_address, Tls::off(), Members::default());
    let liveness = Liveness::new(own.server.store().disk().clone(), &peers);
    let waits_for = async |addr: &str, is_needed: bool| {
        // This is twice the time that it takes to detect a hang.
        let work = tokio::time::sleep(Duration::from_secs(2)).boxed();
        liveness.join(vec![(addr, work)], |_| !is_needed).await == [Some(())]
    };
    let waited = tokio::join!(
        waits_for(slow.addr(), false),
        waits_for(own.addr(), false),
        waits_for(&silent_addr, true),
        waits_for(&silent_addr, false),
    );
    assert_eq!(waited, (true, true, true, false));
    assert!(liveness.skips(&silent_addr, &[silent_addr.clone(), slow.addr().to_owned()]));
    assert!(!liveness.skips(&silent_addr, std::slice::from_ref(&silent_addr)));
}

#[tokio::test]
async fn after_skipping_one_destination_a_write_does_not_wait_for_the_next_that_hangs() {
    let meta = MetaServer::start();
    let own = Node::with(&meta, |it| it.stall_timeout = Duration::from_hours(1)).await;
    let good = Node::start(&meta).await;
    // These listeners accept connections and never answer.
    let silent = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let silent_addr = |n: usize| silent[n].local_addr().unwrap().to_string();
    let skipped = silent_addr(0);
    let first = metadata(9, &[own.addr(), good.addr(), &skipped]);
    assert_eq!(
        write(&own.peer, first, b"x").await.unwrap().failed_replicas,
        [skipped.as_str()]
    );
    // The small block waits for the confirmation, and the large one for room in a queue.
    for (n, size) in [(1, 1), (2, 16 << 20)] {
        let data = some_bytes(size, 1);
        let written = write(
            &own.peer,
            metadata(n as u64, &[own.addr(), &skipped, &silent_addr(n)]),
            &data,
        );
        let answer = timeout(Duration::from_secs(20), written).await.unwrap();
        assert_eq!(answer.unwrap().failed_replicas.len(), 2);
    }
}

#[tokio::test]
async fn a_client_in_the_same_process_cannot_store_bytes_that_differ_from_their_checksum() {
    let meta = MetaServer::start();
    let node = Node::start(&meta).await;
    let local = node.server.shortcut();
    let crc32c = crc32c::crc32c(b"right");
    assert!(!local.write_matching(1, crc32c, "wrong".into()).await);
    assert!(local.write_matching(2, crc32c, "right".into()).await);
    assert_eq!(node.blocks().0, [2]);
}
