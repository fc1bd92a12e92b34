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
use crate::processes::{Account, account_of, has_group};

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
    /// `ids` are the caller's uid and gid, which the kernel omits if an id-mapped mount may have changed them. The caller
    /// then needs the rights that its account has without that mapping.
    pub(crate) fn check_mode(&self, number: u64, pid: u32, ids: Option<Account>, wanted: u8) -> Result<()> {
        let Some(file) = self.open_file(number) else {
            return Ok(());
        };
        let state = file.state();
        // A mere race with a `chmod` is no reason to ignore the mapping.
        let has_changed = ids.is_some() && state.kernel.access != Some(state.access());
        if !state.kernel.doubts_access && !has_changed || state.node.inode == 0 {
            return Ok(());
        }
        let (uid, gid) = ids.or_else(|| account_of(pid)).unwrap_or((u32::MAX, u32::MAX));
        let attr = self.shown(state.attr(number));
        let is_member = |group| group == gid || has_group(pid, group);
        if uid != 0 && !acl::allows(&state.node, &attr, uid, is_member, wanted) {
            return Err(Errno::EACCES);
        }
        Ok(())
    }
}
