//! Writes a block. A small one stays in memory until it is complete, and goes into a pack. A larger one is written to a
//! temporary file, which moves to its final path when it is complete and durable.
//!
//! Invariant: after an error, a dropped writer or a crash, no partial block is at the final path. The
//! temporary file is removed at once or at the next start.

use std::fs::{self, File};
use std::io::{self, IoSlice, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use minfs_daemon::disk::durable;
use minfs_proto::ids::BlockId;

use super::buffers::Buffer;
use super::direct::Direct;
use super::disk::drop_cache;
use super::footer::{Checksums, Footer, MAX_BLOCK};
use super::packs::SmallBlockData;
use super::{Inner, on_thread};

/// The free disk space is checked again after this many bytes, because a block can be longer than announced.
const SPACE_CHECK_INTERVAL: u64 = 16 << 20;

/// A flush that takes longer than this is logged, because the client has to wait for it.
const SLOW_FLUSH: Duration = Duration::from_secs(1);

/// An upper limit for the trailer of a shard, in bytes.
const TRAILER: u64 = 256;

/// A shard of up to this many bytes stays in memory until it is complete, so that writing and flushing it wakes a thread only
/// once. These are the shards of a default block at 4+2.
const HELD_SHARD: u64 = (1 << 20) + TRAILER;

/// A writer for one block. Dropping it removes the partial block.
#[derive(Debug)]
pub struct BlockWriter {
    store: Arc<Inner>,
    block: BlockId,
    length: u64,
    /// The received data that is still in memory. It is empty once the temporary file exists.
    small: Vec<Bytes>,
    /// The temporary file, once the block has become too large for a pack.
    file: Option<TemporaryFile>,
    /// The length at which the free disk space is checked next.
    next_space_check: u64,
    stays_cached: bool,
}

/// A file that is removed on drop, unless it was renamed.
#[derive(Debug)]
struct TemporaryFile {
    path: PathBuf,
    file: File,
    direct: Option<Direct>,
    is_renamed: bool,
}

impl TemporaryFile {
    fn append(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        let written = match &mut self.direct {
            Some(direct) => pieces
                .iter()
                .try_for_each(|piece| direct.append(&self.file, piece.clone())),
            // Split large writes. For one large write, the kernel would allocate large folios (groups of pages), which
            // is slow.
            None if pieces.iter().any(|piece| piece.len() >= Buffer::SIZE) => {
                let mut parts = pieces.iter().flat_map(|piece| piece.chunks(Buffer::SIZE));
                parts.try_for_each(|part| self.file.write_all(part))
            }
            None => write_all(&self.file, pieces),
        };
        written.map_err(|e| durable::with_path(&self.path, &e))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.is_renamed {
            return;
        }
        match fs::remove_file(&self.path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                log::warn!("{}", durable::with_path(&self.path, &e));
            }
            _ => (),
        }
    }
}

impl Drop for BlockWriter {
    fn drop(&mut self) {
        // On a stalled disk, deleting the file would block too. Keep that off the threads that serve connections.
        if let Some(file) = self.file.take()
            && self.store.disk.is_stalled()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

impl BlockWriter {
    pub(super) fn begin(store: Arc<Inner>, block: BlockId, expected: u64) -> io::Result<BlockWriter> {
        check_room(&store, block.shard().is_some(), expected)?;
        Ok(BlockWriter {
            store,
            block,
            length: 0,
            small: Vec::new(),
            file: None,
            next_space_check: expected.max(SPACE_CHECK_INTERVAL),
            stays_cached: true,
        })
    }

    /// Makes this write bypass the page cache. That saves CPU time, and evicts no useful data.
    pub fn uncached(mut self) -> BlockWriter {
        self.stays_cached = false;
        self
    }

    /// The bytes written so far.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns whether the block goes into a pack. A shard's trailer does not count, so the shards of a 1 MiB file at 4+2 fit.
    fn fits_into_pack(&self) -> bool {
        let trailer = if self.block.shard().is_some() { TRAILER } else { 0 };
        self.length < self.store.packed_below.saturating_add(trailer)
    }

    /// Appends `pieces` to the block, and returns the writer. The data stays in memory while the block is small,
    /// and is otherwise written on a blocking thread.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::FileTooLarge`] if the block exceeds [`MAX_BLOCK`], with
    /// [`io::ErrorKind::StorageFull`] if the disk is nearly full, or with another I/O error.
    pub async fn append(mut self, pieces: Vec<Bytes>) -> io::Result<BlockWriter> {
        let added: usize = pieces.iter().map(Bytes::len).sum();
        let length = self.length() + added as u64;
        if length > MAX_BLOCK {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("block {} is larger than {MAX_BLOCK} bytes", self.block),
            ));
        }
        self.length = length;
        if self.fits_into_pack() || self.block.shard().is_some() && length <= HELD_SHARD {
            self.small.extend(pieces);
            return Ok(self);
        }
        on_thread(move || {
            let disk = self.store.disk.clone();
            disk.write(|| self.write(&pieces, length))?;
            Ok(self)
        })
        .await
    }

    /// Writes to the temporary file, with as few system calls as possible.
    fn write(&mut self, pieces: &[Bytes], length: u64) -> io::Result<()> {
        if length > self.next_space_check {
            check_room(&self.store, self.block.shard().is_some(), SPACE_CHECK_INTERVAL)?;
            self.next_space_check = length + SPACE_CHECK_INTERVAL;
        }

        let mut temporary = match self.file.take() {
            Some(temporary) => temporary,
            None => {
                let mut temporary = self.store.temporary_file(self.block)?;
                if !self.stays_cached {
                    temporary.direct = Direct::begin(&temporary.file);
                }
                temporary.append(&std::mem::take(&mut self.small))?;
                temporary
            }
        };
        temporary.append(pieces)?;
        self.file = Some(temporary);
        Ok(())
    }

    /// Completes the block with the `checksums` of its data, which the caller has compared with the writer's checksum.
    /// When this function returns, the block survives a power failure.
    ///
    /// # Errors
    /// Fails with an I/O error. A new block then does not exist. An existing block with this id is unchanged, unless
    /// only the final flush of the directory failed.
    pub async fn finish(mut self, checksums: Checksums) -> io::Result<()> {
        assert_eq!(checksums.length(), self.length, "the checksums cover the block");
        let begun = Instant::now();
        let store = self.store.clone();
        let block = self.block;
        if self.fits_into_pack() {
            let content = SmallBlockData::new(std::mem::take(&mut self.small), checksums);
            store.put(vec![(block, content)]).await?;
        } else {
            on_thread(move || {
                let disk = self.store.disk.clone();
                disk.flush(|| self.write(&[], 0).and_then(|()| self.publish(checksums)))
            })
            .await?;
        }
        let took = begun.elapsed();
        store.flushes.observe(took);
        store.slow.observe(&store.dir, took);
        if took >= SLOW_FLUSH {
            let seconds = took.as_secs_f64();
            log::info!("the disk is slow: block {block} became durable after {seconds:.3} s");
        }
        Ok(())
    }

    /// Flushes the file to the disk and moves it to its final path.
    fn publish(mut self, checksums: Checksums) -> io::Result<()> {
        let Some(TemporaryFile {
            path,
            file,
            direct,
            is_renamed,
        }) = &mut self.file.take()
        else {
            return Ok(());
        };
        let footer = Footer {
            block: self.block,
            length: self.length,
            checksums: checksums.finish(),
        };
        let written = (direct.take().map_or(Ok(()), |direct| direct.end(file)))
            .and_then(|()| write_all(file, &[footer.encode().into()]))
            .and_then(|()| file.sync_data());
        written.map_err(|e| durable::with_path(path, &e))?;
        if !self.stays_cached {
            drop_cache(file);
        }
        self.store.publish(self.block, path, file)?;
        *is_renamed = true;
        Ok(())
    }
}

impl Inner {
    fn temporary_file(&self, block: BlockId) -> io::Result<TemporaryFile> {
        let number = self.next_temporary.fetch_add(1, Ordering::Relaxed);
        let path = self.layout.temporary.join(format!("{block}-{number}"));
        let file = File::create_new(&path).map_err(|e| durable::with_path(&path, &e))?;
        Ok(TemporaryFile {
            path,
            file,
            direct: None,
            is_renamed: false,
        })
    }
}

/// Fails if less than `needed` bytes are free for blocks or shards, or if the disk has failed.
pub(super) fn check_room(store: &Inner, for_shards: bool, needed: u64) -> io::Result<()> {
    store.disk.check()?;
    // Shards may use half of the reserve. Erasure coding frees more space than it needs, so it must be possible on a
    // full disk.
    let reserve = if for_shards {
        store.reserve / 2
    } else {
        store.reserve
    };
    let free = (store.measure)(&store.dir, Some(reserve))?.free;
    if free < needed {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!(
                "the disk is nearly full: {needed} bytes are needed, {free} are free without the reserve{}",
                minfs_daemon::disk::free_space::lack_of_inodes(&store.dir, super::space::RESERVED_INODES)
            ),
        ));
    }
    Ok(())
}

/// Writes all pieces with as few system calls as possible.
pub(super) fn write_all(mut file: &File, pieces: &[Bytes]) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = pieces
        .iter()
        .filter(|piece| !piece.is_empty())
        .map(|piece| IoSlice::new(piece))
        .collect();
    let mut rest = slices.as_mut_slice();
    while !rest.is_empty() {
        match file.write_vectored(rest) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut rest, written),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => (),
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
