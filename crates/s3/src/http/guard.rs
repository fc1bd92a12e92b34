//! Requests with a wrong key or signature: they are recorded, and whoever guesses is slowed down.
//!
//! The requests of an address with too many wrong signatures take turns,
//! except on connections that have signed correctly and never wrongly.

use std::net::IpAddr;
use std::time::Duration;

use minfs_daemon::record::{Author, Recorder};
use minfs_security::Guesses;
use s3s::{S3Result, s3_error};
use tokio::time::{Instant, sleep_until};

use crate::http::caller::Caller;

/// A wrong signature is answered so long after its request came. s3s compares signatures of version 2 byte by byte, and the time
/// of the answer must not show how many were right.
const ANSWER_AFTER: Duration = Duration::from_millis(50);

/// What all connections share.
pub(crate) struct Guard {
    record: Recorder,
    guesses: Guesses,
}

impl Guard {
    pub(crate) fn new(record: Recorder) -> Guard {
        Guard {
            record,
            guesses: Guesses::default(),
        }
    }

    /// Waits until a request from this address may be looked at.
    ///
    /// # Errors
    /// `SlowDown`: too many wait.
    pub(crate) async fn admit(&self, address: IpAddr) -> S3Result<()> {
        match self.guesses.take_turn(address).await {
            true => Ok(()),
            false => Err(s3_error!(
                SlowDown,
                "too many wrong signatures came from {address}"
            )),
        }
    }

    /// Counts a refused token.
    pub(crate) fn note_guess(&self, address: IpAddr) {
        self.guesses.add(address);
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
            ..Author::of(caller.claimed(), Some(address))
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
