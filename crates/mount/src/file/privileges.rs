//! Checks permissions, and removes the setuid and setgid bits and the file capabilities when a file's content changes.
//! The kernel does both, too, but it relies on its cached attributes, which may be stale.

use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use minfs_client::proto::modes::{CAPABILITY, without_setuid};
use minfs_client::{AttributeChange, Node};

use super::File;
use crate::attributes::acl;
use crate::attributes::metadata::Changes;
use crate::attributes::xattrs::Setter;
use crate::errno::Result;
use crate::fs::Fs;
use crate::requests::processes::has_group;

impl File {
    /// Returns whether a write would have to remove any privileges from the file. `clears_setuid` is true for an
    /// unprivileged writer.
    pub(crate) fn has_privileges(&self, clears_setuid: bool) -> bool {
        without_privileges(&self.state().node, clears_setuid).is_some()
    }

    pub(crate) async fn drop_privileges(&self, fs: &Arc<Fs>, pid: u32, clears_setuid: bool) -> Result<()> {
        self.refresh(fs, Duration::ZERO).await?;
        if self.has_privileges(clears_setuid) {
            fs.set_inode_from(pid, self.number, |node| without_privileges(node, clears_setuid))
                .await?;
            fs.notices.drop_attributes(self.number);
        }
        Ok(())
    }
}

fn without_privileges(node: &Node, clears_setuid: bool) -> Option<Changes> {
    let mut changes = Changes::default();
    if clears_setuid && without_setuid(node.mode) != node.mode {
        changes.attributes.mode = Some(without_setuid(node.mode));
    }
    if node.extended.contains_key(CAPABILITY) {
        changes.attributes.remove_extended.push(CAPABILITY.to_owned());
    }
    (changes.attributes != AttributeChange::default()).then_some(changes)
}

impl Fs {
    /// Repeats the kernel's check of the permission bits `wanted`, if the kernel may have used an old mode or owner.
    /// The check is stricter than the kernel's if an ACL or an id mapping may apply.
    pub(crate) fn check_mode(&self, number: u64, by: impl FnOnce() -> Setter, wanted: u16) -> Result<()> {
        let Some(file) = self
            .open_file(number)
            .filter(|file| file.state().kernel.doubts_access)
        else {
            return Ok(());
        };
        let by = by();
        let state = file.state();
        let attr = self.shown(state.attr(number));
        let [owner, group, others] = [6, 3, 0].map(|shift| attr.perm >> shift);
        let granted = match by.uid {
            Some(0) => wanted,
            Some(uid) if uid == attr.uid && !by.may_be_mapped => owner,
            _ if state.node.extended.contains_key(acl::ACCESS) => 0,
            _ if by.may_be_mapped => owner & group & others,
            _ if by.gid == Some(attr.gid) || has_group(by.pid, attr.gid) => group,
            _ => others,
        };
        if granted & wanted != wanted {
            return Err(Errno::EACCES);
        }
        Ok(())
    }

    /// Fails while the kernel may have an outdated owner of the file in its cache.
    pub(crate) fn check_owner(&self, number: u64) -> Result<()> {
        match self.open_file(number) {
            Some(file) if file.state().kernel.doubts_owner && !self.owners.is_personal() => Err(Errno::EPERM),
            _ => Ok(()),
        }
    }
}
