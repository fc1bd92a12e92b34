//! GetLeader, GetClusterInfo, heartbeats and forwarding to the leader.

use minfs_proto::admin::{self, GetNodeStatusRequest};
use minfs_proto::dfs::command::Action;
use minfs_proto::ids::BlockId;
use minfs_security::transport::old_clients::OldClients;
use minfs_state::domain::command::Refusal;
use tonic::Request;

use super::*;

fn shown(servers: &[MetaServerMsg]) -> Vec<String> {
    servers
        .iter()
        .map(|server| format!("{}:{}", server.host, server.port))
        .collect()
}

/// A follower (`meta-2`) whose leader is `meta-1`.
async fn follower_of(rig: &Rig) -> Rig {
    let addr = rig.addr.to_string();
    let peer = ("meta-1".to_owned(), addr.clone());
    let follower = Rig::start("meta-2", move |settings| settings.peers.push(peer)).await;
    follower
        .tell(news(1, Role::Follower, Some(leader("meta-1", &addr))))
        .await;
    follower
}

#[actix::test]
async fn get_leader_names_the_leader_that_is_known() {
    let rig = Rig::start("meta-1", |_| {}).await;
    let answer = rig.get_leader().await;
    assert_eq!(answer.leader, None);
    assert_eq!(
        shown(&answer.followers),
        [&rig.addr.to_string(), "localhost:9098", "localhost:9099"]
    );

    rig.tell(news(3, Role::Follower, Some(leader("meta-9", "localhost:9099"))))
        .await;
    let answer = rig.get_leader().await;
    assert_eq!(
        shown(&answer.leader.into_iter().collect::<Vec<_>>()),
        ["localhost:9099"]
    );
    assert_eq!(
        shown(&answer.followers),
        [&rig.addr.to_string(), "localhost:9098"]
    );

    rig.tell(news(4, Role::Candidate, None)).await;
    assert_eq!(rig.get_leader().await.leader, None);
}

#[actix::test]
async fn reports_about_the_site_go_to_the_surveyor_and_the_status_shows_its_answer() {
    use minfs_proto::admin;

    let rig = Rig::leading().await;
    let condition = admin::Condition {
        problems: vec!["a disk hangs".to_owned()],
        ..Default::default()
    };
    let report = admin::ReportConditionRequest {
        reporter: 7,
        condition: Some(condition.clone()),
    };
    rig.admin().report_condition(report).await.unwrap();
    let expected = ConditionReported {
        reporter: 7,
        condition: condition.clone(),
    };
    assert_eq!(rig.with(|it, _| it.conditions.clone()).await, [expected]);

    let report = admin::ReportFollowerRequest {
        behind_ms: Some(9),
        problem: "the disk is full".to_owned(),
        ..Default::default()
    };
    rig.admin().report_follower(report).await.unwrap();
    let [reported] = rig.with(|it, _| it.followers.clone()).await.try_into().unwrap();
    assert_eq!(reported.behind_ms, Some(9));
    assert_eq!(reported.problem, "the disk is full");

    let followers = vec![admin::Follower {
        user: "standby".to_owned(),
        ..Default::default()
    }];
    let site = SiteReports {
        condition: condition.clone(),
        followers: followers.clone(),
    };
    rig.with(|it, _| it.site = site).await;
    let status = rig.admin().get_node_status(GetNodeStatusRequest {}).await;
    let status = status.unwrap().into_inner();
    assert_eq!(status.condition, Some(condition));
    assert_eq!(status.followers, followers);
}

#[actix::test]
async fn get_leader_waits_for_the_next_leader() {
    let rig = Rig::start("meta-1", |_| {}).await;
    rig.tell(news(3, Role::Follower, Some(leader("meta-9", "localhost:9099"))))
        .await;
    let elected = Arc::new(Semaphore::new(0));
    let gate = elected.clone();
    rig.with(|neighbour, _| neighbour.on_leader = Script::Hold(gate))
        .await;
    let asked = rig.get_leader();
    let election = async {
        // The known leader has died and does not confirm that it leads.
        while rig
            .with(|neighbour, _| neighbour.waits_for_leader.is_empty())
            .await
        {}
        rig.tell(news(4, Role::Follower, Some(leader("meta-8", "localhost:9098"))))
            .await;
        elected.add_permits(1);
    };
    let (answer, ()) = tokio::join!(asked, election);
    assert_eq!(answer.leader.unwrap().port, 9098);
}

#[actix::test]
async fn the_members_are_those_of_the_cluster_and_not_of_the_configuration() {
    let rig = Rig::start("meta-1", |settings| {
        settings.peers = vec![("meta-8".into(), "h:8".into())]
    })
    .await;
    assert_eq!(
        shown(&rig.get_leader().await.followers),
        ["h:8"],
        "it is in no cluster yet"
    );
    let members = ["h:1", "h:9"].map(|address| leader(address, address).node);
    rig.members.send_replace(members.to_vec());
    assert_eq!(shown(&rig.get_leader().await.followers), ["h:1", "h:9"]);
}

#[actix::test]
async fn cluster_info_shows_servers_and_live_data_servers() {
    let rig = Rig::leading().await;
    rig.with(|neighbour, _| {
        let mut dead = report(2, &[1]);
        dead.alive = false;
        neighbour.reports = vec![report(1, &[1, 2]), dead];
    })
    .await;
    let info = rig.cluster_info().await.unwrap();
    assert_eq!(
        shown(&info.master_meta_server.into_iter().collect::<Vec<_>>()),
        [rig.addr.to_string()]
    );
    assert_eq!(
        shown(&info.slave_meta_server),
        ["localhost:9098", "localhost:9099"]
    );
    let expected = DataServerMsg {
        zone: String::new(),
        host: "ds-1".into(),
        port: 8000,
        file_total: 2,
        capacity: 3,
        use_capacity: 2,
    };
    assert_eq!(info.data_server, [expected]);
    assert_eq!(
        rig.with(|neighbour, _| neighbour.reads.len()).await,
        1,
        "a leader makes sure that it is one"
    );
}

#[actix::test]
async fn a_heartbeat_goes_to_the_registry_and_its_orders_come_back() {
    let rig = Rig::leading().await;
    rig.with(|neighbour, _| {
        neighbour.on_beat = Script::Answer(Ok(vec![
            DataServerCommand::Delete(BlockId(5)),
            DataServerCommand::Copy {
                block: BlockId(6),
                from: "ds-2:8000".into(),
            },
        ]));
    })
    .await;
    let commands = rig.beat("ds-1", "0.0.0.0:8001").await.unwrap();
    assert_eq!(
        (commands[0].action(), commands[0].block_id),
        (Action::DeleteBlock, 5)
    );
    assert_eq!(
        (commands[1].action(), commands[1].block_id),
        (Action::CopyBlock, 6)
    );
    assert_eq!(commands[1].targets, ["ds-2:8000"]);
    let beats = rig.with(|neighbour, _| neighbour.beats.clone()).await;
    let beat = HeartbeatReceived {
        addr: "127.0.0.1:8001".into(),
        free_space: 3,
        total_capacity: 4,
        deadline: beats[0].deadline,
        addr_is_derived: true,
        of_this_cluster: false,
        connection: beats[0].connection,
        ..crate::testing::heartbeat(1, vec![1, 5])
    };
    assert_ne!(beat.connection, 0);
    assert_eq!(beats, [beat]);
}

#[actix::test]
async fn the_answer_to_a_heartbeat_has_the_cluster_id() {
    let rig = Rig::leading().await;
    let beat = HeartbeatRequest {
        data_server_id: "ds-1".into(),
        data_server_addr: "h:1".into(),
        ..Default::default()
    };
    rig.with(|neighbour, _| neighbour.cluster_id = None).await;
    let answer = rig.client.clone().heartbeat(beat.clone()).await.unwrap();
    assert_eq!(answer.into_inner().cluster_id, "", "not known yet");
    rig.with(|neighbour, _| neighbour.cluster_id = Some("c".into()))
        .await;
    for _ in 0..3 {
        let answer = rig.client.clone().heartbeat(beat.clone()).await.unwrap();
        assert_eq!(answer.into_inner().cluster_id, "c");
    }
    assert_eq!(rig.with(|neighbour, _| neighbour.statuses_asked).await, 2);
}

#[actix::test]
async fn a_registry_that_has_lost_leadership_gives_no_reports() {
    let rig = Rig::with_data_servers(3).await;
    rig.write("/f", 4).await;
    rig.with(|neighbour, _| neighbour.generation = 0).await;
    let expected = (
        Code::Unavailable,
        "not the leader".to_owned(),
        Some(rig.addr.to_string()),
    );
    assert_eq!(refusal(rig.cluster_info().await), expected);
    assert_eq!(refusal(rig.replication("/f").await), expected);
}

#[actix::test]
async fn a_refused_heartbeat_has_the_status_of_its_reason() {
    let rig = Rig::leading().await;
    for (error, code) in [
        (HeartbeatError::NotLeader, Code::Unavailable),
        (HeartbeatError::Unavailable("later".into()), Code::Unavailable),
        (
            HeartbeatError::Refused(Refusal::invalid_argument("no")),
            Code::InvalidArgument,
        ),
    ] {
        rig.with(move |neighbour, _| neighbour.on_beat = Script::Answer(Err(error)))
            .await;
        assert_eq!(refused(rig.beat("ds-1", "h:1").await).0, code);
    }
}

#[actix::test]
async fn a_heartbeat_may_be_large() {
    let rig = Rig::leading().await;
    let request = HeartbeatRequest {
        data_server_id: "ds-1".into(),
        data_server_addr: "h:1".into(),
        block_ids_report: (1 << 40..(1 << 40) + 1_000_000).collect(),
        ..Default::default()
    };
    rig.client.clone().heartbeat(request).await.unwrap();
    assert_eq!(
        rig.with(|neighbour, _| neighbour.beats[0].blocks.numbers().len())
            .await,
        1_000_000
    );
}

#[actix::test]
async fn a_follower_forwards_requests_to_the_leader() {
    let first = Rig::leading().await;
    let follower = follower_of(&first).await;
    first.data_servers(3).await;
    first.write("/f", 4).await;
    first
        .with(|neighbour, _| neighbour.reports = (1..=3).map(|n| report(n, &[1])).collect())
        .await;

    follower.beat("ds-1", ":8001").await.unwrap();
    let beats = first.with(|neighbour, _| neighbour.beats.clone()).await;
    assert_eq!(beats[0].addr, "127.0.0.1:8001");
    assert!(follower.with(|neighbour, _| neighbour.beats.is_empty()).await);

    assert_eq!(
        follower.cluster_info().await.unwrap(),
        first.cluster_info().await.unwrap()
    );
    let replication = follower.replication("/f").await.unwrap();
    assert_eq!(replication.files[0].status, "healthy");
    assert_eq!(
        refused(follower.replication("/no").await),
        (Code::NotFound, "not found: /no".into()),
        "what the leader says is passed back"
    );
}

#[actix::test]
async fn a_forwarded_heartbeat_keeps_the_address_of_its_sender() {
    let rig = Rig::leading().await;
    let mut request = Request::new(heartbeat_request("ds-1".into(), "[::]:8001".into()));
    set_header(&mut request, metadata::FORWARDED, "meta-2");
    set_header(&mut request, metadata::PEER, "10.1.2.3");
    rig.client.clone().heartbeat(request).await.unwrap();
    assert_eq!(
        rig.with(|neighbour, _| neighbour.beats[0].addr.clone()).await,
        "10.1.2.3:8001"
    );
}

#[actix::test]
async fn a_forwarded_request_is_not_forwarded_again() {
    let first = Rig::leading().await;
    let follower = follower_of(&first).await;
    // The old leader sees that a third node leads.
    first
        .tell(news(2, Role::Follower, Some(leader("meta-9", "localhost:9099"))))
        .await;
    let expected = redirection();
    assert_eq!(refusal(follower.beat("ds-1", "h:1").await), expected);
    assert_eq!(refusal(follower.cluster_info().await), expected);
    assert_eq!(refusal(follower.replication("/").await), expected);
}

#[actix::test]
async fn an_old_client_is_sent_to_the_leaders_port_for_old_clients() {
    let old = OldClients {
        networks: vec!["127.0.0.0/8".parse().unwrap()],
        ..OldClients::default()
    };
    let rig = Rig::leading_with(|settings| settings.security.old_clients = Some(old)).await;
    let refused = ProposeError::NotLeader(Some(leader("meta-9", "localhost:9099")));
    rig.with(|neighbour, _| neighbour.on_propose = Script::Answer(Err(refused)))
        .await;
    let (_, message, named) = refusal(rig.create("/f", 2).await);
    assert_eq!(named.as_deref(), Some("localhost:11099"), "{message}");
}

#[actix::test]
async fn an_unreachable_leader_is_unavailable() {
    let rig = Rig::leading().await;
    // No process listens on this port any more.
    let gone = listener().await.1.to_string();
    rig.tell(news(2, Role::Follower, Some(leader("meta-9", &gone))))
        .await;
    let (code, message, leader) = refusal(rig.beat("ds-1", "h:1").await);
    assert_eq!((code, leader), (Code::Unavailable, Some(gone)));
    assert!(
        message.starts_with("the leader meta-9 cannot be reached: "),
        "{message}"
    );
}

#[actix::test]
async fn get_node_status_returns_the_state_of_raft_and_disk() {
    let rig = Rig::start("meta-1", |_| {}).await;
    rig.mkdir("/d").await;
    let answer = rig
        .admin()
        .get_node_status(GetNodeStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let member = admin::Member {
        name: "meta-1".into(),
        incarnation: 71,
        raft_addr: "h:1".into(),
        grpc_addr: "h:2".into(),
        voter: true,
        matched_index: Some(9),
        leaving: false,
    };
    assert!(answer.state_bytes > 0);
    let expected = admin::GetNodeStatusResponse {
        name: "meta-1".into(),
        incarnation: 71,
        cluster_id: "c".into(),
        role: admin::Role::Leader.into(),
        term: 4,
        leader: Some("meta-1".into()),
        last_log_index: Some(9),
        committed_index: Some(8),
        applied_index: Some(7),
        snapshot_index: None,
        purged_index: Some(0),
        members: vec![member],
        inodes: 2,
        state_bytes: answer.state_bytes,
        version: env!("CARGO_PKG_VERSION").into(),
        uptime_ms: answer.uptime_ms,
        free_space: 20,
        wanted_space: 30,
        writes_refused: "too little space".into(),
        raft_addr: "localhost:1".into(),
        backup_to: String::new(),
        open: false,
        ..Default::default()
    };
    assert_eq!(answer, expected);
}

#[actix::test]
async fn verify_state_returns_the_results_of_the_auditor() {
    use minfs_proto::cluster::state_hash::StateHash;

    use crate::auditor::messages::{HashComparison, Verification, VerifyStatus};
    let found = HashComparison {
        recorded: StateHash(2),
        computed: StateHash(3),
        records: 4,
    };
    let verification = |found| Verification {
        number: 1,
        applied: Some(7),
        found,
        took: Duration::from_millis(5),
    };
    let status = VerifyStatus {
        begun: 1,
        records_so_far: Some(4096),
        last: Some(verification(Ok(found))),
        recent: [(6, StateHash(1)), (7, StateHash(2))].into(),
    };
    let rig = Rig::start("meta-1", |_| {}).await;
    let told = status.clone();
    rig.with(|neighbour, _| neighbour.verification = told).await;
    let ask = async |rig: &Rig, begin| {
        let asked = rig
            .admin()
            .verify_state(admin::VerifyStateRequest { begin })
            .await;
        asked.unwrap().into_inner()
    };
    let hash = |index, hash: u128| admin::StateHash {
        index,
        hash: hash.to_be_bytes().to_vec(),
    };
    let expected = admin::VerifyStateResponse {
        begun: 1,
        records_so_far: Some(4096),
        last: Some(admin::StateVerification {
            number: 1,
            recorded: Some(hash(7, 2)),
            computed: 3_u128.to_be_bytes().to_vec(),
            records: 4,
            took_ms: 5,
            problem: String::new(),
        }),
        recent: vec![hash(6, 1), hash(7, 2)],
    };
    assert_eq!(ask(&rig, false).await, expected);
    assert_eq!(ask(&rig, true).await.begun, 2);

    let unreadable = VerifyStatus {
        last: Some(verification(Err("no".to_owned()))),
        ..status
    };
    rig.with(|neighbour, _| neighbour.verification = unreadable).await;
    let last = ask(&rig, false).await.last.unwrap();
    assert_eq!((last.problem.as_str(), last.recorded), ("no", None));
}

#[actix::test]
async fn the_leader_learns_when_the_connection_of_a_data_server_ends() {
    let rig = Rig::leading().await;
    let follower = follower_of(&rig).await;
    for (way, to) in [&rig, &follower].into_iter().enumerate() {
        let id = format!("ds-{way}");
        let endpoint = Endpoint::from_shared(format!("http://{}", to.addr)).unwrap();
        let mut client = MetaServerServiceClient::new(endpoint.connect().await.unwrap());
        let beat = heartbeat_request(id.clone(), "h:1".into());
        client.heartbeat(beat.clone()).await.unwrap();
        client.heartbeat(beat).await.unwrap();
        drop(client);
        until("the leader is told", async || {
            rig.with(move |neighbour, _| neighbour.left.len() == way + 1)
                .await
        })
        .await;
        let (beats, left) = rig
            .with(|neighbour, _| (neighbour.beats.clone(), neighbour.left.clone()))
            .await;
        let connection = beats.last().unwrap().connection;
        assert_ne!(connection, 0);
        let connection = Some(connection);
        assert_eq!(
            left[way],
            DataServerLeft {
                id,
                addr: None,
                connection
            }
        );
    }
    // A DataServer that stops sends `leaving`.
    let goodbye = HeartbeatRequest {
        data_server_id: "ds-7".into(),
        leaving: true,
        ..Default::default()
    };
    follower.client.clone().heartbeat(goodbye).await.unwrap();
    let left = rig.with(|neighbour, _| neighbour.left.clone()).await;
    let said = DataServerLeft {
        id: "ds-7".into(),
        addr: None,
        connection: None,
    };
    assert_eq!(left.last(), Some(&said));
}

#[actix::test]
async fn a_data_server_of_another_cluster_is_refused() {
    let rig = Rig::leading().await;
    let beat = |cluster_id: &str| HeartbeatRequest {
        data_server_id: "ds-1".into(),
        data_server_addr: "h:1".into(),
        cluster_id: cluster_id.into(),
        ..Default::default()
    };
    rig.client.clone().heartbeat(beat("c")).await.unwrap();
    let (code, why) = refused(rig.client.clone().heartbeat(beat("old")).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(
        why.contains("DataServer ds-1 belong to cluster old, these MetaServers to cluster c"),
        "{why}"
    );
    let beats = rig.with(|neighbour, _| neighbour.beats.clone()).await;
    assert_eq!(beats.len(), 1);
    assert!(beats[0].of_this_cluster);
}
