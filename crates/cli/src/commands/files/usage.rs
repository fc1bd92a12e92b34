//! `du`, `df`, `quota`: how much space files take, and how much there is.

use clap::Args;
use futures::TryStreamExt;
use minfs_client::proto::errors::refusals;
use minfs_client::{Client, Error, Kind, Moment, Node, Quota};
use minfs_daemon::settings::values::parse_bytes;
use serde_json::json;

use crate::commands::storage::erasure;
use crate::shared::arguments::glob;
use crate::shared::arguments::moment::At;
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::tree::pages_below;
use crate::shared::terminal::output::{Output, Units, join, printable, quota_document, time};

/// Show the size of directories in bytes
///
/// The servers maintain the total size of every directory, so `du -s` answers immediately, however large the directory
/// is. With --at, the command has to list the whole tree and add up the sizes.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Du {
    /// Print only the total of each path, not of the directories below it
    #[arg(short, long)]
    summarize: bool,
    /// Also show what only the history and the snapshots hold, and the noncurrent S3 versions. The columns are live, past
    /// and versioned bytes. The servers read the whole history for this
    #[arg(long, conflicts_with = "at")]
    history: bool,
    #[command(flatten)]
    units: Units,
    #[command(flatten)]
    at: At,
    /// Absolute paths [default: /]
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

/// The total of one path.
struct Total {
    path: String,
    bytes: u64,
    /// The number of files, directories and links below the path.
    files: u64,
    inode: u64,
    version_bytes: u64,
}

impl Total {
    fn of(path: String, node: &Node) -> Self {
        Total {
            path,
            bytes: node.size,
            files: node.files,
            inode: node.inode,
            version_bytes: node.version_bytes,
        }
    }
}

impl Du {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let paths = glob::expand_or_root(&client, &self.paths).await?;
        let mut documents = Vec::new();
        for path in paths {
            let node = client.stat_link(&path).await?;
            let mut totals = Vec::new();
            if node.kind() == Kind::Directory && (self.at.is_given() || !self.summarize) {
                totals = self.walk(&client, &path).await?;
            }
            if node.kind() != Kind::Directory || !self.at.is_given() {
                totals.push(Total::of(path.clone(), &node));
            }
            let past = if self.history {
                Some(client.history_bytes(&path).await?)
            } else {
                None
            };
            for total in totals {
                let Total {
                    path, bytes, files, ..
                } = &total;
                let mut document = json!({"path": path, "bytes": bytes, "files": files});
                let mut columns = vec![*bytes];
                if let Some(past) = &past {
                    let past_bytes = past.get(&total.inode).copied().unwrap_or(0);
                    document["past_bytes"] = json!(past_bytes);
                    document["version_bytes"] = json!(total.version_bytes);
                    columns.extend([past_bytes, total.version_bytes]);
                }
                if out.json() {
                    documents.push(document);
                } else {
                    let sizes =
                        Vec::from_iter(columns.iter().map(|it| format!("{:<7}", self.units.show(*it))));
                    out.line(printable(&format!("{} {path}", sizes.join(" "))));
                }
            }
        }
        out.if_json(&json!({"totals": documents}));
        Ok(Exit::Ok)
    }

    /// Walks the tree at `path`. Without `--at`, returns the total of each subdirectory, as the servers maintain it.
    /// With `--at`, returns a single total for `path`, added up from its files.
    async fn walk(&self, client: &Client, path: &str) -> Result<Vec<Total>, Failure> {
        let mut tree = pages_below(client, path);
        let mut totals = Vec::new();
        let mut whole = Total::of(path.to_owned(), &Node::default());
        while let Some((directory, nodes)) = tree.try_next().await? {
            for node in nodes {
                whole.files += 1;
                if node.kind() != Kind::Directory {
                    whole.bytes += node.size;
                } else if !self.at.is_given() {
                    totals.push(Total::of(join(&directory, &node.name), &node));
                }
            }
        }
        if self.at.is_given() {
            totals.push(whole);
        }
        Ok(totals)
    }
}

/// Show the total, used and free space of the cluster
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Df {
    #[command(flatten)]
    units: Units,
}

impl Df {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let (cluster, root, past) =
            futures::try_join!(client.cluster_info(), client.stat("/"), client.snapshots())?;
        let servers = cluster.data_server;
        let bytes = |mib: i32| u64::try_from(mib).unwrap_or(0) << 20;
        let capacity: u64 = servers.iter().map(|server| bytes(server.capacity)).sum();
        let used: u64 = servers.iter().map(|server| bytes(server.use_capacity)).sum();
        let free = capacity.saturating_sub(used);
        let horizon = Moment::of_change(past.horizon).unix_ms();
        // A user who may not read everything gets no size of the history.
        let history = client.history_bytes("/").await.ok();
        let only_past = history.map(|bytes| bytes.get(&root.inode).unwrap_or(&0) + root.version_bytes);
        let coded = erasure::coded(client).await;
        // The servers report totals of 0 to a user who may read only some subdirectories. Do not present that as an
        // empty cluster.
        let is_hidden = root.files == 0 && matches!(client.locate("/").await, Err(Error::Denied(_)));
        let totals = (!is_hidden).then_some(&root);
        if out.json() {
            let mut document = json!({
                "capacity": capacity,
                "used": used,
                "free": free,
                "files": {"bytes": totals.map(|it| it.size), "count": totals.map(|it| it.files)},
                "past": only_past,
                "past_since": time(horizon),
                "snapshots": past.snapshots.len(),
                "snapshots_holding_space": past.holding_space,
            });
            if let Some(coded) = &coded {
                document["coded"] = json!({"bytes": coded.coded_bytes, "shard_bytes": coded.shard_bytes, "saved_bytes": erasure::saved(coded)});
            }
            out.document(&document);
            return Ok(Exit::Ok);
        }
        let rows = [
            [
                "capacity",
                &self.units.show(capacity),
                &format!(
                    "of {} DataServers",
                    servers.iter().filter(|it| it.capacity > 0).count()
                ),
            ],
            [
                "used",
                &self.units.show(used),
                "on their disks, by MinFS and everything else",
            ],
            [
                "free",
                &self.units.show(free),
                "when space is short, the past gives way, but snapshots do not",
            ],
            [
                "files",
                &totals.map_or("-".to_owned(), |it| self.units.show(it.size)),
                &totals.map_or("you may not read all of them: use `minfs du`".to_owned(), |it| {
                    format!("in {} files, directories and links", it.files)
                }),
            ],
            [
                "past",
                &only_past.map_or("-".to_owned(), |bytes| self.units.show(bytes)),
                "in deleted and older versions: see `minfs du --history`",
            ],
        ];
        let mut rows: Vec<[String; 3]> = rows.iter().map(|row| row.map(str::to_owned)).collect();
        rows.extend(coded.map(|coded| {
            let shards = self.units.show(coded.shard_bytes);
            let saved = self.units.show(erasure::saved(&coded));
            let about = format!("of both are erasure-coded, in {shards} of shards; that saves {saved}");
            ["coded".to_owned(), self.units.show(coded.coded_bytes), about]
        }));
        out.table(&rows);
        if let Some(held) = refusals::held_by(&past.holding_space) {
            out.line(printable(&held));
        }
        Ok(Exit::Ok)
    }
}

/// Show, set or remove the quota of a directory
///
/// A change that would exceed a limit is refused (exit code 5).
#[derive(Debug, Args)]
pub(crate) struct QuotaOfDirectory {
    /// The maximum total size of the files below the directory, such as 500M or 2T; `none` removes the limit
    #[arg(long, value_name = "SIZE", value_parser = limit)]
    bytes: Option<Limit>,
    /// The maximum number of files, directories and links below the directory; `none` removes the limit
    #[arg(long, value_name = "N", value_parser = limit)]
    files: Option<Limit>,
    /// Remove both limits
    #[arg(long, conflicts_with_all = ["bytes", "files"])]
    clear: bool,
    /// Absolute path of a directory
    pub(crate) path: String,
}

/// A parsed quota value. It holds `None` if the user typed `none`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

pub(crate) fn limit(text: &str) -> Result<Limit, String> {
    if text.eq_ignore_ascii_case("none") {
        Ok(Limit(None))
    } else {
        parse_bytes(text).map(|number| Limit(Some(number)))
    }
}

impl QuotaOfDirectory {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let node = client.stat(&self.path).await?;
        if node.kind() != Kind::Directory {
            return Err(Error::from(refusals::not_a_directory(&self.path)).into());
        }
        let mut quota = node.quota.unwrap_or_default();
        if self.clear || self.bytes.is_some() || self.files.is_some() {
            if self.clear {
                quota = Quota::default();
            }
            quota.bytes = self.bytes.map_or(quota.bytes, |limit| limit.0);
            quota.files = self.files.map_or(quota.files, |limit| limit.0);
            client.set_quota(&self.path, quota).await?;
        }
        if out.json() {
            out.document(&json!({
                "path": self.path,
                "bytes": node.size,
                "files": node.files,
                "version_bytes": node.version_bytes,
                "version_files": node.version_files,
                "quota": quota_document(quota),
            }));
            return Ok(Exit::Ok);
        }
        for (what, present, versions, limit) in [
            ("bytes", node.size, node.version_bytes, quota.bytes),
            ("files", node.files, node.version_files, quota.files),
        ] {
            let limit = limit.map_or("no limit".to_owned(), |limit| format!("at most {limit}"));
            let has = match versions {
                0 => present.to_string(),
                _ => format!("{} ({versions} in noncurrent versions)", present + versions),
            };
            out.line(format!("{what}: {has}, {limit}"));
        }
        Ok(Exit::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_units() {
        assert_eq!(limit("1500"), Ok(Limit(Some(1500))));
        assert_eq!(limit("2T"), Ok(Limit(Some(2 << 40))));
        assert_eq!(limit("none"), Ok(Limit(None)));
        for wrong in ["", "M", "-5", "5X", "99999999999P"] {
            assert!(limit(wrong).is_err(), "{wrong}");
        }
    }
}
