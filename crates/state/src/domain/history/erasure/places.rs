//! Finds every directory in which a path has ever had its last name.
//!
//! The timeline finds only entries to which the path has led at some moment. But a directory also has delete markers that
//! never stood in the tree, and it brings versions of S3 objects along that are older than its own remaining history.

use std::collections::BTreeMap;

use minfs_proto::ids::InodeId;
use minfs_proto::path::MAX_NAME_BYTES;

use crate::domain::command::Target;
use crate::domain::history::inode_names::Name;
use crate::domain::state::{Entry, EntryKind, Stamp};
use crate::domain::tables::ReadTables;

/// The maximum number of symbolic links that are followed in one path, as on Linux.
const MAX_LINKS: usize = 40;

/// Returns all entries of a name, newest first, each with the stamp at which it ended. That is [`Stamp::PRESENT`] for
/// the entry that the directory still has.
pub(super) fn entries_of<T: ReadTables>(
    tables: &T,
    (directory, name): Name<'_>,
) -> Result<Vec<(Entry, Stamp)>, T::Error> {
    let mut entries = Vec::from_iter(
        tables
            .entry(directory, name)?
            .map(|entry| (entry, Stamp::PRESENT)),
    );
    let mut until = Stamp::PRESENT;
    while let Some(past) = tables.past_before(directory, name, until)? {
        until = past.until.before();
        entries.push((past.entry, past.until));
    }
    Ok(entries)
}

/// Returns whether `place` is where `directory` is now, or where it was deleted.
pub(super) fn is_last_place<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    place: Name<'_>,
) -> Result<bool, T::Error> {
    let record = tables.directory(directory)?;
    Ok(record.is_none_or(|record| (record.parent, record.name.as_str()) == place))
}

/// Returns each directory to which the parent of `target` has led, with the stamp at which the path stopped leading
/// there. That is [`Stamp::PRESENT`] if the directory is still at the path, or was deleted there.
pub(super) fn parents_of<T: ReadTables>(
    tables: &T,
    target: &Target,
) -> Result<BTreeMap<InodeId, Stamp>, T::Error> {
    // The names that are still to be followed, in reverse order.
    let mut names = Vec::from_iter(target.path.names().map(String::from));
    names.pop();
    names.reverse();
    let mut waiting = vec![(target.directory, names, Stamp::PRESENT, 0)];
    let mut reached = BTreeMap::new();
    while let Some((directory, mut names, left, links)) = waiting.pop() {
        let latest: &mut Stamp = reached.entry((directory, names.clone())).or_default();
        if *latest >= left {
            continue;
        }
        *latest = left;
        let Some(name) = names.pop().filter(|name| name.len() <= MAX_NAME_BYTES) else {
            continue;
        };
        if name == ".." {
            let parent = tables.directory(directory)?.map(|record| record.parent);
            let parent = parent.filter(|parent| *parent != InodeId::NONE);
            waiting.push((parent.unwrap_or(InodeId::ROOT), names, left, links));
            continue;
        }
        // The newest entries are followed first, so that most older ones lead to nothing new.
        for (entry, until) in entries_of(tables, (directory, &name))?.into_iter().rev() {
            match &entry.kind {
                _ if entry.first() >= left => {}
                EntryKind::Directory if is_last_place(tables, entry.inode, (directory, &name))? => {
                    waiting.push((entry.inode, names.clone(), left, links));
                }
                EntryKind::Directory => waiting.push((entry.inode, names.clone(), left.min(until), links)),
                EntryKind::Symlink { target: to } if links < MAX_LINKS => {
                    let start = if to.starts_with('/') {
                        InodeId::ROOT
                    } else {
                        directory
                    };
                    let parts = to.rsplit('/').filter(|part| !part.is_empty() && *part != ".");
                    let names = names.iter().cloned().chain(parts.map(String::from));
                    waiting.push((start, names.collect(), left.min(until), links + 1));
                }
                EntryKind::Symlink { .. } | EntryKind::File { .. } => {}
            }
        }
    }
    let parents = reached.into_iter().filter(|((_, names), _)| names.is_empty());
    Ok(parents.map(|((directory, _), left)| (directory, left)).collect())
}
