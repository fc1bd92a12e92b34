//! The commands, options, arguments and environment variables of the three programs.

use std::fs;
use std::path::Path;

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{Facts, assert_kept, broken, repository};

const FILE: &str = "command-lines.txt";

fn programs(minfs: Command) -> Facts {
    let mut facts = Facts::new();
    let metaserver = minfs::config::arguments::Arguments::command();
    for mut program in [minfs, metaserver, minfs_dataserver::Arguments::command()] {
        program.build();
        describe_command(&mut facts, program.get_name(), &program);
    }
    facts
}

fn describe_command(facts: &mut Facts, path: &str, command: &Command) {
    // A new argument that is required breaks every command line.
    let required = command
        .get_arguments()
        .filter(|argument| argument.is_required_set());
    let mut required: Vec<_> = required.map(name).collect();
    required.sort();
    facts.insert(format!("{path}: requires [{}]", required.join(", ")));
    for argument in command.get_arguments() {
        // One that was required may become optional.
        let mut earlier = [required.clone(), vec![name(argument)]].concat();
        earlier.sort();
        facts.insert(format!("{path}: requires [{}]", earlier.join(", ")));
        // Every subcommand inherits the global options of its program.
        let program = path.split(' ').next().unwrap();
        if !facts.contains(&format!("{program} {}: is global", name(argument))) {
            describe_argument(facts, path, argument);
        }
    }
    for below in command
        .get_subcommands()
        .filter(|below| below.get_name() != "help")
    {
        for name in below.get_all_aliases().chain([below.get_name()]) {
            describe_command(facts, &format!("{path} {name}"), below);
        }
    }
}

fn name(argument: &Arg) -> String {
    match (argument.get_long(), argument.get_short()) {
        (Some(long), _) => format!("--{long}"),
        (None, Some(short)) => format!("-{short}"),
        (None, None) => format!("argument {}", argument.get_index().unwrap()),
    }
}

fn describe_argument(facts: &mut Facts, path: &str, argument: &Arg) {
    let takes_value = argument.get_action().takes_values();
    let mut properties = vec![if takes_value { "takes a value" } else { "is a flag" }.to_owned()];
    if argument.is_global_set() {
        properties.push("is global".to_owned());
    }
    if matches!(argument.get_action(), ArgAction::Append | ArgAction::Count) {
        properties.push("may be repeated".to_owned());
    }
    if takes_value {
        let defaults = argument.get_default_values().iter();
        properties.extend(defaults.map(|value| format!("defaults to {}", value.display())));
        for value in argument.get_possible_values() {
            properties.extend(
                value
                    .get_name_and_aliases()
                    .map(|value| format!("accepts {value}")),
            );
        }
        properties.extend(
            argument
                .get_value_delimiter()
                .map(|at| format!("is split at '{at}'")),
        );
    }
    let longs = argument
        .get_all_aliases()
        .into_iter()
        .flatten()
        .map(|long| format!("--{long}"));
    let shorts = argument
        .get_all_short_aliases()
        .into_iter()
        .flatten()
        .map(|short| format!("-{short}"));
    let own_short = argument.get_short().map(|short| format!("-{short}"));
    // Each spelling has its own facts, so an alias may become an option of its own.
    for spelling in longs
        .chain(shorts)
        .chain(own_short.clone())
        .chain([name(argument)])
    {
        facts.extend(
            properties
                .iter()
                .map(|property| format!("{path} {spelling}: {property}")),
        );
    }
    facts.extend(own_short.map(|short| format!("{path} {short}: means {}", name(argument))));
}

#[test]
fn command_lines_of_the_release_are_understood() {
    assert_kept(FILE, &programs(minfs_cli::Arguments::command()));
}

#[test]
fn a_planted_removal_or_change_fails_and_an_addition_passes() {
    let with = |name, change: fn(Command) -> Command| {
        broken(
            FILE,
            &programs(minfs_cli::Arguments::command().mut_subcommand(name, change)),
        )
    };
    let added = with("ls", |ls| ls.arg(Arg::new("planted").long("planted")));
    assert_eq!(added, [""; 0]);
    for (broken, fact) in [
        (
            with("put", |put| put.name("planted")),
            "minfs put argument 1: takes a value",
        ),
        (
            with("ls", |ls| ls.mut_arg("long", |long| long.short(None))),
            "minfs ls -l: is a flag",
        ),
        (
            with("ls", |ls| ls.mut_arg("at", |at| at.long("when"))),
            "minfs ls --at: takes a value",
        ),
        (
            with("ls", |ls| ls.mut_arg("at", |at| at.required(true))),
            "minfs ls: requires []",
        ),
        (
            with("cp", |cp| cp.mut_args(|any| any.short_alias(None))),
            "minfs cp -R: is a flag",
        ),
        (
            with("s3", |s3| s3.mut_arg("root", |root| root.default_value("/s3"))),
            "minfs s3 --root: defaults to /",
        ),
    ] {
        assert!(broken.iter().any(|broken| broken == fact), "{fact}: {broken:?}");
    }
}

/// The code below `path`, without tests.
fn product_code(path: &Path) -> String {
    if path
        .file_stem()
        .is_some_and(|name| ["tests", "testing", "planted"].iter().any(|other| name == *other))
    {
        String::new()
    } else if path.is_dir() {
        fs::read_dir(path)
            .unwrap()
            .map(|entry| product_code(&entry.unwrap().path()))
            .collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let code = fs::read_to_string(path).unwrap();
        code.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned()
    } else {
        String::new()
    }
}

/// The programs read their variables themselves, not through clap. So these are the string literals that name one.
fn variables(code: &str) -> Facts {
    let names = code
        .split("\"MINFS_")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('"')?.0));
    let names = names.filter(|name| {
        name.chars()
            .all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    });
    names.map(|name| format!("MINFS_{name}")).collect()
}

#[test]
fn environment_variables_of_the_release_are_read_and_a_planted_removal_fails() {
    let code = ["src", "crates"]
        .map(|dir| product_code(&repository().join(dir)))
        .concat();
    assert_kept("environment.txt", &variables(&code));
    let planted = code.replace("\"MINFS_ETCD\"", "\"MINFS_PLANTED\"");
    assert_eq!(broken("environment.txt", &variables(&planted)), ["MINFS_ETCD"]);
}
