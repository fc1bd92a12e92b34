//! Remembers which DataServers are the predecessor's, written in Go, so that not every request first tries a call that
//! they lack.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// After this time the newer call is tried again: the server may have been replaced.
const REMEMBERED: Duration = Duration::from_mins(1);

/// The addresses of the servers that recently answered a newer call with `UNIMPLEMENTED`. Clones share this set.
#[derive(Clone, Debug, Default)]
pub struct OldServers(Arc<Mutex<HashMap<String, Instant>>>);

impl OldServers {
    /// Records that the server at `addr` does not implement the call.
    pub fn add(&self, addr: &str) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, since| since.elapsed() < REMEMBERED);
        known.insert(addr.to_owned(), Instant::now());
    }

    /// Forgets what was recorded about `addr`, so that the next request tries the call again.
    pub fn remove(&self, addr: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(addr);
    }

    /// Whether `addr` did not know the call within the last minute.
    pub fn contains(&self, addr: &str) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(addr).is_some_and(|since| since.elapsed() < REMEMBERED)
    }
}
