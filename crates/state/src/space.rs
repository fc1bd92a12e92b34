//! Measures a MetaServer's free disk space, and decides which writes the node may still accept.
//!
//! [`SpaceMonitor`] measures the file systems of the data directories and the size of the state.
//! [`SpaceStatus::evaluate`] turns a measurement into a status. `actors::raft_node::space` measures several times a
//! second and publishes the status in a [`SpaceWatch`].
//!
//! There are two thresholds for the free space. Below the upper threshold the node is *low*: if it is the leader, it
//! refuses writes. Below the lower threshold the node is *full*: as a follower it also refuses the leader's log
//! entries. Deletes are accepted at both levels, as long as [`LAST_BYTES`] are free.
//!
//! The remaining space is reserved for Raft itself (votes, elections, membership changes), for writes in progress, and
//! for the next Raft snapshot, without which the log could never be purged. See decision 0008.
//!
//! Invariant: a status depends only on the previous status and on one measurement. A node returns to a better level
//! only when the free space exceeds the threshold by a quarter of `database.min_free_space`, so the level does not
//! flap.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::disk::free_space::{FreeSpace, NEEDED_INODES, lack_of_inodes};
use tokio::sync::watch;

use crate::storage::StateReader;

/// A channel that always holds the node's latest [`SpaceStatus`].
pub type SpaceWatch = watch::Receiver<SpaceStatus>;

/// If a write fails while fewer bytes than this are free, the failure is attributed to a full disk.
const EXHAUSTED_BYTES: u64 = 4 << 20;

/// The number of free bytes that a node needs to start, and to accept a delete.
pub const LAST_BYTES: u64 = 384 << 10;

/// The number of free inodes that a node needs to start. Accepting a delete needs no free inodes.
pub const START_INODES: u64 = NEEDED_INODES / 2;

/// How often a node that waits for space checks the disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A node that waits for disk space logs one line per this many checks.
const CHECKS_PER_LOG_LINE: u32 = 60;

/// One measurement of the free disk space and the size of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measurement {
    /// The data directory with the least free space.
    pub dir: PathBuf,
    /// The free space on the file system of `dir`, in bytes.
    pub free: u64,
    /// The total size of the file system of `dir`, in bytes.
    pub disk: u64,
    /// The size of the state in bytes. A Raft snapshot is never larger than this.
    pub state: u64,
    /// Maximum size of the state in bytes.
    pub state_limit: u64,
}

/// Which writes the free disk space allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// There is enough space for all writes.
    Enough,
    /// As the leader, the node refuses writes other than deletes. As a follower, it still accepts log entries.
    Low,
    /// The node refuses writes other than deletes, both as the leader and as a follower.
    Full,
}

/// The result of a disk space check: which writes the node may accept, and the measurement behind that decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpaceStatus {
    /// The measurement that led to this status.
    pub measured: Measurement,
    /// The free space that the node needs, in bytes. With less, its level is `Low` or `Full`.
    pub required: u64,
    /// Which writes the disk allows.
    pub level: Level,
    /// The state has reached its maximum size.
    pub state_is_full: bool,
    min_free: u64,
}

impl SpaceStatus {
    /// Computes the status from a new measurement. `before` is the previous status, if there is one. If `min_free` is
    /// 0, the level is always [`Level::Enough`].
    pub fn evaluate(before: Option<&SpaceStatus>, measured: Measurement, min_free: u64) -> SpaceStatus {
        let Measurement {
            free,
            state,
            state_limit,
            ..
        } = measured;
        // Reserve room for another copy of the state: the next Raft snapshot is written before the current one is
        // removed.
        let required = match min_free {
            0 => 0,
            _ => min_free.saturating_add(state),
        };
        let level_before = before.map_or(Level::Enough, |before| before.level);
        let below = |threshold: u64, level| {
            let release = threshold.saturating_add(min_free / 4);
            free < threshold || (level_before >= level && free < release)
        };
        let level = if below(required - min_free / 2, Level::Full) {
            Level::Full
        } else if below(required, Level::Low) {
            Level::Low
        } else {
            Level::Enough
        };
        let was_full = before.is_some_and(|before| before.state_is_full);
        let state_is_full = state >= state_limit || (was_full && state >= state_limit / 16 * 15);
        SpaceStatus {
            measured,
            required,
            level,
            state_is_full,
            min_free,
        }
    }

    /// Returns the status of a node with `free` bytes of disk space and an empty state.
    #[cfg(any(test, feature = "testing"))]
    pub fn with(free: u64, min_free: u64) -> SpaceStatus {
        let measured = Measurement {
            dir: "/data".into(),
            free,
            disk: u64::MAX,
            state: 0,
            state_limit: u64::MAX,
        };
        SpaceStatus::evaluate(None, measured, min_free)
    }

    /// Returns the size in bytes to which the state can grow. That is the configured maximum, or less if the disk is
    /// too small for both the state and a Raft snapshot of it. Space used by other files is ignored.
    pub fn room_for_state(&self) -> u64 {
        let Measurement {
            disk, state_limit, ..
        } = self.measured;
        (disk.saturating_sub(self.min_free) / 2).min(state_limit)
    }

    /// Returns whether a quarter of `database.min_free_space` would still be free after writing `bytes`.
    pub fn fits(&self, bytes: u64) -> bool {
        self.measured.free >= bytes.saturating_add(self.min_free / 4)
    }

    /// Returns whether the node has enough space for commands that do not grow the state, such as deletes.
    pub fn takes_deletes(&self) -> bool {
        self.measured.free >= LAST_BYTES
    }

    /// Returns whether the disk is so full that a failed write can be attributed to the lack of space.
    pub fn is_exhausted(&self) -> bool {
        self.level == Level::Full || self.measured.free < EXHAUSTED_BYTES
    }

    /// Returns a message that describes the lack of disk space, or `None` if there is enough space.
    pub fn shortage(&self) -> Option<String> {
        (self.level > Level::Enough).then(|| {
            format!(
                "{} free in {}, {} required (database.min_free_space){}",
                mebibytes(self.measured.free),
                self.measured.dir.display(),
                mebibytes(self.required),
                lack_of_inodes(&self.measured.dir, NEEDED_INODES)
            )
        })
    }

    /// Returns a message saying that the state has reached its maximum size, or `None` if the state may still grow.
    pub fn state_shortage(&self) -> Option<String> {
        self.state_is_full.then(|| {
            format!(
                "the state has {}, its maximum is {} (database.map_size)",
                mebibytes(self.measured.state),
                mebibytes(self.measured.state_limit)
            )
        })
    }
}

/// Formats a number of bytes for an operator.
pub fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Measures the disks and the state of one node.
#[derive(Clone)]
pub struct SpaceMonitor {
    dirs: Vec<PathBuf>,
    min_free: u64,
    state: StateReader,
}

impl SpaceMonitor {
    /// Creates a monitor for `state` and the directories `dirs`, which may be on different file systems.
    pub fn new(dirs: Vec<PathBuf>, min_free: u64, state: StateReader) -> Self {
        SpaceMonitor {
            dirs,
            min_free,
            state,
        }
    }

    /// Takes one measurement and returns the resulting status. Blocks the thread for a few system calls.
    ///
    /// # Errors
    /// Fails if the state or a directory's file system cannot be read. In the second case the error names the
    /// directory.
    pub fn measure(&self, before: Option<&SpaceStatus>) -> io::Result<SpaceStatus> {
        let mut least: Option<(Disk, &Path)> = None;
        for dir in &self.dirs {
            let disk = disk_of(dir)?;
            if least.is_none_or(|(least, _)| disk.free < least.free) {
                least = Some((disk, dir));
            }
        }
        let unknown = Disk {
            free: u64::MAX,
            size: u64::MAX,
        };
        let (disk, dir) = least.unwrap_or((unknown, Path::new("")));
        let size = self.state.size()?;
        let measured = Measurement {
            dir: dir.to_owned(),
            free: disk.free,
            disk: disk.size,
            state: size.bytes,
            state_limit: size.limit,
        };
        Ok(SpaceStatus::evaluate(before, measured, self.min_free))
    }
}

/// The file system of a directory.
#[derive(Clone, Copy)]
struct Disk {
    /// Bytes that this process may use.
    free: u64,
    /// The total size in bytes.
    size: u64,
}

fn disk_of(dir: &Path) -> io::Result<Disk> {
    let FreeSpace { size, bytes, inodes } = FreeSpace::of(dir)?;
    let looks_full = bytes < LAST_BYTES || inodes < NEEDED_INODES;
    let free = if looks_full && has_room(dir, LAST_BYTES) {
        LAST_BYTES
    } else {
        bytes
    };
    Ok(Disk { free, size })
}

/// Returns whether this process can write `bytes` to the file system of `dir`. Root may also use reserved blocks, so if
/// only reserved blocks are left, the function tries to allocate them.
pub fn has_room(dir: &Path, bytes: u64) -> bool {
    use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, open, statvfs};
    let is_free = |blocks: fn(&rustix::fs::StatVfs) -> u64| {
        statvfs(dir).map_or(true, |disk| blocks(&disk).saturating_mul(disk.f_frsize) >= bytes)
    };
    let probe = || {
        let file = open(
            dir,
            OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC,
            Mode::RUSR,
        )?;
        fallocate(file, FallocateFlags::empty(), 0, bytes)
    };
    is_free(|disk| disk.f_bavail) || (is_free(|disk| disk.f_bfree) && probe().is_ok())
}

/// Returns whether the disk of `dir` has enough space and inodes for a node to start. Also returns `true` if the free
/// space cannot be read, so that the startup continues and reports the real error.
pub fn can_start_in(dir: &Path) -> bool {
    has_room(dir, LAST_BYTES) && FreeSpace::of(dir).map_or(true, |disk| disk.inodes >= START_INODES)
}

/// Waits until the disk of `dir` has enough free space and inodes for a node to start, and logs what is lacking
/// meanwhile. `dir` need not exist yet, and is not created.
pub async fn wait_for_space(dir: &Path) {
    for check in 0.. {
        let existing = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        if can_start_in(existing) {
            if check > 0 {
                log::info!("there is enough space in {} again: starting", dir.display());
            }
            return;
        }
        if check % CHECKS_PER_LOG_LINE == 0 {
            log::error!(
                "the disk is full: {} free in {}, {} required to start{}; waiting until there is space",
                mebibytes(disk_of(existing).map_or(0, |disk| disk.free)),
                dir.display(),
                mebibytes(LAST_BYTES),
                lack_of_inodes(existing, NEEDED_INODES)
            );
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: u64 = 1000;

    fn measured(free: u64, state: u64) -> Measurement {
        Measurement {
            dir: "/data".into(),
            free,
            disk: 1 << 40,
            state,
            state_limit: 16_000,
        }
    }

    /// The levels after each of these amounts of free space, measured in this order.
    fn levels(state: u64, free: &[u64]) -> Vec<Level> {
        let mut last = None;
        free.iter()
            .map(|free| {
                let next = SpaceStatus::evaluate(last.as_ref(), measured(*free, state), MIN);
                last.insert(next).level
            })
            .collect()
    }

    #[test]
    fn a_level_ends_a_quarter_of_the_minimum_above_its_threshold() {
        use Level::*;
        assert_eq!(
            levels(0, &[1000, 999, 1249, 1250, 1249]),
            [Enough, Low, Low, Enough, Enough]
        );
        assert_eq!(
            levels(0, &[500, 499, 749, 750, 499, 1250]),
            [Low, Full, Full, Low, Full, Enough]
        );
        assert_eq!(levels(0, &[2000, 0]), [Enough, Full], "both thresholds at once");
    }

    #[test]
    fn the_size_of_a_snapshot_is_required_on_top_of_the_minimum() {
        use Level::*;
        assert_eq!(levels(5000, &[6000, 5999, 5500, 5499]), [Enough, Low, Low, Full]);
        let full = SpaceStatus::evaluate(None, measured(5499, 5000), MIN);
        assert!(full.fits(5000), "a full node can still write a snapshot");
        assert!(!full.fits(5250));
        assert_eq!(full.required, 6000);
    }

    #[test]
    fn with_a_minimum_of_zero_the_level_is_always_enough() {
        let none = SpaceStatus::evaluate(None, measured(0, 5000), 0);
        assert_eq!((none.level, none.shortage()), (Level::Enough, None));
    }

    #[test]
    fn a_full_state_must_shrink_by_a_sixteenth_before_it_may_grow() {
        let mut last = None;
        let full: Vec<_> = [15_999, 16_000, 15_000, 14_999, 15_999]
            .into_iter()
            .map(|state| {
                let next = SpaceStatus::evaluate(last.as_ref(), measured(1 << 40, state), MIN);
                last.insert(next).state_is_full
            })
            .collect();
        assert_eq!(full, [false, true, true, false, false]);
    }

    #[test]
    fn the_state_has_room_up_to_its_maximum_or_half_of_the_disk() {
        let room = |disk| {
            let measured = Measurement {
                disk,
                ..measured(0, 5000)
            };
            SpaceStatus::evaluate(None, measured, MIN).room_for_state()
        };
        assert_eq!([500, 21_000, 1 << 40].map(room), [0, 10_000, 16_000]);
    }

    #[test]
    fn messages_name_the_directory_the_amounts_and_the_setting() {
        let space = SpaceStatus::evaluate(None, measured(3 << 20, 1 << 20), 8 << 20);
        assert_eq!(
            space.shortage().as_deref(),
            Some("3.0 MiB free in /data, 9.0 MiB required (database.min_free_space)")
        );
        assert_eq!(
            space.state_shortage().as_deref(),
            Some("the state has 1.0 MiB, its maximum is 0.0 MiB (database.map_size)")
        );
    }

    #[tokio::test]
    async fn a_missing_directory_is_measured_at_its_nearest_parent() {
        let dir = tempfile::tempdir().unwrap();
        let there = disk_of(dir.path()).unwrap().free;
        assert!(there > 0);
        assert!(disk_of(&dir.path().join("none")).is_err());
        // Returns at once: the disk has enough space.
        wait_for_space(&dir.path().join("a/b")).await;
    }
}
