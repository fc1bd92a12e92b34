//! Requests with a wrong key or signature: they are recorded, and whoever guesses is slowed down.
//!
//! Many clients may share the address of a load balancer. So an address with too many wrong signatures is not locked out. Its
//! requests take turns, except on connections that have signed correctly and never wrongly.

use std::net::IpAddr;
use std::time::Duration;

use minfs_daemon::record::{Author, Recorder};
use minfs_security::Guesses;
use s3s::{S3Result, s3_error};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::http::caller::Caller;

/// The time of one turn: at most ten guesses a second are looked at.
pub(crate) const TURN: Duration = Duration::from_millis(100);

/// How long a request waits for its turn.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// A wrong signature is answered so long after its request came. s3s compares signatures of version 2 byte by byte, and the time
/// of the answer must not show how many were right.
const ANSWER_AFTER: Duration = Duration::from_millis(50);

/// What all connections share.
pub(crate) struct Guard {
    record: Recorder,
    guesses: Guesses,
    turn: Mutex<()>,
}

impl Guard {
    pub(crate) fn new(record: Recorder) -> Guard {
        Guard {
            record,
            guesses: Guesses::default(),
            turn: Mutex::default(),
        }
    }

    /// Waits until a request from this address may be looked at.
    ///
    /// # Errors
    /// `SlowDown`: too many wait.
    pub(crate) async fn admit(&self, address: IpAddr) -> S3Result<()> {
        if self.guesses.are_too_many(address) {
            let late = |_| s3_error!(SlowDown, "too many wrong signatures came from {address}");
            let _turn = timeout(MAX_WAIT, self.turn.lock()).await.map_err(late)?;
            sleep(TURN).await;
        }
        Ok(())
    }

    /// Records a request that was answered with 403 and this `code`. Returns whether it was a guess.
    pub(crate) async fn forbidden(
        &self,
        (address, caller): (IpAddr, &Caller),
        (method, path): (&str, &str),
        code: &str,
        began: Instant,
    ) -> bool {
        let author = Author {
            proven: caller.is_proven(),
            ..Author::of(caller.claimed().ok(), Some(address))
        };
        self.record.turned_away(&author, method, path, code);
        let is_guess = ["SignatureDoesNotMatch", "InvalidAccessKeyId"].contains(&code);
        if is_guess {
            self.guesses.add(address);
            sleep_until(began + ANSWER_AFTER).await;
        }
        is_guess
    }
}
