//! `diff`: compares the names and types of a local tree and a remote tree.
//!
//! A directory that exists on one side only is still read, so that every missing name is printed. Entries
//! that `mirror` skips are not compared, so there are no differences after a mirror.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use futures::TryStreamExt;
use minfs_client::tree::walk;
use minfs_client::{Client, Node};
use serde::Serialize;
use serde_json::json;

use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::glob::leads_nowhere;
use crate::shared::local::{self, Kind, Listing, Skipped};
use crate::shared::options::Jobs;
use crate::shared::output::{Output, join, printable};

/// One difference between the local tree and the tree in the cluster. `path` is relative to the roots of the trees.
#[derive(Debug, Serialize)]
struct Difference {
    path: String,
    kind: Side,
    #[serde(skip_serializing_if = "Option::is_none")]
    local: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Side {
    OnlyLocal,
    OnlyRemote,
    KindDiffers,
}

impl Side {
    fn mark(self) -> char {
        match self {
            Side::OnlyLocal => '<',
            Side::OnlyRemote => '>',
            Side::KindDiffers => '!',
        }
    }
}

/// A directory to compare: its path relative to the roots, and the sides on which it exists.
#[derive(Debug)]
struct Location {
    path: String,
    here: bool,
    there: bool,
}

/// The result of comparing one local directory with its counterpart in the cluster.
#[derive(Default)]
struct Compared {
    names: u64,
    differences: Vec<Difference>,
    skipped: Skipped,
}

/// Compare names and types of a local tree and a tree in the cluster
///
/// Prints one line per difference: `< path` exists only locally, `> path` exists only in the cluster, `!
/// path` has different types. Entries that mirror skips are not compared. With exactly one address in
/// --server, only this MetaServer is asked. The exit code is 1 if there are differences.
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Diff {
    #[command(flatten)]
    jobs: Jobs,
    /// Local directory
    local: PathBuf,
    /// Absolute path of a directory
    pub(crate) remote: String,
}

impl Diff {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        out.remark("diff compares names only, not content: `minfs sync --dry-run --checksum` does");
        let (local, remote, jobs) = (self.local.as_path(), self.remote.as_str(), self.jobs.get());
        local::require_directory(local).await?;
        let visit = |location| compare_directory(client, local, remote, location);
        let root = Location {
            path: String::new(),
            here: true,
            there: true,
        };
        let mut found = 0;
        let mut names = 0;
        let mut all = Vec::new();
        let mut skipped = Skipped::default();
        let mut directories = walk(root, jobs, visit);
        while let Some(compared) = directories.try_next().await? {
            names += compared.names;
            found += compared.differences.len();
            skipped.add(compared.skipped);
            if out.json() {
                all.extend(compared.differences);
            } else {
                for Difference { path, kind, .. } in compared.differences {
                    out.line(format!("{} {}", kind.mark(), printable(&path)));
                }
            }
            if out.closed() {
                break;
            }
        }
        if out.json() {
            out.document(&json!({"differences": all, "compared": names, "skipped": skipped}));
        } else if let Some(skipped) = skipped.sentence() {
            out.remark(skipped);
        }
        Ok(if found == 0 { Exit::Ok } else { Exit::Differences })
    }
}

async fn compare_directory(
    client: &Client,
    local: &Path,
    remote: &str,
    location: Location,
) -> Result<(Compared, Vec<Location>), Failure> {
    let Location { path, here, there } = location;
    let (here, there) = tokio::join!(
        async {
            if here {
                list_local(local, &path).await
            } else {
                Ok(Listing::default())
            }
        },
        async {
            if there {
                list_remote(client, remote, &path).await
            } else {
                Ok(Vec::new())
            }
        },
    );
    Ok(compare(&path, here?, there?))
}

async fn list_local(root: &Path, path: &str) -> Result<Listing, Failure> {
    let directory: PathBuf = if path.is_empty() {
        root.to_path_buf()
    } else {
        root.join(path)
    };
    let listing = local::read_directory(directory.clone()).await;
    listing.map_err(|source| local_failure(directory, source))
}

async fn list_remote(client: &Client, root: &str, path: &str) -> Result<Vec<Node>, Failure> {
    let directory = if path.is_empty() {
        root.to_string()
    } else {
        join(root, path)
    };
    let nodes = match client.list(&directory).await {
        // The directory was deleted after its parent was listed.
        Err(error) if leads_nowhere(&error) && !path.is_empty() => Vec::new(),
        nodes => nodes?,
    };
    Ok(nodes)
}

/// Compares the two listings of the directory at `path`.
fn compare(path: &str, here: Listing, there: Vec<Node>) -> (Compared, Vec<Location>) {
    let mut compared = Compared::default();
    compared.skipped.non_utf8_names = here.non_utf8;
    let mut below = Vec::new();
    let mut kinds = BTreeMap::new();
    for (name, kind) in here.entries {
        kinds.insert(name, (Some(kind), None));
    }
    for node in there {
        let kind = Kind::of_node(&node);
        kinds.entry(node.name).or_default().1 = Some(kind);
    }
    for (name, (local, remote)) in kinds {
        compared.names += 1;
        let path = if path.is_empty() {
            name
        } else {
            format!("{path}/{name}")
        };
        let location = Location {
            path: path.clone(),
            here: local == Some(Kind::Directory),
            there: remote == Some(Kind::Directory),
        };
        if location.here || location.there {
            below.push(location);
        }
        let side = match (local, remote) {
            (Some(kind @ (Kind::Symlink | Kind::Special)), None) => {
                compared.skipped.count(kind);
                compared.names -= 1;
                continue;
            }
            (Some(local), Some(remote)) if local == remote => continue,
            (Some(_), Some(_)) => Side::KindDiffers,
            (Some(_), None) => Side::OnlyLocal,
            (None, _) => Side::OnlyRemote,
        };
        let (local, remote) = (local.map(Kind::name), remote.map(Kind::name));
        compared.differences.push(Difference {
            path,
            kind: side,
            local,
            remote,
        });
    }
    (compared, below)
}
