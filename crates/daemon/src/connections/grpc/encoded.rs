//! Builds a large response directly in its protobuf encoding, within a memory budget.
//!
//! As Rust structs, a response with a million elements would take several times its encoded size. tonic would also
//! encode and drop those structs on the thread that serves all other requests. Protobuf allows a message's fields in
//! any order, so this module encodes and appends the elements one by one instead.
//!
//! Invariant: once a response exceeds [`UNCOUNTED`] bytes, its memory is reserved in the budget before it is allocated.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::Status;

use super::fairness::{Exhausted, Share};
use super::responses::status_trailers;

/// A response of up to this many bytes is not charged to the budget. The limit on concurrent requests already bounds
/// the total size of such responses.
pub const UNCOUNTED: usize = 16 << 10;

/// The size in bytes at which the current buffer is finished and a new buffer is started.
const CHUNK: usize = 256 << 10;

/// The bytes of a protobuf message.
#[derive(Debug)]
pub struct Encoded {
    closed: Vec<Vec<u8>>,
    open: Vec<u8>,
    len: usize,
    share: Share,
}

impl Encoded {
    /// Creates an empty message whose memory is charged to `share`.
    pub fn new(share: Share) -> Self {
        Encoded {
            closed: Vec::new(),
            open: Vec::new(),
            len: 0,
            share,
        }
    }

    /// Creates another empty message whose memory is charged to the same tenant.
    pub fn sibling(&self) -> Self {
        Encoded::new(self.share.sibling())
    }

    /// Returns the encoded size of the message in bytes.
    pub fn bytes(&self) -> usize {
        self.len
    }

    /// Checks that the budget currently has room for `bytes` more, without reserving them. Callers use this to avoid
    /// starting a response that could not be completed.
    ///
    /// # Errors
    /// Fails if the budget has too little room.
    pub fn expect(&self, bytes: u64) -> Result<(), Exhausted> {
        match usize::try_from(bytes).map_err(|_| Exhausted)? {
            ..=UNCOUNTED => Ok(()),
            bytes => self.share.could_grow_by(bytes),
        }
    }

    /// Adds the fields of `message`.
    ///
    /// # Errors
    /// The budget is exhausted.
    pub fn merge(&mut self, message: &impl Message) -> Result<(), Exhausted> {
        message.encode_raw(self.room(message.encoded_len())?);
        Ok(())
    }

    /// Appends `message` as the field with the number `tag`. For a repeated field, this adds one element.
    ///
    /// # Errors
    /// The budget is exhausted.
    pub fn push(&mut self, tag: u32, message: &impl Message) -> Result<(), Exhausted> {
        let len = message.encoded_len();
        message.encode_raw(self.begin_field(tag, len, len)?);
        Ok(())
    }

    /// Appends the already encoded message `inner` as the field with the number `tag`.
    ///
    /// # Errors
    /// The budget is exhausted.
    pub fn nest(&mut self, tag: u32, inner: Encoded) -> Result<(), Exhausted> {
        self.begin_field(tag, inner.len, 0)?;
        drop(inner.share);
        if !inner.closed.is_empty() {
            self.count(inner.len - inner.open.len())?;
            self.closed.push(std::mem::take(&mut self.open));
            self.closed.extend(inner.closed);
        }
        self.room(inner.open.len())?.extend_from_slice(&inner.open);
        Ok(())
    }

    /// Wraps this message in a new message, as the field with the number `tag`.
    ///
    /// # Errors
    /// The budget is exhausted.
    pub fn nested(self, tag: u32) -> Result<Encoded, Exhausted> {
        let mut outer = self.sibling();
        outer.nest(tag, self)?;
        Ok(outer)
    }

    /// Writes the key and the length of a field. Returns the buffer to which the caller must append the first `next`
    /// bytes of the field's value.
    fn begin_field(&mut self, tag: u32, len: usize, next: usize) -> Result<&mut Vec<u8>, Exhausted> {
        let bytes = prost::encoding::key_len(tag) + prost::length_delimiter_len(len);
        let room = self.room(bytes + next)?;
        encode_key(tag, WireType::LengthDelimited, room);
        encode_varint(len as u64, room);
        Ok(room)
    }

    fn count(&mut self, bytes: usize) -> Result<(), Exhausted> {
        self.len += bytes;
        match self.len {
            ..=UNCOUNTED => Ok(()),
            len => self
                .share
                .grow_to(len.next_power_of_two().min(len.next_multiple_of(CHUNK))),
        }
    }

    /// Charges `bytes` to the budget, and returns the buffer to which the caller must append exactly that many bytes.
    fn room(&mut self, bytes: usize) -> Result<&mut Vec<u8>, Exhausted> {
        self.count(bytes)?;
        if !self.open.is_empty() && self.open.len() + bytes > CHUNK {
            let mut full = std::mem::replace(&mut self.open, Vec::with_capacity(CHUNK));
            full.shrink_to_fit();
            self.closed.push(full);
        }
        self.open
            .reserve(bytes.max(if self.open.is_empty() { 64 } else { 0 }));
        Ok(&mut self.open)
    }

    /// Converts this encoded `M` into a tonic response. The response contains an empty placeholder message, which
    /// [`Limited`](super::admission::Limited) replaces with the encoded bytes.
    pub fn into_response<M: Message + Default>(self) -> tonic::Response<M> {
        let mut response = tonic::Response::new(M::default());
        let replacement = Replacement(Arc::new(Mutex::new(Some(self))));
        response.extensions_mut().insert(replacement);
        response
    }
}

/// The encoded message that replaces a response's placeholder. It travels in the response's extensions.
#[derive(Clone)]
pub(super) struct Replacement(Arc<Mutex<Option<Encoded>>>);

impl Replacement {
    /// The body of the response.
    pub(super) fn into_body(self) -> Option<EncodedBody> {
        let encoded = self.0.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        let mut chunks = encoded.closed;
        chunks.push(encoded.open);
        // Prepend gRPC's message prefix: a zero byte for "not compressed", then the length. The length fits into 32
        // bits, because budgets are far below 4 GiB.
        let [a, b, c, d] = u32::try_from(encoded.len).unwrap_or(u32::MAX).to_be_bytes();
        chunks[0].splice(..0, [0, a, b, c, d]);
        Some(EncodedBody {
            chunks: chunks.into_iter(),
            ended: false,
            _share: encoded.share,
        })
    }
}

/// A response body that sends one encoded message, followed by the status OK.
pub(super) struct EncodedBody {
    chunks: std::vec::IntoIter<Vec<u8>>,
    ended: bool,
    _share: Share,
}

impl EncodedBody {
    /// Returns whether the message is sent in more than one frame.
    pub(super) fn is_large(&self) -> bool {
        self.chunks.len() > 1
    }
}

impl http_body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match self.chunks.next() {
            Some(chunk) => Some(Ok(Frame::data(chunk.into()))),
            None if std::mem::replace(&mut self.ended, true) => None,
            None => Some(Ok(status_trailers(&Status::ok("")))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

#[cfg(test)]
mod tests {
    use minfs_proto::dfs::{GetNodeInfoResponse, ReplicaData, StatInfo};

    use super::*;
    use crate::connections::{FairBudget, Tenant};

    fn replica(n: usize) -> ReplicaData {
        ReplicaData {
            id: n.to_string(),
            ds_node: "x".repeat(n % 300),
            path: String::new(),
        }
    }

    #[test]
    fn it_has_the_bytes_that_prost_makes_and_counts_until_it_is_sent() {
        let budget = FairBudget::new(8 << 20);
        for count in [0, 1, 200, 10_000] {
            let mut info = StatInfo {
                path: "/f".to_owned(),
                ..StatInfo::default()
            };
            let mut encoded = Encoded::new(budget.share(Tenant::default()));
            encoded.merge(&info).unwrap();
            info.replica_data = (0..count).map(replica).collect();
            info.replica_data
                .iter()
                .for_each(|replica| encoded.push(5, replica).unwrap());
            let mut response = encoded.nested(1).unwrap().into_response::<GetNodeInfoResponse>();
            let body = response.extensions_mut().remove::<Replacement>().unwrap();
            let body = body.into_body().unwrap();

            let expected = GetNodeInfoResponse {
                stat_info: Some(info),
            }
            .encode_to_vec();
            let length = u32::try_from(expected.len()).unwrap().to_be_bytes();
            assert!(body.chunks.as_slice().concat() == [&[0][..], &length, &expected].concat());
            assert_eq!(budget.taken() >= expected.len(), expected.len() > UNCOUNTED);
            drop(body);
            assert_eq!(budget.taken(), 0);
        }
    }

    #[test]
    fn it_does_not_grow_beyond_the_budget() {
        let mut encoded = Encoded::new(FairBudget::new(1 << 20).share(Tenant::default()));
        assert_eq!(encoded.expect(1 << 20), Ok(()));
        assert_eq!(encoded.expect((1 << 20) + 1), Err(Exhausted));
        let pushed = (0..100_000).try_for_each(|n| encoded.push(5, &replica(n)));
        assert_eq!(pushed, Err(Exhausted));
        assert!(encoded.bytes() < (1 << 20) + 400);
    }
}
