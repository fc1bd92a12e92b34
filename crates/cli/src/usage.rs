//! `du`, `df`, `quota`: how much space files take, and how much there is.

use clap::{ArgAction, Args};
use minfs_client::proto::refusals;
use minfs_client::{Client, Error, Kind, Moment, Quota};
use minfs_daemon::values::parse_bytes;
use serde_json::json;

use super::moment::At;
use super::nodes::quota_document;
use super::output::{Output, join, printable, table, time};
use super::tree::Tree;
use super::{Exit, Failure, glob};

/// How sizes are printed.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct Units {
    /// Print sizes as 3.4K, 120M, 2.0T (powers of 1,024)
    #[arg(short = 'h', long = "human-readable")]
    pub(super) human: bool,
    /// Print help
    // `-h` has another meaning here, as in coreutils.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

impl Units {
    pub(super) fn show(self, bytes: u64) -> String {
        match self.human {
            true => human(bytes),
            false => bytes.to_string(),
        }
    }
}

/// The size with at most three digits, rounded up, as coreutils prints it.
pub(super) fn human(bytes: u64) -> String {
    let mut unit: u64 = 1;
    for letter in ["", "K", "M", "G", "T", "P"] {
        if letter.is_empty() && bytes < 1024 {
            return bytes.to_string();
        }
        let tenths = (u128::from(bytes) * 10).div_ceil(u128::from(unit));
        if !letter.is_empty() && tenths < 100 {
            return format!("{}.{}{letter}", tenths / 10, tenths % 10);
        }
        let whole = bytes.div_ceil(unit);
        if !letter.is_empty() && whole < 1024 {
            return format!("{whole}{letter}");
        }
        unit = unit.saturating_mul(1024);
    }
    format!("{}E", bytes.div_ceil(1 << 60))
}

/// The arguments of `du`.
#[derive(Debug, Args)]
pub(super) struct Du {
    /// Print only the total of each path, not of the directories below it
    #[arg(short, long)]
    summarize: bool,
    #[command(flatten)]
    units: Units,
    #[command(flatten)]
    at: At,
    /// Absolute paths [default: /]
    #[arg(value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

/// The total of one path.
struct Total {
    path: String,
    bytes: u64,
    /// Files, directories and links below it.
    files: u64,
}

impl Du {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let mut paths = glob::expand(&client, &self.paths).await?;
        if paths.is_empty() {
            paths.push("/".to_owned());
        }
        let mut documents = Vec::new();
        for path in paths {
            let node = client.stat_link(&path).await?;
            let mut totals = Vec::new();
            if node.kind() == Kind::Directory && (self.at.is_given() || !self.summarize) {
                totals = self.walk(&client, &path).await?;
            }
            if node.kind() != Kind::Directory || !self.at.is_given() {
                totals.push(Total {
                    path,
                    bytes: node.size,
                    files: node.files,
                });
            }
            for Total { path, bytes, files } in totals {
                match out.json() {
                    true => documents.push(json!({"path": path, "bytes": bytes, "files": files})),
                    false => out.line(printable(&format!("{:<7} {path}", self.units.show(bytes)))),
                }
            }
        }
        if out.json() {
            out.document(&json!({"totals": documents}));
        }
        Ok(Exit::Ok)
    }

    /// The totals of the directories below `path`. The servers keep those of the present. For an earlier moment they are
    /// added up here, and that of `path` itself is the last one.
    async fn walk(&self, client: &Client, path: &str) -> Result<Vec<Total>, Failure> {
        let mut tree = Tree::below(client, path);
        let mut totals = Vec::new();
        let mut whole = Total {
            path: path.to_owned(),
            bytes: 0,
            files: 0,
        };
        while let Some((directory, nodes)) = tree.next().await? {
            for node in nodes {
                whole.files += 1;
                if node.kind() != Kind::Directory {
                    whole.bytes += node.size;
                } else if !self.at.is_given() {
                    totals.push(Total {
                        path: join(&directory, &node.name),
                        bytes: node.size,
                        files: node.files,
                    });
                }
            }
        }
        if self.at.is_given() {
            totals.push(whole);
        }
        Ok(totals)
    }
}

/// The arguments of `df`.
#[derive(Debug, Args)]
pub(super) struct Df {
    #[command(flatten)]
    units: Units,
}

impl Df {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let (info, root, past) =
            futures::try_join!(client.cluster_info(), client.stat("/"), client.snapshots())?;
        let bytes = |mib: i32| u64::try_from(mib).unwrap_or(0) << 20;
        let capacity: u64 = info.data_server.iter().map(|server| bytes(server.capacity)).sum();
        let used: u64 = info
            .data_server
            .iter()
            .map(|server| bytes(server.use_capacity))
            .sum();
        let free = capacity.saturating_sub(used);
        let horizon = Moment::of_change(past.horizon).unix_ms();
        // Only the leader's last check of all blocks knows how much the past has.
        let stored = client.upkeep().await.ok().and_then(|upkeep| upkeep.stored_bytes);
        let only_past = stored.map(|stored| stored.saturating_sub(root.size));
        if out.json() {
            out.document(&json!({
                "capacity": capacity,
                "used": used,
                "free": free,
                "files": {"bytes": root.size, "count": root.files},
                "past": only_past,
                "past_since": time(horizon),
                "snapshots": past.snapshots.len(),
                "snapshots_holding_space": past.holding_space,
            }));
            return Ok(Exit::Ok);
        }
        let servers = info.data_server.len();
        let rows = [
            [
                "capacity",
                &self.units.show(capacity),
                &format!("of {servers} DataServers"),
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
                &self.units.show(root.size),
                &format!("in {} files, directories and links", root.files),
            ],
            [
                "past",
                &only_past.map_or("-".to_owned(), |bytes| self.units.show(bytes)),
                "in deleted and older versions, at the last check of all blocks",
            ],
        ];
        let rows: Vec<[String; 3]> = rows.iter().map(|row| row.map(str::to_owned)).collect();
        table(&rows).into_iter().for_each(|line| out.line(line));
        if let Some(held) = refusals::held_by(&past.holding_space) {
            out.line(printable(&held));
        }
        Ok(Exit::Ok)
    }
}

/// The arguments of `quota`.
#[derive(Debug, Args)]
pub(super) struct QuotaOfDirectory {
    /// The most bytes of all files below the directory, such as 500M or 2T; `none` removes the limit
    #[arg(long, value_name = "SIZE", value_parser = limit)]
    bytes: Option<Limit>,
    /// The most files, directories and links below the directory; `none` removes the limit
    #[arg(long, value_name = "N", value_parser = limit)]
    files: Option<Limit>,
    /// Remove both limits
    #[arg(long, conflicts_with_all = ["bytes", "files"])]
    clear: bool,
    /// Absolute path of a directory
    pub(super) path: String,
}

/// A number, or `none`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, String> {
    match text.eq_ignore_ascii_case("none") {
        true => Ok(Limit(None)),
        false => parse_bytes(text).map(|number| Limit(Some(number))),
    }
}

impl QuotaOfDirectory {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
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
    fn sizes_are_shown_as_in_coreutils() {
        for (bytes, shown) in [
            (0, "0"),
            (1023, "1023"),
            (1024, "1.0K"),
            (1025, "1.1K"),
            (10 << 10, "10K"),
            ((10 << 10) + 1, "11K"),
            ((1 << 20) - 1, "1.0M"),
            (5 << 40, "5.0T"),
            (u64::MAX, "16E"),
        ] {
            assert_eq!(human(bytes), shown, "{bytes}");
        }
    }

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
