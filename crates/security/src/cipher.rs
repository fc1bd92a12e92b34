//! Encrypts a long message in segments, each of which can be decrypted independently. Backups and SSE-C use this.
//!
//! The format is Tink's AES-GCM-HKDF Streaming with AES-256 and SHA-256, so other libraries can decrypt it. The
//! primitives come from `ring`. Each message is encrypted with its own derived key, and is bound to its associated
//! data.

use std::ops::Range;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf;

/// The length of the authentication tag at the end of each segment, in bytes.
pub const TAG: usize = 16;

/// The length of a message's header in bytes. The header contains its own length, a salt, and the prefix of the nonces.
pub const HEADER: usize = 1 + SALT + 7;
const SALT: usize = 32;

/// The size of an encrypted segment in bytes. The header counts as part of the first segment.
#[derive(Clone, Copy, Debug)]
pub struct SegmentSize(pub usize);

impl SegmentSize {
    fn room(self) -> u64 {
        (self.0 - TAG) as u64
    }

    /// Returns the index of the segment that contains the plaintext byte at `offset`.
    pub fn index_of(self, offset: u64) -> u64 {
        offset.saturating_add(HEADER as u64) / self.room()
    }

    /// Returns the number of segments for a plaintext of `length` bytes.
    pub fn count(self, length: u64) -> u64 {
        length.saturating_add(HEADER as u64).div_ceil(self.room())
    }

    /// Returns the length of the ciphertext for a plaintext of `length` bytes.
    pub fn sealed_length(self, length: u64) -> u64 {
        length.saturating_add(HEADER as u64 + self.count(length) * TAG as u64)
    }

    /// Returns the length of the plaintext for a ciphertext of `sealed` bytes, or `None` if no valid ciphertext has
    /// that length.
    pub fn plain_length(self, sealed: u64) -> Option<u64> {
        let length = sealed.checked_sub(HEADER as u64 + sealed.div_ceil(self.0 as u64) * TAG as u64)?;
        (self.sealed_length(length) == sealed).then_some(length)
    }

    /// Returns the byte ranges of the segment `index` in the plaintext and in the ciphertext. `length` is the length of
    /// the whole plaintext.
    pub fn place_of(self, index: u64, length: u64) -> (Range<u64>, Range<u64>) {
        let begin = |index: u64| (index * self.room()).saturating_sub(HEADER as u64).min(length);
        let plain = begin(index)..begin(index + 1);
        let before = HEADER as u64 + index * TAG as u64;
        (
            plain.clone(),
            plain.start + before..plain.end + before + TAG as u64,
        )
    }
}

/// The key and the nonces of one message.
pub struct Message {
    key: LessSafeKey,
    nonce: [u8; 12],
}

impl Message {
    /// Derives a message's key and nonces from the header at the start of `sealed`. Returns `None` if there is no valid
    /// header.
    pub fn after(key: &[u8; 32], associated: &[u8], sealed: &[u8]) -> Option<Message> {
        let header: &[u8; HEADER] = sealed.first_chunk()?;
        (header[0] == HEADER as u8).then(|| Message::new(key, associated, header))
    }

    fn new(key: &[u8; 32], associated: &[u8], header: &[u8; HEADER]) -> Message {
        let (salt, prefix) = header[1..].split_at(SALT);
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
        let info = [associated];
        let key = extracted
            .expand(&info, &AES_256_GCM)
            .expect("HKDF gives 32 bytes");
        let mut nonce = [0; 12];
        nonce[..prefix.len()].copy_from_slice(prefix);
        let key = LessSafeKey::new(key.into());
        Message { key, nonce }
    }

    fn nonce(&self, index: u64, is_last: bool) -> Nonce {
        let mut nonce = self.nonce;
        let index = u32::try_from(index).expect("a message has less than 2^32 segments");
        nonce[7..11].copy_from_slice(&index.to_be_bytes());
        nonce[11] = is_last.into();
        Nonce::assume_unique_for_key(nonce)
    }

    /// Decrypts a segment in place, and returns its plaintext. Pass the first segment without the header. Returns
    /// `None` if authentication fails.
    pub fn open<'s>(&self, index: u64, is_last: bool, segment: &'s mut [u8]) -> Option<&'s [u8]> {
        let opened = self
            .key
            .open_in_place(self.nonce(index, is_last), Aad::empty(), segment);
        opened.ok().map(|plain| &*plain)
    }
}

/// Encrypts a message incrementally.
pub struct Sealer {
    message: Message,
    size: usize,
    done: u64,
    /// The segment that is not full yet.
    waiting: Vec<u8>,
    /// An upper bound for the number of bytes still to come. It allows each segment's buffer to be allocated only once.
    expected: usize,
}

impl Sealer {
    /// Begins a message of at most `expected` bytes, with a new salt.
    pub fn new(key: &[u8; 32], associated: &[u8], size: SegmentSize, expected: usize) -> Sealer {
        let mut header: [u8; HEADER] = rand::random();
        header[0] = HEADER as u8;
        Sealer {
            message: Message::new(key, associated, &header),
            size: size.0,
            done: 0,
            waiting: header.to_vec(),
            expected,
        }
    }

    /// Adds the next bytes of plaintext. Returns the encrypted segments that this completes.
    pub fn push(&mut self, mut piece: &[u8]) -> Vec<Bytes> {
        let mut sealed = Vec::new();
        while !piece.is_empty() {
            // Encrypt a full segment only when more input follows, because the last segment needs a different nonce.
            if self.waiting.len() == self.size - TAG {
                sealed.push(self.seal(false));
            }
            let room = self.size - TAG - self.waiting.len();
            let (part, rest) = piece.split_at(piece.len().min(room));
            self.waiting.reserve_exact(self.expected.min(room) + TAG);
            self.expected = self.expected.saturating_sub(part.len());
            self.waiting.extend_from_slice(part);
            piece = rest;
        }
        sealed
    }

    /// Ends the message, and returns its last encrypted segment.
    pub fn finish(mut self) -> Bytes {
        self.seal(true)
    }

    fn seal(&mut self, is_last: bool) -> Bytes {
        let mut segment = std::mem::take(&mut self.waiting);
        let nonce = self.message.nonce(self.done, is_last);
        let start = if self.done == 0 { HEADER } else { 0 };
        self.done += 1;
        let tag = self
            .message
            .key
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut segment[start..]);
        segment.extend_from_slice(tag.expect("AES-GCM takes a segment").as_ref());
        segment.into()
    }
}

/// Decrypts a whole message. Returns `None` if authentication fails.
pub fn open(key: &[u8; 32], associated: &[u8], size: SegmentSize, sealed: &[u8]) -> Option<Vec<u8>> {
    let message = Message::after(key, associated, sealed)?;
    let length = size.plain_length(sealed.len() as u64)?;
    let mut opened = Vec::with_capacity(sealed.len());
    let count = size.count(length);
    for index in 0..count {
        let (plain, place) = size.place_of(index, length);
        opened.extend_from_slice(&sealed[place.start as usize..place.end as usize]);
        message.open(index, index + 1 == count, &mut opened[plain.start as usize..])?;
        opened.truncate(plain.end as usize);
    }
    Some(opened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_and_places_are_those_of_the_ciphertext() {
        let size = SegmentSize(100);
        let mut lengths = Vec::new();
        for length in 0..400 {
            let plain = Vec::from_iter((0..length).map(|at| at as u8));
            let mut sealer = Sealer::new(&[1; 32], b"a", size, usize::MAX);
            let mut sealed = sealer.push(&plain).concat();
            sealed.extend(sealer.finish());
            assert_eq!(size.sealed_length(length), sealed.len() as u64);
            assert_eq!(open(&[1; 32], b"a", size, &sealed), Some(plain));
            assert!((0..length).all(|at| size.place_of(size.index_of(at), length).0.contains(&at)));
            lengths.push(sealed.len() as u64);
        }
        for sealed in 0..400 {
            let found = lengths.iter().position(|length| *length == sealed);
            assert_eq!(
                size.plain_length(sealed),
                found.map(|length| length as u64),
                "{sealed}"
            );
        }
    }
}
