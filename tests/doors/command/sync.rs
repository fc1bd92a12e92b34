//! `sync` in all directions.

use super::*;

fn numbers(report: &Value) -> [u64; 4] {
    ["files", "unchanged", "deleted", "bytes"].map(|name| report[name].as_u64().unwrap())
}

#[tokio::test]
async fn only_what_differs_is_copied() {
    let scene = TestEnv::new();
    for name in ["t/a", "t/b/c", "t/b/d"] {
        scene.write(name, name);
    }
    std::os::unix::fs::symlink("a", scene.root.path().join("t/link")).unwrap();
    let local = scene.local("t");
    let sync = async |more: &[&str], from: &str, to: &str| {
        let (exit, report) = scene.json(&[&["sync", from, to], more].concat()).await;
        assert_eq!(exit, Exit::Ok, "{report}");
        numbers(&report)
    };
    assert_eq!(sync(&[], &local, "minfs:/t").await, [4, 0, 0, 13]);
    let changes = scene.cluster.count("Change").await;
    assert_eq!(sync(&[], &local, "minfs:/t").await, [0, 4, 0, 0]);
    assert_eq!(
        scene.cluster.count("Change").await,
        changes,
        "the second time, nothing was changed"
    );

    // Other sizes, other times, other permissions, new and missing files.
    scene.write("t/a", "longer");
    fs::File::open(scene.root.path().join("t/b/c"))
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    scene.write("t/b/new", "new");
    fs::remove_file(scene.root.path().join("t/b/d")).unwrap();
    let (_, shown) = scene.minfs(&["sync", "-n", "--delete", &local, "minfs:/t"]).await;
    assert_eq!(
        shown,
        "delete minfs:/t/b/d\ncopy minfs:/t/a\ncopy minfs:/t/b/c\ncopy minfs:/t/b/new\n1 file is the same\n"
    );
    assert_eq!(
        sync(&["--delete", "--checksum"], &local, "minfs:/t").await,
        [2, 2, 1, 9]
    );
    assert_eq!(image(&scene.cluster, "/t"), ["a", "b", "b/c", "b/new", "link"]);
    assert_eq!(
        sync(&["--delete"], &local, "minfs:/t").await,
        [0, 4, 0, 0],
        "the time was corrected, too"
    );

    // Inside the cluster, and back.
    assert_eq!(sync(&[], "minfs:/t", "minfs:/u").await[0], 4);
    assert_eq!(sync(&[], "minfs:/t", "minfs:/u").await, [0, 4, 0, 0]);
    assert_eq!(sync(&[], "minfs:/u", &scene.local("back")).await[0], 4);
    assert_eq!(
        sync(&[], "minfs:/u", &local).await,
        [0, 4, 0, 0],
        "it is the original"
    );
    scene.write("back/extra/file", "");
    assert_eq!(
        sync(&["--delete"], "minfs:/u", &scene.local("back")).await,
        [0, 4, 1, 0]
    );
    assert!(!scene.root.path().join("back/extra").exists());
    let (exit, _) = scene.minfs(&["sync", &local, &scene.local("x")]).await;
    assert_eq!(exit, Exit::Usage);
}

#[tokio::test]
async fn another_type_is_replaced_only_with_delete() {
    let scene = TestEnv::new();
    scene.write("t/a/b", "b");
    scene.write("t/f", "f");
    for (path, kind) in [
        ("/t", Kind::Directory),
        ("/t/a", Kind::File),
        ("/t/f", Kind::Directory),
    ] {
        scene.cluster.put(path, kind);
    }
    let local = scene.local("t");
    let (exit, report) = scene.json(&["sync", &local, "minfs:/t"]).await;
    assert_eq!(
        (exit, report["failed"].as_array().unwrap().len()),
        (Exit::AlreadyExists, 2),
        "{report}"
    );
    let (exit, report) = scene.json(&["sync", "--delete", &local, "minfs:/t"]).await;
    assert_eq!((exit, numbers(&report)), (Exit::Ok, [2, 0, 2, 2]), "{report}");
    assert_eq!(scene.cat("/t/a/b").await, "b");
}
