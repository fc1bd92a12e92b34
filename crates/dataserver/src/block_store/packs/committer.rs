//! The thread that writes to the packs. It combines all waiting jobs into one write and one flush (group commit).

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use minfs_daemon::disk::durable;
use minfs_proto::ids::BlockId;

use super::super::copy;
use super::super::disk::Disk;
use super::super::index::{Blocks, Index, Pack, State};
use super::super::write::write_all;
use super::file::{self, Contents, PackFile, SmallBlockData};
use super::format::{HEAD, HEADER, Head, PackLocation, record_size};
use super::{FOLDER, Job, PackChange, Queue};

/// A new pack is started when the record headers of the current pack reach this many bytes. The headers stay in memory
/// until they are written as the pack's footer.
const MAX_HEADS: usize = 16 << 20;

/// The pack to which new records are appended.
#[derive(Debug)]
pub(super) struct Active {
    pub pack: Arc<PackFile>,
    /// The byte offset in the pack file just past the last flushed record.
    end: u32,
    /// The encoded headers of all records in this pack, which become its footer.
    heads: Vec<u8>,
    /// Whether the file currently ends with a footer.
    sealed: bool,
    /// Whether a flush has failed, after which nothing may be appended to this pack.
    lost: bool,
}

impl Active {
    pub fn new(pack: Arc<PackFile>, contents: &Contents) -> Active {
        Active {
            end: contents.end,
            heads: contents.heads.iter().flat_map(|head| pack.encode(head)).collect(),
            sealed: contents.sealed,
            lost: false,
            pack,
        }
    }

    /// Writes the footer and flushes the pack, unless the pack already has a footer.
    pub fn seal(&mut self) -> io::Result<()> {
        if !self.sealed {
            self.pack.seal(&self.heads, self.end)?;
            self.sealed = true;
        }
        Ok(())
    }

    /// Appends the records and flushes them.
    fn append(&mut self, group: &mut Group) -> io::Result<()> {
        if self.sealed {
            self.pack.file.set_len(self.end.into())?;
            self.sealed = false;
        }
        #[cfg(test)]
        super::tests::fail_if_asked(&self.pack.path, io::ErrorKind::StorageFull)?;
        write_all(&self.pack.file, &group.pieces())?;
        self.lost = true;
        #[cfg(test)]
        super::tests::fail_if_asked(&self.pack.path, io::ErrorKind::Other)?;
        self.pack.file.sync_data()?;
        self.lost = false;
        self.end = group.end;
        self.heads.append(&mut group.heads);
        Ok(())
    }
}

/// The records of one flush.
struct Group {
    pack: Arc<PackFile>,
    begin: u32,
    end: u32,
    /// The encoded record headers, which are repeated in the pack's footer.
    heads: Vec<u8>,
    /// The record headers, checksums and padding: all bytes to write except the block data.
    frame: Vec<u8>,
    /// The data of each block, with the offset in `frame` at which it must be inserted.
    data: Vec<(usize, Vec<Bytes>)>,
    /// The index updates to apply after the flush.
    states: HashMap<u64, Option<State>>,
}

impl Group {
    fn new(active: &Active) -> Group {
        Group {
            pack: active.pack.clone(),
            begin: active.end,
            end: active.end,
            heads: Vec::new(),
            frame: Vec::new(),
            data: Vec::new(),
            states: HashMap::new(),
        }
    }

    fn add(&mut self, index: &Index, block: BlockId, change: &PackChange) {
        let now = self.states.get(&block.0).copied();
        let packed = match now.unwrap_or_else(|| index.get(block)) {
            Some(State::Packed(place)) => Some(place),
            Some(State::File(_) | State::Corrupt) | None => None,
        };
        let replaced = packed.map_or(0, |place| place.pack);
        match change {
            PackChange::Put(content) => self.put(block, content, replaced),
            PackChange::Move {
                from,
                content,
                replaces,
            } if packed == Some(*from) => self.put(block, content, *replaces),
            PackChange::Remove { only, then } if packed.is_some() && (only.is_none() || *only == packed) => {
                let before = (self.pack.number, self.end);
                self.record(block, None, replaced, before);
                self.states.insert(block.0, *then);
            }
            PackChange::Keep { replaces, before } => self.record(block, None, *replaces, *before),
            // The block has been moved or deleted in the meantime, so this change is obsolete.
            PackChange::Move { .. } | PackChange::Remove { .. } => (),
        }
    }

    fn put(&mut self, block: BlockId, content: &SmallBlockData, replaces: u32) {
        let place = PackLocation {
            pack: self.pack.number,
            offset: self.end,
            length: content.length,
        };
        self.record(block, Some(content), replaces, (place.pack, place.offset));
        self.states.insert(block.0, Some(State::Packed(place)));
    }

    fn record(
        &mut self,
        block: BlockId,
        content: Option<&SmallBlockData>,
        replaces: u32,
        before: (u32, u32),
    ) {
        let checksums = content.map_or(&[][..], |content| &content.checksums);
        let checksums: Vec<u8> = checksums
            .iter()
            .flat_map(|checksum| checksum.to_le_bytes())
            .collect();
        let head = self.pack.encode(&Head {
            block,
            offset: self.end,
            length: content.map(|content| content.length),
            group: self.begin,
            replaces,
            before,
            checksum: crc32c::crc32c(&checksums),
        });
        self.heads.extend_from_slice(&head);
        self.frame.extend_from_slice(&head);
        self.frame.extend_from_slice(&checksums);
        let mut written = HEAD + checksums.len();
        let size = record_size(content.map(|content| content.length));
        if let Some(content) = content {
            self.data.push((self.frame.len(), content.pieces.clone()));
            written += content.length as usize;
        }
        self.frame.resize(self.frame.len() + size as usize - written, 0);
        self.end += size;
    }

    /// Interleaves `frame` and `data` into the sequence of buffers to write.
    fn pieces(&mut self) -> Vec<Bytes> {
        let mut frame = Bytes::from(std::mem::take(&mut self.frame));
        let mut pieces = Vec::new();
        let mut cut = 0;
        for (at, data) in self.data.drain(..) {
            pieces.push(frame.split_to(at - cut));
            pieces.extend(data);
            cut = at;
        }
        pieces.push(frame);
        pieces
    }
}

/// The state of the thread that writes to the packs.
pub(super) struct Committer {
    pub blocks: Arc<Blocks>,
    pub disk: Arc<Disk>,
    pub queue: Arc<Queue>,
    /// The data directory.
    pub dir: PathBuf,
    pub pack_size: u32,
    /// The pack that is being appended to, or `None` if the next record starts a new pack.
    pub active: Option<Active>,
    /// The highest pack number used so far.
    pub last: u32,
}

impl Committer {
    /// Carries out jobs until the queue is closed.
    pub fn run(mut self) {
        let disk = self.disk.clone();
        while let Some(jobs) = self.queue.take() {
            let result = disk.flush(|| self.commit(&jobs));
            for job in jobs {
                let _ = job.done.send(copy(&result));
            }
        }
        if let Some(Err(e)) = self.active.as_mut().map(Active::seal) {
            log::warn!("the next start must read a whole pack: {e}");
        }
    }

    fn commit(&mut self, jobs: &[Job]) -> io::Result<()> {
        let mut active = self.active()?;
        let mut group = Group::new(&active);
        {
            let index = self.blocks.index();
            for (block, change) in jobs.iter().flat_map(|job| &job.changes) {
                group.add(&index, *block, change);
            }
        }
        if group.end > group.begin
            && let Err(e) = active.append(&mut group)
        {
            let e = durable::with_path(&active.pack.path, &e);
            // Truncate the pack to its last flushed record. If that fails too, recovery at the next startup decides
            // which of the trailing records are valid.
            let cut = active.pack.file.set_len(active.end.into());
            let full = matches!(
                e.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            );
            if full && cut.is_ok() && !active.lost {
                self.active = Some(active);
            } else {
                log::error!("no more blocks are added to this pack: {e}");
            }
            return Err(e);
        }
        let mut index = self.blocks.index();
        let Some(pack) = index.packs.get_mut(&active.pack.number) else {
            let removed = format!("{} was removed by another program", active.pack.path.display());
            return Err(io::Error::other(removed));
        };
        pack.end = active.end;
        let mut changed = false;
        for (block, state) in group.states {
            changed |= index.set(BlockId(block), state);
        }
        drop(index);
        if changed {
            self.blocks.changed();
        }
        self.active = Some(active);
        Ok(())
    }

    /// Returns the pack to append to. Creates a new pack if the current one is full or unusable.
    fn active(&mut self) -> io::Result<Active> {
        // A pack that another program has removed is not in the index any more.
        let known = |active: &Active| self.blocks.index().packs.contains_key(&active.pack.number);
        if let Some(mut active) = self.active.take().filter(known) {
            if active.end < self.pack_size && active.heads.len() < MAX_HEADS {
                return Ok(active);
            }
            if let Err(e) = active.seal() {
                log::warn!("the next start must read a whole pack: {e}");
            }
        }
        let folder = self.dir.join(FOLDER);
        durable::create_dir_all(&folder)?;
        // Skip numbers whose files exist: a failed attempt to create a pack may have left its file behind.
        while file::path(&folder, self.last + 1).exists() {
            self.last += 1;
        }
        let pack = Arc::new(PackFile::create(&folder, self.last + 1)?);
        self.last += 1;
        let known = Pack::new(pack.clone(), HEADER);
        self.blocks.index().packs.insert(pack.number, known);
        Ok(Active {
            pack,
            end: HEADER,
            heads: Vec::new(),
            sealed: false,
            lost: false,
        })
    }
}

impl Drop for Committer {
    /// Fails all waiting jobs, so that callers do not hang even if the thread panicked.
    fn drop(&mut self) {
        self.queue.close();
        self.queue.waiting().jobs.clear();
    }
}
