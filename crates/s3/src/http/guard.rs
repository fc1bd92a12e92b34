//! Writes requests with a wrong access key or signature to the audit log, and slows down clients that guess secrets.
//!
//! Once an address has sent too many wrong signatures, its requests must wait in a queue. Connections that have sent a
//! correct signature and never a wrong one are exempt.

use std::net::IpAddr;
use std::time::Duration;

use minfs_daemon::observability::record::{Author, Recorder};
use minfs_security::Guesses;
use s3s::{S3Result, s3_error};
use tokio::time::{Instant, sleep_until};

use crate::http::caller::Caller;

/// The fixed delay between the arrival of a request with a wrong signature and the response. It slows down guessing,
/// and hides how long the refusal took.
const ANSWER_AFTER: Duration = Duration::from_millis(50);

/// Counts the failed authentications of each address, across all connections.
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

    /// Waits until a request from this address may be processed.
    ///
    /// # Errors
    /// Fails with `SlowDown` if too many requests are already waiting.
    pub(crate) async fn admit(&self, address: IpAddr) -> S3Result<()> {
        if !self.guesses.take_turn(address).await {
            return Err(s3_error!(
                SlowDown,
                "too many wrong signatures came from {address}"
            ));
        }
        Ok(())
    }

    /// Counts a refused single sign-on token as a failed authentication from `address`.
    pub(crate) fn note_guess(&self, address: IpAddr) {
        self.guesses.add(address);
    }

    /// Writes a request that was refused with status 403 and the error `code` to the audit log. Returns whether the
    /// cause was a wrong access key or signature.
    pub(crate) async fn forbidden(
        &self,
        address: IpAddr,
        caller: &Caller,
        method: &str,
        path: &str,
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
