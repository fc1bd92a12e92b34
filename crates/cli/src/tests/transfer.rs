//! Tests the exit codes of `put`, `get` and `cat`, and the files that they leave behind, when servers stall or fail.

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

    pub(super) async fn minfs(&self, arguments: &[&str]) -> (Exit, String) {
        minfs(&self.server, arguments).await
    }

    pub(super) async fn json(&self, arguments: &[&str]) -> (Exit, Value) {
        json(&self.server, arguments).await
    }
}

impl LocalFiles for TestEnv {
    fn directory(&self) -> &Path {
        self.root.path()
    }
}

#[tokio::test]
async fn a_failure_of_all_data_servers_has_its_exit_code_and_leaves_no_file() {
    let scene = TestEnv::new();
    let local = scene.write("f", "x");
    let big = scene.write("big", &"y".repeat(5000));
    scene.minfs(&["put", &local, "/f"]).await;
    let there = scene.names();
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
    assert_eq!(
        (code, printed.len()),
        (Exit::Damaged, 0),
        "a small file is verified first"
    );
    assert_eq!((scene.names(), scene.read("big").len()), (there, 5000));
    assert_eq!(scene.cluster.paths(), ["/f"]);
}

#[tokio::test]
async fn a_file_that_changes_during_its_upload_is_not_stored() {
    let scene = TestEnv::new();
    scene.cluster.state().block_size = 64 << 10;
    let local = scene.write("f", &"x".repeat(300_000));
    for arguments in [["put", &local, "/f"], ["cp", &local, "minfs:/f"]] {
        let file = fs::File::options().write(true).open(&local).unwrap();
        let before = scene.server.count("Allocate");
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
