//! Reads and changes extended attributes, and the ACLs among them.

use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use fuser::{Errno, XattrFlags};
use minfs_client::Kind;
use minfs_client::Node;
use minfs_client::names::unescape;
use minfs_client::proto::modes::CAPABILITY;

use crate::attributes::SETGID;
use crate::attributes::acl::{ACCESS, Acl, DEFAULT};
use crate::attributes::metadata::Changes;
use crate::errno::Result;
use crate::file::File;
use crate::fs::Fs;
use crate::inodes::ROOT;
use crate::requests::processes::{account_of, has_group, is_capable};

/// The SELinux label attribute. `ls -l` requests it for every file, until it gets `EOPNOTSUPP` once.
const LABEL: &str = "security.selinux";

/// A virtual attribute that exists only while the mount has no uncommitted writes and no unreported losses. The kernel
/// skips permission checks for `system.` attributes, so reading it never waits for a server.
pub(crate) const ALL_STORED: &str = "system.minfs.all_stored";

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
            Some(seen) if self.uid != Some(fs.shown(seen).uid) && !is_capable(self.pid) => Err(Errno::EPERM),
            seen => Ok(seen.map(|seen| seen.uid)),
        }
    }

    /// Clears the file's setuid bit for a content change other than `write`, unless the caller is root. The kernel may
    /// not know that another machine has set the bit.
    pub(crate) async fn drop_setuid(self, fs: &Arc<Fs>, file: &File) -> Result<()> {
        match self.uid {
            Some(0) => Ok(()),
            _ => file.drop_privileges(fs, self.pid, true).await,
        }
    }

    fn may_keep_setgid(self, node: &Node) -> bool {
        if self.may_be_mapped {
            // The caller's groups are not known, so keep setgid only on directories. There it grants no privilege, and the
            // `fsGroup` of a Kubernetes pod relies on it.
            return self.uid == Some(0) || node.kind() == Kind::Directory;
        }
        self.uid == Some(0) || self.gid == Some(node.gid) || has_group(self.pid, node.gid)
    }
}

fn is_acl(name: &str) -> bool {
    [ACCESS, DEFAULT].contains(&name)
}

/// Returns whether programs can see this extended attribute. The S3 gateway's attributes are hidden, because their
/// names are in no Linux namespace.
fn is_shown(name: &str) -> bool {
    is_acl(name)
        || ["user.", "trusted.", "security."]
            .iter()
            .any(|namespace| name.starts_with(namespace))
}

fn value_of(node: &Node, name: &str) -> Option<Vec<u8>> {
    if is_acl(name) {
        Acl::of(node, name).map(|acl| acl.to_bytes())
    } else {
        node.extended.get(name).cloned()
    }
}

impl Fs {
    /// Returns the attributes from which extended attributes are read. `ls -l` asks the mount point for some, and accepts
    /// `EOPNOTSUPP` while the servers of a personal mount are silent.
    async fn node_for_xattrs(&self, number: u64) -> Result<Node> {
        match self.contact.as_ref().filter(|_| number == ROOT) {
            Some(contact) => contact
                .unless_quiet(Box::pin(self.node(number)))
                .await
                .ok_or(Errno::EOPNOTSUPP)?,
            None => self.node(number).await,
        }
    }

    pub(crate) async fn getxattr(&self, number: u64, name: &str) -> Result<Vec<u8>> {
        if !is_shown(name) {
            return Err(Errno::EOPNOTSUPP);
        }
        // The kernel reads the capability attribute before every cached write, in order to remove it. Answer that from
        // memory.
        let node = match self.open_file(number).filter(|_| name == CAPABILITY) {
            Some(file) => file.node(),
            None => self.node_for_xattrs(number).await?,
        };
        value_of(&node, name).ok_or(if name == LABEL {
            Errno::EOPNOTSUPP
        } else {
            Errno::ENODATA
        })
    }

    /// Returns the names of the visible extended attributes, each terminated by a NUL byte.
    pub(crate) async fn listxattr(&self, number: u64, is_root: bool) -> Result<Vec<u8>> {
        let node = self.node_for_xattrs(number).await?;
        let names = node.extended.keys().filter(|name| {
            is_shown(name) && (is_root || !name.starts_with("trusted.")) && value_of(&node, name).is_some()
        });
        Ok(names
            .flat_map(|name| unescape(name).into_vec().into_iter().chain([0]))
            .collect())
    }

    /// Sets an extended attribute, or removes it if `value` is `None`.
    pub(crate) async fn setxattr(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        (name, value): (String, Option<Vec<u8>>),
        flags: XattrFlags,
    ) -> Result<()> {
        if !is_shown(&name) {
            return Err(Errno::EOPNOTSUPP);
        }
        self.present(number)?;
        if is_acl(&name) {
            let acl = value
                .map(|value| Acl::parse(&value).ok_or(Errno::EINVAL))
                .transpose()?;
            return self.set_acl(by, number, name, acl).await;
        }
        let mut changes = Changes::default();
        if !flags.is_empty() {
            let must_exist = flags.contains(XattrFlags::XATTR_REPLACE);
            // Check the flags here too, because a queued change returns before the servers have checked them.
            let exists = self.node(number).await?.extended.contains_key(&name);
            if exists && flags.contains(XattrFlags::XATTR_CREATE) {
                return Err(Errno::EEXIST);
            }
            if !exists && must_exist {
                return Err(Errno::ENODATA);
            }
            changes.expected.has_attributes = Some(must_exist);
        }
        match value {
            Some(value) => drop(changes.attributes.set_extended.insert(name, value)),
            None => changes.attributes.remove_extended.push(name),
        }
        self.set_inode(by.pid, number, changes).await
    }

    /// Sets or removes an ACL. `cp -a` gives every file an ACL that only repeats its mode. Such an ACL is turned into a
    /// plain `chmod`, which can be queued.
    async fn set_acl(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        name: String,
        acl: Option<Acl>,
    ) -> Result<()> {
        // The mode of this root is only pretended, so an ACL that was derived from it is not stored.
        if self.owners.is_personal() && number == ROOT && name == ACCESS {
            return Ok(());
        }
        let mode = acl.as_ref().filter(|_| name == ACCESS).map(Acl::mode);
        let stored = acl.filter(|acl| name == DEFAULT || acl.is_extended());
        let owner = by.expected_owner(self, number)?;
        let change = |node: &Node| {
            let mut changes = Changes::default();
            changes.expected.owner = owner;
            let loses_setgid = node.mode & SETGID != 0 && !by.may_keep_setgid(node);
            changes.attributes.mode =
                mode.map(|mode| node.mode & !0o777 & !if loses_setgid { SETGID } else { 0 } | mode);
            match &stored {
                Some(acl) => drop(
                    changes
                        .attributes
                        .set_extended
                        .insert(name.clone(), acl.to_bytes()),
                ),
                None if node.extended.contains_key(&name) => {
                    changes.attributes.remove_extended.push(name.clone())
                }
                None if mode.is_none() => return None,
                None => (),
            }
            Some(changes)
        };
        self.set_inode_from(by.pid, number, change).await
    }
}
