//! What is free on a disk. One without a free inode is full, whatever its free bytes.

use std::io;
use std::path::Path;

use crate::durable;

/// The inodes that a server needs to go on: for a snapshot, a new file of its log, and the files that it replaces.
pub const NEEDED_INODES: u64 = 16;

/// The file system of a directory.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// All bytes.
    pub size: u64,
    /// The bytes that every user may use.
    pub bytes: u64,
    /// The free inodes. `u64::MAX` if it has no limit.
    pub inodes: u64,
}

impl FreeSpace {
    /// Asks the file system of `dir`.
    ///
    /// # Errors
    /// Those of the system, with the directory's name.
    pub fn of(dir: &Path) -> io::Result<FreeSpace> {
        let disk = rustix::fs::statvfs(dir).map_err(|e| durable::with_path(dir, &e.into()))?;
        Ok(FreeSpace {
            size: disk.f_blocks.saturating_mul(disk.f_frsize),
            bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            inodes: if disk.f_files == 0 {
                u64::MAX
            } else {
                disk.f_favail
            },
        })
    }
}

/// Words for the end of a message about a full disk, if it has fewer free inodes than `needed`. `df` alone would show free space.
pub fn lack_of_inodes(dir: &Path, needed: u64) -> String {
    match FreeSpace::of(dir) {
        Ok(FreeSpace { inodes, .. }) if inodes < needed => {
            format!(": the disk has {inodes} free inodes (df -i)")
        }
        Ok(_) | Err(_) => String::new(),
    }
}
