//! Counts failed authentications by IP address, so that a server can slow down clients that guess secrets.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// An address that sends this many wrong secrets within one [`PERIOD`] is throttled until the period ends.
const MAX_WRONG: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// The maximum number of counters that are kept at the same time.
const MAX_GUESSERS: usize = 65_536;

/// The longest time that a throttled request waits in the queue.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The number of failures for each address and key id. The key id is empty for failures that count for the whole
/// address.
type Counts = HashMap<(IpAddr, String), u32>;

/// Counts the wrong tokens and signatures from each IP address.
#[derive(Debug)]
pub struct Guesses {
    counts: Mutex<(Instant, Counts)>,
    turn: tokio::sync::Mutex<()>,
}

impl Default for Guesses {
    fn default() -> Self {
        Guesses {
            counts: Mutex::new((Instant::now(), HashMap::new())),
            turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Guesses {
    /// The delay for each throttled request. Throttled requests pass one at a time, so at most ten are checked each
    /// second.
    pub const TURN: Duration = Duration::from_millis(100);

    fn with<T>(&self, look: impl FnOnce(&mut Counts) -> T) -> T {
        // A panic cannot leave an invalid value here, so a poisoned lock is usable.
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, wrong) = &mut *counts;
        if since.elapsed() >= PERIOD {
            *since = Instant::now();
            wrong.clear();
        }
        look(wrong)
    }

    /// Returns whether this address has sent ten wrong secrets in the current period of ten seconds.
    pub fn are_too_many(&self, address: IpAddr) -> bool {
        self.are_too_many_at(address, "")
    }

    /// Returns whether this address has sent ten wrong secrets for `key` in the current period, as counted by
    /// [`Self::add_at`].
    pub fn are_too_many_at(&self, address: IpAddr, key: &str) -> bool {
        let of = (address, key.to_owned());
        self.with(|wrong| wrong.get(&of).is_some_and(|count| *count >= MAX_WRONG))
    }

    /// Waits until a request from this address may be checked. Returns `false` if too many requests are waiting.
    ///
    /// Many clients may share the address of a load balancer. So an address that sends wrong secrets is not locked out.
    /// Its requests are only queued and delayed.
    pub async fn take_turn(&self, address: IpAddr) -> bool {
        if self.are_too_many(address) {
            let Ok(_turn) = tokio::time::timeout(MAX_WAIT, self.turn.lock()).await else {
                return false;
            };
            tokio::time::sleep(Self::TURN).await;
        }
        true
    }

    /// Counts a wrong secret from `address`.
    pub fn add(&self, address: IpAddr) {
        self.add_at(address, "");
    }

    /// Counts a wrong secret from `address` for one specific `key`.
    pub fn add_at(&self, address: IpAddr, key: &str) {
        let of = (address, key.to_owned());
        self.with(|wrong| {
            if wrong.len() < MAX_GUESSERS || wrong.contains_key(&of) {
                *wrong.entry(of).or_default() += 1;
            }
        });
    }
}
