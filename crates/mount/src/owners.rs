//! The option `map_root`: the account that has mounted is shown as the owner of what root owns. Nothing else is stored.
//! Root mounts the lines of `/etc/fstab`, so there `map_root=UID` names the account.
//!
//! The administrator of a cluster has the id 0, and the kernel judges by ids. The servers still judge by the mount's rights.

use fuser::FileAttr;
use rustix::process::{getegid, geteuid};

use crate::Options;

const MAP_ROOT: &str = "map_root";

/// The owners that this option asks for. `None`: it is no valid `map_root`.
pub(crate) fn mapped_by(option: &str) -> Option<Owners> {
    match option.strip_prefix(MAP_ROOT)? {
        "" if geteuid().is_root() => Some(Owners(0, 0)),
        "" => Some(Owners(geteuid().as_raw(), getegid().as_raw())),
        rest => Some(Owners(
            rest.strip_prefix('=')?
                .parse()
                .ok()
                .filter(|uid| *uid != u32::MAX)?,
            0,
        )),
    }
}

/// The user and the group that are shown for 0.
pub(crate) struct Owners(u32, u32);

impl Owners {
    pub(crate) fn new(options: &Options) -> Self {
        let last = options.mount_options.iter().rev().find_map(|it| mapped_by(it));
        last.unwrap_or(Self(0, 0))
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
