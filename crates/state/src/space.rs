//! Disk space of a node: how much is free, and what the node may still write.
//!
//! [`SpaceMonitor`] measures the file systems of the data directories and the size of the state.
//! [`SpaceStatus::evaluate`] turns a measurement into a status. `actors::raft_node::space` measures several times a
//! second and publishes the status in a [`SpaceWatch`].
//!
//! There are two thresholds. Below the upper one the node is *low*: as leader it refuses writes. Below the lower one
//! it is *full*: it also refuses entries from other leaders. Deletes pass both. The rest of the disk is reserved for Raft itself (votes,
//! elections, memberships), for writes in progress, and for the next snapshot. Without that snapshot the log can never
//! be purged. See decision 0008.
//!
//! Invariant: a status depends only on the previous status and on one measurement. A node leaves a level only when the
//! free space is a quarter of `database.min_free_space` above the threshold, so the level does not alternate.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::free_space::{FreeSpace, NEEDED_INODES, lack_of_inodes};
use tokio::sync::watch;

use crate::storage::StateReader;

/// The newest status.
pub type SpaceWatch = watch::Receiver<SpaceStatus>;

/// With fewer free bytes, a lack of space explains a failed write.
const EXHAUSTED_BYTES: u64 = 4 << 20;

/// Free bytes that a node needs to start, and to take a delete.
pub const LAST_BYTES: u64 = 384 << 10;

/// The free inodes that it needs to start. A delete needs none.
pub const START_INODES: u64 = NEEDED_INODES / 2;

/// How often a node that waits for space checks the disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A waiting node logs once in so many checks.
const CHECKS_PER_LOG_LINE: u32 = 60;

/// One measurement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measurement {
    /// The data directory with the least free space.
    pub dir: PathBuf,
    /// Free bytes there.
    pub free: u64,
    /// Size of its disk in bytes.
    pub disk: u64,
    /// Size of the state in bytes. A snapshot is at most as large.
    pub state: u64,
    /// Maximum size of the state in bytes.
    pub state_limit: u64,
}

/// Which writes the free disk space allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// All writes.
    Enough,
    /// No writes as leader; entries from other leaders are accepted.
    Low,
    /// No writes at all.
    Full,
}

/// What a node may write, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpaceStatus {
    /// The measurement that led to this status.
    pub measured: Measurement,
    /// The node is low when fewer bytes than this are free.
    pub required: u64,
    /// Which writes the disk allows.
    pub level: Level,
    /// The state has reached its maximum size.
    pub state_is_full: bool,
    min_free: u64,
}

impl SpaceStatus {
    /// The status after a measurement. `before` is the previous status, if there is one. With a `min_free` of 0 the
    /// level is always [`Level::Enough`].
    pub fn evaluate(before: Option<&SpaceStatus>, measured: Measurement, min_free: u64) -> SpaceStatus {
        let Measurement {
            free,
            state,
            state_limit,
            ..
        } = measured;
        // The next snapshot is written before the current one is removed.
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

    /// The status of a node with so many free bytes and an empty state.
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

    /// The size that the state can reach: its maximum, or less on a small disk, which must also hold a snapshot. Other
    /// files on the disk do not count.
    pub fn room_for_state(&self) -> u64 {
        let Measurement {
            disk, state_limit, ..
        } = self.measured;
        (disk.saturating_sub(self.min_free) / 2).min(state_limit)
    }

    /// Whether so many bytes can be written and a quarter of `database.min_free_space` stays free.
    pub fn fits(&self, bytes: u64) -> bool {
        self.measured.free >= bytes.saturating_add(self.min_free / 4)
    }

    /// Whether it has the space for commands that do not make the state larger, such as deletes.
    pub fn takes_deletes(&self) -> bool {
        self.measured.free >= LAST_BYTES
    }

    /// Whether a failed write is explained by a lack of disk space.
    pub fn is_exhausted(&self) -> bool {
        self.level == Level::Full || self.measured.free < EXHAUSTED_BYTES
    }

    /// Describes the lack of disk space; `None` when there is enough.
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

    /// Describes why the state may not grow; `None` when it may.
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
    /// Measures these directories, each of which may have its own file system, and this state.
    pub fn new(dirs: Vec<PathBuf>, min_free: u64, state: StateReader) -> Self {
        SpaceMonitor {
            dirs,
            min_free,
            state,
        }
    }

    /// Measures once. Blocks for a few system calls.
    ///
    /// # Errors
    /// Any error of the system, with the directory's name, and any error of reading the state.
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
    /// All bytes.
    size: u64,
}

fn disk_of(dir: &Path) -> io::Result<Disk> {
    let FreeSpace { size, bytes, inodes } = FreeSpace::of(dir)?;
    let free = match bytes < LAST_BYTES || inodes < NEEDED_INODES {
        true if has_room(dir, LAST_BYTES) => LAST_BYTES,
        true | false => bytes,
    };
    Ok(Disk { free, size })
}

/// Whether this process can write so many bytes to the disk of `dir`. Root may use blocks that do not count as free.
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

/// Whether a node can start on the disk of `dir`. If its free space cannot be read, the start itself reports the error.
pub fn can_start_in(dir: &Path) -> bool {
    has_room(dir, LAST_BYTES) && FreeSpace::of(dir).map_or(true, |disk| disk.inodes >= START_INODES)
}

/// Waits until a node can start in `dir`, and logs why it waits. Writes nothing. `dir` may not exist yet.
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
