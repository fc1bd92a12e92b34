//! Checks permissions, and removes the setuid and setgid bits and the file capabilities when a file's content changes.
//! The kernel checks permissions, too, but it relies on its cached attributes, which may be stale. It leaves the two bits
//! to the mount (`FUSE_HANDLE_KILLPRIV`), so a mode in a `setattr` always comes from a `chmod`.

use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use minfs_client::proto::modes::CAPABILITY;
use minfs_client::{AttributeChange, Node};

use super::File;
use crate::attributes::metadata::Changes;
use crate::attributes::setter::Setter;
use crate::attributes::{SETGID, SETUID};
use crate::errno::Result;
use crate::fs::Fs;

impl File {
    /// Returns whether a write would have to remove any privileges from the file. `unprivileged` returns the writer, if
    /// that has no privileges.
    pub(crate) fn has_privileges(&self, unprivileged: Option<impl FnOnce() -> Setter>) -> bool {
        let node = &self.state().node;
        let by = unprivileged.filter(|_| node.mode & (SETUID | SETGID) != 0);
        without_privileges(node, by.map(|by| by())).is_some()
    }

    pub(crate) async fn drop_privileges(
        &self,
        fs: &Arc<Fs>,
        pid: u32,
        unprivileged: Option<Setter>,
    ) -> Result<()> {
        self.refresh(fs, Duration::ZERO).await?;
        if self.has_privileges(unprivileged.map(|by| move || by)) {
            fs.set_inode_from(pid, self.number, |node| without_privileges(node, unprivileged))
                .await?;
            fs.notices.drop_attributes(self.number);
        }
        Ok(())
    }
}

fn without_privileges(node: &Node, unprivileged: Option<Setter>) -> Option<Changes> {
    let mut changes = Changes::default();
    changes.attributes.mode = unprivileged
        .map(|by| by.mode_after_change(node))
        .filter(|mode| *mode != node.mode);
    if node.extended.contains_key(CAPABILITY) {
        changes.attributes.remove_extended.push(CAPABILITY.to_owned());
    }
    (changes.attributes != AttributeChange::default()).then_some(changes)
}

impl Fs {
    /// Repeats the kernel's check of the permission bits `wanted`, if the kernel may have used an old mode or owner.
    pub(crate) fn check_mode(&self, number: u64, by: impl FnOnce() -> Setter, wanted: u16) -> Result<()> {
        let Some(file) = self
            .open_file(number)
            .filter(|file| file.state().kernel.doubts_access)
        else {
            return Ok(());
        };
        if !by().may(self, &file.node(), wanted) {
            return Err(Errno::EACCES);
        }
        Ok(())
    }

    /// Returns the group that the kernel has cached for an inode, or `None` if that is not certain.
    pub(crate) fn cached_group(&self, number: u64) -> Option<u32> {
        if let Some(file) = self.open_file(number) {
            let state = file.state();
            return (!state.kernel.doubts_group).then_some(state.node.gid);
        }
        let mut inodes = self.inodes();
        let is_doubted = inodes.get(number).is_some_and(|inode| inode.doubts_group);
        inodes.attr(number).filter(|_| !is_doubted).map(|attr| attr.gid)
    }

    /// Fails while the kernel may have an outdated owner of the file in its cache.
    pub(crate) fn check_owner(&self, number: u64) -> Result<()> {
        match self.open_file(number) {
            Some(file) if file.state().kernel.doubts_owner && !self.owners.is_personal() => Err(Errno::EPERM),
            _ => Ok(()),
        }
    }
}
