//! Tests the subcommands of `minfs`: their output, their effects and their exit codes.
//!
//! Begin with `TestEnv` in this file, which the tests share, and then read `paths` for the simplest commands. Each
//! module covers a group of related commands.

mod copy;
mod edit;
mod filters;
mod find;
mod habits;
mod migrate;
mod names;
mod past;
mod paths;
mod shell;
mod sync;
mod transfer;
mod undo;
mod users;

use std::fs;
use std::path::Path;

use clap::Parser;
use futures::future::LocalBoxFuture;
use minfs_cli::{Arguments, Environment, Exit, Output, run};
use minfs_client::testing::local::{LocalFiles, Sink};
use minfs_client::{Client, Kind, Options};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::servers::{Cluster, connect, create, file};

/// Runs a command. Returns its exit code and its output.
fn execute(server: &str, arguments: Arguments) -> LocalBoxFuture<'static, (Exit, String)> {
    let environment = Environment {
        server: Some(server.to_owned()),
        ..Environment::default()
    };
    Box::pin(async move {
        let sink = Sink::default();
        let exit = run(arguments, &environment, &mut Output::new(Box::new(sink.clone()))).await;
        (exit, sink.text())
    })
}

fn parse(arguments: &[&str]) -> Result<Arguments, clap::Error> {
    Arguments::try_parse_from([&["minfs"], arguments].concat())
}

/// Servers and a local directory.
struct TestEnv {
    cluster: Cluster,
    root: TempDir,
}

impl TestEnv {
    fn new() -> Self {
        Self::of(Cluster::shared())
    }

    /// With servers that have no past and no users.
    fn unused() -> Self {
        Self::of(Cluster::own(|_| ()))
    }

    fn of(cluster: Cluster) -> Self {
        let root = TempDir::new().unwrap();
        TestEnv { cluster, root }
    }

    async fn client(&self) -> Client {
        connect(&self.cluster.addr, Options::default()).await
    }

    /// Replaces everything in the cluster by these files with their contents. A path that ends with a slash is a directory.
    fn begin_with(&self, files: &[(&str, &str)]) {
        self.cluster.clear();
        let mut operations = Vec::new();
        let mut directories = Vec::new();
        for (path, content) in files {
            for directory in path.match_indices('/').map(|(end, _)| &path[..end]) {
                if !directories.contains(&directory) {
                    directories.push(directory);
                    operations.push(create(&format!("/{directory}"), Kind::Directory));
                }
            }
            if !path.ends_with('/') {
                operations.push(file(&format!("/{path}"), content.as_bytes(), ""));
            }
        }
        self.cluster.change(operations);
    }

    /// A time after all changes so far and before all later ones, for `--at`.
    async fn now(&self) -> String {
        let now = chrono::Utc::now();
        while chrono::Utc::now().timestamp_millis() == now.timestamp_millis() {
            tokio::task::yield_now().await;
        }
        now.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
    }

    async fn minfs(&self, arguments: &[&str]) -> (Exit, String) {
        execute(&self.cluster.addr, parse(arguments).unwrap()).await
    }

    async fn json(&self, arguments: &[&str]) -> (Exit, Value) {
        let (exit, printed) = self.minfs(&[&["--json"], arguments].concat()).await;
        (exit, serde_json::from_str(&printed).expect("one JSON document"))
    }

    /// Asserts that a command with `--json` fails with this exit code and kind of error, and with a message.
    async fn fails(&self, arguments: &[&str], exit: Exit, kind: &str) {
        let (code, document) = self.json(arguments).await;
        let error = &document["error"];
        assert_eq!((code, &error["kind"]), (exit, &kind.into()), "{arguments:?}");
        assert!(error["message"].is_string(), "{arguments:?}");
    }

    /// The content of a remote file.
    async fn cat(&self, path: &str) -> String {
        let (exit, printed) = self.minfs(&["cat", path]).await;
        assert_eq!(exit, Exit::Ok, "{path}");
        printed
    }
}

impl LocalFiles for TestEnv {
    fn directory(&self) -> &Path {
        self.root.path()
    }
}

fn lines(printed: &str) -> Vec<&str> {
    printed.lines().collect()
}

fn local(root: &TempDir) -> &str {
    root.path().to_str().unwrap()
}

/// The paths below `root`, relative to it, in byte order.
fn image(cluster: &Cluster, root: &str) -> Vec<String> {
    cluster.tree(root).into_iter().map(|(path, _)| path).collect()
}
