//! A common interface to local paths and cluster paths. As in GNU `cp`, a trailing `/` or `/.` changes the meaning of
//! an argument.
//!
//! Invariant: symbolic links are followed in the paths that the user typed, but never below a destination. Below a
//! destination, a local entry is opened relative to the open root directory, and a cluster entry is addressed by the
//! inode of its parent.

use std::ffi::OsStr;
use std::io;

use minfs_client::files::{Destination, LocalPath};
use minfs_client::names::{escape, escape_typed, unescape};
use minfs_client::proto::errors::refusals;
pub(super) use minfs_client::tree::TreePath;
use minfs_client::{self as client, Client, Error, Node};

use super::found::{EntryInfo, Listed};
use super::local_tree::{self, blocking};
use crate::shared::arguments::paths::{REMOTE, clean, existing};
use crate::shared::failure::{Failure, local_failure};
use crate::shared::local::Kind;
use crate::shared::terminal::output::name_of;

/// A local path or a cluster path.
#[derive(Debug, Clone)]
pub(super) enum Location {
    Local(LocalPath),
    Remote(TreePath),
}

/// A parsed source or destination argument.
#[derive(Debug)]
pub(super) struct PathArgument {
    pub(super) location: Location,
    /// Whether the path must be a directory, because it ends with `/`, `.` or `..`.
    pub(super) directory: bool,
    /// Whether the path means the directory's content instead of the directory itself, as [`names_content`] decides.
    pub(super) content: bool,
}

/// Whether a path means the content of a directory and not the directory itself: its last part is `.` or
/// `..`, or it has no parts (`/`).
pub(crate) fn names_content(path: &[u8]) -> bool {
    let mut parts = path.split(|byte| *byte == b'/').rev();
    matches!(parts.find(|part| !part.is_empty()), None | Some(b"." | b".."))
}

/// Returns the cluster path in a `minfs:/path` argument, or `None` if the argument is a local path.
pub(super) fn remote_path(typed: &OsStr) -> Option<String> {
    escape_typed(typed).strip_prefix(REMOTE).map(str::to_owned)
}

impl PathArgument {
    pub(super) fn parse(typed: &OsStr) -> Result<Self, Failure> {
        let remote = remote_path(typed);
        let (location, path) = match &remote {
            None => (Location::Local(LocalPath::new(typed)), typed.as_encoded_bytes()),
            Some(path) => (Location::Remote(clean(path)?.as_str().into()), path.as_bytes()),
        };
        let content = names_content(path);
        Ok(Self {
            location,
            directory: content || path.ends_with(b"/"),
            content,
        })
    }
}

impl Location {
    pub(super) fn shown(&self) -> String {
        match self {
            Location::Local(local) => local.path().to_string_lossy().into_owned(),
            Location::Remote(place) => format!("{REMOTE}{}", place.path),
        }
    }

    /// Returns a map key that is unique to this path. A directory's key sorts before the keys of the entries below it.
    pub(super) fn key(&self) -> String {
        match self {
            Location::Local(local) => escape(local.path().as_os_str()),
            Location::Remote(_) => self.shown(),
        }
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self, Location::Local(_))
    }

    /// Returns the location of the entry `name` in this directory. `name` is in the cluster's escaped form.
    pub(super) fn child(&self, name: &str) -> Self {
        match self {
            Location::Local(local) => Location::Local(local.join(&unescape(name))),
            Location::Remote(place) => Location::Remote(place.child(name)),
        }
    }

    /// Returns the last component of the path, in the cluster's escaped form.
    pub(super) fn name(&self) -> String {
        match self {
            Location::Remote(place) => name_of(&place.path).to_string(),
            Location::Local(local) => escape(local.path().file_name().unwrap_or_default()),
        }
    }

    /// Returns a location for this argument that does not follow a symbolic link in the last component.
    pub(super) fn itself(&self) -> Self {
        match self {
            Location::Local(local) => Location::Local(LocalPath::entry(&local.path())),
            Location::Remote(_) => self.clone(),
        }
    }

    /// Opens the root of a local destination and keeps it open. Later writes then go into that directory, even if it is
    /// renamed or its path is replaced by a link.
    pub(super) async fn held(self) -> Result<Self, Failure> {
        match &self {
            Location::Local(local) => Ok(Location::Local(blocking(local, |it| it.clone().held()).await?)),
            Location::Remote(_) => Ok(self),
        }
    }

    /// Returns a location for writing into the directory `found`. In the cluster, that location addresses the directory
    /// by its inode.
    pub(super) fn entered(&self, found: &EntryInfo) -> Self {
        match self {
            Location::Local(_) => self.clone(),
            Location::Remote(place) => Location::Remote(place.entered(found.inode)),
        }
    }

    /// Returns the attributes of the entry at this location, or `None` if it does not exist.
    pub(super) async fn stat(&self, client: &Client) -> Result<Option<EntryInfo>, Failure> {
        match self {
            Location::Remote(place) => found(client.stat_link(place.target.clone()).await),
            Location::Local(local) => blocking(local, local_tree::stat).await,
        }
    }

    /// Returns the attributes of the entry that a command-line argument refers to, following symbolic links.
    pub(super) async fn stat_followed(&self, client: &Client) -> Result<Option<EntryInfo>, Failure> {
        match self {
            Location::Remote(place) => found(client.stat(place.target.clone()).await),
            Location::Local(_) => self.stat(client).await,
        }
    }

    /// The entries of this directory.
    pub(super) async fn list(&self, client: &Client) -> Result<Vec<Listed>, Failure> {
        match self {
            Location::Remote(place) => {
                let nodes = client.list(place.target.clone()).await?.into_iter();
                Ok(nodes.map(|node| listed(&place.path, node)).collect())
            }
            Location::Local(local) => blocking(local, local_tree::list).await,
        }
    }

    pub(super) fn missing(&self) -> Failure {
        match self {
            Location::Remote(place) => Error::NotFound(format!("not found: {}", place.path)).into(),
            Location::Local(local) => local_failure(local.path(), io::ErrorKind::NotFound.into()),
        }
    }

    pub(super) fn not_a_directory(&self) -> Failure {
        Error::from(refusals::not_a_directory(self.shown())).into()
    }

    /// Returns the error for a pipe, socket or device that was found in a tree and cannot be copied.
    pub(super) fn special(&self) -> Failure {
        let why = io::Error::other("a pipe, socket or device is copied only through a mount");
        local_failure(self.shown(), why)
    }
}

fn found(node: Result<Node, Error>) -> Result<Option<EntryInfo>, Failure> {
    Ok(existing(node)?.map(EntryInfo::from))
}

/// Returns the kind of a listed entry for the filter. An unreadable entry is treated as a file.
pub(super) fn kind_of(found: &Result<EntryInfo, Failure>) -> Kind {
    found.as_ref().map_or(Kind::File, |found| found.kind)
}

/// Converts one entry from the cluster's listing of `directory`, and validates its name.
pub(super) fn listed(directory: &str, node: Node) -> Listed {
    (
        node.name.clone(),
        check_name(directory, &node).map(|()| node.into()),
    )
}

/// Rejects names such as `..` in a server's listing, which could cause a write outside the destination directory.
pub(super) fn check_name(directory: &str, node: &Node) -> Result<(), Failure> {
    let name = node.name.as_str();
    if name.is_empty() || name == "." || name == ".." || name.contains('/') {
        let message = format!("the listing of {directory} has an invalid name: {name:?}");
        return Err(Error::FailedPrecondition(message).into());
    }
    Ok(())
}

/// Builds the upload destination for a file at `place`. `there` is the existing entry that the file replaces, if any.
pub(super) fn destination(place: &TreePath, there: Option<&EntryInfo>) -> Destination {
    let seen = there.map(|there| Node {
        version: there.version,
        kind: match there.kind {
            Kind::Symlink => client::Kind::Symlink.into(),
            Kind::Directory | Kind::File | Kind::Special => client::Kind::File.into(),
        },
        ..Node::default()
    });
    Destination::entry(place.target.clone(), seen.as_ref())
}
