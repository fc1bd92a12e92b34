//! Counts the work of a read, and ends a read that exceeds its budget.
//!
//! Every record that a [`StateView`] reads is counted here. So no rule of the domain needs a limit of its own to be safe in a
//! gateway: not the walk along a path, nor the search for a version.

use std::cell::Cell;
use std::time::Instant;

use super::StateView;
use crate::storage::StorageError;

/// A record costs one unit of work, and one more for so many of its bytes. A unit takes about 0.3 µs.
const BYTES_PER_UNIT: usize = 128;

/// Records beyond this size are large: they have extended attributes, many pieces or content.
const LARGE_RECORD: usize = 1 << 10;

/// The clock is read once in so many units.
const UNITS_PER_TICK: u64 = 4096;

/// What a read may take.
#[derive(Clone, Copy, Debug)]
pub struct ReadBudget {
    /// Units of work.
    pub work: u64,
    /// Bytes of large records. For reads that keep what they read in memory.
    pub large_bytes: usize,
    /// When it must end.
    pub until: Option<Instant>,
}

impl ReadBudget {
    /// No limit.
    pub const UNLIMITED: ReadBudget = ReadBudget::of_work(u64::MAX);

    /// So many units of work.
    pub const fn of_work(work: u64) -> Self {
        ReadBudget {
            work,
            large_bytes: usize::MAX,
            until: None,
        }
    }
}

/// What is left of a budget.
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

    /// What is left of the budget.
    pub fn budget(&self) -> ReadBudget {
        self.meter.0.get()
    }

    /// Counts work that is done with what was read.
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

    /// Counts a record, or a search that found none.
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
