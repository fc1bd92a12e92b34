//! Tests the commands `sync`, `cp`, `put` and `get` with real servers and a real local file system.
//!
//! Begin with this file, which contains the helpers that run the commands.
//!
//! - `against_rsync` copies random trees, and compares the result with the result of `rsync -a --delete`.
//! - `links` checks that links never cause a change outside the destination.
//! - `modes` checks permission bits and owners.
//! - `rights` copies as a user who may not create snapshots.
//! - `tree` represents directory trees as values that tests can compare.

mod against_rsync;
mod links;
mod modes;
mod rights;
mod tree;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use tempfile::TempDir;

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, Turn, shared_turn};
use crate::support::minfs::ended;
use crate::support::process::program;

/// The user and group `nobody`.
const NOBODY: u32 = 65534;

/// Who runs a command. If the test does not run as root, both are the test's user.
#[derive(Debug, Clone, Copy, PartialEq)]
enum User {
    Root,
    Ordinary,
}

impl User {
    fn is_root(self) -> bool {
        self == User::Root && rustix::process::geteuid().is_root()
    }

    /// The user and the group.
    fn ids(self) -> (u32, u32) {
        if self == User::Ordinary && User::Root.is_root() {
            (NOBODY, NOBODY)
        } else {
            (
                rustix::process::geteuid().as_raw(),
                rustix::process::getegid().as_raw(),
            )
        }
    }

    fn command(self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.uid(self.ids().0).gid(self.ids().1);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }
}

/// A cluster, and a local directory in which everybody may write. The cluster has a directory with the same path, so that an
/// absolute link means the same on both sides.
struct Scene {
    cluster: Cluster,
    files: Files,
    /// An ordinary user may have no access to the directory of the build.
    program: File,
    top: TempDir,
    _data: DataServers,
    _turn: Turn,
}

impl Scene {
    async fn start() -> Self {
        let turn = shared_turn();
        let top = TempDir::new().unwrap();
        tree::chmod(top.path(), 0o777);
        let cluster = Cluster::formed(Setup::unreplicated()).await;
        let data = DataServers::started(&cluster, 1).await;
        let client = cluster.any_client().await;
        client
            .create_with_parents(top.path().to_str().unwrap())
            .await
            .unwrap();
        Scene {
            cluster,
            files: Files::new(client, TransferOptions::default()),
            program: File::open(program("minfs")).unwrap(),
            top,
            _data: data,
            _turn: turn,
        }
    }

    fn client(&self) -> &Client {
        self.files.client()
    }

    fn local(&self, name: &str) -> PathBuf {
        self.top.path().join(name)
    }

    /// Returns the cluster path for `name`. It is spelled exactly like the absolute local path for `name`.
    fn remote(&self, name: &str) -> String {
        self.local(name).to_str().unwrap().to_owned()
    }

    /// The command `minfs` in the local directory. In its words, `@a` is the cluster path of `a`, and `:a` the same with `minfs:`.
    fn command(&self, user: User, line: &str) -> Command {
        let words = line.split(' ').map(|word| match word.split_at(1) {
            ("@", name) => self.remote(name).into(),
            (":", name) => format!("minfs:{}", self.remote(name)).into(),
            _ => OsString::from(word),
        });
        let mut command = user.command(format!("/proc/self/fd/{}", self.program.as_raw_fd()));
        command.env_clear().current_dir(self.top.path());
        command.args(["--server", &self.cluster.servers()]).args(words);
        command
    }

    /// Runs `minfs` with the arguments in `line`, without blocking the test's other tasks.
    async fn run(&self, user: User, line: &str) -> Output {
        let mut command = self.command(user, line);
        let what = line.to_owned();
        let run = tokio::task::spawn_blocking(move || ended(command.spawn().unwrap(), &what));
        run.await.unwrap()
    }

    /// Runs `minfs` with the arguments in `line`, asserts that it succeeds, and returns its output.
    async fn done(&self, user: User, line: &str) -> String {
        let output = self.run(user, line).await;
        assert!(
            output.status.success(),
            "{} {user:?}: minfs {line}: {output:?}",
            self.top.path().display()
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a shell script in the local directory, and returns its output.
    fn shell(&self, user: User, script: &str) -> String {
        let mut shell = user.command("sh");
        let output = shell
            .args(["-euc", script])
            .current_dir(self.top.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The tree at `name`; with `:name`, in the cluster.
    async fn tree(&self, name: &str) -> tree::Tree {
        match name.strip_prefix(':') {
            Some(name) => tree::read_remote(&self.files, &self.remote(name)).await,
            None => tree::read_local(&self.local(name)),
        }
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        unlock(self.top.path());
    }
}

/// Lets the test's user delete a tree.
fn unlock(top: &Path) {
    let _ = Command::new("chmod").args(["-R", "u+rwX"]).arg(top).status();
}
