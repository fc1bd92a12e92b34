//! `minfs find`: prints the paths below a directory that match conditions on name, type, size and time.

use std::ffi::OsString;
use std::ops::{ControlFlow, RangeInclusive};

use chrono::Local;
use clap::{Args, ValueEnum};
use futures::TryStreamExt;
use minfs_client::tree::walk;
use minfs_client::{Client, Error, Kind, Node};
use minfs_daemon::settings::times::parse_time;
use minfs_daemon::settings::values::parse_bytes;
use regex::Regex;
use serde_json::json;

use crate::shared::arguments::glob;
use crate::shared::arguments::moment::At;
use crate::shared::arguments::options::Jobs;
use crate::shared::arguments::pattern::{translate, whole};
use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::{ListingRow, Printer};
use crate::shared::local;
use crate::shared::terminal::output::{Output, Units, join, name_of};

/// The options that may also be written with a single dash, as in GNU find.
const GNU: &str = "name iname type size newer newermt mtime mmin mindepth maxdepth print print0 ls";

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// Sizes in bytes, or Unix times in milliseconds.
type Range = RangeInclusive<i128>;

/// Find files and directories by name, size and time
///
/// The command prints each path that meets all given conditions. It does not follow symbolic links. As in GNU find, you
/// can write the conditions with a single dash: `minfs find /photos -name '*.jpg' -size +10M -mtime -7`.
#[derive(Debug, Args)]
pub(crate) struct Find {
    /// Select entries whose name matches this pattern, such as '*.jpg'
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true, value_parser = name)]
    name: Vec<Regex>,
    /// Like --name, but ignore case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true, value_parser = any_case)]
    iname: Vec<Regex>,
    /// Select entries of this type: file (f), directory (d) or symbolic link (l)
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    types: Vec<Type>,
    /// Select files by size: +10M means larger than 10M, -10M smaller, and 10M exactly that size
    #[arg(long, value_name = "[+|-]SIZE", allow_hyphen_values = true, value_parser = size)]
    size: Vec<Range>,
    /// Select files larger than SIZE; equivalent to --size +SIZE
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size(&format!("+{text}")))]
    larger: Vec<Range>,
    /// Select files smaller than SIZE; equivalent to --size -SIZE
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size(&format!("-{text}")))]
    smaller: Vec<Range>,
    /// Select entries modified after this time, such as 2026-12-24, yesterday or 7d
    #[arg(long, aliases = ["newer-than", "newermt", "max-age"], value_name = "TIME", value_parser = time)]
    newer: Option<i64>,
    /// Select entries modified before this time
    #[arg(long, aliases = ["older-than", "min-age"], value_name = "TIME", value_parser = time)]
    older: Option<i64>,
    /// Select entries modified this many whole days ago: +7 means more than 7 days ago, and -7 less than 7
    #[arg(long, value_name = "[+|-]DAYS", allow_hyphen_values = true, value_parser = |text: &str| age(text, DAY_MS))]
    mtime: Vec<Range>,
    /// Like --mtime, but in minutes
    #[arg(long, value_name = "[+|-]MINUTES", allow_hyphen_values = true, value_parser = |text: &str| age(text, MINUTE_MS))]
    mmin: Vec<Range>,
    /// Select only entries that are at least N levels below PATH
    #[arg(long, alias = "min-depth", value_name = "N", default_value_t = 0)]
    mindepth: u32,
    /// Descend at most N levels below PATH
    #[arg(long, alias = "max-depth", value_name = "N")]
    maxdepth: Option<u32>,
    /// Show the columns of ls -l
    #[arg(short, long, alias = "ls")]
    long: bool,
    /// Print each path unescaped and followed by a NUL byte, for xargs -0
    #[arg(long, conflicts_with = "long")]
    print0: bool,
    /// Accepted for compatibility with GNU find; paths are always printed
    #[arg(long = "print", hide = true)]
    _without_effect: bool,
    #[command(flatten)]
    at: At,
    #[command(flatten)]
    jobs: Jobs,
    /// Absolute paths [default: /]
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Type {
    #[value(alias = "file")]
    F,
    #[value(alias = "directory")]
    D,
    #[value(alias = "symlink")]
    L,
}

/// Rewrites GNU find's single-dash options to two dashes, such as `-name` to `--name`. Returns `None` if `words` is not
/// a `find` command.
pub(crate) fn with_two_dashes(words: &[OsString]) -> Option<Vec<OsString>> {
    let command = words.iter().position(|word| word == "find")?;
    let mut words = words.to_vec();
    for word in &mut words[command..] {
        let option = word.to_str().and_then(|word| word.strip_prefix('-'));
        if let Some(option) = GNU.split(' ').find(|known| Some(*known) == option) {
            *word = format!("--{option}").into();
        }
    }
    Some(words)
}

fn name(pattern: &str) -> Result<Regex, String> {
    if pattern.contains('/') {
        return Err("a name has no slash: give the directory as PATH".to_owned());
    }
    whole(&translate(pattern, "[^/]*")?)
}

/// Compiles the pattern of `--iname`. The result must be matched against lowercased names.
fn any_case(pattern: &str) -> Result<Regex, String> {
    name(&pattern.to_lowercase())
}

/// Parses `+N` (more than N), `-N` (less than N) or `N` (exactly N) into a range. `parse` reads the number.
fn signed(text: &str, parse: impl Fn(&str) -> Result<u64, String>) -> Result<Range, String> {
    let number = |text| parse(text).map(i128::from);
    Ok(match text.split_at_checked(1) {
        Some(("+", rest)) => number(rest)? + 1..=u64::MAX.into(),
        Some(("-", rest)) => i64::MIN.into()..=number(rest)? - 1,
        _ => number(text)?..=number(text)?,
    })
}

fn size(text: &str) -> Result<Range, String> {
    // GNU find writes bytes as `100c`.
    signed(text, |size| parse_bytes(size.strip_suffix('c').unwrap_or(size)))
}

/// Parses an age such as `+7`, in units of `unit_ms`, into the range of matching modification times.
fn age(text: &str, unit_ms: i64) -> Result<Range, String> {
    let wrong = |_| {
        "must be a whole number, with + for more or - for fewer; --newer and --older take times".to_owned()
    };
    let units = signed(text, |number| number.parse().map_err(wrong))?;
    let ago = |units: i128| i128::from(Local::now().timestamp_millis()) - units * i128::from(unit_ms);
    Ok(ago(units.end() + 1) + 1..=ago(*units.start()))
}

fn time(text: &str) -> Result<i64, String> {
    if text.eq_ignore_ascii_case("today") {
        return Err("`today` is ambiguous: write 00:00 or now".to_owned());
    }
    let time = parse_time(text, Local::now())?;
    let time = time.ok_or("must be a time such as 2026-12-24, '2026-12-24 18:00', yesterday or 7d")?;
    Ok(time.timestamp_millis())
}

impl Find {
    fn passes(&self, name: &str, node: &Node, depth: u32) -> bool {
        let is_kind = |wanted: &Type| match wanted {
            Type::F => local::Kind::of_node(node) == local::Kind::File,
            Type::D => node.kind() == Kind::Directory,
            Type::L => node.kind() == Kind::Symlink,
        };
        let mut sizes = self.size.iter().chain(&self.larger).chain(&self.smaller);
        let mut ages = self.mtime.iter().chain(&self.mmin);
        depth >= self.mindepth
            && (self.types.is_empty() || self.types.iter().any(is_kind))
            && sizes.all(|sizes| node.kind() == Kind::File && sizes.contains(&node.size.into()))
            && ages.all(|times| times.contains(&node.mtime_ms.into()))
            && self.newer.is_none_or(|time| node.mtime_ms > time)
            && self.older.is_none_or(|time| node.mtime_ms < time)
            && self.name.iter().all(|pattern| pattern.is_match(name))
            && self
                .iname
                .iter()
                .all(|pattern| pattern.is_match(&name.to_lowercase()))
    }

    fn enters(&self, node: &Node, depth: u32) -> bool {
        node.kind() == Kind::Directory && self.maxdepth.is_none_or(|most| depth < most)
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let paths = glob::expand_or_root(&client, &self.paths).await?;
        let mut printer = Printer::new(self.long, Units::default(), out);
        let mut all = Vec::new();
        let mut print = async |entries: Vec<ListingRow>| {
            match (out.json(), self.print0) {
                (true, _) => all.extend(entries),
                (false, true) => entries
                    .iter()
                    .for_each(|entry| out.text(&format!("{}\0", entry.path))),
                (false, false) => printer.print(&client, out, &entries, |entry| &entry.path).await,
            }
            if out.closed() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        for path in paths {
            let node = if path.ends_with('/') {
                client.stat(&path).await?
            } else {
                client.stat_link(&path).await?
            };
            let enters = self.enters(&node, 0);
            if self.passes(name_of(&path), &node, 0)
                && print(vec![ListingRow::new(path.clone(), node, client.moment())])
                    .await
                    .is_break()
            {
                break;
            }
            if enters {
                let visit = |(directory, depth)| self.visit(&client, directory, depth);
                let mut directories = walk((path, 1), self.jobs.get(), visit);
                while let Some(entries) = directories.try_next().await? {
                    if print(entries).await.is_break() {
                        break;
                    }
                }
            }
        }
        out.if_json(&json!({ "entries": all }));
        Ok(Exit::Ok)
    }

    /// Lists one directory, and returns its matching entries and the subdirectories to visit next. `depth` is the depth
    /// of its entries.
    async fn visit(
        &self,
        client: &Client,
        directory: String,
        depth: u32,
    ) -> Result<(Vec<ListingRow>, Vec<(String, u32)>), Error> {
        let mut found = Vec::new();
        let mut below = Vec::new();
        let mut pages = client.pages(&directory, "")?;
        loop {
            let nodes = match pages.next().await {
                Ok(Some(nodes)) => nodes,
                // A directory that another client has deleted or moved in the meantime is not an error.
                Err(error) if !glob::leads_nowhere(&error) => return Err(error),
                Ok(None) | Err(_) => return Ok((found, below)),
            };
            for node in nodes {
                if self.enters(&node, depth) {
                    below.push((join(&directory, &node.name), depth + 1));
                }
                if self.passes(&node.name, &node, depth) {
                    found.push(ListingRow::child(&directory, node, client.moment()));
                }
            }
        }
    }
}
