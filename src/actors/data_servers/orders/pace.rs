//! Limits the copies that only give a block a better place or another form, so that clients do not notice them.
//!
//! Each DataServer sends and receives them at a mean rate. Orders go out with heartbeats, so a DataServer gets those for the
//! next moments at once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::ServerId;

/// For how long a DataServer gets copies in advance.
const AHEAD: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug)]
pub struct Pace {
    /// Bytes per second.
    rate: u64,
    /// When each DataServer is done with its copies, at this rate.
    done: BTreeMap<ServerId, Instant>,
}

impl Pace {
    /// No copies yet.
    pub fn new(rate: u64) -> Self {
        Pace {
            rate,
            done: BTreeMap::new(),
        }
    }

    /// Whether any copies go out.
    pub fn is_on(&self) -> bool {
        self.rate > 0
    }

    /// Whether a DataServer may take part in one more copy.
    pub fn has_room(&self, server: ServerId, now: Instant) -> bool {
        self.is_on() && self.done.get(&server).is_none_or(|done| *done < now + AHEAD)
    }

    /// Counts a copy of `bytes` from or to a DataServer.
    pub fn add(&mut self, server: ServerId, bytes: u64, now: Instant) {
        let takes = Duration::from_secs_f64(bytes as f64 / self.rate.max(1) as f64);
        let done = self.done.entry(server).or_insert(now);
        *done = now.max(*done) + takes;
    }
}
