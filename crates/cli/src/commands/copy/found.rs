//! What a copy finds at a path.

use minfs_client::proto::modes::plain_mode;
use minfs_client::{AttributeChange, Node};

use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::output::hard_links;

/// A name in a directory, as the cluster has it, and what is there.
pub(super) type Listed = (String, Result<Found, Failure>);

/// A file, directory or link, local or in the cluster.
#[derive(Debug, Clone)]
pub(super) struct Found {
    pub(super) kind: Kind,
    /// In bytes. For a directory in the cluster: of everything below it; for a local one it means nothing.
    pub(super) size: u64,
    /// That for a copy without the POSIX ACL.
    pub(super) mode: u32,
    /// The user and the group.
    pub(super) owner: (u32, u32),
    pub(super) mtime_ms: i64,
    /// The path to which a link points, as the cluster has it.
    pub(super) link_to: String,
    /// The file has more names, which may be outside the tree.
    pub(super) has_hard_links: bool,
    /// Only in the cluster: the MD5 digest of a file if it is known, the inode and the version.
    pub(super) md5: String,
    pub(super) inode: u64,
    pub(super) version: u64,
}

impl Found {
    /// What a copy gets: the time, the mode unless it is a link, and with `owner` the user and the group.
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

impl From<Node> for Found {
    fn from(node: Node) -> Self {
        Found {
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
