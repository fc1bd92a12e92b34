//! `cp` to, from and inside the cluster.

use super::*;

#[tokio::test]
async fn a_tree_is_copied_to_the_cluster_and_back() {
    let scene = TestEnv::new();
    let odd = ["a b", "ü\n\"x\"", "-r", "minfs:", "#"];
    for name in odd {
        scene.write(&format!("tree/{name}/f {name}"), name);
    }
    scene.write("tree/empty", "");
    scene.write("tree/deep/er/still/big", &"0123456789".repeat(1000));
    fs::create_dir(scene.root.path().join("tree/nothing")).unwrap();
    std::os::unix::fs::symlink("empty", scene.root.path().join("tree/link")).unwrap();
    let tree = scene.local("tree");

    let (exit, report) = scene.json(&["cp", "-r", &tree, "minfs:/image"]).await;
    assert_eq!(exit, Exit::Ok, "{report}");
    assert_eq!(
        (&report["files"], &report["directories"]),
        (&8.into(), &10.into()),
        "a link counts as a file"
    );
    assert_eq!(
        report["bytes"],
        10_000 + odd.iter().map(|name| name.len()).sum::<usize>()
    );
    assert_eq!(
        (&report["skipped"]["symlinks"], &report["failed"]),
        (&0.into(), &serde_json::json!([]))
    );
    assert_eq!(scene.cat("/image/ü\n\"x\"/f ü\n\"x\"").await, odd[1]);
    // Into an existing directory, and inside the cluster.
    scene.minfs(&["mkdir", "/d"]).await;
    assert_eq!(
        scene.minfs(&["cp", "-r", "minfs:/image", "minfs:/d/"]).await.0,
        Exit::Ok
    );
    assert_eq!(image(&scene.cluster, "/d/image"), image(&scene.cluster, "/image"));

    let (exit, printed) = scene
        .minfs(&["cp", "-r", "minfs:/d/image", &scene.local("back")])
        .await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.starts_with("8 files, 10 directories, 100"), "{printed}");
    let diff = std::process::Command::new("diff");
    let same = { diff }
        .args(["-r", "--no-dereference", &tree, &scene.local("back")])
        .status()
        .unwrap();
    assert!(same.success());
    // The content of the root into an existing directory.
    scene.minfs(&["rm", "-r", "/image"]).await;
    fs::create_dir(scene.root.path().join("root")).unwrap();
    assert_eq!(
        scene
            .minfs(&["cp", "-r", "minfs:/", &scene.local("root")])
            .await
            .0,
        Exit::Ok
    );
    assert_eq!(scene.read("root/d/image/-r/f -r"), "-r");
}

#[tokio::test]
async fn single_files_get_the_same_path_as_with_cp() {
    let scene = TestEnv::new();
    let a = scene.write("a", "A");
    let b = scene.write("b", "B");
    scene.minfs(&["mkdir", "/d"]).await;
    assert_eq!(scene.minfs(&["cp", &a, "minfs:/x"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["cp", &a, &b, "minfs:/d"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["cp", &b, "minfs:/d/a"]).await.0, Exit::Ok);
    assert_eq!(
        scene.minfs(&["cp", "minfs:/d/b", "minfs:/x", "minfs:/d"]).await.0,
        Exit::Usage
    );
    assert_eq!(scene.minfs(&["cp", "minfs:/x", "minfs:/d"]).await.0, Exit::Ok);
    assert_eq!(scene.cluster.paths(), ["/d", "/d/a", "/d/b", "/d/x", "/x"]);
    assert_eq!(
        (scene.cat("/d/a").await, scene.cat("/d/x").await),
        ("B".into(), "A".into())
    );
    let (exit, report) = scene
        .json(&["cp", "-n", "minfs:/d/a", "minfs:/d/x", &scene.local("")])
        .await;
    assert_eq!(
        (
            exit,
            &report["files"],
            &report["already_there"],
            &report["failed"]
        ),
        (Exit::Ok, &1.into(), &1.into(), &serde_json::json!([]))
    );
    assert_eq!((scene.read("a"), scene.read("x")), ("A".into(), "A".into()));
}

/// The sources of all cases below, and the existing destinations.
const BEFORE: [(&str, &str); 9] = [
    ("s/f", "f"),
    ("s/t/f", "tf"),
    ("s/t/deep/g", "tg"),
    ("s/u/f", "uf"),
    ("s/u/h", "uh"),
    ("d/file", "old file"),
    ("d/have/f", "old f"),
    ("d/have/t/f", "old tf"),
    ("d/have/u", "old u"),
];

const CASES: &str = "
    -r s/t d/new | -r s/t/ d/new | -r s/t d/new/ | -r s/t/. d/new | -r s/t/./ d/new | -r s/t/.. d/new
    -r s/t d/have | -r s/t/ d/have | -r s/t d/have/ | -r s/t/. d/have | -r s/t/. d/have/. | -r s/u d/have
    -r s/t d/file | -r s/t/. d/file | -r s/t d/none/x | -r s/t s/u d/new | -r s/t s/f d/have | -r s/t s/t d/have
    -r s/t/. s/u/. d/new/ | -r s/t/. s/u/. d/have | -r s/u/. s/t/. d/have | -r s/f s/u/. d/have | -r s/f d/new
    s/f d/new | s/f d/new/ | s/f d/file | s/f d/file/ | s/f d/have | s/f d/have/ | s/f d/none/x | s/f/ d/new
    s/f s/t/f d/have | s/f s/f d/have | s/f s/u/h d/have | s/f s/u/h d/file | s/t d/new | s/t s/f d/have
    s/none s/f d/have | s/none d/new | s/u/f d/have/t | s/t/f d/have/u
    -n s/f d/new | -n s/f d/file | -n s/f d/have | -n s/f s/u/h d/have | -rn s/t d/have | -rn s/t/. d/have
    -rn s/u d/have | -rn s/u/. d/have | -rn s/t d/file | -rn s/t/. s/u/. d/new/
";

/// All directories (`None`) and files (with their content) below `root`.
pub(super) fn tree(root: &Path) -> Vec<(String, Option<String>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_file() {
            found.push((name, Some(fs::read_to_string(entry.path()).unwrap())));
            continue;
        }
        let below = tree(&entry.path()).into_iter();
        found.extend(below.map(|(path, content)| (format!("{name}/{path}"), content)));
        found.push((name, None));
    }
    found.sort();
    found
}

/// Returns the paths below `/d` in the cluster, each with its content, or with `None` for a directory. Files with a
/// version up to `before` still have the content in [`BEFORE`], so they are not read.
async fn remote_tree(scene: &TestEnv, before: u64) -> Vec<(String, Option<String>)> {
    let mut found = Vec::new();
    for (path, node) in scene.cluster.tree("/d") {
        let whole = format!("/d/{path}");
        let content = match BEFORE.iter().find(|(path, _)| *path == &whole[1..]) {
            _ if node.kind() == Kind::Directory => None,
            Some((_, content)) if node.version <= before => Some(content.to_string()),
            _ => Some(scene.cat(&whole).await),
        };
        found.push((path, content));
    }
    found
}

/// Runs the system's `cp`. Returns whether it succeeded, and the resulting tree.
fn model(words: &[&str]) -> (bool, Vec<(String, Option<String>)>) {
    let root = TempDir::new().unwrap();
    for (path, content) in BEFORE {
        root.path().write(path, content);
    }
    let mut cp = std::process::Command::new("cp");
    let cp = cp.args(words).current_dir(root.path()).output().unwrap();
    (cp.status.success(), tree(&root.path().join("d")))
}

/// Runs every case and compares with `cp`. The arguments say whether sources (`s`) and destinations (`d`) are
/// local or in the cluster.
async fn compare_with_cp(sources: &str, destinations: &str) {
    let scene = TestEnv::new();
    let side = |path: &str| {
        if path.starts_with('s') {
            sources
        } else {
            destinations
        }
    };
    let cases = CASES.split(['|', '\n']).map(str::trim);
    for case in cases.filter(|case| !case.is_empty()) {
        for name in ["s", "d"] {
            let _ = fs::remove_dir_all(scene.root.path().join(name));
        }
        let (remote, here): (Vec<_>, _) = BEFORE.into_iter().partition(|(path, _)| !side(path).is_empty());
        for (path, content) in here {
            scene.write(path, content);
        }
        scene.begin_with(&remote);
        let before = scene
            .cluster
            .node(&format!("/{}", remote[remote.len() - 1].0))
            .version;
        let words: Vec<&str> = case.split(' ').collect();
        let location = |word: &&str| match (word.starts_with('-'), side(word)) {
            (true, _) => (*word).to_string(),
            (false, "") => scene.local(word),
            (false, remote) => format!("{remote}{word}"),
        };
        let typed: Vec<String> = words.iter().map(location).collect();
        let arguments = std::iter::once("cp").chain(typed.iter().map(String::as_str));
        let (exit, printed) = scene.minfs(&arguments.collect::<Vec<_>>()).await;
        let done = match destinations {
            "" => tree(&scene.root.path().join("d")),
            _ => remote_tree(&scene, before).await,
        };
        assert_eq!((exit == Exit::Ok, done), model(&words), "cp {typed:?}: {printed}");
    }
}

#[tokio::test]
async fn copies_to_the_cluster_match_cp() {
    compare_with_cp("", "minfs:/").await;
}

#[tokio::test]
async fn copies_from_the_cluster_match_cp() {
    compare_with_cp("minfs:/", "").await;
}

#[tokio::test]
async fn copies_inside_the_cluster_match_cp() {
    compare_with_cp("minfs:/", "minfs:/").await;
}

#[tokio::test]
async fn wrong_arguments_are_reported_before_anything_is_copied() {
    let scene = TestEnv::new();
    let a = scene.write("a", "A");
    let b = scene.write("b", "B");
    scene.minfs(&["mkdir", "-p", "/d/e"]).await;
    for (arguments, exit) in [
        (&["cp", &a, &b][..], Exit::Usage),
        (&["cp", &a, &b, "minfs:/x"], Exit::Usage),
        (&["cp", &a, "minfs:x"], Exit::Mistake),
        (&["cp", local(&scene.root), "minfs:/x"], Exit::Mistake),
        (&["cp", "minfs:/d", &scene.local("x")], Exit::Mistake),
        (&["cp", "-r", "minfs:/d", "minfs:/d/e"], Exit::Usage),
        (&["cp", "-r", "minfs:/d", "minfs:/d/f"], Exit::Usage),
        (&["cp", "-r", "minfs:/d", &a], Exit::Mistake),
        (&["cp", "minfs:/x", &a], Exit::NotFound),
        (&["cp", &scene.local("x"), "minfs:/"], Exit::LocalIo),
        (&["cp", &a, "minfs:/x/y"], Exit::NotFound),
    ] {
        assert_eq!(scene.minfs(arguments).await.0, exit, "{arguments:?}");
    }
    assert_eq!(scene.cluster.paths(), ["/d", "/d/e"]);
    assert_eq!(scene.names(), ["a", "b"]);
    assert_eq!(scene.read("a"), "A");
}

#[tokio::test]
async fn the_other_files_are_copied_when_one_fails() {
    let scene = TestEnv::new();
    for name in ["t/a", "t/b", "t/c/d"] {
        scene.write(name, name);
    }
    // A directory exists at the path of a file, and a file at the path of a directory.
    scene.minfs(&["mkdir", "-p", "/t/a"]).await;
    scene.minfs(&["touch", "/t/c"]).await;
    let (exit, report) = scene
        .json(&["cp", "-r", "--jobs", "1", &scene.local("t"), "minfs:/"])
        .await;
    assert_eq!(exit, Exit::Mistake, "that of the first: {report}");
    let failed = report["failed"].as_array().unwrap();
    let failed: Vec<_> = failed
        .iter()
        .map(|problem| {
            (
                problem["path"].as_str().unwrap(),
                problem["kind"].as_str().unwrap(),
            )
        })
        .collect();
    let paths = [scene.local("t/a"), scene.local("t/c")];
    assert_eq!(
        failed,
        [
            (paths[0].as_str(), "failed_precondition"),
            (&paths[1], "already_exists")
        ]
    );
    assert_eq!((&report["files"], &report["stopped"]), (&1.into(), &false.into()));
    assert_eq!(scene.cat("/t/b").await, "t/b");
    let (_, printed) = scene.minfs(&["cp", "-r", &scene.local("t"), "minfs:/"]).await;
    assert!(lines(&printed).contains(&"2 not copied"), "{printed}");
}
