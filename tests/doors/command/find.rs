//! `find`, compared with GNU find.

use std::process::Command;
use std::time::{Duration, SystemTime};

use super::*;
use crate::process::{command, stdout};

#[tokio::test]
async fn it_finds_what_gnu_find_does() {
    let scene = TestEnv::new();
    for (name, size, hours) in [
        ("a.jpg", 10, 1),
        ("B.JPG", 1024, 30),
        (".c.jpg", 1025, 50),
        ("d/e/ü f", 3000, 200),
        ("d/g", 0, 80),
    ] {
        let file = fs::File::open(scene.write(&format!("t/{name}"), &"x".repeat(size))).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3600))
            .unwrap();
    }
    std::os::unix::fs::symlink("d", scene.root.path().join("t/link")).unwrap();
    assert_eq!(
        scene.minfs(&["sync", &scene.local("t"), "minfs:/t"]).await.0,
        Exit::Ok
    );
    let sorted = |printed: &str| {
        let mut paths: Vec<_> = printed
            .split_terminator(['\n', '\0'])
            .map(str::to_owned)
            .collect();
        paths.sort();
        paths
    };
    // The tests for GNU find, and behind `=` ours if they differ.
    for row in [
        "-print",
        "-name *.jpg -print0",
        "-iname *.JPG",
        "-name [dt]",
        "-type d,l",
        "-type f -size +1024c = --larger 1K",
        "-type f -size -1024c -size +0c = --size -1K --size +0",
        "-type f -size 1024c = --size 1k",
        "-mtime +1",
        "-mtime 1",
        "-type f -mtime -2",
        "-type f -mmin -90",
        "-type f -newermt yesterday = --type f --newer yesterday",
        "-mmin +4320 = --older 3D",
        "-maxdepth 1",
        "-maxdepth 0",
        "-mindepth 2",
    ] {
        let (gnu, ours) = row.split_once(" = ").unwrap_or((row, row));
        let expected = Command::new("find")
            .arg(scene.local("t"))
            .args(gnu.split(' '))
            .output()
            .unwrap();
        let expected = sorted(&stdout(&expected).replace(local(&scene.root), ""));
        let found = command(&scene.cluster.addr, &["find", "minfs:/t"])
            .args(ours.split(' '))
            .output()
            .unwrap();
        assert!(found.status.success() && !expected.is_empty(), "{row}: {found:?}");
        assert_eq!(sorted(stdout(&found)), expected, "{row}");
    }
    let then = scene.now().await;
    scene.cluster.remove("/t/a.jpg");
    let (_, found) = scene.json(&["find", "--at", &then, "--name", "a.*"]).await;
    assert_eq!(
        (&found["entries"][0]["path"], &found["entries"][0]["size"]),
        (&json!("/t/a.jpg"), &json!(10))
    );
    assert_eq!(scene.minfs(&["find", "/missing"]).await.0, Exit::NotFound);
}
