//! The gateway's clock, and ids that are made from it.

use std::time::{SystemTime, UNIX_EPOCH};

/// The time in Unix milliseconds.
pub(crate) fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since_1970| {
        i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
    })
}

/// A new id. Later ones are greater.
pub(crate) fn new_id() -> String {
    format!("{:012x}{:016x}", now_ms(), rand::random::<u64>())
}
