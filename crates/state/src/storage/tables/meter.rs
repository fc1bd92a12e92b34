//! Counts the work that a read does, and aborts the read when it exceeds its budget.
//!
//! The records that a [`StateView`] reads are counted here, in one place. So domain code such as path resolution or the
//! search for a version needs no limit of its own to be safe against expensive client requests.

use std::cell::Cell;
use std::time::Instant;

use super::StateView;
use crate::storage::StorageError;

/// Reading a record costs one unit of work, plus one unit per this many bytes. A unit takes about 0.3 µs.
const BYTES_PER_UNIT: usize = 128;

/// A record with more bytes than this counts as large. Examples are records with extended attributes, many block ranges
/// or inline file content.
const LARGE_RECORD: usize = 1 << 10;

/// The deadline is checked once per this many units of work.
const UNITS_PER_TICK: u64 = 4096;

/// Limits on the work, memory and time of one read.
#[derive(Clone, Copy, Debug)]
pub struct ReadBudget {
    /// The units of work that the read may use. A small record costs one unit.
    pub work: u64,
    /// The total bytes of large records that may be read. This limits the memory of reads that keep the records.
    pub large_bytes: usize,
    /// The deadline of the read, if it has one.
    pub until: Option<Instant>,
}

impl ReadBudget {
    /// A budget without any limit.
    pub const UNLIMITED: ReadBudget = ReadBudget::of_work(u64::MAX);

    /// Returns a budget of `work` units, with no limit on memory or time.
    pub const fn of_work(work: u64) -> Self {
        ReadBudget {
            work,
            large_bytes: usize::MAX,
            until: None,
        }
    }
}

/// The remaining read budget of one `StateView`.
pub(super) struct Meter(Cell<ReadBudget>);

impl Default for Meter {
    fn default() -> Self {
        Meter(Cell::new(ReadBudget::UNLIMITED))
    }
}

impl StateView<'_> {
    /// From now on reads fail with [`StorageError::OverBudget`] when they have used up `budget`.
    pub fn set_budget(&self, budget: ReadBudget) {
        self.meter.0.set(budget);
    }

    /// Returns the part of the read budget that is still unused.
    pub fn budget(&self) -> ReadBudget {
        self.meter.0.get()
    }

    /// Charges `work` units to the budget, for processing the records that were read.
    ///
    /// # Errors
    /// The budget is used up.
    pub fn spend(&self, work: u64) -> Result<(), StorageError> {
        let mut left = self.meter.0.get();
        let ticks = left.work / UNITS_PER_TICK;
        if left.work < work {
            return Err(StorageError::OverBudget);
        }
        left.work -= work;
        if left.work / UNITS_PER_TICK != ticks && left.until.is_some_and(|until| Instant::now() >= until) {
            return Err(StorageError::OverBudget);
        }
        self.meter.0.set(left);
        Ok(())
    }

    /// Charges the budget for reading `record`. A lookup that found nothing costs one unit.
    pub(super) fn count_record(&self, record: Option<&[u8]>) -> Result<(), StorageError> {
        let bytes = record.map_or(0, <[u8]>::len);
        if bytes > LARGE_RECORD {
            let mut left = self.meter.0.get();
            left.large_bytes = left
                .large_bytes
                .checked_sub(bytes)
                .ok_or(StorageError::OverBudget)?;
            self.meter.0.set(left);
        }
        self.spend(1 + (bytes / BYTES_PER_UNIT) as u64)
    }
}
