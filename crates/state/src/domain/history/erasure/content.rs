//! Remembers the content that an erasure removes, and recognizes other entries that hold some of it.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::InodeId;

use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::history::holdings::{Freed, Tally};
use crate::domain::state::{Entry, Stamp};
use crate::domain::tables::ReadTables;

/// The content of the erased entries. Each part is labelled with the index of the path to which it belongs.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) tally: Tally,
    /// For the first block of each stored run: the end of the run, and the path.
    blocks: BTreeMap<u64, (u64, usize)>,
    /// For each inode: when its oldest erased entry began, and the path.
    inodes: BTreeMap<InodeId, (Stamp, usize)>,
}

impl Content {
    pub(super) fn add<T: ReadTables>(
        &mut self,
        tables: &T,
        entry: &Entry,
        path: usize,
    ) -> Result<(), T::Error> {
        self.tally.add(tables, entry, 0, &mut Freed::default())?;
        for blocks in stored_blocks(tables, entry)? {
            let (end, _) = self.blocks.entry(blocks.start).or_insert((blocks.end, path));
            *end = blocks.end.max(*end);
        }
        if entry.inode != InodeId::NONE {
            let (first, _) = self.inodes.entry(entry.inode).or_insert((entry.first(), path));
            *first = entry.first().min(*first);
        }
        Ok(())
    }

    /// Returns the path with which `entry` shares content, or of which it is an earlier state. It ended at `until`.
    pub(super) fn path_held_by<T: ReadTables>(
        &self,
        tables: &T,
        entry: &Entry,
        until: Stamp,
    ) -> Result<Option<usize>, T::Error> {
        if let Some(&(first, path)) = self.inodes.get(&entry.inode)
            && until <= first
        {
            return Ok(Some(path));
        }
        let blocks = if entry.is_patched() {
            stored_blocks(tables, entry)?
        } else {
            Vec::from_iter(entry.pieces().iter().map(|piece| piece.blocks()))
        };
        Ok(blocks.into_iter().find_map(|blocks| {
            let (_, &(end, path)) = self.blocks.range(..blocks.end).next_back()?;
            (end > blocks.start).then_some(path)
        }))
    }
}

fn stored_blocks<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Vec<Range<u64>>, T::Error> {
    let mut blocks = Vec::new();
    for used in runs_of(tables, entry) {
        for stored in stored_runs(tables, used?) {
            let run = stored?.1.run;
            blocks.push(run.first.0..run.first.0 + run.count);
        }
    }
    Ok(blocks)
}
