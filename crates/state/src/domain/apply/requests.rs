//! Stores the answers to requests that have an id, so that a retry gets the same answer and changes nothing. `apply`
//! calls this module.
//!
//! Invariant: the stored answers occupy at most [`MAX_REQUESTS`] sequence numbers. A large answer occupies several
//! numbers, which also limits the size of the table in bytes.

use crate::domain::command::{Applied, Command, Outcome, RequestId};
use crate::domain::formats::WITH_REQUESTS_BY_SIZE;
use crate::domain::tables::{RequestRecord, Tables};

/// How long the answer to a request with an id is kept, in milliseconds of the leaders' clocks.
pub const REQUEST_TTL_MS: i64 = 10 * 60 * 1000;

/// The maximum number of requests whose answers are kept.
pub const MAX_REQUESTS: u64 = 200_000;

/// A stored answer occupies one additional sequence number for each multiple of this many bytes.
const BYTES_PER_REQUEST: u64 = 2048;

/// Estimates the size of a stored answer in bytes.
fn bytes_of(applied: &Applied) -> u64 {
    match applied {
        Ok(Outcome::Group(answers)) => answers.iter().map(bytes_of).sum(),
        Ok(Outcome::Allocated { blocks, .. }) => 32 + blocks.servers.len() as u64,
        Ok(_) => 8,
        Err(refusal) => 8 + refusal.message.len() as u64,
    }
}

/// Records a request and its answer, and removes the oldest records that exceed [`REQUEST_TTL_MS`] or [`MAX_REQUESTS`].
/// At most two old records are removed for each sequence number that the new record occupies, so the table shrinks
/// gradually.
pub(crate) fn record<T: Tables>(
    tables: &mut T,
    id: &RequestId,
    command: &Command,
    applied: &Applied,
) -> Result<(), T::Error> {
    let time_ms = command.time_ms;
    let mut counters = tables.counters()?;
    let numbers = if counters.format >= WITH_REQUESTS_BY_SIZE {
        1 + bytes_of(applied) / BYTES_PER_REQUEST
    } else {
        1
    };
    counters.next_request += numbers;
    // The record is stored under the last of its sequence numbers, so removing it frees all of them.
    let sequence = counters.next_request - 1;
    tables.put_request(
        id,
        &RequestRecord {
            sequence,
            time_ms,
            digest: command.digest,
            applied: applied.clone(),
        },
    )?;
    for _ in 0..2 * numbers {
        let oldest = tables.request_from(counters.first_request)?;
        let Some((number, oldest, recorded_ms)) = oldest.filter(|(number, ..)| *number < sequence) else {
            break;
        };
        let too_many = counters.next_request - counters.first_request > MAX_REQUESTS;
        if !too_many && time_ms.saturating_sub(recorded_ms) < REQUEST_TTL_MS {
            break;
        }
        tables.remove_request(&oldest, number)?;
        counters.first_request = number + 1;
    }
    tables.put_counters(counters)
}
