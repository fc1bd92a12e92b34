//! Converts each packed block into a separate file, for a downgrade to release 0.2.0 or earlier, which cannot read
//! packs.
//!
//! The packs are removed one by one, oldest first, so a crash leaves a valid data directory. A tombstone is never
//! removed before the record that it deletes, and a block that exists in both forms has the same data in both.

use std::fs::{self, File};
use std::io;

use minfs_daemon::durable;
use minfs_proto::ids::BlockId;

use super::super::footer::Footer;
use super::super::layout::Kind;
use super::super::write::write_all;
use super::super::{BlockStore, Inner, ReadError};
use super::FOLDER;
use super::compaction::blocks_of;

impl BlockStore {
    /// Converts each packed block into a separate file, and closes the store. Afterwards, releases without pack support
    /// can use the data directory. Returns the number of converted blocks. Needs free space for one pack.
    ///
    /// # Errors
    /// Fails with an I/O error that names the file. The data directory stays valid, and another call continues the
    /// conversion.
    pub fn unpack(self) -> io::Result<usize> {
        let store = &self.inner;
        let mut unpacked = 0;
        let packs: Vec<_> = store
            .index()
            .packs
            .values()
            .map(|pack| pack.file.clone())
            .collect();
        for pack in packs {
            let blocks = blocks_of(&store.index(), pack.number);
            for block in &blocks {
                unpacked += usize::from(self.unpack_block(*block)?);
            }
            // Flush all new block files and their directories with one `syncfs`, before the pack is removed.
            let flushed = File::open(&store.dir).and_then(|dir| Ok(rustix::fs::syncfs(&dir)?));
            flushed.map_err(|e| durable::with_path(&store.dir, &e))?;
            fs::remove_file(&pack.path).map_err(|e| durable::with_path(&pack.path, &e))?;
            durable::sync_dir(&store.dir.join(FOLDER))?;
        }
        store.remove_packs()?;
        self.close();
        Ok(unpacked)
    }

    /// Writes the file of a block, without a flush. Returns false if the block is damaged.
    fn unpack_block(&self, block: BlockId) -> io::Result<bool> {
        let content = match self.inner.read_whole(block) {
            Ok(content) => content,
            Err(ReadError::Damaged { .. }) => return Ok(false),
            Err(e) => return Err(io::Error::other(e)),
        };
        let footer = Footer {
            block,
            length: content.length.into(),
            checksums: content.checksums,
        };
        let layout = &self.inner.layout;
        let path = layout.file(block, Kind::Good);
        let mut pieces = content.pieces;
        pieces.push(footer.encode().into());
        let written = fs::create_dir_all(layout.folder(block))
            .and_then(|()| File::create(&path))
            .and_then(|file| write_all(&file, &pieces));
        written.map_err(|e| durable::with_path(&path, &e))?;
        Ok(true)
    }
}

impl Inner {
    /// Removes the directory `packs`, and the marker that keeps releases without pack support from starting.
    fn remove_packs(&self) -> io::Result<()> {
        self.packs.close();
        let folder = self.dir.join(FOLDER);
        match fs::remove_dir_all(&folder) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(durable::with_path(&folder, &e)),
            _ => durable::sync_dir(&self.dir)?,
        }
        self.layout.admit_former_releases()
    }
}
