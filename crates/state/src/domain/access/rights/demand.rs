//! The check of one operation at one place: a [`Demand`] compares the caller's grants with the real path, and then asks
//! the policies of the buckets around that path.

use std::fmt::Display;

use minfs_policy::other_doors::{DELETE, ERASE, LIST, PUT, READ};
use minfs_proto::ids::InodeId;

use super::denials::Reach;
use super::{Access, Need, Scope, real_path, s3_actions};
use crate::domain::command::{Refusal, Target};
use crate::domain::state::{Entry, Right};
use crate::domain::tables::ReadTables;

/// The cost, in work units, of building a path and comparing it with a few grants. All nodes must count the same work,
/// so this value is part of the format: never change it.
const CHECK_OF_RIGHTS: u64 = 16;

/// A permission check that is still to be made: the caller's rights, and the permission that the operation needs.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    access: &'a Access,
    need: Need,
}

impl Demand<'static> {
    /// A check that always passes. The cluster uses it for its own reads and changes.
    pub const UNCHECKED: Demand<'static> = Access::EVERYTHING.to_see();
}

impl Access {
    /// Checks that the caller may list and read everything below the folder `path` in `directory`, which need not exist. The
    /// refusal names `target`, or the bucket whose policy denies the request.
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read.
    pub fn check_tree<T: ReadTables>(
        &self,
        tables: &T,
        (directory, path): (InodeId, &str),
        target: &dyn Display,
    ) -> Result<Result<(), Refusal>, T::Error> {
        let demand = self.to(Right::Read);
        if !demand.is_granted(tables, directory, path, None)? {
            return Ok(Err(demand.refusal(target)));
        }
        self.check_denials(tables, (directory, path), None, &[LIST, READ], Reach::Tree)
    }

    /// Returns a check that the caller may see whether a path exists.
    pub const fn to_see(&self) -> Demand<'_> {
        let need = Need::See;
        Demand { access: self, need }
    }

    /// Returns a check that the caller has `right` at a path.
    pub const fn to(&self, right: Right) -> Demand<'_> {
        let need = Need::Right(right);
        Demand { access: self, need }
    }
}

impl Demand<'_> {
    /// Returns whether the caller may do everything, so that the check needs no lookups.
    pub(crate) fn is_unlimited(self) -> bool {
        matches!(self.access.0, Scope::Everything)
    }

    /// Returns whether the caller has the needed permission for `entry`, which is or was called `name` in `directory`.
    /// An empty name means the directory itself.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn is_met<T: ReadTables>(
        self,
        tables: &T,
        directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        Ok(self.is_granted(tables, directory, name, entry)?
            && self.check_policies(tables, directory, name, entry)?.is_ok())
    }

    /// Checks the same as [`Demand::is_met`]. The refusal names `target`, or the bucket whose policy denies the request.
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read.
    pub fn check<T: ReadTables>(
        self,
        tables: &T,
        (directory, name): (InodeId, &str),
        entry: Option<&Entry>,
        target: &dyn Display,
    ) -> Result<Result<(), Refusal>, T::Error> {
        if !self.is_granted(tables, directory, name, entry)? {
            return Ok(Err(self.refusal(target)));
        }
        self.check_policies(tables, directory, name, entry)
    }

    /// Checks that no bucket policy denies the S3 actions that correspond to the needed permission.
    pub(crate) fn check_policies<T: ReadTables>(
        self,
        tables: &T,
        directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<Result<(), Refusal>, T::Error> {
        if !self.access.may_be_denied() {
            return Ok(Ok(()));
        }
        let is_directory = entry.map_or(name.is_empty(), Entry::is_directory);
        let (actions, reach) = match self.need {
            Need::See if is_directory => return Ok(Ok(())),
            // Whoever may read a directory can watch or copy all that is below it.
            Need::Right(Right::Read) if is_directory => (&[LIST, READ][..], Reach::Tree),
            Need::See | Need::Right(Right::Read) => (&[READ][..], Reach::Entry),
            Need::Right(Right::Write) => (&[PUT][..], Reach::Entry),
            // An erasure also reaches the deleted directories that had this name.
            Need::Right(Right::Administer) => (&[PUT, DELETE, ERASE][..], Reach::Tree),
        };
        self.access
            .check_denials(tables, (directory, name), entry, actions, reach)
    }

    /// Returns whether the caller's grants give the needed permission. Bucket policies are not asked.
    pub(crate) fn is_granted<T: ReadTables>(
        self,
        tables: &T,
        directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        match &self.access.0 {
            Scope::Everything => Ok(true),
            Scope::Rewrites => {
                Ok(self.need != Need::Right(Right::Administer) && entry.is_some_and(Entry::needs_rewrite))
            }
            Scope::Granted(granted) => {
                tables.count_work(CHECK_OF_RIGHTS + granted.user.grants.len() as u64 / 2)?;
                let to_read = Need::Right(Right::Read);
                let need = match entry {
                    // Only a directory can be visible as the ancestor of a readable path. Seeing a file requires the
                    // right to read it.
                    Some(entry) if self.need == Need::See && !entry.is_directory() => to_read,
                    _ => self.need,
                };
                if self
                    .access
                    .is_allowed("/", if need == Need::See { to_read } else { need })
                {
                    return Ok(true);
                }
                let path = real_path(tables, directory, name)?;
                Ok(path.is_some_and(|path| self.access.is_allowed(&path, need)))
            }
        }
    }

    /// Checks the permission at a resolved path. `path` is `None` if the path cannot be determined; then only
    /// unrestricted access passes.
    pub(crate) fn check_path(self, path: Option<&str>, target: &dyn Display) -> Result<(), Refusal> {
        let is_met = |path| self.access.is_allowed(path, self.need);
        if self.is_unlimited() || path.is_some_and(is_met) {
            Ok(())
        } else {
            Err(self.refusal(target))
        }
    }

    /// Returns whether the operation only needs to see or read the path.
    pub(crate) fn only_reads(self) -> bool {
        matches!(self.need, Need::See | Need::Right(Right::Read))
    }

    /// Returns the check for the target of a symbolic link. Rights that come from bucket policies do not apply there.
    pub(crate) fn behind_link(self) -> Self {
        let access = match &self.access.0 {
            Scope::Granted(granted) => granted.own.as_ref().unwrap_or(self.access),
            Scope::Everything | Scope::Rewrites => self.access,
        };
        Demand { access, ..self }
    }

    /// Returns whether a request from an S3 gateway has bypassed a bucket policy that might deny it. That happens if a
    /// link leads from the requested path `target` to a different real path, which is `name` in `directory`. The
    /// gateway evaluates the policy only for the requested key, so its decision is valid only if that key is the real
    /// path of the object.
    pub(crate) fn evades_policy<T: ReadTables>(
        self,
        tables: &T,
        target: &Target,
        mut directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        let Scope::Granted(granted) = &self.access.0 else {
            return Ok(false);
        };
        let Some(root) = &granted.buckets else {
            return Ok(false);
        };
        let limited = s3_actions(tables, &granted.user.name)?;
        let may_deny = |entry: &Entry| {
            // JSON can write any letter as a `\u` escape, so a policy with escapes might contain `Deny`, too.
            let settings = String::from_utf8_lossy(&entry.attributes.access);
            settings.contains("Deny") || settings.contains("\\u")
        };
        let is_limited = entry.is_some_and(Entry::is_directory) && limited.contains_key(name);
        let mut path = name.to_owned();
        let mut has_policy = is_limited || entry.is_some_and(may_deny);
        loop {
            let is_judged =
                || target.directory == InodeId::ROOT && target.path == root.descendant(path.split('/'));
            if has_policy && !is_judged() {
                return Ok(true);
            }
            let Some(record) = tables.directory(directory)? else {
                return Ok(false);
            };
            let above = tables.entry(record.parent, &record.name)?;
            has_policy = limited.contains_key(&record.name) || above.as_ref().is_some_and(may_deny);
            (directory, path) = (record.parent, format!("{}/{path}", record.name));
        }
    }

    /// Returns a check that the same caller may see whether a path exists.
    pub(crate) fn to_see(self) -> Self {
        let need = Need::See;
        Demand { need, ..self }
    }

    /// Returns a check that the same caller may read a path.
    pub(crate) fn to_read(self) -> Self {
        let need = Need::Right(Right::Read);
        Demand { need, ..self }
    }

    /// Builds the `PermissionDenied` refusal that the caller gets if the check fails.
    pub fn refusal(self, target: &dyn Display) -> Refusal {
        let right = match self.need {
            Need::See => Right::Read,
            Need::Right(right) => right,
        };
        let who = match &self.access.0 {
            Scope::Granted(granted) => granted.user.name.as_str(),
            Scope::Everything | Scope::Rewrites => "a DataServer",
        };
        Refusal::permission_denied(format!("{who} has no right to {right} {target}"))
    }
}
