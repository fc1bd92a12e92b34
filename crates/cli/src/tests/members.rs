//! Tests the requests and the output of `node` with simulated servers. `tests/cluster/consensus/members.rs` uses real servers.

use minfs_proto::admin::{CheckStopResponse, DataServerUpkeep};

use super::*;

/// A leader with one more member.
fn leader(server: &Server, other: Member) -> GetNodeStatusResponse {
    let me = Member {
        name: "meta-1".into(),
        incarnation: 1,
        grpc_addr: server.addr.clone(),
        voter: true,
        ..Member::default()
    };
    GetNodeStatusResponse {
        name: "meta-1".into(),
        incarnation: 1,
        role: Role::Leader as i32,
        leader: Some("meta-1".into()),
        members: vec![me, other],
        raft_addr: "raft:1".into(),
        ..GetNodeStatusResponse::default()
    }
}

#[tokio::test]
async fn the_list_says_who_votes_and_who_answers() {
    let cluster = Cluster::default();
    let server = cluster.serve();
    let dead = DeadAddress::new();
    let leaves = Member {
        name: "meta-2".into(),
        incarnation: 2,
        grpc_addr: dead.addr.clone(),
        leaving: true,
        ..Member::default()
    };
    server.set_status(leader(&server, leaves));
    let (exit, printed) = minfs(&server, &["node", "list"]).await;
    let table = lines(&printed);
    assert_eq!(exit, Exit::Ok);
    assert!(
        table[1].contains("votes, leads") && table[1].contains(" yes"),
        "{printed}"
    );
    assert!(
        table[2].contains("leaves") && table[2].contains(" no "),
        "{printed}"
    );
}

#[tokio::test]
async fn a_new_node_is_named_by_its_address_for_clients() {
    let server = Cluster::default().serve();
    server.set_status(leader(&server, Member::default()));
    let (exit, printed) = minfs(&server, &["node", "replace", "meta-9", &server.addr]).await;
    assert_eq!(
        (exit, printed.as_str()),
        (Exit::Ok, "meta-1 votes in the place of meta-9\n")
    );
    let asked = server.asked();
    assert!(
        asked.iter().any(|request| request.path == "+raft:1 -meta-9"),
        "{asked:?}"
    );
}

#[tokio::test]
async fn the_exit_code_says_whether_a_node_can_be_stopped() {
    let (cluster, server) = Cluster::served();
    let (exit, printed) = minfs(&server, &["node", "safe-to-stop", "ds-1"]).await;
    assert_eq!((exit, printed.as_str()), (Exit::Ok, "ds-1 can be stopped\n"));
    cluster.state().stop = CheckStopResponse {
        last_replicas: 3,
        ..CheckStopResponse::default()
    };
    let (exit, printed) = minfs(&server, &["node", "safe-to-stop", "ds-1"]).await;
    assert_eq!(exit, Exit::Differences);
    assert!(printed.contains("3 blocks could not be read"), "{printed}");
}

#[tokio::test]
async fn data_servers_are_drained_stopped_and_forgotten() {
    let (cluster, server) = Cluster::served();
    cluster.state().upkeep.data_servers = vec![DataServerUpkeep {
        id: "ds-1".into(),
        addr: "h:1".into(),
        draining: true,
        drained: true,
        ..DataServerUpkeep::default()
    }];
    cluster.state().stop.single_replicas = 3;
    for (arguments, printed) in [
        (&["drain", "h:1"][..], "ds-1 can go: nothing needs it any more\n"),
        (
            &["drain", "--no-wait", "ds-1"],
            "ds-1 gets no new blocks, and its blocks move to others\n",
        ),
        (&["drain", "--cancel", "ds-1"], "ds-1 takes blocks again\n"),
        (
            &["maintenance", "ds-1", "--for", "90m"],
            "ds-1 may be stopped for 1h 30m: its blocks are not copied meanwhile\n",
        ),
        (
            &["maintenance", "ds-1", "--end"],
            "ds-1 is not in maintenance any more\n",
        ),
        (&["forget", "--lose-blocks", "ds-1"], "ds-1 is forgotten\n"),
    ] {
        let arguments = [&["node"], arguments].concat();
        assert_eq!(
            minfs(&server, &arguments).await,
            (Exit::Ok, printed.to_owned()),
            "{arguments:?}"
        );
    }
}
