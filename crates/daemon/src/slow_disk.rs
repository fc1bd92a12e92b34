//! Says in the log that a disk is too slow. All writes wait for flushes, so nothing else would name the cause.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A flush that takes longer is slow. The alerts have the same limit.
const SLOW: Duration = Duration::from_millis(100);

/// So many slow ones in a row are reported. A sound disk has single ones under load.
const IN_A_ROW: u32 = 3;

/// The shortest time between two lines.
const INTERVAL: Duration = Duration::from_secs(600);

/// The slow flushes in a row, and when the last line was written.
#[derive(Debug, Default)]
pub struct SlowDisk(Mutex<(u32, Option<Instant>)>);

impl SlowDisk {
    /// A flush in `dir` has taken this time.
    pub fn observe(&self, dir: &Path, took: Duration) {
        let Ok(mut state) = self.0.lock() else { return };
        let (slow, said) = &mut *state;
        *slow = if took > SLOW { slow.saturating_add(1) } else { 0 };
        let (dir, ms) = (dir.display(), took.as_millis());
        if *slow >= IN_A_ROW && said.is_none_or(|said| said.elapsed() >= INTERVAL) {
            *said = Some(Instant::now());
            log::warn!("the disk of {dir} is slow: a flush takes {ms} ms, and every write waits for one");
        }
    }
}
