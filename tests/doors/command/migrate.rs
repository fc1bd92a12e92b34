//! `migrate`, from a server that behaves like the first MinFS server.

use minfs_client::testing::{self, DataServer, Server};

use super::*;

const MIB: usize = 1 << 20;

/// The old cluster.
struct Old {
    cluster: testing::Cluster,
    server: Server,
    _data: Vec<DataServer>,
}

impl Old {
    /// Writes a local file of `new`, and stores it under the same name in the old cluster.
    async fn put(&self, new: &TestEnv, name: &str, content: &str) {
        let arguments = parse(&["put", "-p", &new.write(name, content), &format!("/{name}")]);
        let (exit, printed) = execute(&self.server.addr, arguments.unwrap()).await;
        assert_eq!(exit, Exit::Ok, "{printed}");
    }
}

/// The old cluster with files of its own clients, and the new cluster.
async fn clusters() -> (Old, TestEnv) {
    let cluster = testing::Cluster::default();
    let new = TestEnv::new();
    let server = cluster.serve();
    let _data = DataServer::start_for(&cluster, 3);
    cluster.put("/nothing", Kind::Directory);
    let old = Old {
        cluster,
        server,
        _data,
    };
    old.put(&new, "a/f", &"f".repeat(5000)).await;
    old.put(&new, "a/empty", "").await;
    old.put(&new, "shorter", "short").await;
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

async fn migrate(old: &Old, new: &TestEnv, more: &[&str]) -> (Exit, Value) {
    new.json(&[&["migrate", "--from", &old.server.addr], more].concat())
        .await
}

#[tokio::test]
async fn everything_is_copied_once() {
    let (old, new) = clusters().await;
    old.put(&new, "a/b/large", &"0123456789abcdef".repeat(4 * MIB / 16 + 1))
        .await;
    // The first server still lists the last blocks of a longer file that was replaced.
    let surplus = old.cluster.blocks("/a/b/large").split_off(1);
    old.cluster
        .set_blocks("/shorter", [old.cluster.blocks("/shorter"), surplus].concat());
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &4.into()), "{report}");
    assert_eq!(new.cluster.paths(), PATHS);
    for path in ["/a/b/large", "/a/empty", "/a/f", "/shorter"] {
        assert!(new.cat(path).await == new.read(&path[1..]), "{path}");
    }
    let versions = || PATHS.map(|path| new.cluster.node(path).version);
    let before = versions();
    let (exit, report) = migrate(&old, &new, &[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &0.into()), "{report}");
    assert_eq!((&report["already_there"], versions()), (&4.into(), before));

    // A file that changed in the old cluster may still be older than the one in the new cluster.
    old.put(&new, "a/f", &"g".repeat(5000)).await;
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
