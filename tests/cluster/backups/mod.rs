//! Tests backups that include the content of files. Backups of only the metadata are tested in `recovery`.
//!
//! Begin with `everything`, which checks that a backup is complete. `places` tests backup locations, `damage` tests
//! damaged clusters and damaged backups, and `drill` restores after the loss of a whole site.
//! `defaults` tests what a user gets who gives no option. `revocations` tests who has access after a restore, and
//! `second_site` tests what is known about a follower's copy.

mod damage;
mod defaults;
mod drill;
mod everything;
mod places;
mod revocations;
mod second_site;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::support::blocks::content;
use crate::support::minfs::minfs;

/// An address without a server, for commands that must need none.
const NO_CLUSTER: &str = "127.0.0.1:1";

/// The checksums of files by their paths.
type Tree = BTreeMap<String, u64>;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// All files below a directory.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    // A backup may be under way.
    let entries = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut files: Vec<_> = entries
        .flat_map(|path| {
            if path.is_dir() {
                files_in(&path)
            } else {
                vec![path]
            }
        })
        .collect();
    files.sort();
    files
}

fn tree_of(dir: &Path) -> Tree {
    let entry = |file: PathBuf| {
        (
            text(file.strip_prefix(dir).unwrap()).to_owned(),
            xxh3_64(&fs::read(&file).unwrap()),
        )
    };
    files_in(dir).into_iter().map(entry).collect()
}

/// Makes files of these sizes, a hundred in each folder.
fn make_tree(dir: &Path, seed: u64, sizes: impl IntoIterator<Item = usize>) -> Tree {
    for (n, size) in sizes.into_iter().enumerate() {
        let folder = dir.join((n / 100).to_string());
        fs::create_dir_all(&folder).unwrap();
        fs::write(
            folder.join(format!("file-{n}")),
            content(seed << 32 | n as u64, size),
        )
        .unwrap();
    }
    tree_of(dir)
}

/// The bundles in a place, the oldest first.
fn bundles(place: &Path) -> Vec<PathBuf> {
    let is_bundle = |file: &PathBuf| text(file.file_name().unwrap().as_ref()).parse::<u32>().is_ok();
    files_in(&place.join("content"))
        .into_iter()
        .filter(is_bundle)
        .collect()
}

fn size_of(dir: &Path) -> u64 {
    files_in(dir)
        .iter()
        .map(|file| file.metadata().unwrap().len())
        .sum()
}

/// Runs the command `minfs` as one user.
#[derive(Clone)]
struct Operator {
    servers: String,
    environment: Vec<(&'static str, String)>,
}

impl Operator {
    fn of(servers: &str) -> Operator {
        let servers = servers.to_owned();
        let environment = Vec::new();
        Operator { servers, environment }
    }

    fn with(mut self, name: &'static str, value: &Path) -> Operator {
        self.environment.push((name, text(value).to_owned()));
        self
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = minfs(&self.servers, arguments);
        command.envs(self.environment.clone());
        command
    }

    /// Checks the exit code. Returns the output, and then the errors.
    #[track_caller]
    fn ends(&self, code: i32, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
        said
    }

    /// Checks the exit code, and that the command has said this.
    #[track_caller]
    fn says(&self, code: i32, words: &str, arguments: &[&str]) {
        let said = self.ends(code, arguments);
        assert!(said.contains(words), "{arguments:?}: {said}");
    }

    #[track_caller]
    fn json(&self, code: i32, arguments: &[&str]) -> Value {
        let said = self.ends(code, &[arguments, &["--json"]].concat());
        serde_json::Deserializer::from_str(&said)
            .into_iter()
            .next()
            .unwrap()
            .unwrap()
    }

    /// Makes a backup. Returns its path, and the bytes that it has copied.
    #[track_caller]
    fn back_up(&self, place: &str) -> (String, u64) {
        let made = self.json(0, &["backup", "create", place]);
        let name = made["name"].as_str().unwrap();
        (
            format!("{place}/{name}"),
            made["content"]["copied_bytes"].as_u64().unwrap(),
        )
    }

    /// The paths of the backups, the oldest first.
    #[track_caller]
    fn list(&self, place: &str) -> Vec<String> {
        let listed = self.json(0, &["backup", "list", place]);
        let backups = listed["backups"].as_array().unwrap().iter();
        backups
            .map(|backup| format!("{place}/{}", backup["name"].as_str().unwrap()))
            .collect()
    }

    /// The files below a directory of a backup.
    #[track_caller]
    fn extracted(&self, code: i32, backup: &str, path: &str) -> Tree {
        let to = TempDir::new().unwrap();
        let alone = Operator {
            servers: NO_CLUSTER.to_owned(),
            ..self.clone()
        };
        alone.ends(code, &["backup", "extract", backup, path, text(to.path())]);
        tree_of(to.path())
    }

    /// The files below a directory of the cluster.
    #[track_caller]
    fn tree(&self, path: &str) -> Tree {
        let to = TempDir::new().unwrap();
        self.ends(0, &["sync", &format!("minfs:{path}"), text(to.path())]);
        tree_of(to.path())
    }

    /// Puts new files of these sizes into a directory of the cluster.
    #[track_caller]
    fn put(&self, path: &str, seed: u64, sizes: impl IntoIterator<Item = usize>) -> Tree {
        let from = TempDir::new().unwrap();
        let tree = make_tree(from.path(), seed, sizes);
        self.ends(0, &["sync", text(from.path()), &format!("minfs:{path}")]);
        tree
    }
}
