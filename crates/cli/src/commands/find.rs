//! `find`: the paths below a directory that pass some tests.

use std::ffi::OsString;
use std::ops::{ControlFlow, RangeInclusive};

use chrono::Local;
use clap::{Args, ValueEnum};
use minfs_client::{Client, Error, Kind, Node};
use minfs_daemon::times::parse_time;
use minfs_daemon::values::parse_bytes;
use regex::Regex;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::{Entry, Printer};
use crate::shared::moment::At;
use crate::shared::options::Jobs;
use crate::shared::output::{Output, Units, join, name_of};
use crate::shared::pattern::{translate, whole};
use crate::shared::{glob, local, walk};

/// The options that GNU find has with one dash.
const GNU: &str = "name iname type size newer newermt mtime mmin mindepth maxdepth print print0 ls";

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// Sizes in bytes, or Unix times in milliseconds.
type Range = RangeInclusive<i128>;

/// Find files and directories by name, size and time
///
/// It prints each path that passes all tests. Links are not followed. The tests may be written with one dash, as for GNU
/// find: `minfs find /photos -name '*.jpg' -size +10M -mtime -7`.
#[derive(Debug, Args)]
pub(crate) struct Find {
    /// The name matches this pattern, such as '*.jpg'
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true, value_parser = name)]
    name: Vec<Regex>,
    /// The same in upper or lower case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true, value_parser = any_case)]
    iname: Vec<Regex>,
    /// It is a file (f), a directory (d) or a symbolic link (l)
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    types: Vec<Type>,
    /// It is a file of this size: +10M is more, -10M is less, 10M is exactly that
    #[arg(long, value_name = "[+|-]SIZE", allow_hyphen_values = true, value_parser = size)]
    size: Vec<Range>,
    /// The same as --size +SIZE
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size(&format!("+{text}")))]
    larger: Vec<Range>,
    /// The same as --size -SIZE
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size(&format!("-{text}")))]
    smaller: Vec<Range>,
    /// It was modified after this time, such as 2026-12-24, yesterday or 7d
    #[arg(long, aliases = ["newer-than", "newermt", "max-age"], value_name = "TIME", value_parser = time)]
    newer: Option<i64>,
    /// It was modified before this time
    #[arg(long, aliases = ["older-than", "min-age"], value_name = "TIME", value_parser = time)]
    older: Option<i64>,
    /// It was modified so many whole days ago: +7 is more, -7 is fewer
    #[arg(long, value_name = "[+|-]DAYS", allow_hyphen_values = true, value_parser = |text: &str| age(text, DAY_MS))]
    mtime: Vec<Range>,
    /// The same in minutes
    #[arg(long, value_name = "[+|-]MINUTES", allow_hyphen_values = true, value_parser = |text: &str| age(text, MINUTE_MS))]
    mmin: Vec<Range>,
    /// It is at least so many levels below PATH
    #[arg(long, alias = "min-depth", value_name = "N", default_value_t = 0)]
    mindepth: u32,
    /// Go at most so many levels below PATH
    #[arg(long, alias = "max-depth", value_name = "N")]
    maxdepth: Option<u32>,
    /// Show the columns of ls -l
    #[arg(short, long, alias = "ls")]
    long: bool,
    /// End each path with a zero byte, and escape nothing: for xargs -0
    #[arg(long, conflicts_with = "long")]
    print0: bool,
    /// The paths are printed anyway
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

/// A command line of `find` in which the options of GNU find have two dashes. `None`: it is another one.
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
    match pattern.contains('/') {
        true => Err("a name has no slash: give the directory as PATH".to_owned()),
        false => whole(&translate(pattern, "[^/]*")?),
    }
}

/// For names in lower case.
fn any_case(pattern: &str) -> Result<Regex, String> {
    name(&pattern.to_lowercase())
}

/// `+N`, `-N` or `N`, with the number that `parse` reads.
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

/// The times that are so many whole units ago.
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
        let mut paths = glob::expand(&client, &self.paths).await?;
        if paths.is_empty() {
            paths.push("/".to_owned());
        }
        let (mut printer, mut all) = (Printer::new(self.long, Units::default(), out), Vec::new());
        let mut print = |entries: Vec<Entry>| {
            match (out.json(), self.print0) {
                (true, _) => all.extend(entries),
                (false, true) => entries
                    .iter()
                    .for_each(|entry| out.text(&format!("{}\0", entry.path))),
                (false, false) => printer.print(out, &entries, |entry| &entry.path),
            }
            match out.closed() {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        };
        for path in paths {
            let node = match path.ends_with('/') {
                true => client.stat(&path).await?,
                false => client.stat_link(&path).await?,
            };
            let enters = self.enters(&node, 0);
            if self.passes(name_of(&path), &node, 0)
                && print(vec![Entry::new(path.clone(), node, client.moment())]).is_break()
            {
                break;
            }
            if enters {
                let visit = |(directory, depth)| self.visit(&client, directory, depth);
                walk::in_order((path, 1), self.jobs.get(), visit, &mut print).await?;
            }
        }
        out.if_json(&json!({ "entries": all }));
        Ok(Exit::Ok)
    }

    /// The entries of a directory that pass, and its subdirectories. Its entries are at `depth`.
    async fn visit(
        &self,
        client: &Client,
        directory: String,
        depth: u32,
    ) -> Result<(Vec<Entry>, Vec<(String, u32)>), Error> {
        let (mut found, mut below) = (Vec::new(), Vec::new());
        let mut pages = client.pages(&directory, "")?;
        loop {
            let nodes = match pages.next().await {
                Ok(Some(nodes)) => nodes,
                // Another client may have deleted or moved it meanwhile.
                Err(error) if !glob::leads_nowhere(&error) => return Err(error),
                Ok(None) | Err(_) => return Ok((found, below)),
            };
            for node in nodes {
                if self.enters(&node, depth) {
                    below.push((join(&directory, &node.name), depth + 1));
                }
                if self.passes(&node.name, &node, depth) {
                    found.push(Entry::child(&directory, node, client.moment()));
                }
            }
        }
    }
}
