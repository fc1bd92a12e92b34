//! Frees the space of deleted blocks: copies what is still needed of one pack to the newest one, and removes the pack.
//!
//! The copies use the disk space that is reserved (`--reserved-space`), so a full disk can be compacted. A pack is smaller
//! than the reserve. Readers that have the pack open go on.
//!
//! Invariant: while a pack is `stale` (a crash interrupted its compaction), it goes first, and every tombstone is kept. It
//! has copies of blocks that moved on and may be deleted by now, and no tombstone names it.

use std::io;
use std::sync::Arc;

use minfs_daemon::durable;
use minfs_proto::ids::BlockId;

use super::super::index::{Index, State};
use super::super::read::{WHOLE, read_packed};
use super::super::{Inner, ReadError, is_closed_error};
use super::file::PackFile;
use super::format::Head;
use super::{Change, FOLDER};

/// The data that are copied in one step, in bytes.
const STEP: usize = 1 << 20;

/// A pack is compacted when one part in [`DEAD_SHARE`] of it is dead, or one part in [`DEAD_SHARE_FULL`] when the disk is
/// nearly full.
const DEAD_SHARE: u64 = 2;
/// See [`DEAD_SHARE`].
const DEAD_SHARE_FULL: u64 = 16;

/// The compaction of one pack.
#[derive(Debug)]
pub struct Compaction {
    store: Arc<Inner>,
    pack: Arc<PackFile>,
    records: std::vec::IntoIter<Head>,
}

impl Index {
    /// The pack with the most dead bytes, if compacting one is worth it.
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

    /// Whether another pack than `pack` is stale. Packs become stale only while the store opens, so an old answer can only
    /// keep a tombstone too many.
    fn has_other_stale(&self, pack: u32) -> bool {
        self.packs
            .iter()
            .any(|(number, other)| other.stale && *number != pack)
    }

    /// Whether the record that `head` replaces still exists somewhere, while `pack` is being removed.
    fn is_needed(&self, head: &Head, pack: u32, has_other_stale: bool) -> bool {
        has_other_stale || head.replaces != pack && self.packs.contains_key(&head.replaces)
    }
}

impl Compaction {
    /// Chooses a pack. `None`: none has enough dead bytes.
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
                // Copying tombstones frees nothing. Decide again with their size.
                known.tombstones = needed;
                continue;
            }
            drop(index);
            let records = records.into_iter();
            return Ok(Some(Compaction { store, pack, records }));
        }
    }

    /// Copies the next blocks, about 1 MiB. Returns how many bytes, or `None` when the pack is removed.
    ///
    /// # Errors
    /// Those of the operating system. The pack stays, and a later compaction goes on.
    pub fn step(&mut self) -> io::Result<Option<usize>> {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        let has_other_stale = self.store.index().has_other_stale(self.pack.number);
        while bytes < STEP
            && let Some(head) = self.records.next()
        {
            bytes += head.size() as usize;
            changes.extend(
                self.change(&head, has_other_stale)?
                    .map(|change| (head.block, change)),
            );
        }
        if bytes == 0 {
            self.remove()?;
            return Ok(None);
        }
        if !changes.is_empty() {
            futures::executor::block_on(self.store.packs.commit(changes))?;
        }
        Ok(Some(bytes))
    }

    /// What must be written elsewhere before this record goes.
    fn change(&self, head: &Head, has_other_stale: bool) -> io::Result<Option<Change>> {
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
                Ok(content) => Ok(Some(Change::Move {
                    from,
                    content,
                    replaces,
                })),
                // It is in quarantine now.
                Err(ReadError::Damaged { .. }) => Ok(None),
                Err(e) => Err(io::Error::other(e)),
            };
        }
        // A dead block may be all that says that an older copy is dead, too.
        let before = head.before;
        let tombstone = Change::Keep { replaces, before };
        Ok((needed && (head.replaces > 0 || head.length.is_none())).then_some(tombstone))
    }

    fn remove(&self) -> io::Result<()> {
        let number = self.pack.number;
        // After `close`, another process may use the directory.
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
        // Tombstones for this pack may go as soon as it is not in the index. Its removal must be durable before.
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

/// The blocks of a pack.
pub(in super::super) fn blocks_of(index: &Index, pack: u32) -> Vec<BlockId> {
    let here = |state| matches!(state, State::Packed(place) if place.pack == pack);
    index.select(here).collect()
}
