//! Heartbeats, block reports and orders.

use minfs_proto::dfs::Command;

use super::*;

#[tokio::test]
async fn the_leaders_orders_are_carried_out() {
    let meta = MetaServer::start();
    let quick = |settings: &mut Settings| settings.heartbeat_interval = Duration::from_millis(100);
    let a = Node::with(&meta, quick).await;
    let b = Node::with(&meta, quick).await;
    let data = some_bytes(300_000, 0);
    for block in 1..=20 {
        let written = write(&a.peer, metadata(block, &[]), &data).await;
        assert!(written.unwrap().success);
        meta.order(b.server.id(), Action::CopyBlock, block, &[a.addr()]);
        // The leader repeats the order, and sends an invalid one.
        meta.order(b.server.id(), Action::CopyBlock, block, &[a.addr()]);
        meta.order(b.server.id(), Action::CopyBlock, block + 100, &[]);
        meta.order(b.server.id(), Action::CopyBlock, block + 200, &[a.addr()]);
    }
    let all: Vec<u64> = (1..=20).collect();
    meta.reported(b.server.id(), &all, &[]).await;
    assert_eq!(b.read(20).await.unwrap(), data);
    for block in 1..=19 {
        meta.order(a.server.id(), Action::DeleteBlock, block, &[]);
    }
    meta.order(a.server.id(), Action::DeleteBlock, 99, &[]);
    meta.reported(a.server.id(), &[20], &[]).await;
    assert_eq!(a.read(1).await, Err(Code::NotFound));
}

#[tokio::test]
async fn changes_are_reported_soon_and_together() {
    let meta = MetaServer::start();
    let began = std::time::Instant::now();
    let a = Node::start(&meta).await;
    meta.reported(a.server.id(), &[], &[]).await;
    for block in 1..=20 {
        let written = write(&a.peer, metadata(block, &[]), b"x").await;
        assert!(written.unwrap().success);
    }
    let all: Vec<u64> = (1..=20).collect();
    let beat = meta.reported(a.server.id(), &all, &[]).await;
    assert_eq!(beat.data_server_addr, a.addr());
    // The regular heartbeat is minutes away, so changes triggered all of these. They keep the minimum
    // interval.
    let heartbeats = meta.state().heartbeats.len() as u32;
    let longest = began.elapsed().as_millis() / 500 + 1;
    assert!(
        heartbeats >= 2 && u128::from(heartbeats) <= longest,
        "{heartbeats} heartbeats, at most {longest} are allowed"
    );
}

#[tokio::test]
async fn the_heartbeats_follow_a_new_leader() {
    let first = MetaServer::start();
    let second = MetaServer::start();
    second.state().refers_to = Some(Some(first.addr.clone()));
    // The DataServer knows only the follower.
    let a = Node::with(&second, |settings| {
        settings.heartbeat_interval = Duration::from_millis(200);
    })
    .await;
    first.reported(a.server.id(), &[], &[]).await;
    assert!(second.state().heartbeats.is_empty());
    // Without a leader, the DataServer keeps trying.
    second.state().refers_to = Some(None);
    drop(first);
    let written = write(&a.peer, metadata(1, &[]), b"x").await;
    assert!(written.unwrap().success);
    second.state().refers_to = None;
    second.reported(a.server.id(), &[1], &[]).await;
}

#[tokio::test]
async fn meta_servers_of_another_cluster_get_no_reports_and_give_no_orders() {
    let meta = MetaServer::start();
    meta.state().cluster_id = "own".to_owned();
    let a = Node::with(&meta, |settings| {
        settings.heartbeat_interval = Duration::from_millis(50);
    })
    .await;
    let written = write(&a.peer, metadata(1, &[]), b"x").await;
    assert!(written.unwrap().success);
    meta.reported(a.server.id(), &[1], &[]).await;
    let pinned = std::fs::read_to_string(a.path().join("cluster")).unwrap();
    assert_eq!(pinned, "own\n");

    {
        // Change everything under one lock: the first heartbeat that the other cluster receives must be the
        // last one.
        let mut state = meta.state();
        state.cluster_id = "other".to_owned();
        state.heartbeats.clear();
        let delete = Command {
            block_id: 1,
            ..Command::default()
        };
        state.orders.push((a.server.id().to_owned(), delete));
    }
    eventually("the order was given", async || meta.state().orders.is_empty()).await;
    let before = meta.state().heartbeats.len();
    // A change that would normally trigger a heartbeat.
    let block = (minfs_proto::ids::BlockId(2), vec![b"x".to_vec().into()]);
    a.server
        .store()
        .put_unchecked(vec![block])
        .await
        .remove(0)
        .unwrap();
    // In the time of twenty heartbeats of another DataServer, the other cluster receives none.
    let other = Node::with(&MetaServer::start(), |settings| {
        settings.metaservers = vec![meta.addr.clone()];
        settings.heartbeat_interval = Duration::from_millis(50);
    })
    .await;
    eventually("the other DataServer sends heartbeats", async || {
        let state = meta.state();
        let heartbeats = state.heartbeats.iter();
        heartbeats
            .filter(|(_, beat)| beat.data_server_id == other.server.id())
            .count()
            > 20
    })
    .await;
    let id = a.server.id();
    let heartbeats = meta
        .state()
        .heartbeats
        .iter()
        .filter(|(_, beat)| beat.data_server_id == id)
        .count();
    assert!(heartbeats <= before, "{heartbeats} heartbeats, {before} before");
    // The other cluster has its own block 1, so this one must not be served.
    assert_eq!(a.read(1).await.unwrap_err(), Code::Unavailable);
    // When the MetaServers belong to the right cluster again, heartbeats continue.
    drop(other);
    meta.state().cluster_id = "own".to_owned();
    meta.reported(id, &[1, 2], &[]).await;
    assert_eq!(
        until("it serves again", async || a.read(1).await.ok()).await,
        b"x"
    );
}

#[tokio::test]
async fn external_changes_to_block_files_are_reported() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| {
        settings.rescan_interval = Duration::from_millis(50)
    })
    .await;
    for block in 1..=3 {
        let written = write(&a.peer, metadata(block, &[]), &some_bytes(WITH_FILE, 0)).await;
        assert!(written.unwrap().success);
    }
    meta.reported(a.server.id(), &[1, 2, 3], &[]).await;
    std::fs::remove_file(block_file(a.path(), 1)).unwrap();
    std::fs::write(block_file(a.path(), 2), b"cut").unwrap();
    meta.reported(a.server.id(), &[3], &[2]).await;
}

#[tokio::test]
async fn the_scrubber_finds_silent_damage() {
    let meta = MetaServer::start();
    let a = Node::with(&meta, |settings| {
        settings.scrub_rate = 1 << 30;
        settings.scrub_interval = Duration::from_millis(50);
    })
    .await;
    let sizes = [100_000, 100_000, 100_000, WITH_FILE];
    for (block, size) in (1..).zip(sizes) {
        let data = some_bytes(size, 0);
        let written = write(&a.peer, metadata(block, &[]), &data).await;
        assert!(written.unwrap().success);
    }
    // The second block is in the middle of the pack.
    let pack = stored_blocks(a.path()).remove(&2).unwrap();
    for (path, at) in [(pack, 150_000), (block_file(a.path(), 4), WITH_FILE - 1)] {
        let mut content = std::fs::read(&path).unwrap();
        content[at] ^= 1;
        std::fs::write(path, content).unwrap();
    }
    meta.reported(a.server.id(), &[1, 3], &[2, 4]).await;
}
