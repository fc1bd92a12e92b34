//! Manages the blocks that are stored as separate files, and keeps each file consistent with its index entry.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use minfs_daemon::disk::durable;
use minfs_proto::ids::BlockId;

use super::footer::{Damage, SMALLEST_FILE};
use super::index::{Stamp, State};
use super::layout::Kind;
use super::packs::{PackChange, PackFile, PackLocation};
use super::{Inner, is_closed_error};

impl Inner {
    /// Adds the block files to the index at startup. The packed blocks must already be in the index.
    pub(super) fn list(self: &Arc<Self>) -> io::Result<()> {
        let mut twice = Vec::new();
        let mut short = Vec::new();
        let mut index = self.index();
        self.layout.walk(
            |block, kind, entry| {
                let known = index.get(block);
                match (kind, known) {
                    // The block was moved into a pack, and a crash prevented the removal of its old file.
                    (_, Some(State::Packed(_))) => index.replaced.push(block),
                    (Kind::Good, _) => {
                        index.set(block, Some(State::File(None)));
                        if entry.metadata()?.len() < SMALLEST_FILE {
                            short.push(block);
                        }
                    }
                    (Kind::Corrupt, None) => _ = index.set(block, Some(State::Corrupt)),
                    (Kind::Corrupt, Some(_)) => (),
                }
                if matches!(known, Some(State::File(_) | State::Corrupt)) {
                    twice.push(block);
                }
                Ok(())
            },
            log_unknown_file,
        )?;
        drop(index);
        if self.disk.failure().is_none() {
            self.layout.flush_folders()?;
            // A good block has replaced a damaged one, and a crash prevented the removal of the damaged file.
            for block in twice {
                remove(&self.layout.file(block, Kind::Corrupt))?;
            }
            self.remove_replaced()?;
        }
        // These files are too short to be valid. Checking their footers quarantines them.
        for block in short {
            let _ = self.check_footer(block);
        }
        Ok(())
    }

    /// Moves a complete and flushed file to its final path.
    pub(super) fn publish(&self, block: BlockId, temporary: &Path, file: &File) -> io::Result<()> {
        let target = self.layout.file(block, Kind::Good);
        let folder = self.layout.folder(block);
        self.disk.check_directory()?;
        durable::create_dir_all(&folder)?;
        let state = Some(State::File(Some(Stamp::of(&file.metadata()?))));
        let changed = {
            let _lock = self.lock(block);
            if self.is_closed() {
                return Err(is_closed_error());
            }
            fs::rename(temporary, &target).map_err(|e| durable::with_path(&target, &e))?;
            remove(&self.layout.file(block, Kind::Corrupt))?;
            self.replace_packed(block, state, &folder)
                .inspect_err(|_| _ = remove(&target))?
        };
        let flushed = durable::sync_dir(&folder);
        if changed {
            if flushed.is_err() {
                self.retract(block);
            }
            self.blocks.changed();
        }
        flushed
    }

    /// Removes a new block whose directory entry could not be flushed. The block must not be reported, and a retry must
    /// not find it already stored.
    fn retract(&self, block: BlockId) {
        let _lock = self.lock(block);
        self.set_file(block, None);
        if remove(&self.layout.file(block, Kind::Good)).is_err() {
            self.index().replaced.push(block);
        }
    }

    /// Sets the index state of a block whose file has reached its final path, and deletes any copy of the block in a
    /// pack. Returns whether the list of blocks to report changed.
    fn replace_packed(&self, block: BlockId, state: Option<State>, folder: &Path) -> io::Result<bool> {
        loop {
            let set = self.index().set_file(block, state);
            if let Some(changed) = set {
                return Ok(changed);
            }
            // The file must be durable before the copy in the pack is deleted.
            durable::sync_dir(folder)?;
            let removal = PackChange::Remove {
                only: None,
                then: state,
            };
            futures::executor::block_on(self.packs.commit(vec![(block, removal)]))?;
        }
    }

    /// Removes the leftover files of blocks that were moved into a pack. Call this before deleting such a block, or the
    /// old file would bring it back at the next startup.
    pub(super) fn remove_replaced(&self) -> io::Result<()> {
        loop {
            let Some(block) = self.index().replaced.pop() else {
                return Ok(());
            };
            let _lock = self.lock(block);
            let state = self.index().get(block);
            if self.is_closed() || matches!(state, Some(State::File(_) | State::Corrupt)) {
                continue;
            }
            let removed = self.disk.write(|| {
                let good = remove(&self.layout.file(block, Kind::Good))?;
                if good | remove(&self.layout.file(block, Kind::Corrupt))? {
                    durable::sync_dir(&self.layout.folder(block))
                } else {
                    Ok(())
                }
            });
            removed.inspect_err(|_| self.index().replaced.push(block))?;
        }
    }

    /// Deletes the file of a block. Returns whether it existed.
    pub(super) fn delete_file(&self, block: BlockId) -> io::Result<bool> {
        let _lock = self.lock(block);
        self.disk.write(|| {
            self.disk.check_directory()?;
            let good = remove(&self.layout.file(block, Kind::Good))?;
            let corrupt = remove(&self.layout.file(block, Kind::Corrupt))?;
            self.set_file(block, None);
            Ok(good || corrupt)
        })
    }

    /// Updates the index if a block's file has disappeared. Returns whether the block was removed from the index.
    pub(super) fn mark_missing(&self, block: BlockId) -> bool {
        let _lock = self.lock(block);
        // Check the index under the lock, because a concurrent deletion removes the file before it updates the index.
        let was_known = self.index().get(block).is_some();
        let there = |kind| self.layout.file(block, kind).try_exists();
        match (there(Kind::Good), there(Kind::Corrupt)) {
            _ if self.disk.check_directory().is_err() => (),
            (Ok(true) | Err(_), _) | (_, Err(_)) => (),
            (Ok(false), Ok(true)) => self.set_file(block, Some(State::Corrupt)),
            (Ok(false), Ok(false)) => self.set_file(block, None),
        }
        was_known && self.index().get(block).is_none()
    }

    /// Quarantines a damaged block, if `file` is still the file of this block.
    pub(super) fn quarantine(&self, block: BlockId, file: &File, damage: &Damage) {
        let from = self.layout.file(block, Kind::Good);
        let _lock = self.lock(block);
        if self.is_closed() || !is_at(file, &from) {
            return;
        }
        log::warn!("block {block} is damaged and will not be served: {damage}");
        // If the rename fails (for example on a read-only disk), the index still marks the block as damaged
        // until the next start, which finds the damage again.
        if let Err(e) = fs::rename(&from, self.layout.file(block, Kind::Corrupt)) {
            log::error!("{}", durable::with_path(&from, &e));
        }
        self.set_file(block, Some(State::Corrupt));
    }

    /// Quarantines a damaged block by moving its data from the pack into the file `<id>.corrupt`. Does nothing if the
    /// block has left the location `place` in the meantime.
    pub(super) fn quarantine_packed(
        &self,
        block: BlockId,
        place: PackLocation,
        pack: &PackFile,
        damage: &Damage,
    ) {
        let _lock = self.lock(block);
        let now = self.index().get(block);
        if self.is_closed() || now != Some(State::Packed(place)) {
            return;
        }
        log::warn!("block {block} is damaged and will not be served: {damage}");
        let path = self.layout.file(block, Kind::Corrupt);
        let kept = self
            .disk
            .check()
            .and_then(|()| self.disk.check_directory())
            .and_then(|()| durable::create_dir_all(&self.layout.folder(block)))
            .and_then(|()| durable::replace_file(&path, &pack.read_damaged(place)));
        let removal = PackChange::Remove {
            only: Some(place),
            then: Some(State::Corrupt),
        };
        let marked =
            kept.and_then(|()| futures::executor::block_on(self.packs.commit(vec![(block, removal)])));
        match marked {
            // The block was rewritten in the meantime, so discard the quarantined copy.
            Ok(()) if matches!(self.index().get(block), Some(State::Packed(_))) => _ = remove(&path),
            Ok(()) => (),
            // The quarantine could not be stored on disk. The damage will be detected again after a restart.
            Err(e) => {
                log::error!("block {block} is only marked as damaged until the next start: {e}");
                self.index().set(block, Some(State::Corrupt));
            }
        }
    }

    /// Marks a block as good after its footer was verified, if `file` is still the file of this block.
    pub(super) fn mark_good(&self, block: BlockId, file: &File, stamp: Stamp) {
        let _lock = self.lock(block);
        let path = self.layout.file(block, Kind::Good);
        if self.is_closed() || !is_at(file, &path) {
            return;
        }
        let known = self.index().get(block);
        if !matches!(known, Some(State::File(_)))
            && let Err(e) = remove(&self.layout.file(block, Kind::Corrupt))
        {
            log::warn!("{e}");
        }
        self.set_file(block, Some(State::File(Some(stamp))));
    }

    fn set_file(&self, block: BlockId, state: Option<State>) {
        let changed = self.index().set_file(block, state);
        if changed == Some(true) {
            self.blocks.changed();
        }
    }
}

/// Whether the open file is the one at `path`.
pub(super) fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

/// Removes a file. Returns whether it existed.
fn remove(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(durable::with_path(path, &e)),
    }
}

/// Removes all files in a directory. Subdirectories stay: releases 0.3.0 to 0.7.0 have left one in `tmp/` as a marker.
pub(super) fn clear(folder: &Path) -> io::Result<()> {
    let mut cleared = 0;
    for entry in fs::read_dir(folder).map_err(|e| durable::with_path(folder, &e))? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            cleared += usize::from(remove(&entry.path())?);
        }
    }
    if cleared > 0 {
        log::info!("removed {cleared} partially written blocks of the last run");
    }
    Ok(())
}

pub(super) fn log_unknown_file(path: &Path) {
    log::debug!("ignored {}: not a block file", path.display());
}
