//! `put`, `get`, `cat`: target paths, output, and the state after a failure.

use minfs_client::testing::{DataFault, DataServer};

use super::*;

/// Servers and a local directory.
pub(super) struct TestEnv {
    pub(super) cluster: Cluster,
    pub(super) server: Server,
    pub(super) data: Vec<DataServer>,
    pub(super) root: TempDir,
}

impl TestEnv {
    pub(super) fn new() -> Self {
        let cluster = Cluster::default();
        cluster.state().block_size = 1024;
        TestEnv {
            server: cluster.serve(),
            data: DataServer::start_for(&cluster, 3),
            cluster,
            root: TempDir::new().unwrap(),
        }
    }

    pub(super) fn local(&self, name: &str) -> String {
        format!("{}/{name}", local(&self.root))
    }

    /// Writes a local file and returns its path.
    pub(super) fn write(&self, name: &str, content: &str) -> String {
        let path = self.root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        self.local(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.root.path().join(name)).unwrap()
    }

    /// The names in the local directory, including hidden ones.
    pub(super) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.root.path()).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    pub(super) async fn minfs(&self, arguments: &[&str]) -> (Exit, String) {
        minfs(&self.server, arguments).await
    }

    pub(super) async fn json(&self, arguments: &[&str]) -> (Exit, Value) {
        json(&self.server, arguments).await
    }

    /// The content of a remote file.
    pub(super) async fn cat(&self, path: &str) -> String {
        let (exit, printed) = self.minfs(&["cat", path]).await;
        assert_eq!(exit, Exit::Ok, "{path}");
        printed
    }
}

#[tokio::test]
async fn a_file_is_uploaded_and_downloaded() {
    let scene = TestEnv::new();
    let content = "0123456789abcdef".repeat(200);
    let local = scene.write("f", &content);
    let (exit, printed) = scene.minfs(&["put", &local, "/g"]).await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.starts_with("/g: 3200 bytes in "), "{printed}");
    assert!(printed.trim_end().ends_with(" MiB/s"), "{printed}");
    assert_eq!(scene.cat("/g").await, content);
    let (exit, printed) = scene.minfs(&["get", "/g", &scene.local("h")]).await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.contains("/h: 3200 bytes in "), "{printed}");
    assert_eq!(scene.read("h"), content);
    assert_eq!(scene.names(), ["f", "h"]);

    let (_, put) = scene.json(&["put", &local, "/g"]).await;
    let md5 = "4e376e25f9a0bb59ca7d3abef10b1cb1";
    assert_eq!(
        (&put["path"], &put["size"], &put["under_replicated_blocks"]),
        (&"/g".into(), &3200.into(), &0.into())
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
    let (old, new) = (scene.write("old", "old"), scene.write("new", ""));
    scene.minfs(&["put", &old, "/f"]).await;
    let (exit, document) = scene.json(&["put", "--no-clobber", &new, "/f"]).await;
    assert_eq!(
        (exit, &document["error"]["kind"]),
        (Exit::AlreadyExists, &"already_exists".into())
    );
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
    let (local, big) = (scene.write("f", "x"), scene.write("big", &"y".repeat(5000)));
    scene.minfs(&["put", &local, "/f"]).await;
    scene.minfs(&["mkdir", "/d"]).await;
    let there = scene.names();
    for (arguments, exit, kind) in [
        (&["put", "/no/such/file", "/g"][..], Exit::LocalIo, "local_io"),
        (&["put", local_directory(&scene), "/g"], Exit::LocalIo, "local_io"),
        (&["put", &local, "relative"], Exit::Mistake, "invalid_argument"),
        (&["get", "/x", &big], Exit::NotFound, "not_found"),
        (&["get", "/d", &big], Exit::Mistake, "failed_precondition"),
        (&["get", "/f", "/no/such/directory/f"], Exit::LocalIo, "local_io"),
        (&["get", "/f", "/dev/full"], Exit::LocalIo, "local_io"),
    ] {
        let (code, document) = scene.json(arguments).await;
        assert_eq!(
            (code, document["error"]["kind"].as_str()),
            (exit, Some(kind)),
            "{arguments:?}"
        );
    }
    assert_eq!(scene.minfs(&["cat", "/x"]).await, (Exit::NotFound, String::new()));
    // All DataServers refuse reads and writes.
    for server in &scene.data {
        server.fail_always(DataFault::Refuse(tonic::Code::ResourceExhausted));
    }
    for arguments in [&["put", &big, "/g"], &["put", &big, "/f"], &["get", "/f", &big]] {
        let (code, document) = scene.json(arguments).await;
        assert_eq!(
            (code, &document["error"]["kind"]),
            (Exit::Unavailable, &"unavailable".into())
        );
    }
    // All DataServers return damaged data.
    for server in &scene.data {
        server.fail_always(DataFault::Altered);
    }
    let (code, document) = scene.json(&["get", "/f", &big]).await;
    assert_eq!(
        (code, &document["error"]["kind"]),
        (Exit::Damaged, &"damaged".into())
    );
    let (code, printed) = scene.minfs(&["cat", "/f"]).await;
    assert_eq!((code, printed.len()), (Exit::Damaged, 1), "the bytes are out");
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
async fn a_file_that_changes_during_its_upload_is_not_stored() {
    let scene = TestEnv::new();
    scene.cluster.state().block_size = 64 << 10;
    let local = scene.write("f", &"x".repeat(300_000));
    for arguments in [["put", &local, "/f"], ["cp", &local, "minfs:/f"]] {
        let (file, before) = (
            fs::File::options().write(true).open(&local).unwrap(),
            scene.server.count("Allocate"),
        );
        // The file is open when its blocks are allocated, and its end is read when the first block is stored.
        scene.data.iter().for_each(|server| server.gate(100));
        let change = async {
            while scene.server.count("Allocate") == before {
                tokio::task::yield_now().await;
            }
            let time = file.metadata().unwrap().modified().unwrap();
            (&file).write_all(arguments[0].as_bytes()).unwrap();
            file.set_modified(time).unwrap();
            scene.data.iter().for_each(|server| server.gate(0));
        };
        let arguments = [&arguments[..], &["--jobs", "1"]].concat();
        let ((exit, document), ()) = tokio::join!(scene.json(&arguments), change);
        assert_eq!(exit, Exit::LocalIo);
        assert!(
            document.to_string().contains("changed while it was read"),
            "{document}"
        );
        assert_eq!(scene.cluster.paths(), [""; 0]);
    }
}

#[tokio::test]
async fn names_that_are_not_utf8_can_be_typed() {
    use std::ffi::OsString;
    use std::os::unix::ffi::{OsStrExt, OsStringExt};

    let scene = TestEnv::new();
    let environment = Environment {
        server: Some(scene.server.addr.clone()),
        ..Environment::default()
    };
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
        let mut out = Output::new(Box::new(Sink::default()));
        assert_eq!(
            run(arguments, &environment, &mut out).await,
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

fn local_directory(scene: &TestEnv) -> &str {
    local(&scene.root)
}

#[tokio::test]
async fn an_unknown_outcome_of_a_put_is_reported() {
    let scene = TestEnv::new();
    let local = scene.write("f", "x");
    scene.server.fail_rpc("Finalize", Fault::Lost);
    let (exit, document) = scene.json(&["--timeout", "2s", "put", &local, "/f"]).await;
    assert_eq!(
        (exit, &document["error"]["kind"]),
        (Exit::OutcomeUnknown, &"outcome_unknown".into())
    );
}

#[tokio::test]
async fn blocks_with_fewer_replicas_are_counted() {
    let scene = TestEnv::new();
    let dead = DeadAddress::new();
    scene.cluster.state().data_servers[1] = dead.addr.clone();
    let local = scene.write("f", &"x".repeat(3000));
    let (exit, document) = scene.json(&["put", &local, "/f"]).await;
    assert_eq!(
        (exit, &document["under_replicated_blocks"]),
        (Exit::Ok, &3.into())
    );
}

#[tokio::test]
async fn cat_ends_quietly_when_the_pipe_is_closed() {
    let scene = TestEnv::new();
    let local = scene.write("f", &"x".repeat(300_000));
    scene.cluster.state().block_size = 64 << 10;
    scene.minfs(&["put", &local, "/f"]).await;
    let arguments = Arguments::try_parse_from(["minfs", "cat", "/f", "/f"]).unwrap();
    let mut out = Output::new(Box::new(Gone));
    let environment = Environment {
        server: Some(scene.server.addr.clone()),
        ..Environment::default()
    };
    assert_eq!(run(arguments, &environment, &mut out).await, Exit::Ok);
    out.finish().unwrap();
}
