//! Keeps the tags of an object from a caller who may read the object, but whom S3 refuses its tags.

use minfs_policy::other_doors::TAGS;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::ATTRIBUTES;

use super::Access;
use super::denials::Reach;
use crate::domain::command::Refusal;
use crate::domain::state::Entry;
use crate::domain::state::fields::{fields_of, remove};
use crate::domain::tables::ReadTables;

/// The field of [`ATTRIBUTES`] that has the tags.
const FIELD: &str = "tags";

fn has_tags(entry: &Entry) -> bool {
    fields_of(entry.attributes.extended.get(ATTRIBUTES)).is_some_and(|fields| fields.contains_key(FIELD))
}

impl Access {
    /// Removes the tags from `entry`, which is or was at `place`, if the caller may not read them.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn hide_tags<T: ReadTables>(
        &self,
        tables: &T,
        place: (InodeId, &str),
        entry: &mut Entry,
    ) -> Result<(), T::Error> {
        if self.may_be_denied()
            && has_tags(entry)
            && self
                .check_denials(tables, place, Some(entry), &[TAGS], Reach::Entry)?
                .is_err()
        {
            remove(&mut entry.attributes, &[FIELD], &[]);
        }
        Ok(())
    }

    /// Refuses to copy, link or move `entry` to a place where the caller could read tags that are hidden from her at `from`.
    /// `reach` says whether the entries below a directory come along.
    pub(crate) fn check_tags_stay_hidden<T: ReadTables>(
        &self,
        tables: &T,
        entry: &Entry,
        reach: Reach,
        from: (InodeId, &str),
        to: (InodeId, &str),
    ) -> Result<Result<(), Refusal>, T::Error> {
        if !self.may_be_denied() || reach == Reach::Entry && !has_tags(entry) {
            return Ok(Ok(()));
        }
        match self.check_denials(tables, to, Some(entry), &[TAGS], Reach::Entry)? {
            Ok(()) => self.check_denials(tables, from, Some(entry), &[TAGS], reach),
            Err(_) => Ok(Ok(())),
        }
    }
}
