//! Identifies the process that changes a file, and decides what it may do. The kernel has already decided that, but from
//! its cached owner and mode, which another machine may have changed since.

use std::sync::Arc;

use fuser::Errno;
use minfs_client::Node;
use minfs_client::proto::modes::without_setuid;

use crate::attributes::acl::{ACCESS, Acl};
use crate::attributes::{SETGID, attr_of};
use crate::errno::Result;
use crate::file::File;
use crate::fs::Fs;
use crate::requests::processes::{OVERRIDES_MODES, OVERRIDES_OWNERS, account_of, has_group, is_capable};

/// The process that changes an attribute. `uid` and `gid` are `None` if they cannot be determined.
#[derive(Clone, Copy)]
pub(crate) struct Setter {
    pub(crate) pid: u32,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    /// Whether an id-mapped mount may give the process other ids, so that these cannot be compared with a file's.
    pub(crate) may_be_mapped: bool,
}

impl Setter {
    /// `ids` are the uid and gid in the kernel's request. A mount that allows id-mapping gets none, and reads `/proc`.
    pub(crate) fn new(pid: u32, ids: Option<(u32, u32)>) -> Setter {
        let (uid, gid) = ids.or_else(|| account_of(pid)).unzip();
        Setter {
            pid,
            uid,
            gid,
            may_be_mapped: ids.is_none(),
        }
    }

    /// Returns the owner that the file must still have when a change of its mode, group or ACL is applied, or `None` if
    /// the owner does not matter.
    pub(crate) fn expected_owner(self, fs: &Fs, number: u64) -> Result<Option<u32>> {
        let seen = fs.inodes().attr(number);
        match seen.filter(|_| self.uid != Some(0) && !fs.owners.is_personal()) {
            Some(seen) if self.may_be_mapped => fs.check_owner(number).map(|()| Some(seen.uid)),
            // The caller does not own the file, so the kernel must have allowed the change based on a stale owner.
            Some(seen)
                if self.uid != Some(fs.shown(seen).uid)
                    && !is_capable(self.pid, OVERRIDES_OWNERS).unwrap_or(true) =>
            {
                Err(Errno::EPERM)
            }
            seen => Ok(seen.map(|seen| seen.uid)),
        }
    }

    /// Returns whether `node` grants the process the permission bits `wanted`. If an id mapping may apply, every account
    /// must have them.
    pub(crate) fn may(self, fs: &Fs, node: &Node, wanted: u16) -> bool {
        if self.uid == Some(0) {
            return true;
        }
        let attr = fs.shown(attr_of(node.inode, node));
        let acl = Acl::of(node, ACCESS).filter(Acl::is_extended);
        let grants = |shift: u16| attr.perm >> shift & wanted == wanted;
        let is_granted = match (self.uid, acl) {
            (_, acl) if self.may_be_mapped => acl.is_none() && [6, 3, 0].into_iter().all(grants),
            (Some(uid), _) if uid == attr.uid => grants(6),
            (Some(uid), Some(acl)) => {
                acl.permits(uid, |gid| self.is_in(gid.unwrap_or(attr.gid)), wanted as u8)
            }
            _ if self.is_in(attr.gid) => grants(3),
            _ => grants(0),
        };
        is_granted || !self.may_be_mapped && is_capable(self.pid, OVERRIDES_MODES) == Some(true)
    }

    pub(super) fn is_in(self, group: u32) -> bool {
        self.uid == Some(0) || self.gid == Some(group) || has_group(self.pid, group)
    }

    /// Returns the mode that `node` keeps when this process changes its content or its owner.
    pub(crate) fn mode_after_change(self, node: &Node) -> u32 {
        let mode = without_setuid(node.mode);
        if mode & SETGID != 0 && !self.is_in(node.gid) {
            return mode & !SETGID;
        }
        mode
    }

    /// Clears the file's setuid bit for a content change other than `write`, unless the caller is root.
    pub(crate) async fn drop_setuid(self, fs: &Arc<Fs>, file: &File) -> Result<()> {
        match self.uid {
            Some(0) => Ok(()),
            _ => file.drop_privileges(fs, self.pid, Some(self)).await,
        }
    }
}
