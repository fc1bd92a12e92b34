//! The types of local entries, and the counts of the entries that a command has skipped.

use std::fs;

use minfs_client::proto::v1::Special;
use minfs_client::{Kind as RemoteKind, Node};
use serde::Serialize;

/// The type of a local entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    File,
    Symlink,
    /// A socket, a pipe, a device.
    Special,
}

impl Kind {
    pub(crate) fn of(kind: fs::FileType) -> Self {
        if kind.is_dir() {
            Kind::Directory
        } else if kind.is_file() {
            Kind::File
        } else if kind.is_symlink() {
            Kind::Symlink
        } else {
            Kind::Special
        }
    }

    /// Returns the type of an entry in the cluster.
    pub(crate) fn of_node(node: &Node) -> Self {
        match node.kind() {
            RemoteKind::Directory => Kind::Directory,
            RemoteKind::File if node.special() == Special::None => Kind::File,
            RemoteKind::File => Kind::Special,
            RemoteKind::Symlink => Kind::Symlink,
        }
    }
}

/// The entries that a command skipped because of their type, or because their names are not UTF-8.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Skipped {
    pub(crate) symlinks: u64,
    pub(crate) special_files: u64,
    pub(crate) non_utf8_names: Vec<String>,
}

impl Skipped {
    pub(crate) fn count(&mut self, kind: Kind) {
        match kind {
            Kind::Symlink => self.symlinks += 1,
            Kind::Special => self.special_files += 1,
            Kind::Directory | Kind::File => (),
        }
    }

    pub(crate) fn add(&mut self, more: Skipped) {
        self.symlinks += more.symlinks;
        self.special_files += more.special_files;
        self.non_utf8_names.extend(more.non_utf8_names);
    }

    /// Returns a summary of the skipped entries, or `None` if nothing was skipped.
    pub(crate) fn sentence(&self) -> Option<String> {
        let Skipped {
            symlinks,
            special_files,
            non_utf8_names,
        } = self;
        if *symlinks == 0 && *special_files == 0 && non_utf8_names.is_empty() {
            return None;
        }
        let names = non_utf8_names.len();
        Some(format!(
            "skipped {symlinks} symlinks, {special_files} special files, {names} names not UTF-8"
        ))
    }
}
