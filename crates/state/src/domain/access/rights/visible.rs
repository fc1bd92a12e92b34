//! Decides how much of an entry, and which children of a directory, a caller may see.

use minfs_policy::other_doors::{LIST, READ};
use minfs_proto::ids::InodeId;

use super::denials::Reach;
use super::{Access, Need, real_path};
use crate::domain::command::Refusal;
use crate::domain::state::{Entry, Right};
use crate::domain::tables::ReadTables;

/// How much of a file or directory is visible to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The request may read the entry.
    Whole,
    /// The request may only see that the directory exists, because it is an ancestor of a path that the request may
    /// read.
    Way,
}

impl Access {
    /// Returns the visibility of a resolved path, or `None` if the caller may not see it at all.
    pub fn visibility(&self, path: &str) -> Option<Visibility> {
        if self.is_allowed(path, Need::Right(Right::Read)) {
            return Some(Visibility::Whole);
        }
        self.is_allowed(path, Need::See).then_some(Visibility::Way)
    }

    /// Returns the visibility of an entry that path resolution has found. Returns `None` for a directory from the
    /// history that has since moved to a path which the caller may not see.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn visibility_of<T: ReadTables>(
        &self,
        tables: &T,
        entry: &Entry,
    ) -> Result<Option<Visibility>, T::Error> {
        if !entry.is_directory() || self.is_allowed("/", Need::Right(Right::Read)) {
            return Ok(Some(Visibility::Whole));
        }
        let path = real_path(tables, entry.inode, "")?;
        Ok(path.and_then(|path| self.visibility(&path)))
    }

    /// Returns a filter for the children of `directory` that the caller may see. `target` names the directory in a refusal.
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read. The inner refusal means that the caller may not even know that
    /// the directory exists, or that a bucket policy denies the listing.
    pub fn visible_in<T: ReadTables>(
        &self,
        tables: &T,
        directory: InodeId,
        target: &dyn std::fmt::Display,
    ) -> Result<Result<Visible<'_>, Refusal>, T::Error> {
        let access = self;
        let mut above = None;
        if !self.is_allowed("/", Need::Right(Right::Read)) {
            let path = real_path(tables, directory, "")?;
            match path.map(|path| (self.visibility(&path), path)) {
                Some((Some(Visibility::Whole), _)) => {}
                Some((Some(Visibility::Way), path)) => above = Some(path),
                Some((None, _)) | None => return Ok(Err(self.to_see().refusal(target))),
            }
        }
        let place = (directory, "");
        let may_list = self.check_denials(tables, place, None, &[LIST], Reach::Entry)?;
        let may_read_all = self.check_denials(tables, place, None, &[READ], Reach::Keys)?;
        Ok(may_list.map(|()| Visible {
            access,
            above,
            guarded: may_read_all.is_err().then_some(directory),
        }))
    }
}

/// A filter that decides which children of a directory the caller may see.
#[derive(Clone, Debug)]
pub struct Visible<'a> {
    access: &'a Access,
    /// The directory's path if the caller may see only some of its children, or `None` if the caller may see all of
    /// them.
    above: Option<String>,
    /// The directory, if a bucket policy may deny reading some of its files.
    guarded: Option<InodeId>,
}

impl Visible<'_> {
    /// Returns whether the caller may see all children of the directory.
    pub fn is_everything(&self) -> bool {
        self.above.is_none()
    }

    /// Removes the extended attributes of the child `name` if a bucket policy denies reading it. They contain the metadata
    /// and the tags of an object, which a listing in S3 does not show either.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn redact<T: ReadTables>(&self, tables: &T, name: &str, entry: &mut Entry) -> Result<(), T::Error> {
        if let Some(directory) = self.guarded
            && !entry.is_directory()
            && !self
                .access
                .to(Right::Read)
                .is_met(tables, directory, name, Some(entry))?
        {
            entry.attributes.extended.clear();
        }
        Ok(())
    }

    /// Returns the visibility of the child `name`, or `None` if the child is hidden from the caller.
    pub fn visibility(&self, name: &str, is_directory: bool) -> Option<Visibility> {
        let Some(above) = &self.above else {
            return Some(Visibility::Whole);
        };
        let path = format!("{}/{name}", above.trim_end_matches('/'));
        let visibility = self.access.visibility(&path);
        visibility.filter(|visibility| *visibility == Visibility::Whole || is_directory)
    }
}
