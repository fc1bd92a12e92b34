//! `put`, `get`, `cat`: target paths, output, and the state after a failure.

use super::*;

#[tokio::test]
async fn a_file_is_uploaded_and_downloaded() {
    let scene = TestEnv::new();
    let content = "0123456789abcdef".repeat(20_000);
    let local = scene.write("f", &content);
    let (exit, printed) = scene.minfs(&["put", &local, "/g"]).await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.starts_with("/g: 320000 bytes in "), "{printed}");
    assert!(printed.trim_end().ends_with(" MiB/s"), "{printed}");
    assert_eq!(scene.cat("/g").await, content);
    let (exit, printed) = scene.minfs(&["get", "/g", &scene.local("h")]).await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.contains("/h: 320000 bytes in "), "{printed}");
    assert_eq!(scene.read("h"), content);
    assert_eq!(scene.names(), ["f", "h"]);

    let (_, put) = scene.json(&["put", &local, "/g"]).await;
    let md5 = "4e376e25f9a0bb59ca7d3abef10b1cb1";
    assert_eq!(
        (&put["path"], &put["size"], &put["under_replicated_blocks"]),
        (&"/g".into(), &320_000.into(), &0.into())
    );
    assert_eq!(put["md5"].as_str().map(str::len), Some(md5.len()));
    let (_, get) = scene.json(&["get", "/g", &scene.local("h")]).await;
    assert_eq!((&get["md5"], &get["verified"]), (&put["md5"], &true.into()));
    for document in [&put, &get] {
        assert!(
            document["seconds"].as_f64().unwrap() > 0.0
                && document["bytes_per_second"].as_f64().unwrap() > 0.0
        );
    }
    assert_eq!(scene.json(&["stat", "/g"]).await.1["md5"], put["md5"]);
    assert_eq!(scene.minfs(&["cat", "/g", "/g"]).await.1, content.repeat(2));
    assert_eq!(scene.json(&["cat", "/g"]).await.0, Exit::Usage);
}

#[tokio::test]
async fn a_file_keeps_its_name_in_a_target_directory() {
    let scene = TestEnv::new();
    let local = scene.write("f", "x");
    scene.minfs(&["mkdir", "/d"]).await;
    for remote in ["/d", "/d/"] {
        assert_eq!(scene.minfs(&["put", &local, remote]).await.0, Exit::Ok);
        assert_eq!(scene.cat("/d/f").await, "x");
        scene.minfs(&["rm", "/d/f"]).await;
    }
    assert_eq!(scene.minfs(&["put", &local, "/e/"]).await.0, Exit::NotFound);
    assert_eq!(scene.minfs(&["put", &local, "/e/g"]).await.0, Exit::NotFound);
    assert_eq!(scene.cluster.paths(), ["/d"]);
    assert_eq!(scene.minfs(&["put", "-p", &local, "/e/"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["put", "-p", &local, "/i/j/k"]).await.0, Exit::Ok);
    assert_eq!(
        scene.cluster.paths(),
        ["/d", "/e", "/e/f", "/i", "/i/j", "/i/j/k"]
    );
    assert_eq!(scene.minfs(&["put", &local, "/i/j/k/"]).await.0, Exit::Mistake);
    scene.minfs(&["mkdir", "/d/f"]).await;
    assert_eq!(scene.minfs(&["put", &local, "/d"]).await.0, Exit::Mistake);

    fs::create_dir(scene.root.path().join("out")).unwrap();
    assert_eq!(
        scene.minfs(&["get", "/e/f", &scene.local("out")]).await.0,
        Exit::Ok
    );
    assert_eq!(scene.read("out/f"), "x");
}

#[tokio::test]
async fn an_existing_file_is_replaced_except_with_no_clobber() {
    let scene = TestEnv::new();
    let old = scene.write("old", "old");
    let new = scene.write("new", "");
    scene.minfs(&["put", &old, "/f"]).await;
    let refused = ["put", "--no-clobber", &new, "/f"];
    scene.fails(&refused, Exit::AlreadyExists, "already_exists").await;
    assert_eq!(scene.cat("/f").await, "old");
    assert_eq!(scene.minfs(&["put", &new, "/f"]).await.0, Exit::Ok);
    assert_eq!(scene.cat("/f").await, "");
    assert_eq!(
        scene.minfs(&["get", "-n", "/f", &old]).await.0,
        Exit::AlreadyExists
    );
    assert_eq!(scene.read("old"), "old");
    assert_eq!(scene.minfs(&["get", "/f", &old]).await.0, Exit::Ok);
    assert_eq!(scene.read("old"), "");
}

#[tokio::test]
async fn every_failure_has_its_exit_code_and_leaves_no_file() {
    let scene = TestEnv::new();
    let local = scene.write("f", "x");
    let big = scene.write("big", &"y".repeat(5000));
    scene.minfs(&["put", &local, "/f"]).await;
    scene.minfs(&["mkdir", "/d"]).await;
    let there = scene.names();
    for (arguments, exit, kind) in [
        (&["put", "/no/such/file", "/g"][..], Exit::LocalIo, "local_io"),
        (
            &["put", super::local(&scene.root), "/g"],
            Exit::LocalIo,
            "local_io",
        ),
        (&["put", &local, "relative"], Exit::Mistake, "invalid_argument"),
        (&["get", "/x", &big], Exit::NotFound, "not_found"),
        (&["get", "/d", &big], Exit::Mistake, "failed_precondition"),
        (&["get", "/f", "/no/such/directory/f"], Exit::LocalIo, "local_io"),
        (&["get", "/f", "/dev/full"], Exit::LocalIo, "local_io"),
    ] {
        scene.fails(arguments, exit, kind).await;
    }
    assert_eq!(scene.minfs(&["cat", "/x"]).await, (Exit::NotFound, String::new()));
    assert_eq!((scene.names(), scene.read("big").len()), (there, 5000));
    assert_eq!(scene.cluster.paths(), ["/d", "/f"]);
}

#[tokio::test]
async fn a_file_that_cannot_be_downloaded_stops_no_other() {
    let scene = TestEnv::new();
    for name in ["t/1/a/below", "t/1/b", "t/2/b", "t/2/c"] {
        scene.write(name, name);
    }
    scene.minfs(&["cp", "-r", &scene.local("t"), "minfs:/t"]).await;
    let (exit, document) = scene.json(&["get", "/t/*/*", local(&scene.root)]).await;
    let failed = document["failed"].as_array().unwrap().iter();
    let failed: Vec<_> = failed.map(|problem| problem["path"].as_str().unwrap()).collect();
    // A directory, and a second file with the same name.
    assert_eq!((exit, failed), (Exit::Mistake, vec!["/t/1/a", "/t/2/b"]));
    assert_eq!([scene.read("b"), scene.read("c")], ["t/1/b", "t/2/c"]);
}

#[tokio::test]
async fn names_that_are_not_utf8_can_be_typed() {
    use std::ffi::OsString;
    use std::os::unix::ffi::{OsStrExt, OsStringExt};

    let scene = TestEnv::new();
    let top = scene.root.path();
    let name = std::ffi::OsStr::from_bytes(b"caf\xe9");
    fs::write(top.join(name), "content").unwrap();
    for directory in ["got", "copied"] {
        fs::create_dir(top.join(directory)).unwrap();
    }
    for line in [
        &b"mkdir /\xff"[..],
        b"put ~/caf\xe9 /\xff",
        b"cp ~/caf\xe9 minfs:/",
        b"get /\xff/caf\xe9 ~/got",
        b"cp minfs:/\xff/caf? ~/copied",
        b"sync minfs:/\xff ~/synced",
    ] {
        let words = line
            .split(|byte| *byte == b' ')
            .map(|word| match word.strip_prefix(b"~") {
                Some(rest) => OsString::from_vec([top.as_os_str().as_bytes(), rest].concat()),
                None => OsString::from_vec(word.to_vec()),
            });
        let arguments = Arguments::try_parse_from(["minfs".into()].into_iter().chain(words)).unwrap();
        assert_eq!(
            execute(&scene.cluster.addr, arguments).await.0,
            Exit::Ok,
            "{}",
            line.escape_ascii()
        );
    }
    assert_eq!(
        scene.cluster.paths(),
        ["/caf\u{efe9}", "/\u{efff}", "/\u{efff}/caf\u{efe9}"]
    );
    assert_eq!(scene.cat("/caf\u{efe9}").await, "content", "as ls shows it");
    for directory in ["got", "copied", "synced"] {
        assert_eq!(fs::read(top.join(directory).join(name)).unwrap(), b"content");
    }
}
