//! Remembers the refused tokens of people whom no rule has ever admitted.
//!
//! The cluster stores nothing about them, because anybody with an account at a public provider could fill its storage.
//! So each gateway keeps their refusals in memory, and does not accept an older token of the same person.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// At this many refusals for a provider, the older half of them is forgotten.
const MAX_REFUSALS: usize = 100_000;

/// Maps a person and an audience to the issue time of the latest refused token.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<(String, String), u64>>);

impl Refusals {
    /// Returns the time of the latest refused token, or 0.
    pub(crate) fn latest(&self, stranger: &(String, String)) -> u64 {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(stranger).copied().unwrap_or(0)
    }

    pub(crate) fn remember(&self, stranger: (String, String), at: u64) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_REFUSALS {
            let mut times = Vec::from_iter(known.values().copied());
            let median = *times.select_nth_unstable(MAX_REFUSALS / 2).1;
            known.retain(|_, refused| *refused > median);
        }
        let refused = known.entry(stranger).or_default();
        *refused = at.max(*refused);
    }
}
