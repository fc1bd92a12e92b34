//! Binds the [record](minfs_proto::objects::imported) of an imported version or delete marker to the change that stores it. The
//! importer cannot do that, because it does not know the stamp in advance.

use minfs_proto::ids::InodeId;
use minfs_proto::objects::imported::{IMPORTED, IMPORTED_MARKER, Imported};
use minfs_proto::objects::object_keys::NULL;

use super::past::ChangeContext;
use crate::domain::command::AttributeChange;
use crate::domain::formats::WITH_IMPORTS;
use crate::domain::state::Entry;
use crate::domain::tables::Tables;

/// Binds the record that `change` sends to the new version `entry`, and drops the records of earlier versions. If there is
/// such a record, returns whether the version had an id other than `null` at the source.
pub(crate) fn bind_version(
    context: ChangeContext<'_>,
    entry: &mut Entry,
    change: &AttributeChange,
) -> Option<bool> {
    if context.format < WITH_IMPORTS {
        return None;
    }
    let extended = &mut entry.attributes.extended;
    extended.remove(IMPORTED);
    extended.remove(IMPORTED_MARKER);
    let mut record = Imported::parse(change.extended.get(IMPORTED)?.as_ref()?, 0)?;
    record.stamp = context.stamp.0;
    extended.insert(IMPORTED.to_owned(), record.bytes());
    Some(record.id != NULL)
}

/// Stores the record `sent`, if it is one, with the delete marker that this change has just created.
pub(crate) fn bind_marker<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    (directory, name): (InodeId, &str),
    sent: &[u8],
) -> Result<(), T::Error> {
    let Some(mut record) = Imported::parse(sent, 0) else {
        return Ok(());
    };
    let newest = tables.past_before(directory, name, context.stamp)?;
    let Some(mut past) = newest.filter(|past| past.until == context.stamp) else {
        return Ok(());
    };
    record.stamp = context.stamp.0;
    past.entry
        .attributes
        .extended
        .insert(IMPORTED_MARKER.to_owned(), record.bytes());
    past.role.null_marker = past.role.kept && record.id == NULL;
    tables.put_past(directory, name, &past)
}

/// Returns the record of the delete marker that has ended `entry`, as an attribute.
pub(crate) fn record_of_marker(entry: &Entry) -> Option<(String, Vec<u8>)> {
    let record = entry.attributes.extended.get(IMPORTED_MARKER)?;
    Some((IMPORTED_MARKER.to_owned(), record.clone()))
}
