//! Keeps the answers to requests with an id, so that a repeat changes nothing. `apply` calls it.
//!
//! Invariant: the records take at most [`MAX_REQUESTS`] sequence numbers. A large record takes several, so that they have a limit
//! in bytes, too.

use crate::domain::command::{Applied, Command, Outcome, RequestId};
use crate::domain::formats::WITH_REQUESTS_BY_SIZE;
use crate::domain::tables::{RequestRecord, Tables};

/// How long the answer to a request with an id is kept, in milliseconds of the leaders' clocks.
pub const REQUEST_TTL_MS: i64 = 10 * 60 * 1000;

/// The most requests whose answers are kept.
pub const MAX_REQUESTS: u64 = 200_000;

/// An answer counts as one more request for so many of its bytes.
const BYTES_PER_REQUEST: u64 = 2048;

/// About how many bytes an answer takes.
fn bytes_of(applied: &Applied) -> u64 {
    match applied {
        Ok(Outcome::Group(answers)) => answers.iter().map(bytes_of).sum(),
        Ok(Outcome::Allocated { blocks, .. }) => 32 + blocks.servers.len() as u64,
        Ok(_) => 8,
        Err(refusal) => 8 + refusal.message.len() as u64,
    }
}

/// Records a request and its answer. Removes the oldest records beyond [`REQUEST_TTL_MS`] and [`MAX_REQUESTS`]: at
/// most two for each number that it takes, so that the table shrinks as steadily as it grew.
pub(crate) fn record<T: Tables>(
    tables: &mut T,
    id: &RequestId,
    command: &Command,
    applied: &Applied,
) -> Result<(), T::Error> {
    let time_ms = command.time_ms;
    let mut counters = tables.counters()?;
    let numbers = match counters.format >= WITH_REQUESTS_BY_SIZE {
        true => 1 + bytes_of(applied) / BYTES_PER_REQUEST,
        false => 1,
    };
    counters.next_request += numbers;
    // The last of its numbers: when it is removed, all of them are free.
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
