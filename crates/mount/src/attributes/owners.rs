//! Decides which owner the kernel sees for a file. The stored owners never change, and the servers still enforce the rights
//! of the mount's cluster user.
//!
//! - `map_root` shows the files of uid 0, which the cluster's administrator has, as owned by the mounting account.
//! - `personal` shows every file as owned by one account, because colleagues have different uids on their machines. The
//!   mount's root gets the mode 0700, with which the kernel keeps all other accounts out.
//!
//! Root mounts the entries in `/etc/fstab`, so those name the account: `map_root=UID` or `personal=ACCOUNT`.

use fuser::FileAttr;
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

    /// Removes from `change` what would store the attributes that a personal mount only pretends. Programs such as
    /// `cp -p` and vim set the owner that they have read.
    pub(crate) fn keep_stored(self, number: u64, change: &mut AttributeChange) {
        if self.is_personal() {
            change.uid = None;
            change.gid = None;
            change.mode = change.mode.filter(|_| number != ROOT);
        }
    }
}

impl Fs {
    /// Returns `attr` as the kernel is to see it.
    pub(crate) fn shown(&self, attr: FileAttr) -> FileAttr {
        match self.owners {
            Owners::MapRoot(uid, gid) => FileAttr {
                uid: if attr.uid == 0 { uid } else { attr.uid },
                gid: if attr.gid == 0 { gid } else { attr.gid },
                ..attr
            },
            Owners::Personal(uid, gid) => {
                let perm = if self.number_of(attr.ino.0) == ROOT {
                    0o700
                } else if self.ignores_modes {
                    // Samba grants "full control" only to an owner who has all three permissions.
                    attr.perm | 0o700
                } else {
                    attr.perm
                };
                FileAttr {
                    uid,
                    gid,
                    perm,
                    ..attr
                }
            }
        }
    }
}
