//! `mirror` and `diff`, also with conflicts.

use super::*;

fn small_tree() -> TempDir {
    let root = TempDir::new().unwrap();
    root.path().write_small_tree();
    root
}

const SMALL: [&str; 6] = ["a", "a-b", "a/b", "a/b/f1", "a/f2", "c"];

#[tokio::test]
async fn a_mirror_is_complete_and_can_be_repeated() {
    let (root, scene) = (small_tree(), TestEnv::new());
    let (exit, report) = scene.json(&["mirror", local(&root), "/x/image"]).await;
    assert_eq!(exit, Exit::Ok);
    assert_eq!(image(&scene.cluster, "/x/image"), SMALL);
    let counts = |report: &Value| {
        ["entries", "directories", "files", "created", "existing"].map(|name| report[name].as_u64().unwrap())
    };
    assert_eq!(counts(&report), [6, 3, 3, 6, 0]);
    assert!(report["seconds"].as_f64().unwrap() > 0.0);
    assert!(report["entries_per_second"].as_f64().unwrap() > 0.0);
    assert_same(&scene, local(&root), "/x/image").await;

    let (exit, report) = scene.json(&["mirror", local(&root), "/x/image/"]).await;
    assert_eq!((exit, counts(&report)), (Exit::Ok, [6, 3, 3, 0, 6]));
    let (_, printed) = scene.minfs(&["mirror", local(&root), "/x/image"]).await;
    assert!(
        printed.starts_with("6 entries (3 directories, 3 files; 0 created, 6 existed) in "),
        "{printed}"
    );
    assert!(printed.trim_end().ends_with("entries/s"), "{printed}");
}

#[tokio::test]
async fn a_tree_can_be_mirrored_into_the_root() {
    let (root, scene) = (small_tree(), TestEnv::new());
    assert_eq!(scene.minfs(&["mirror", local(&root), "/"]).await.0, Exit::Ok);
    assert_eq!(image(&scene.cluster, ""), SMALL);
    assert_same(&scene, local(&root), "/").await;
}

#[tokio::test]
async fn diff_names_missing_directories_with_their_content() {
    let (root, scene) = (small_tree(), TestEnv::new());
    scene.minfs(&["mirror", local(&root), "/m"]).await;
    scene.cluster.remove("/m/a/b");
    scene.cluster.put("/m/c/new", Kind::Directory);
    scene.cluster.put("/m/c/new/file", Kind::File);
    scene.cluster.remove("/m/a-b");
    scene.cluster.put("/m/a-b", Kind::Directory);
    scene.cluster.put("/m/a-b/below", Kind::File);

    let (exit, printed) = scene.minfs(&["diff", local(&root), "/m"]).await;
    assert_eq!(exit, Exit::Differences);
    assert_eq!(
        lines(&printed),
        [
            "! a-b",
            "< a/b",
            "< a/b/f1",
            "> a-b/below",
            "> c/new",
            "> c/new/file"
        ],
        "a directory's own differences come before those below it"
    );
    let (exit, document) = scene.json(&["diff", local(&root), "/m"]).await;
    assert_eq!(exit, Exit::Differences);
    let expected = serde_json::json!(
        {"path": "a-b", "kind": "kind_differs", "local": "file", "remote": "directory"}
    );
    assert_eq!(document["differences"][0], expected);
    assert_eq!(document["differences"][1]["kind"], "only_local");
    assert_eq!(document["differences"][4]["kind"], "only_remote");
    assert_eq!(document["compared"], 9);

    let refused = ["diff", local(&root), "/nothing"];
    scene.fails(&refused, Exit::NotFound, "not_found").await;
}

#[tokio::test]
async fn an_entry_of_another_type_is_a_conflict_and_the_others_are_created() {
    let (root, scene) = (small_tree(), TestEnv::new());
    scene.cluster.put("/m", Kind::Directory);
    scene.cluster.put("/m/a", Kind::File);
    scene.cluster.put("/m/a-b", Kind::Directory);
    let (exit, report) = scene.json(&["mirror", local(&root), "/m"]).await;
    assert_eq!(exit, Exit::AlreadyExists);
    let mut conflicts = report["conflicts"].as_array().unwrap().clone();
    conflicts.sort_by_key(|conflict| conflict["path"].to_string());
    let expected = serde_json::json!([
        {"path": "/m/a", "local": "directory", "remote": "file"},
        {"path": "/m/a-b", "local": "file", "remote": "directory"},
    ]);
    assert_eq!(Value::Array(conflicts), expected);
    assert_eq!(image(&scene.cluster, "/m"), ["a", "a-b", "c"]);
}

#[cfg(unix)]
#[tokio::test]
async fn unsupported_entries_are_skipped_and_counted() {
    use std::os::unix::ffi::OsStrExt;
    let (root, scene) = (small_tree(), TestEnv::new());
    std::os::unix::fs::symlink("a", root.path().join("link")).unwrap();
    fs::write(root.path().join(std::ffi::OsStr::from_bytes(b"bad\xff")), b"").unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(root.path().join("socket")).unwrap();

    let (exit, report) = scene.json(&["mirror", local(&root), "/m"]).await;
    assert_eq!(exit, Exit::Ok);
    assert_eq!(image(&scene.cluster, "/m"), SMALL);
    assert_eq!(
        (
            &report["skipped"]["symlinks"],
            &report["skipped"]["special_files"]
        ),
        (&1.into(), &1.into())
    );
    let bad = report["skipped"]["non_utf8_names"][0].as_str().unwrap();
    assert!(bad.ends_with("bad\u{fffd}"), "{bad}");
    let (_, printed) = scene.minfs(&["mirror", local(&root), "/m"]).await;
    assert_eq!(
        lines(&printed)[1],
        "skipped 1 symlinks, 1 special files, 1 names not UTF-8"
    );

    assert_same(&scene, local(&root), "/m").await;
    scene.cluster.put("/m/link", Kind::File);
    assert_eq!(
        scene.minfs(&["diff", local(&root), "/m"]).await,
        (Exit::Differences, "! link\n".into())
    );
}

#[tokio::test]
async fn deep_and_wide_trees_are_mirrored() {
    let root = TempDir::new().unwrap();
    let deep: Vec<String> = (0..60).map(|depth| format!("d{depth}")).collect();
    root.path()
        .write(&format!("{}/bottom", deep.join("/")), "content is not copied");
    fs::create_dir(root.path().join("wide")).unwrap();
    for i in 0..3000 {
        fs::write(root.path().join(format!("wide/{i:04}")), b"").unwrap();
    }
    let scene = TestEnv::new();
    let (exit, printed) = scene.minfs(&["mirror", local(&root), "/m"]).await;
    assert_eq!(exit, Exit::Ok, "{printed}");
    assert_eq!(image(&scene.cluster, "/m").len(), 60 + 1 + 1 + 3000);
    assert_same(&scene, local(&root), "/m").await;
    let (_, printed) = scene.minfs(&["ls", "-R", "/m"]).await;
    assert_eq!(lines(&printed).len(), 3062);
}

async fn assert_same(scene: &TestEnv, local: &str, remote: &str) {
    let compared = scene.minfs(&["diff", local, remote]).await;
    assert_eq!(compared, (Exit::Ok, String::new()));
}
