//! Tests of the `minfs` command as a process: exit codes, stdout and stderr, as a script sees them. The servers run
//! in the test's own memory.

#![allow(clippy::unwrap_used)]

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use minfs_client::testing::{Cluster, DataFault, DataServer, DeadAddress, Fault, Server};
use minfs_proto::dfs::{FileType, MetaServerMsg};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The command, without the environment variables of the test run.
fn command(server: &Server, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_minfs"));
    command
        .args(arguments)
        .env("MINFS_SERVER", &server.addr)
        .env_remove("MINFS_ETCD")
        .env_remove("RUST_LOG");
    command
}

fn minfs(server: &Server, arguments: &[&str]) -> Output {
    command(server, arguments).output().unwrap()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn stdout(output: &Output) -> &str {
    std::str::from_utf8(&output.stdout).unwrap()
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

#[test]
fn exit_codes_match_the_help_text() {
    let server = Cluster::default().serve();
    let tree = tempfile::tempdir().unwrap();
    std::fs::write(tree.path().join("f"), b"").unwrap();
    let tree = tree.path().to_str().unwrap();
    for (arguments, expected) in [
        (&["mkdir", "/a"][..], 0),
        (&["diff", tree, "/a"], 1),
        (&["mirror", tree, "/a"], 0),
        (&["diff", tree, "/a"], 0),
        (&["frobnicate"], 2),
        (&["--server", "nonsense", "ls"], 2),
        (&["stat", "/nothing"], 3),
        (&["mkdir", "/a"], 4),
        (&["rm", "/a"], 5),
        (&["mkdir", "relative"], 5),
        (&["mirror", "/no/such/directory", "/a"], 8),
        (&["--help"], 0),
        (&["--version"], 0),
    ] {
        let output = minfs(&server, arguments);
        assert_eq!(code(&output), expected, "{arguments:?}: {output:?}");
        let told = stderr(&output).lines().any(|line| !line.contains("names only"));
        assert_eq!(
            told,
            expected > 1,
            "errors, and only they, are on stderr: {arguments:?}: {output:?}"
        );
    }
    let help = minfs(&server, &["--help"]);
    for line in ["0  done", "6  unavailable", "9  any other"] {
        assert!(stdout(&help).contains(line), "{}", stdout(&help));
    }
}

#[test]
fn mirror_and_diff_say_that_they_look_at_names_only_and_are_not_advertised() {
    let server = Cluster::default().serve();
    let tree = tempfile::tempdir().unwrap();
    let help = minfs(&server, &["--help"]);
    for name in ["mirror", "diff"] {
        let output = minfs(&server, &[name, tree.path().to_str().unwrap(), "/a"]);
        assert_eq!(code(&output), 0, "{output:?}");
        assert!(stderr(&output).contains("names only"), "{output:?}");
        assert!(!stdout(&help).split_whitespace().any(|word| word == name));
        assert!(stdout(&minfs(&server, &[name, "--help"])).contains("<LOCAL> <REMOTE>"));
    }
}

#[test]
fn a_capital_m_in_a_duration_is_refused_as_ambiguous() {
    let server = Cluster::default().serve();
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
            let mut command = command(&server, before);
            let output = command.arg(duration).current_dir(&dir).output().unwrap();
            assert_eq!(code(&output), 2, "{before:?} {duration}: {output:?}");
            assert!(stderr(&output).contains("ambiguous"), "{before:?}: {output:?}");
        }
    }
    assert_eq!(code(&minfs(&server, &["ls", "--at", "30M ago"])), 2);
    for duration in ["30m", "2months", "1month 30min"] {
        assert_eq!(
            code(&minfs(&server, &["ls", "--timeout", duration])),
            0,
            "{duration}"
        );
    }
}

#[test]
fn a_failed_and_an_unknown_result_have_different_exit_codes() {
    let server = Cluster::default().serve();
    let create = ["--timeout", "2s", "touch", "/f"];
    server.fail_always(Fault::Unavailable { leader: None });
    assert_eq!(code(&minfs(&server, &create)), 6);
    server.fail_always(Fault::Lost);
    assert_eq!(code(&minfs(&server, &create)), 7);
    server.fail_always(Fault::Broken);
    assert_eq!(code(&minfs(&server, &create)), 9);
    let dead = DeadAddress::new();
    let output = minfs(&server, &[&["--server", &dead.addr], &create[..]].concat());
    assert_eq!(code(&output), 6);
    assert!(stderr(&output).contains(&dead.addr), "{}", stderr(&output));
}

#[test]
fn with_json_every_output_is_json_including_errors() {
    let cluster = Cluster::default();
    let server = cluster.serve();
    cluster.state().leader = Some(MetaServerMsg {
        host: "meta".into(),
        port: 1,
    });
    let tree = tempfile::tempdir().unwrap();
    let tree = tree.path().to_str().unwrap();
    for arguments in [
        &["mkdir", "/a", "--json"][..],
        &["--json", "touch", "/a/f"],
        &["--json", "ls", "-lR", "/"],
        &["--json", "stat", "/a"],
        &["--json", "mirror", tree, "/m"],
        &["--json", "diff", tree, "/a"],
        &["--json", "rm", "-r", "/a"],
        &["--json", "cluster"],
        &["--json", "leader"],
        &["--json", "stat", "/nothing"],
        &["--json", "frobnicate"],
        &["--json", "--timeout", "soon", "ls"],
    ] {
        let output = minfs(&server, arguments);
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
    let cluster = Cluster::default();
    let server = cluster.serve();
    for i in 0..3000 {
        cluster.put(&format!("/{i:0100}"), FileType::File);
    }
    let mut child = command(&server, &["ls"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((code(&output), stderr(&output)), (0, ""));
}

#[test]
fn put_and_get_work_and_stdout_contains_only_the_result() {
    let cluster = Cluster::default();
    let (server, _data) = (cluster.serve(), DataServer::start_for(&cluster, 3));
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_string();
    let content: Vec<u8> = (0..9_000_000u32)
        .map(|i| (i.wrapping_mul(i) >> 7) as u8)
        .collect();
    std::fs::write(path("f"), &content).unwrap();
    let output = minfs(&server, &["put", &path("f"), "/f"]);
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    assert_eq!(stdout(&output).lines().count(), 1);
    let output = minfs(&server, &["get", "/f", &path("g")]);
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    assert!(std::fs::read(path("g")).unwrap() == content);
    let output = minfs(&server, &["cat", "/f"]);
    assert!(output.stdout == content, "every byte as it is");
    assert_eq!((code(&output), stderr(&output)), (0, ""));
    let output = minfs(&server, &["put", "-n", &path("g"), "/f"]);
    assert_eq!(code(&output), 4);
    let output = minfs(&server, &["get", "/f", &path("no/f")]);
    assert_eq!(code(&output), 8);
    cluster.set_size("/f", 9_000_000, "00000000000000000000000000000000");
    let output = minfs(&server, &["get", "/f", &path("g")]);
    assert_eq!(code(&output), 10);
    assert!(
        stderr(&output).contains("/f: damaged: MD5 "),
        "{}",
        stderr(&output)
    );
}

#[test]
fn an_interrupted_get_leaves_no_file() {
    let cluster = Cluster::default();
    let (server, data) = (cluster.serve(), DataServer::start_for(&cluster, 3));
    let directory = tempfile::tempdir().unwrap();
    // It is there already, so the temporary file has a name. A smaller one is read before that is made.
    let local = directory.path().join("f");
    std::fs::write(&local, vec![7; 300_000]).unwrap();
    assert_eq!(code(&minfs(&server, &["put", local.to_str().unwrap(), "/f"])), 0);
    std::fs::write(&local, "old").unwrap();
    let names = || std::fs::read_dir(directory.path()).unwrap().count();
    for (signal, expected) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        for server in &data {
            server.fail_always(DataFault::Hang);
        }
        let child = command(&server, &["get", "/f", directory.path().to_str().unwrap()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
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
    let cluster = Cluster::default();
    let server = cluster.serve();
    let shell = |lines: &str| {
        let mut child = command(&server, &["shell"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    };
    let output = shell("mkdir a\ncd a\ntouch 'b c'\nls\n");
    assert_eq!(
        (code(&output), stdout(&output), stderr(&output)),
        (0, "b c\n", "")
    );
    let output = shell("ls a\nstat nothing\nmkdir never\n");
    assert_eq!((code(&output), stdout(&output)), (3, "b c\n"));
    assert_eq!(stderr(&output), "minfs: not found: /nothing\n");
    assert_eq!(cluster.paths(), ["/a", "/a/b c"]);
}
