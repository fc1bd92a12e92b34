//! The free disk space of a data directory.

use std::io;
use std::path::Path;

use minfs_daemon::disk::free_space::{FreeSpace, NEEDED_INODES};

/// The number of inodes to keep free. It exceeds what a MetaServer needs, so on a shared disk, block writes stop before
/// the MetaServer runs out.
pub(super) const RESERVED_INODES: u64 = 4 * NEEDED_INODES;

/// The default disk space to keep free, in bytes.
const DEFAULT_RESERVE: u64 = 1 << 30;
/// On a small disk, the default reserve is limited to `1 / DEFAULT_SHARE` of the disk's size.
const DEFAULT_SHARE: u64 = 20;

/// The space on a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The size of the disk.
    pub total: u64,
    /// The space for more blocks: the free space minus the reserve.
    pub free: u64,
}

/// Returns the space on the disk of `dir`. `reserve` is the space to keep free, in bytes; `None` means 1 GiB,
/// or 5% of a disk under 20 GiB.
///
/// # Errors
/// Fails with an I/O error that names the directory.
pub fn space(dir: &Path, reserve: Option<u64>) -> io::Result<Space> {
    let FreeSpace {
        size: total,
        bytes,
        inodes,
    } = FreeSpace::of(dir)?;
    let free = if inodes < RESERVED_INODES {
        0
    } else {
        bytes.saturating_sub(self::reserve(total, reserve))
    };
    Ok(Space { total, free })
}

/// The space to keep free on a disk of `total` bytes: `given` or the default.
pub(super) fn reserve(total: u64, given: Option<u64>) -> u64 {
    given.unwrap_or_else(|| DEFAULT_RESERVE.min(total / DEFAULT_SHARE))
}

/// Returns the size at which a pack is full, for a disk of `total` bytes. Compaction copies into the reserved space, so
/// a pack is smaller than the default reserve, except on disks under 160 MiB.
pub(super) fn pack_size(total: u64) -> u32 {
    const SMALLEST: u64 = 8 << 20;
    const LARGEST: u64 = 256 << 20;
    (total / 64).clamp(SMALLEST, LARGEST) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_reserve_is_5_percent_of_a_small_disk() {
        assert_eq!(reserve(100 << 30, None), 1 << 30);
        assert_eq!(reserve(20 << 30, None), 1 << 30);
        assert_eq!(reserve(2000, None), 100);
        assert_eq!(reserve(0, None), 0);
    }

    #[test]
    fn a_pack_fits_into_the_default_reserve() {
        for total in [160 << 20, 1 << 30, 10 << 30, 1 << 40] {
            assert!(u64::from(pack_size(total)) <= reserve(total, None), "{total}");
        }
    }

    #[test]
    fn the_reserve_is_not_free() {
        let dir = tempfile::tempdir().unwrap();
        let all = space(dir.path(), Some(0)).unwrap();
        assert!(all.free > 0 && all.free <= all.total);
        let less = space(dir.path(), Some(u64::MAX)).unwrap();
        assert_eq!((less.free, less.total), (0, all.total));
        assert!(space(&dir.path().join("none"), None).is_err());
    }
}
