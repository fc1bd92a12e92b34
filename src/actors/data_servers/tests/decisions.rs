//! Zones, and what operators decide.

use minfs_state::domain::state::ServerMode;

use super::*;
use crate::data_servers::messages::SetServerMode;

impl Harness {
    async fn set_mode(&self, n: u32, mode: ServerMode) {
        let decided = SetServerMode {
            id: format!("ds-{n}"),
            server: ServerId(n),
            mode,
        };
        self.actor.send(decided).await.unwrap().unwrap();
    }

    /// Plans eight allocations, and returns all DataServers that they use.
    fn eight_targets(&self) -> BTreeSet<u32> {
        let plans = (0..8).map(|_| self.plan(1).unwrap());
        plans
            .flat_map(|plan| plan.servers)
            .map(|server| server.0)
            .collect()
    }
}

#[actix::test]
async fn who_assembles_is_recorded() {
    let harness = leader_of(5).await;
    let assemblers = || {
        let servers = harness.state.servers().into_iter();
        Vec::from_iter(
            servers
                .filter(|known| known.assembles)
                .map(|known| known.server.0),
        )
    };
    let beat = |assembles| HeartbeatReceived {
        assembles,
        ..heartbeat(2, vec![])
    };
    harness.receive(beat(true)).await.unwrap();
    wait_until("it is recorded", || assemblers() == [2]).await;
    // The DataServer is replaced by a program that cannot assemble patched blocks.
    while !assemblers().is_empty() {
        harness.receive(beat(false)).await.unwrap();
    }
}

#[actix::test]
async fn a_zone_is_recorded_once_and_decides_where_blocks_go() {
    let mut harness = leader_of(5).await;
    harness.proposed().await;
    let beats = || async {
        for n in 1..=5 {
            let zone = ["a", "a", "a", "b", "c"][n as usize - 1].to_owned();
            let beat = HeartbeatReceived {
                zone,
                ..heartbeat(n, vec![])
            };
            harness.receive(beat).await.unwrap();
        }
    };
    beats().await;
    wait_until("all zones are recorded", || {
        harness.state.servers().iter().all(|known| !known.zone.is_empty())
    })
    .await;
    beats().await;
    for _ in 0..9 {
        let plan = harness.plan(1).unwrap();
        let used: BTreeSet<u32> = plan.servers.iter().map(|server| server.0).collect();
        assert!(
            used.len() == 3 && used.contains(&4) && used.contains(&5),
            "{used:?}"
        );
    }
    harness.reports().await;
    assert_eq!(harness.proposed().await.len(), 5);
}

#[actix::test]
async fn drained_servers_and_those_in_maintenance_get_no_blocks() {
    let harness = leader_of(5).await;
    assert_eq!(harness.eight_targets(), [1, 2, 3, 4, 5].into());
    harness.set_mode(1, ServerMode::Draining).await;
    let ended = ServerMode::Maintenance { until_ms: 1 };
    harness.set_mode(2, ended).await;
    assert_eq!(
        harness.eight_targets(),
        [2, 3, 4, 5].into(),
        "a maintenance ends by itself"
    );
    let until_ms = i64::MAX;
    harness.set_mode(2, ServerMode::Maintenance { until_ms }).await;
    assert_eq!(harness.eight_targets(), [3, 4, 5].into());
    let takes_blocks: Vec<bool> = harness
        .reports()
        .await
        .iter()
        .map(|report| report.takes_blocks)
        .collect();
    assert_eq!(takes_blocks, [false, false, true, true, true]);

    // Two DataServers are silent for a long time, and one of them is in maintenance.
    let later = Instant::now() + settings().permanent_down_threshold;
    harness.check_health(later).await;
    harness.reaches(3, ServerStatus::Down).await;
    harness.reaches(2, ServerStatus::Unhealthy).await;
}
