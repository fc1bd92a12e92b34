//! The surveyor with probes for its neighbours: three hosts, each with a MetaServer and a DataServer.

use std::cell::{Cell, RefCell};

use actix::Addr;
use minfs_proto::path::CleanPath;
use minfs_state::domain::command::Outcome;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::tolerance::Exposure;
use minfs_state::storage::testing::{plan_of, snapshot_of};

use super::followers::{FORGOTTEN_AFTER, RECENT};
use super::site::LASTS;
use super::survey::{Cursor, page};
use super::*;
use crate::raft_node::messages::NodeStatus;
use crate::testing::{
    Probe, TestState, allocate, delete, finalize, member, node_status, register_data_server, report,
};

/// Three files with a replica on each DataServer. Only a snapshot has the third.
fn stored() -> (TestState, DataServerReports) {
    let state = TestState::empty();
    let mut reports = DataServerReports {
        complete: true,
        ..DataServerReports::default()
    };
    for server in 1..=3 {
        state.apply(register_data_server(server)).unwrap();
        reports.servers.push(DataServerReport {
            blocks: [1, 2, 3].into(),
            ..report(server)
        });
    }
    for path in ["/a", "/b", "/kept"] {
        let plan = plan_of(4, 3, &[1, 2, 3]);
        let Ok(Outcome::Allocated { inode, .. }) = state.apply(allocate(path, 4, Some(plan))) else {
            panic!("{path} has no blocks");
        };
        state.apply(finalize(path, inode, 4)).unwrap();
    }
    state
        .apply(snapshot_of("monday", minfs_state::domain::state::Stamp::PRESENT))
        .unwrap();
    state.apply(delete("/kept")).unwrap();
    (state, reports)
}

#[actix::test]
async fn each_answer_is_about_the_servers_that_run_now() {
    let (state, reports) = stored();
    let reports = Rc::new(RefCell::new(reports));
    let silent = Rc::new(Cell::new(0));
    let reported = reports.clone();
    let is_silent = silent.clone();
    let registry = Probe::new(move |_: &GetDataServerReports| reported.borrow().clone());
    let free = Rc::new(Cell::new(1000));
    let matched = Rc::new(Cell::new(7));
    let own_free = free.clone();
    let last_matched = matched.clone();
    let raft_node = Probe::new(move |_: &GetStatus| -> NodeStatus {
        let mut status = node_status((1..=3).map(member).collect());
        status.space = minfs_state::space::SpaceStatus::with(own_free.get(), 100);
        status.raft.committed = Some(7);
        status.raft.members[1].matched = Some(7);
        status.raft.members[2].matched = Some(last_matched.get());
        status
    });
    let surveyor = SurveyorActor::new(SurveyorNeighbours {
        followers_file: None,
        is_standalone: false,
        state: state.reader(),
        reports: registry.recipient(),
        status: raft_node.recipient(),
        ping: Box::new(move |member, _| {
            Box::pin(std::future::ready(
                (member.incarnation == is_silent.get()).then_some(Defect::Silent),
            ))
        }),
        backup: Box::new(|| Backup::Unknown),
    })
    .start();
    let ask = async |afresh| {
        // The surveyor waits the whole timeout for a lagging MetaServer, so keep the timeout short in that case.
        let within = Duration::from_millis(if matched.get() == 7 { 20_000 } else { 100 });
        let question = GetTolerance { afresh, within };
        let answer = surveyor.send(question).await.unwrap();
        answer.map(|(found, _)| (found.hosts, found.disks))
    };
    assert_eq!(ask(false).await, Some((1, 2)));
    silent.set(3);
    assert_eq!(ask(false).await, Some((0, 0)));
    silent.set(0);
    free.set(1);
    assert_eq!(ask(false).await, Some((0, 0)), "the leader's disk is full");
    free.set(1000);
    matched.set(6);
    assert_eq!(ask(false).await, Some((0, 0)), "a follower takes no entries");
    matched.set(7);
    reports.borrow_mut().servers[0].has_left = true;
    assert_eq!(ask(false).await, Some((1, 1)));
    reports.borrow_mut().servers[1].blocks = [1, 2].into();
    assert_eq!(ask(true).await, Some((0, 0)), "the file of the snapshot counts");
    reports.borrow_mut().complete = false;
    assert_eq!(ask(true).await, None);
}

/// Starts the surveyor of a `minfs server` with one disk and no scheduled backups.
fn on_one_disk(state: &TestState) -> Addr<SurveyorActor> {
    let registry = Probe::new(|_: &GetDataServerReports| DataServerReports {
        complete: true,
        servers: vec![report(1)],
        ..DataServerReports::default()
    });
    let raft_node = Probe::new(|_: &GetStatus| {
        let mut status = node_status(vec![member(1)]);
        status.space = minfs_state::space::SpaceStatus::with(1000, 100);
        status
    });
    SurveyorActor::new(SurveyorNeighbours {
        followers_file: None,
        is_standalone: true,
        state: state.reader(),
        reports: registry.recipient(),
        status: raft_node.recipient(),
        ping: Box::new(|_, _| unreachable!("there is no other MetaServer")),
        backup: Box::new(|| Backup::Unknown),
    })
    .start()
}

async fn site_reports(surveyor: &Addr<SurveyorActor>) -> SiteReports {
    surveyor.send(GetSiteReports).await.unwrap().unwrap()
}

fn follower(user: &str, has_right: bool) -> FollowerReported {
    FollowerReported {
        user: user.to_owned(),
        copy: 1,
        has_right,
        behind_ms: Some(500),
        problem: String::new(),
    }
}

#[actix::test]
async fn a_condition_replaces_the_last_one_of_its_reporter_and_expires() {
    tokio::time::pause();
    let state = TestState::empty();
    let surveyor = on_one_disk(&state);
    let report = async |reporter, problem: &str| {
        let condition = Condition {
            problems: vec![problem.to_owned()],
            ..Condition::default()
        };
        surveyor
            .send(ConditionReported { reporter, condition })
            .await
            .unwrap();
    };
    report(1, "old").await;
    report(2, "other").await;
    tokio::time::advance(LASTS / 2).await;
    report(1, "new").await;
    assert_eq!(site_reports(&surveyor).await.condition.problems, ["new", "other"]);
    tokio::time::advance(LASTS / 2).await;
    assert_eq!(site_reports(&surveyor).await.condition.problems, ["new"]);
}

#[actix::test]
async fn an_administrator_who_stops_following_falls_behind_and_is_forgotten() {
    tokio::time::pause();
    let state = TestState::empty();
    let surveyor = on_one_disk(&state);
    surveyor.send(follower("admin", false)).await.unwrap();
    tokio::time::advance(Duration::from_secs(2)).await;
    let expected = minfs_proto::admin::Follower {
        user: "admin".to_owned(),
        behind_ms: 2500,
        has_copy: true,
        problem: String::new(),
        silent_ms: 2000,
    };
    assert_eq!(site_reports(&surveyor).await.followers, [expected]);
    tokio::time::advance(FORGOTTEN_AFTER).await;
    assert_eq!(site_reports(&surveyor).await.followers, []);
}

#[actix::test]
async fn only_a_recent_copy_of_a_user_with_the_right_counts_as_a_backup() {
    let state = TestState::empty();
    let surveyor = on_one_disk(&state);
    let summary_after = async |report: FollowerReported| {
        surveyor.send(report).await.unwrap();
        let question = GetTolerance {
            afresh: true,
            within: Duration::from_secs(20),
        };
        surveyor.send(question).await.unwrap().unwrap().0.summary
    };
    let without_backup = summary_after(follower("admin", false)).await;
    assert_ne!(summary_after(follower("standby", true)).await, without_backup);
    let far_behind = FollowerReported {
        behind_ms: Some(RECENT.as_millis() as u64),
        ..follower("standby", true)
    };
    assert_eq!(summary_after(far_behind).await, without_backup);
}

#[test]
fn pages_without_time_count_each_file_once() {
    let (state, mut reports) = stored();
    reports
        .servers
        .iter_mut()
        .for_each(|report| report.has_left = true);
    let mut next = Some(Cursor::Present(CleanPath::root()));
    let mut files = Exposure::default();
    while let Some(after) = next {
        let read = state
            .reader()
            .read(|view| page(view, &ReplicaMap::from(&reports), after, Instant::now()))
            .unwrap();
        files.add(read.0);
        next = read.1;
    }
    let site = Site {
        recovers: false,
        directories: Default::default(),
        data_servers: Vec::new(),
        voters: Vec::new(),
        replication: 3,
        backup: Backup::Unknown,
    };
    let line = Tolerance::of(&site, &files).summary;
    assert!(line.starts_with("AT RISK: 3 files cannot be read"), "{line}");
}
