//! Finds changes that other programs made to the block files: removed, truncated, overwritten or restored
//! files.
//!
//! For a pack of small blocks, a rescan detects only that its file was removed, replaced or truncated.
//!
//! Without a rescan, a block whose file an operator removed would stay in the block reports until a client
//! reads it, and would not be copied again. A rescan lists the directories and compares the size and
//! modification time of each file. It reads the footer only if these have changed, and once after a start.
//! The scrubber verifies the data.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use minfs_proto::ids::BlockId;

use super::files::{is_at, log_unknown_file};
use super::index::{Stamp, State};
use super::layout::Kind;
use super::read::{FileReader, ReadError};
use super::{Inner, packs};

/// The result of a rescan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rescanned {
    /// The number of blocks whose files are gone.
    pub vanished: usize,
    /// The number of new blocks, copied here by hand.
    pub appeared: usize,
    /// The number of damaged blocks.
    pub damaged: usize,
}

impl Inner {
    pub(super) fn rescan(self: &Arc<Self>) -> io::Result<Rescanned> {
        let mut result = Rescanned::default();
        // Skip the rescan on a failed disk, whose directory listings cannot be trusted.
        if self.disk.check_directory().is_err() || self.disk.failure().is_some() {
            return Ok(result);
        }
        self.remove_replaced()?;
        // Blocks that are in this list and not found below have disappeared. Blocks that are written
        // meanwhile are not in the list.
        let has_file = |state| !matches!(state, State::Packed(_));
        let mut missing: BTreeSet<BlockId> = self.index().select(has_file).collect();
        let mut changed = Vec::new();
        self.layout.walk(
            |block, kind, entry| {
                let known = self.index().get(block);
                let unchanged = match (kind, known) {
                    (Kind::Corrupt, Some(State::Corrupt)) => true,
                    // Both files exist for a moment while a new block replaces a damaged one.
                    (Kind::Corrupt, Some(State::File(_))) => return Ok(()),
                    // The copy in the pack takes precedence, and this file is about to be removed.
                    (_, Some(State::Packed(_))) => return Ok(()),
                    (Kind::Good, Some(State::File(stamp))) => match entry.metadata() {
                        Ok(now) => stamp == Some(Stamp::of(&now)),
                        // The file was deleted a moment ago.
                        Err(_) => return Ok(()),
                    },
                    (Kind::Good, Some(State::Corrupt) | None) | (Kind::Corrupt, None) => false,
                };
                missing.remove(&block);
                if !unchanged {
                    changed.push((block, kind));
                }
                Ok(())
            },
            log_unknown_file,
        )?;
        for (block, kind) in changed {
            match kind {
                Kind::Good => self.check_file(block, &mut result),
                Kind::Corrupt => drop(self.mark_missing(block)),
            }
        }
        for block in missing {
            result.vanished += usize::from(self.mark_missing(block));
        }
        self.rescan_packs(&mut result);
        Ok(result)
    }

    fn rescan_packs(self: &Arc<Self>, result: &mut Rescanned) {
        let packs: Vec<_> = {
            let index = self.index();
            let packs = index.packs.values();
            packs.map(|pack| (pack.file.clone(), pack.end)).collect()
        };
        for (pack, end) in packs {
            if !is_at(&pack.file, &pack.path) {
                if pack.path.try_exists().is_ok() && self.disk.check_readable().is_ok() {
                    result.vanished += self.forget_pack(pack.number);
                }
            } else if pack.file.metadata().is_ok_and(|now| now.len() < end.into()) {
                let damaged =
                    |block: &BlockId| matches!(self.read_whole(*block), Err(ReadError::Damaged { .. }));
                let blocks = packs::blocks_of(&self.index(), pack.number);
                result.damaged += blocks.iter().filter(|block| damaged(block)).count();
            }
        }
    }

    /// Removes a pack from the index after its file has disappeared, and returns the number of lost blocks. An old pack
    /// without blocks is left alone, because compaction is in the middle of removing it.
    fn forget_pack(&self, number: u32) -> usize {
        let mut index = self.index();
        let blocks = packs::blocks_of(&index, number);
        let newest = index.packs.last_key_value().map(|(newest, _)| *newest);
        if blocks.is_empty() && newest != Some(number) {
            return 0;
        }
        for block in &blocks {
            index.set(*block, None);
        }
        index.packs.remove(&number);
        drop(index);
        if !blocks.is_empty() {
            self.blocks.changed();
        }
        blocks.len()
    }

    fn check_file(self: &Arc<Self>, block: BlockId, result: &mut Rescanned) {
        if self.is_closed() {
            return;
        }
        // A writer renames its file before it updates the index, and holds the block's lock for both steps. Without the
        // lock, its block would count as one that another program has added.
        let known = {
            let _lock = self.lock(block);
            self.index().get(block).is_some()
        };
        match self.check_footer(block) {
            Ok(()) => result.appeared += usize::from(!known),
            Err(ReadError::Damaged { .. }) => result.damaged += 1,
            // The block was deleted meanwhile.
            Err(ReadError::Missing(_) | ReadError::Corrupt(_)) => (),
            Err(e @ ReadError::Io { .. }) => log::warn!("{e}"),
        }
    }

    /// Verifies the footer of a block file and updates the index.
    pub(super) fn check_footer(self: &Arc<Self>, block: BlockId) -> Result<(), ReadError> {
        let reader = FileReader::open(self.clone(), block)?;
        reader
            .mark_good()
            .map_err(|source| ReadError::Io { block, source })
    }
}
