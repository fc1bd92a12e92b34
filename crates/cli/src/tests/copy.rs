//! `cp`, `sync` and `migrate` with servers that stall and fail.

use minfs_client::testing::DataFault;

use super::transfer::TestEnv;
use super::*;

#[tokio::test]
async fn a_copy_stops_when_the_meta_servers_do_not_answer() {
    let scene = TestEnv::new();
    for i in 0..50 {
        scene.write(&format!("t/{i}"), "x");
    }
    scene
        .server
        .fail_rpc("Allocate", Fault::Unavailable { leader: None });
    let tree = scene.local("t");
    let arguments = ["--timeout", "1s", "cp", "-r", "--jobs", "2", &tree, "minfs:/t"];
    let (exit, report) = scene.json(&arguments).await;
    assert_eq!((exit, &report["stopped"]), (Exit::Unavailable, &true.into()));
    assert!(report["failed"].as_array().unwrap().len() <= 2, "{report}");
    // A copy does not stop when DataServers fail.
    scene.server.fail_rpc("", Fault::Hang);
    for server in &scene.data {
        server.fail_writes(vec![DataFault::Refuse(tonic::Code::Internal); 3]);
    }
    let (exit, report) = scene.json(&["cp", "-r", "--jobs", "1", &tree, "minfs:/t"]).await;
    assert_eq!(
        (exit, &report["stopped"]),
        (Exit::Unavailable, &false.into()),
        "{report}"
    );
    assert_eq!(
        (&report["files"], report["failed"].as_array().unwrap().len()),
        (&49.into(), 1)
    );
}

#[tokio::test]
async fn many_small_files_are_in_transfer_at_once_and_few_large_ones() {
    for (bytes, at_once) in [(20_000, 64), (300_000, 8)] {
        let scene = TestEnv::new();
        for i in 0..80 {
            scene.write(&format!("t/{i}"), &"x".repeat(bytes));
        }
        // The copies that have already started fail, and no further copy starts.
        scene
            .server
            .fail_rpc("Allocate", Fault::Unavailable { leader: None });
        let (exit, report) = scene
            .json(&["--timeout", "3s", "cp", "-r", &scene.local("t"), "minfs:/t"])
            .await;
        assert_eq!((exit, &report["files"]), (Exit::Unavailable, &0.into()));
        assert_eq!(report["failed"].as_array().unwrap().len(), at_once);
    }
}

#[tokio::test]
async fn what_is_private_is_never_open_while_the_copy_runs() {
    use std::os::unix::fs::PermissionsExt;

    let scene = TestEnv::new();
    for name in ["t/old/f", "t/new/f", "back/old/f"] {
        scene.write(name, &name.repeat(500));
    }
    for (name, mode) in [
        ("t/old", 0o700),
        ("t/new", 0o700),
        ("t/old/f", 0o600),
        ("t/new/f", 0o600),
    ] {
        fs::set_permissions(scene.local(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    scene.minfs(&["mkdir", "-p", "/t/old"]).await;
    let local_mode = |path: &Path| path.symlink_metadata().unwrap().permissions().mode() & 0o777;
    let tree = scene.local("t");
    let back = scene.root.path().join("back");
    // Check the modes of an existing directory and of a new directory while the first file is in transfer.
    let up = || {
        let has_begun =
            scene.server.count("Allocate") > 0 && scene.cluster.paths().contains(&"/t/new".to_owned());
        has_begun.then(|| {
            ["/t/old", "/t/new"]
                .map(|path| scene.cluster.node(path).mode)
                .to_vec()
        })
    };
    let down = || {
        let paths = [back.join("old"), back.join("new")];
        paths[1]
            .exists()
            .then(|| paths.iter().map(|path| local_mode(path)).collect())
    };
    type Modes<'a> = &'a dyn Fn() -> Option<Vec<u32>>;
    let runs: [(_, Modes<'_>); 2] = [
        (["sync", &tree, "minfs:/t"], &up),
        (["sync", "minfs:/t", back.to_str().unwrap()], &down),
    ];
    for (arguments, modes) in runs {
        scene.data.iter().for_each(|server| server.gate(100));
        let look = async {
            let modes = loop {
                match modes() {
                    Some(modes) => break modes,
                    None => tokio::task::yield_now().await,
                }
            };
            scene.data.iter().for_each(|server| server.gate(0));
            modes
        };
        let ((exit, _), modes) = tokio::join!(scene.minfs(&arguments), look);
        assert_eq!(exit, Exit::Ok);
        assert!(
            modes.iter().all(|mode| mode & 0o077 == 0),
            "{arguments:?}: {modes:?}"
        );
    }
}

#[tokio::test]
async fn a_file_that_fails_to_migrate_is_named_and_a_later_run_copies_it() {
    let old = TestEnv::new();
    let new = TestEnv::new();
    old.cluster.state().block_size = 4 << 20;
    for (name, size) in [("a/f", 5000), ("a/empty", 0), ("a/b/g", 100), ("h", 100)] {
        let local = old.write(name, &"x".repeat(size));
        old.minfs(&["put", "-p", &local, &format!("/{name}")]).await;
    }
    let migrate = async |more: &[&str]| {
        new.json(&[&["migrate", "--from", &old.server.addr], more].concat())
            .await
    };
    let block = old.cluster.blocks("/a/f")[0].id;
    let content = old.data[0].blocks()[&block].clone();
    old.data.iter().for_each(|server| server.forget(block));
    let (exit, report) = migrate(&[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Damaged, &3.into()), "{report}");
    assert_eq!(report["failed"].as_array().unwrap().len(), 1);
    assert_eq!(report["failed"][0]["path"], "minfs:/a/f");
    assert!(!new.cluster.paths().contains(&"/a/f".to_string()));

    old.data[2].keep(block, content);
    // The new DataServers return other data than they received: the file never appears.
    new.data
        .iter()
        .for_each(|server| server.fail_reads(vec![DataFault::Altered; 100]));
    let (exit, report) = migrate(&["/a/f"]).await;
    assert_eq!(exit, Exit::Damaged, "{report}");
    assert!(!new.cluster.paths().contains(&"/a/f".to_string()));
    for server in &new.data {
        server.forget_faults();
    }
    let (exit, report) = migrate(&[]).await;
    assert_eq!((exit, &report["files"]), (Exit::Ok, &1.into()), "{report}");
    assert_eq!(new.cluster.paths(), old.cluster.paths());
}
