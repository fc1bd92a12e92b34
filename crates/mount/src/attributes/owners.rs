//! Decides which owner the kernel sees for a file. The stored owners never change, and the servers still enforce the rights
//! of the mount's cluster user.
//!
//! - `map_root` shows the files of uid 0, which the cluster's administrator has, as owned by the mounting account.
//! - `personal` shows every file as owned by one account, because colleagues have different uids on their machines. The
//!   mount's root gets the mode 0700, with which the kernel keeps all other accounts out. After a `chmod` through the
//!   mount, the root shows its stored mode, as far as that lets nobody in. New files belong to the mount's cluster user.
//!
//! Root mounts the entries in `/etc/fstab`, so those name the account: `map_root=UID` or `personal=ACCOUNT`.

use std::sync::atomic::Ordering;

use fuser::{Errno, FileAttr, FileType};
use minfs_client::AttributeChange;
use nix::unistd::User;
use rustix::process::{getegid, geteuid};

use crate::fs::Fs;
use crate::inodes::ROOT;
use crate::{Error, Options};

/// The option with which a personal mount shows every file with all of the owner's permissions. Samba's clients cannot run `chmod`.
pub(crate) const IGNORE_MODES: &str = "ignore_modes";

/// Which files are shown with another uid and gid than the stored ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owners {
    /// These ids are shown in place of uid 0 and gid 0.
    MapRoot(u32, u32),
    /// These ids are shown for every file.
    Personal(u32, u32),
}

fn parse_uid(text: &str) -> Option<u32> {
    text.parse().ok().filter(|uid| *uid != u32::MAX)
}

/// Returns the uid and gid of the account with this name or uid. A uid needs no account, because a directory service may
/// be away at boot.
fn ids_of(account: &str) -> Option<(u32, u32)> {
    let Some(uid) = parse_uid(account) else {
        let user = User::from_name(account).ok()??;
        return Some((user.uid.as_raw(), user.gid.as_raw()));
    };
    let user = User::from_uid(uid.into()).ok().flatten();
    Some((uid, user.map_or(uid, |user| user.gid.as_raw())))
}

impl Owners {
    /// Parses one mount option. Returns `None` if it is not about owners.
    pub(crate) fn parse(option: &str) -> Result<Option<Owners>, Error> {
        let uid = geteuid().as_raw();
        let gid = getegid().as_raw();
        Ok(match option.split_once('=') {
            None if option == "map_root" => Some(Owners::MapRoot(uid, if uid == 0 { 0 } else { gid })),
            None if option == "personal" => Some(Owners::Personal(uid, gid)),
            Some(("map_root", uid)) => parse_uid(uid).map(|uid| Owners::MapRoot(uid, 0)),
            Some(("personal", account)) => {
                let (uid, gid) = ids_of(account)
                    .ok_or_else(|| Error::Unusable(option.to_owned(), "this machine has no such account"))?;
                Some(Owners::Personal(uid, gid))
            }
            Some(_) | None => None,
        })
    }

    /// Reads the options of a mount. The last one counts, but `map_root` never undoes `personal`.
    pub(crate) fn new(options: &Options) -> Result<Owners, Error> {
        let mut owners = Owners::MapRoot(0, 0);
        for option in &options.mount_options {
            owners = Owners::parse(option)?
                .filter(|new| new.is_personal() || !owners.is_personal())
                .unwrap_or(owners);
        }
        Ok(owners)
    }

    pub(crate) fn is_personal(self) -> bool {
        matches!(self, Owners::Personal(..))
    }

    /// Returns whether the mount is for another account than the one that runs it.
    pub(crate) fn is_for_another(self) -> bool {
        matches!(self, Owners::Personal(uid, _) if uid != geteuid().as_raw())
    }

    /// Returns the uid that the kernel sees for a file of the owner `stored`.
    pub(crate) fn shown_uid(self, stored: u32) -> u32 {
        match self {
            Owners::MapRoot(..) if stored != 0 => stored,
            Owners::MapRoot(uid, _) | Owners::Personal(uid, _) => uid,
        }
    }
}

impl Fs {
    /// Removes from `change` the attributes that a personal mount already shows without storing them. Programs such as
    /// `cp -p` and vim set the owner that they have read. Fails with `EPERM` for a change that the mount could not show.
    pub(crate) fn keep_stored(&self, number: u64, change: &mut AttributeChange) -> Result<(), Errno> {
        let Owners::Personal(uid, gid) = self.owners else {
            return Ok(());
        };
        if change.uid.take().is_some_and(|new| new != uid) || change.gid.take().is_some_and(|new| new != gid)
        {
            return Err(Errno::EPERM);
        }
        if let Some(mode) = change.mode
            && !self.stores_mode(number, mode)?
        {
            change.mode = None;
        }
        Ok(())
    }

    /// Returns false if `mode` is what the root of a personal mount shows in place of its stored mode. Fails with `EPERM`
    /// if it would let other accounts into such a mount.
    pub(crate) fn stores_mode(&self, number: u64, mode: u32) -> Result<bool, Errno> {
        if number != ROOT || !self.owners.is_personal() {
            return Ok(true);
        }
        if self.allows_others && mode & 0o077 != 0 {
            return Err(Errno::EPERM);
        }
        Ok(mode != 0o700 || self.shows_root_mode.load(Ordering::Relaxed))
    }

    /// Returns `attr` as the kernel is to see it. This can lock `inodes`.
    pub(crate) fn shown(&self, attr: FileAttr) -> FileAttr {
        let uid = self.owners.shown_uid(attr.uid);
        let (gid, perm) = match self.owners {
            Owners::MapRoot(_, gid) if attr.gid == 0 => (gid, attr.perm),
            Owners::MapRoot(..) => (attr.gid, attr.perm),
            Owners::Personal(_, gid) => (gid, self.personal_mode(&attr)),
        };
        FileAttr {
            uid,
            gid,
            perm,
            ..attr
        }
    }

    fn personal_mode(&self, attr: &FileAttr) -> u16 {
        let number = self.number_of(attr.ino.0);
        let mut mode = attr.perm;
        if number == ROOT && !self.shows_root_mode.load(Ordering::Relaxed) {
            mode = 0o700;
        } else if number == ROOT && self.allows_others {
            mode &= !0o077;
        }
        if self.ignores_modes {
            // Samba grants "full control" only to an owner who has all three permissions.
            return mode | 0o700;
        }
        if attr.kind != FileType::Symlink && self.is_read_only(number) {
            mode &= !0o222;
        }
        mode
    }
}
