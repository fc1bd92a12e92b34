//! Tests `cluster` and `leader`, including with nodes that do not answer.

use minfs_proto::admin::{
    CheckFilesResponse, DataServerUpkeep, GetUpkeepResponse, StateHash, StateVerification,
    VerifyStateResponse,
};

use super::*;

fn meta(addr: &str) -> MetaServerMsg {
    let (host, port) = addr.rsplit_once(':').unwrap();
    MetaServerMsg {
        host: host.into(),
        port: port.parse().unwrap(),
    }
}

fn status(incarnation: u64, role: Role, members: &[Member]) -> GetNodeStatusResponse {
    GetNodeStatusResponse {
        name: format!("meta-{incarnation}"),
        incarnation,
        cluster_id: "c1".into(),
        role: role as i32,
        term: 4,
        leader: Some("meta-1".into()),
        applied_index: Some(10 + incarnation),
        members: members.to_vec(),
        ..GetNodeStatusResponse::default()
    }
}

fn member(incarnation: u64, grpc_addr: &str) -> Member {
    Member {
        name: format!("meta-{incarnation}"),
        incarnation,
        raft_addr: format!("raft:{incarnation}"),
        grpc_addr: grpc_addr.into(),
        voter: true,
        ..Member::default()
    }
}

#[tokio::test]
async fn the_table_also_shows_a_dead_node() {
    let cluster = Cluster::default();
    let one = cluster.serve();
    let two = cluster.serve();
    let dead = DeadAddress::new();
    let members = [member(1, &one.addr), member(2, &two.addr), member(3, &dead.addr)];
    one.set_status(status(1, Role::Leader, &members));
    two.set_status(status(2, Role::Follower, &members));
    cluster.state().leader = Some(meta(&one.addr));
    cluster.state().cluster = ClusterInfo {
        master_meta_server: Some(meta(&one.addr)),
        slave_meta_server: vec![meta(&two.addr), meta(&dead.addr)],
        ..ClusterInfo::default()
    };
    let data_server = |id: &str| DataServerUpkeep {
        id: id.into(),
        addr: format!("{id}:8001"),
        alive: true,
        ..DataServerUpkeep::default()
    };
    cluster.state().upkeep.data_servers = vec![
        DataServerUpkeep {
            zone: "a".into(),
            blocks: 5,
            block_bytes: 20 << 20,
            free_space: 60 << 20,
            ..data_server("ds1")
        },
        DataServerUpkeep {
            maintenance_ms: 3_590_000,
            ..data_server("ds2")
        },
    ];

    // The arguments name only a follower. The command learns the other nodes from that follower.
    let (exit, document) = json(&two, &["cluster"]).await;
    assert_eq!(exit, Exit::Differences, "one of them is dead");
    assert_eq!(
        (&document["leader"], &document["cluster_id"]),
        (&"meta-1".into(), &"c1".into())
    );
    let nodes = document["nodes"].as_array().unwrap();
    let column = |name: &str| {
        nodes
            .iter()
            .map(|node| node[name].clone())
            .collect::<Vec<Value>>()
    };
    assert_eq!(column("name"), ["meta-1", "meta-2", "meta-3"]);
    assert_eq!(
        column("role"),
        [Value::from("leader"), "follower".into(), Value::Null]
    );
    assert_eq!(column("raft"), ["raft:1", "raft:2", "raft:3"]);
    assert_eq!(column("applied"), [Value::from(11), 12.into(), Value::Null]);
    assert_eq!(column("incarnation"), ["1", "2", "3"]);
    assert_eq!(column("reachable"), [true, true, false]);
    assert_eq!(document["data_servers"][0]["address"], "ds1:8001");

    let (_, printed) = minfs(&two, &["cluster"]).await;
    let table = lines(&printed);
    let words = |line: &str| line.split_whitespace().map(str::to_string).collect::<Vec<_>>();
    assert_eq!(
        words(table[1])[..5],
        ["meta-1", "leader", one.addr.as_str(), "raft:1", "4"]
    );
    assert!(table[3].contains("no: "), "{printed}");
    let first = [
        "ds1", "ds1:8001", "a", "alive", "5", "20M", "60M", "25.0%", "none",
    ];
    assert_eq!(words(table[6]), first);
    assert_eq!(words(table[7])[2..6], ["-", "maintenance,", "1h", "left"]);

    assert_eq!(
        minfs(&two, &["leader"]).await,
        (Exit::Ok, format!("{}\n", one.addr))
    );
    let (_, document) = json(&two, &["leader"]).await;
    assert_eq!(document["followers"][1], dead.addr.as_str());
}

#[tokio::test]
async fn the_table_shows_a_node_that_accepts_no_writes() {
    let (cluster, server) = Cluster::served();
    server.set_status(GetNodeStatusResponse {
        free_space: 20,
        writes_refused: "0.0 MiB free in /data".into(),
        ..status(1, Role::Leader, &[member(1, &server.addr)])
    });
    cluster.state().leader = Some(meta(&server.addr));
    let (exit, printed) = minfs(&server, &["cluster"]).await;
    assert_eq!(exit, Exit::Differences);
    assert!(printed.contains("yes: 0.0 MiB free in /data"), "{printed}");
    let (_, document) = json(&server, &["cluster"]).await;
    let node = &document["nodes"][0];
    assert_eq!(node["free_space"], 20);
    assert_eq!(node["writes_refused"], "0.0 MiB free in /data");
    server.set_status(status(1, Role::Leader, &[member(1, &server.addr)]));
    assert_eq!(minfs(&server, &["cluster"]).await.0, Exit::Ok);
}

#[tokio::test]
async fn the_table_is_printed_without_a_leader() {
    let server = Cluster::default().serve();
    let dead = DeadAddress::new();
    server.set_status(status(1, Role::Candidate, &[member(1, "elsewhere:1")]));
    server.fail_always(Fault::Unavailable { leader: None });
    let servers = format!("{},{}", server.addr, dead.addr);
    let (exit, printed) = minfs_at(&servers, &["--json", "--timeout", "300ms", "cluster"]).await;
    assert_eq!(exit, Exit::Unavailable);
    let document: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(document["error"]["kind"], "unavailable");
    assert_eq!(document["data_servers"], Value::Null);
    let mut nodes = document["nodes"].as_array().unwrap().clone();
    nodes.sort_by_key(|node| node["reachable"].as_bool());
    assert_eq!(
        (nodes[0]["grpc"].as_str(), nodes.len()),
        (Some(dead.addr.as_str()), 2)
    );
    assert_eq!(
        (&nodes[1]["role"], &nodes[1]["name"]),
        (&"candidate".into(), &"meta-1".into())
    );
    assert_eq!(
        minfs_at(&servers, &["--timeout", "300ms", "leader"]).await.0,
        Exit::Unavailable
    );
}

fn hash(value: u8) -> Vec<u8> {
    vec![value; 16]
}

/// A node whose records have the hash `computed` and whose stored hash is `recorded`. `recent` are the hashes
/// after the log entries 5, 6, …
fn verified(recorded: u8, computed: u8, recent: &[u8]) -> VerifyStateResponse {
    let recent = recent.iter().zip(5..).map(|(value, index)| StateHash {
        index,
        hash: hash(*value),
    });
    VerifyStateResponse {
        begun: 1,
        records_so_far: None,
        last: Some(StateVerification {
            number: 1,
            recorded: Some(StateHash {
                index: 6,
                hash: hash(recorded),
            }),
            computed: hash(computed),
            records: 3,
            ..StateVerification::default()
        }),
        recent: recent.collect(),
    }
}

#[tokio::test]
async fn verify_compares_the_states_of_all_nodes() {
    let cluster = Cluster::default();
    let nodes = [cluster.serve(), cluster.serve(), cluster.serve()];
    let members: Vec<_> = (1..).zip(&nodes).map(|(n, node)| member(n, &node.addr)).collect();
    for (n, node) in (1..).zip(&nodes) {
        node.set_status(status(n, Role::Follower, &members));
    }
    let verdicts = async |answers: [VerifyStateResponse; 3]| {
        for (node, answer) in nodes.iter().zip(answers) {
            node.set_verification(answer);
        }
        let (exit, document) = json(&nodes[0], &["cluster", "--verify"]).await;
        let verdicts = document["nodes"].as_array().unwrap().iter();
        let verdicts: Vec<_> = verdicts
            .map(|node| node["verdict"].as_str().unwrap().to_owned())
            .collect();
        (exit, document["index"].as_u64(), verdicts.join(" "))
    };
    let sound = || verified(2, 2, &[1, 2, 3]);

    // The nodes are compared at the last common log entry: one node lags by one.
    let answers = [sound(), sound(), verified(2, 2, &[1, 2])];
    assert_eq!(
        verdicts(answers).await,
        (Exit::Ok, Some(6), "agrees agrees agrees".to_owned())
    );
    let answers = [sound(), verified(9, 9, &[1, 9, 9]), sound()];
    let expected = (Exit::Differences, Some(7), "agrees differs agrees".to_owned());
    assert_eq!(verdicts(answers).await, expected);
    let answers = [verified(8, 8, &[8, 8, 8]), verified(9, 9, &[9, 9, 9]), sound()];
    let expected = (Exit::Differences, Some(7), "differs differs differs".to_owned());
    assert_eq!(verdicts(answers).await, expected);
    let answers = [sound(), sound(), verified(2, 7, &[1, 2, 3])];
    let expected = (Exit::Damaged, Some(7), "agrees agrees damaged".to_owned());
    assert_eq!(verdicts(answers).await, expected);
    let mut unreadable = sound();
    unreadable.last.as_mut().unwrap().problem = "MDB_CORRUPTED".to_owned();
    let expected = (Exit::Damaged, Some(7), "agrees damaged agrees".to_owned());
    assert_eq!(verdicts([sound(), unreadable, sound()]).await, expected);

    let [one, two, gone] = nodes;
    drop(gone);
    for node in [&one, &two] {
        node.set_verification(sound());
    }
    let (exit, lines) = minfs(&one, &["cluster", "--verify"]).await;
    assert_eq!(exit, Exit::Unavailable, "{lines}");
    let last = lines.lines().find(|line| line.starts_with("meta-3")).unwrap();
    assert!(last.contains("unknown: "), "{lines}");
    assert!(
        lines.contains("02020202") || lines.contains("03030303"),
        "{lines}"
    );
}

#[tokio::test]
async fn data_servers_that_wait_for_an_operator_are_shown_with_the_command() {
    let (cluster, server) = Cluster::served();
    server.set_status(status(1, Role::Leader, &[member(1, &server.addr)]));
    cluster.state().leader = Some(meta(&server.addr));
    cluster.state().upkeep = GetUpkeepResponse {
        data_servers: vec![DataServerUpkeep {
            id: "ds-7".into(),
            addr: "h:1".into(),
            foreign_blocks: 12,
            not_admitted: true,
            ..DataServerUpkeep::default()
        }],
        conflicts: vec!["two DataServers claim the id ds-1, at a:1 and at b:1".into()],
        ..GetUpkeepResponse::default()
    };
    let nothing = CheckFilesResponse::default();
    cluster.state().pages.insert(String::new(), nothing);
    for command in ["cluster", "fsck"] {
        let (_, printed) = minfs(&server, &[command]).await;
        for notice in [
            "CONFLICT: two DataServers claim the id ds-1, at a:1 and at b:1",
            "NOT ADMITTED: DataServer ds-7 at h:1 holds 12 blocks",
            "`minfs cluster --admit ds-7`",
        ] {
            assert!(printed.contains(notice), "{command}: {printed}");
        }
    }
    let (exit, printed) = minfs(&server, &["cluster", "--admit", "ds-7"]).await;
    assert_eq!(
        (exit, printed.trim()),
        (Exit::Ok, "DataServer ds-7 takes new blocks from now on")
    );
    let (_, printed) = minfs(&server, &["cluster"]).await;
    assert!(!printed.contains("NOT ADMITTED"), "{printed}");
    let (exit, _) = minfs(&server, &["cluster", "--admit", "ds-8"]).await;
    assert_eq!(exit, Exit::NotFound);
}

#[tokio::test]
async fn a_cluster_that_everybody_may_change_says_so() {
    let server = Cluster::default().serve();
    for open in [false, true] {
        server.set_status(GetNodeStatusResponse {
            open,
            ..status(1, Role::Leader, &[])
        });
        let (_, printed) = minfs(&server, &["cluster"]).await;
        assert_eq!(
            printed.contains("OPEN: everybody who reaches these MetaServers"),
            open,
            "{printed}"
        );
    }
}
