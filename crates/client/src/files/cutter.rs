//! Cuts content into blocks, and computes its checksums.

use std::io::{self, Cursor, Read};

use bytes::Bytes;

use super::content::Source;
use super::hash::ContentHash;

/// One block before it is sent.
#[derive(Default)]
pub(super) struct Payload {
    pub(super) data: Bytes,
    pub(super) crc32c: u32,
}

/// Reads content from its beginning to its end.
pub(super) struct ContentReader {
    source: Source,
    /// How many bytes must still come; `None`: the source says when it ends.
    left: Option<u64>,
    read: u64,
    hash: ContentHash,
}

impl ContentReader {
    /// `size`: the number of bytes, if it is known. Another number is an error.
    pub(super) fn new(source: Source, size: Option<u64>) -> Self {
        Self {
            source,
            left: size,
            read: 0,
            hash: ContentHash::with_md5(),
        }
    }

    /// Reads content of `size` bytes in one piece. Computes no MD5.
    pub(super) fn read_all(source: Source, size: u64) -> io::Result<Payload> {
        let mut reader = Self {
            hash: ContentHash::crc32c_only(),
            ..Self::new(source, Some(size))
        };
        let payload = reader.next_block(size)?;
        // Fails if there is more.
        reader.goes_on()?;
        Ok(payload.unwrap_or_default())
    }

    /// The next block, of up to `room` bytes. `None` when the content has ended.
    pub(super) fn next_block(&mut self, room: u64) -> io::Result<Option<Payload>> {
        let length = self.left.map_or(room, |left| left.min(room));
        let mut data = Vec::with_capacity(usize::try_from(length).map_err(io::Error::other)?);
        self.source.by_ref().take(length).read_to_end(&mut data)?;
        if let Some(left) = &mut self.left {
            *left -= data.len() as u64;
            if (data.len() as u64) < length {
                let why = "the file became shorter while it was read";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, why));
            }
        }
        if data.is_empty() {
            return Ok(None);
        }
        let crc32c = crc32c::crc32c(&data);
        self.hash.add(&data, crc32c);
        self.read += data.len() as u64;
        Ok(Some(Payload {
            crc32c,
            data: Bytes::from(data),
        }))
    }

    /// Whether there is more content.
    pub(super) fn goes_on(&mut self) -> io::Result<bool> {
        let mut next = Vec::new();
        self.source.by_ref().take(1).read_to_end(&mut next)?;
        if next.is_empty() {
            return Ok(false);
        }
        if self.left.is_some() {
            return Err(io::Error::other("the file became longer while it was read"));
        }
        let rest = std::mem::replace(&mut self.source, Box::new(io::empty()));
        self.source = Box::new(Cursor::new(next).chain(rest));
        Ok(true)
    }

    /// The number of bytes read so far.
    pub(super) fn read(&self) -> u64 {
        self.read
    }

    /// The CRC-32C of everything read, and its MD5 digest in hex.
    pub(super) fn checksums(self) -> (u32, String) {
        (self.hash.crc32c(), self.hash.md5().unwrap_or_default())
    }
}
