//! `--exclude` and `--include`, compared with rsync.

use std::process::Command;

use super::*;
use crate::support::skip::skip;

const SOURCE: &str = "a.txt b.tmp .c.tmp build/out src/build src/a.txt src/x/y/z.log src/x/ü.rs cache/1 src/cache/2 {a,b} b\\s log1 logs/d/e.gz";
/// What the destination has before.
const EARLIER: &str =
    "old.txt old.tmp gone/f gone/deep/kept.tmp gone/deep/g all/h cache/old src/old.log logs/old.gz";

/// Each has the options of one run, separated by `|`. `RULES` is a file.
const FILTERS: [&str; 16] = [
    "--exclude=*.tmp",
    "--exclude=build/|--exclude=cache",
    "--exclude=/build|--exclude=/src/a.txt",
    "--exclude=x/y|--exclude=rc/a.txt",
    "--include=*/|--include=*.txt|--exclude=*",
    "--include=*.txt|--exclude=*",
    "--exclude=*.tmp|--include=b.tmp",
    "--include=b.tmp|--exclude=*.tmp",
    "--exclude=logs/**.gz|--exclude=/src/*.log",
    "--exclude=**/cache|--exclude=src/**/z.log",
    "--include=src/***|--exclude=*",
    "--exclude=cache/*|--exclude=log[[:digit:]]|--exclude=[!a-z]*",
    "--exclude={a,b}|--exclude=b\\s|--exclude=ü.*|--exclude=?.txt",
    "--exclude=+ b.tmp|--include=- *.tmp",
    "--exclude=src|--exclude=!|--exclude-from=RULES",
    "--exclude=*.tmp|--exclude=cache/|--delete-excluded",
];

fn listing(root: &str) -> Vec<String> {
    let found = Command::new("find")
        .args([root, "-mindepth", "1", "-printf", "%P\\n"])
        .output()
        .unwrap();
    let mut paths: Vec<_> = String::from_utf8(found.stdout)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect();
    paths.sort();
    paths
}

/// Runs rsync. `false`: this machine has none.
fn rsync(arguments: &[&str]) -> bool {
    let Ok(status) = Command::new("rsync").arg("-aq").args(arguments).status() else {
        skip("rsync is missing (scripts/setup.sh rsync)");
        return false;
    };
    assert!(status.success(), "{arguments:?}");
    true
}

#[tokio::test]
#[ignore = "it needs rsync: scripts/test.sh --all runs it"]
async fn with_rsync_sync_and_cp_leave_out_and_keep_what_rsync_does() {
    let scene = TestEnv::new();
    let make = |root: &str, files: &str| {
        files
            .split(' ')
            .for_each(|file| drop(scene.write(&format!("{root}/{file}"), "")));
        scene.local(root)
    };
    let done =
        async |words: &[&[&str]]| assert_eq!(scene.minfs(&words.concat()).await.0, Exit::Ok, "{words:?}");
    let source = make("s", SOURCE);
    let rules = scene.write("rules", "# a.txt\r\n\r\n+ b.tmp\r\n*.tmp\r\n;x\r\n");
    done(&[&["sync", &source, "minfs:/s"]]).await;
    done(&[&["sync", &make("earlier", EARLIER), "minfs:/earlier"]]).await;
    for (n, filter) in FILTERS.iter().enumerate() {
        let filter = filter.replace("RULES", &rules);
        let options: Vec<_> = filter.split('|').collect();
        let expected = make(&format!("rsync{n}"), EARLIER);
        let down = make(&format!("down{n}"), EARLIER);
        if !rsync(&[&options[..], &["--delete", &format!("{source}/"), &expected]].concat()) {
            return;
        }
        done(&[&["sync", "--delete", "minfs:/s", &down], &options]).await;
        assert_eq!(listing(&down), listing(&expected), "down {filter}");
        for (to, from) in [(format!("/up{n}"), &*source), (format!("/inside{n}"), "minfs:/s")] {
            done(&[&["cp", "-r", "minfs:/earlier", &format!("minfs:{to}")]]).await;
            done(&[&["sync", "--delete", from, &format!("minfs:{to}")], &options]).await;
            assert_eq!(image(&scene.cluster, &to), listing(&expected), "{to} {filter}");
        }
    }
    // Without a slash at its end, the source's own name begins the path that patterns see.
    let options = ["--exclude=/s/build", "--exclude=/cache", "--exclude=*.tmp"];
    let expected = scene.local("copied");
    let file = scene.local("s/b.tmp");
    rsync(&[&options[..], &[&source, &file, &expected]].concat());
    for (to, sources) in [
        ("/cp-up", [&*source, &file]),
        ("/cp-inside", ["minfs:/s", "minfs:/s/b.tmp"]),
    ] {
        done(&[&["mkdir", to]]).await;
        done(&[&["cp", "-r"], &options, &sources, &[&format!("minfs:{to}")]]).await;
        assert_eq!(image(&scene.cluster, to), listing(&expected), "{to}");
    }
}

#[tokio::test]
async fn a_file_does_not_replace_a_directory_with_something_excluded() {
    let scene = TestEnv::new();
    scene.begin_with(&[("to/d/kept.tmp", "kept"), ("from/d", "")]);
    let sync = [
        "sync",
        "--delete",
        "--exclude",
        "*.tmp",
        "minfs:/from",
        "minfs:/to",
    ];
    assert_eq!(scene.minfs(&sync).await.0, Exit::AlreadyExists);
    assert_eq!(scene.cat("/to/d/kept.tmp").await, "kept");
    let wrong = [
        "sync",
        "--delete",
        "--exclude-from",
        "/no/such/file",
        "minfs:/from",
        "minfs:/to",
    ];
    assert_eq!(scene.minfs(&wrong).await.0, Exit::LocalIo);
    assert_eq!(scene.cat("/to/d/kept.tmp").await, "kept");
}
