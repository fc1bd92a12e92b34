//! The cluster paths in the arguments of a command, and the forms that people give them.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::Failure;
use super::arguments::{Command, REMOTE};
use super::console::Console;
use super::copy::{Cp, Sync, names_content};
use super::edit::{Append, Join, Truncate};
use super::find::Find;
use super::list::Ls;
use super::nodes::{Ln, Rm};
use super::past::{Log, Restore};
use super::public::Public;
use super::s3::S3;
use super::share::Share;
use super::stat::Stat;
use super::transfer::{Get, Put};
use super::usage::{Du, QuotaOfDirectory};
use super::users::{TokenCommand, UserCommand};

const S3_URL: &str = "s3://";

/// What to write for `s3://bucket/key`. It is not taken as it is: it may mean another service, or a gateway with another root.
fn s3_hint(typed: &str, prefix: &str) -> Option<String> {
    let rest = typed.strip_prefix(S3_URL)?;
    Some(format!(
        "{typed} is a URL of S3. Here a bucket is a directory: write {prefix}/{rest}"
    ))
}

/// A cluster path, which may begin with `minfs:`.
pub(super) fn cluster_path(typed: &str) -> Result<String, Failure> {
    if let Some(hint) = s3_hint(typed, "") {
        return Err(minfs_client::Error::InvalidArgument(hint).into());
    }
    Ok(without_prefix(typed).to_owned())
}

fn without_prefix(typed: &str) -> &str {
    let path = typed.strip_prefix(REMOTE).filter(|path| path.starts_with('/'));
    path.unwrap_or(typed)
}

/// Checks a path that may be local. A local directory may really be called `s3:`.
fn check_place(place: &OsStr) -> Result<(), Failure> {
    match s3_hint(&place.to_string_lossy(), REMOTE) {
        Some(hint) if !Path::new(S3_URL).exists() => Err(Failure::Usage(hint)),
        Some(_) | None => Ok(()),
    }
}

impl Command {
    /// Takes `minfs:` from each cluster path.
    ///
    /// # Errors
    /// A path is a URL of S3.
    pub(super) fn accept_paths(&mut self) -> Result<(), Failure> {
        match self {
            Command::Ln(Ln { to, .. }) => *to = without_prefix(to).to_owned(),
            Command::Put(Put { local, .. }) | Command::Get(Get { local, .. }) => {
                check_place(local.as_os_str())?
            }
            Command::Token {
                command: TokenCommand::Narrow {
                    below: Some(path), ..
                },
            } => *path = cluster_path(path)?,
            _ => (),
        }
        for path in self.paths() {
            *path = cluster_path(path)?;
        }
        self.places().into_iter().try_for_each(|place| check_place(place))
    }

    /// Replaces every cluster path in the arguments by `resolve(path)`.
    pub(super) fn resolve(&mut self, resolve: impl Fn(&str) -> String) {
        // Without a path, these commands show the current directory of the shell.
        if let Command::Ls(Ls { paths, .. })
        | Command::Du(Du { paths, .. })
        | Command::Find(Find { paths, .. }) = self
            && paths.is_empty()
        {
            paths.push(String::new());
        }
        for path in self.paths() {
            *path = resolve(path);
        }
        for place in self.places() {
            if let Some(remote) = place.to_str().and_then(|place| place.strip_prefix(REMOTE)) {
                // Cleaning removes a final `.`, but it means "the content of the directory": put it back.
                let content = if names_content(remote.as_bytes()) {
                    "/."
                } else {
                    ""
                };
                *place = format!("{REMOTE}{}{content}", resolve(remote)).into();
            } else if place.as_bytes().starts_with(b"~") {
                *place = minfs_proto::home::expand(&place).into();
            }
        }
    }

    /// The arguments that are local paths, or cluster paths with [`REMOTE`].
    fn places(&mut self) -> Vec<&mut OsString> {
        match self {
            Command::Cp(Cp { places, .. }) => places.iter_mut().collect(),
            Command::Sync(Sync {
                source, destination, ..
            }) => vec![source, destination],
            _ => Vec::new(),
        }
    }

    /// The arguments that are always cluster paths. The path to which a link points is none of them.
    fn paths(&mut self) -> Vec<&mut String> {
        match self {
            Command::Mkdir { paths, .. }
            | Command::Touch { paths }
            | Command::Rm(Rm { paths, .. })
            | Command::Join(Join { paths })
            | Command::Ls(Ls { paths, .. })
            | Command::Du(Du { paths, .. })
            | Command::Find(Find { paths, .. }) => paths.iter_mut().collect(),
            Command::Cat(cat) => cat.paths.iter_mut().collect(),
            Command::Mv(mv) => mv.paths.iter_mut().collect(),
            Command::Chmod(chmod) => chmod.paths.paths.iter_mut().collect(),
            Command::Chown(chown) => chown.paths.paths.iter_mut().collect(),
            Command::Replicas { path, .. } | Command::Fsck { path, .. } => path.iter_mut().collect(),
            Command::Restore(Restore { path, to, .. }) => [path].into_iter().chain(to).collect(),
            Command::Public(Public { path, root, .. }) => [root].into_iter().chain(path).collect(),
            Command::Share(Share { path, root, .. }) => vec![path, root],
            Command::Stat(Stat { path, .. })
            | Command::Log(Log { path })
            | Command::Truncate(Truncate { path, .. })
            | Command::Quota(QuotaOfDirectory { path, .. })
            | Command::S3(S3 { root: path, .. })
            | Command::Console(Console { s3_root: path, .. })
            | Command::Migrate { path, .. }
            | Command::User {
                command: UserCommand::Grant { path, .. } | UserCommand::Revoke { path, .. },
            }
            | Command::Ln(Ln { link: path, .. })
            | Command::Mirror { remote: path, .. }
            | Command::Diff { remote: path, .. }
            | Command::Put(Put { remote: path, .. })
            | Command::Append(Append { remote: path, .. })
            | Command::Get(Get { remote: path, .. }) => vec![path],
            Command::Cp(_)
            | Command::Sync(_)
            | Command::Df(_)
            | Command::Snapshot(_)
            | Command::Shell
            | Command::Cluster { .. }
            | Command::Leader
            | Command::Backup { .. }
            | Command::Server(_)
            | Command::Mount(_)
            | Command::Mounts(_)
            | Command::Security { .. }
            | Command::Node { .. }
            | Command::User { .. }
            | Command::Token { .. }
            | Command::Profile { .. }
            | Command::Ready(_)
            | Command::InitCluster(_)
            | Command::Completions { .. }
            | Command::ManPages { .. } => Vec::new(),
        }
    }
}
