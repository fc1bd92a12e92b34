//! Encrypts and decrypts content with a customer's key (SSE-C). `docs/formats.md` describes the format.
//!
//! Each part of an object is stored as an unencrypted prefix, followed by one message of [`minfs_security::cipher`].
//! The prefix is the associated data of that message, so it is authenticated too.
//!
//! Invariants: the stored content and the key are enough to decrypt, even without the file's attributes. Neither the
//! key nor an unencrypted digest of the plaintext is stored. No byte is returned before its segment has been
//! authenticated.

use std::collections::VecDeque;
use std::ops::Range;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use minfs_client::files::TransferError;
use minfs_security::cipher::{self, HEADER, Message, Sealer, SegmentSize};
use minfs_security::{from_hex, hex};
use ring::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::store::error::{Result, StoreError};

const SEGMENTS: SegmentSize = SegmentSize(64 << 10);

/// The first bytes of each part's prefix. They are followed by the object's id, the part number, and the length of the
/// part's plaintext.
const MAGIC: &[u8; 12] = b"MinFS SSE-C\x01";
const PREFIX: usize = MAGIC.len() + 16 + 4 + 8;

/// The number of bytes before the first segment of a part: the prefix and the cipher's header.
pub(crate) const HEAD: u64 = (PREFIX + HEADER) as u64;

/// The SSE-C key from a request. This type does not implement `Debug`, so the key cannot end up in a log.
#[derive(Clone)]
pub(crate) struct CustomerKey(pub(crate) [u8; 32]);

/// The stored encryption details of an SSE-C object, part or upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sealed {
    /// The random id of the object, in hex. All parts of the object share this id.
    id: String,
    /// An HMAC of `id` under the customer's key, which is used to detect a wrong key.
    check: String,
    /// The size of the plaintext in bytes.
    pub(crate) size: u64,
    /// The checksums of the plaintext, encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksums: Option<String>,
}

/// The id from a [`Sealed`] together with the customer's key. This is all that is needed to encrypt or decrypt the
/// object.
#[derive(Clone)]
pub(crate) struct Unlocked {
    key: CustomerKey,
    id: [u8; 16],
}

/// The unencrypted header at the start of each part.
pub(crate) struct Prefix {
    pub(crate) id: [u8; 16],
    number: u32,
    /// The length of the part's plaintext in bytes.
    pub(crate) length: u64,
}

impl Prefix {
    pub(crate) fn parse(mut head: &[u8]) -> Option<Prefix> {
        head = head.get(..PREFIX)?.strip_prefix(MAGIC)?;
        Some(Prefix {
            id: head.get_u128().to_be_bytes(),
            number: head.get_u32(),
            length: head.get_u64(),
        })
    }

    fn bytes(&self) -> Vec<u8> {
        [
            &MAGIC[..],
            &self.id,
            &self.number.to_be_bytes(),
            &self.length.to_be_bytes(),
        ]
        .concat()
    }
}

/// Returns the stored size of a part that has `plain` bytes of plaintext.
pub(crate) fn stored_size(plain: u64) -> u64 {
    SEGMENTS.sealed_length(plain).saturating_add(PREFIX as u64)
}

/// Returns the plaintext size of a part that takes `stored` bytes, or `None` if no valid part has that stored size.
pub(crate) fn plain_size(stored: u64) -> Option<u64> {
    SEGMENTS.plain_length(stored.checked_sub(PREFIX as u64)?)
}

pub(crate) fn wrong_key() -> StoreError {
    StoreError::InvalidArgument("the key is not the one that the object is encrypted with (SSE-C)".to_owned())
}

/// Checks that the request has the right key if the content is encrypted, and no key otherwise.
pub(crate) fn unlock(sealed: Option<&Sealed>, key: Option<&CustomerKey>) -> Result<Option<Unlocked>> {
    let why = match (sealed, key) {
        (None, None) => return Ok(None),
        (Some(sealed), Some(key)) => return sealed.unlock(key).map(Some),
        (Some(_), None) => "the object is encrypted with a customer's key (SSE-C): send that key",
        (None, Some(_)) => "the object is not encrypted with a customer's key (SSE-C): send none",
    };
    Err(StoreError::InvalidRequest(why.to_owned()))
}

impl Sealed {
    fn unlock(&self, key: &CustomerKey) -> Result<Unlocked> {
        let id = from_hex(&self.id).and_then(|id| id.try_into().ok());
        let unlocked = Unlocked::of(key, id.ok_or_else(wrong_key)?);
        let check = from_hex(&self.check).unwrap_or_default();
        hmac::verify(&unlocked.checker(), &unlocked.id, &check).map_err(|_| wrong_key())?;
        Ok(unlocked)
    }

    /// Returns whether `self` and `other` use the same key and belong to the same upload.
    pub(crate) fn goes_with(&self, other: &Sealed) -> bool {
        (&self.id, &self.check) == (&other.id, &other.check)
    }

    /// Returns a copy with another plaintext size. This derives an object's details from the details of its upload,
    /// without needing the key.
    pub(crate) fn with_size(&self, size: u64) -> Sealed {
        Sealed { size, ..self.clone() }
    }

    /// Drops the encrypted checksums, which a listing does not show.
    pub(crate) fn shortened(self) -> Sealed {
        Sealed {
            checksums: None,
            ..self
        }
    }
}

impl Unlocked {
    /// Prepares the encryption of a new object, with a new random id.
    pub(crate) fn new(key: &CustomerKey) -> Unlocked {
        Unlocked::of(key, rand::random())
    }

    pub(crate) fn of(key: &CustomerKey, id: [u8; 16]) -> Unlocked {
        Unlocked { key: key.clone(), id }
    }

    fn checker(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.key.0)
    }

    /// Returns the details to store for `size` bytes of plaintext, with `checksums` encrypted.
    pub(crate) fn sealed(&self, size: u64, checksums: Option<impl Serialize>) -> Sealed {
        let seal = |json: Vec<u8>| {
            let mut sealer = Sealer::new(&self.key.0, &self.id, SEGMENTS, json.len());
            let full = sealer.push(&json);
            BASE64_STANDARD.encode([full, vec![sealer.finish()]].concat().concat())
        };
        Sealed {
            id: hex(&self.id),
            check: hex(hmac::sign(&self.checker(), &self.id).as_ref()),
            size,
            checksums: checksums
                .and_then(|checksums| serde_json::to_vec(&checksums).ok())
                .map(seal),
        }
    }

    /// Decrypts the checksums that [`Self::sealed`] has stored.
    pub(crate) fn checksums<T: DeserializeOwned>(&self, sealed: &Sealed) -> Option<T> {
        let sealed = BASE64_STANDARD.decode(sealed.checksums.as_ref()?).ok()?;
        serde_json::from_slice(&cipher::open(&self.key.0, &self.id, SEGMENTS, &sealed)?).ok()
    }

    /// Starts encrypting a part with `length` bytes of plaintext. Returns the part's prefix, and the `Sealer` that
    /// produces the remaining bytes.
    pub(crate) fn sealer(&self, number: u32, length: u64) -> (Bytes, Sealer) {
        let prefix = Prefix {
            id: self.id,
            number,
            length,
        }
        .bytes();
        let sealer = Sealer::new(
            &self.key.0,
            &prefix,
            SEGMENTS,
            usize::try_from(length).unwrap_or(usize::MAX),
        );
        (prefix.into(), sealer)
    }

    /// Streams a `range` of an object's plaintext. `parts` contains the plaintext size of each part, and `read` fetches
    /// a range of the stored bytes.
    pub(crate) fn decrypt(
        &self,
        parts: &[u64],
        range: Range<u64>,
        read: impl Fn(Range<u64>) -> Chunks,
    ) -> Chunks {
        let mut spans = VecDeque::new();
        let mut plain = 0;
        let mut stored = 0;
        // `head` is the stored offset of the first needed part. `rest` is the stored range from the first to the last
        // needed segment.
        let mut head = 0;
        let mut rest = 0..0;
        for &length in parts {
            let wanted =
                range.start.saturating_sub(plain).min(length)..range.end.saturating_sub(plain).min(length);
            // An empty part in the middle of the range still has stored bytes, so it must be read too.
            if !wanted.is_empty() || !spans.is_empty() && plain < range.end {
                let last = SEGMENTS.index_of(wanted.end.saturating_sub(1));
                let segments = SEGMENTS.index_of(wanted.start)..last + 1;
                let place = |index| SEGMENTS.place_of(index, length).1;
                if spans.is_empty() {
                    (head, rest.start) = (stored, stored + PREFIX as u64 + place(segments.start).start);
                }
                rest.end = stored + PREFIX as u64 + place(last).end;
                spans.push_back(Span {
                    length,
                    wanted,
                    segments,
                });
            }
            (plain, stored) = (plain + length, stored + stored_size(length));
        }
        let source = if spans.is_empty() {
            return stream::empty().boxed();
        } else if rest.start == head + HEAD {
            read(head..rest.end)
        } else {
            read(head..head + HEAD).chain(read(rest)).boxed()
        };
        let reader = Decrypting {
            unlocked: self.clone(),
            spans,
            source,
            left: Bytes::new(),
            message: None,
            number: 0,
        };
        stream::try_unfold(reader, async |mut reader| {
            Ok(reader.next().await?.map(|plain| (plain, reader)))
        })
        .boxed()
    }
}

pub(crate) type Chunks = BoxStream<'static, Result<Bytes, TransferError>>;

/// The plaintext range and the segments to read from one part.
struct Span {
    length: u64,
    wanted: Range<u64>,
    segments: Range<u64>,
}

struct Decrypting {
    unlocked: Unlocked,
    spans: VecDeque<Span>,
    source: Chunks,
    /// The unconsumed bytes of the last chunk from `source`.
    left: Bytes,
    /// The cipher state of the current part, once its head has been read. `number` is the part number in the last head
    /// that was read.
    message: Option<Message>,
    number: u32,
}

fn not_authentic() -> TransferError {
    TransferError::Damaged(
        "the encrypted content was changed or cut off, so it cannot be decrypted".to_owned(),
    )
}

impl Decrypting {
    async fn take(&mut self, length: u64) -> Result<Vec<u8>, TransferError> {
        let mut taken = Vec::with_capacity(length as usize);
        let length = length as usize;
        while taken.len() < length {
            if self.left.is_empty() {
                self.left = self.source.try_next().await?.ok_or_else(not_authentic)?;
            }
            taken.extend_from_slice(&self.left.split_to(self.left.len().min(length - taken.len())));
        }
        Ok(taken)
    }

    /// Decrypts the next segment, and returns the bytes of it that lie in the requested range.
    async fn next(&mut self) -> Result<Option<Bytes>, TransferError> {
        let Some(Span {
            length,
            wanted,
            mut segments,
        }) = self.spans.pop_front()
        else {
            return Ok(None);
        };
        let message = match self.message.take() {
            Some(message) => message,
            None => {
                let head = self.take(HEAD).await?;
                let is_next =
                    |it: &Prefix| it.id == self.unlocked.id && it.length == length && it.number > self.number;
                self.number = Prefix::parse(&head)
                    .filter(is_next)
                    .ok_or_else(not_authentic)?
                    .number;
                Message::after(&self.unlocked.key.0, &head[..PREFIX], &head[PREFIX..])
                    .ok_or_else(not_authentic)?
            }
        };
        let index = segments.start;
        let (plain, sealed) = SEGMENTS.place_of(segments.start, length);
        let mut segment = self.take(sealed.end - sealed.start).await?;
        message
            .open(index, index + 1 == SEGMENTS.count(length), &mut segment)
            .ok_or_else(not_authentic)?;
        let within = |offset: u64| (offset.clamp(plain.start, plain.end) - plain.start) as usize;
        let opened = Bytes::from(segment).slice(within(wanted.start)..within(wanted.end));
        segments.start += 1;
        if !segments.is_empty() {
            self.message = Some(message);
            self.spans.push_front(Span {
                length,
                wanted,
                segments,
            });
        }
        Ok(Some(opened))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: u64 = (64 << 10) - 56;
    const PARTS: [u64; 6] = [FIRST, 0, 1, FIRST + 1, 0, 200_000];

    fn parts_of(unlocked: &Unlocked, plain: &[u8]) -> Vec<Vec<u8>> {
        let mut plain = plain;
        let part = |(number, length): (u32, u64)| {
            let (prefix, mut sealer) = unlocked.sealer(2 * number, length);
            let full = sealer.push(plain.split_off(..length as usize).unwrap());
            let stored = [vec![prefix], full, vec![sealer.finish()]].concat().concat();
            assert_eq!(
                (stored_size(length), plain_size(stored.len() as u64)),
                (stored.len() as u64, Some(length))
            );
            stored
        };
        (1..).zip(PARTS).map(part).collect()
    }

    async fn read(unlocked: &Unlocked, stored: &[u8], range: Range<u64>) -> Option<Vec<u8>> {
        let source = |range: Range<u64>| {
            let chunks = stored[range.start as usize..range.end as usize].chunks(10_000);
            stream::iter(Vec::from_iter(
                chunks.map(|chunk| Ok(Bytes::copy_from_slice(chunk))),
            ))
            .boxed()
        };
        let chunks: Vec<Bytes> = unlocked.decrypt(&PARTS, range, source).try_collect().await.ok()?;
        Some(chunks.concat())
    }

    #[tokio::test]
    async fn each_range_comes_back_and_nothing_that_was_changed() {
        let size: u64 = PARTS.iter().sum();
        let plain = Vec::from_iter((0..size).map(|at| (at % 251) as u8));
        let unlocked = Unlocked::new(&CustomerKey([1; 32]));
        let parts = parts_of(&unlocked, &plain);
        let stored = parts.concat();
        let edges = [0, FIRST, FIRST + 1, 2 * FIRST + 2, 3 * FIRST + 2, size].into_iter();
        let edges = Vec::from_iter(edges.flat_map(|at| [at.saturating_sub(1), at, size.min(at + 1)]));
        for (from, to) in edges
            .iter()
            .flat_map(|from| edges.iter().map(move |to| (*from, *to)))
        {
            if from <= to {
                let found = read(&unlocked, &stored, from..to).await;
                assert!(
                    found.as_deref() == Some(&plain[from as usize..to as usize]),
                    "{from}..{to}"
                );
            }
        }
        for at in (0..HEAD as usize + 1).chain([stored.len() - 1]) {
            let mut changed = stored.clone();
            changed[at] ^= 1;
            assert!(read(&unlocked, &changed, 0..size).await.is_none(), "{at}");
        }
        let mut swapped = parts.clone();
        let mut foreign = parts;
        swapped.swap(1, 4);
        foreign[2] = parts_of(&Unlocked::new(&CustomerKey([1; 32])), &plain).remove(2);
        for parts in [swapped, foreign] {
            assert!(read(&unlocked, &parts.concat(), 0..size).await.is_none());
        }
    }

    #[test]
    fn only_the_key_shows_the_checksums() {
        let sealed = Unlocked::new(&CustomerKey([1; 32])).sealed(5, Some("checksum"));
        let unlocked = unlock(Some(&sealed), Some(&CustomerKey([1; 32])))
            .unwrap()
            .unwrap();
        assert_eq!(unlocked.checksums::<String>(&sealed).as_deref(), Some("checksum"));
        assert!(unlock(Some(&sealed), Some(&CustomerKey([2; 32]))).is_err());
        assert!(unlock(Some(&sealed), None).is_err() && unlock(None, Some(&CustomerKey([1; 32]))).is_err());
    }
}
