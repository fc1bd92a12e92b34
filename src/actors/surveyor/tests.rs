//! The surveyor with probes for its neighbours: three hosts, each with a MetaServer and a DataServer.

use std::cell::{Cell, RefCell};

use minfs_proto::ids::ServerId;
use minfs_proto::path::CleanPath;
use minfs_state::domain::command::{AllocationPlan, ClientOp, Outcome};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::tolerance::Exposure;

use super::survey::{Cursor, page};
use super::*;
use crate::raft_node::messages::NodeStatus;
use crate::testing::{
    Probe, TestState, allocate, delete, finalize, member, node_status, register_data_server, report,
};

/// Three files with a replica on each DataServer. Only a snapshot has the third.
fn stored() -> (TestState, DataServerReports) {
    let (state, mut reports) = (TestState::empty(), DataServerReports::default());
    reports.complete = true;
    for server in 1..=3 {
        state.apply(register_data_server(server)).unwrap();
        reports.servers.push(DataServerReport {
            blocks: [1, 2, 3].into(),
            ..report(server)
        });
    }
    for path in ["/a", "/b", "/kept"] {
        let plan = AllocationPlan {
            block_size: 4,
            replication: 3,
            servers: (1..=3).map(ServerId).collect(),
        };
        let Ok(Outcome::Allocated { inode, .. }) = state.apply(allocate(path, 4, Some(plan))) else {
            panic!("{path} has no blocks");
        };
        state.apply(finalize(path, inode, 4)).unwrap();
    }
    state
        .apply(
            ClientOp::CreateSnapshot {
                name: "monday".to_owned(),
                at: minfs_state::domain::state::Stamp::PRESENT,
            }
            .into(),
        )
        .unwrap();
    state.apply(delete("/kept")).unwrap();
    (state, reports)
}

#[actix::test]
async fn each_answer_is_about_the_servers_that_run_now() {
    let (state, reports) = stored();
    let (reports, silent) = (Rc::new(RefCell::new(reports)), Rc::new(Cell::new(0)));
    let (reported, is_silent) = (reports.clone(), silent.clone());
    let registry = Probe::new(move |_: &GetDataServerReports| reported.borrow().clone());
    let raft_node = Probe::new(|_: &GetStatus| -> NodeStatus { node_status((1..=3).map(member).collect()) });
    let surveyor = SurveyorActor::new(SurveyorNeighbours {
        is_standalone: false,
        state: state.reader(),
        reports: registry.recipient(),
        status: raft_node.recipient(),
        ping: Box::new(move |member, _| Box::pin(std::future::ready(member.incarnation != is_silent.get()))),
        backup: Box::new(|| Backup::Unknown),
    })
    .start();
    let ask = async |afresh| {
        let within = Duration::from_secs(20);
        let answer = surveyor.send(GetTolerance { afresh, within }).await.unwrap();
        answer.map(|(found, _)| (found.hosts, found.disks))
    };
    assert_eq!(ask(false).await, Some((1, 2)));
    silent.set(3);
    assert_eq!(ask(false).await, Some((0, 0)));
    silent.set(0);
    reports.borrow_mut().servers[0].has_left = true;
    assert_eq!(ask(false).await, Some((1, 1)));
    reports.borrow_mut().servers[1].blocks = [1, 2].into();
    assert_eq!(ask(true).await, Some((0, 0)), "the file of the snapshot counts");
    reports.borrow_mut().complete = false;
    assert_eq!(ask(true).await, None);
}

#[test]
fn pages_without_time_count_each_file_once() {
    let (state, mut reports) = stored();
    reports
        .servers
        .iter_mut()
        .for_each(|report| report.has_left = true);
    let (mut next, mut files) = (Some(Cursor::Present(CleanPath::root())), Exposure::default());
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
        data_servers: Vec::new(),
        voters: Vec::new(),
        replication: 3,
        backup: Backup::Unknown,
    };
    let line = Tolerance::of(&site, &files).summary;
    assert!(line.starts_with("AT RISK: 3 files cannot be read"), "{line}");
}
