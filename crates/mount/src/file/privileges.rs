//! Checks permissions, and removes the setuid and setgid bits and the file capabilities when a file's content changes.
//! The kernel does both, too, but it relies on its cached attributes, which may be stale.

use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use minfs_client::proto::modes::{CAPABILITY, without_setuid};
use minfs_client::{AttributeChange, Node};

use super::File;
use crate::acl;
use crate::errno::Result;
use crate::fs::Fs;
use crate::metadata::Changes;
use crate::processes::has_group;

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
    /// `ids` are the caller's uid and gid.
    pub(crate) fn check_mode(
        &self,
        number: u64,
        pid: u32,
        ids: Option<(u32, u32)>,
        wanted: u16,
    ) -> Result<()> {
        let Some((file, (uid @ 1.., gid))) = self.open_file(number).zip(ids) else {
            return Ok(());
        };
        let state = file.state();
        let is_adopted = !state.kernel.doubts_access && state.kernel.access == Some(state.access());
        if is_adopted || state.node.inode == 0 {
            return Ok(());
        }
        let attr = self.shown(state.attr(number));
        let granted = if uid == attr.uid {
            attr.perm >> 6
        } else if state.node.extended.contains_key(acl::ACCESS) {
            // The kernel has checked the current ACL, whose mask the group bits are.
            attr.perm >> 3 | attr.perm
        } else if gid == attr.gid || has_group(pid, attr.gid) {
            attr.perm >> 3
        } else {
            attr.perm
        };
        if granted & wanted != wanted {
            return Err(Errno::EACCES);
        }
        Ok(())
    }
}
