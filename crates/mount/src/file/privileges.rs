//! Removes the setuid and setgid bits and the file capabilities when a file's content changes. The kernel does this
//! too, but it relies on its cached attributes, which may be stale.

use std::sync::Arc;
use std::time::Duration;

use minfs_client::proto::modes::{CAPABILITY, without_setuid};
use minfs_client::{AttributeChange, Node};

use super::File;
use crate::errno::Result;
use crate::fs::Fs;
use crate::metadata::Changes;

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
