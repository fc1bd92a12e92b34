//! `migrate`, from a server that behaves like the first MinFS server.

use minfs_client::testing::DataFault;

use super::transfer::TestEnv;
use super::*;

const MIB: usize = 1 << 20;

/// The old cluster with files of its own clients, and the new cluster.
async fn clusters() -> (TestEnv, TestEnv) {
    let (old, new) = (TestEnv::new(), TestEnv::new());
    for scene in [&old, &new] {
        scene.cluster.state().block_size = 4 << 20;
    }
    for (name, content) in [
        ("a/f", "f".repeat(5000)),
        ("a/empty", String::new()),
        ("a/b/large", "0123456789abcdef".repeat(5 * MIB / 16)),
        ("shorter", "long".repeat(9 * MIB / 4)),
        ("shorter", "short".repeat(MIB)),
    ] {
        let local = old.write(name, &content);
        let (exit, printed) = old.minfs(&["put", "-p", &local, &format!("/{name}")]).await;
        assert_eq!(exit, Exit::Ok, "{printed}");
    }
    old.minfs(&["mkdir", "/nothing"]).await;
    (old, new)
}

const PATHS: [&str; 7] = [
    "/a",
    "/a/b",
    "/a/b/large",
    "/a/empty",
    "/a/f",
    "/nothing",
    "/shorter",
];

async fn migrate(old: &TestEnv, new: &TestEnv, more: &[&str]) -> (Exit, Value) {
    new.json(&[&["migrate", "--from", &old.server.addr], more].concat())
        .await
}

#[tokio::test]
async fn everything_is_copied_once() {
    let (old, new) = clusters().await;
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &4.into()), "{report}");
    assert_eq!(new.cluster.paths(), PATHS);
    for path in ["/a/b/large", "/a/empty", "/a/f", "/shorter"] {
        assert!(new.cat(path).await == old.read(&path[1..]), "{path}");
    }
    let writes = |new: &TestEnv| {
        new.data
            .iter()
            .map(|server| server.written().len())
            .sum::<usize>()
    };
    let before = writes(&new);
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &0.into()), "{report}");
    assert_eq!((&report["already_there"], writes(&new)), (&4.into(), before));

    // A file that changed in the old cluster may still be older than the one in the new cluster.
    let changed = old.write("changed", &"g".repeat(5000));
    old.minfs(&["put", &changed, "/a/f"]).await;
    let (exit, report) = migrate(&old, &new, &["/a"]).await;
    assert_eq!((exit, &report["already_there"]), (Exit::AlreadyExists, &2.into()));
    assert_eq!(report["failed"][0]["path"], "minfs:/a/f");
    assert_eq!(new.cat("/a/f").await, "f".repeat(5000));
    let (exit, report) = migrate(&old, &new, &["--replace", "/a/f"]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &1.into()), "{report}");
    assert_eq!(new.cat("/a/f").await, "g".repeat(5000));
}

#[tokio::test]
async fn links_in_the_new_cluster_are_not_followed() {
    let (old, new) = clusters().await;
    new.minfs(&["mkdir", "/outside"]).await;
    new.minfs(&["ln", "-s", "/outside", "/a"]).await;
    new.minfs(&["ln", "-s", "/outside/missing", "/shorter"]).await;
    for (more, failed) in [(&[][..], 2), (&["--replace"], 1)] {
        let (exit, report) = migrate(&old, &new, more).await;
        let count = report["failed"].as_array().unwrap().len();
        assert_eq!((exit, count), (Exit::AlreadyExists, failed), "{report}");
        assert_eq!(new.cluster.paths(), ["/a", "/nothing", "/outside", "/shorter"]);
    }
    assert_eq!(new.cluster.node("/shorter").kind(), Kind::File);
}

#[tokio::test]
async fn a_failed_file_is_named_and_a_later_run_copies_it() {
    let (old, new) = clusters().await;
    let block = old.cluster.blocks("/a/f")[0].id;
    let content = old.data[0].blocks()[&block].clone();
    old.data.iter().for_each(|server| server.forget(block));
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!(
        (exit, &report["files"]),
        (Exit::Unavailable, &3.into()),
        "{report}"
    );
    assert_eq!(report["failed"].as_array().unwrap().len(), 1);
    assert_eq!(report["failed"][0]["path"], "minfs:/a/f");
    assert!(!new.cluster.paths().contains(&"/a/f".to_string()));

    old.data[2].keep(block, content);
    // The new DataServers return other data than they received: the file never appears.
    new.data
        .iter()
        .for_each(|server| server.fail_reads([DataFault::Altered]));
    let (exit, report) = migrate(&old, &new, &["/a/f"]).await;
    assert_eq!(exit, Exit::Damaged, "{report}");
    assert!(!new.cluster.paths().contains(&"/a/f".to_string()));
    for server in &new.data {
        server.forget_faults();
    }
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &1.into()), "{report}");
    assert_eq!(new.cluster.paths(), PATHS);
}
