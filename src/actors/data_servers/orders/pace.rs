//! Throttles the copies for rebalancing and for erasure coding, so that they do not slow down clients.
//!
//! The limit is an average rate for each DataServer. Orders are sent only in answers to heartbeats, so each answer
//! contains the copies for the next seconds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::ServerId;

/// How much work a DataServer receives in advance, measured as the time that the copies take at the configured rate.
const AHEAD: Duration = Duration::from_secs(2);

/// A rate limiter for the copies of each DataServer.
#[derive(Debug)]
pub struct Pace {
    /// The allowed rate, in bytes per second.
    rate: u64,
    /// When each DataServer will have finished its ordered copies, if it works at `rate`.
    done: BTreeMap<ServerId, Instant>,
}

impl Pace {
    /// Creates a limiter that allows `rate` bytes per second for each DataServer.
    pub fn new(rate: u64) -> Self {
        Pace {
            rate,
            done: BTreeMap::new(),
        }
    }

    /// Returns whether copies are allowed at all. A rate of 0 turns them off.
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
