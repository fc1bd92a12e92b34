//! Reads of blocks without gRPC, on the same port. The content goes from the disk to the socket without a copy, and the
//! reader checks it.
//!
//! A client begins a connection with [`PREFACE`]. Then it sends requests, each after the answer to the one before:
//!
//! ```text
//! request   block id u64 · length of the ticket u16 · ticket
//!     or    block id u64 · length of the ticket + RANGED u16 · start u64 · end u64 · ticket
//! answer    length of the block u64 · checksums u32 · data
//!     or    length of the block u64 · checksums u32 · remainder u32 · data
//! ```
//!
//! All numbers are big-endian. There is a CRC-32C for each [`CHUNK`](crate::blocks::CHUNK) of the data that are sent. The last
//! chunk may be shorter. The length [`REFUSED`] means that no data follows; a gRPC read then returns the reason.
//!
//! If a request for a range adds [`WITH_REMAINDER`] to the length of the ticket, the answer has the range's
//! [remainder](crate::data::checksum::remainder). The reader can then compare the range with the writer's checksum.
//!
//! A range of up to [`MAX_EXACT`] bytes may begin and end anywhere in the block. The server verifies the chunks that cover it, and
//! sends only the range. A longer range must consist of whole chunks.
//!
//! A Go DataServer closes the connection, or answers with a frame of HTTP/2, which cannot be the length of a
//! block.

use std::ops::Range;

/// The bytes with which a client starts a direct-read connection. They have the same length as the HTTP/2 preface.
pub const PREFACE: [u8; 24] = *b"MinFS direct reads 1\r\n\r\n";

/// The value that the server sends in place of the block's length when it refuses a read.
pub const REFUSED: u64 = u64::MAX;

/// The size in bytes of a request's fixed head: the block id and the length of the ticket.
pub const HEAD: usize = 10;

/// The longest ticket, in bytes.
pub const MAX_TICKET: usize = 4 << 10;

/// A flag that is added to the ticket length to mark a request that includes a byte range.
pub const RANGED: usize = 1 << 15;
/// A flag that is added to the ticket length of a request for a range, to ask for the remainder.
pub const WITH_REMAINDER: usize = 1 << 14;

/// The longest range that need not consist of whole chunks, in bytes.
pub const MAX_EXACT: u64 = 256 << 10;

/// Encodes a request for the bytes `range` of a block. Returns `None` if the ticket is too long.
pub fn range_request(block_id: u64, range: &Range<u64>, ticket: &[u8]) -> Option<Vec<u8>> {
    flagged_request(RANGED, block_id, range, ticket)
}

/// Encodes a request for the bytes `range` of a block, and their remainder. Returns `None` if the ticket is too long.
pub fn remainder_request(block_id: u64, range: &Range<u64>, ticket: &[u8]) -> Option<Vec<u8>> {
    flagged_request(RANGED + WITH_REMAINDER, block_id, range, ticket)
}

fn flagged_request(flags: usize, block_id: u64, range: &Range<u64>, ticket: &[u8]) -> Option<Vec<u8>> {
    let length = u16::try_from(flags + ticket.len())
        .ok()
        .filter(|_| ticket.len() <= MAX_TICKET)?;
    let [id, start, end] = [block_id, range.start, range.end].map(u64::to_be_bytes);
    Some([&id[..], &length.to_be_bytes(), &start, &end, ticket].concat())
}

/// Encodes a request for a whole block. Returns `None` if the ticket is too long.
pub fn request(block_id: u64, ticket: &[u8]) -> Option<Vec<u8>> {
    let length = u16::try_from(ticket.len())
        .ok()
        .filter(|_| ticket.len() <= MAX_TICKET)?;
    Some([&block_id.to_be_bytes()[..], &length.to_be_bytes(), ticket].concat())
}

/// Decodes the head of a request: the block, and the length of the ticket.
pub fn head(bytes: [u8; HEAD]) -> (u64, usize) {
    let [a, b, c, d, e, f, g, h, length @ ..] = bytes;
    (
        u64::from_be_bytes([a, b, c, d, e, f, g, h]),
        u16::from_be_bytes(length).into(),
    )
}
