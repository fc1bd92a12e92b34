//! `mirror` and `diff` with servers that stall and fail.

use super::*;

fn small_tree() -> TempDir {
    let root = TempDir::new().unwrap();
    root.path().write_small_tree();
    root
}

#[tokio::test]
async fn a_mirror_sends_many_requests_at_once() {
    let root = TempDir::new().unwrap();
    for i in 0..32 {
        root.path().write(&format!("f{i}"), "content is not copied");
    }
    let (cluster, server) = Cluster::served();
    server.gate("/m/f", 16);
    let (exit, _) = minfs(&server, &["mirror", "-j", "16", local(&root), "/m"]).await;
    assert_eq!((exit, cluster.paths().len()), (Exit::Ok, 1 + 32));
}

#[tokio::test]
async fn a_mirror_survives_a_server_crash_and_lost_answers() {
    let root = TempDir::new().unwrap();
    for i in 0..400 {
        root.path()
            .write(&format!("d{}/f{i}", i % 7), "content is not copied");
    }
    let cluster = Cluster::default();
    let (first, second) = (cluster.serve(), cluster.serve());
    second.fail_next([
        Fault::ExecutedButUnknown,
        Fault::Overloaded,
        Fault::Lost,
        Fault::ExecutedButUnknown,
    ]);
    // Requests for d3 wait at the first server, so that it stops with unanswered requests.
    first.gate("/m/d3/", usize::MAX);
    let servers = format!("{},{}", first.addr, second.addr);
    let seen = first.watch();
    let killer = std::thread::spawn(move || {
        seen.wait_until(|asked| asked.iter().any(|asked| asked.path.starts_with("/m/d3/")));
        drop(first);
    });
    let (exit, printed) = minfs_at(&servers, &["--json", "mirror", local(&root), "/m"]).await;
    killer.join().unwrap();
    assert_eq!(exit, Exit::Ok, "{printed}");
    let report: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        (&report["created"], &report["existing"]),
        (&407.into(), &0.into()),
        "repeats are recognised"
    );
    assert_eq!(
        minfs(&second, &["diff", local(&root), "/m"]).await,
        (Exit::Ok, String::new())
    );
}

#[tokio::test]
async fn a_stopped_mirror_reports_an_unknown_outcome() {
    let root = small_tree();
    let server = Cluster::default().serve();
    let mirror = |limit| ["--timeout", limit, "mirror", local(&root), "/m"];
    server.fail_always(Fault::Unavailable { leader: None });
    assert_eq!(json(&server, &mirror("2s")).await.0, Exit::Unavailable);
    server.fail_always(Fault::ExecutedButUnknown);
    assert_eq!(json(&server, &mirror("300ms")).await.0, Exit::OutcomeUnknown);
}

#[tokio::test]
async fn a_diff_with_one_address_asks_only_that_server() {
    let (root, cluster) = (small_tree(), Cluster::default());
    let (follower, leader) = (cluster.serve(), cluster.serve());
    minfs(&leader, &["mirror", local(&root), "/m"]).await;
    let before = leader.asked().len();
    let hint = Fault::Unavailable {
        leader: Some(leader.addr.clone()),
    };
    follower.fail_next([hint.clone(), hint]);
    assert_eq!(
        minfs(&follower, &["diff", local(&root), "/m"]).await,
        (Exit::Ok, String::new())
    );
    assert_eq!(leader.asked().len(), before);
    assert_eq!(follower.count("List"), 4 + 2);
}
