//! The option `map_root`: the account that has mounted is shown as the owner of what root owns. Nothing else is stored.
//!
//! The administrator of a cluster has the id 0, and the kernel judges by ids. The servers still judge by the mount's rights.

use fuser::FileAttr;
use rustix::process::{getegid, geteuid};

use crate::Options;

pub(crate) const MAP_ROOT: &str = "map_root";

/// The user and the group that are shown for 0.
pub(crate) struct Owners(u32, u32);

impl Owners {
    pub(crate) fn new(options: &Options) -> Self {
        match options.mount_options.iter().any(|it| it == MAP_ROOT) && !geteuid().is_root() {
            true => Self(geteuid().as_raw(), getegid().as_raw()),
            false => Self(0, 0),
        }
    }

    /// What the kernel gets.
    pub(crate) fn shown(&self, attr: FileAttr) -> FileAttr {
        FileAttr {
            uid: if attr.uid == 0 { self.0 } else { attr.uid },
            gid: if attr.gid == 0 { self.1 } else { attr.gid },
            ..attr
        }
    }
}
