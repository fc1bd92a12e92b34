//! Tests whether the history expires early while DataServers are unreachable.

use minfs_state::domain::state::ServerMode;

use super::*;

/// What has happened to a DataServer.
type Fate = fn(&mut DataServerReport);

const FULL: Fate = |it| it.free_space = 0;
const LARGE: Fate = |it| (it.free_space, it.total_capacity) = (10 << 40, 10 << 40);
const SILENT: Fate = |it| (it.alive, it.status) = (false, ServerStatus::Unhealthy);
const DOWN: Fate = |it| (it.alive, it.status) = (false, ServerStatus::Down);
const UNHEARD: Fate = |it| (it.reported_ms, it.free_space, it.total_capacity) = (None, 0, 0);
const FAILED: Fate = |it| (it.disk_failure, it.free_space) = (Some("it hangs".to_owned()), 0);
const BLANK: Fate = |it| it.blank = true;
const FOREIGN: Fate = |it| it.own_from = None;
const FORGOTTEN: Fate = |it| it.mode = ServerMode::Forgotten;
const MAINTAINED: Fate = |it| it.mode = ServerMode::Maintenance { until_ms: i64::MAX };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expires {
    AtOnce,
    AfterGrace,
    WhenWritesFail,
    Never,
}

async fn expires(servers: &[&[Fate]]) -> Expires {
    let long = Duration::from_hours(1);
    for (when, permanent_down_threshold, refused) in [
        (Expires::AtOnce, long, 0),
        (Expires::AfterGrace, Duration::ZERO, 0),
        (Expires::WhenWritesFail, long, 1),
    ] {
        let settings = SchedulerSettings {
            permanent_down_threshold,
            keep_past: long,
            ..settings()
        };
        let mut harness = Harness::leading(settings, servers.len() as u32).await;
        harness.delete_a_file("/file");
        for (server, fates) in (1..).zip(servers) {
            fates.iter().for_each(|fate| harness.change(server, fate));
        }
        harness.reported.borrow_mut().refused_for_space = refused;
        harness.gc().await;
        if !harness.reclaims().await.is_empty() {
            return when;
        }
    }
    Expires::Never
}

#[actix::test]
async fn the_space_of_a_data_server_that_may_return_counts() {
    let away: [&[Fate]; 5] = [
        &[UNHEARD],
        &[UNHEARD, SILENT],
        &[SILENT],
        &[SILENT, MAINTAINED],
        &[FULL, BLANK],
    ];
    for (case, away) in away.into_iter().enumerate() {
        assert_eq!(expires(&[&[FULL], &[FULL], away]).await, Expires::Never, "{case}");
    }
}

#[actix::test]
async fn a_full_cluster_frees_its_past_without_one_data_server() {
    let cases: [(&[Fate], _); 7] = [
        (&[FULL, SILENT, MAINTAINED], Expires::AtOnce),
        (&[DOWN], Expires::AtOnce),
        (&[UNHEARD, DOWN, FORGOTTEN], Expires::AtOnce),
        (&[LARGE, DOWN], Expires::AfterGrace),
        (&[UNHEARD, DOWN], Expires::AfterGrace),
        (&[BLANK, DOWN], Expires::AfterGrace),
        (&[FAILED], Expires::AfterGrace),
    ];
    for (case, (away, when)) in cases.into_iter().enumerate() {
        assert_eq!(expires(&[&[FULL], &[FULL], away]).await, when, "{case}");
    }
}

#[actix::test]
async fn a_full_minority_frees_the_past_only_for_a_write() {
    for away in [&[DOWN][..], &[UNHEARD, DOWN]] {
        assert_eq!(expires(&[&[FULL], away, away]).await, Expires::WhenWritesFail);
    }
}

#[actix::test]
async fn a_disk_that_is_not_in_use_does_not_make_the_cluster_full() {
    for fate in [SILENT, FAILED, FOREIGN] {
        assert_eq!(expires(&[&[], &[LARGE, FULL, fate]]).await, Expires::Never);
    }
}
