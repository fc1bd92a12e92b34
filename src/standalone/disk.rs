//! Watches the disks of the data directory while the servers run, and keeps a reserve for a full one.
//!
//! A start and a delete write to the Raft log, so they need space. The file `meta/raft/reserve` holds some, and gives it back in
//! steps when another program has filled the disk. Empty files in `meta/raft/inodes` do the same for inodes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use minfs_daemon::durable;
use minfs_daemon::free_space::{FreeSpace, NEEDED_INODES, lack_of_inodes};
use rustix::fs::{FallocateFlags, StatVfsMountFlags, fallocate, statvfs};

use super::directory::PARTS;
use crate::space::{START_INODES, can_start_in, has_room, mebibytes};

/// The size of the reserve, or one part in [`RESERVE_SHARE`] of a small disk.
const RESERVE: u64 = 16 << 20;
const RESERVE_SHARE: u64 = 8;

/// The inodes of the reserve.
const INODES: u64 = 4 * NEEDED_INODES;

/// The reserve keeps so much free.
const STEP: u64 = 1 << 20;

/// Unless `database.min_free_space` is set, it is at most one part in so many of the disk. The DataServer leaves more free, so
/// content fills the disk first.
const MIN_FREE_SHARE: u64 = 50;

/// The time between two checks. The second one applies with less than [`NEARLY_FULL`] bytes free: a write that comes before the
/// reserve's space may fail, which ends the process.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(5));
const NEARLY_FULL: u64 = 256 << 20;

/// Directories that the servers write to. Each may be a disk of its own.
const WRITTEN: [&str; 7] = [
    "meta/raft",
    "meta/raft/log",
    "meta/raft/snapshots",
    "meta/lmdb",
    "blocks",
    "blocks/blocks",
    "blocks/packs",
];

/// The reserve of a data directory.
pub(super) struct Reserve {
    /// The nearest directory that exists.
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

    /// Gives inodes back if the disk lacks them, or takes them if it has plenty. Returns whether few are free.
    /// It never gives the first `kept` back.
    fn adjust_inodes(&self, kept: u64) -> io::Result<bool> {
        let (free, dir) = (
            FreeSpace::of(&self.disk)?.inodes,
            self.file.with_file_name("inodes"),
        );
        let files = (0..INODES).map(|number| dir.join(number.to_string()));
        if free < START_INODES {
            // A program that still makes files would take them, too.
            std::thread::sleep(INTERVAL.1);
            let released = files
                .rev()
                .take((INODES - kept) as usize)
                .filter(|file| fs::remove_file(file).is_ok());
            released.take((NEEDED_INODES - 1 - free) as usize).for_each(drop);
        } else if (3 * INODES..u64::MAX).contains(&free) && !dir.join((INODES - 1).to_string()).exists() {
            let _ = fs::create_dir(&dir);
            files.for_each(|file| drop(File::create(file)));
        }
        Ok(free < 1024)
    }

    /// `database.min_free_space` for this disk, in place of its `default`.
    pub fn min_free_space(&self, default: u64) -> io::Result<u64> {
        Ok(default.min((self.space()?.1 / MIN_FREE_SHARE).max(2 * STEP)))
    }

    /// Makes room for a start.
    ///
    /// # Errors
    /// The disk is full and has no reserve.
    pub fn make_room(&self) -> io::Result<()> {
        self.adjust_inodes(0)?;
        self.release()?;
        // The blocks of a disk without a MetaServer can be read and deleted without any space.
        let has_only_blocks = self.disk.join("blocks").is_dir();
        match has_only_blocks || can_start_in(&self.disk) {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "the disk of {} is full, and no reserve is left: free {} there{}",
                self.disk.display(),
                mebibytes(STEP),
                lack_of_inodes(&self.disk, NEEDED_INODES)
            ))),
        }
    }

    /// Gives a step of the reserve back, if the disk lacks it.
    fn release(&self) -> io::Result<()> {
        let held = fs::metadata(&self.file).map_or(0, |file| file.len());
        if held == 0 || has_room(&self.disk, STEP / 2) {
            return Ok(());
        }
        let file = File::options().write(true).open(&self.file);
        // Some file systems hand the space out only after a flush.
        let released = file.and_then(|file| {
            file.set_len(held.saturating_sub(STEP))
                .and_then(|()| file.sync_all())
        });
        released.map_err(|error| durable::with_path(&self.file, &error))
    }

    /// Fills the reserve up, if that leaves enough space.
    pub fn refill(&self) -> io::Result<()> {
        let (free, size) = self.space()?;
        let wanted = RESERVE.min(size / RESERVE_SHARE);
        // A copy of the directory may have a hole there.
        let held = fs::metadata(&self.file).map_or(0, |file| file.blocks() * 512);
        // Not every disk of several has a MetaServer.
        let is_needed = self.file.parent().is_some_and(Path::is_dir);
        if is_needed && held < wanted && free > 2 * (wanted - held) + 2 * STEP {
            let file = File::options().create(true).append(true).open(&self.file);
            let file = file.map_err(|error| durable::with_path(&self.file, &error))?;
            // Without this call, a file system has no way to reserve space.
            let _ = fallocate(&file, FallocateFlags::empty(), 0, wanted);
        }
        Ok(())
    }

    /// Gives space back or takes it. Returns the time until the next check.
    fn adjust(&self) -> io::Result<Duration> {
        // A program that takes each free inode must not get those of the next start.
        let ((free, _), has_few_inodes) = (self.space()?, self.adjust_inodes(2 * NEEDED_INODES)?);
        if free >= STEP / 2 {
            self.refill()?;
            return Ok(if free < NEARLY_FULL || has_few_inodes {
                INTERVAL.1
            } else {
                INTERVAL.0
            });
        }
        // A program that still writes would take this step, too.
        std::thread::sleep(INTERVAL.1);
        self.release()?;
        Ok(INTERVAL.0)
    }
}

/// The parts of a data directory as the servers found them.
pub(super) struct Watch {
    reserve: Reserve,
    /// With the device and the inode of each directory.
    directories: Vec<(PathBuf, (u64, u64))>,
    /// Files that the servers have open or need at the next start.
    files: Vec<PathBuf>,
    /// The directory of the packs, and whether it had one. The newest pack is open, and is never removed.
    packs: (PathBuf, bool),
}

impl Watch {
    /// Begins with the parts that `dir` has now.
    pub fn begin(dir: &Path) -> Watch {
        let directories = WRITTEN.iter().map(|name| dir.join(name));
        let directories = directories.filter_map(|path| {
            let found = fs::metadata(&path).ok()?;
            Some((path, (found.dev(), found.ino())))
        });
        // An operator may edit the others.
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

    /// Blocks until the directory cannot take writes any more, and says why.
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
        // A file system that has shut down still knows its files, but opens none.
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
