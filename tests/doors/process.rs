//! Tests of the `minfs` command as a process: exit codes, stdout and stderr, as a script sees them.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use minfs_client::Kind;
use minfs_client::testing::{self, DataFault, DataServer, DeadAddress, Fault};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::servers::{Cluster, create};

/// The command, without the environment variables of the test run.
pub fn command(server: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_minfs"));
    command
        .args(arguments)
        .env("MINFS_SERVER", server)
        .env_remove("MINFS_ETCD")
        .env_remove("RUST_LOG")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn minfs(server: &str, arguments: &[&str]) -> Output {
    command(server, arguments).output().unwrap()
}

/// Runs `minfs shell` with these lines from a pipe.
pub fn shell(server: &str, options: &[&str], lines: &str) -> Output {
    let mut child = command(server, &[options, &["shell"]].concat())
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

pub fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

pub fn stdout(output: &Output) -> &str {
    std::str::from_utf8(&output.stdout).unwrap()
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

#[test]
fn exit_codes_match_the_help_text() {
    let server = Cluster::shared();
    let dead = DeadAddress::new();
    for (arguments, expected) in [
        (&["mkdir", "/a"][..], 0),
        (&["touch", "/a/f"], 0),
        (&["ready", &dead.addr], 1),
        (&["frobnicate"], 2),
        (&["--server", "nonsense", "ls"], 2),
        (&["stat", "/nothing"], 3),
        (&["mkdir", "/a"], 4),
        (&["rm", "/a"], 5),
        (&["mkdir", "relative"], 5),
        (&["put", "/no/such/file", "/a/f"], 8),
        (&["--help"], 0),
        (&["--version"], 0),
    ] {
        let output = minfs(&server.addr, arguments);
        assert_eq!(code(&output), expected, "{arguments:?}: {output:?}");
        assert_eq!(
            !stderr(&output).is_empty(),
            expected > 1,
            "errors, and only they, are on stderr: {arguments:?}: {output:?}"
        );
    }
    let help = minfs(&server.addr, &["--help"]);
    for line in ["0  done", "6  unavailable", "9  any other"] {
        assert!(stdout(&help).contains(line), "{}", stdout(&help));
    }
}

#[test]
fn a_capital_m_in_a_duration_is_refused_as_ambiguous() {
    let server = Cluster::shared();
    let dir = tempfile::tempdir().unwrap();
    for duration in ["30M", "1h30M", "30M 5s", "1.5 M"] {
        for before in [
            &["ls", "--at"][..],
            &["snapshot", "create", "s", "--at"],
            &["ls", "--timeout"],
            &["token", "narrow", "--for"],
            &["node", "maintenance", "d1", "--for"],
            &["security", "issue", "user", "anna", "--valid"],
        ] {
            let mut command = command(&server.addr, before);
            let output = command.arg(duration).current_dir(&dir).output().unwrap();
            assert_eq!(code(&output), 2, "{before:?} {duration}: {output:?}");
            assert!(stderr(&output).contains("ambiguous"), "{before:?}: {output:?}");
        }
    }
    assert_eq!(code(&minfs(&server.addr, &["ls", "--at", "30M ago"])), 2);
    for duration in ["30m", "2months", "1month 30min"] {
        assert_eq!(
            code(&minfs(&server.addr, &["ls", "--timeout", duration])),
            0,
            "{duration}"
        );
    }
}

#[test]
fn a_failed_and_an_unknown_result_have_different_exit_codes() {
    let server = testing::Cluster::default().serve();
    let create = ["--timeout", "2s", "touch", "/f"];
    server.fail_always(Fault::Unavailable { leader: None });
    assert_eq!(code(&minfs(&server.addr, &create)), 6);
    server.fail_always(Fault::Lost);
    assert_eq!(code(&minfs(&server.addr, &create)), 7);
    server.fail_always(Fault::Broken);
    assert_eq!(code(&minfs(&server.addr, &create)), 9);
    let dead = DeadAddress::new();
    let output = minfs(&server.addr, &[&["--server", &dead.addr], &create[..]].concat());
    assert_eq!(code(&output), 6);
    assert!(stderr(&output).contains(&dead.addr), "{}", stderr(&output));
}

#[test]
fn with_json_every_output_is_json_including_errors() {
    let server = Cluster::shared();
    let tree = tempfile::tempdir().unwrap();
    let tree = tree.path().to_str().unwrap();
    for arguments in [
        &["mkdir", "/a", "--json"][..],
        &["--json", "touch", "/a/f"],
        &["--json", "ls", "-lR", "/"],
        &["--json", "stat", "/a"],
        &["--json", "sync", tree, "minfs:/m"],
        &["--json", "rm", "-r", "/a"],
        &["--json", "cluster"],
        &["--json", "leader"],
        &["--json", "stat", "/nothing"],
        &["--json", "frobnicate"],
        &["--json", "--timeout", "soon", "ls"],
    ] {
        let output = minfs(&server.addr, arguments);
        let document: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{arguments:?}: {error}: {output:?}"));
        assert_eq!(
            document["error"].is_object(),
            code(&output) > 1,
            "{arguments:?}: {document}"
        );
        assert_eq!(stderr(&output), "", "{arguments:?}");
    }
}

#[test]
fn a_closed_pipe_ends_the_command_without_an_error() {
    let server = Cluster::shared();
    // More than a pipe holds.
    server.put("/d", Kind::Directory);
    server.change(Vec::from_iter(
        (0..1000).map(|i| create(&format!("/d/{i:0250}"), Kind::File)),
    ));
    let mut child = command(&server.addr, &["ls", "/d"]).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((code(&output), stderr(&output)), (0, ""));
}

#[test]
fn put_and_get_work_and_stdout_contains_only_the_result() {
    let server = Cluster::shared();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_string();
    let content: Vec<u8> = (0..9_000_000u32)
        .map(|i| (i.wrapping_mul(i) >> 7) as u8)
        .collect();
    std::fs::write(path("f"), &content).unwrap();
    let output = minfs(&server.addr, &["put", &path("f"), "/f"]);
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    assert_eq!(stdout(&output).lines().count(), 1);
    let output = minfs(&server.addr, &["get", "/f", &path("g")]);
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    assert!(std::fs::read(path("g")).unwrap() == content);
    let output = minfs(&server.addr, &["cat", "/f"]);
    assert!(output.stdout == content, "every byte as it is");
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    let output = minfs(&server.addr, &["put", "-n", &path("g"), "/f"]);
    assert_eq!(code(&output), 4);
    let output = minfs(&server.addr, &["get", "/f", &path("no/f")]);
    assert_eq!(code(&output), 8);
    server.set_md5("/f", "00000000000000000000000000000000");
    let output = minfs(&server.addr, &["get", "/f", &path("g")]);
    assert_eq!(code(&output), 10);
    assert!(
        stderr(&output).contains("/f: damaged: MD5 "),
        "{}",
        stderr(&output)
    );
}

#[test]
fn an_interrupted_get_leaves_no_file() {
    let cluster = testing::Cluster::default();
    let server = cluster.serve();
    let data = DataServer::start_for(&cluster, 3);
    let directory = tempfile::tempdir().unwrap();
    // It is there already, so the temporary file has a name. A smaller one is read before that is made.
    let local = directory.path().join("f");
    std::fs::write(&local, vec![7; 300_000]).unwrap();
    assert_eq!(
        code(&minfs(&server.addr, &["put", local.to_str().unwrap(), "/f"])),
        0
    );
    std::fs::write(&local, "old").unwrap();
    let names = || std::fs::read_dir(directory.path()).unwrap().count();
    for (signal, expected) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        for server in &data {
            server.fail_always(DataFault::Hang);
        }
        let child = command(&server.addr, &["get", "/f", directory.path().to_str().unwrap()])
            .spawn()
            .unwrap();
        let deadline = Instant::now() + Duration::from_mins(1);
        while names() == 1 {
            assert!(Instant::now() < deadline, "no temporary file");
            std::thread::sleep(Duration::from_millis(5));
        }
        kill_process(Pid::from_child(&child), signal).unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!((code(&output), stdout(&output)), (expected, ""));
        assert_eq!((names(), std::fs::read(&local).unwrap()), (1, b"old".to_vec()));
    }
}

#[test]
fn a_shell_reads_commands_from_a_pipe() {
    let server = Cluster::shared();
    let shell = |lines| shell(&server.addr, &[], lines);
    let output = shell("mkdir a\ncd a\ntouch 'b c'\nls\n");
    assert_eq!(
        (code(&output), stdout(&output), stderr(&output)),
        (0, "b c\n", "")
    );
    assert_eq!(stdout(&shell("cd a\r\nls\r\n")), "b c\n");
    let output = shell("mkdir 'never\n");
    assert_eq!(code(&output), 2);
    assert!(stderr(&output).contains("unclosed quote"), "{output:?}");
    let output = shell("ls a\nstat nothing\nmkdir never\n");
    assert_eq!((code(&output), stdout(&output)), (3, "b c\n"));
    assert_eq!(stderr(&output), "minfs: not found: /nothing\n");
    // No command may take the rest of the script for its input.
    for script in [
        "append - '/a/b c'\nmkdir never\n",
        "sync --exclude-from - minfs:/a minfs:/copy\nmkdir never\n",
    ] {
        let output = shell(script);
        assert_ne!(code(&output), 0, "{script}");
        assert!(
            stderr(&output).contains("the shell reads its commands"),
            "{output:?}"
        );
    }
    for line in [
        "put /dev/stdin /new",
        "append /dev/fd/0 '/a/b c'",
        "sync --exclude-from /dev/stdin minfs:/a minfs:/copy",
    ] {
        let output = shell(line);
        assert_ne!(code(&output), 0, "{line}");
        assert!(stderr(&output).contains("/dev/"), "{output:?}");
    }
    assert_eq!(server.paths(), ["/a", "/a/b c"]);
}
