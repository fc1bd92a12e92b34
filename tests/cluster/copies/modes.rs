//! Modes and owners, where `against_rsync` cannot ask rsync.

use super::Scene;
use super::User::{Ordinary, Root};
use crate::support::skip::root_or_skip;

#[tokio::test]
async fn an_ordinary_user_updates_what_it_may_not_even_read() {
    let scene = Scene::start().await;
    scene.shell(
        Ordinary,
        "mkdir -p t/d/gone/below; echo 1 | tee t/d/f t/d/same t/d/gone/below/f",
    );
    scene.done(Ordinary, "sync t :t").await;
    scene.done(Ordinary, "chmod -R 0 @t").await;
    scene.done(Ordinary, "sync :t back").await;
    scene.shell(Ordinary, "echo 22 > f; chmod 400 f");
    for line in [
        "put f @t/d",
        "rm -r @t/d/gone",
        "chmod 200 @t/d/same",
        "sync --delete :t back",
    ] {
        scene.done(Ordinary, line).await;
    }
    let look = "stat -c %a back; chmod 700 back; stat -c %a back/d; chmod 500 back/d; stat -c '%n %a' back/d/*; cat back/d/f";
    assert_eq!(
        scene.shell(Ordinary, look),
        "0\n0\nback/d/f 400\nback/d/same 200\n22\n"
    );

    // Without -a, what exists keeps its mode.
    scene.done(Ordinary, "put t/d/f @t/d").await;
    scene.done(Ordinary, "cp -r :t/. back").await;
    assert_eq!(
        scene.shell(Ordinary, look),
        "700\n500\nback/d/f 400\nback/d/same 200\n1\n"
    );
}

#[tokio::test]
async fn only_an_archive_has_owners_and_setuid() {
    let scene = Scene::start().await;
    scene.shell(Root, "echo 1 > f");
    for line in [
        "put f @f",
        "chown 1234:77 @f",
        "chmod 6755 @f",
        "cp -r :f plain",
        "get @f got",
        "cp -a :f archive",
    ] {
        scene.done(Root, line).await;
    }
    let own = format!("{}:{}", Root.ids().0, Root.ids().1);
    let kept = if root_or_skip() { "1234:77" } else { &own };
    let look = "stat -c '%a %u:%g' plain got archive";
    assert_eq!(
        scene.shell(Root, look),
        format!("755 {own}\n755 {own}\n6755 {kept}\n")
    );
    // New content must not run with the rights of the file that it replaces.
    scene.done(Root, "get @f archive").await;
    assert_eq!(
        scene.shell(Root, look),
        format!("755 {own}\n755 {own}\n755 {kept}\n")
    );
}

#[tokio::test]
async fn what_cannot_be_copied_is_a_failure_and_stops_nothing_else() {
    let scene = Scene::start().await;
    scene.shell(Ordinary, "mkdir -p t/closed; echo 1 | tee t/closed/kept t/secret");
    scene.done(Ordinary, "sync t :t").await;
    let script = "cd t; echo 22 | tee a secret z; chmod 0 closed secret; mkfifo pipe
        touch \"$(head -c 100 /dev/zero | tr '\\0' '\\351')\"";
    scene.shell(Ordinary, script);
    for (line, to) in [("--json sync --delete t :t", "t"), ("--json cp -r t :u", "u")] {
        let output = scene.run(Ordinary, line).await;
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let failed = report["failed"].as_array().unwrap().iter();
        let mut failed: Vec<_> = failed.map(|it| it["path"].as_str().unwrap()).collect();
        failed.sort_unstable();
        // Each byte of the last name takes three when it is escaped.
        let too_long = format!("t/{}", "\u{fffd}".repeat(100));
        assert_eq!(failed, ["t/closed", "t/pipe", "t/secret", &too_long], "{line}");
        assert!(
            !output.status.success() && report["skipped"]["special_files"] == 1,
            "{report}"
        );
        assert_eq!(
            scene.done(Ordinary, &format!("cat @{to}/a @{to}/z")).await,
            "22\n22\n"
        );
    }
    assert_eq!(
        scene.done(Ordinary, "cat @t/closed/kept @t/secret").await,
        "1\n1\n"
    );
}
