//! Reclaims the space of deleted small blocks, by copying the live records of one pack into the newest pack and
//! deleting the old file.
//!
//! The DataServer regularly picks the pack with the most dead bytes, among those that are at least half dead. So
//! compaction normally copies no more than it frees, at the price of leaving up to half of a pack unused. On a nearly
//! full disk, a sixteenth is enough.
//!
//! # Tombstones
//!
//! The hard part is deciding when a tombstone (a deletion record) may be dropped. Consider these packs:
//!
//! ```text
//! 1.pack:  A  B
//! 2.pack:  C  D  tombstone(A)  tombstone(C)
//! 3.pack:  the newest pack
//! ```
//!
//! Compacting pack 2 copies D into pack 3. C and its tombstone disappear together. But the tombstone of A must be
//! copied too: pack 1 still contains A, so the next startup would otherwise bring A back. Therefore each record names
//! the pack of the record that it replaces, and is kept as a tombstone while that pack exists. A copied tombstone
//! remembers its original position, so it cannot delete a newer version of the block.
//!
//! # Crashes
//!
//! A crash between the copying and the deletion leaves D in both packs. A later tombstone for D would name only pack 3,
//! and would not protect against the copy in pack 2. Startup detects such duplicates, and marks pack 2 as `stale`.
//!
//! Invariant: a stale pack is compacted first, and no tombstone is dropped from other packs while it exists.
//!
//! The copies may use the reserved disk space (`--reserved-space`), which is at least one pack. So a full disk can
//! still be compacted. Readers that already have the old pack open can finish.

use std::io;
use std::sync::Arc;

use minfs_daemon::disk::durable;
use minfs_proto::ids::BlockId;

use super::super::index::{Index, State};
use super::super::read::{WHOLE, read_packed};
use super::super::{Inner, ReadError, is_closed_error};
use super::file::PackFile;
use super::format::Head;
use super::{FOLDER, PackChange};

/// The number of bytes of records that one compaction step processes.
const STEP: usize = 1 << 20;

/// A pack is compacted when at least `1 / DEAD_SHARE` of its bytes are dead.
const DEAD_SHARE: u64 = 2;
/// On a nearly full disk, a pack is compacted when at least `1 / DEAD_SHARE_FULL` of its bytes are dead.
const DEAD_SHARE_FULL: u64 = 16;

/// The compaction of one pack.
#[derive(Debug)]
pub struct Compaction {
    store: Arc<Inner>,
    pack: Arc<PackFile>,
    records: std::vec::IntoIter<Head>,
    is_urgent: bool,
}

impl Index {
    /// Returns the pack to compact next, if any has enough dead bytes. A pack whose compaction was interrupted comes
    /// first, and then the pack with the most dead bytes. `full` means that the disk is nearly full.
    fn most_dead(&self, full: bool) -> Option<Arc<PackFile>> {
        let share = if full { DEAD_SHARE_FULL } else { DEAD_SHARE };
        let newest = *self.packs.last_key_value()?.0;
        let worth = self.packs.range(..newest).filter_map(|(_, pack)| {
            let dead = u64::from(pack.end.saturating_sub(pack.live).saturating_sub(pack.tombstones));
            (pack.stale || dead * share >= pack.end.into()).then_some((pack.stale, dead, &pack.file))
        });
        let most = worth.max_by_key(|(stale, dead, _)| (*stale, *dead));
        most.map(|(.., file)| file.clone())
    }

    /// Returns whether any pack other than `pack` is stale (left over from an interrupted compaction). The caller may
    /// cache the result: packs become stale only at startup, so an outdated result at worst keeps an unneeded
    /// tombstone.
    fn has_other_stale(&self, pack: u32) -> bool {
        self.packs
            .iter()
            .any(|(number, other)| other.stale && *number != pack)
    }

    /// Returns whether `head` must survive the removal of `pack`, because the record that it replaces may still exist
    /// in another pack.
    fn is_needed(&self, head: &Head, pack: u32, has_other_stale: bool) -> bool {
        has_other_stale || head.replaces != pack && self.packs.contains_key(&head.replaces)
    }
}

impl Compaction {
    /// Chooses a pack to compact. Returns `None` if no pack contains enough dead bytes.
    pub(in super::super) fn begin(store: Arc<Inner>) -> io::Result<Option<Compaction>> {
        let full = store.space()?.free < u64::from(store.pack_size) * 2;
        loop {
            let Some(pack) = store.index().most_dead(full) else {
                return Ok(None);
            };
            let records = pack.contents()?.heads;
            let mut index = store.index();
            let has_other_stale = index.has_other_stale(pack.number);
            let tombstones = records.iter().filter(|head| head.length.is_none());
            let needed = tombstones.filter(|head| index.is_needed(head, pack.number, has_other_stale));
            let needed = needed.map(Head::size).sum();
            if let Some(known) = index.packs.get_mut(&pack.number)
                && known.tombstones < needed
                && !known.stale
            {
                // Needed tombstones must be copied, so they do not count as dead space. Record their size and choose
                // again.
                known.tombstones = needed;
                continue;
            }
            drop(index);
            let records = records.into_iter();
            return Ok(Some(Compaction {
                store,
                pack,
                records,
                is_urgent: full,
            }));
        }
    }

    /// Returns whether the disk was nearly full when this compaction began.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Processes about 1 MiB of records, and returns the size of those that were copied. When no records are left, deletes
    /// the pack and returns `None`.
    ///
    /// # Errors
    /// Fails with an I/O error. The pack is then kept, and a later compaction continues the work.
    pub fn step(&mut self) -> io::Result<Option<usize>> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut copied = 0;
        let has_other_stale = self.store.index().has_other_stale(self.pack.number);
        while bytes < STEP
            && let Some(head) = self.records.next()
        {
            bytes += head.size() as usize;
            let Some(change) = self.change(&head, has_other_stale)? else {
                continue;
            };
            if matches!(change, PackChange::Move { .. }) {
                copied += head.size() as usize;
            }
            changes.push((head.block, change));
        }
        if bytes == 0 {
            self.remove()?;
            return Ok(None);
        }
        if !changes.is_empty() {
            futures::executor::block_on(self.store.packs.commit(changes))?;
        }
        Ok(Some(copied))
    }

    /// Returns the change that must be written to the newest pack before the record `head` may be discarded.
    fn change(&self, head: &Head, has_other_stale: bool) -> io::Result<Option<PackChange>> {
        let pack = self.pack.number;
        let (state, needed) = {
            let index = self.store.index();
            (
                index.get(head.block),
                index.is_needed(head, pack, has_other_stale),
            )
        };
        let replaces = if needed { head.replaces } else { 0 };
        if let Some(from) = head.place(pack)
            && state == Some(State::Packed(from))
        {
            return match read_packed(&self.store, head.block, from, &self.pack, &WHOLE) {
                Ok(content) => Ok(Some(PackChange::Move {
                    from,
                    content,
                    replaces,
                })),
                // The read has quarantined the damaged block, so there is nothing to copy.
                Err(ReadError::Damaged { .. }) => Ok(None),
                Err(e) => Err(io::Error::other(e)),
            };
        }
        // A dead record may be the only evidence that an even older copy of the block is dead. In that case, keep it as
        // a tombstone.
        let before = head.before;
        let tombstone = PackChange::Keep { replaces, before };
        Ok((needed && (head.replaces > 0 || head.length.is_none())).then_some(tombstone))
    }

    fn remove(&self) -> io::Result<()> {
        let number = self.pack.number;
        // Hold a block lock to exclude `close`, after which another process may be using the directory.
        let _lock = self.store.lock(BlockId(0));
        if self.store.is_closed() {
            return Err(is_closed_error());
        }
        let live = self.store.index().packs.get(&number).map(|pack| pack.live);
        if live.is_some_and(|live| live > 0) {
            let left = format!(
                "{} still has blocks after its compaction",
                self.pack.path.display()
            );
            return Err(io::Error::other(left));
        }
        // Make the deletion durable before updating the index. Once the pack leaves the index, the tombstones for its
        // records may be dropped.
        std::fs::remove_file(&self.pack.path).map_err(|e| durable::with_path(&self.pack.path, &e))?;
        durable::sync_dir(&self.store.dir.join(FOLDER))?;
        let mut index = self.store.index();
        index.packs.remove(&number);
        for pack in index.packs.values_mut() {
            pack.tombstones = 0;
        }
        Ok(())
    }
}

/// Returns the ids of the live blocks in the pack with the number `pack`.
pub(in super::super) fn blocks_of(index: &Index, pack: u32) -> Vec<BlockId> {
    let here = |state| matches!(state, State::Packed(place) if place.pack == pack);
    index.select(here).collect()
}
