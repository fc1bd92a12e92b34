//! ChangeDataServer: what is refused, and why.

use minfs_proto::admin::ChangeDataServerRequest;
use minfs_proto::admin::change_data_server_request::Change::{self, Drain, Forget, MaintenanceMs};
use minfs_state::domain::state::ServerMode;
use minfs_state::domain::upkeep::balance::ServerUse;

use super::*;

const HOUR_MS: u64 = 3600 * 1000;

impl Rig {
    async fn change(&self, name: &str, change: Change) -> Result<String, Status> {
        let request = ChangeDataServerRequest {
            data_server: name.into(),
            change: Some(change),
        };
        Ok(self.admin().change_data_server(request).await?.into_inner().id)
    }

    async fn refused(&self, name: &str, change: Change) -> (Code, String) {
        let (code, why, _) = refusal(self.change(name, change).await);
        (code, why)
    }

    /// Changes the report of a DataServer, and what FSCK found on it.
    async fn edit(
        &self,
        n: usize,
        edit: impl FnOnce(&mut DataServerReport, &mut ServerUse) + Send + 'static,
    ) {
        self.with(move |neighbour, _| {
            let report = &mut neighbour.reports[n - 1];
            edit(report, neighbour.upkeep.servers.entry(report.server).or_default());
        })
        .await;
    }

    async fn mode(&self, n: usize) -> ServerMode {
        self.with(move |neighbour, _| neighbour.reports[n - 1].mode).await
    }
}

/// Five DataServers with 1 MiB of free space each.
async fn five() -> Rig {
    let rig = Rig::leading().await;
    rig.with(|neighbour, _| neighbour.reports = (1..=5).map(|n| report(n, &[])).collect())
        .await;
    rig
}

#[actix::test]
async fn a_drain_needs_other_data_servers_and_space() {
    let rig = five().await;
    let (code, why) = rig.refused("ds-1", Drain(true)).await;
    assert_eq!(code, Code::Unavailable);
    assert!(why.contains("has not checked all blocks yet"), "{why}");
    rig.edit(1, |_, found| found.placed_bytes = 5 << 20).await;
    let full =
        "ds-1 cannot be drained: 5.0 MiB of blocks must move, and the other DataServers have 4.0 MiB free";
    assert_eq!(
        rig.refused("ds-1", Drain(true)).await,
        (Code::FailedPrecondition, full.into())
    );

    rig.edit(1, |_, found| found.placed_bytes = 3 << 20).await;
    for _ in 0..2 {
        assert_eq!(rig.change("ds-1:8000", Drain(true)).await.unwrap(), "ds-1");
        assert_eq!(rig.mode(1).await, ServerMode::Draining);
    }
    let draining = rig.refused("ds-1", MaintenanceMs(HOUR_MS)).await;
    assert_eq!(
        draining,
        (Code::FailedPrecondition, "ds-1 is being drained".into())
    );
    // The blocks of both draining DataServers need space.
    rig.edit(1, |report, _| report.takes_blocks = false).await;
    rig.edit(2, |_, found| found.placed_bytes = 1 << 20).await;
    let (_, why) = rig.refused("ds-2", Drain(true)).await;
    assert!(
        why.contains("4.0 MiB of blocks must move, and the other DataServers have 3.0 MiB"),
        "{why}"
    );

    rig.edit(5, |report, _| report.takes_blocks = false).await;
    let (_, why) = rig.refused("ds-2", Drain(true)).await;
    let few = "blocks have 3 replicas, and 2 of the 4 other DataServers take blocks";
    assert!(why.contains(few), "{why}");
    rig.edit(3, |report, _| report.alive = false).await;
    let (_, why) = rig.refused("ds-3", Drain(true)).await;
    assert!(why.contains("it sends no heartbeats"), "{why}");
    rig.change("ds-1", Drain(false)).await.unwrap();
    assert_eq!(rig.mode(1).await, ServerMode::Normal);
}

#[actix::test]
async fn a_maintenance_ends_within_a_day() {
    let rig = five().await;
    let (code, why) = rig.refused("ds-1", MaintenanceMs(25 * HOUR_MS)).await;
    assert!(
        code == Code::InvalidArgument && why.contains("at most 24 hours"),
        "{why}"
    );
    rig.change("ds-1", MaintenanceMs(HOUR_MS)).await.unwrap();
    std::assert_matches!(rig.mode(1).await, ServerMode::Maintenance { .. });
    rig.change("ds-1", Drain(false)).await.unwrap();
    std::assert_matches!(
        rig.mode(1).await,
        ServerMode::Maintenance { .. },
        "another decision"
    );
    rig.change("ds-1", MaintenanceMs(0)).await.unwrap();
    assert_eq!(rig.mode(1).await, ServerMode::Normal);
    rig.edit(2, |report, _| report.status = ServerStatus::Down).await;
    let (_, why) = rig.refused("ds-2", MaintenanceMs(HOUR_MS)).await;
    assert!(why.contains("ds-2 is down"), "{why}");
}

#[actix::test]
async fn only_a_data_server_that_is_down_and_not_needed_is_forgotten() {
    let rig = five().await;
    for name in ["ds-9", ""] {
        let (code, why) = rig.refused(name, Forget(false)).await;
        assert!(
            code == Code::NotFound && why.contains("no DataServer has the id or address"),
            "{why}"
        );
    }
    let (_, why) = rig.refused("ds-1", Forget(true)).await;
    assert!(why.contains("ds-1 is alive"), "{why}");
    rig.edit(1, |report, _| {
        (report.alive, report.status) = (false, ServerStatus::Unhealthy)
    })
    .await;
    let (_, why) = rig.refused("ds-1", Forget(true)).await;
    assert!(why.contains("not down yet"), "{why}");
    rig.edit(1, |report, found| {
        (report.status, found.missing) = (ServerStatus::Down, 7)
    })
    .await;
    let (code, why) = rig.refused("ds-1", Forget(true)).await;
    assert!(
        code == Code::Unavailable && why.contains("since the DataServer is down"),
        "{why}"
    );
    rig.edit(1, |_, found| found.down = true).await;
    let (code, why) = rig.refused("ds-1", Forget(false)).await;
    assert!(
        code == Code::FailedPrecondition && why.contains("7 blocks of ds-1"),
        "{why}"
    );
    rig.change("ds-1", Forget(true)).await.unwrap();
    assert_eq!(rig.mode(1).await, ServerMode::Forgotten);
    rig.change("ds-1", Forget(true)).await.unwrap();
    assert_eq!(
        rig.refused("ds-1", Drain(true)).await.0,
        Code::NotFound,
        "it is in no list"
    );
}
