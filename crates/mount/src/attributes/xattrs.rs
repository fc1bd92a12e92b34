//! Reads and changes extended attributes, and the ACLs among them.

use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use fuser::{Errno, XattrFlags};
use minfs_client::Node;
use minfs_client::names::unescape;
use minfs_client::proto::modes::CAPABILITY;

use crate::attributes::SETGID;
use crate::attributes::acl::{ACCESS, Acl, DEFAULT};
use crate::attributes::metadata::Changes;
use crate::attributes::setter::Setter;
use crate::errno::Result;
use crate::fs::Fs;
use crate::inodes::ROOT;

/// The SELinux label attribute. `ls -l` requests it for every file, until it gets `EOPNOTSUPP` once.
const LABEL: &str = "security.selinux";

/// A virtual attribute that exists only while the mount has no uncommitted writes and no unreported losses. The kernel
/// skips permission checks for `system.` attributes, so reading it never waits for a server.
pub(crate) const ALL_STORED: &str = "system.minfs.all_stored";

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

    pub(crate) async fn getxattr(&self, pid: u32, number: u64, name: &str) -> Result<Vec<u8>> {
        if !is_shown(name) {
            return Err(Errno::EOPNOTSUPP);
        }
        // The kernel reads the capability attribute before every cached write, in order to remove it. Answer that from
        // memory. The kernel does not read it between the two parts of a split write.
        let node = match self.open_file(number).filter(|_| name == CAPABILITY) {
            Some(file) => {
                file.note_next_write(pid);
                file.node()
            }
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

    /// Sets an extended attribute, or removes it if `value` is `None`. With `kills_setgid`, the kernel has found that the
    /// caller is not in the file's group.
    pub(crate) async fn setxattr(
        self: &Arc<Self>,
        by: Setter,
        number: u64,
        (name, value): (String, Option<Vec<u8>>),
        flags: XattrFlags,
        kills_setgid: bool,
    ) -> Result<()> {
        if !is_shown(&name) {
            return Err(Errno::EOPNOTSUPP);
        }
        self.present(number)?;
        if is_acl(&name) {
            let acl = value
                .map(|value| Acl::parse(&value).ok_or(Errno::EINVAL))
                .transpose()?;
            return self.set_acl(by, number, name, acl, kills_setgid).await;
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
        kills_setgid: bool,
    ) -> Result<()> {
        let mode = acl.as_ref().filter(|_| name == ACCESS).map(Acl::mode);
        if let Some(mode) = mode
            && !self.stores_mode(number, mode)?
        {
            return Ok(());
        }
        let cached_group = self.cached_group(number);
        let stored = acl.filter(|acl| name == DEFAULT || acl.is_extended());
        let owner = by.expected_owner(self, number)?;
        let change = |node: &Node| {
            let mut changes = Changes::default();
            changes.expected.owner = owner;
            // Only the kernel knows the groups of an id-mapped caller, but it has judged by its cached group.
            let is_outsider = || {
                if by.may_be_mapped && cached_group == Some(node.gid) {
                    kills_setgid
                } else {
                    !by.is_in(node.gid)
                }
            };
            let loses_setgid = node.mode & SETGID != 0 && is_outsider();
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
