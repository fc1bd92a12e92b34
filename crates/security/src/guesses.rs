//! Counts wrong secrets by address, so that a server can slow down whoever guesses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// So many wrong secrets from one address in [`PERIOD`] are too many, until the period ends.
const MAX_WRONG: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// Addresses that are counted at once.
const MAX_GUESSERS: usize = 65_536;

/// How long a request waits for its turn.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// By address, and by what is guessed at.
type Counts = HashMap<(IpAddr, String), u32>;

/// Wrong tokens or signatures by address.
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
    /// The time of one turn: at most ten guesses a second are looked at.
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

    /// Whether ten wrong ones came from this address in the present period of ten seconds.
    pub fn are_too_many(&self, address: IpAddr) -> bool {
        self.are_too_many_at(address, "")
    }

    /// The same for those that [`Self::add_at`] has counted for this `key`.
    pub fn are_too_many_at(&self, address: IpAddr, key: &str) -> bool {
        let of = (address, key.to_owned());
        self.with(|wrong| wrong.get(&of).is_some_and(|count| *count >= MAX_WRONG))
    }

    /// Waits until a request from this address may be looked at. False: too many wait.
    ///
    /// Many clients may share the address of a load balancer. So an address that guesses is not locked out: its requests take turns.
    pub async fn take_turn(&self, address: IpAddr) -> bool {
        if self.are_too_many(address) {
            let Ok(_turn) = tokio::time::timeout(MAX_WAIT, self.turn.lock()).await else {
                return false;
            };
            tokio::time::sleep(Self::TURN).await;
        }
        true
    }

    /// Counts a wrong one.
    pub fn add(&self, address: IpAddr) {
        self.add_at(address, "");
    }

    /// Counts a wrong secret of one key.
    pub fn add_at(&self, address: IpAddr, key: &str) {
        let of = (address, key.to_owned());
        self.with(|wrong| {
            if wrong.len() < MAX_GUESSERS || wrong.contains_key(&of) {
                *wrong.entry(of).or_default() += 1;
            }
        });
    }
}
