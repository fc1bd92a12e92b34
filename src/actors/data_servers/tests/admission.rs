//! Two DataServers with the same id or address, and DataServers with blocks of another cluster.

use super::*;

fn at(addr: &str, n: u32, blocks: Vec<u64>) -> HeartbeatReceived {
    HeartbeatReceived {
        addr: addr.to_owned(),
        ..heartbeat(n, blocks)
    }
}

fn refused(answer: HeartbeatAnswer) -> String {
    match answer {
        Err(HeartbeatError::Refused(refusal)) => refusal.message,
        other => panic!("not refused: {other:?}"),
    }
}

impl Harness {
    async fn conflicts(&self) -> Vec<String> {
        self.actor.send(GetDataServerReports).await.unwrap().conflicts
    }

    async fn admit(&self, name: &str) -> Result<(), HeartbeatError> {
        let name = name.to_owned();
        self.actor.send(AdmitDataServer { name }).await.unwrap()
    }
}

#[actix::test]
async fn the_second_live_server_with_the_same_id_is_refused() {
    let mut harness = Harness::new();
    harness.becomes(1, Role::Leader).await;
    harness.receive(at("a:1", 1, vec![])).await.unwrap();
    harness.proposed().await;
    // A shutdown notice from the duplicate does not make the registered DataServer count as having left.
    let stops = DataServerLeft {
        id: "ds-1".to_owned(),
        addr: Some("b:1".to_owned()),
        connection: None,
    };
    harness.actor.send(stops).await.unwrap();
    assert!(harness.conflicts().await.is_empty());
    let why = refused(harness.receive(at("b:1", 1, vec![])).await);
    assert!(why.contains("it waits") && !why.contains("remove"), "{why}");
    assert_eq!(harness.conflicts().await, [why]);
    // Only a later heartbeat from the registered DataServer proves that two DataServers exist.
    harness.receive(at("a:1", 1, vec![])).await.unwrap();
    let why = refused(harness.receive(at("b:1", 1, vec![])).await);
    assert!(
        why.starts_with("two DataServers claim the id ds-1, at a:1 and at b:1")
            && why.contains("keep its disk"),
        "{why}"
    );
    assert_eq!(harness.conflicts().await, [why]);
    assert_eq!(harness.proposed().await, []);
    assert_eq!(harness.state.servers()[0].addr, "a:1");

    // Once the registered DataServer has left, the second one replaces it.
    let gone = departure("ds-1", Some(1));
    harness.actor.send(gone).await.unwrap();
    harness.receive(at("b:1", 1, vec![])).await.unwrap();
    assert_eq!(harness.state.servers()[0].addr, "b:1");
    assert!(harness.conflicts().await.is_empty());
}

#[actix::test]
async fn the_second_live_server_with_the_same_address_is_refused() {
    let harness = Harness::new();
    harness.becomes(1, Role::Leader).await;
    harness.receive(at("a:1", 1, vec![])).await.unwrap();
    let why = refused(harness.receive(at("a:1", 2, vec![])).await);
    assert!(why.contains("it waits"), "{why}");
    harness.receive(at("a:1", 1, vec![])).await.unwrap();
    let why = refused(harness.receive(at("a:1", 2, vec![])).await);
    assert!(
        why.starts_with("two DataServers claim the address a:1, ds-1 and ds-2"),
        "{why}"
    );
    assert_eq!(harness.state.servers().len(), 1);
}

#[actix::test]
async fn a_new_leader_expects_the_registered_address_unless_none_is_advertised() {
    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    refused(harness.receive(at("elsewhere:1", 1, vec![])).await);
    // If a DataServer listens on 0.0.0.0, its address depends on the leader that it connects to.
    let derived = HeartbeatReceived {
        addr_is_derived: true,
        ..at("elsewhere:1", 1, vec![])
    };
    harness.receive(derived.clone()).await.unwrap();
    assert_eq!(harness.state.servers()[0].addr, "elsewhere:1");
    let second = HeartbeatReceived {
        addr: "third:1".to_owned(),
        ..derived
    };
    refused(harness.receive(second).await);

    let strict = DataServersSettings {
        heartbeat_timeout: Duration::ZERO,
        ..settings()
    };
    let harness = Harness::with(strict, None).with_three();
    harness.becomes(1, Role::Leader).await;
    harness.receive(at("elsewhere:1", 1, vec![])).await.unwrap();
    assert_eq!(
        harness.state.servers()[0].addr,
        "elsewhere:1",
        "the first one is not alive any more"
    );
}

/// A heartbeat without proof that the blocks belong to this cluster.
fn foreign_heartbeat(n: u32, blocks: Vec<u64>) -> HeartbeatReceived {
    HeartbeatReceived {
        of_this_cluster: false,
        ..heartbeat(n, blocks)
    }
}

#[actix::test]
async fn a_server_with_blocks_of_another_cluster_gets_none_until_it_is_admitted() {
    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    for n in 1..=3 {
        harness.receive(heartbeat(n, vec![])).await.unwrap();
    }
    harness
        .receive(foreign_heartbeat(4, vec![7, 5, 1 << 62]))
        .await
        .unwrap();
    harness.receive(foreign_heartbeat(5, vec![900])).await.unwrap();
    harness.receive(foreign_heartbeat(6, vec![])).await.unwrap();
    let seen = async |n: usize| {
        let report = harness.reports().await.remove(n - 1);
        (
            report.takes_blocks,
            Vec::from_iter(report.blocks.iter()),
            report.foreign_blocks,
        )
    };
    assert_eq!(seen(4).await, (false, vec![], 3));
    assert_eq!(seen(5).await, (false, vec![], 1));
    assert_eq!(
        seen(6).await,
        (true, vec![], 0),
        "without blocks, nothing is foreign"
    );

    // The next leader must not count the foreign blocks as its own either.
    harness.becomes(2, Role::Follower).await;
    harness.becomes(3, Role::Leader).await;
    let early = harness.admit("ds-4").await.unwrap_err().to_string();
    assert!(early.contains("has not reported its blocks yet"), "{early}");
    for n in [4, 5] {
        harness.receive(foreign_heartbeat(n, vec![5, 900])).await.unwrap();
        assert_eq!(seen(n as usize).await, (false, vec![], 2));
    }

    harness.receive(foreign_heartbeat(4, vec![5, 7])).await.unwrap();
    harness.admit("ds-4").await.unwrap();
    let next = harness
        .state
        .reader()
        .read(|view| view.counters())
        .unwrap()
        .next_block;
    assert_eq!(next, 901, "above the blocks of ds-5 as well");
    harness
        .receive(foreign_heartbeat(4, vec![5, 7, 901]))
        .await
        .unwrap();
    assert_eq!(seen(4).await, (true, vec![901], 2));
    assert_eq!(seen(5).await, (false, vec![], 2));
    let again = harness.admit("host-4:8004").await.unwrap_err().to_string();
    assert!(again.contains("takes blocks already"), "{again}");
    let unknown = harness.admit("ds-9").await.unwrap_err().to_string();
    assert_eq!(unknown, "no DataServer ds-9");
}

#[actix::test]
async fn a_disk_with_a_new_id_keeps_its_own_from() {
    let harness = Harness::new().with_three();
    let admission = Op::Upkeep(UpkeepOp::AdmitDataServer {
        server: ServerId(4),
        own_from: BlockId(10),
        next_block: BlockId(20),
    });
    let foreign = Op::Upkeep(UpkeepOp::RegisterDataServer {
        id: "ds-4".to_owned(),
        addr: "host-4:8004".to_owned(),
        own_from: None,
    });
    harness.apply(foreign);
    harness.apply(admission);
    harness.becomes(1, Role::Leader).await;
    for (n, own_from) in [(1, Some(0)), (4, Some(10))] {
        harness.receive(heartbeat(n, vec![5, 15])).await.unwrap();
        let left = departure(&format!("ds-{n}"), None);
        harness.actor.send(left).await.unwrap();
        let renamed = HeartbeatReceived {
            id: format!("new-{n}"),
            ..foreign_heartbeat(n, vec![5, 15])
        };
        harness.receive(renamed).await.unwrap();
        let found = harness.state.servers().pop().unwrap();
        assert_eq!(
            (found.id, found.own_from),
            (format!("new-{n}"), own_from.map(BlockId))
        );
    }
    // Block 20 was never allocated: it is another disk.
    let left = departure("new-1", None);
    harness.actor.send(left).await.unwrap();
    let other = HeartbeatReceived {
        id: "other".to_owned(),
        ..foreign_heartbeat(1, vec![5, 20])
    };
    harness.receive(other).await.unwrap();
    assert_eq!(harness.state.servers().pop().unwrap().own_from, None);
}

fn blank(addr: &str, n: u32) -> HeartbeatReceived {
    HeartbeatReceived {
        blank: true,
        ..at(addr, n, vec![])
    }
}

#[actix::test]
async fn a_blank_directory_registers_nothing_and_takes_no_known_place_without_an_operator() {
    let mut harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    assert_eq!(harness.receive(blank("new:1", 7)).await, Ok(vec![]));
    // One blank directory has the DataServer's configured id. The other has a new random id.
    let same_id = blank("host-1:8001", 1);
    let new_id = blank("host-2:8002", 8);
    for (beat, known) in [(&same_id, "ds-1"), (&new_id, "ds-2")] {
        let why = refused(harness.receive(beat.clone()).await);
        assert!(
            why.ends_with(&format!("`minfs cluster --admit {known}`")),
            "{why}"
        );
    }
    assert_eq!(harness.proposed().await, []);
    harness.plan(1).unwrap_err();

    harness.admit("ds-2").await.unwrap();
    harness.receive(new_id).await.unwrap();
    refused(harness.receive(same_id).await);
    harness.receive(at("host-2:8002", 8, vec![])).await.unwrap();
    assert_eq!(harness.plan(1).unwrap().servers.len(), 2);
    // The operator's admission applied to one blank directory only.
    refused(harness.receive(blank("host-2:8002", 8)).await);
}

#[actix::test]
async fn under_the_rule_of_encryption_a_plain_server_gets_no_blocks_and_no_new_one_joins() {
    let mut harness = Harness::new().with_three();
    let encryption = minfs_daemon::at_rest::AtRest::of_kind("declared").status();
    let encrypted = |n| HeartbeatReceived {
        encryption: encryption.clone(),
        ..heartbeat(n, vec![])
    };
    let set = |n, encryption| {
        Op::from(UpkeepOp::SetDataServerEncryption {
            server: ServerId(n),
            encryption,
        })
    };
    let format = minfs_state::encoding::FORMAT;
    harness.apply(UpkeepOp::RaiseFormat { format }.into());
    (1..=3).for_each(|n| drop(harness.state.apply(set(n, encryption.clone())).unwrap()));
    harness.apply(UpkeepOp::RequireEncryption(true).into());
    harness.becomes(1, Role::Leader).await;
    for n in 1..=3 {
        harness.receive(encrypted(n)).await.unwrap();
    }
    assert!(refused(harness.receive(heartbeat(4, vec![])).await).contains("requires encryption"));
    assert_eq!(harness.plan(1).unwrap().servers.len(), 3);
    harness.receive(heartbeat(3, vec![])).await.unwrap_err();
    assert_eq!(harness.proposed().await, [set(3, None)]);
    harness.receive(heartbeat(3, vec![])).await.unwrap();
    assert!(!harness.plan(1).unwrap().servers.contains(&ServerId(3)));
    assert_eq!(harness.reports().await[2].mode, ServerMode::Draining);
}
