//! `--at`, `log`, `restore`, `snapshot`, and copies inside the cluster.

use super::*;

/// A tree with content, and the time at which it was complete.
async fn tree(scene: &TestEnv) -> String {
    for name in ["t/a", "t/b/c", "t/b/d"] {
        scene.write(name, name);
    }
    let (exit, _) = scene.minfs(&["cp", "-r", &scene.local("t"), "minfs:/t"]).await;
    assert_eq!(exit, Exit::Ok);
    scene.now().await
}

const PATHS: [&str; 5] = ["/t", "/t/a", "/t/b", "/t/b/c", "/t/b/d"];

#[tokio::test]
async fn a_wrecked_tree_is_seen_as_it_was_and_brought_back() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    let other = scene.write("other", "other");
    scene.minfs(&["put", &other, "/t/a"]).await;
    scene.minfs(&["mv", "/t/b/c", "/t/b/lost"]).await;
    scene.minfs(&["rm", "-r", "/t/b"]).await;
    assert_eq!(scene.cluster.paths(), ["/t", "/t/a"]);

    // What was there can be read everywhere.
    let at = async |command: &[&str]| {
        let (exit, printed) = scene.minfs(&[command, &["--at", &then]].concat()).await;
        assert_eq!(exit, Exit::Ok, "{command:?}");
        printed
    };
    assert_eq!(at(&["ls", "-R", "/t"]).await, "/t/a\n/t/b\n/t/b/c\n/t/b/d\n");
    assert_eq!(at(&["cat", "/t/a", "/t/b/c"]).await, "t/at/b/c");
    assert!(at(&["stat", "/t/b/d"]).await.contains("size:     5\n"));
    assert!(at(&["du", "/t"]).await.starts_with("13 "));
    at(&["get", "/t/a", &scene.local("back")]).await;
    assert_eq!(scene.read("back"), "t/a");
    at(&["cp", "-r", "minfs:/t", &scene.local("all")]).await;
    assert_eq!(scene.read("all/b/c"), "t/b/c");

    let (_, deleted) = scene.minfs(&["ls", "--deleted", "/t"]).await;
    assert_eq!(deleted, "b/\n");
    let (_, deleted) = scene.json(&["ls", "--deleted", "/t"]).await;
    assert!(
        deleted["deleted"][0]["caller"]
            .as_str()
            .unwrap()
            .ends_with("127.0.0.1")
    );

    // One step, then an earlier version, then a copy of the whole tree.
    assert_eq!(scene.minfs(&["restore", "/t/b"]).await.0, Exit::Ok);
    assert_eq!(
        scene.cluster.paths(),
        ["/t", "/t/a", "/t/b", "/t/b/d", "/t/b/lost"]
    );
    at(&["restore", "/t/a"]).await;
    assert_eq!(scene.cat("/t/a").await, "t/a");
    let refused = ["restore", "--at", &then, "/t"];
    scene.fails(&refused, Exit::AlreadyExists, "already_exists").await;
    at(&["restore", "/t", "--to", "/u"]).await;
    assert_eq!(image(&scene.cluster, "/u"), image_of(&PATHS));
    assert_eq!(scene.cat("/u/b/c").await, "t/b/c");
    assert!(
        scene
            .client()
            .await
            .snapshots()
            .await
            .unwrap()
            .snapshots
            .is_empty(),
        "the temporary snapshot is deleted"
    );
}

/// Paths relative to `/t`.
fn image_of(paths: &[&str]) -> Vec<String> {
    paths[1..]
        .iter()
        .map(|path| path["/t/".len()..].to_owned())
        .collect()
}

#[tokio::test]
async fn a_directory_that_comes_back_without_its_content_is_filled_by_copies() {
    let scene = TestEnv::unused();
    tree(&scene).await;
    // The directory itself is in use elsewhere, so the servers bring back only its name.
    scene.minfs(&["mv", "/t", "/u"]).await;
    let (exit, document) = scene.json(&["restore", "/t"]).await;
    assert_eq!((exit, &document["failed"]), (Exit::Ok, &serde_json::json!([])));
    assert_eq!(image(&scene.cluster, "/t"), image_of(&PATHS));
    assert_eq!(image(&scene.cluster, "/u"), image_of(&PATHS));
    assert_eq!(scene.minfs(&["restore", "/never"]).await.0, Exit::NotFound);
}

#[tokio::test]
async fn the_log_says_what_happened_when_and_by_whom() {
    let scene = TestEnv::unused();
    let one = scene.write("one", "1");
    let two = scene.write("two", "22");
    for command in [
        &["put", &one, "/f"][..],
        &["put", &two, "/f"],
        &["chmod", "600", "/f"],
        &["rm", "/f"],
        &["put", &one, "/f"],
        &["mv", "/f", "/g"],
    ] {
        assert_eq!(scene.minfs(command).await.0, Exit::Ok, "{command:?}");
    }
    let (_, printed) = scene.minfs(&["log", "/f"]).await;
    let events: Vec<String> = printed
        .lines()
        .map(|line| {
            line.split_whitespace()
                .skip(1)
                .take(3)
                .collect::<Vec<_>>()
                .join(" ")
        })
        .collect();
    assert_eq!(
        events,
        [
            "renamed 1 bytes",
            "new 1 bytes",
            "deleted 2 bytes",
            "attributes 2 bytes",
            "replaced 2 bytes",
            "new 1 bytes"
        ]
    );
    assert!(lines(&printed)[0].ends_with("127.0.0.1"), "{printed}");
    let (_, document) = scene.json(&["log", "/g"]).await;
    assert_eq!(document["versions"].as_array().unwrap().len(), 2);
    assert_eq!(document["versions"][0]["former_path"], "/f");
    assert_eq!(document["versions"][1]["until"], Value::Null);
    assert_eq!(scene.minfs(&["log", "/x"]).await.0, Exit::NotFound);
}

#[tokio::test]
async fn snapshots_name_moments() {
    let scene = TestEnv::unused();
    tree(&scene).await;
    for wrong in ["12:30", "10m"] {
        assert_eq!(
            scene.minfs(&["snapshot", "create", wrong]).await.0,
            Exit::Usage,
            "{wrong}"
        );
    }
    assert_eq!(
        scene.minfs(&["snapshot", "create", "before"]).await,
        (Exit::Ok, String::new())
    );
    assert_eq!(
        scene.minfs(&["snapshot", "create", "before"]).await.0,
        Exit::AlreadyExists
    );
    scene.minfs(&["rm", "-r", "/t"]).await;
    assert_eq!(scene.minfs(&["ls", "--at", "before", "/t"]).await.1, "a\nb\n");
    let (_, printed) = scene.minfs(&["snapshot", "list"]).await;
    assert!(lines(&printed)[0].ends_with("Z before"), "{printed}");
    assert_eq!(scene.minfs(&["snapshot", "delete", "before"]).await.0, Exit::Ok);
    let refused = ["ls", "--at", "before", "/t"];
    scene.fails(&refused, Exit::NotFound, "not_found").await;
    assert_eq!(
        scene.minfs(&["ls", "--at", "2999-01-01T00:00", "/"]).await.0,
        Exit::Usage
    );
}

#[tokio::test]
async fn a_copy_inside_the_cluster_moves_no_data_and_needs_few_requests() {
    let scene = TestEnv::new();
    for directory in 0..5 {
        for file in 0..300 {
            scene.write(&format!("t/{directory}/{file:03}"), "");
        }
    }
    scene.write("t/0/content", "content");
    std::os::unix::fs::symlink("content", scene.root.path().join("t/0/link")).unwrap();
    scene.minfs(&["cp", "-r", &scene.local("t"), "minfs:/t"]).await;
    let before = scene.cluster.count("").await;
    let (exit, report) = scene.json(&["cp", "-r", "minfs:/t", "minfs:/u"]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &1502.into()), "{report}");
    assert_eq!(report["directories"], 6);
    let asked = scene.cluster.count("").await - before;
    // Each directory takes a listing and a lookup of its time. Seven lookups check the two paths, two changes hold the
    // moment, and five changes make the copy.
    assert!(asked <= 2 * 6 + 7 + 2 + 5, "{asked} requests");
    let block = |root| scene.cluster.blocks(&format!("{root}/0/content"))[0].id;
    assert_eq!(block("/u"), block("/t"));
    assert_eq!(image(&scene.cluster, "/u"), image(&scene.cluster, "/t"));
    assert_eq!(scene.cat("/u/0/link").await, "content");
    for path in ["/0", "/0/content"] {
        let times = ["/t", "/u"].map(|root| scene.cluster.node(&format!("{root}{path}")).mtime_ms);
        assert_eq!(times[0], times[1], "{path}");
    }
    // A second copy keeps what is there.
    let (exit, report) = scene.json(&["cp", "-rn", "minfs:/t/.", "minfs:/u"]).await;
    assert_eq!(
        (exit, &report["already_there"]),
        (Exit::Ok, &1502.into()),
        "{report}"
    );
}

#[tokio::test]
async fn pipes_are_written_and_read() {
    let scene = TestEnv::new();
    let local = scene.write("f", "content");
    scene.minfs(&["put", &local, "/f"]).await;
    assert_eq!(
        scene.minfs(&["get", "/f", "-"]).await,
        (Exit::Ok, "content".into())
    );
    // The standard input of a test is empty or not there.
    scene.minfs(&["mkdir", "/d"]).await;
    assert_eq!(scene.minfs(&["put", "-", "/d"]).await.0, Exit::Usage);
}

#[tokio::test]
async fn a_restore_in_place_does_what_its_dry_run_says_and_a_second_one_nothing() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    scene
        .minfs(&["put", &scene.write("other", "other"), "/t/a"])
        .await;
    scene.minfs(&["mkdir", "/t/b/later", "/t/added"]).await;
    scene.minfs(&["rm", "/t/b/c"]).await;
    scene.minfs(&["rm", "-r", "/t/b"]).await;
    let restore = async |options: &[&str]| {
        let (exit, document) = scene
            .json(&[&["restore", "--at", &then, "/t"], options].concat())
            .await;
        (
            exit,
            ["brought_back", "reverted", "deleted"].map(|count| document[count].as_u64()),
        )
    };
    assert_eq!(restore(&[]).await.0, Exit::AlreadyExists);

    let planned = (Exit::Ok, [3, 1, 1].map(Some));
    assert_eq!(restore(&["--in-place", "--delete", "--dry-run"]).await, planned);
    assert_eq!(scene.cluster.paths(), ["/t", "/t/a", "/t/added"]);
    assert_eq!(restore(&["--in-place", "--delete"]).await, planned);
    assert_eq!(scene.cluster.paths(), PATHS);
    assert_eq!(scene.minfs(&["cat", "/t/a", "/t/b/c"]).await.1, "t/at/b/c");
    assert_eq!(
        restore(&["--in-place", "--delete"]).await,
        (Exit::Ok, [Some(0); 3])
    );
}

#[tokio::test]
async fn a_restore_that_a_quota_refuses_is_foreseen_and_deletes_nothing() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    scene.minfs(&["mv", "/t/b", "/t/moved"]).await;
    scene.minfs(&["quota", "/t", "--bytes", "20"]).await;
    let restore = ["restore", "--at", &then, "--in-place", "--delete", "/t"];
    let before = scene.cluster.paths();
    assert_eq!(
        scene.minfs(&[&restore[..], &["--dry-run"]].concat()).await.0,
        Exit::Mistake
    );
    assert_eq!(scene.cluster.paths(), before);
    assert_eq!(scene.minfs(&restore).await.0, Exit::Mistake);
    assert_eq!(
        scene.minfs(&["cat", "/t/moved/c", "/t/moved/d"]).await.1,
        "t/b/ct/b/d"
    );
}

#[tokio::test]
async fn a_restore_follows_no_link_that_has_taken_the_place_of_a_directory() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    scene.minfs(&["mkdir", "/public"]).await;
    scene.minfs(&["rm", "-r", "/t/b"]).await;
    scene.minfs(&["ln", "-s", "/public", "/t/b"]).await;
    assert_eq!(
        scene.minfs(&["restore", "--at", &then, "/t/b/c"]).await.0,
        Exit::Mistake
    );
    assert_eq!(
        scene
            .minfs(&["restore", "--at", &then, "--in-place", "/t"])
            .await
            .0,
        Exit::Ok
    );
    assert_eq!(scene.cluster.paths(), [&["/public"], &PATHS[..]].concat());
}

#[tokio::test]
async fn a_restore_names_what_it_makes_public() {
    let scene = TestEnv::unused();
    tree(&scene).await;
    scene.minfs(&["public", "--on", "/t/b"]).await;
    let then = scene.now().await;
    scene.minfs(&["mv", "/t", "/away"]).await;
    for options in [&["--dry-run"][..], &[]] {
        let (exit, document) = scene
            .json(&[&["restore", "--at", &then, "/t"], options].concat())
            .await;
        assert_eq!((exit, &document["public"][0]["path"]), (Exit::Ok, &"/t/b".into()));
        assert_eq!(document["public"].as_array().map(Vec::len), Some(1));
    }
}

#[tokio::test]
async fn a_bucket_that_an_interrupted_restore_has_closed_opens_only_without_its_later_files() {
    let scene = TestEnv::unused();
    tree(&scene).await;
    scene.minfs(&["public", "--on", "/t"]).await;
    let then = scene.now().await;
    let public = scene.cluster.node("/t").access;
    scene.minfs(&["public", "--off", "/t"]).await;
    scene.minfs(&["mkdir", "/t/secret"]).await;
    scene.minfs(&["snapshot", "create", "--at", &then, "then"]).await;
    scene.minfs(&["rm", "-r", "/t"]).await;
    let first_step = minfs_client::proto::v1::Copy {
        from: Some("/t".into()),
        at: scene.client().await.snapshots().await.unwrap().snapshots[0].at,
        to: Some("/t".into()),
        replace: false,
        restores: true,
        undeletes: true,
        is_own: false,
    };
    scene
        .cluster
        .change(vec![minfs_client::Operation::Copy(first_step)]);
    let restore = ["restore", "--at", "then", "--in-place", "/t", "--delete"];
    assert_eq!(scene.minfs(&restore[..5]).await.0, Exit::Mistake);
    assert_eq!(
        scene.cluster.node("/t").access,
        minfs_client::proto::objects::object_keys::RESTORING
    );
    assert_eq!(scene.minfs(&restore).await.0, Exit::Ok);
    assert_eq!(scene.cluster.paths(), PATHS);
    assert_eq!(scene.cluster.node("/t").access, public);
}

#[tokio::test]
async fn a_file_gives_way_to_a_directory_only_if_asked_and_if_that_comes_back_whole() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    scene.minfs(&["mv", "/t/b", "/t/moved"]).await;
    scene.minfs(&["put", &scene.write("new", "new"), "/t/b"]).await;
    scene.minfs(&["quota", "/t", "--bytes", "20"]).await;
    let restore = ["restore", "--at", &then, "--in-place", "/t", "--delete"];
    let (exit, skipped) = scene.json(&restore[..5]).await;
    assert_eq!(
        (exit, &skipped["skipped"], &skipped["brought_back"]),
        (Exit::Mistake, &1.into(), &0.into())
    );
    assert_eq!(scene.minfs(&restore).await.0, Exit::Mistake);
    assert_eq!(scene.cat("/t/b").await, "new");
}

#[tokio::test]
async fn a_restore_names_the_directories_above_it_that_get_no_quota() {
    let scene = TestEnv::unused();
    let then = tree(&scene).await;
    assert_eq!(scene.minfs(&["rm", "-r", "/t"]).await.0, Exit::Ok);
    for options in [&["--dry-run"][..], &[]] {
        let (exit, document) = scene
            .json(&[&["restore", "--at", &then, "/t/b/c"], options].concat())
            .await;
        assert_eq!(
            (exit, &document["without_quota"]),
            (Exit::Ok, &json!(["/t", "/t/b"]))
        );
    }
}
