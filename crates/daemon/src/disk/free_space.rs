//! Reads the free bytes and inodes of a file system. A file system without free inodes is full even if it has free
//! bytes.

use std::io;
use std::path::Path;

use crate::disk::durable;

/// The number of free inodes that a server needs to keep working: for a Raft snapshot, a new log file, and the files
/// that it replaces.
pub const NEEDED_INODES: u64 = 16;

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// The total size in bytes.
    pub size: u64,
    /// The free bytes that are available to unprivileged users.
    pub bytes: u64,
    /// The number of free inodes, or `u64::MAX` if the file system does not limit inodes.
    pub inodes: u64,
}

impl FreeSpace {
    /// Measures the file system that contains `dir`.
    ///
    /// # Errors
    /// Returns the operating system's error, with the directory's path added.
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

/// Returns a suffix for a "disk full" message if fewer than `needed` inodes are free, and otherwise an empty string.
/// The operator needs this hint because plain `df` would show free space.
pub fn lack_of_inodes(dir: &Path, needed: u64) -> String {
    match FreeSpace::of(dir) {
        Ok(FreeSpace { inodes, .. }) if inodes < needed => {
            format!(": the disk has {inodes} free inodes (df -i)")
        }
        Ok(_) | Err(_) => String::new(),
    }
}
