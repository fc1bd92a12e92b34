//! A copy of a server's data directory does not take the place of its original. `members` has the real moves of MetaServers.

use std::fs;

use minfs_proto::admin::GetBlockSizesRequest;
use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::data::heartbeat::LACKS_SERVED_STATE;
use minfs_proto::dfs::FileType;
use minfs_proto::transport::metadata::SERVED;

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, copy_directory, shared_turn};
use crate::support::minfs::{done, got, put};
use crate::support::wait::{eventually, until};

/// Starts a node, which must end with `why` in its last error.
async fn refused(cluster: &mut Cluster, n: usize, config: &str, why: &str) {
    cluster.start_with(n, config, &["--bootstrap"]);
    ends(cluster, n, why).await;
}

async fn ends(cluster: &mut Cluster, n: usize, why: &str) {
    let exit = until("the copy ends", EVENTUALLY, async || cluster.ended(n)).await;
    let log = cluster.log(n);
    let error = log.lines().rfind(|line| line.contains("ERROR"));
    assert!(
        exit.code() == Some(1) && error.unwrap().contains(why),
        "{exit}: {log}"
    );
}

/// A stopped cluster.
async fn stopped(nodes: usize) -> Cluster {
    let mut cluster = Cluster::formed(Setup::with_nodes(nodes)).await;
    cluster.all().into_iter().for_each(|n| cluster.kill(n));
    cluster
}

fn names(copy: &Cluster, n: usize) -> String {
    format!("the one at {} is a copy", copy.node(n).raft_addr)
}

#[tokio::test]
async fn copies_of_meta_servers_stop_and_stay_stopped() {
    let _turn = shared_turn();
    for nodes in [1, 3] {
        let mut original = stopped(nodes).await;
        let mut copy = original.copy();
        (0..nodes).for_each(|n| original.start(n));
        original.complete().await;
        // A frozen original is not taken for one that is off.
        original.pause(0);
        copy.start(0);
        copy.logged(0, "waiting until it answers").await;
        copy.kill(0);
        original.resume(0);
        for n in 0..nodes {
            let why = names(&copy, n);
            refused(&mut copy, n, "config.yaml", &why).await;
        }
        let why = names(&copy, 0);
        original.logged(0, &why).await;
        original.create("/after", FileType::File).await;
        drop(original);
        refused(&mut copy, 0, "config.yaml", &why).await;
    }
}

#[tokio::test]
async fn a_copied_cluster_or_an_old_copy_does_not_replace_a_node_that_is_off() {
    let _turn = shared_turn();
    let mut original = stopped(3).await;
    let mut copy = original.copy();
    (0..2).for_each(|n| original.start(n));
    original.leader_of(&[0, 1]).await;
    refused(&mut copy, 2, "config.yaml", "still runs at").await;

    original.start(2);
    let leader = original.complete().await;
    let off = original.others(leader)[0];
    let has_all = |status: &minfs_proto::admin::GetNodeStatusResponse| {
        status
            .members
            .iter()
            .all(|member| member.matched_index == status.last_log_index)
    };
    original
        .until_status(leader, "has replicated its log", has_all)
        .await;
    original.kill(off);
    copy.write_config("alone.yaml", &[off]);
    refused(&mut copy, off, "alone.yaml", "has log entries that").await;
}

#[tokio::test]
async fn a_copy_that_starts_first_and_a_directory_left_by_a_move_stop() {
    let _turn = shared_turn();
    let mut original = stopped(3).await;
    let mut copy = original.copy();
    copy.start(0);
    copy.answers(0).await;
    original.start(0);
    let why = names(&copy, 0);
    ends(&mut copy, 0, &why).await;

    original.start(1);
    copy.write_config("alone.yaml", &[2]);
    copy.start_with(2, "alone.yaml", &[]);
    let moved = &copy.node(2).raft_addr;
    for n in 0..2 {
        original
            .until_status(n, "knows of the move", |status| {
                status.members.iter().any(|member| member.raft_addr == *moved)
            })
            .await;
    }
    let why = names(&original, 2);
    refused(&mut original, 2, "config.yaml", &why).await;
    copy.touch(2, "/after").await;
}

#[tokio::test]
async fn a_copy_of_a_data_server_stops_also_while_its_original_restarts() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 3);
    let logged = async |data: &DataServers, n, text: &str, times| {
        eventually(text, async || data.log(n).matches(text).count() >= times).await;
    };
    data.start(0);
    data.alive(&client, 1).await;
    data.terminate(0).await;
    (1..3).for_each(|n| copy_directory(data.data_dir(0), data.data_dir(n)));

    data.start_with(1, &[]);
    logged(&data, 1, "was last used at", 1).await;
    data.start(0);
    logged(&data, 1, "Remove this copy", 1).await;
    logged(&data, 0, &format!("{}: remove that copy", data.addr(1)), 1).await;
    until_named_as_copy(&cluster, &data.addr(1)).await;

    // If the directory has no stored address, the leader names the original.
    let ready = async || {
        crate::support::http::get(&data.monitoring(0), "/ready")
            .await
            .filter(|answer| answer.0 == 200)
    };
    until("the original has reported", EVENTUALLY, ready).await;
    fs::remove_file(data.data_dir(2).join("address")).unwrap();
    data.start_with(2, &[]);
    logged(&data, 2, "Remove this copy", 1).await;

    data.terminate(0).await;
    for n in 1..3 {
        data.kill(n);
        data.start_with(n, &[]);
        logged(&data, n, "Remove this copy", 2).await;
    }
    assert_eq!(client.upkeep().await.unwrap().data_servers[0].addr, data.addr(0));
}

#[tokio::test]
async fn a_meta_server_clone_that_finds_itself_at_the_address_of_its_original_stops() {
    let _turn = shared_turn();
    let mut original = stopped(2).await;
    let mut copy = original.copy();
    copy.keep_addresses_of(&original);
    (0..2).for_each(|n| original.start(n));
    original.answers(0).await;
    original.answers(1).await;
    refused(&mut copy, 0, "config.yaml", "a second one with this address").await;
    original.logged(1, "remove that copy on 127.0.0.1").await;
    assert!(original.ended(0).is_none());
}

#[tokio::test]
async fn a_data_server_clone_that_finds_itself_at_the_address_of_its_original_stops() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let mut data = DataServers::new(cluster.servers(), 2);
    data.start(0);
    data.alive(&cluster.any_client().await, 1).await;
    data.terminate(0).await;
    copy_directory(data.data_dir(0), data.data_dir(1));
    // The clone is first, and does not ask at a loopback address.
    let addr = data.addr(0);
    data.start_with(1, &["--advertise", &addr, "--heartbeat-interval", "200ms"]);
    until_logged(&data, 1, "blocks, 0 damaged").await;
    data.start(0);
    until_logged(&data, 1, "Remove this copy").await;
    until_logged(&data, 0, "127.0.0.1: remove that copy").await;
    until_named_as_copy(&cluster, "127.0.0.1").await;
    assert!(!data.data_dir(0).join("copy").exists());
}

async fn until_named_as_copy(cluster: &Cluster, addr: &str) {
    let line = format!("the one at {addr} is refused; remove that one, but keep its disk");
    eventually(&line, async || {
        done(&cluster.servers(), &["cluster"]).contains(&line)
    })
    .await;
}

/// Waits until DataServer `n` has stored another position than `before`.
async fn until_served(data: &DataServers, n: usize, before: &str) -> String {
    until("a position is stored", EVENTUALLY, async || {
        let served = fs::read_to_string(data.data_dir(n).join("served"));
        served.ok().filter(|served| served != before)
    })
    .await
}

#[tokio::test]
async fn an_old_directory_does_not_replace_a_moved_data_server_that_restarts() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(3)).await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 2);
    let often = ["--heartbeat-interval", "200ms"];
    data.start_with(0, &often);
    data.alive(&client, 1).await;
    until_served(&data, 0, "").await;
    data.terminate(0).await;
    let old = until_served(&data, 0, "").await;
    copy_directory(data.data_dir(0), data.data_dir(1));
    // Without this file, the move does not wait.
    fs::remove_file(data.data_dir(1).join("address")).unwrap();
    data.start_with(1, &often);
    until_served(&data, 1, &old).await;
    data.terminate(1).await;

    data.start_with(0, &often);
    until_logged(&data, 0, "it waits until").await;
    let shown = done(&cluster.servers(), &["cluster"]);
    assert!(
        shown.contains("it waits until") && !shown.contains("remove"),
        "{shown}"
    );
    data.start_with(1, &often);
    until_logged(&data, 0, "Remove this copy, but keep its disk").await;
    until_named_as_copy(&cluster, &data.addr(0)).await;
    assert!(!data.data_dir(1).join("copy").exists());
}

#[tokio::test]
async fn a_stale_clone_locks_no_acknowledged_block_out() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup {
        cluster: "{ default_replication: 1, heartbeat_timeout: 2s, permanent_down_threshold: 3s }",
        ..Setup::with_nodes(1)
    })
    .await;
    let client = cluster.any_client().await;
    let servers = cluster.servers();
    let local = cluster.dir().join("local");
    let mut data = DataServers::new(cluster.servers(), 2);
    let often = ["--heartbeat-interval", "200ms"];
    let serves_at = async |addr: String| {
        until("the DataServer serves", EVENTUALLY, async || {
            let mut servers = client.upkeep().await.ok()?.data_servers.into_iter();
            servers.find(|server| server.alive && server.addr == addr && server.silent_ms.is_some())
        })
        .await
    };
    data.start_with(0, &often);
    serves_at(data.addr(0)).await;
    data.terminate(0).await;
    copy_directory(data.data_dir(0), data.data_dir(1));
    data.start_with(1, &often);
    serves_at(data.addr(1)).await;
    let sizes = [50_000, 400_000];
    for size in sizes {
        fs::write(&local, content(1, size)).unwrap();
        put(&servers, &local, &format!("/{size}"));
    }
    data.kill(1);

    // A new leader remembers nothing of the move but the address, so the stale directory takes the place.
    cluster.kill(0);
    cluster.start(0);
    data.start_with(0, &often);
    serves_at(data.addr(0)).await;
    data.start_with(1, &often);
    until_logged(
        &data,
        1,
        "the cluster lacked 2 blocks of this data directory, and has got them",
    )
    .await;
    data.kill(1);
    for size in sizes {
        assert!(got(&servers, &format!("/{size}")) == content(1, size));
    }
}

#[tokio::test]
async fn a_moved_meta_server_gives_out_other_block_numbers_than_its_old_directory_would() {
    let _turn = shared_turn();
    let old = stopped(1).await;
    let mut moved = old.copy();
    moved.start(0);
    moved.all_know(0).await;
    let _data = DataServers::started(&moved, 3).await;
    let local = moved.dir().join("local");
    fs::write(&local, content(1, 100_000)).unwrap();
    put(&moved.servers(), &local, "/file");
    let located = moved.any_client().await.locate("/file").await.unwrap();
    assert!(located.blocks[0].id > 1 << 32, "{located:?}");
}

#[tokio::test]
async fn data_servers_follow_an_old_directory_of_the_only_meta_server_after_a_recovery() {
    let _turn = shared_turn();
    let mut cluster = stopped(1).await;
    let dir = cluster.data_dir(0).to_owned();
    let old = cluster.copy();
    cluster.start(0);
    let client = cluster.any_client().await;
    client.create("/later", FileType::File).await.unwrap();
    let mut data = DataServers::new(cluster.servers(), 1);
    data.start_with(0, &["--heartbeat-interval", "200ms"]);
    until_served(&data, 0, "").await;
    cluster.kill(0);
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(old.data_dir(0), &dir).unwrap();
    cluster.start(0);
    cluster.logged(0, "run `metaserver recover`").await;
    cluster.kill(0);
    let recovered = crate::recovery::metaserver(&["recover", "--data-dir", dir.to_str().unwrap()], "yes\n");
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.start(0);
    data.alive(&cluster.any_client().await, 1).await;
}

async fn until_logged(data: &DataServers, n: usize, text: &str) {
    eventually(text, async || data.log(n).contains(text)).await;
}

#[tokio::test]
async fn after_a_move_of_all_meta_servers_the_old_directories_stop_or_are_not_obeyed() {
    let _turn = shared_turn();
    let mut old = stopped(1).await;
    let mut moved = old.copy();
    moved.start(0);
    moved.all_know(0).await;
    let mut data = DataServers::new(format!("{},{}", old.servers(), moved.servers()), 1);
    data.start(0);
    let served = until_served(&data, 0, "").await;
    data.kill(0);
    let why = names(&old, 0);
    refused(&mut old, 0, "config.yaml", &why).await;

    // Nobody tells the old directory now, and its log grows beyond that of the moved one.
    moved.kill(0);
    fs::remove_file(old.data_dir(0).join("raft/copy")).unwrap();
    old.start(0);
    let client = old.any_client().await;
    for n in 0..20 {
        client.create(&format!("/{n}"), FileType::File).await.unwrap();
    }
    data.start(0);
    until_logged(&data, 0, LACKS_SERVED_STATE).await;
    assert_eq!(client.upkeep().await.unwrap().data_servers, []);
    // This answer would permit an overwrite. Without the later membership, the hash shows the fork.
    let mut same_members: Vec<_> = served.split_whitespace().collect();
    same_members[1] = "0";
    for served in [served.trim(), &same_members.join(" ")] {
        let mut request = tonic::Request::new(GetBlockSizesRequest::default());
        request.metadata_mut().insert(SERVED, served.parse().unwrap());
        let answer = AdminServiceClient::new(old.channel(0))
            .get_block_sizes(request)
            .await;
        assert_eq!(answer.unwrap_err().message(), LACKS_SERVED_STATE);
    }

    // A directory that was used may be the original of a clone, so it does not stop.
    old.kill(0);
    old.start(0);
    moved.start(0);
    old.logged(0, "both data directories were used").await;
    let client = moved.any_client().await;
    data.kill(0);
    data.start(0);
    data.alive(&client, 1).await;
}
