//! Implements the option `map_root`, which shows files owned by root as owned by the mounting user. The stored owners
//! do not change. Entries in `/etc/fstab` are mounted by root, so they name the user with `map_root=UID`.
//!
//! The option exists because files of the cluster's administrator have uid 0, and the kernel checks permissions by uid.
//! The servers still enforce the rights of the mount's cluster user.

use fuser::FileAttr;
use rustix::process::{getegid, geteuid};

use crate::Options;

const MAP_ROOT: &str = "map_root";

/// Parses a `map_root` or `map_root=UID` option. Returns `None` for any other text.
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

/// The uid and gid that are shown in place of uid 0 and gid 0.
pub(crate) struct Owners(u32, u32);

impl Owners {
    pub(crate) fn new(options: &Options) -> Self {
        let last = options.mount_options.iter().rev().find_map(|it| mapped_by(it));
        last.unwrap_or(Self(0, 0))
    }

    /// Returns `attr` with root's uid and gid replaced, ready to be sent to the kernel.
    pub(crate) fn shown(&self, attr: FileAttr) -> FileAttr {
        FileAttr {
            uid: if attr.uid == 0 { self.0 } else { attr.uid },
            gid: if attr.gid == 0 { self.1 } else { attr.gid },
            ..attr
        }
    }
}
