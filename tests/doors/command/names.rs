//! `mv`, `ln`, `chmod`, `chown`, patterns, and the sizes of directories.

use std::time::Duration;

use minfs_client::proto::v1::Quota;

use super::*;
use crate::servers::EVENTUALLY;
use crate::support::wait::until;

/// Runs commands that must succeed.
async fn done(scene: &TestEnv, commands: &[&[&str]]) {
    for command in commands {
        assert_eq!(scene.minfs(command).await.0, Exit::Ok, "{command:?}");
    }
}

/// The cases for `mv`, with what is there before.
const BEFORE: [&str; 8] = [
    "s/f",
    "s/g",
    "s/d/x",
    "d/f",
    "d/empty/",
    "d/full/f",
    "d/full/g/",
    "d/d/y",
];

const CASES: &str = "
    s/f d/new | s/f d/f | s/f d | s/f d/ | s/f d/new/ | s/f d/f/ | s/f d/empty | s/f d/none/x | s/f s/f | s/f s
    s/d d/new | s/d d/new/ | s/d d/empty | s/d d/full | s/d d/f | s/d d | s/d s/d/x/y | s/d s/d | s/g d/full
    -T s/f d | -T s/d d/empty | -T s/d d/full | -T s/f d/f | s/f s/g d/empty | s/f s/g d/new | s/f s/g d/f
    s/none d/new | s/none s/f d/empty | d/full/f s/f d/empty
";

/// Everything below `root`, directories with a slash at the end.
fn tree(root: &Path) -> Vec<String> {
    let shown = copy::tree(root).into_iter().map(|(path, content)| match content {
        Some(content) => format!("{path}={content}"),
        None => format!("{path}/"),
    });
    let mut found: Vec<_> = shown.collect();
    found.sort();
    found
}

#[tokio::test]
async fn files_are_renamed_as_with_mv() {
    let scene = TestEnv::new();
    for case in CASES
        .split(['|', '\n'])
        .map(str::trim)
        .filter(|case| !case.is_empty())
    {
        let root = TempDir::new().unwrap();
        scene.begin_with(&BEFORE.map(|path| (path, path)));
        for path in BEFORE {
            let (above, name) = path.rsplit_once('/').unwrap();
            fs::create_dir_all(root.path().join(above)).unwrap();
            if !name.is_empty() {
                fs::write(root.path().join(path), path).unwrap();
            }
        }
        let before = scene.cluster.tree("");
        let words: Vec<&str> = case.split(' ').collect();
        let typed = words.iter().map(|word| {
            if word.starts_with('-') {
                (*word).to_owned()
            } else {
                format!("/{word}")
            }
        });
        let typed: Vec<String> = typed.collect();
        let arguments: Vec<&str> = std::iter::once("mv")
            .chain(typed.iter().map(String::as_str))
            .collect();
        let (exit, _) = scene.minfs(&arguments).await;
        let mut mv = std::process::Command::new("mv");
        let model = mv.args(&words).current_dir(root.path()).output().unwrap();
        // A local file has its first path as its content.
        let first_path = |inode| &before.iter().find(|(_, node)| node.inode == inode).unwrap().0;
        let paths = scene
            .cluster
            .tree("")
            .into_iter()
            .map(|(path, node)| match node.kind() {
                Kind::Directory => format!("{path}/"),
                _ => format!("{path}={}", first_path(node.inode)),
            });
        let mut paths: Vec<String> = paths.collect();
        paths.sort();
        assert_eq!(paths, tree(root.path()), "mv {case}");
        assert_eq!(exit == Exit::Ok, model.status.success(), "mv {case}: {model:?}");
    }
}

#[tokio::test]
async fn mv_can_keep_or_exchange_what_is_there() {
    let scene = TestEnv::new();
    scene.cluster.put("/a", Kind::File);
    scene.cluster.put("/b", Kind::Directory);
    scene.cluster.put("/c", Kind::File);
    assert_eq!(
        scene.minfs(&["mv", "-n", "/a", "/c"]).await.0,
        Exit::AlreadyExists
    );
    done(&scene, &[&["mv", "--exchange", "-T", "/a", "/b"]]).await;
    assert!(scene.cluster.is_directory("/a") && !scene.cluster.is_directory("/b"));
    let (exit, document) = scene.json(&["mv", "/b", "/none", "/c", "/a"]).await;
    assert_eq!(
        (exit, &document["renamed"]),
        (Exit::NotFound, &serde_json::json!(["/b", "/c"]))
    );
    assert_eq!(document["failed"][0]["path"], "/none");
    assert_eq!(scene.cluster.paths(), ["/a", "/a/b", "/a/c"]);
}

#[tokio::test]
async fn links_are_created_followed_and_replaced() {
    let scene = TestEnv::new();
    let local = scene.write("f", "content");
    done(
        &scene,
        &[
            &["mkdir", "/d", "/e"],
            &["put", &local, "/d/f"],
            &["ln", "-s", "d", "/l"],
            &["ln", "-s", "../d/f", "/e/"],
        ],
    )
    .await;
    assert_eq!(scene.cat("/e/f").await, "content");
    assert_eq!(scene.minfs(&["ls", "/l"]).await.1, "f\n");
    assert!(scene.minfs(&["ls", "-ld", "/l"]).await.1.ends_with(" /l -> d\n"));
    assert!(scene.minfs(&["stat", "/l"]).await.1.contains("points to: d\n"));
    assert!(
        scene
            .minfs(&["stat", "-L", "/l"])
            .await
            .1
            .contains("type:     directory\n")
    );
    // What exists is replaced only with -f, and a link to a directory only with -n.
    assert_eq!(
        scene.minfs(&["ln", "-s", "/e", "/e/f"]).await.0,
        Exit::AlreadyExists
    );
    done(
        &scene,
        &[&["ln", "-sf", "/e", "/e/f"], &["ln", "-sfn", "e", "/l"]],
    )
    .await;
    let link_to = |path| scene.cluster.node(path).link_to;
    assert_eq!((link_to("/e/f"), link_to("/l")), ("/e".into(), "e".into()));
    assert_eq!(scene.minfs(&["ln", "-sfn", "/x", "/d/.."]).await.0, Exit::Ok);
    assert_eq!(link_to("/x"), "/x", "in the root");
    assert_eq!(
        scene.minfs(&["cat", "/x"]).await.0,
        Exit::NotFound,
        "a circle leads to nothing"
    );
}

#[tokio::test]
async fn permissions_and_owners_are_changed() {
    let scene = TestEnv::new();
    for (path, kind) in [
        ("/d", Kind::Directory),
        ("/d/f", Kind::File),
        ("/d/e", Kind::Directory),
    ] {
        scene.cluster.put(path, kind);
    }
    let modes = || ["/d", "/d/f", "/d/e"].map(|path| scene.cluster.node(path).mode);
    done(&scene, &[&["chmod", "-R", "go-rx,u+X", "/d"]]).await;
    assert_eq!(modes(), [0o700, 0o600, 0o700]);
    done(&scene, &[&["chmod", "-w", "/d/f"], &["chmod", "1777", "/d"]]).await;
    assert_eq!(modes(), [0o1777, 0o400, 0o700]);
    done(
        &scene,
        &[&["chown", "root:7", "/d"], &["chown", "-R", ":8", "/d/*"]],
    )
    .await;
    let owner = |path| (scene.cluster.node(path).uid, scene.cluster.node(path).gid);
    assert_eq!(
        [owner("/d"), owner("/d/f"), owner("/d/e")],
        [(0, 7), (0, 8), (0, 8)]
    );
    for (arguments, exit) in [
        (&["chmod", "u+q", "/d"][..], Exit::Usage),
        (&["chmod", "644", "/x"], Exit::NotFound),
        (&["chown", "no such user", "/d"], Exit::Usage),
        (&["chown", "root:", "/d"], Exit::Usage),
        (&["chown", "", "/d"], Exit::Usage),
    ] {
        assert_eq!(scene.minfs(arguments).await.0, exit, "{arguments:?}");
    }
}

#[tokio::test]
async fn patterns_stand_for_the_paths_that_match() {
    let scene = TestEnv::new();
    for path in ["/logs", "/logs/a", "/logs/b", "/other"] {
        scene.cluster.put(path, Kind::Directory);
    }
    for path in [
        "/logs/a/1.gz",
        "/logs/a/2.txt",
        "/logs/b/3.gz",
        "/logs/.hidden.gz",
        "/other/4.gz",
        "/x*y",
        "/xzy",
    ] {
        scene.cluster.put(path, Kind::File);
    }
    let ls = async |pattern: &str| scene.minfs(&["ls", "-d", pattern]).await.1.replace('\n', " ");
    assert_eq!(ls("/logs/*/*.gz").await, "/logs/a/1.gz /logs/b/3.gz ");
    assert_eq!(ls("/*/a/").await, "/logs/a/ ");
    assert_eq!(ls("/logs/*/1.gz").await, "/logs/a/1.gz ");
    assert_eq!(ls("/x*y").await, "/x*y ", "it exists exactly so");
    assert_eq!(ls("/x?y").await, "/x*y /xzy ");
    let (exit, printed) = scene.minfs(&["ls", "/logs/*"]).await;
    assert_eq!(
        (exit, printed.as_str()),
        (Exit::Ok, "/logs/a:\n1.gz\n2.txt\n\n/logs/b:\n3.gz\n")
    );
    assert_eq!(scene.minfs(&["rm", "/logs/*/*.zip"]).await.0, Exit::NotFound);
    done(&scene, &[&["rm", "/*/*/*.gz", r"/x\*y"]]).await;
    assert_eq!(
        scene.cluster.paths(),
        [
            "/logs",
            "/logs/.hidden.gz",
            "/logs/a",
            "/logs/a/2.txt",
            "/logs/b",
            "/other",
            "/other/4.gz",
            "/xzy"
        ]
    );
    done(&scene, &[&["cp", "-r", "minfs:/logs/*", "minfs:/other"]]).await;
    assert!(scene.cluster.paths().contains(&"/other/a/2.txt".to_owned()));
    // Several files are downloaded into a directory.
    assert_eq!(
        scene.minfs(&["get", "/*/*/2.txt", &scene.local("f")]).await.0,
        Exit::Usage
    );
    scene.cluster.put("/other/a/3.txt", Kind::File);
    done(&scene, &[&["get", "/other/a/*", local(&scene.root)]]).await;
    assert_eq!(scene.names(), ["2.txt", "3.txt"]);
}

#[tokio::test]
async fn the_history_of_a_directory_is_measured_and_can_be_turned_off() {
    let scene = TestEnv::unused();
    scene.begin_with(&[("d/live", "1234"), ("d/gone", "123456"), ("kept", "12")]);
    done(&scene, &[&["cp", "minfs:/d/live", "minfs:/d/copy"]]).await;
    done(&scene, &[&["rm", "/d/gone", "/d/copy", "/kept"]]).await;
    let du = async || scene.minfs(&["du", "--history", "/"]).await.1;
    assert_eq!(
        du().await,
        "4       6       0       /d\n4       8       0       /\n"
    );
    assert_eq!(
        scene.minfs(&["retention", "/d", "--set", "9000d"]).await.0,
        Exit::Mistake
    );
    assert_eq!(
        scene.minfs(&["retention", "/d", "--set", "none"]).await.1,
        "none, set by /d\n"
    );
    until("the history of /d has expired", EVENTUALLY, async || {
        (du().await == "4       0       0       /d\n4       2       0       /\n").then_some(())
    })
    .await;
    done(&scene, &[&["restore", "/kept"]]).await;
}

#[tokio::test]
async fn sizes_and_limits_of_directories_are_shown() {
    let scene = TestEnv::of(Cluster::own(|config| {
        config.scheduler.fsck_interval = Duration::from_millis(100)
    }));
    scene.begin_with(&[
        ("d/f", &"f".repeat(100)),
        ("d/e/g", &"g".repeat(5000)),
        ("past", &"p".repeat(900)),
    ]);
    scene.cluster.remove("/past");
    assert_eq!(scene.minfs(&["du", "/d"]).await.1, "5000    /d/e\n5100    /d\n");
    let lists = scene.cluster.count("List").await;
    assert_eq!(scene.minfs(&["du", "-sh", "/d"]).await.1, "5.0K    /d\n");
    assert_eq!(scene.cluster.count("List").await, lists, "no directory was read");
    let (_, document) = scene.json(&["du", "-s", "--at", &scene.now().await, "/d"]).await;
    assert_eq!(
        document["totals"],
        serde_json::json!([{"path": "/d", "bytes": 5100, "files": 3}])
    );

    done(&scene, &[&["quota", "/d", "--bytes", "1G", "--files", "10"]]).await;
    let (_, printed) = scene.minfs(&["quota", "/d", "--files", "none"]).await;
    assert_eq!(printed, "bytes: 5100, at most 1073741824\nfiles: 3, no limit\n");
    let quota = Quota {
        bytes: Some(1 << 30),
        files: None,
    };
    assert_eq!(scene.cluster.node("/d").quota, Some(quota));
    done(&scene, &[&["quota", "/d", "--clear"]]).await;
    assert_eq!(scene.cluster.node("/d").quota, Some(Quota::default()));
    assert_eq!(scene.minfs(&["quota", "/d/f"]).await.0, Exit::Mistake);

    let document = until("the past is counted", EVENTUALLY, async || {
        Some(scene.json(&["df"]).await.1).filter(|document| document["past"] == 900)
    })
    .await;
    let servers = scene.client().await.cluster_info().await.unwrap().data_server;
    let [capacity, used, free] =
        ["capacity", "used", "free"].map(|name| document[name].as_u64().unwrap() >> 20);
    assert_eq!(
        capacity,
        servers.iter().map(|server| server.capacity as u64).sum::<u64>()
    );
    // Other tests write to the same disk.
    assert!(
        used > 0 && used < capacity && free == capacity - used,
        "{document}"
    );
    assert_eq!(document["files"], serde_json::json!({"bytes": 5100, "count": 4}));
}
