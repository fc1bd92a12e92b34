//! Reads and changes attributes, and reads symbolic links.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::{Errno, FileAttr, FileHandle, FileType, INodeNo, TimeOrNow};
use minfs_client::names::unescape;
use minfs_client::proto::v1::{Expected, SetInode};
use minfs_client::{AttributeChange, Node, Operation};

use crate::attributes::setter::Setter;
use crate::attributes::{SETGID, SETUID, attr_of, cluster_time, now};
use crate::errno::{Result, gone};
use crate::file::{RefreshReason, Resizing};
use crate::fs::Fs;
use crate::inodes::{InodeKind, ROOT};
use crate::leases::Effect;

/// The attribute changes that one `setattr` call requests, and their preconditions.
#[derive(Clone, Default)]
pub(crate) struct Changes {
    pub(crate) attributes: AttributeChange,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<TimeOrNow>,
    pub(crate) mtime: Option<TimeOrNow>,
    pub(crate) expected: Expected,
}

impl Fs {
    /// Returns an inode's attributes for a reply to the kernel.
    pub(crate) async fn getattr(self: &Arc<Self>, number: u64, occasion: RefreshReason) -> Result<FileAttr> {
        let attr = match (self.open_file(number), self.what(number)) {
            (Some(file), _) => Ok(Some(file.catch_up(self, occasion).await?)),
            (None, InodeKind::Real(address)) => match (self.stat(&address).await, self.open_file(number)) {
                // The file was opened while the attributes were being fetched.
                (Ok(node), Some(file)) => file.attr_beside(self, &node).await.map(Some),
                // Use the node's inode instead of `number`, so that the mount's root reports its real inode number
                // instead of 1.
                (node, _) => node.map(|node| Some(attr_of(address.tree.number(node.inode), &node))),
            },
            (None, InodeKind::Past(_) | InodeKind::Link(_)) => Ok(None),
        };
        if let (ROOT, Ok(Some(attr))) = (number, attr) {
            self.inodes().root = Some(attr);
        }
        match (attr, self.inodes().get(number)) {
            (Ok(Some(attr)), Some(inode)) => {
                inode.attr = attr;
                inode.ceiling = inode.ceiling.max(attr.size);
                Ok(attr)
            }
            (Ok(None), Some(inode)) => Ok(inode.attr),
            // The inode was deleted, but a program still has it open as a directory, as a FIFO or with `O_PATH`.
            (Err(Errno::ESTALE), Some(inode)) if inode.was_removed => Ok(FileAttr {
                nlink: 0,
                ..inode.attr
            }),
            (attr, _) => attr?.ok_or(Errno::ESTALE),
        }
    }

    /// Serves a `setattr`, which names `handle` if it comes through a descriptor. The guard must live until the reply
    /// has been sent.
    pub(crate) async fn setattr(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        handle: Option<FileHandle>,
        changes: Changes,
    ) -> Result<(FileAttr, Option<Resizing>)> {
        let size = changes.size;
        let open = handle.and_then(|handle| self.open_files.get(handle.0).ok());
        match (open, size) {
            (Some(open), Some(_)) => open.check_edit()?,
            (Some(open), None) => open.check()?,
            (None, Some(_)) => self.check_mode(number, || by, 0o2)?,
            (None, None) => (),
        }
        let truncated = size.map(|_| self.file(number)).transpose()?;
        let Some(file) = truncated.or_else(|| self.open_file(number)) else {
            self.change_attributes(by, number, changes).await?;
            return Ok((self.getattr(number, RefreshReason::Entry).await?, None));
        };
        let resizing = file.resizing();
        if let Some(size) = size {
            file.truncate(self, by.pid, size).await?;
            self.change_attributes(by, number, changes).await?;
            by.drop_setuid(self, &file).await?;
            file.refresh(self, Duration::ZERO).await?;
        } else if self.probed_by(by.pid).is_none() {
            self.change_attributes(by, number, changes).await?;
            self.getattr(number, RefreshReason::Entry).await?;
        }
        Ok((file.show_set(by.pid, size).await, Some(resizing)))
    }

    /// Applies all of `changes` except the size.
    async fn change_attributes(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        mut changes: Changes,
    ) -> Result<()> {
        let AttributeChange { mode, uid, gid, .. } = changes.attributes;
        self.keep_stored(number, &mut changes.attributes)?;
        let is_chown = uid.or(gid).is_some();
        // A truncation comes with the present as its mtime, which the truncation itself has set.
        let is_of_truncation = changes.size.is_some() && changes.mtime == Some(TimeOrNow::Now);
        let sets_time = changes.atime.is_some() || changes.mtime.is_some() && !is_of_truncation;
        let is_touch = [changes.atime, changes.mtime] == [Some(TimeOrNow::Now); 2];
        if mode.is_none() && !is_chown {
            if is_touch {
                return self.touch(by, number, changes).await;
            }
            // The kernel also sends an empty request before a write to a setuid file, whose bit the write then clears.
            if !sets_time {
                return Ok(());
            }
        }
        changes.expected.owner = by.expected_owner(self, number)?;
        let has_bits = |attr: FileAttr| {
            attr.kind != FileType::Directory && u32::from(attr.perm) & (SETUID | SETGID) != 0
        };
        let clears_bits = is_chown && mode.is_none() && self.inodes().attr(number).is_some_and(has_bits);
        if clears_bits {
            let change = |node: &Node| {
                let mut changes = changes.clone();
                changes.attributes.mode = Some(by.mode_after_change(node));
                Some(changes)
            };
            return self.set_inode_from(by.pid, number, change).await;
        }
        match self.set_inode(by.pid, number, changes).await {
            // A failed precondition means that another client has changed the file's owner.
            Err(Errno::ENODATA) => Err(Errno::EPERM),
            set => set,
        }
    }

    /// Sets both times to the present, which the owner and every writer may do.
    async fn touch(self: &Arc<Self>, by: Setter, number: u64, changes: Changes) -> Result<()> {
        if let Ok(owner) = by.expected_owner(self, number) {
            let mut as_owner = changes.clone();
            as_owner.expected.owner = owner;
            match self.set_inode(by.pid, number, as_owner).await {
                Err(Errno::ENODATA) => self.leases.forget(self.inode_of(number)),
                set => return set,
            }
        }
        if !by.may(self, &self.node(number).await?, 0o2) {
            return Err(Errno::EACCES);
        }
        self.set_inode(by.pid, number, changes).await
    }

    /// Returns an inode's current attributes. They are empty for the virtual `.past` directory and its links.
    pub(crate) async fn node(&self, number: u64) -> Result<Node> {
        if let Some(file) = self.open_file(number) {
            file.refresh(self, Duration::ZERO).await?;
            return Ok(file.node());
        }
        match self.what(number) {
            InodeKind::Real(address) => self.stat(&address).await,
            InodeKind::Past(_) | InodeKind::Link(_) => Ok(Node::default()),
        }
    }

    /// Applies the change that `change` computes from the current attributes, if it returns one. Retries if the mode
    /// changes concurrently, so that another client's `chmod` is never undone.
    pub(crate) async fn set_inode_from(
        self: &Arc<Self>,
        pid: u32,
        number: u64,
        change: impl Fn(&Node) -> Option<Changes>,
    ) -> Result<()> {
        loop {
            let node = self.node(number).await?;
            let Some(mut changes) = change(&node) else {
                return Ok(());
            };
            if changes.expected.owner.is_some_and(|owner| owner != node.uid) {
                return Err(Errno::EPERM);
            }
            changes.expected.mode = Some(node.mode);
            match self.set_inode(pid, number, changes).await {
                Err(Errno::ENODATA) => self.leases.forget(number),
                done => return done,
            }
        }
    }

    pub(crate) async fn set_inode(self: &Arc<Self>, pid: u32, number: u64, changes: Changes) -> Result<()> {
        let address = self.present(number)?;
        // Flush pending writes first, because committing them later would overwrite the new mtime. Skip mapped pages
        // during a truncation, when the kernel does not write pages back.
        if let Some(file) = self
            .open_file(number)
            .filter(|_| changes.mtime.is_some() && changes.size.is_none())
        {
            file.write_mapped_pages(self).await;
        }
        self.hand_over(Some(number)).await;
        let time = now();
        let of = |given| match given {
            TimeOrNow::SpecificTime(given) => cluster_time(given),
            TimeOrNow::Now => time,
        };
        let is_chmod_of_root = number == ROOT && changes.attributes.mode.is_some();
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
        let changed = self
            .change(pid, Operation::SetInode(set), changes.expected, time, effect)
            .await;
        changed.map_err(gone)?;
        if is_chmod_of_root {
            self.shows_root_mode.store(true, Ordering::Relaxed);
        }
        match self.open_file(number) {
            Some(file) => file.refresh(self, Duration::ZERO).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn readlink(&self, INodeNo(number): INodeNo) -> Result<OsString> {
        match self.what(number) {
            InodeKind::Real(address) => Ok(unescape(&self.stat(&address).await?.link_to)),
            InodeKind::Link(to) => Ok(to.into()),
            InodeKind::Past(_) => Err(Errno::EINVAL),
        }
    }
}
