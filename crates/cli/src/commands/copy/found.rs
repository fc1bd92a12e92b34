//! The type and attributes of an entry, in a form that is common to local entries and cluster entries.

use minfs_client::proto::modes::plain_mode;
use minfs_client::{AttributeChange, Node};

use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::terminal::output::hard_links;

/// One entry of a directory listing: its name in the cluster's escaped form, and its attributes or the error from
/// reading them.
pub(super) type Listed = (String, Result<EntryInfo, Failure>);

/// A file, directory or link, local or in the cluster.
#[derive(Debug, Clone)]
pub(super) struct EntryInfo {
    pub(super) kind: Kind,
    /// The size in bytes. For a directory in the cluster, it is the total size of the tree. For a local directory, it
    /// is meaningless.
    pub(super) size: u64,
    /// The mode to give to a copy. It takes into account that the source's POSIX ACL is not copied.
    pub(super) mode: u32,
    /// The user and the group.
    pub(super) owner: (u32, u32),
    pub(super) mtime_ms: i64,
    /// The target of a symbolic link, in the cluster's escaped form.
    pub(super) link_to: String,
    /// Whether the file has other hard links, which may be outside the copied tree.
    pub(super) has_hard_links: bool,
    /// The MD5 digest of a file, or empty if it is unknown. This field, `inode` and `version` are set only for entries
    /// in the cluster.
    pub(super) md5: String,
    pub(super) inode: u64,
    pub(super) version: u64,
}

impl EntryInfo {
    /// Returns the attributes to set on a copy of this entry: the modification time, the mode (except for a link), and,
    /// if `owner` is set, the user and group.
    pub(super) fn attributes(&self, owner: bool) -> AttributeChange {
        AttributeChange {
            mode: (self.kind != Kind::Symlink).then_some(self.mode),
            mtime_ms: Some(self.mtime_ms),
            uid: owner.then_some(self.owner.0),
            gid: owner.then_some(self.owner.1),
            ..AttributeChange::default()
        }
    }
}

impl From<Node> for EntryInfo {
    fn from(node: Node) -> Self {
        EntryInfo {
            kind: Kind::of_node(&node),
            has_hard_links: hard_links(&node).is_some(),
            size: node.size,
            mode: plain_mode(node.mode, &node.extended),
            owner: (node.uid, node.gid),
            mtime_ms: node.mtime_ms,
            link_to: node.link_to,
            md5: node.md5,
            inode: node.inode,
            version: node.version,
        }
    }
}
