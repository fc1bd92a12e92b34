//! Logs a warning when a disk's flushes are slow. Every write waits for a flush, and without this warning nothing would
//! tell the operator why writes are slow.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A flush that takes longer than this counts as slow. The monitoring alerts use the same threshold.
const SLOW: Duration = Duration::from_millis(100);

/// The number of consecutive slow flushes that triggers a warning. Even a healthy disk has an occasional slow flush
/// under load.
const IN_A_ROW: u32 = 3;

/// The minimum time between two warnings.
const INTERVAL: Duration = Duration::from_mins(10);

/// Detects a slow disk. It stores the number of consecutive slow flushes and the time of the last warning.
#[derive(Debug, Default)]
pub struct SlowDisk(Mutex<(u32, Option<Instant>)>);

impl SlowDisk {
    /// Records the duration of a flush in `dir`, and logs a warning if the disk is persistently slow.
    pub fn observe(&self, dir: &Path, took: Duration) {
        let Ok(mut state) = self.0.lock() else { return };
        let (slow, said) = &mut *state;
        *slow = if took > SLOW { slow.saturating_add(1) } else { 0 };
        let dir = dir.display();
        let ms = took.as_millis();
        if *slow >= IN_A_ROW && said.is_none_or(|said| said.elapsed() >= INTERVAL) {
            *said = Some(Instant::now());
            log::warn!("the disk of {dir} is slow: a flush takes {ms} ms, and every write waits for one");
        }
    }
}
