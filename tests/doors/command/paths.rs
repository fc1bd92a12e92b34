//! `mkdir`, `touch`, `rm`, `ls`, `stat`, `replicas --set`, and the exit codes of mistakes.

use minfs_client::{AttributeChange, Moment};

use super::*;

/// 2001-09-09T01:46:40.123Z.
const MTIME: i64 = 1_000_000_000_123;

async fn set_time(scene: &TestEnv, paths: &[&str]) {
    let client = scene.client().await;
    for path in paths {
        let change = AttributeChange {
            mtime_ms: Some(MTIME),
            ..AttributeChange::default()
        };
        client.set_attributes(*path, change).await.unwrap();
    }
}

#[tokio::test]
async fn directories_and_files_are_created_listed_and_removed() {
    let scene = TestEnv::new();
    assert_eq!(
        scene.minfs(&["mkdir", "/a", "/b"]).await,
        (Exit::Ok, String::new())
    );
    assert_eq!(scene.minfs(&["mkdir", "-p", "/a/x/y"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["touch", "/a/f"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["ls"]).await.1, "a\nb\n");
    assert_eq!(scene.minfs(&["ls", "/a/"]).await.1, "f\nx\n");
    assert_eq!(
        scene.minfs(&["ls", "/a/f"]).await.1,
        "f\n",
        "a file is listed as itself"
    );
    assert_eq!(scene.minfs(&["rm", "/a/f", "/b"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["rm", "/a"]).await.0, Exit::Mistake);
    assert_eq!(scene.minfs(&["rm", "-r", "/a"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["ls"]).await.1, "");
}

#[tokio::test]
async fn long_listings_show_type_size_and_time() {
    let scene = TestEnv::new();
    scene.cluster.put("/d", Kind::Directory);
    scene.cluster.put("/g", Kind::File);
    scene.cluster.change(vec![file("/d/f", &[0; 12345], "abc")]);
    set_time(&scene, &["/d", "/d/f", "/g"]).await;
    let (_, printed) = scene.minfs(&["ls", "-l"]).await;
    assert_eq!(
        lines(&printed),
        [
            "drwxr-xr-x root:root 12345 2001-09-09T01:46:40.123Z d",
            "-rw-r--r-- root:root     0 2001-09-09T01:46:40.123Z g"
        ]
    );
    let (_, printed) = scene.minfs(&["ls", "-lR", "/"]).await;
    assert_eq!(
        lines(&printed)[2],
        "-rw-r--r-- root:root 12345 2001-09-09T01:46:40.123Z /d/f"
    );

    let since = Moment::of_change(scene.cluster.node("/d/f").version).unix_ms();
    let since = chrono::DateTime::from_timestamp_millis(since).unwrap();
    let (_, printed) = scene.minfs(&["stat", "/d/f"]).await;
    assert_eq!(
        lines(&printed),
        [
            "path:     /d/f",
            "type:     file",
            "size:     12345",
            "modified: 2001-09-09T01:46:40.123Z",
            "mode:     0644 -rw-r--r--",
            "owner:    root:root",
            &format!("since:    {}", since.format("%Y-%m-%dT%H:%M:%S%.3fZ")),
            "md5:      abc",
        ]
    );
}

#[tokio::test]
async fn json_output_has_the_same_content() {
    let scene = TestEnv::new();
    let (_, document) = scene.json(&["mkdir", "-p", "/a/b"]).await;
    assert_eq!(document, serde_json::json!({"created": ["/a", "/a/b"]}));
    scene.json(&["touch", "/a/f"]).await;
    scene.cluster.change(vec![file("/a/f", b"123", "abc")]);
    set_time(&scene, &["/a/f"]).await;

    let (_, document) = scene.json(&["ls", "/a"]).await;
    assert_eq!(document["path"], "/a");
    assert_eq!(document["entries"][0]["type"], "directory");
    let (_, tree) = scene.json(&["ls", "-R", "/"]).await;
    let paths: Vec<&str> = tree["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|e| e["path"].as_str().unwrap())
        .collect();
    assert_eq!(paths, ["/a", "/a/b", "/a/f"]);
    let (_, stat) = scene.json(&["stat", "/a/f"]).await;
    assert_eq!((&stat["size"], &stat["md5"]), (&3.into(), &"abc".into()));
    assert_eq!(stat["mtime"], "2001-09-09T01:46:40.123Z");
    assert_eq!(stat["mtime_ms"], MTIME);
    assert_eq!((&stat["mode"], &stat["uid"]), (&"0644".into(), &0.into()));
    let (_, removed) = scene.json(&["rm", "-r", "/a"]).await;
    assert_eq!(removed, serde_json::json!({"removed": ["/a"]}));
}

#[tokio::test]
async fn control_characters_in_names_are_escaped() {
    let scene = TestEnv::new();
    scene.cluster.put("/two\nlines\u{1b}[2J", Kind::File);
    assert_eq!(scene.minfs(&["ls"]).await.1, "two\\nlines\\u{1b}[2J\n");
    assert_eq!(
        scene.json(&["ls"]).await.1["entries"][0]["name"],
        "two\nlines\u{1b}[2J"
    );
}

#[tokio::test]
async fn a_refusal_has_its_reason() {
    let scene = TestEnv::new();
    scene.cluster.put("/d", Kind::Directory);
    scene.cluster.put("/d/f", Kind::File);
    for (arguments, reason) in [
        (&["mkdir", "/x/y"][..], Some("parent_not_found")),
        (&["mkdir", "/d/f/g"], Some("not_a_directory")),
        (&["rm", "/d"], Some("not_empty")),
        (&["get", "/d", "/dev/null"], Some("is_a_directory")),
        (&["--server", "nonsense", "ls"], None),
    ] {
        let (_, document) = scene.json(arguments).await;
        assert_eq!(document["error"]["reason"].as_str(), reason, "{document}");
    }
}

#[tokio::test]
async fn every_error_has_its_exit_code_and_kind() {
    let scene = TestEnv::new();
    scene.cluster.put("/f", Kind::File);
    for (arguments, exit, kind) in [
        (&["stat", "/x"][..], Exit::NotFound, "not_found"),
        (&["mkdir", "/x/y"], Exit::NotFound, "not_found"),
        (&["touch", "/f"], Exit::AlreadyExists, "already_exists"),
        (&["mkdir", "-p", "/f"], Exit::AlreadyExists, "already_exists"),
        (&["touch", "f"], Exit::Mistake, "invalid_argument"),
        (&["rm", "/"], Exit::Mistake, "invalid_argument"),
        (&["mkdir", "/f/g"], Exit::Mistake, "failed_precondition"),
        (&["put", "/no/such/file", "/m"], Exit::LocalIo, "local_io"),
        (&["--server", "nonsense", "ls"], Exit::Usage, "usage"),
        (&["--server", "a:1", "--etcd", "b:2", "ls"], Exit::Usage, "usage"),
    ] {
        scene.fails(arguments, exit, kind).await;
        let (code, printed) = scene.minfs(arguments).await;
        assert_eq!(
            (code, printed.as_str()),
            (exit, ""),
            "errors are not for stdout: {arguments:?}"
        );
    }
}

#[tokio::test]
async fn a_tree_is_listed_in_order() {
    let scene = TestEnv::new();
    for path in ["/a", "/a/b", "/a/b/c", "/d", "/d/e", "/f", "/f/g"] {
        scene.cluster.put(path, Kind::Directory);
    }
    let (_, printed) = scene.minfs(&["ls", "-R", "/"]).await;
    assert_eq!(
        lines(&printed),
        ["/a", "/d", "/f", "/a/b", "/a/b/c", "/d/e", "/f/g"]
    );
}

#[tokio::test]
async fn replicas_are_set_for_a_file_and_for_all_files_below_a_directory() {
    let scene = TestEnv::new();
    for arguments in [&["mkdir", "-p", "/a/b"][..], &["touch", "/a/1", "/a/b/2", "/3"]] {
        assert_eq!(scene.minfs(arguments).await.0, Exit::Ok);
    }
    let (exit, document) = scene.json(&["replicas", "--set", "2", "/a"]).await;
    assert_eq!(
        (exit, &document["changed"]),
        (Exit::Ok, &serde_json::json!(["/a/1", "/a/b/2"]))
    );
    let (exit, document) = scene.json(&["replicas", "--set", "2", "/3"]).await;
    assert_eq!(
        (exit, &document["changed"]),
        (Exit::Ok, &serde_json::json!(["/3"]))
    );
    assert_eq!(
        scene.minfs(&["replicas", "--set", "2", "/4"]).await.0,
        Exit::NotFound
    );
    assert!(parse(&["replicas", "--set", "2"]).is_err());
}
