//! Implements `--exclude` and `--include` with the rules of rsync: the first matching pattern decides, and excluded
//! directories are not entered.
//!
//! Patterns are matched against an entry's path from the root of the copy, with a leading slash. The code calls this
//! path `way`.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueHint, value_parser};
use minfs_client::names::escape_typed;
use minfs_input::small_file::{self, MAX_LIST_BYTES};
use minfs_input::{home, text_file};
use regex::Regex;

use crate::shared::arguments::pattern::{WILDCARDS, translate, whole};
use crate::shared::failure::{Failure, local_failure};
use crate::shared::local::Kind;

/// The name, the value placeholder and the help text of each filter option.
const OPTIONS: [(&str, &str, &str); 4] = [
    (
        "exclude",
        "PATTERN",
        "Leave out what matches, as rsync does: '*.tmp', 'cache/', '/build', 'logs/**.gz'. The first pattern that matches decides",
    ),
    (
        "include",
        "PATTERN",
        "Do not leave out what matches, whatever a later --exclude says",
    ),
    (
        "exclude-from",
        "FILE",
        "A file with patterns to exclude, one in each line; - is the standard input",
    ),
    (
        "include-from",
        "FILE",
        "A file with patterns to include, one in each line; - is the standard input",
    ),
];

/// The filter options, such as `--exclude`, with their values, in the order of the command line.
#[derive(Debug, Clone, Default)]
pub(super) struct Patterns(Vec<(&'static str, OsString)>);

impl Args for Patterns {
    fn augment_args(command: Command) -> Command {
        command.args(OPTIONS.map(|(name, value, help)| {
            let hint = if value == "FILE" {
                ValueHint::FilePath
            } else {
                ValueHint::Other
            };
            let option = Arg::new(name)
                .long(name)
                .value_name(value)
                .help(help)
                .value_hint(hint);
            let option = option.action(ArgAction::Append).allow_hyphen_values(true);
            option.value_parser(value_parser!(OsString))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Patterns {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Vec::new();
        for (name, ..) in OPTIONS {
            let values = matches.get_many::<OsString>(name).into_iter().flatten();
            let places = matches.indices_of(name).into_iter().flatten();
            given.extend(
                places
                    .zip(values)
                    .map(|(place, value)| (place, (name, value.clone()))),
            );
        }
        given.sort_by_key(|(place, _)| *place);
        Ok(Self(given.into_iter().map(|(_, option)| option).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Patterns {
    pub(super) fn filter(&self) -> Result<Filter, Failure> {
        let mut filter = Filter::default();
        for (option, value) in &self.0 {
            let includes = option.starts_with("include");
            let wrong = |why| Failure::Usage(format!("--{option}: {why}"));
            if !option.ends_with("-from") {
                filter.add(&escape_typed(value), includes).map_err(wrong)?;
                continue;
            }
            let text = read(value).map_err(|error| local_failure(value, error))?;
            for line in text
                .split(['\n', '\r'])
                .filter(|line| !line.starts_with(['#', ';']))
            {
                filter.add(line, includes).map_err(wrong)?;
            }
        }
        Ok(filter)
    }
}

/// Reads a file of patterns, or stdin for `-`. Like file names, patterns need not be valid UTF-8.
fn read(file: &OsString) -> io::Result<String> {
    let bytes = if file == "-" {
        small_file::read_from(crate::shared::terminal::stdin::for_data()?, MAX_LIST_BYTES)?
    } else {
        small_file::read_from(std::fs::File::open(home::expand(file))?, MAX_LIST_BYTES)?
    };
    match bytes.as_slice() {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => text_file::decode(&bytes).map_err(io::Error::other),
        [0xef, 0xbb, 0xbf, text @ ..] | text => Ok(escape_typed(OsStrExt::from_bytes(text))),
    }
}

/// The ordered rules that decide which entries a copy skips.
#[derive(Debug, Default)]
pub(super) struct Filter(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    includes: bool,
    only_directories: bool,
    /// The pattern, as a regular expression for an entry's path from the root of the copy.
    regex: Regex,
}

impl Filter {
    fn add(&mut self, line: &str, includes: bool) -> Result<(), String> {
        let (includes, pattern) = match line.split_at_checked(2) {
            _ if line.is_empty() => return Ok(()),
            _ if line == "!" => {
                self.0.clear();
                return Ok(());
            }
            Some(("+ ", pattern)) => (true, pattern),
            Some(("- ", pattern)) => (false, pattern),
            _ => (includes, line),
        };
        if let Some(directory) = pattern.strip_suffix("/***") {
            // As in rsync, `dir/***` matches the directory itself as well as everything below it.
            self.0.push(Rule::new(&format!("{directory}/"), includes, true)?);
        }
        self.0
            .push(Rule::new(pattern, includes, pattern.contains(WILDCARDS))?);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends `name` to the path `way`. If the filter has no rules, the path is never used, so this returns an empty
    /// string to save memory.
    pub(super) fn below(&self, way: &str, name: &str) -> String {
        if self.is_empty() {
            String::new()
        } else {
            format!("{way}/{name}")
        }
    }

    pub(super) fn excludes(&self, way: &str, kind: Kind) -> bool {
        let applies =
            |rule: &&Rule| (kind == Kind::Directory || !rule.only_directories) && rule.regex.is_match(way);
        !way.is_empty() && self.0.iter().find(applies).is_some_and(|rule| !rule.includes)
    }
}

impl Rule {
    /// Compiles one rsync-style pattern. If `wildcards` is false, the pattern is matched literally, including any
    /// backslashes.
    fn new(pattern: &str, includes: bool, wildcards: bool) -> Result<Self, String> {
        let directory = pattern.strip_suffix('/').filter(|rest| !rest.is_empty());
        let pattern = directory.unwrap_or(pattern);
        let regex = if wildcards {
            translate(pattern, ".*")?
        } else {
            regex::escape(pattern)
        };
        let above = if pattern.starts_with('/') || pattern.starts_with("**") {
            ""
        } else {
            ".*/"
        };
        Ok(Self {
            includes,
            only_directories: directory.is_some(),
            regex: whole(&format!("{above}{regex}"))?,
        })
    }
}
