//! Reads and changes attributes, extended attributes and links.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, FileAttr, INodeNo, TimeOrNow, XattrFlags};
use minfs_client::names::unescape;
use minfs_client::proto::v1::SetInode;
use minfs_client::{AttributeChange, Node, Operation};

use crate::attributes::{attr_of, cluster_time, now};
use crate::errno::{Result, gone};
use crate::fs::Fs;
use crate::inodes::What;
use crate::leases::Effect;

/// The kernel asks for it before each write, to remove it.
pub(crate) const CAPABILITY: &str = "security.capability";

/// `ls -l` asks each file for it, until it hears that the file system has no labels.
const LABEL: &str = "security.selinux";

/// What `setattr` changes.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) attributes: AttributeChange,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<TimeOrNow>,
    pub(crate) mtime: Option<TimeOrNow>,
}

/// Whether programs see this extended attribute. Those of S3 are in no namespace of Linux, and the kernel would not enforce ACLs.
fn is_shown(name: &str) -> bool {
    ["user.", "trusted.", "security."]
        .iter()
        .any(|namespace| name.starts_with(namespace))
}

impl Fs {
    /// The attributes as they are now. `None`: it is part of `.past`.
    async fn node(&self, number: u64) -> Result<Option<Node>> {
        if let Some(file) = self.open_file(number) {
            file.refresh(self, Duration::ZERO).await?;
            return Ok(Some(file.node()));
        }
        match self.what(number) {
            What::Real(address) => self.stat(&address).await.map(Some),
            What::Past(_) | What::Link(_) => Ok(None),
        }
    }

    /// The kernel names a `handle` before it reads from its pages. `stat` names none.
    pub(crate) async fn getattr(&self, number: u64, handle: Option<u64>) -> Result<FileAttr> {
        // Its pages must not be read after a lock is lost.
        if let Some(open) = handle.and_then(|handle| self.open_files.get(handle).ok()) {
            open.check()?;
        }
        let attr = match (self.open_file(number), self.what(number)) {
            (Some(file), _) => {
                match handle {
                    Some(_) => file.catch_up(self, file.max_age(self)).await?,
                    None => file.refresh(self, Duration::ZERO).await?,
                }
                Ok(Some(file.attr()))
            }
            (None, What::Real(address)) => {
                let node = self.stat(&address).await;
                // So the root shows its inode in the cluster, too.
                node.map(|node| Some(attr_of(address.tree.number(node.inode), &node)))
            }
            (None, What::Past(_) | What::Link(_)) => Ok(None),
        };
        match (attr, self.inodes().get(number)) {
            (Ok(Some(attr)), Some(inode)) => {
                inode.attr = attr;
                Ok(attr)
            }
            (Ok(None), Some(inode)) => Ok(inode.attr),
            // A program still has a directory, a FIFO or a path open.
            (Err(Errno::ESTALE), Some(inode)) if inode.was_removed => Ok(FileAttr {
                nlink: 0,
                ..inode.attr
            }),
            (attr, _) => attr?.ok_or(Errno::ESTALE),
        }
    }

    pub(crate) async fn setattr(
        self: &Arc<Self>,
        pid: u32,
        number: u64,
        changes: Changes,
    ) -> Result<FileAttr> {
        if let Some(size) = changes.size {
            self.file(number)?.truncate(self, pid, size).await?;
        }
        let only_truncates = changes.size.is_some()
            && changes.attributes == AttributeChange::default()
            && matches!(
                (changes.atime, changes.mtime),
                (None, None | Some(TimeOrNow::Now))
            );
        if !only_truncates {
            self.set_inode(pid, number, changes).await?;
        }
        self.getattr(number, None).await
    }

    pub(crate) async fn set_inode(self: &Arc<Self>, pid: u32, number: u64, changes: Changes) -> Result<()> {
        let address = self.present(number)?;
        // A later commit would undo the times.
        self.hand_over(Some(number)).await;
        let time = now();
        let of = |given| match given {
            TimeOrNow::SpecificTime(given) => cluster_time(given),
            TimeOrNow::Now => time,
        };
        let set = SetInode {
            file: Some(address.handle()),
            attributes: Some(changes.attributes),
            mtime: changes.mtime.map(of),
            atime: changes.atime.map(of),
        };
        let parent = self
            .inodes()
            .get(number)
            .map(|inode| self.inode_of(inode.place.parent));
        let effect = Effect::Set(address.inode, parent, set.clone().into());
        let changed = self.change(pid, Operation::SetInode(set), time, effect).await;
        changed.map_err(gone)?;
        match self.open_file(number) {
            Some(file) => file.refresh(self, Duration::ZERO).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn readlink(&self, INodeNo(number): INodeNo) -> Result<OsString> {
        match self.what(number) {
            What::Real(address) => Ok(unescape(&self.stat(&address).await?.link_to)),
            What::Link(to) => Ok(to.into()),
            What::Past(_) => Err(Errno::EINVAL),
        }
    }

    pub(crate) async fn getxattr(&self, number: u64, name: &str) -> Result<Vec<u8>> {
        if !is_shown(name) {
            return Err(Errno::EOPNOTSUPP);
        }
        let node = match self.open_file(number).filter(|_| name == CAPABILITY) {
            Some(file) => Some(file.node()),
            None => self.node(number).await?,
        };
        node.and_then(|mut node| node.extended.remove(name))
            .ok_or(if name == LABEL {
                Errno::EOPNOTSUPP
            } else {
                Errno::ENODATA
            })
    }

    /// The names, each with a zero behind it.
    pub(crate) async fn listxattr(&self, number: u64, is_root: bool) -> Result<Vec<u8>> {
        let node = self.node(number).await?.unwrap_or_default();
        let mut names: Vec<_> = node.extended.into_keys().collect();
        names.retain(|name| is_shown(name) && (is_root || !name.starts_with("trusted.")));
        names.sort();
        let names = names.iter().map(|name| unescape(name).into_vec());
        Ok(names.flat_map(|name| name.into_iter().chain([0])).collect())
    }

    /// Without a `value`, it removes the attribute.
    pub(crate) async fn setxattr(
        self: &Arc<Self>,
        pid: u32,
        number: u64,
        (name, value): (String, Option<Vec<u8>>),
        flags: XattrFlags,
    ) -> Result<()> {
        if !is_shown(&name) {
            return Err(Errno::EOPNOTSUPP);
        }
        self.present(number)?;
        if !flags.is_empty() {
            match self
                .node(number)
                .await?
                .is_some_and(|node| node.extended.contains_key(&name))
            {
                true if flags.contains(XattrFlags::XATTR_CREATE) => return Err(Errno::EEXIST),
                false if flags.contains(XattrFlags::XATTR_REPLACE) => return Err(Errno::ENODATA),
                true | false => (),
            }
        }
        let mut changes = Changes::default();
        match value {
            Some(value) => drop(changes.attributes.set_extended.insert(name, value)),
            None => changes.attributes.remove_extended.push(name),
        }
        self.set_inode(pid, number, changes).await
    }
}
