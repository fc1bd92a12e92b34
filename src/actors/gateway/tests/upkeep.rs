//! GetUpkeep and AllowMassDelete.

use std::time::{SystemTime, UNIX_EPOCH};

use minfs_proto::admin::{AllowMassDeleteRequest, DataServerUpkeep, GetUpkeepRequest, GetUpkeepResponse};
use minfs_state::domain::upkeep::balance::ServerUse;
use minfs_state::domain::upkeep::fsck::FsckCounts;
use minfs_state::domain::upkeep::gc::{GcCounts, UnrecordedBlocks};

use super::*;
use crate::scheduler::messages::{FsckSummary, GcSummary};
use crate::testing::expire_all;

impl Rig {
    async fn upkeep(&self) -> Result<GetUpkeepResponse, Status> {
        Ok(self.admin().get_upkeep(GetUpkeepRequest {}).await?.into_inner())
    }

    async fn allow(&self) -> Result<u64, Status> {
        let answer = self.admin().allow_mass_delete(AllowMassDeleteRequest {}).await?;
        Ok(answer.into_inner().blocks)
    }
}

fn ago(time: Duration) -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    (since - time).as_millis() as i64
}

#[actix::test]
async fn get_upkeep_returns_the_numbers_of_all_actors() {
    let rig = Rig::with_data_servers(2).await;
    rig.with(|neighbour, _| {
        let minute = Duration::from_mins(1);
        neighbour.complete = false;
        let silent = DataServerReport {
            status: ServerStatus::Down,
            alive: false,
            reported_ms: None,
            free_space: 0,
            total_capacity: 0,
            ..report(2, &[])
        };
        let beating = DataServerReport {
            corrupt: [9].into(),
            reported_ms: Some(ago(minute)),
            ..report(1, &[1, 2])
        };
        neighbour.reports = vec![beating, silent];
        neighbour.orders = OrderCounts {
            repairs_running: 3,
            repairs_waiting: 4,
            removals_waiting: 5,
        };
        let used = ServerUse {
            held_bytes: 70,
            placed_blocks: 3,
            ..ServerUse::default()
        };
        neighbour.upkeep = UpkeepStatus {
            erasure: None,
            silences: Default::default(),
            fsck: Some(FsckSummary {
                finished: Instant::now() - minute,
                took: Duration::ZERO,
                bytes: 77,
                counts: FsckCounts {
                    unrepairable: 6,
                    open_writes: 7,
                    ..FsckCounts::default()
                },
            }),
            gc: Some(GcSummary {
                finished: Instant::now(),
                took: Duration::ZERO,
                counts: GcCounts {
                    garbage_runs: 100,
                    garbage_blocks: 8,
                    garbage_replicas: 9,
                    held_back: 2,
                },
                unrecorded: [(
                    ServerId(1),
                    UnrecordedBlocks {
                        orphans: 10,
                        held_back: 2,
                        foreign: 1,
                    },
                )]
                .into(),
            }),
            reclaiming: true,
            servers: [(ServerId(1), used)].into(),
            relocations: 12,
        };
        neighbour.conflicts = vec!["two".into()];
    })
    .await;
    // Two runs of garbage.
    for name in ["/a", "/b"] {
        rig.with(move |neighbour, _| neighbour.apply_ops(registrations(3..=3)))
            .await;
        rig.write(name, 4).await;
        rig.delete(name, false).await.unwrap();
    }
    rig.with(|neighbour, _| drop(neighbour.apply_ops(vec![expire_all()])))
        .await;

    let answer = rig.upkeep().await.unwrap();
    let shown = |server: &DataServerUpkeep| server.silent_ms.unwrap();
    let silent_ms = shown(&answer.data_servers[0]);
    assert!((60_000..600_000).contains(&silent_ms), "{silent_ms}");
    let fsck = answer.fsck_ms_ago.unwrap();
    let gc = answer.gc_ms_ago.unwrap();
    assert!((60_000..600_000).contains(&fsck) && gc < fsck, "{fsck} {gc}");
    let beating = DataServerUpkeep {
        id: "ds-1".into(),
        addr: "ds-1:8000".into(),
        status: "healthy".into(),
        alive: true,
        silent_ms: Some(silent_ms),
        blocks: 2,
        corrupt_blocks: 1,
        free_space: 1 << 20,
        total_capacity: 3 << 20,
        unknown_blocks: 11,
        held_back: 2,
        foreign_blocks: 1,
        block_bytes: 70,
        placed_blocks: 3,
        ..DataServerUpkeep::default()
    };
    let silent = DataServerUpkeep {
        id: "ds-2".into(),
        addr: "ds-2:8000".into(),
        status: "down".into(),
        ..DataServerUpkeep::default()
    };
    let expected = GetUpkeepResponse {
        encryption_required: false,
        waiting_for_reports: true,
        data_servers: vec![beating, silent],
        garbage_runs: 2,
        garbage_blocks: 8,
        garbage_replicas: 9,
        repairs_running: 3,
        repairs_waiting: 4,
        unrepairable: 6,
        open_writes: 7,
        reclaiming: true,
        fsck_ms_ago: Some(fsck),
        gc_ms_ago: Some(gc),
        conflicts: vec!["two".into()],
        stored_bytes: Some(77),
        relocations: 12,
    };
    assert_eq!(answer, expected);
}

#[actix::test]
async fn a_new_leader_has_no_results_yet() {
    let rig = Rig::leading().await;
    let answer = rig.upkeep().await.unwrap();
    assert_eq!(answer, GetUpkeepResponse::default());
}

#[actix::test]
async fn allow_mass_delete_goes_to_the_scheduler() {
    let rig = Rig::leading().await;
    rig.with(|neighbour, _| neighbour.held_back = 5).await;
    assert_eq!(rig.allow().await.unwrap(), 5);
    assert_eq!(rig.allow().await.unwrap(), 0, "none are held back");
}

#[actix::test]
async fn only_a_confirmed_leader_answers() {
    let rig = Rig::start("meta-1", |_| {}).await;
    rig.with(|neighbour, _| neighbour.held_back = 5).await;
    let other = leader("meta-9", "localhost:9099");
    rig.tell(news(2, Role::Follower, Some(other))).await;
    let named = redirection();
    assert_eq!(refusal(rig.upkeep().await), named);
    assert_eq!(refusal(rig.allow().await), named);

    let myself = leader("meta-1", &rig.addr.to_string());
    rig.tell(news(3, Role::Leader, Some(myself))).await;
    rig.with(|neighbour, _| {
        neighbour.on_read = Script::Answer(Err(ReadError::Unavailable("cut off".into())))
    })
    .await;
    let cut_off = (Code::Unavailable, "cut off".to_owned());
    assert_eq!(refused(rig.upkeep().await), cut_off);
    assert_eq!(refused(rig.allow().await), cut_off);
    assert_eq!(
        rig.with(|neighbour, _| neighbour.held_back).await,
        5,
        "nobody was asked"
    );
}

#[actix::test]
async fn requests_are_answered_in_time_when_actors_do_not_answer() {
    let rig = Rig::leading_with(|settings| settings.request_timeout = Duration::from_secs(1)).await;
    rig.with(|neighbour, _| neighbour.on_read = Script::Hold(Arc::new(Semaphore::new(0))))
        .await;
    let both = async {
        assert_eq!(refused(rig.upkeep().await).0, Code::Unavailable);
        assert_eq!(refused(rig.allow().await).0, Code::Unavailable);
    };
    tokio::time::timeout(Duration::from_secs(20), both).await.unwrap();
}
