//! Runs the command `minfs` as a process, as a user does.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use minfs_client::AttributeChange;

use super::cluster::Cluster;
use super::process::program;

/// The time limit for one command.
const PATIENCE: Duration = Duration::from_mins(2);

/// Builds a `minfs` command with these servers and arguments. The command does not inherit MinFS settings from the
/// test's environment.
pub fn minfs<A: AsRef<std::ffi::OsStr>>(servers: &str, arguments: &[A]) -> Command {
    let mut command = Command::new(program("minfs"));
    command.args(["--server", servers]).args(arguments);
    command
        .env_remove("MINFS_SERVER")
        .env_remove("MINFS_ETCD")
        .env_remove("RUST_LOG")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Waits until a command ends. Panics when it does not end in time. Do not use it for a command that prints more than
/// a pipe holds (64 KiB): the output is read only after the end.
pub fn ended(mut child: Child, what: &str) -> Output {
    let begun = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if begun.elapsed() > PATIENCE {
            let _ = child.kill();
            panic!("minfs hangs: {what}");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.wait_with_output().unwrap()
}

/// Runs a command and asserts that it succeeds. Returns its output.
#[track_caller]
pub fn done<A: AsRef<std::ffi::OsStr> + std::fmt::Debug>(servers: &str, arguments: &[A]) -> String {
    let what = format!("{arguments:?}");
    let output = ended(minfs(servers, arguments).spawn().unwrap(), &what);
    assert!(output.status.success(), "minfs {what}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Uploads a local file with `minfs put`, and asserts that the command succeeds.
#[track_caller]
pub fn put(servers: &str, local: &Path, remote: &str) {
    done(servers, &["put", local.to_str().unwrap(), remote]);
}

/// Runs `get REMOTE LOCAL` and returns the content of the file.
#[track_caller]
pub fn got(servers: &str, remote: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("got");
    done(servers, &["get", remote, local.to_str().unwrap()]);
    std::fs::read(local).unwrap()
}

/// Runs `minfs node` with `arguments`, without blocking the test's other tasks.
pub async fn node(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = minfs(&cluster.servers(), &["node"]);
    command.args(arguments);
    let what = format!("{arguments:?}");
    tokio::task::spawn_blocking(move || ended(command.spawn().unwrap(), &what))
        .await
        .unwrap()
}

/// Runs `minfs node` with `arguments`, asserts that it succeeds, and returns its stdout.
pub async fn succeeds(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = node(cluster, arguments).await;
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `minfs node` with `arguments`, and asserts that it exits with `code` and that its output contains `why`.
pub async fn refused(cluster: &Cluster, arguments: &[&str], code: i32, why: &str) {
    let output = node(cluster, arguments).await;
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
    assert!(said.contains(why), "{arguments:?}: {said}");
}

/// Sets one extended attribute.
pub fn extended(name: &str, value: Vec<u8>) -> AttributeChange {
    AttributeChange {
        set_extended: [(name.to_owned(), value)].into(),
        ..Default::default()
    }
}
