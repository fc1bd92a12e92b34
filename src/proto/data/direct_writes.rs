//! Writes of blocks and shards without gRPC, on the same port. gRPC copies each byte several times; this copies it only into and
//! out of the socket.
//!
//! A client begins a connection with [`PREFACE`], and waits for the byte [`READY`]. A server that does not know direct writes
//! closes the connection, or answers with a frame of HTTP/2. Then the client sends requests, each after the answer to the one before:
//!
//! ```text
//! request   length of the head u32 · head · data · COMMIT
//! answer    any number of PROGRESS · ANSWER · length of the rest u32 · rest
//! ```
//!
//! Numbers are big-endian. The head is a [`WriteBlockMetadata`] that declares the length and the CRC-32C of the data. A write whose
//! connection ends before [`COMMIT`] stores nothing.
//!
//! If the head also has a [`Place`], the data are in memory that both processes share, and the request has none.
//!
//! [`PROGRESS`] says that bytes of the write have moved in the last second, at this server or on their way to a replica. Sockets
//! buffer megabytes, so the sender could not otherwise tell a slow link from a silent server.
//!
//! A refusal can come before the request is complete. The connection then takes no further request.

use prost::Message;
use tonic::{Code, Status};

use crate::dfs::{WriteBlockMetadata, WriteBlockResponse};
use crate::errors::causes::FailureKind;

/// The bytes with which a client starts a direct-write connection. They have the same length as the HTTP/2 preface.
pub const PREFACE: [u8; 24] = *b"MinFS direct write 1\r\n\r\n";

/// The byte with which the server confirms that it accepts direct writes.
pub const READY: u8 = b'R';

/// The byte that the client sends after the data, to confirm that the block is complete.
pub const COMMIT: u8 = b'C';

/// The byte with which the server signals that the write is still making progress.
pub const PROGRESS: u8 = b'.';

/// The byte with which the server starts its final response.
pub const ANSWER: u8 = b'A';

/// The maximum size in bytes of a request's head, and of a response.
pub const MAX_MESSAGE: usize = 64 << 10;

/// The result of a write. It is what the call `WriteBlock` would return.
#[derive(Clone, PartialEq, Message)]
struct DirectWriteResponse {
    /// The response to the write, or `None` if the server refused it.
    #[prost(message, optional, tag = "1")]
    response: Option<WriteBlockResponse>,
    #[prost(int32, tag = "2")]
    code: i32,
    #[prost(string, tag = "3")]
    message: String,
    /// The name of the failure's cause, as [`FailureKind::word`] returns it, or an empty string.
    #[prost(string, tag = "4")]
    cause: String,
}

/// Where the data of a write are in the memory that `minfs server` shares with the processes of its disks.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Place {
    /// The first half of the memory's secret.
    #[prost(fixed64, tag = "1")]
    pub first_secret: u64,
    /// The second half.
    #[prost(fixed64, tag = "2")]
    pub second_secret: u64,
    /// The number of the slot.
    #[prost(uint32, tag = "3")]
    pub slot: u32,
    /// How often the slot has been freed.
    #[prost(uint64, tag = "4")]
    pub generation: u64,
}

/// The fields that a head has besides those of [`WriteBlockMetadata`].
#[derive(Clone, PartialEq, Message)]
struct MoreOfHead {
    #[prost(message, optional, tag = "100")]
    place: Option<Place>,
}

fn with_length(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], message].concat()
}

/// Encodes the part of a direct-write request that precedes the block's data: `metadata`, prefixed with its length.
pub fn head(metadata: &WriteBlockMetadata, place: Option<Place>) -> Vec<u8> {
    with_length(&[metadata.encode_to_vec(), MoreOfHead { place }.encode_to_vec()].concat())
}

/// Decodes the bytes of a head that follow its length.
///
/// # Errors
/// Fails if they are malformed.
pub fn parse_head(head: &[u8]) -> Result<(WriteBlockMetadata, Option<Place>), prost::DecodeError> {
    Ok((WriteBlockMetadata::decode(head)?, MoreOfHead::decode(head)?.place))
}

/// Encodes the final response to a write, starting with the byte [`ANSWER`].
pub fn answer(result: &Result<WriteBlockResponse, Status>) -> Vec<u8> {
    let answer = match result {
        Ok(response) => DirectWriteResponse {
            response: Some(response.clone()),
            ..DirectWriteResponse::default()
        },
        Err(status) => DirectWriteResponse {
            response: None,
            code: status.code().into(),
            message: status.message().to_owned(),
            cause: FailureKind::of(status)
                .and_then(FailureKind::word)
                .unwrap_or_default()
                .to_owned(),
        },
    };
    [vec![ANSWER], with_length(&answer.encode_to_vec())].concat()
}

/// Decodes the server's response to a direct write. `rest` contains the bytes after the length prefix.
///
/// # Errors
/// Returns the server's status if it refused the write, and `INTERNAL` if the bytes cannot be decoded.
pub fn result_of(rest: &[u8]) -> Result<WriteBlockResponse, Status> {
    let answer = DirectWriteResponse::decode(rest).map_err(|error| Status::internal(error.to_string()))?;
    answer.response.ok_or_else(|| {
        let status = Status::new(Code::from(answer.code), answer.message);
        match FailureKind::of_word(&answer.cause) {
            Some(cause) => cause.mark(status),
            None => status,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_keeps_the_response_or_the_code_the_text_and_the_cause() {
        let response = WriteBlockResponse::default();
        assert_eq!(
            result_of(&answer(&Ok(response.clone()))[5..]).ok(),
            Some(response)
        );
        let full = FailureKind::DiskFull.mark(Status::resource_exhausted("no room"));
        let status = result_of(&answer(&Err(full))[5..]).unwrap_err();
        assert_eq!(
            (status.code(), status.message(), FailureKind::of(&status)),
            (Code::ResourceExhausted, "no room", Some(FailureKind::DiskFull))
        );
    }
}
