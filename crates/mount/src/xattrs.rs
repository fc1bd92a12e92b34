//! Reads and changes extended attributes, and the ACLs among them.

use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use fuser::{Errno, XattrFlags};
use minfs_client::Kind;
use minfs_client::Node;
use minfs_client::names::unescape;
use minfs_client::proto::modes::CAPABILITY;

use crate::acl::{ACCESS, Acl, DEFAULT};
use crate::attributes::SETGID;
use crate::errno::Result;
use crate::file::File;
use crate::fs::Fs;
use crate::metadata::Changes;
use crate::processes::is_capable;

/// `ls -l` asks each file for it, until it hears that the file system has no labels.
const LABEL: &str = "security.selinux";

/// An attribute that exists while the mount has neither a buffered write nor a loss to report. The kernel checks no permission for a
/// name in `system.`, so reading it never waits for a server.
pub(crate) const ALL_STORED: &str = "system.minfs.all_stored";

/// The process that sets an attribute. Its account is `None` if it cannot be found out.
#[derive(Clone, Copy)]
pub(crate) struct Setter {
    pub(crate) pid: u32,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
}

impl Setter {
    /// The owner that the file must still have when a change of its mode, group or ACL takes effect. `None`: any.
    pub(crate) fn expected_owner(self, fs: &Fs, number: u64) -> Result<Option<u32>> {
        let seen = fs.inodes().get(number).map(|inode| inode.attr);
        match seen.filter(|_| self.uid != Some(0)) {
            // The kernel has judged by an older owner.
            Some(seen)
                if self.uid.is_some_and(|uid| uid != fs.owners.shown(seen).uid) && !is_capable(self.pid) =>
            {
                Err(Errno::EPERM)
            }
            seen => Ok(seen.map(|seen| seen.uid)),
        }
    }

    /// For a change of the content that is no `write`. The kernel may not know of a setuid bit that another machine has set.
    pub(crate) async fn drop_setuid(self, fs: &Arc<Fs>, file: &File) -> Result<()> {
        match self.uid {
            Some(0) => Ok(()),
            _ => file.drop_privileges(fs, self.pid, true).await,
        }
    }

    fn may_keep_setgid(self, node: &Node) -> bool {
        let group = node.gid;
        let is_member = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
            let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"));
            groups.is_some_and(|groups| groups.split_whitespace().any(|it| it.parse() == Ok(group)))
        };
        match self.uid {
            Some(uid) => uid == 0 || self.gid == Some(group) || is_member(),
            // On a directory the bit gives a program no privilege, and the `fsGroup` of a pod relies on it.
            None => node.kind() == Kind::Directory,
        }
    }
}

fn is_acl(name: &str) -> bool {
    [ACCESS, DEFAULT].contains(&name)
}

/// Whether programs see this extended attribute. Those of S3 are in no namespace of Linux.
fn is_shown(name: &str) -> bool {
    is_acl(name)
        || ["user.", "trusted.", "security."]
            .iter()
            .any(|namespace| name.starts_with(namespace))
}

fn value_of(node: &Node, name: &str) -> Option<Vec<u8>> {
    match is_acl(name) {
        true => Acl::of(node, name).map(|acl| acl.to_bytes()),
        false => node.extended.get(name).cloned(),
    }
}

impl Fs {
    pub(crate) async fn getxattr(&self, number: u64, name: &str) -> Result<Vec<u8>> {
        if !is_shown(name) {
            return Err(Errno::EOPNOTSUPP);
        }
        // The kernel asks for it before each write through its pages, to remove it.
        let node = match self.open_file(number).filter(|_| name == CAPABILITY) {
            Some(file) => file.node(),
            None => self.node(number).await?,
        };
        value_of(&node, name).ok_or(if name == LABEL {
            Errno::EOPNOTSUPP
        } else {
            Errno::ENODATA
        })
    }

    /// The names, each with a zero behind it.
    pub(crate) async fn listxattr(&self, number: u64, is_root: bool) -> Result<Vec<u8>> {
        let node = self.node(number).await?;
        let names = node.extended.keys().filter(|name| {
            is_shown(name) && (is_root || !name.starts_with("trusted.")) && value_of(&node, name).is_some()
        });
        Ok(names
            .flat_map(|name| unescape(name).into_vec().into_iter().chain([0]))
            .collect())
    }

    /// Without a `value`, it removes the attribute.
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
            // The servers check it, too, but not before their format is raised.
            match self.node(number).await?.extended.contains_key(&name) {
                true if flags.contains(XattrFlags::XATTR_CREATE) => return Err(Errno::EEXIST),
                false if must_exist => return Err(Errno::ENODATA),
                true | false => changes.expected.has_attributes = Some(must_exist),
            }
        }
        match value {
            Some(value) => drop(changes.attributes.set_extended.insert(name, value)),
            None => changes.attributes.remove_extended.push(name),
        }
        self.set_inode(by.pid, number, changes).await
    }

    /// `cp -a` gives each file an ACL that only repeats a mode. That is a `chmod`, which can be queued.
    async fn set_acl(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        name: String,
        acl: Option<Acl>,
    ) -> Result<()> {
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
