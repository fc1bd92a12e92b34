//! Verifies the preconditions of a mount's change. The kernel or the mount has already checked them, but another client
//! may have changed the entry since then.
//!
//! A missing entry or a missing right is not reported here. The rule for the change itself refuses it, with a more
//! specific message.

use minfs_proto::errors::refusals;

use super::inodes::resolve;
use crate::domain::command::{ClientOp, Expected, MountOp, Refusal, Target};
use crate::domain::history::past::ChangeContext;
use crate::domain::state::Stamp;
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::LastLink;

pub(crate) fn check<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    op: &ClientOp,
    expected: &Expected,
) -> Result<Result<(), Refusal>, T::Error> {
    let (from, to) = match op {
        ClientOp::Delete { target, .. } => (target, None),
        ClientOp::Rename { from, to, .. } | ClientOp::Mount(MountOp::RenameWhiteout { from, to, .. }) => {
            (from, Some(to))
        }
        ClientOp::Mount(MountOp::SetInode { file, attributes, .. }) => {
            let Ok(found) = resolve(tables, context.to_write(), file, Stamp::PRESENT)? else {
                return Ok(Ok(()));
            };
            let mode = found.entry.attributes.mode;
            let uid = found.entry.attributes.uid;
            if expected.mode.is_some_and(|it| it != mode) || expected.owner.is_some_and(|it| it != uid) {
                return Ok(Err(refusals::other_mode(&file.target).into()));
            }
            let has = &found.entry.attributes.extended;
            let path = &file.target;
            return Ok(attributes.extended.keys().try_for_each(|name| {
                match (expected.has_attributes, has.contains_key(name)) {
                    (Some(true), false) => Err(refusals::no_attribute(name, path).into()),
                    (Some(false), true) => Err(Refusal::already_exists(format!(
                        "the attribute {name} already exists: {path}"
                    ))),
                    _ => Ok(()),
                }
            }));
        }
        // Preconditions on any other operation were already rejected when the request was decoded.
        _ => return Ok(Ok(())),
    };
    let entry_at = |target: &Target| -> Result<_, T::Error> {
        let place = context.place_to_write(tables, target, LastLink::Keep)?;
        Ok(place.ok().and_then(|place| place.entry))
    };
    let Some(entry) = entry_at(from)? else {
        return Ok(Ok(()));
    };
    if expected.inode.is_some_and(|inode| inode != entry.inode) {
        return Ok(Err(refusals::unexpected_inode(from).into()));
    }
    if let Some((to, replaced)) = to.zip(expected.replaced)
        && entry_at(to)?.is_some_and(|old| old.inode != replaced)
    {
        return Ok(Err(refusals::unexpected_inode(to).into()));
    }
    Ok(match (expected.is_directory, entry.is_directory()) {
        (Some(true), false) => Err(refusals::not_a_directory(from).into()),
        (Some(false), true) => Err(refusals::is_a_directory(from).into()),
        _ => Ok(()),
    })
}
