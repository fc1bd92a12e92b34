//! `shell` with commands from a pipe.

use super::*;
use crate::process::{code, shell, stdout};

fn session(scene: &TestEnv, lines: &str, json: bool) -> (i32, String) {
    let output = shell(&scene.cluster.addr, if json { &["--json"] } else { &[] }, lines);
    (code(&output), stdout(&output).to_owned())
}

#[test]
fn relative_paths_and_cd_work() {
    let scene = TestEnv::new();
    let lines = "\
# a comment, and an empty line

mkdir -p a/b 'with blank'
cd a/b
pwd
touch f ../g \"two words\"
ls
ls ..
minfs ls /
cd ../..
pwd
stat 'with blank'/.. --json
mkdir --timeout 5s x/ && nothing
";
    let (exit, printed) = session(&scene, lines, false);
    // `&&` is an ordinary word: the shell has no operators.
    assert_eq!(exit, Exit::Ok as i32);
    let printed: Vec<&str> = printed.lines().collect();
    let before = ["/a/b", "f", "two words", "b", "g", "a", "with blank", "/"];
    assert_eq!(printed[..before.len()], before);
    let stat: Value = serde_json::from_str(printed[before.len()]).unwrap();
    assert_eq!((&stat["path"], &stat["type"]), (&"/".into(), &"directory".into()));
    assert_eq!(printed.len(), before.len() + 1);
    assert!(scene.cluster.paths().contains(&"/&&".to_string()));
}

#[test]
fn all_commands_take_relative_paths() {
    let scene = TestEnv::new();
    let lines = "\
mkdir d d/e
cd d
touch f g
ln -s f l
ls -d l
mv f e
chmod 600 e/f
chown 1:2 e/*
du -s
quota . --files 9
log e/f
rm g
ls --deleted
restore g --to h
cp minfs:h minfs:e/i
sync minfs:e minfs:../copy
ls -R
";
    let (exit, printed) = session(&scene, lines, false);
    assert_eq!(exit, Exit::Ok as i32, "{printed}");
    assert_eq!(
        scene.cluster.paths(),
        [
            "/copy", "/copy/f", "/copy/i", "/d", "/d/e", "/d/e/f", "/d/e/i", "/d/h", "/d/l"
        ]
    );
    assert_eq!(scene.cluster.node("/d/l").link_to, "f", "as it was typed");
    let node = scene.cluster.node("/d/e/f");
    assert_eq!((node.mode, node.uid, node.gid), (0o600, 1, 2));
    assert_eq!(scene.cluster.node("/d").quota.unwrap().files, Some(9));
}

#[test]
fn transfers_use_the_current_directory() {
    let scene = TestEnv::new();
    // Local paths do not depend on the current directory of the shell.
    let local = scene.write("f", "content");
    let text = format!(
        "mkdir d\ncd d\nput {local} .\nput {local} g\ncat g f\ncp minfs:g minfs:../h\ncp -r minfs: minfs:/e\n"
    );
    let (exit, printed) = session(&scene, &text, false);
    assert_eq!(exit, Exit::Ok as i32);
    assert!(printed.contains("contentcontent"), "{printed}");
    assert_eq!(
        scene.cluster.paths(),
        ["/d", "/d/f", "/d/g", "/e", "/e/f", "/e/g", "/h"]
    );
}

#[test]
fn the_first_error_ends_a_session_from_a_pipe() {
    let scene = TestEnv::new();
    for (lines, exit) in [
        ("stat x\nmkdir never\n", Exit::NotFound),
        ("frobnicate\nmkdir never\n", Exit::Usage),
        ("ls 'open\nmkdir never\n", Exit::Usage),
        ("ls --server other:1\nmkdir never\n", Exit::Usage),
        ("shell\nmkdir never\n", Exit::Usage),
        ("put - f\nmkdir never\n", Exit::Usage),
        ("cd x\nmkdir never\n", Exit::NotFound),
        ("touch f\ncd f\nmkdir never\n", Exit::Mistake),
        ("pwd x\nmkdir never\n", Exit::Usage),
        ("exit\nmkdir never\n", Exit::Ok),
        ("quit", Exit::Ok),
        ("", Exit::Ok),
    ] {
        assert_eq!(session(&scene, lines, false).0, exit as i32, "{lines}");
    }
    assert_eq!(scene.cluster.paths(), ["/f"]);
}

#[test]
fn help_and_json_output_work() {
    let scene = TestEnv::new();
    let (exit, printed) = session(&scene, "help\nhelp put\nput --help\n", false);
    assert_eq!(exit, Exit::Ok as i32);
    for words in ["cd [PATH]", "Exit codes:", "Upload a local file"] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
    let (exit, printed) = session(&scene, "mkdir a\ncd a\npwd\nstat x\n", true);
    assert_eq!(exit, Exit::NotFound as i32);
    let documents: Vec<Value> = printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(documents[0], serde_json::json!({"created": ["/a"]}));
    assert_eq!(documents[1], serde_json::json!({"path": "/a"}));
    assert_eq!(documents[2]["error"]["kind"], "not_found");
}
