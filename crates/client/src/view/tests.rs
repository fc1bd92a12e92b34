//! Tests the health, verdicts and advice that are derived from given server responses.

use minfs_proto::admin::{self, DataServerUpkeep, FileCounts, FileProblem, GetNodeStatusResponse, KeptFile};
use serde_json::json;

use super::stop::Host;
use super::*;

/// `meta-N` at `h:N`, in a cluster of three that `meta-1` leads.
fn status(n: u64) -> GetNodeStatusResponse {
    let member = |n| admin::Member {
        name: format!("meta-{n}"),
        incarnation: n,
        grpc_addr: format!("h:{n}"),
        voter: true,
        ..admin::Member::default()
    };
    let role = if n == 1 { Role::Leader } else { Role::Follower };
    GetNodeStatusResponse {
        name: format!("meta-{n}"),
        incarnation: n,
        role: role.into(),
        term: 4,
        leader: Some("meta-1".into()),
        applied_index: Some(100 - n),
        members: (1..=3).map(member).collect(),
        version: "1.0".into(),
        ..GetNodeStatusResponse::default()
    }
}

/// Returns the statuses of three MetaServers, with `change` applied to the last status.
fn statuses(change: impl FnOnce(&mut GetNodeStatusResponse)) -> Statuses {
    let mut all = [1, 2, 3].map(status);
    change(&mut all[2]);
    Statuses((1..).zip(all).map(|(n, it)| (format!("h:{n}"), Ok(it))).collect())
}

fn data_server(id: &str, change: impl FnOnce(&mut DataServerUpkeep)) -> DataServerUpkeep {
    let mut server = DataServerUpkeep {
        id: id.into(),
        alive: true,
        ..DataServerUpkeep::default()
    };
    change(&mut server);
    server
}

#[test]
fn a_cluster_is_healthy_while_all_meta_servers_take_writes() {
    let health = |statuses: &Statuses| ClusterView::new(statuses, Ok(()), None).health;
    let mut all = statuses(|_| ());
    assert_eq!(health(&all), Health::Healthy);
    let full = statuses(|last| last.writes_refused = "full".into());
    assert_eq!(health(&full), Health::Degraded);
    let silence = Error::Unavailable("no answer".into());
    all.0.insert("h:3".into(), Err(silence.clone()));
    assert_eq!(health(&all), Health::Degraded);

    let view = json!(ClusterView::new(&all, Err(silence), None));
    assert_eq!(
        view["health"],
        json!({"kind": "unavailable", "error": "no answer"})
    );
    let column = |name: &str| json!([0, 1, 2].map(|n| &view["meta_servers"][n][name]));
    assert_eq!(column("role"), json!(["leader", "follower", null]));
    assert_eq!(column("lag"), json!([0, 1, null]));
    assert_eq!(column("problem"), json!([null, null, "no answer"]));
}

#[test]
fn a_meta_server_is_known_by_its_incarnation() {
    let mut twice = statuses(|_| ());
    twice.0.insert("alias:1".into(), Ok(status(1)));
    assert_eq!(twice.meta_servers().len(), 3);

    let lost_its_disk = statuses(|last| last.incarnation = 9);
    let servers = lost_its_disk.meta_servers();
    assert_eq!(servers[2].problem.as_deref(), Some("incarnation 9 answers there"));
    assert_eq!((servers[3].reachable, servers[3].voter), (true, None));
    assert_eq!(lost_its_disk.members().unwrap()[2].release, None);
}

#[test]
fn the_members_are_those_of_the_highest_term() {
    let statuses = statuses(|last| {
        (last.term, last.leader) = (5, Some("meta-3".into()));
        (last.members[0].leaving, last.members[1].voter) = (true, false);
    });
    let states = Vec::from_iter(statuses.members().unwrap().into_iter().map(|it| it.state));
    assert_eq!(
        states,
        [MemberState::Leaving, MemberState::Learner, MemberState::Leader]
    );
    assert_eq!(statuses.leader().unwrap().name, "meta-3");
    std::assert_matches!(Statuses::default().members(), Err(Error::Unavailable(_)));
}

#[test]
fn a_data_server_has_the_state_that_matters_most() {
    use DataServerState::*;
    let mut server = data_server("ds", |server| server.alive = false);
    let steps: [(fn(&mut DataServerUpkeep), _); 8] = [
        (|_| (), Silent),
        (|it| it.status = "down".into(), Down),
        (|it| it.alive = true, Alive),
        (|it| it.maintenance_ms = 5, Maintenance { left_ms: 5 }),
        (|it| it.draining = true, Draining),
        (|it| it.drained = true, Drained),
        (|it| it.disk_failure = "I/O error".into(), DiskFailed),
        (|it| it.blank = true, EmptyDirectory),
    ];
    for (step, state) in steps {
        step(&mut server);
        assert_eq!(DataServer::from(&server).state, state);
    }
    assert_eq!(DataServer::from(&server).used_percent, 0.0, "without any space");
    for (silent_ms, shown) in [(None, "-"), (Some(1), "0")] {
        server.silent_ms = silent_ms;
        assert_eq!(DataServer::from(&server).show(0, |it| it.to_string()), shown);
    }
}

#[test]
fn advice_names_each_server_that_needs_an_operator() {
    assert_eq!(Advice::for_upkeep(&GetUpkeepResponse::default()), []);
    let upkeep = GetUpkeepResponse {
        waiting_for_reports: true,
        data_servers: vec![
            data_server("a", |it| (it.disk_failure, it.held_back) = ("I/O".into(), 3)),
            data_server("b", |it| (it.disk_failure, it.blank) = ("I/O".into(), true)),
            data_server("c", |it| (it.not_admitted, it.foreign_blocks) = (true, 7)),
        ],
        ..GetUpkeepResponse::default()
    };
    let expected = json!([
        {"kind": "waiting_for_reports"},
        {"kind": "not_admitted", "id": "c", "address": "", "blocks": 7},
        {"kind": "empty_directory", "id": "b", "address": ""},
        {"kind": "disk_failed", "id": "a", "address": "", "why": "I/O"},
        {"kind": "foreign_blocks", "blocks": 7},
        {"kind": "held_back", "deletes": 3, "data_servers": 1},
    ]);
    assert_eq!(json!(Advice::for_upkeep(&upkeep)), expected);
}

#[test]
fn meta_servers_with_the_same_weakness_share_one_advice() {
    let mut statuses = statuses(|last| last.open = true);
    for status in statuses.0.values_mut().flatten() {
        status.legacy_networks = vec!["10.0.0.0/8".into()];
        status.legacy_data_servers = vec!["old".into()];
    }
    let expected = json!([
        {"kind": "open", "meta_servers": ["meta-3"]},
        {"kind": "old_clients", "networks": ["10.0.0.0/8"], "user": ""},
        {"kind": "old_data_servers", "ids": ["old"]},
    ]);
    assert_eq!(json!(Advice::for_security(&statuses)), expected);
}

#[test]
fn the_worst_finding_is_the_verdict() {
    let mut check = FileCheck::default();
    let steps: [(fn(&mut FileCounts), _, _); 4] = [
        (|it| it.over_replicated = 1, Verdict::Healthy, true),
        (|it| it.unreported = 1, Verdict::Unreported, true),
        (|it| it.corrupt = 1, Verdict::Degraded, false),
        (|it| it.missing = 2, Verdict::Missing(2), false),
    ];
    for (step, verdict, healthy) in steps {
        step(&mut check.kept);
        assert_eq!((check.verdict(), verdict.is_healthy()), (verdict, healthy));
    }
    let with = |content| check.verdict().max(content);
    assert_eq!(with(Verdict::of_content(0, 0, 5)), Verdict::Missing(2));
    assert_eq!(with(Verdict::of_content(0, 3, 5)), Verdict::Missing(3));
    assert_eq!(with(Verdict::of_content(1, 3, 5)), Verdict::Damaged(1));
    assert_eq!(Verdict::of_content(0, 0, 5), Verdict::Degraded);
}

#[test]
fn a_kept_file_has_a_snapshot_or_a_version() {
    let kept_by = |snapshot: Option<&str>| {
        let report = FileReport::from(&FileProblem {
            kept: snapshot.map(|name| KeptFile {
                snapshot: name.into(),
                ..KeptFile::default()
            }),
            ..FileProblem::default()
        });
        (report.snapshot, report.version.is_some())
    };
    assert_eq!(kept_by(None), (None, false));
    assert_eq!(kept_by(Some("")), (None, true));
    assert_eq!(kept_by(Some("s")), (Some("s".into()), false));
}

#[test]
fn a_host_or_zone_stands_for_its_servers() {
    let host = |names: &str| Host(names.split(' ').map(str::to_owned).collect());
    let members = [("m1", "one 10.0.0.1"), ("m2", "two"), ("m3", "three")];
    let members = members.map(|(name, on)| (name.to_owned(), host(on)));
    let servers = [("d1", "a", "10.0.0.1"), ("d2", "a", "two"), ("d3", "b", "two")];
    let servers = servers.map(|(id, zone, on)| (data_server(id, |it| it.zone = zone.into()), host(on)));
    let names = |hosts: &[_], zones: &[_]| {
        Ok(ServerGroup::select(&members, &servers, hosts, zones)?
            .names()
            .join(" "))
    };
    let on = |name: &str| names(&[(name.to_owned(), host(name))], &[]);
    assert_eq!(on("10.0.0.1"), Ok("m1 d1".to_owned()));
    assert_eq!(on("three"), Ok("m3".to_owned()));
    std::assert_matches!(on("four"), Err(Error::NotFound(_)));
    assert_eq!(
        names(&[], &["a".into()]).unwrap(),
        "m1 d1 d2",
        "m2 is in two zones"
    );
    std::assert_matches!(names(&[], &["c".into()]), Err(Error::NotFound(_)));
}
