//! The command line: the options of all commands, the list of commands, and which of their arguments are paths.

use std::any::TypeId;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Parser, Subcommand};
use minfs_client::names::escape_typed;
use minfs_daemon::settings::values::{accept_home, accept_homes};

use crate::commands::access::users::{TokenCommand, UserCommand};
use crate::commands::access::{public, security, share};
use crate::commands::files::{attributes, edit, find, list, nodes, rename, stat, transfer, usage, watch};
use crate::commands::help::{self, EXIT_CODES, TEMPLATE};
use crate::commands::history::retention::Retention;
use crate::commands::history::{past, restore};
use crate::commands::profiles::{connect, profile};
use crate::commands::services::{console, csi, ready, s3, server};
use crate::commands::storage::{encryption, erasure, fsck, replicas};
use crate::commands::{apply, backup, cluster, copy, import, init_cluster, members, mount, mounts};
use crate::shared::arguments::paths::{REMOTE, check_place, cluster_path, without_prefix};
use crate::shared::connection::Connection;
use crate::shared::failure::Failure;
use crate::shared::terminal::output::Style;

/// Manage the files and servers of a MinFS cluster.
#[derive(Debug, Parser)]
#[command(name = "minfs", version, help_template = TEMPLATE, after_help = EXIT_CODES)]
#[command(mut_args = global_option, mut_subcommands = accept_any_names)]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) style: Style,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Parses a command line with `parse`. If that fails for `minfs find`, retries with GNU find's single-dash options
/// (`-name`) rewritten to two dashes.
pub(crate) fn parse_words<T>(
    words: &[OsString],
    mut parse: impl FnMut(&[OsString]) -> Result<T, clap::Error>,
) -> Result<T, clap::Error> {
    parse(words).or_else(|error| find::with_two_dashes(words).map_or(Err(error), |words| parse(&words)))
}

/// Lets a global option expand `~`, and makes the help list it after a command's own options.
fn global_option(option: clap::Arg) -> clap::Arg {
    let order = option.get_display_order();
    accept_home(option).display_order(order + 100)
}

/// Lets a command accept cluster paths that are not valid UTF-8. The invalid bytes are escaped in the same way as when
/// `minfs cp` uploads such a name.
fn accept_any_names(command: clap::Command) -> clap::Command {
    accept_homes(command).mut_args(|argument| {
        let is_path = argument.is_positional() || argument.get_id() == "to";
        if is_path && argument.get_value_parser().type_id() == TypeId::of::<String>() {
            argument.value_parser(OsStringValueParser::new().map(|typed| escape_typed(&typed)))
        } else {
            argument
        }
    })
}

// clap takes the help text of each command from the doc comment of the variant's type.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Mkdir(nodes::Mkdir),
    Touch(nodes::Touch),
    Ls(list::Ls),
    Find(find::Find),
    Watch(watch::Watch),
    Share(share::Share),
    Public(public::Public),
    Import(import::Import),
    Stat(stat::Stat),
    Mv(rename::Mv),
    Ln(nodes::Ln),
    Chmod(attributes::Chmod),
    Chown(attributes::Chown),
    Du(usage::Du),
    Df(usage::Df),
    Quota(usage::QuotaOfDirectory),
    Retention(Retention),
    Log(past::Log),
    Restore(restore::Restore),
    #[command(subcommand)]
    Snapshot(past::Snapshot),
    Rm(nodes::Rm),
    Append(edit::Append),
    Truncate(edit::Truncate),
    Join(edit::Join),
    Put(transfer::Put),
    Get(transfer::Get),
    Cat(transfer::Cat),
    Cp(copy::Cp),
    Sync(copy::Sync),
    Migrate(copy::Migrate),
    Replicas(replicas::Replicas),
    Erasure(erasure::Erasure),
    Encryption(encryption::Encryption),
    Encrypt(encryption::Encrypt),
    Fsck(fsck::Fsck),
    /// Run commands interactively, with history and completion
    ///
    /// The shell accepts the minfs commands that work on a running cluster, as well as cd, pwd, help and exit.
    /// Paths in the cluster can be
    /// relative. You can also pipe commands into the shell; it then stops at the first command that fails, and exits
    /// with that command's exit code. Piped commands cannot read the standard input themselves.
    /// The command history is saved in $MINFS_HISTORY, by default in ~/.minfs_history.
    Shell,
    Cluster(cluster::Cluster),
    /// Show the address of the leader
    Leader,
    Backup(backup::Backup),
    Server(Box<server::ServerArguments>),
    ReplaceDisk(server::ReplaceDisk),
    Mount(Box<mount::Mount>),
    Mounts(mounts::Mounts),
    Samba(crate::commands::samba::Samba),
    #[command(subcommand)]
    Security(security::SecurityCommand),
    #[command(subcommand)]
    Node(members::NodeCommand),
    #[command(subcommand)]
    User(UserCommand),
    #[command(subcommand)]
    Token(TokenCommand),
    Apply(apply::Apply),
    #[command(subcommand)]
    Csi(csi::Csi),
    S3(s3::S3),
    Console(console::Console),
    InitCluster(init_cluster::InitCluster),
    Ready(ready::Ready),
    Connect(connect::Connect),
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    Completions(help::Completions),
    ManPages(help::ManPages),
}

impl Command {
    /// Removes the optional `minfs:` prefix from each cluster path in the arguments.
    ///
    /// # Errors
    /// Fails if a path is an S3 URL.
    pub(crate) fn accept_paths(&mut self) -> Result<(), Failure> {
        match self {
            Command::Ln(nodes::Ln { to, .. }) => *to = without_prefix(to).to_owned(),
            Command::Put(transfer::Put { local, .. }) | Command::Get(transfer::Get { local, .. }) => {
                check_place(local.as_os_str())?
            }
            Command::Token(TokenCommand::Narrow {
                below: Some(path), ..
            }) => *path = cluster_path(path)?,
            _ => (),
        }
        for path in self.paths() {
            *path = cluster_path(path)?;
        }
        self.places().into_iter().try_for_each(|place| check_place(place))
    }

    /// Replaces every cluster path in the arguments by `resolve(path)`.
    pub(crate) fn resolve(&mut self, resolve: impl Fn(&str) -> String) {
        // Without a path, these commands show the current directory of the shell.
        if let Command::Ls(list::Ls { paths, .. })
        | Command::Du(usage::Du { paths, .. })
        | Command::Find(find::Find { paths, .. }) = self
            && paths.is_empty()
        {
            paths.push(String::new());
        }
        for path in self.paths() {
            *path = resolve(path);
        }
        for place in self.places() {
            if let Some(remote) = place.to_str().and_then(|place| place.strip_prefix(REMOTE)) {
                // `resolve` removes a final `.`, but that dot means "the content of the directory", so put it back.
                let content = if copy::names_content(remote.as_bytes()) {
                    "/."
                } else {
                    ""
                };
                *place = format!("{REMOTE}{}{content}", resolve(remote)).into();
            } else if place.as_bytes().starts_with(b"~") {
                *place = minfs_input::home::expand(&place).into();
            }
        }
    }

    /// Returns the arguments that can be either a local path or a cluster path with the prefix [`REMOTE`].
    fn places(&mut self) -> Vec<&mut OsString> {
        match self {
            Command::Cp(copy::Cp { places, .. }) => places.iter_mut().collect(),
            Command::Sync(sync) => vec![&mut sync.source, &mut sync.destination],
            _ => Vec::new(),
        }
    }

    /// Returns the arguments that are always cluster paths. The target of a new symbolic link is not included.
    fn paths(&mut self) -> Vec<&mut String> {
        match self {
            Command::Mkdir(nodes::Mkdir { paths, .. })
            | Command::Touch(nodes::Touch { paths })
            | Command::Rm(nodes::Rm { paths, .. })
            | Command::Join(edit::Join { paths })
            | Command::Ls(list::Ls { paths, .. })
            | Command::Du(usage::Du { paths, .. })
            | Command::Find(find::Find { paths, .. }) => paths.iter_mut().collect(),
            Command::Cat(cat) => cat.paths.iter_mut().collect(),
            Command::Mv(mv) => mv.paths.iter_mut().collect(),
            Command::Chmod(chmod) => chmod.paths.paths.iter_mut().collect(),
            Command::Chown(chown) => chown.paths.paths.iter_mut().collect(),
            Command::Replicas(replicas) => replicas.path.iter_mut().collect(),
            Command::Fsck(fsck) => fsck.path.iter_mut().collect(),
            Command::Restore(restore::Restore { path, to, .. }) => [path].into_iter().chain(to).collect(),
            Command::Public(public::Public { path, root, .. }) => [root].into_iter().chain(path).collect(),
            Command::Share(share::Share { path, root, .. }) => vec![path, root],
            Command::Stat(stat::Stat { path, .. })
            | Command::Log(past::Log { path })
            | Command::Watch(watch::Watch { path })
            | Command::Import(import::Import { root: path, .. })
            | Command::Apply(apply::Apply { root: path, .. })
            | Command::Truncate(edit::Truncate { path, .. })
            | Command::Quota(usage::QuotaOfDirectory { path, .. })
            | Command::Retention(Retention { path, .. })
            | Command::S3(s3::S3 { root: path, .. })
            | Command::Console(console::Console { s3_root: path, .. })
            | Command::Migrate(copy::Migrate { path, .. })
            | Command::User(UserCommand::Grant { path, .. } | UserCommand::Revoke { path, .. })
            | Command::Ln(nodes::Ln { link: path, .. })
            | Command::Put(transfer::Put { remote: path, .. })
            | Command::Append(edit::Append { remote: path, .. })
            | Command::Get(transfer::Get { remote: path, .. }) => vec![path],
            Command::Cp(_)
            | Command::Sync(_)
            | Command::Df(_)
            | Command::Snapshot(_)
            | Command::Shell
            | Command::Cluster(_)
            | Command::Leader
            | Command::Backup(_)
            | Command::Server(_)
            | Command::ReplaceDisk(_)
            | Command::Erasure(_)
            | Command::Encryption(_)
            | Command::Encrypt(_)
            | Command::Mount(_)
            | Command::Mounts(_)
            | Command::Samba(_)
            | Command::Csi(_)
            | Command::Security(_)
            | Command::Node(_)
            | Command::User(_)
            | Command::Token(_)
            | Command::Connect(_)
            | Command::Profile(_)
            | Command::Ready(_)
            | Command::InitCluster(_)
            | Command::Completions(_)
            | Command::ManPages(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_help_has_each_command_once_and_fits_two_screens() {
        let mut command = Arguments::command();
        let help = command.render_help().to_string();
        let rows = TEMPLATE.lines().filter(|line| line.starts_with("  "));
        let mut listed: Vec<_> = rows
            .flat_map(|row| [row.get(2..14), row.get(42..54)])
            .filter_map(|name| Some(name?.trim()))
            .collect();
        let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut known: Vec<_> = shown.map(clap::Command::get_name).collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
        assert!(help.lines().count() <= 60, "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 120), "{help}");
    }
}
