//! Tests which directory's history expires first, and when the write of an old client counts against a quota.

use minfs_state::domain::formats::WITH_LIMITS;
use minfs_state::domain::state::Quota;

use super::*;
use crate::testing::{target, wait_until};

/// A leader with the directory `/anna`, which may have 40 bytes.
async fn with_quota() -> Harness {
    let keep_past = Duration::from_hours(1);
    let harness = Harness::leading(
        SchedulerSettings {
            keep_past,
            ..settings()
        },
        2,
    )
    .await;
    let quota = ClientOp::SetRules {
        target: target("/anna"),
        quota: Some(Quota {
            bytes: Some(40),
            files: None,
        }),
        keeps_versions: None,
    };
    let format = WITH_LIMITS;
    for op in [
        UpkeepOp::RaiseFormat { format }.into(),
        mkdir("/anna"),
        quota.into(),
    ] {
        harness.state.apply(op).unwrap();
    }
    harness
}

#[actix::test]
async fn the_past_of_a_heavy_directory_goes_before_the_older_past_of_others() {
    let mut harness = with_quota().await;
    let write_and_delete = |path: &str| {
        let run = harness.write(path, 10, &[1, 2]);
        harness.state.apply(delete(path)).unwrap();
        run.first
    };
    let of_bob = write_and_delete("/bob");
    let of_anna = ["/anna/0", "/anna/1", "/anna/2", "/anna/3"].map(write_and_delete);
    harness.free_space(0.075);
    harness.gc().await;
    harness.reclaims().await;
    let is_kept = |first| {
        harness
            .state
            .reader()
            .read(|view| view.run(first))
            .unwrap()
            .is_some()
    };
    assert!(is_kept(of_bob));
    assert_eq!(of_anna.map(is_kept), [false, false, true, true]);
}

#[actix::test]
async fn the_write_of_an_old_client_counts_when_a_data_server_reports_its_block() {
    let mut harness = with_quota().await;
    let _unwritten = harness.allocate("/anna/read", 10, &[1, 2]);
    let written = harness.allocate("/anna/written", 10, &[1, 2]);
    harness.reports(1, &[written.first.0 + 1]);
    harness.actor.send(ReclaimDue).await.unwrap();
    let review = loop {
        if let Op::Upkeep(UpkeepOp::ReviewWrites { runs }) = harness.next_proposal().await {
            break runs;
        }
    };
    assert_eq!(review, [written.first]);
    let reserved = || {
        let anna = harness.state.reader().read(|view| view.directory(InodeId(2)));
        anna.unwrap().unwrap().reserved.growth.bytes
    };
    wait_until("the write counts", || reserved() == 40).await;
}

#[actix::test]
async fn a_small_history_stays_on_a_nearly_full_disk_and_a_large_one_gives_way() {
    let mut harness = with_quota().await;
    let format = minfs_state::domain::formats::WITH_SHED_CONTENT;
    harness
        .state
        .apply(UpkeepOp::RaiseFormat { format }.into())
        .unwrap();
    let files = [("/small", 1), ("/large", 100)].map(|(path, blocks)| {
        let run = harness.write(path, blocks, &[1, 2]);
        harness.state.apply(delete(path)).unwrap();
        run.first
    });
    // The history holds 808 bytes on the disks.
    for (free, kept) in [(1400, [true, true]), (0, [true, false])] {
        for server in [1, 2] {
            harness.change(server, |report| {
                report.total_capacity = 10_000;
                report.free_space = free;
            });
        }
        harness.gc().await;
        harness.reclaims().await;
        let reader = harness.state.reader();
        assert_eq!(
            files.map(|first| reader.read(|view| view.run(first)).unwrap().is_some()),
            kept
        );
    }
}
