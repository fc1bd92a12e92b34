//! Watches the data directory for disk failures while the servers run, and keeps reserve space for a full disk.
//!
//! Even starting the server or deleting a file needs free space, because both write to the Raft log. The file
//! `meta/raft/reserve` occupies some space in advance, and is shrunk step by step when another program fills the disk.
//! Empty files in `meta/raft/inodes` reserve inodes in the same way.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use minfs_daemon::disk::durable;
use minfs_daemon::disk::free_space::{FreeSpace, NEEDED_INODES, lack_of_inodes};
use rustix::fs::{FallocateFlags, StatVfsMountFlags, fallocate, statvfs};

use super::directory::PARTS;
use crate::space::{START_INODES, can_start_in, has_room, mebibytes};

/// The size of the reserve file. On a small disk, it is limited to the disk's size divided by [`RESERVE_SHARE`].
const RESERVE: u64 = 16 << 20;
const RESERVE_SHARE: u64 = 8;

/// The number of inodes to keep in reserve.
const INODES: u64 = 4 * NEEDED_INODES;

/// The number of bytes by which the reserve file shrinks at a time when the disk is full.
const STEP: u64 = 1 << 20;

/// The default of `database.min_free_space` is limited to the disk's size divided by this number. The DataServer leaves
/// more space free than that, so new content is refused before metadata changes are.
const MIN_FREE_SHARE: u64 = 50;

/// The normal interval between free space checks, and the shorter one for a disk with less than [`NEARLY_FULL`] bytes
/// free. The reserve must react quickly there, because a write that fails for lack of space ends the process.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(5));
const NEARLY_FULL: u64 = 256 << 20;

/// The subdirectories that the servers write to. Each may be on a separate file system.
const WRITTEN: [&str; 7] = [
    "meta/raft",
    "meta/raft/log",
    "meta/raft/snapshots",
    "meta/lmdb",
    "blocks",
    "blocks/blocks",
    "blocks/packs",
];

/// The space and inodes that a data directory holds in reserve for a full disk.
pub(super) struct Reserve {
    /// The nearest existing ancestor of `file`, where the free space is measured.
    disk: PathBuf,
    file: PathBuf,
}

impl Reserve {
    pub fn of(dir: &Path) -> Reserve {
        let file = dir.join("meta/raft/reserve");
        let disk = file.ancestors().find(|path| path.is_dir());
        let disk = disk.unwrap_or(dir).to_owned();
        Reserve { disk, file }
    }

    /// The free bytes and the size of the disk.
    fn space(&self) -> io::Result<(u64, u64)> {
        FreeSpace::of(&self.disk).map(|disk| (disk.bytes, disk.size))
    }

    /// The empty files that hold the reserved inodes.
    fn inode_files(&self) -> impl DoubleEndedIterator<Item = PathBuf> {
        let dir = self.file.with_file_name("inodes");
        (0..INODES).map(move |number| dir.join(number.to_string()))
    }

    /// Releases reserved inodes if the disk is short of them, but keeps at least `kept`. Returns
    /// whether few inodes are free.
    fn release_inodes(&self, kept: u64) -> io::Result<bool> {
        let free = FreeSpace::of(&self.disk)?.inodes;
        if free < START_INODES {
            // Wait briefly, because a program that is still creating files would use up the released inodes too.
            std::thread::sleep(INTERVAL.1);
            let released = self
                .inode_files()
                .rev()
                .take((INODES - kept) as usize)
                .filter(|file| fs::remove_file(file).is_ok());
            released.take((NEEDED_INODES - 1 - free) as usize).for_each(drop);
        }
        Ok(free < 1024)
    }

    /// Returns the default of `database.min_free_space`, scaled down from `default` if this disk is small.
    pub fn min_free_space(&self, default: u64) -> io::Result<u64> {
        Ok(default.min((self.space()?.1 / MIN_FREE_SHARE).max(2 * STEP)))
    }

    /// Releases some of the reserve if the disk is too full for the server to start.
    ///
    /// # Errors
    /// Fails if the disk is full and the reserve is used up.
    pub fn make_room(&self) -> io::Result<()> {
        self.release_inodes(0)?;
        self.release()?;
        // A disk without a MetaServer may start even when it is full, because reading and deleting blocks needs no
        // space.
        let has_only_blocks = self.disk.join("blocks").is_dir();
        if has_only_blocks || can_start_in(&self.disk) {
            Ok(())
        } else {
            Err(io::Error::other(format!(
                "the disk of {} is full, and no reserve is left: free {} there{}",
                self.disk.display(),
                mebibytes(STEP),
                lack_of_inodes(&self.disk, NEEDED_INODES)
            )))
        }
    }

    /// Shrinks the reserve file by one step if the disk is out of space.
    fn release(&self) -> io::Result<()> {
        let held = fs::metadata(&self.file).map_or(0, |file| file.len());
        if held == 0 || has_room(&self.disk, STEP / 2) {
            return Ok(());
        }
        let file = File::options().write(true).open(&self.file);
        // Some file systems make the freed space available only after a flush.
        let released = file.and_then(|file| {
            file.set_len(held.saturating_sub(STEP))
                .and_then(|()| file.sync_all())
        });
        released.map_err(|error| durable::with_path(&self.file, &error))
    }

    /// Grows the reserve back to its full size, if enough space and inodes remain free afterwards.
    pub fn refill(&self) -> io::Result<()> {
        let FreeSpace {
            bytes: free,
            size,
            inodes,
        } = FreeSpace::of(&self.disk)?;
        let lacks_inodes = self.inode_files().next_back().is_some_and(|last| !last.exists());
        if lacks_inodes && (3 * INODES..u64::MAX).contains(&inodes) {
            let _ = fs::create_dir(self.file.with_file_name("inodes"));
            self.inode_files().for_each(|file| drop(File::create(file)));
        }
        let wanted = RESERVE.min(size / RESERVE_SHARE);
        // Count the allocated blocks instead of the length, because a copied reserve file may be sparse.
        let held = fs::metadata(&self.file).map_or(0, |file| file.blocks() * 512);
        // In a server with several disks, a disk without a MetaServer needs no reserve.
        let is_needed = self.file.parent().is_some_and(Path::is_dir);
        if is_needed && held < wanted && free > 2 * (wanted - held) + 2 * STEP {
            let file = File::options().create(true).append(true).open(&self.file);
            let file = file.map_err(|error| durable::with_path(&self.file, &error))?;
            // Ignore errors: on a file system without `fallocate`, there is no way to reserve space.
            let _ = fallocate(&file, FallocateFlags::empty(), 0, wanted);
        }
        Ok(())
    }

    /// Shrinks or refills the reserve, depending on the free space. Returns the time until the next check.
    fn adjust(&self) -> io::Result<Duration> {
        // Keep some inodes back for the next start, in case another program consumes every inode that is released.
        let (free, _) = self.space()?;
        let has_few_inodes = self.release_inodes(2 * NEEDED_INODES)?;
        if free >= STEP / 2 {
            self.refill()?;
            return Ok(if free < NEARLY_FULL || has_few_inodes {
                INTERVAL.1
            } else {
                INTERVAL.0
            });
        }
        // Wait briefly, because a program that is still writing would use up the released space too.
        std::thread::sleep(INTERVAL.1);
        self.release()?;
        Ok(INTERVAL.0)
    }
}

/// Detects when a part of the data directory is removed, unmounted or made read-only while the servers run.
pub(super) struct Watch {
    reserve: Reserve,
    /// The watched directories, each with the device and inode number that it had at the start.
    directories: Vec<(PathBuf, (u64, u64))>,
    /// Files that the servers have open or need at the next start.
    files: Vec<PathBuf>,
    /// The directory of pack files, and whether it contained a pack at the last check. It must not become empty again,
    /// because the DataServer never removes its newest pack.
    packs: (PathBuf, bool),
}

impl Watch {
    /// Records which directories and files exist in `dir` now, as the baseline for later checks.
    pub fn begin(dir: &Path) -> Watch {
        let directories = WRITTEN.iter().map(|name| dir.join(name));
        let directories = directories.filter_map(|path| {
            let found = fs::metadata(&path).ok()?;
            Some((path, (found.dev(), found.ino())))
        });
        // Do not watch the settings and keys, because an operator may edit those files.
        let files = PARTS
            .iter()
            .filter(|part| part.starts_with("meta/") || part.starts_with("blocks/"));
        let files = files.chain(&["meta/raft/log/LOCK"]).map(|name| dir.join(name));
        Watch {
            reserve: Reserve::of(dir),
            directories: directories.collect(),
            files: files.filter(|file| file.exists()).collect(),
            packs: (dir.join("blocks/packs"), false),
        }
    }

    /// Checks the directory and maintains the reserve in a blocking loop. Returns the error when the directory becomes
    /// unusable.
    pub fn run(mut self) -> io::Error {
        let mut due = Instant::now();
        loop {
            if due <= Instant::now() {
                due = Instant::now() + INTERVAL.0;
                if let Err(error) = self.check() {
                    return error;
                }
            }
            match self.reserve.adjust() {
                Ok(pause) => std::thread::sleep(pause),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => std::thread::sleep(INTERVAL.0),
                Err(error) => return error,
            }
        }
    }

    fn check(&mut self) -> io::Result<()> {
        let gone = |path: &Path| {
            let path = path.display();
            io::Error::other(format!(
                "{path} was removed, moved or unmounted while the server ran"
            ))
        };
        // Open the file instead of only calling stat: a file system that has shut down still answers stat, but fails to
        // open files.
        let find = |path: &Path| {
            File::open(path)
                .and_then(|file| file.metadata())
                .map_err(|error| match error.kind() {
                    io::ErrorKind::NotFound => gone(path),
                    _ => durable::with_path(path, &error),
                })
        };
        for (path, identity) in &self.directories {
            let found = find(path)?;
            if (found.dev(), found.ino()) != *identity {
                return Err(gone(path));
            }
            let disk = statvfs(path).map_err(|error| durable::with_path(path, &error.into()))?;
            if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
                let path = path.display();
                return Err(io::Error::other(format!(
                    "the file system of {path} has become read-only"
                )));
            }
        }
        let (packs, had_one) = &mut self.packs;
        if let Ok(has_one) = fs::read_dir(&packs).map(|mut entries| entries.next().is_some())
            && std::mem::replace(had_one, has_one)
            && !has_one
        {
            return Err(gone(packs));
        }
        self.files.iter().try_for_each(|file| find(file).map(drop))
    }
}
